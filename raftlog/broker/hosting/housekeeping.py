"""Every few seconds each replica drops what it does not need any more, gets the volumes that it lacks, and
has its partition compacted if it leads."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any, Final

from raftlog.broker.hosting.replica_table import ReplicaTable
from raftlog.broker.metadata.metadata_replica import MetadataReplica
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.replication.liveness import BrokerLiveness
from raftlog.broker.replication.replica import Replica
from raftlog.errors import NotLeader, RaftlogError

logger = logging.getLogger("raftlog.broker")

_INTERVAL_S: Final = 5.0
_BUSY_INTERVAL_S: Final = 1.0
_AT_ONCE: Final = 256
"""After so many replicas, which takes about a millisecond, the event loop does other things."""
_TIMES_AT_ONCE: Final = 100
"""Quiet partitions began together, and their times are due together: so many are logged in one interval."""


async def run_housekeeping(broker_id: int, replicas: ReplicaTable) -> None:
    """Have these replicas do their housekeeping, one after another, for ever."""
    while True:
        await asyncio.sleep(_INTERVAL_S)
        times_left = _TIMES_AT_ONCE
        for number, replica in enumerate(list(replicas), 1):
            if number % _AT_ONCE == 0:
                await asyncio.sleep(0)
            if times_left:
                with suppress(RaftlogError):  # then it is due again next time
                    times_left -= replica.keep_time()
            if not replica.needs_housekeeping:
                continue
            try:
                await replica.run_housekeeping()
            except AssertionError as error:
                replica.halt("cannot drop a part of its log", error)
            except RaftlogError as error:
                logger.warning(
                    "broker %d: %s cannot drop a part of its log now: %s", broker_id, replica.name, error
                )


async def review_voters(metadata: MetadataReplica, liveness: BrokerLiveness) -> None:
    """While this broker leads the metadata, look now and then whether other brokers should vote: nothing is
    logged when a voter stays away."""
    while True:
        await asyncio.sleep(_INTERVAL_S)
        if metadata.staged is not None and metadata.node.conf.learners:
            metadata.reconfiguration.due = True
            liveness.wake_if_busy(metadata)


async def follow_volumes(replicas: ReplicaTable) -> None:
    """Have these replicas get the volumes that they lack, one after another, for ever."""
    await _for_partitions(replicas, lambda replica: replica.compaction.follow())


async def compact_partitions(replicas: ReplicaTable) -> None:
    """Have these replicas compact the partitions that they lead, one after another, for ever. So a broker has
    one compaction at a time."""
    await _for_partitions(replicas, lambda replica: replica.compaction.run_if_due())


async def archive_partitions(replicas: ReplicaTable) -> None:
    """Have these replicas archive the partitions that they lead, one after another, for ever. Those to which
    much is written have their turn more often, so that cuts find little that is in no volume."""
    loop = asyncio.get_running_loop()
    busy: list[PartitionReplica] = []

    async def archive(replica: PartitionReplica) -> None:
        if replica.archiving.grows_fast():
            busy.append(replica)
        await replica.archiving.run_if_due()

    while True:
        until_s = loop.time() + _INTERVAL_S
        while loop.time() < until_s:
            await asyncio.sleep(_BUSY_INTERVAL_S)
            await _work_once(busy, lambda replica: replica.archiving.run_if_due(), "archived")
        busy.clear()
        await _work_once(replicas, archive, "archived")
        await _work_once(
            replicas, lambda replica: replica.archiving.upkeep.run(), "looked after in the archive"
        )


async def _for_partitions(
    replicas: ReplicaTable, work: Callable[[PartitionReplica], Awaitable[None]]
) -> None:
    while True:
        await asyncio.sleep(_INTERVAL_S)
        await _work_once(replicas, work, "compacted")


async def _work_once(
    replicas: Iterable[Replica[Any]], work: Callable[[PartitionReplica], Awaitable[None]], what: str
) -> None:
    for number, replica in enumerate(list(replicas), 1):
        if number % _AT_ONCE == 0:
            await asyncio.sleep(0)
        if isinstance(replica, PartitionReplica) and replica.fault is None:
            try:
                await work(replica)
            except NotLeader:
                pass  # the next leader goes on
            except (RaftlogError, FileNotFoundError) as error:  # FileNotFoundError: deleted meanwhile
                logger.warning("%s cannot be %s now: %s", replica.name, what, error)
