"""Runs the programs and commands that a page shows, in reading order, against a LocalCluster.

**Python.** Every ``python`` block runs. The blocks of a page share one namespace, which starts empty, so the
page has to show its imports, its ``raftlog.start()`` and the topics that it creates. ``raftlog.start()`` and
``raftlog.connect()`` return the LocalCluster.

**Commands.** Each line of a ``console`` block that calls ``raftlog`` runs in bash. It must exit with 0 and
print the lines that the page shows below it. Numbers may differ, and ``…`` matches anything.

These comments apply to the block directly below them:

``<!-- output -->``
    This ``text`` block shows what the preceding Python block prints. ``…`` matches anything, but numbers must
    be equal.
``<!-- not run: it needs an object store -->``
    The block does not run, for the given reason.
``<!-- not run "start", "shutdown": they need Ray -->``
    The commands that contain these strings do not run.
``<!-- exit code 3 "health" -->``
    These commands, or all, exit with that code.
``<!-- typed "users add": secret -->``
    These commands, or all, read that line from stdin.

These comments may stand anywhere:

``<!-- needs Ray -->``
    The page's programs use Ray tasks, actors or libraries, so the test starts a Ray cluster for them.
``<!-- needs brokers on Ray -->``
    Other processes look the cluster up by name, which cannot find a LocalCluster. The page runs only in the
    test that goes through all pages on one real cluster.
``<!-- cluster: brokers=4, kafka=True -->``
    The arguments of the page's LocalCluster, which otherwise has three brokers.
``<!-- before: … -->``
    Brings about a situation that the following commands show, such as a dead broker. It holds commands after
    ``$``, or Python that can use ``log`` and ``cluster``. Readers cannot see it, so it must not come before
    a Python block that runs.
"""

from __future__ import annotations

import ast
import contextlib
import io
import os
import re
import shutil
import subprocess
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import pytest
from typer.testing import CliRunner
from waiting import until

import raftlog
from raftlog import Log
from raftlog.api import connect, lifecycle
from raftlog.cli.main import app
from raftlog.cli.session import Session
from raftlog.testing import LocalCluster
from tools import manual

CALL = re.compile(r"(?:^|[|;(&] *|=\S* +)raftlog +[a-z-]")
MARK = re.compile(r'(not run|exit code|typed) ?(\d+)?((?:,? ?"[^"]+")*)(?:: (.+))?', re.DOTALL)
_OUTSIDE_NUMBER = r"(?:(?<!\d)|(?!\d))"
IMPOSSIBLE = {
    r"raftlog (start|shutdown|rebalance)\b": "it needs Ray",
    r"raftlog (console|work)\b| (--follow|-f|--watch|-w)\b": "it does not end",
    r"(?<!file)://|--servers|RAFTLOG_SERVERS": "it names another host",
    r"-completion": "it is for the user's shell",
}
TOOLS = ("cat", "cut", "grep", "head", "jq", "mkfifo", "mktemp", "seq", "sort", "tail", "wc", "zstd")
"""The only external programs that a command line can run."""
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
"""A bash prelude that forwards each ``raftlog`` call to the test's process, where it needs no Ray. Bash still
handles pipes and redirections.
"""


class Command(NamedTuple):
    line: str
    shown: tuple[str, ...] = ()
    exit_code: int = 0
    typed: str = ""


class Program(NamedTuple):
    """A Python block, and the lines that the page shows as its output."""

    code: str
    shown: tuple[str, ...] = ()


class Cause(NamedTuple):
    """The Python code of a ``before`` comment."""

    code: str


class WrongMark(Exception):
    """A page's HTML comments do not match its code blocks."""


def steps(text: str) -> list[Command | Program | Cause]:
    """Return the commands and programs of a page that are to run, in reading order."""
    found: list[Command | Program | Cause] = []
    hidden = None
    for part in manual.parts(text):
        if isinstance(part, str):
            if part.startswith("before:"):
                hidden = textwrap.dedent(part.removeprefix("before:")).strip()
                found += _commands(hidden, ()) if hidden.startswith("$ ") else [Cause(hidden)]
        elif "output" in part.marks:
            if not found or not isinstance(found[-1], Program) or found[-1].shown:
                raise WrongMark(f"<!-- output --> must follow a Python block that runs: {part.text}")
            found[-1] = found[-1]._replace(shown=tuple(part.text.splitlines()))
        elif part.language == "python":
            if _is_run(part):
                if hidden is not None:
                    raise WrongMark(f"a Python block follows hidden setup; show it on the page: {hidden}")
                found.append(Program(part.text))
        elif part.language == "py":
            raise WrongMark(f"write ```python, and <!-- not run: reason --> if it cannot run: {part.text}")
        elif part.language == "console":
            found += _commands(part.text, part.marks)
        elif part.language in ("", "sh", "shell", "bash") and re.search(
            r"(?m)^(\$ )?raftlog [a-z-]", part.text
        ):
            raise WrongMark(f"commands belong in a ```console block, after `$ `: {part.text}")
    return found


def needs_ray(text: str) -> bool:
    return "needs Ray" in manual.parts(text)


def needs_brokers_on_ray(text: str) -> bool:
    return "needs brokers on Ray" in manual.parts(text)


def cluster_options(text: str) -> dict[str, Any]:
    """Return the arguments that the page's ``cluster`` comments give."""
    options = {}
    for part in manual.parts(text):
        if isinstance(part, str) and part.startswith("cluster:"):
            call = ast.parse(f"f({part.removeprefix('cluster:')})", mode="eval").body
            options |= {each.arg: ast.literal_eval(each.value) for each in call.keywords}
    return options


def _is_run(block: manual.Block) -> bool:
    marks = [each for each in block.marks if each.startswith("not run")]
    if not all(re.fullmatch(r"not run: .+", each, re.DOTALL) for each in marks):
        raise WrongMark(f"<!-- {marks[0]} --> lacks its reason: see tests/manual/printed.py")
    return not marks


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


def lacking(shown: tuple[str, ...], printed: str, *, any_numbers: bool = True) -> str | None:
    """Look for the lines of ``shown`` in ``printed``, in order. Return the first missing line, or None."""

    def loosely(text: str) -> str:
        text = re.sub("[─-╿]", " ", text)
        return " ".join((re.sub(r"\b\d(?:[\d.,]*\d)?", "0", text) if any_numbers else text).split())

    rest = loosely(printed)
    for line in shown:
        for piece in line.split("…"):
            # A match must not begin or end inside a number, or "0 records" would match "10 records".
            found = re.search(rf"{_OUTSIDE_NUMBER}{re.escape(loosely(piece))}{_OUTSIDE_NUMBER}", rest)
            if found is None:
                return line
            rest = rest[found.end() :]
    return None


def run_program(program: Program, names: dict[str, Any]) -> str:
    """Run a Python block in the namespace of its page, and return what it printed."""
    with contextlib.redirect_stdout(io.StringIO()) as output:
        try:
            exec(compile(program.code, "<the page>", "exec", dont_inherit=True), names)
        except Exception as error:
            error.add_note(f"in this block:\n{program.code}which printed:\n{output.getvalue()}")
            raise
    return output.getvalue()


def run_page(text: str, folder: Path) -> None:
    """Run what a page shows, with ``folder`` as the home and working directory, and check the output."""
    options = {"brokers": 3} | cluster_options(text)
    with LocalCluster(**options) as cluster, pytest.MonkeyPatch.context() as changes:
        changes.chdir(folder)
        changes.setenv("HOME", str(folder))
        changes.setattr(lifecycle, "start", lambda *_, **__: cluster.log)
        changes.setattr(connect, "connect", lambda *_, **__: cluster.log)
        changes.setattr(connect, "find_as_user", lambda *_, **__: cluster.bootstrap)
        shell = Shell(lambda: Log(cluster.bootstrap), folder)
        visible: dict[str, Any] = {"__name__": "__main__"}
        hidden: dict[str, Any] = {"raftlog": raftlog, "cluster": cluster, "log": cluster.log, "until": until}
        for step in steps(text):
            if isinstance(step, Cause):
                exec(step.code, hidden)
            elif isinstance(step, Program):
                printed = run_program(step, visible)
                line = lacking(step.shown, printed, any_numbers=False)
                assert line is None, f"{step.code}printed:\n{printed}lacks: {line}"
            else:
                code, printed = shell.run(step)
                assert code == step.exit_code, f"$ {step.line}\n{printed}exited with code {code}"
                line = lacking(step.shown, printed)
                assert line is None, f"$ {step.line}\n{printed}lacks: {line}"


class Shell:
    """A bash whose ``raftlog`` command works on the cluster that ``open_log`` connects to."""

    def __init__(self, open_log: Callable[[], Log], folder: Path) -> None:
        self._session = Session(lambda _: open_log(), start=None, shutdown=None, plan=None)
        self._calls = folder / ".calls"
        self._calls.mkdir()
        self._absent = [name for name in TOOLS if shutil.which(name) is None]
        for name in set(TOOLS) - set(self._absent):
            (self._calls / name).symlink_to(shutil.which(name))

    def run(self, command: Command) -> tuple[int, str]:
        """Run a command line, and return its exit code and its combined stdout and stderr."""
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
