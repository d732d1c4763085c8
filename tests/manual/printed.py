"""Runs the commands that a page prints, in its order, against a LocalCluster.

Each line of a ``console`` block that calls ``raftlog`` runs in bash, has to end with 0, and has to print the
lines that the page shows below it; numbers may differ, and ``…`` stands for anything. Comments tell the rest.

Directly above a block:

``<!-- not run: it needs Ray -->``
    None of its lines runs, for this reason.
``<!-- not run "start", "shutdown": they need Ray -->``
    The lines with these texts do not run.
``<!-- exit code 3 "health" -->``
    These lines, or all, end with that code.
``<!-- typed "users add": secret -->``
    These lines, or all, read that from stdin.
``<!-- run -->``
    This block of Python runs in its turn. ``raftlog.start()`` and ``raftlog.connect()`` return the cluster.

Anywhere:

``<!-- before: … -->``
    Runs in its turn, in one line or several: commands after ``$``, or Python with ``log`` and ``cluster``.
``<!-- cluster: brokers=4, kafka=True -->``
    The arguments of the page's LocalCluster, which otherwise has three brokers.
"""

from __future__ import annotations

import ast
import os
import re
import shutil
import subprocess
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import pytest
from typer.testing import CliRunner
from waiting import until

import raftlog
from raftlog.cli.main import app
from raftlog.cli.session import Session
from raftlog.client import connect
from raftlog.client.log import Log
from raftlog.testing import LocalCluster
from tools import manual

CALL = re.compile(r"(?:^|[|;(&] *|=\S* +)raftlog +[a-z-]")
MARK = re.compile(r'(not run|exit code|typed) ?(\d+)?((?:,? ?"[^"]+")*)(?:: (.+))?', re.DOTALL)
IMPOSSIBLE = {
    r"raftlog (start|shutdown|rebalance)\b": "it needs Ray",
    r"raftlog (console|work)\b| (--follow|-f|--watch|-w)\b": "it does not end",
    r"(?<!file)://|--servers|RAFTLOG_SERVERS": "it names another host",
    r"-completion": "it is for the user's shell",
}
TOOLS = ("cat", "cut", "grep", "head", "jq", "mkfifo", "mktemp", "seq", "sort", "tail", "wc", "zstd")
"""The only programs that a line finds."""
SHELL = r"""
set -o pipefail
raftlog() {
  local call=$(mktemp -d -p "$CALLS") code
  printf '%s\0' "$@" > "$call/arguments"; cat > "$call/stdin"; mkfifo "$call/code"
  echo "$call" >&"$REQUESTS"
  read code < "$call/code"
  cat "$call/stdout"; cat "$call/stderr" >&2
  return "$code"
}
"""
"""Pipes and files are bash's. The command itself runs in the test's process, where it needs no Ray."""


class Command(NamedTuple):
    line: str
    shown: tuple[str, ...] = ()
    exit_code: int = 0
    typed: str = ""


class WrongMark(Exception):
    """A page's comments do not fit its blocks."""


def steps(text: str) -> Iterator[Command | str]:
    """The commands and the Python programs of a page that are to run."""
    for part in manual.parts(text):
        if isinstance(part, str):
            if part.startswith("before:"):
                program = textwrap.dedent(part.removeprefix("before:")).strip()
                yield from _commands(program, ()) if program.startswith("$ ") else [program]
        elif "run" in part.marks:
            yield part.text
        elif part.language == "console":
            yield from _commands(part.text, part.marks)
        elif part.language in ("", "sh", "shell", "bash") and re.search(
            r"(?m)^(\$ )?raftlog [a-z-]", part.text
        ):
            raise WrongMark(f"commands stand in a block ```console, after `$ `: {part.text}")


def _commands(block: str, comments: tuple[str, ...]) -> Iterator[Command]:
    commands = []
    for each in re.split(r"(?m)^\$ ", block.replace("\\\n", ""))[1:]:
        line, *shown = each.splitlines()
        line = re.sub(r"\s+# .*", "", line)
        commands += [Command(line, tuple(shown))] if CALL.search(line) else []
    for comment in comments:
        if comment.startswith(("not run", "exit code", "typed")):
            commands = _marked(commands, comment)
    for command in commands:
        for pattern, reason in IMPOSSIBLE.items():
            if re.search(pattern, command.line):
                raise WrongMark(f"{command.line}: put <!-- not run: {reason} --> above its block")
    yield from commands


def _marked(commands: list[Command], comment: str) -> list[Command]:
    found = MARK.fullmatch(comment)
    if found is None or (found[2] if found[1] == "exit code" else found[4]) is None:
        raise WrongMark(f"<!-- {comment} --> lacks its reason or value: see tests/manual/printed.py")
    texts = re.findall(r'"([^"]+)"', found[3]) or [""]
    if not all(any(text in each.line for each in commands) for text in texts):
        raise WrongMark(f"<!-- {comment} --> names a command that its block does not have")
    meant = [each for each in commands if any(text in each.line for text in texts)]
    if found[1] == "not run":
        return [each for each in commands if each not in meant]
    change = {"typed": f"{found[4]}\n"} if found[1] == "typed" else {"exit_code": int(found[2])}
    return [each._replace(**change) if each in meant else each for each in commands]


def lacking(shown: tuple[str, ...], printed: str) -> str | None:
    """The first of the lines that a page shows that was not printed in its turn."""

    def loosely(text: str) -> str:
        return " ".join(re.sub(r"\b\d(?:[\d.,]*\d)?", "0", re.sub("[─-╿]", " ", text)).split())

    rest = loosely(printed)
    for line in shown:
        for piece in line.split("…"):
            if loosely(piece) not in rest:
                return line
            rest = rest[rest.index(loosely(piece)) + len(loosely(piece)) :]
    return None


def run_page(text: str, folder: Path) -> None:
    """Run what a page prints, with this folder as the home and working directory."""
    planned, options = list(steps(text)), {"brokers": 3}
    for part in manual.parts(text):
        if isinstance(part, str) and part.startswith("cluster:"):
            call = ast.parse(f"f({part.removeprefix('cluster:')})", mode="eval").body
            options |= {each.arg: ast.literal_eval(each.value) for each in call.keywords}
    with LocalCluster(**options) as cluster, pytest.MonkeyPatch.context() as changes:
        changes.chdir(folder)
        changes.setenv("HOME", str(folder))
        for name in ("start", "connect"):
            changes.setattr(connect, name, lambda *_, **__: cluster.log)
        changes.setattr(connect, "find_as_user", lambda *_, **__: cluster.bootstrap)
        shell = Shell(cluster, folder)
        names: dict[str, Any] = {"raftlog": raftlog, "cluster": cluster, "log": cluster.log, "until": until}
        for step in planned:
            if isinstance(step, str):
                exec(step, names)
                continue
            code, printed = shell.run(step)
            assert code == step.exit_code, f"$ {step.line}\n{printed}has ended with {code}"
            line = lacking(step.shown, printed)
            assert line is None, f"$ {step.line}\n{printed}lacks: {line}"


class Shell:
    """A bash whose ``raftlog`` works on a LocalCluster."""

    def __init__(self, cluster: LocalCluster, folder: Path) -> None:
        self._session = Session(lambda _: Log(cluster.bootstrap), start=None, shutdown=None, plan=None)
        self._calls = folder / ".calls"
        self._calls.mkdir()
        self._absent = [name for name in TOOLS if shutil.which(name) is None]
        for name in set(TOOLS) - set(self._absent):
            (self._calls / name).symlink_to(shutil.which(name))

    def run(self, command: Command) -> tuple[int, str]:
        """(exit code, stdout and stderr)."""
        for name in set(self._absent) & set(command.line.split()):
            pytest.skip(f"{name} is not installed")
        typed, output = self._calls / "typed", self._calls / "output"
        typed.write_text(command.typed)
        reading, writing = os.pipe()
        variables = {"HOME": os.getcwd(), "PATH": self._calls, "CALLS": self._calls, "REQUESTS": str(writing)}
        with typed.open() as stdin, output.open("w") as stdout, open(reading) as requests:
            bash = subprocess.Popen(
                [shutil.which("bash"), "-c", SHELL + command.line],
                stdin=stdin,
                stdout=stdout,
                stderr=subprocess.STDOUT,
                env=variables,
                pass_fds=[writing],
            )
            os.close(writing)
            for call in requests:
                self._answer(Path(call.strip()))
            return bash.wait(), output.read_text(errors="replace")

    def _answer(self, call: Path) -> None:
        arguments = (call / "arguments").read_text().split("\0")[:-1]
        with patch.dict(os.environ):  # --user sets a variable
            result = CliRunner().invoke(
                app, arguments, input=(call / "stdin").read_bytes(), obj=self._session
            )
        crash = b"" if isinstance(result.exception, SystemExit | None) else f"{result.exception!r}\n".encode()
        (call / "stdout").write_bytes(result.stdout_bytes)
        (call / "stderr").write_bytes(result.stderr_bytes + crash)
        (call / "code").write_text(f"{result.exit_code}\n")
