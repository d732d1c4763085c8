"""Tests the CLI's presentation: help text is reflowed, colours can be turned off, and slow commands say what
they are waiting for.
"""

import asyncio
import re
import threading
from collections.abc import Iterator
from pathlib import Path

import click
import pytest
import typer
from typer.testing import CliRunner

from raftlog.actors import waiting
from raftlog.cli import session, verify
from raftlog.cli.main import app
from raftlog.errors import DataDirLocked


def commands(command: click.Command) -> Iterator[click.Command]:
    yield command
    for each in getattr(command, "commands", {}).values():
        yield from commands(each)


def test_help_has_no_line_ends_within_paragraphs() -> None:
    """Help text must wrap at the terminal's width, and not also at the line breaks of the source."""
    found = list(commands(typer.main.get_command(app)))
    assert len(found) > 30
    for command in found:
        assert command.help, command.name
        assert "\n" not in command.help.replace("\n\n", ""), command.name


def test_commands_that_share_a_function_keep_their_own_help() -> None:
    acls = typer.main.get_command(app).commands["acls"].commands
    assert acls["allow"].help.startswith("Allow a user")
    assert acls["deny"].help.startswith("Deny an operation")


@pytest.mark.parametrize(("wish", "is_coloured"), [("", True), ("1", False)])
def test_errors_are_red_unless_the_user_wants_no_colour(
    monkeypatch: pytest.MonkeyPatch, wish: str, is_coloured: bool
) -> None:
    monkeypatch.setenv("NO_COLOR", wish)
    result = CliRunner().invoke(app, ["verify", "/nowhere"], color=True)
    assert result.exit_code == 1
    assert result.stderr.startswith("\x1b[31merror: " if is_coloured else "error: ")


def test_slow_command_says_what_it_is_waiting_for(monkeypatch: pytest.MonkeyPatch) -> None:
    said: list[str] = []
    is_told = threading.Event()

    def say(text: str) -> None:
        said.append(text)
        is_told.set()

    async def check(_: Path) -> None:
        assert await asyncio.to_thread(is_told.wait, 60)
        raise DataDirLocked("enough")

    monkeypatch.setattr(waiting, "FIRST_S", 0.001)
    monkeypatch.setattr(session, "say", say)
    monkeypatch.setattr(verify, "_folders_to_verify", lambda folder: [folder])
    monkeypatch.setattr(verify, "_verify", check)
    assert CliRunner().invoke(app, ["verify", "data"]).exit_code == 1
    assert said == ["waiting for every byte of data to be read"]


def test_flags_are_shown_without_a_value_type() -> None:
    """Help that shows "--follow <bool>" makes users type "--follow true"."""
    added_by_typer = {"install_completion", "show_completion"}
    flags = [
        (command.name, each.name, each.metavar)
        for command in commands(typer.main.get_command(app))
        for each in command.params
        if getattr(each, "is_flag", False) and each.name not in added_by_typer
    ]
    assert len(flags) > 30
    assert [each for each in flags if each[2] != ""] == []
    for words in ([], ["consume"], ["topics"], ["topics", "delete"]):
        shown = CliRunner().invoke(app, [*words, "--help"]).stdout
        assert "--help" in shown
        assert "<bool>" not in shown


def test_help_lists_every_command_under_its_purpose_with_the_everyday_ones_first() -> None:
    shown = CliRunner().invoke(app, ["--help"]).stdout
    listed = re.findall(r"(?m)^(?:╭─ (.*?) ─|│ ([a-z][a-z-]+) )", shown)
    names = [heading or command for heading, command in listed]
    assert names[:6] == ["Options", "Everyday", "start", "status", "health", "topics"]
    assert set(names) >= typer.main.get_command(app).commands.keys()
