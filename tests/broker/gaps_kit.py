"""Helpers that test_gaps.py shares with other tests."""

from __future__ import annotations

from typing import Any

from raftlog.archive.cuts import RUNNING, newest_cut
from raftlog.record.gap import GAP_OFFSETS
from tests.broker.archiving.archive_restore_kit import Archived

SAVED, LOST, NEW = 10, 20, 30
FIRST = SAVED + GAP_OFFSETS
"""The offset of the first record after the loss."""


async def send(log: Any, topic: str, first: int, count: int, **options: Any) -> list[int]:
    """Send numbers, and return their offsets."""
    async with log.producer() as producer:
        return [
            (await (await producer.send(topic, b"%d" % number, **options))).offset
            for number in range(first, first + count)
        ]


def lose(first: Archived) -> None:
    """Destroy all processes and disks of a cluster, without saving a final snapshot to the archive."""
    for broker_id in list(first.cluster.brokers):
        first.cluster.kill_broker(broker_id)
    first.cluster.close()


def wait_for_cut(cluster: Archived) -> None:
    """Wait until the archive has a cut (cluster snapshot) with everything acknowledged so far."""
    loop = cluster.cluster.loop
    since_ms = next(iter(cluster.cluster.brokers.values())).wall_ms()

    async def is_saved() -> bool:
        cut = await newest_cut(cluster.bucket)
        return cut is not None and cut.kind == RUNNING and cut.wall_ms > since_ms

    while not cluster.run(is_saved()):
        loop.run_for(1.0)
