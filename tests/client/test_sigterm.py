"""SIGTERM ends a deployed program only after its sent records are delivered and its tasks are released."""

import pickle
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

import raftlog
from raftlog.client.work.protocol import JobIdentity
from raftlog.testing import LocalCluster
from tests.client.real_world import run_python

JOB = JobIdentity("default", "program", version=1, replica=0, job_id="job")
START = """
import asyncio, os, pathlib, pickle, signal, sys, threading
os.environ["RAFTLOG_DEPLOYMENT"] = sys.argv[2]
import raftlog, raftlog.aio
log = pickle.loads(pathlib.Path(sys.argv[1]).read_bytes())
topic = sys.argv[3]

def terminate():
    os.kill(os.getpid(), signal.SIGTERM)

def note_sent(count):
    os.write(1, b".")
    if count == 100:
        terminate()

def connect():
    from raftlog.client.cluster.process_client import process_client
    return raftlog.aio.Log(log.bootstrap, process_client)

def send_for_ever():
    with log.producer(linger_ms=60_000) as producer:
        for count in range(10**9):
            producer.send(topic, b"x") if count % 2 else producer.send_batch(topic, [b"x"])
            note_sent(count)
"""
SENDERS = {
    "asyncio": """
async def main():
    async with connect() as log, log.producer(linger_ms=60_000) as producer:
        for count in range(10**9):
            await (producer.send(topic, b"x") if count % 2 else producer.send_batch(topic, [b"x"]))
            note_sent(count)
asyncio.run(main())
""",
    "blocking": "send_for_ever()",
    "in another thread": """
threading.Thread(target=send_for_ever).start()
threading.Event().wait()
""",
    "blocking in a coroutine": """
async def main():
    send_for_ever()
asyncio.run(main())
""",
}
WORKERS = {
    "asyncio": """
async def main():
    async with connect() as log, log.queue(topic, retries=0) as queue:
        async for task in queue:
            async with task:
                if task.value == b"running":
                    terminate()
                    await asyncio.Event().wait()
asyncio.run(main())
""",
    "blocking": """
with log.queue(topic, retries=0) as queue:
    for task in queue:
        with task:
            if task.value == b"running":
                terminate()
                threading.Event().wait()
""",
}


@pytest.fixture(scope="module")
def log() -> Iterator[raftlog.Log]:
    with LocalCluster(brokers=1) as cluster:
        yield cluster.log


@pytest.fixture
def topic(log: raftlog.Log, tmp_path: Path) -> str:
    log.create_topic(tmp_path.name, partitions=1)
    return tmp_path.name


@pytest.fixture
def run(log: raftlog.Log, topic: str, tmp_path: Path):
    (tmp_path / "log").write_bytes(pickle.dumps(log))
    return lambda program: run_python(START + program, str(tmp_path / "log"), JOB.encode(), topic)


def stored(log: raftlog.Log, topic: str) -> int:
    with log.consumer(topic) as consumer:
        return len(list(consumer.records(until="end")))


@pytest.mark.quick_cases("asyncio")
@pytest.mark.parametrize("sender", SENDERS)
def test_every_send_that_has_returned_is_delivered(log, topic, run, sender) -> None:
    ended = run(SENDERS[sender])
    assert (ended.returncode, ended.stderr) == (-signal.SIGTERM, "")
    assert 100 < len(ended.stdout) <= stored(log, topic)


@pytest.mark.slow
@pytest.mark.parametrize("worker", WORKERS)
def test_a_running_task_keeps_its_only_attempt(log, topic, run, worker) -> None:
    with log.queue(topic, retries=0) as queue:
        queue.put(b"finished")
        queue.put(b"running")
        ended = run(WORKERS[worker])
        assert (ended.returncode, ended.stderr) == (-signal.SIGTERM, "")
        (task,) = queue.take(2, timeout=30)
        with task:
            assert (task.value, task.failed) == (b"running", 0)


@pytest.mark.slow
def test_a_blocked_loop_delays_the_end_only_briefly(run) -> None:
    ended = run("""
from raftlog.client.cluster import ending
ending.PATIENCE_S = 0.1
async def main():
    async with connect() as log, log.producer(linger_ms=60_000) as producer:
        await producer.send(topic, b"x")
        terminate()
        threading.Event().wait()
asyncio.run(main())
""")
    assert ended.returncode == -signal.SIGTERM
    assert "some records were not delivered" in ended.stderr


@pytest.mark.slow
def test_the_programs_own_handler_decides_even_if_it_calls_the_earlier_one(log, topic, run) -> None:
    ended = run("""
earlier = signal.signal(signal.SIGTERM, lambda *args: earlier(*args))
with log.producer() as producer:
    terminate()
    producer.send(topic, b"after the signal")
""")
    assert (ended.returncode, ended.stderr, stored(log, topic)) == (0, "", 1)
