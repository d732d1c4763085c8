"""Tests that however a worker's process ends, the outcomes it has reported are delivered, and its other tasks
go to other workers.
"""

import os
import pickle
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from waiting import PATIENCE_S

from raftlog import Log
from raftlog.testing import LocalCluster
from tests.client.real_world import run_python

pytestmark = pytest.mark.slow

BEGINNING = """
import gc, multiprocessing, os, pathlib, pickle, sys

def connect():
    return pickle.loads(pathlib.Path(sys.argv[1]).read_bytes())

def work(log):
    for task in log.queue(sys.argv[2]):
        with task:
            task.result = b"thumbnail"
        break
"""
ENDS = {
    "queue": "log = connect(); work(log)",
    "queue-and-log": "from raftlog import Log; work(Log(connect().bootstrap))",
    "closed-log": "with connect() as log: work(log)",
    "cycle": """
from raftlog import Log
log = Log(connect().bootstrap)
cycle = [log, log.queue(sys.argv[2])]
cycle.append(cycle)
cycle[1].take()[0].done(b"thumbnail")
del log, cycle
gc.collect()
""",
    "child": """
child = multiprocessing.get_context("fork").Process(target=lambda: work(connect()))
child.start()
child.join()
""",
}


@pytest.fixture(scope="module")
def log() -> Iterator[Log]:
    with LocalCluster(brokers=1) as cluster:
        yield cluster.log


@pytest.fixture
def pickled(log: Log, tmp_path: Path) -> str:
    (tmp_path / "log").write_bytes(pickle.dumps(log))
    return str(tmp_path / "log")


@pytest.mark.parametrize("how", ENDS)
def test_a_program_that_closes_nothing_delivers_its_last_result(log: Log, pickled: str, how: str) -> None:
    log.create_topic(how)
    with log.queue(how) as queue:
        task_id = queue.put(b"cat.mp4")
        ended = run_python(BEGINNING + ENDS[how], pickled, how)
        assert (ended.returncode, ended.stderr) == (0, "")
        assert queue.size() == 0
        assert queue.result(task_id, PATIENCE_S) == b"thumbnail"


def test_consumer_and_producer_garbage_collected_with_their_log_shut_down_cleanly(
    log: Log, pickled: str
) -> None:
    program = """
from raftlog import Log
def main():
    log = Log(connect().bootstrap)
    producer, consumer = log.producer(), log.consumer("read", group="readers")
    producer.send("read", b"first").result()
    assert consumer.poll(600)
    producer.send("written", b"last")
main()
"""
    log.create_topic("read")
    log.create_topic("written")
    assert run_python(BEGINNING + program, pickled).returncode == 0
    assert not log.describe_group("readers").members
    with log.consumer("written") as consumer:
        assert [record.value for record in consumer.records(until="end")] == [b"last"]


def test_a_killed_worker_loses_its_task_while_its_child_lives(log: Log, pickled: str) -> None:
    program = """
queue = connect().queue("forks")
tasks = queue.take()
if os.fork():
    print(queue.size(), flush=True)  # the connection still works
sys.stdin.read()
os._exit(0)
"""
    log.create_topic("forks")
    command = [sys.executable, "-c", BEGINNING + program, pickled]
    with log.queue("forks") as queue:
        queue.put(b"cat.mp4")
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
            assert worker.stdout.readline() == b"1\n"
            worker.kill()
            (task,) = queue.take(timeout=PATIENCE_S)
            task.done()
            os.write(worker.stdin.fileno(), b"the child still reads this")


def test_hand_written_worker_loop_releases_its_task_after_sigterm(log: Log, pickled: str) -> None:
    program = """
import signal
queue = connect().queue("own")
signal.signal(signal.SIGTERM, lambda *_: (queue.stop(), signal.alarm(1)))
signal.signal(signal.SIGALRM, lambda *_: sys.exit(0))
for task in queue:
    with task:
        signal.raise_signal(signal.SIGTERM)
        while True:
            signal.pause()
"""
    log.create_topic("own")
    with log.queue("own") as queue:
        queue.put(b"cat.mp4")
        assert run_python(BEGINNING + program, pickled).returncode == 0
        (task,) = queue.take()
        assert task.attempt == 1
        task.done()
