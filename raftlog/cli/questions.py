"""Asks the user to confirm a change."""

import sys

import typer

from raftlog.errors import RaftlogError


def ask(question: str) -> None:
    """Ask a question on stderr, and return if the answer is yes. A script may pipe the answer in.

    Raises:
        typer.Abort: The user has declined, or has pressed Ctrl-C.
        RaftlogError: There is no terminal, and the standard input has no answer.
    """
    # Python sets sys.stdin to None if the process was started with its standard input closed.
    if sys.stdin is not None:
        try:
            typer.confirm(question, abort=True, err=True)
            return
        except typer.Abort as abort:
            if sys.stdin.isatty() or not isinstance(abort.__context__, EOFError):
                raise
        typer.echo(err=True)  # Print a newline after the prompt, so that the error has its own line.
    raise RaftlogError(
        "this command needs a confirmation, but has no terminal to ask on", hint="pass --yes to proceed"
    )
