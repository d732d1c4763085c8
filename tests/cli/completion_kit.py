"""Helpers that test_completion.py shares with other tests."""

from __future__ import annotations

from typing import Any

from typer.testing import CliRunner

from raftlog.cli.main import app
from raftlog.cli.session import Session


def completed(line: str, session: Session) -> list[str]:
    """Return the completions that bash offers at the end of a command line."""
    return answer("bash", line, session).split()


def answer(shell: str, line: str, session: Session) -> str:
    """Return the raw output that a shell receives when it requests completions for a command line."""
    asked = {
        "_RAFTLOG_COMPLETE": f"complete_{shell}",
        "COMP_WORDS": line,
        "COMP_CWORD": str(len(line.split(" ")) - 1),
        "_TYPER_COMPLETE_ARGS": line,
        "_TYPER_COMPLETE_FISH_ACTION": "get-args",
    }
    result = CliRunner().invoke(app, [], env=asked, obj=session, prog_name="raftlog")
    assert result.stderr == ""
    return result.stdout


def session_of(connect: Any) -> Session:
    unused: Any = None
    return Session(connect=connect, start=unused, shutdown=unused, plan=unused)
