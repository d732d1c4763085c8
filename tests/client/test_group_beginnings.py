"""Tests for the starting offsets of a group with ``auto_offset_reset="latest"``."""

import pytest

from raftlog import aio
from raftlog.errors import UnknownPartition
from tests.client.transaction_kit import OTHER, TransactionWorld

SETTINGS = {"group": "g", "auto_offset_reset": "latest"}


async def write_to_added(log: aio.Log, value: bytes) -> None:
    async with log.producer() as producer:
        while True:  # retry until the producer knows the new partition
            try:
                await (await producer.send(OTHER, value, partition=1))
                return
            except UnknownPartition:
                continue


async def read(consumer: aio.Consumer, seconds: int = 5) -> list[bytes | None]:
    found: list[bytes | None] = []
    for _ in range(seconds):
        found += [each.value for each in await consumer.poll(1.0)]
    return found


@pytest.mark.quick_cases("all members are restarted")
@pytest.mark.parametrize("meanwhile", ["all members are restarted", "a member dies before it commits"])
def test_added_partitions_are_read_from_their_beginning(meanwhile: str) -> None:
    with TransactionWorld() as world:
        world.run(world.produce(OTHER, 3))

        async def work() -> None:
            async with world.log() as log:
                first = log.consumer(OTHER, **SETTINGS)
                assert await first.position((OTHER, 0)) == 3
                if meanwhile == "all members are restarted":
                    await first.close()
                await log.add_partitions(OTHER, 1, allow_key_reorder=True)
                await write_to_added(log, b"new")
                if meanwhile != "all members are restarted":
                    assert await read(first) == [b"new"]
                    await first.close()
                async with log.consumer(OTHER, **SETTINGS) as second:
                    assert await read(second) == [b"new"]
                    await second.commit()
                async with log.consumer(OTHER, **SETTINGS) as third:
                    assert await read(third) == []

        world.run(work())
