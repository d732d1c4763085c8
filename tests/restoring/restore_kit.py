"""Helpers for restoring topics and pipelines in a simulated cluster with an archive."""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import raftlog
from raftlog import aio
from raftlog.client.cluster.cluster_client import ClusterClient
from tests.broker.archiving.archive_kit import Site

_CHANGES = (
    "Mark",
    "Unmark",
    "BeginRestore",
    "Restore",
    "FinishRestore",
    "OffsetCommit",
    "Delete",
    "Keep",
    "CreateTopic",
    "AlterQueue",
)


class Killed(Exception):
    """Stands for the death of the process. A restore does not clean up after errors."""


def simulate(scenario: Callable[[aio.Log, Site], Awaitable[None]], brokers: int = 1, seed: int = 1) -> None:
    """Run a scenario in a new cluster."""
    site = Site(seed, brokers)
    try:
        site.save()
        site.ask(lambda log: scenario(log, site))
    finally:
        site.cluster.close()


async def is_killed_before(number: int, work: Awaitable[object]) -> bool:
    """Run a restore, and end it before its change with this number. Return False if it has finished first."""
    call, left = ClusterClient.call_leader, number

    async def counting(self: ClusterClient, view: Any, request: Any, *args: Any, **more: Any) -> Any:
        nonlocal left
        left -= type(request).__name__.startswith(_CHANGES)
        if left < 0:
            raise Killed
        return await call(self, view, request, *args, **more)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ClusterClient, "call_leader", counting)
        try:
            await work
        except Killed:
            return True
    return False


async def write(log: aio.Log, topic: str, numbers: Any, **fields: Any) -> None:
    """Write each number in a transaction of its own, so that a copy has other offsets."""
    async with log.producer(transactional_id="writer") as producer:
        for number in numbers:
            async with producer.transaction():
                await producer.send(topic, b"%d" % number, **({"key": b"k"} | fields))


async def records(log: aio.Log, topic: str, **settings: Any) -> list[raftlog.Record]:
    async with log.consumer(topic, **settings) as consumer:
        return sorted([each async for each in consumer.records(until="end")], key=lambda each: each.partition)


async def numbers(log: aio.Log, topic: str, **settings: Any) -> list[int]:
    return [int(each.value) for each in await records(log, topic, **settings)]


def add(record: raftlog.Record, state: Any) -> bytes:
    state.value = (state.value or 0) + int(record.value)
    return b"%d" % state.value


def spoil(record: raftlog.Record, state: Any) -> bytes:
    state.value = -1000
    return b"-1"


async def total(log: aio.Log, function: Any = add, source: Any = "in", **settings: Any) -> list[int]:
    """Run the pipeline "sum" to the end of its source, and return its new outputs."""
    before = len(await numbers(log, "out"))
    await log.process(source, "out", "sum", function, state=raftlog.State(), until="end", **settings).wait()
    return (await numbers(log, "out"))[before:]


async def create_topics(log: aio.Log, partitions: int = 1) -> None:
    await log.create_topic("in", partitions)
    await log.create_topic("out")
