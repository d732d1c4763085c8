"""Tests that the broker script can be imported with earlier releases of raftlog, whose modules may have other
names. Upgrade runs start their brokers with those releases.
"""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from earlier_code import ROOT, code_of

from tests.world.timetable import RELEASES


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES)
def test_the_broker_program_can_be_imported_with_an_earlier_release(release, tmp_path):
    code = code_of(release, tmp_path)
    done = subprocess.run(
        [sys.executable, "-c", "import tests.published.broker, raftlog; print(raftlog.__file__)"],
        cwd=code,
        env=os.environ | {"PYTHONPATH": os.pathsep.join(map(str, (code, ROOT)))},
        capture_output=True,
        text=True,
    )
    assert done.stdout.startswith(str(code)), done.stderr
