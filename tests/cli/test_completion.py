"""Tests for tab completion in the shell."""

import os
import random
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from waiting import PATIENCE_S

from raftlog import Log
from raftlog.cli import completion
from raftlog.errors import NotRunning
from raftlog.testing.local_cluster import LocalCluster
from raftlog.util.visible import shell_word, visible
from tests.cli.cli_kit import answer, completed, session_of
from tests.cli.strange_names import make_names


@pytest.mark.slow
def test_topic_and_group_names_are_completed(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(completion, "PATIENCE_S", PATIENCE_S)
    asked = []

    def connect(name: str) -> Log:
        asked.append(name)
        return Log(cluster.bootstrap)

    for topic in ("orders", "orders.eu", "prices"):
        cluster.log.create_topic(topic)
    cluster.log.commit_offsets("billing", {("orders", 0): 0})
    session = session_of(connect)
    assert completed("raftlog consume or", session) == ["orders", "orders.eu"]
    assert completed("raftlog topics describe -c other p", session) == ["prices"]
    assert completed("raftlog groups describe ", session) == ["billing"]
    assert completed("raftlog consume orders --group b", session) == ["billing"]
    assert asked == ["default", "other", "default", "default"]


def test_only_names_without_shell_metacharacters_are_offered() -> None:
    """Shells insert completions into the command line, and some evaluate them. Without this filter, anyone
    who can name a group could run commands in the user's shell.
    """
    harmless = ["etl", "etl-1.eu_west@x/y+z", "größe"]
    others = [
        f"etl{end}" for end in ("$(id)", "`id`", "a b", "{a,b}", "'", '"', "\n", *"\\&|;<>*?!~#:=%\x1b")
    ]

    class Cluster:
        def groups(self) -> list[str]:
            return [*harmless, *others, "-rf", "~root", "=ls"]

        def close(self) -> None:
            pass

    connect: Any = lambda name: Cluster()  # noqa: E731
    assert completed("raftlog groups describe ", session_of(connect)) == harmless


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completions_are_safe_in_every_shell(shell: str) -> None:
    """The completions for random hostile names are checked in the form in which each shell parses them."""
    names = make_names(random.Random(7), 500)

    class Cluster:
        def groups(self) -> list[str]:
            return ["etl", *names]

        def close(self) -> None:
            pass

    connect: Any = lambda name: Cluster()  # noqa: E731
    text = answer(shell, "raftlog groups describe ", session_of(connect))
    if shell == "zsh":  # zsh evaluates the output as code.
        assert re.fullmatch(r"""_arguments '\*: :\(\(("[^"'`$\\\s]+"\s)*"[^"'`$\\\s]+"\)\)'\n""", text)
        offered = re.findall(r'"(.*)"', text)
    else:
        offered = text.removesuffix("\n").split("\n")
    assert offered[0] == "etl"
    assert set(offered) < {"etl", *names}
    assert len(offered) > 10, "the harmless names should still be offered"
    assert in_bash(" ".join(offered)) == offered


def test_a_name_can_be_copied_into_a_shell_as_one_word() -> None:
    names = make_names(random.Random(8), 500)
    words = [shell_word(name) for name in names]
    assert in_bash(" ".join(words)) == names
    assert visible("".join(words)) == "".join(words)


def in_bash(words: str) -> list[str]:
    """Return the arguments into which bash expands this text. Bash runs in /, so that globs match files."""
    done = subprocess.run(
        ["bash", "--norc", "-c", f"printf '%s\\0' {words}"],
        env={"LC_ALL": "C.UTF-8", "HOME": "/"},
        cwd="/",
        capture_output=True,
        check=True,
    )
    return done.stdout.decode().split("\0")[:-1]


def test_without_a_cluster_there_is_nothing_to_complete() -> None:
    def connect(name: str) -> Log:
        raise NotRunning("no cluster")

    assert completed("raftlog consume or", session_of(connect)) == []


def test_a_cluster_that_does_not_answer_does_not_hold_up_the_shell(monkeypatch: pytest.MonkeyPatch) -> None:
    def connect(name: str) -> Log:
        while True:
            pass

    monkeypatch.setattr(completion, "PATIENCE_S", 0.01)
    assert completed("raftlog consume or", session_of(connect)) == []


@pytest.mark.slow
def test_other_output_does_not_end_up_in_the_completions() -> None:
    code = (
        "import os, sys, raftlog\n"
        "from raftlog.cli.main import main\n"
        "class Log:\n"
        "    def topics(self):\n"
        "        print('(raylet) a node has died')\n"
        "        os.write(2, b'and more')\n"
        "        return ['orders', 'prices']\n"
        "    close = lambda self: None\n"
        "raftlog.cli.session._connect = lambda name: Log()\n"
        "sys.argv = ['raftlog']\n"
        "main()"
    )
    asked = {"_RAFTLOG_COMPLETE": "complete_bash", "COMP_WORDS": "raftlog consume o", "COMP_CWORD": "2"}
    root = str(Path(__file__).parents[2])
    found = subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True,
        text=True,
        env={**os.environ, **asked, "PYTHONPATH": root},
    )
    assert (found.stdout.split(), found.stderr) == (["orders"], "")
