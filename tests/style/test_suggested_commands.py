"""Checks that messages build their commands with ``raftlog.util.commands``, and that these commands exist."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
import typer

from raftlog.cli.main import app

PACKAGE = Path(__file__).parents[2] / "raftlog"
ROOT_COMMAND = typer.main.get_command(app)
COMMAND = re.compile(rf"(?<![<\w])raftlog (?:{'|'.join(ROOT_COMMAND.commands)})\b[^`]*")
WORTH_PARSING = re.compile(rf"raftlog (?<!``raftlog )(\"|({'|'.join(ROOT_COMMAND.commands)})\b)")
BUILDER = re.compile(r"(command|suggest|reject_stage)$")
"""Matches the functions that pass a command's fixed words on to ``raftlog.util.commands``."""
NOT_ADVICE = {
    ("cli/json_records.py", "raftlog consume --json"),  # names a format
    ("cli/verify.py", "raftlog start --data-dir"),  # refers to an earlier command
}
PASSED_IN_A_VARIABLE = {"raftlog deployments logs", "raftlog quotas set", "raftlog quotas remove"}


def resolve(text: str):
    """Return the real command that a text names, and the options that follow it."""
    command, words = ROOT_COMMAND, text.split()[1:]
    while words and words[0] in getattr(command, "commands", ()):
        command = command.commands[words.pop(0)]
    return command, {each for each in words if each.startswith("--")}


def faults(source: str, file: str = "") -> Iterator[str]:
    """Yield a description of each faulty command in the strings of a module."""
    nodes = list(ast.walk(ast.parse(source)))
    documentation = {
        each.value
        for each in nodes
        if isinstance(each, ast.Expr) or (isinstance(each, ast.keyword) and each.arg == "help")
    }
    keywords_of = {
        part: {"--" + each.arg.rstrip("_").replace("_", "-") for each in call.keywords if each.arg}
        for call in nodes
        if isinstance(call, ast.Call)
        and BUILDER.search(getattr(call.func, "attr", getattr(call.func, "id", "")))
        for argument in call.args
        for part in ast.walk(argument)
    }
    for node in nodes:
        if not isinstance(node, ast.Constant) or not isinstance(node.value, str) or node in documentation:
            continue
        for text in COMMAND.findall(node.value):
            if text.endswith("--help") or (file, text) in NOT_ADVICE:
                continue
            command, options = resolve(text)
            known = {name for each in command.params for name in each.opts}
            is_built = node in keywords_of or node.value in PASSED_IN_A_VARIABLE
            # The errors are the lowest layer and cannot import the builder, so they spell its placeholder.
            has_placeholder = file == "errors.py" and text.endswith(" --cluster NAME")
            if hasattr(command, "commands") or not options | keywords_of.get(node, set()) <= known:
                yield f"{file}:{node.lineno}: no such command or option: {text}"
            elif "--cluster" in known and not is_built and not has_placeholder:
                yield f"{file}:{node.lineno}: build this command with shell_command: {text}"


def test_every_suggested_command_exists_and_is_built_for_its_cluster() -> None:
    sources = {str(path.relative_to(PACKAGE)): path.read_text() for path in PACKAGE.rglob("*.py")}
    found = [
        each for file, text in sources.items() if WORTH_PARSING.search(text) for each in faults(text, file)
    ]
    assert found == []


def test_the_consoles_pages_write_out_no_command() -> None:
    literal = re.compile(r"(?<![cC]ommand\()[\"`]" + COMMAND.pattern)
    lines = [line.strip() for path in PACKAGE.rglob("*.js") for line in path.read_text().splitlines()]
    assert [line for line in lines if not line.startswith(("/", "*")) and literal.search(line)] == []


def test_the_commands_in_alerts_name_the_cluster_that_fired_them() -> None:
    found = COMMAND.findall((PACKAGE.parent / "deploy/grafana/alerts.yaml").read_text())
    assert found
    for text in found:
        takes_cluster = any("--cluster" in each.opts for each in resolve(text)[0].params)
        assert ("$labels.cluster" in text) == takes_cluster, text


@pytest.mark.parametrize(
    "source",
    [
        'fail(hint="run `raftlog shutdown --force`")',
        'fail("run `raftlog " "upgrade`")',
        'fail(f"{what}: use raftlog drain to empty it")',
        'suggest("raftlog topics remove")',
        'survey.command("raftlog shutdown", now=True)',
    ],
)
def test_a_faulty_command_is_noticed(source: str) -> None:
    assert WORTH_PARSING.search(source)
    assert len(list(faults(source))) == 1
