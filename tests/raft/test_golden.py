"""Each interaction script (``golden/*.txt``) must still print the output that was last reviewed.

``GOLDEN_REWRITE=1 pytest tests/raft/test_golden.py`` writes the current output into the files. Read the diff
before you commit it.
"""

import os
from pathlib import Path

import pytest

from raftlog.raft.log import RaftLog
from tests.raft.transcript import Stage, parse, play

GOLDEN = Path(__file__).parent / "golden"
SCRIPTS = sorted(GOLDEN.glob("*.txt"))


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_a_script_prints_its_recorded_output(path: Path) -> None:
    text = path.read_text()
    played = play(text)
    if os.environ.get("GOLDEN_REWRITE"):
        path.write_text(played)
    else:
        assert played.splitlines() == text.splitlines()


def test_a_script_detects_a_regression_that_violates_no_invariant(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable conflict hints. The logs still converge, one index at a time, so only the script notices."""
    text = (GOLDEN / "conflict_hints.txt").read_text()
    monkeypatch.setattr(
        RaftLog, "find_conflict_by_term", lambda self, index, term: min(index - 1, self.last_index)
    )
    assert play(text) != text


def test_the_scripts_use_every_command() -> None:
    blocks = [block for path in SCRIPTS for block in parse(path.read_text())]
    used = {command.split()[0] for block in blocks for command in block.commands}
    assert used == {
        name[:-1].replace("_", "-") for name in vars(Stage) if name.endswith("_") and not name.startswith("_")
    }
