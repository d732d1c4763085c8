"""Each script in ``golden`` must still print the calls and decisions that were last reviewed.

``GOLDEN_REWRITE=1 pytest tests/processing/failures/test_golden.py`` writes the current output into the files.
Read the diff before you commit it.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from raftlog.processing.failures.overtakers import Overtakers
from tests.processing.failures.transcript import Stage, play
from tests.raft.transcript import parse

GOLDEN = Path(__file__).parent / "golden"
SCRIPTS = sorted(GOLDEN.glob("*.txt"))


@pytest.mark.slow_cases("rate_limits", "until")
@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_a_script_prints_its_recorded_output(path):
    text = path.read_text()
    played = play(text)
    if os.environ.get("GOLDEN_REWRITE"):
        path.write_text(played)
    else:
        assert played.splitlines() == text.splitlines()


@pytest.mark.slow
def test_a_script_notices_if_successes_are_no_longer_taken_back(monkeypatch):
    text = (GOLDEN / "overtaking.txt").read_text()
    monkeypatch.setattr(Overtakers, "take_back", lambda *_: [])
    assert play(text) != text


def test_the_scripts_use_every_command():
    used = {
        each.split()[0] for path in SCRIPTS for block in parse(path.read_text()) for each in block.commands
    }
    assert used == {name[:-1] for name in vars(Stage) if name.endswith("_") and not name.startswith("_")}
