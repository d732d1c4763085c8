"""A broker leaves Ray's session, in which the threads of other programs could starve it."""

import subprocess
import sys

import pytest

from raftlog.actors.brokers import own_session

PROGRAM = """
import os, runpy, subprocess, sys

{before}
runpy.run_path(sys.argv[1])["enter_own_session"]()
print(os.getsid(0) == os.getpid(), os.getpgid(0) == os.getpid())
"""


@pytest.mark.slow_cases("in its parent's group")
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux schedules by session")
@pytest.mark.parametrize(
    ("before", "leads_session"),
    [
        pytest.param("", True, id="in its parent's group"),
        pytest.param("os.setpgid(0, 0)", True, id="leading a group, like a Ray worker"),
        pytest.param(
            "os.setpgid(0, 0); child = subprocess.Popen('cat', stdin=subprocess.PIPE)",
            False,
            id="leading a group with another member",
        ),
    ],
)
def test_a_process_gets_a_session_if_possible_and_leads_its_group(before: str, leads_session: bool) -> None:
    command = [sys.executable, "-S", "-c", PROGRAM.format(before=before), own_session.__file__]
    assert subprocess.check_output(command, text=True) == f"{leads_session} True\n"
