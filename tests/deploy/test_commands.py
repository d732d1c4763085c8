"""Tests that the raftlog commands in deployment files, the README and the manual are valid."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer
import yaml

from raftlog.cli.main import app
from tools import manual

ROOT = Path(__file__).parents[2]
TEXTS = manual.hand_written() + manual.for_contributors()
DEPLOYMENT = sorted(
    [
        ROOT / "cluster.yaml",
        *(each for each in (ROOT / "deploy").rglob("*") if each.is_file() and each.suffix != ".pyc"),
    ]
)
RAFTLOG = re.compile(r"(?<![\w.-])raftlog ((?:[a-z]|--)(?:[^'`|<>#;]|(?<= )'[^'`]*')*)")
"""Matches a ``raftlog`` command and its arguments, up to the first unquoted shell operator."""
COMMAND_LINE = re.compile(r"^(?:#     |\$ )(.*)|`(raftlog [^`]*)`", re.MULTILINE)
"""Matches a command line in a deployment file's comment, after a ``$`` prompt, or between backticks."""


def commands(text: str) -> Iterator[list[str]]:
    """Yield the arguments of each raftlog command that a text tells the reader to run."""
    for line in COMMAND_LINE.finditer(re.sub(r"\\\n#?|\\(?=`)", "", text)):
        for found in RAFTLOG.finditer(line.group(1) or line.group(2)):
            yield shlex.split(found.group(1))


def parse(arguments: list[str]) -> dict[str, Any]:
    """Parse the arguments with the CLI's own parser, and return the options. The command is not run."""
    command: Any = typer.main.get_command(app)
    context = command.make_context("raftlog", list(arguments))
    while hasattr(command, "commands"):
        rest = [*context._protected_args, *context.args]
        name, command, rest = command.resolve_command(context, rest)
        context = command.make_context(name, rest, parent=context)
    options: dict[str, Any] = context.params
    return options


@pytest.mark.slow_cases("deployments.md")
@pytest.mark.parametrize("path", [*DEPLOYMENT, *TEXTS], ids=lambda path: path.name)
def test_every_documented_raftlog_command_is_valid(path: Path) -> None:
    text = path.read_text()
    for arguments in commands(text):
        if arguments in (["--install-completion"], ["--version"]):
            continue  # these options take effect and exit while they are parsed
        try:
            parse(arguments)
        except Exception as error:  # report any parser error together with the file's name
            called = f"raftlog {shlex.join(arguments)}"
            is_short = "Missing parameter" in str(error) or type(error).__name__ == "NoArgsIsHelpError"
            if not is_short or f"`{called}`" not in text:  # prose may omit the arguments
                raise AssertionError(f"{path.name}: {called}: {error}") from error


@pytest.mark.parametrize("path", ["cluster.yaml", "deploy/aws.yaml"])
def test_the_instructions_create_a_cluster_once_and_afterwards_only_recover_it(path):
    text = (ROOT / path).read_text() + manual.read(manual.DOCS / "operate/machines.md").partition(
        "## Use `ray up`"
    )[2]
    first, *later = [parse(each) for each in commands(text) if each[0] == "start"]
    assert first["new"]
    assert later
    assert all(options["recover_only"] or options["upgrade"] for options in later)  # Neither creates one.


def test_the_ray_job_runs_the_pipeline_with_valid_options() -> None:
    job = yaml.safe_load((ROOT / "deploy/kuberay/rayjob.yaml").read_text())
    python, script, *options = shlex.split(job["spec"]["entrypoint"])
    assert python == "python"
    assert f"COPY deploy/pipeline.py {script}" in (ROOT / "deploy/kuberay/Dockerfile").read_text()
    source = (ROOT / "deploy/pipeline.py").read_text()
    assert all(f'"{option}"' in source for option in options if option.startswith("--"))


def test_the_parser_rejects_invalid_commands() -> None:
    with pytest.raises(Exception, match="--data-dri"):
        parse(["start", "--data-dri", "x"])
    with pytest.raises(Exception, match="heal"):
        parse(["heal"])
    text = "#     exec '~/venv/bin/raftlog start --brokers 3'  # once\n$ raftlog drain 3 | cat\nraftlog is\n"
    assert list(commands(text)) == [["start", "--brokers", "3"], ["drain", "3"]]
