"""Memory that a broker's process has freed is kept and reused for later records."""

from __future__ import annotations

import platform
import subprocess
import sys

import pytest

PROGRAM = """
import resource
from raftlog.broker.tuning.malloc_tuning import keep_freed_memory

keep_freed_memory()
record = bytes(1_000_000)

def burst():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    kept = [bytearray(record) for _ in range(50)]
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

print(burst(), burst())
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other libraries have other rules")
def test_a_second_burst_of_allocations_reuses_freed_memory() -> None:
    found = subprocess.run([sys.executable, "-c", PROGRAM], check=True, capture_output=True, text=True)
    first, second = map(int, found.stdout.split())
    assert second <= first // 10
