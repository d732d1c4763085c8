"""Tests the blocking ``log.run`` with real processes, threads and interrupts."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import raftlog
from raftlog import Log
from raftlog.errors import Closed, NotPicklable, SerializationError
from raftlog.testing.local_cluster import LocalCluster

PROGRAM = """
import pickle, select, sys
from pathlib import Path

log = pickle.loads(bytes.fromhex(sys.argv[1]))
notes = Path(sys.argv[2])

def step(number):
    with notes.open("a") as file:
        file.write(f"{number}\\n")
    if len(notes.read_text().splitlines()) in (2, 5):
        print("here", flush=True)
        # Wait in short steps, because a blocking read misses a signal that arrives just before it.
        while not select.select([sys.stdin], [], [], 0.05)[0]:
            pass
    return number ** 2

with log.run("killed") as run:
    print([run.step(f"step {number}", step, number) for number in range(5)])
"""


@pytest.fixture(scope="module")
def log() -> Iterator[Log]:
    with LocalCluster() as cluster:
        yield cluster.log


@pytest.mark.slow
def test_killed_or_interrupted_program_resumes_where_it_stopped(log: Log, tmp_path: Path) -> None:
    import pickle

    notes = tmp_path / "notes"
    command = [sys.executable, "-c", PROGRAM, pickle.dumps(log).hex(), str(notes)]
    for how in (signal.SIGKILL, signal.SIGINT):
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:
            assert program.stdout is not None
            assert program.stdout.readline() == "here\n"
            program.send_signal(how)
            assert program.wait() != 0
    last = subprocess.run(command, capture_output=True, text=True, stdin=subprocess.DEVNULL, check=True)
    assert json.loads(last.stdout) == [0, 1, 4, 9, 16]
    assert notes.read_text().split() == ["0", "1", "1", "2", "3", "3", "4"]


def test_steps_can_run_on_several_threads(log: Log) -> None:
    together = threading.Barrier(4)

    def work(number: int) -> int:
        together.wait()
        return number

    with log.run("threads") as run, ThreadPoolExecutor(4) as threads:
        found = list(threads.map(lambda number: run.step(f"step {number}", work, number), range(8)))
    assert found == [*range(8)]
    with log.run("threads") as run:
        assert sorted(run.finished) == [f"step {number}" for number in range(8)]
        run.forget()
        assert run.step("step 0", lambda: "anew") == "anew"


def test_invalid_uses_of_a_run_are_rejected(log: Log) -> None:
    async def later() -> int:
        return 1

    with log.run("refused") as run:
        assert repr(run) == "<raftlog.Run 'refused'>"
        with pytest.raises(SerializationError, match=r"got an awaitable coroutine.* ray\.get"):
            run.step("async", later)
        with pytest.raises(NotPicklable, match=r"call log\.run\(…\) where it is used"):
            run.__reduce__()
        assert isinstance(run, raftlog.Run)
    run.close()
    with pytest.raises(Closed):
        run.step("late", int)
