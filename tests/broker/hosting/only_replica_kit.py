"""Helpers that test_only_replica.py shares with other tests."""

from __future__ import annotations

import asyncio

from raftlog.client.consumer.core import ConsumerCore
from raftlog.config import ConsumerConfig
from raftlog.errors import CorruptBatch
from raftlog.record.gap import offsets_between
from raftlog.record.types import TopicPartition
from tests.broker.host_kit import TOPIC, Host
from tests.broker.hosting.replica_repair_kit import (
    RECORDS,
)
from tests.broker.replication.disk_health_kit import status


def read_all(host: Host) -> tuple[list[int], list[tuple[int, int]]]:
    """Return the readable offsets, and the ranges that are reported as missing."""
    return host.cluster.run(_read_all(host), node="reader", seconds=300.0)


async def _read_all(host: Host) -> tuple[list[int], list[tuple[int, int]]]:
    client = host.client("reader")
    consumer = ConsumerCore(
        client, ConsumerConfig(auto_offset_reset="earliest"), (TOPIC,), host.loop, host.loop.call_soon
    )
    await consumer.start()
    offsets: list[int] = []
    missing: list[tuple[int, int]] = []
    consumer.assignment.begin_reading(None, await consumer.assignment.end_offsets())
    while not consumer.assignment.all_stopped():
        try:
            offsets += [record.offset for record in consumer.take(1000)]
        except CorruptBatch as error:
            missing.append((error.offset, error.next_offset))
            consumer.seek(TopicPartition(error.topic, error.partition), error.next_offset)
        await asyncio.sleep(0.01)
    await consumer.close()
    await client.close()
    return offsets, missing


def check(host: Host, *, least: int) -> None:
    """Check that every record is either readable or reported as missing, and that at least ``least`` are
    missing.
    """
    offsets, missing = read_all(host)
    (row,) = status(host, 0)
    assert (row.missing, row.fault) == (missing, "")
    lost = [offset for first, end in missing for offset in range(first, end)]
    assert [offsets_between(0, each) for each in sorted(offsets + lost)] == list(range(host.count))
    assert least <= len(lost) < RECORDS / 2
