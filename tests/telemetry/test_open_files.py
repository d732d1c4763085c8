"""Tests the count of open files."""

import subprocess
import sys

PROGRAM = """
import contextlib, os, resource
from raftlog.telemetry.open_files import open_files_and_limit
resource.setrlimit(resource.RLIMIT_NOFILE, (50, 50))
before, limit = open_files_and_limit()
os.dup(1)
print(open_files_and_limit()[0] - before, limit)
with contextlib.suppress(OSError):
    while True:
        os.dup(1)
print(*open_files_and_limit())
"""


def test_files_are_counted_even_at_the_limit():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True)
    assert done.stdout.splitlines() == ["1 50", "50 50"]
