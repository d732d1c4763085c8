"""A broker's memory use stays bounded even when its disk is too slow to write much besides the journal
(WAL).
"""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from raftlog.config import BrokerConfig
from raftlog.errors import Busy
from raftlog.storage.config import StorageConfig
from tests.broker.broker_kit import World, batch

LIMIT = 400_000
STORAGE = StorageConfig(
    unflushed_bytes_max=LIMIT, flush_bytes=50_000, cache_bytes=0, flush_write_bytes=20_000
)
CONFIG = BrokerConfig(append_bytes_max=20_000)
VALUE = b"v" * 10_000
WRITE_S = 0.2
"""The duration of each write to a segment. With 20 kB in each write, that is 100 kB/s."""


def slow_down(monkeypatch: pytest.MonkeyPatch, world: World, *brokers: int) -> None:
    for broker_id in brokers:
        flusher = world.broker(broker_id).store._flusher

        async def write(writes: Any, write: Any = flusher._write) -> None:
            await asyncio.sleep(WRITE_S)
            await write(writes)

        monkeypatch.setattr(flusher, "_write", write)


def write_all(world: World, count: int) -> tuple[int, int]:
    """Write records as fast as the leader accepts them.

    Return the number of Busy errors, and the highest memory use of entries on any broker.
    """
    connection, busy, most = world.dial(world.leader()), 0, 0
    for number in range(count):
        while True:
            try:
                world.written(connection, batch(b"%d" % number + VALUE))
            except Busy:
                busy += 1
                world.loop.run_for(0.05)
            else:
                break
        most = max(most, *(each.store.entries_memory_bytes for each in world.cluster.brokers.values()))
    connection.close()
    return busy, most


@pytest.mark.quick_cases("slow0")
@pytest.mark.parametrize("slow", [[0], [0, 1, 2]])
def test_producers_wait_for_the_leaders_disk(monkeypatch: pytest.MonkeyPatch, slow: list[int]) -> None:
    """The test runs with one slow broker and with a cluster of slow brokers. In the cluster, the brokers must
    not deadlock by waiting for each other.
    """
    with World(len(slow), storage=STORAGE, config=CONFIG) as world:
        slow_down(monkeypatch, world, *slow)
        busy, most = write_all(world, 120)
        assert busy
        assert LIMIT < most < 1.3 * LIMIT


@pytest.mark.slow
def test_a_slow_follower_catches_up_later(monkeypatch: pytest.MonkeyPatch) -> None:
    """The follower accepts only as many entries as its memory limit allows, and the others commit without
    it.
    """
    with World(3, storage=STORAGE, config=CONFIG) as world:
        follower = (world.leader() + 1) % 3
        slow_down(monkeypatch, world, follower)
        busy, most = write_all(world, 120)
        assert not busy
        assert LIMIT < most < 1.3 * LIMIT
        assert world.committed(follower) < 120
        world.until(lambda: world.committed(follower) == 120)


def test_producers_do_not_wait_for_the_flush_timer_if_the_disk_keeps_up() -> None:
    """Large batches are synced before they fill the memory, however long the topic's flush interval is."""
    storage = replace(STORAGE, direct_bytes=5000)
    lazily = {"flush": "interval", "flush_interval_ms": 60_000}
    with World(1, storage=storage, config=CONFIG, topic_config=lazily) as world:
        busy, _ = write_all(world, 120)
        assert not busy
