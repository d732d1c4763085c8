"""Helpers that run the command line in this process, and that ask it for completions."""

from collections.abc import Callable
from typing import Any

from typer.testing import CliRunner

import raftlog
from raftlog.cli.main import app
from raftlog.cli.session import Session
from raftlog.testing.local_cluster import LocalCluster


def ok(result: Any) -> str:
    assert result.exit_code == 0, result.output
    return str(result.stdout)


Run = Callable[..., Any]


def commands_of(cluster: LocalCluster, user: str, password: str) -> Run:
    """Return a function that runs command lines as this user."""
    unused: Any = None

    def connect(name: str) -> raftlog.Log:
        return raftlog.connect(servers=cluster.servers, user=user, password=password)

    def run(*arguments: str, input: str | None = None) -> Any:
        session = Session(connect=connect, start=unused, shutdown=unused, plan=unused)
        return CliRunner().invoke(app, arguments, input=input, obj=session)

    return run


# -- completion ----------------------------------------------------------------------------------------------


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
