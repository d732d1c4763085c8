"""Tests for using one ``raftlog.aio.Log`` on several event loops, as scripts, notebooks and tests do."""

import asyncio
import pickle
import threading
from collections.abc import Iterator

import pytest
from waiting import PATIENCE_S

from raftlog import aio
from raftlog.errors import Closed
from raftlog.testing.local_cluster import LocalCluster

TOPIC = "orders"


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster() as cluster:
        cluster.log.create_topic(TOPIC)
        yield cluster


async def there_and_back(log: aio.Log, value: bytes) -> None:
    """Send a record, and read it back."""
    async with log.producer() as producer, log.consumer(TOPIC) as consumer:
        await consumer.seek_to_end()
        start = await consumer.position((TOPIC, 0))
        sent = await (await producer.send(TOPIC, value))
        assert sent.offset == start
        assert [record.value for record in await consumer.poll(timeout=PATIENCE_S)] == [value]


def test_log_works_on_consecutive_event_loops(cluster: LocalCluster) -> None:
    log = aio.Log(cluster.bootstrap)
    for number in range(3):
        asyncio.run(there_and_back(log, b"%d" % number))
    asyncio.run(there_and_back(pickle.loads(pickle.dumps(log)), b"again"))
    asyncio.run(log.close())
    with pytest.raises(Closed):
        asyncio.run(there_and_back(log, b"never"))


def test_log_works_on_two_concurrent_event_loops(cluster: LocalCluster) -> None:
    log = aio.Log(cluster.bootstrap)
    errors: list[BaseException] = []

    async def topics() -> None:
        for _ in range(20):
            assert await log.topics() == [TOPIC]

    def run() -> None:
        try:
            asyncio.run(topics())
        except BaseException as error:  # noqa: BLE001  the test checks the errors below
            errors.append(error)

    threads = [threading.Thread(target=run) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(PATIENCE_S)
    assert not errors
    assert not any(thread.is_alive() for thread in threads)


def test_consumer_used_on_another_event_loop_raises(cluster: LocalCluster) -> None:
    log = aio.Log(cluster.bootstrap)

    async def make() -> aio.Consumer:
        consumer = log.consumer(TOPIC)
        await consumer.position((TOPIC, 0))
        return consumer

    consumer = asyncio.run(make())

    async def use() -> None:
        with pytest.raises(Closed, match="the event loop that created it"):
            await consumer.poll(timeout=0)
        with pytest.raises(Closed, match="the event loop that created it"):
            await anext(aiter(consumer))

    asyncio.run(use())
