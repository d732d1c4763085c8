"""Tests an archive that holds records of both a deleted topic and its recreated successor."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from raftlog import aio
from tests.broker.archiving.archive_kit import Restorable
from tests.data.archive_kit import SMALL, read_archive, spans_in, write_objects

NEW = [b"new 0", b"new 1", b"new 2"]


async def write_twice(log: aio.Log) -> None:
    await log.create_topic("orders", partitions=2, config=SMALL)
    async with log.producer(batch_bytes=8 << 10, compression="none") as producer:
        for _ in range(200):
            await producer.send("orders", b"old" * 300, partition=0)
    await log.commit_offsets("billing", {("orders", 0): 2})
    await asyncio.sleep(25.0)  # Wait until the archive's snapshots (cuts) include the topic.
    await log.delete_topic("orders")
    await log.create_topic("orders", config=SMALL)
    async with log.producer() as producer:
        for value in NEW:
            await producer.send("orders", value)
    await log.close()


@pytest.mark.quick_cases("lost")
@pytest.mark.parametrize("end", ["shut down", "lost"])
def test_readers_and_restores_see_only_the_recreated_topic(tmp_path: Path, end: str) -> None:
    first = Restorable(1, 1)
    first.run(write_twice(first.log()))
    if end == "shut down":
        first.stop()
    else:
        first.cluster.loop.run_for(15.0)
        first.cluster.close()
    archive = write_objects(first.cluster.store, tmp_path, "bucket")
    assert read_archive(spans_in(archive, "orders"))["value"].to_pylist() == NEW
    second = Restorable(2, 1, first.cluster.store)

    async def read() -> list[bytes | None]:
        async with second.log() as log, log.consumer("orders", group="billing") as consumer:
            return [record.value async for record in consumer.records(until="end")]

    assert second.run(read()) == NEW
    second.cluster.close()
