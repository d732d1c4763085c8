"""The archived volumes of release 1.2.0 survive an upgrade, and a downgrade before the level is raised."""

from __future__ import annotations

import shutil
import subprocess

import pytest
from earlier_code import ROOT, code_of
from installations import CURRENT, python_of

from raftlog.state.metadata import FEATURE_LEVEL_MAX

RELEASE_1_2 = "f24dd41e"


@pytest.mark.slow
def test_volumes_are_bundled_only_after_the_level_is_raised(tmp_path):
    # The program runs on the simulator, which is not installed with the package. Each release needs its own.
    old = RELEASE_1_2
    shutil.rmtree(code_of(old, tmp_path / old, "simulator") / "raftlog")
    shutil.copytree(ROOT / "simulator", tmp_path / CURRENT / "simulator")

    def run(release, level):
        program = shutil.copy(ROOT / "tests/compat/programs/many_volumes.py", tmp_path / release)
        command = [python_of(release), program, tmp_path / "data", str(level)]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    for release, level, expected in [
        (old, 9, "6 records in 6 entries"),
        (CURRENT, 9, "12 records in 12 entries"),
        (old, 9, "18 records in 18 entries"),
        (CURRENT, FEATURE_LEVEL_MAX, "24 records in 13 entries"),
    ]:
        done = run(release, level)
        assert done.stdout.strip() == expected, done.stderr
        assert "damaged" not in done.stderr
    assert "upgrade raftlog" in run(old, 9).stderr
