"""If an asyncio producer is never closed, either its records are delivered or a warning says that they were
not.
"""

import asyncio
import gc
import weakref
from collections.abc import Iterator

import msgspec
import pytest

from raftlog import aio
from raftlog.errors import CorruptBatch
from tests.client.fake_cluster import refuse
from tests.client.real_world import TOPIC, RealWorld, run_python, wait_until

LINGER = {"linger_ms": 60_000}


@pytest.fixture
def world() -> Iterator[RealWorld]:
    made = RealWorld()
    made.do(made.cluster.create, TOPIC)
    yield made
    made.close()


async def report(log: aio.Log, value: bytes, **settings: object) -> None:
    """Create a producer, send a record, and return without closing the producer."""
    await log.producer(**settings).send(TOPIC, value)


@pytest.mark.parametrize("settings", [{}, LINGER, {"acks": 0, **LINGER}])
def test_buffered_records_are_delivered_when_the_loop_ends(
    world: RealWorld, settings: dict[str, object], caplog: pytest.LogCaptureFixture
) -> None:
    (partition,) = world.cluster.topics[TOPIC]
    log = aio.Log(world.bootstrap)
    held: list[aio.Producer] = []

    async def hold(value: bytes) -> None:
        held.append(log.producer(**settings))
        await held[-1].send(TOPIC, value)

    async def leave_a_task() -> None:
        async def work() -> None:
            async with log.producer(**settings) as producer:
                await producer.send(TOPIC, b"in a task")
                sent.set()
                await asyncio.Event().wait()

        sent = asyncio.Event()
        held_tasks.append(asyncio.create_task(work()))
        await sent.wait()

    held_tasks: list[asyncio.Task[None]] = []
    with pytest.warns(ResourceWarning, match="delivered in the background"):
        asyncio.run(report(log, b"dropped", **settings))
    asyncio.run(hold(b"held"))
    asyncio.run(leave_a_task())
    if settings.get("acks") == 0:  # with acks=0, the broker may not have read the records yet
        wait_until(lambda: len(partition.values()) == 3)
    assert sorted(partition.values()) == [b"dropped", b"held", b"in a task"]
    assert "not" not in caplog.text


@pytest.mark.slow
def test_a_producer_that_is_dropped_is_freed_while_its_log_is_open(world: RealWorld) -> None:
    (partition,) = world.cluster.topics[TOPIC]

    async def run() -> None:
        async with aio.Log(world.bootstrap) as log:
            producer = log.producer(**LINGER)
            delivery = await producer.send(TOPIC, b"v")
            core = weakref.ref(producer._core)
            with pytest.warns(ResourceWarning):
                del producer
            assert (await delivery).offset == 0
            del delivery
            me = asyncio.current_task()
            await asyncio.wait([task for task in asyncio.all_tasks() if task is not me])
            gc.collect()
            assert core() is None

    asyncio.run(run())
    assert partition.values() == [b"v"]


def test_undeliverable_records_are_reported_when_the_loop_ends(
    world: RealWorld, caplog: pytest.LogCaptureFixture
) -> None:
    log = aio.Log(world.bootstrap)
    world.cluster.faults.append(refuse(CorruptBatch("bad luck")))
    with pytest.warns(ResourceWarning):
        asyncio.run(report(log, b"v", **LINGER))
    assert "1 of the records sent were not delivered" in caplog.text
    assert "bad luck" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("end", ["del producer", "pass"])
def test_loop_closed_without_shutdown_reports_undelivered_records(world: RealWorld, end: str) -> None:
    program = f"""
import asyncio, sys
import msgspec
from raftlog import aio
from raftlog.client.cluster.cluster_client import Bootstrap

async def send():
    producer = aio.Log(msgspec.json.decode(sys.argv[1], type=Bootstrap)).producer(linger_ms=60_000)
    for _ in range(3):
        await producer.send("{TOPIC}", b"v")
    return producer

loop = asyncio.new_event_loop()
producer = loop.run_until_complete(send())
loop.close()
{end}
"""
    ended = run_python(program, msgspec.json.encode(world.bootstrap).decode())
    assert ended.stderr.count("3 records were not delivered: the event loop") == 1, ended.stderr
