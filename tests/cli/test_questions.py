"""A command that cannot ask for confirmation changes nothing, and names ``--yes``."""

import sys
from pathlib import Path

import pytest

from raftlog.cli import questions
from raftlog.errors import RaftlogError


def test_a_command_without_a_terminal_names_the_option_that_lets_it_proceed(run, cluster) -> None:
    cluster.log.create_topic("orders")
    unanswered, declined = run("topics", "delete", "orders"), run("topics", "delete", "orders", input="n\n")
    assert (unanswered.exit_code, declined.exit_code) == (1, 1)
    assert "pass --yes" in unanswered.stderr
    assert "--yes" not in declined.stderr
    assert "orders" in cluster.log.topics()
    assert run("topics", "delete", "orders", "--yes").exit_code == 0


def test_a_closed_standard_input_is_reported_in_the_same_way(monkeypatch) -> None:
    monkeypatch.setattr(sys, "stdin", None)
    with pytest.raises(RaftlogError, match="pass --yes"):
        questions.ask("Continue?")


def test_no_command_asks_in_its_own_way() -> None:
    """The exception is ``archive restore``, which without a terminal shows its plan and names ``--yes``."""
    files = Path(questions.__file__).parent.glob("*.py")
    assert {each.name for each in files if "typer.confirm(" in each.read_text()} == {
        "archive.py",
        "questions.py",
    }
