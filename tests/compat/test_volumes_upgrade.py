"""The archived volumes of release 1.2.0 survive an upgrade, and a downgrade before the level is raised."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from earlier_code import ROOT, code_of

RELEASE_1_2 = "f24dd41e"


@pytest.mark.slow
def test_volumes_are_bundled_only_after_the_level_is_raised(tmp_path):
    old = code_of(RELEASE_1_2, tmp_path / "old", "simulator")

    def run(code, level):
        command = [
            sys.executable,
            ROOT / "tests/compat/programs/many_volumes.py",
            tmp_path / "data",
            str(level),
        ]
        return subprocess.run(
            command, env={**os.environ, "PYTHONPATH": str(code)}, capture_output=True, text=True, check=False
        )

    for code, level, expected in [
        (old, 9, "6 records in 6 entries"),
        (ROOT, 9, "12 records in 12 entries"),
        (old, 9, "18 records in 18 entries"),
        (ROOT, 10, "24 records in 13 entries"),
    ]:
        done = run(code, level)
        assert done.stdout.strip() == expected, done.stderr
    assert "upgrade raftlog" in run(old, 9).stderr
