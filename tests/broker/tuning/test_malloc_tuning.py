"""Memory that a broker's process has freed is kept and reused for later records."""

import os
import platform
import subprocess
import sys

import pytest

from raftlog.actors.options import broker_options

pytestmark = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other libraries have other rules")

THREADS_PROGRAM = """
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from raftlog.broker.tuning.malloc_tuning import keep_freed_memory

keep_freed_memory()
for thread in [ThreadPoolExecutor(1) for _ in range(16)]:
    thread.submit(lambda size: len(b"x" * size), 16 << 20).result()
    print(Path("/proc/self/status").read_text().partition("RssAnon:")[2].split()[0])
"""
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


def test_a_second_burst_of_allocations_reuses_freed_memory() -> None:
    found = subprocess.run([sys.executable, "-c", PROGRAM], check=True, capture_output=True, text=True)
    first, second = map(int, found.stdout.split())
    assert second <= first // 10


def test_the_threads_of_a_broker_reuse_each_others_freed_memory() -> None:
    variables = broker_options("default", 1, "node")["runtime_env"]["env_vars"]
    printed = subprocess.check_output([sys.executable, "-c", THREADS_PROGRAM], env=os.environ | variables)
    first_kib, *_, last_kib = map(int, printed.split())
    assert last_kib - first_kib < 64 << 10  # With a heap for each thread, the process grows by 240 MiB.
