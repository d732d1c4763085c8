"""Background loops over a broker's replicas.

Every few seconds, each replica drops the data that it no longer needs and fetches the volume files that it
lacks. A leader also compacts and archives its partition.

An unexpected exception in one partition is reported, and the loop continues with the other partitions.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from raftlog.broker.hosting.background_failures import BackgroundFailures
from raftlog.broker.hosting.replica_table import ReplicaTable
from raftlog.broker.metadata.metadata_replica import MetadataReplica
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.recovery.loss.loss_reports import LossReports
from raftlog.broker.replication.liveness import BrokerLiveness
from raftlog.broker.replication.replica import Replica
from raftlog.errors import NotLeader, RaftlogError

logger = logging.getLogger("raftlog.broker")

_INTERVAL_S: Final = 5.0
_BUSY_INTERVAL_S: Final = 1.0
_REPLICAS_PER_YIELD: Final = 256
"""The number of replicas to visit before yielding to the event loop. Visiting them takes about a
millisecond.
"""
_TIME_ENTRIES_PER_INTERVAL: Final = 100
"""The maximum number of no-op entries that a broker appends in one round of housekeeping.

An idle partition occasionally appends a no-op to record the current time in its log. Partitions that were
created together would all do so at once, and this limit spreads them out.
"""


class _Job(NamedTuple):
    """The words by which messages refer to the work of one loop."""

    name: str
    participle: str


_FETCH: Final = _Job("the download of volumes", "compacted")
_COMPACTION: Final = _Job("compaction", "compacted")
_ARCHIVING: Final = _Job("archiving", "archived")
_ARCHIVE_CHECK: Final = _Job("the check of archived volumes", "checked in the archive")


async def run_housekeeping(broker_id: int, replicas: ReplicaTable, failures: BackgroundFailures) -> None:
    """Periodically run the housekeeping of each replica, one at a time, until cancelled."""
    while True:
        await asyncio.sleep(_INTERVAL_S)
        # An idle leader occasionally appends a no-op, so that the time in its log advances and data can
        # expire. Limit these per round, because many partitions may be due at once.
        time_entries_left = _TIME_ENTRIES_PER_INTERVAL
        for number, replica in enumerate(list(replicas), 1):
            if number % _REPLICAS_PER_YIELD == 0:
                await asyncio.sleep(0)
            if time_entries_left:
                with suppress(RaftlogError):  # On failure, the no-op is still due in the next interval.
                    time_entries_left -= replica.append_time_if_due()

            if not replica.needs_housekeeping:
                continue
            try:
                await replica.run_housekeeping()
            except AssertionError as error:
                # An internal invariant is broken. Stop only this replica, and keep the broker running.
                replica.halt("cannot drop old log segments", error)
            except RaftlogError as error:
                logger.warning(
                    "broker %d: %s cannot drop old log segments now: %s", broker_id, replica.name, error
                )
            except Exception as error:  # noqa: BLE001 - the other replicas must still drop their old data
                failures.step_failed("retention", error, replica.name)


async def review_voters(metadata: MetadataReplica, liveness: BrokerLiveness) -> None:
    """Periodically check whether a learner of the metadata group should become a voter, such as to replace a
    dead one.

    Only the metadata leader does this. It has to poll, because a voter that stays down causes no log entry or
    other event.
    """
    while True:
        await asyncio.sleep(_INTERVAL_S)
        if metadata.staged is not None and metadata.node.conf.learners:
            metadata.reconfiguration.due = True
            liveness.wake_if_busy(metadata)


async def follow_volumes(replicas: ReplicaTable, failures: BackgroundFailures) -> None:
    """Periodically let each replica fetch the volume files and absent segments that it lacks, one replica at
    a time, until cancelled.
    """
    while True:
        await asyncio.sleep(_INTERVAL_S)
        await _work_once(
            replicas, lambda replica: replica.compaction.files.fetch_listed_volumes(), _FETCH, failures
        )
        await _work_once(
            replicas, lambda replica: replica.compaction.absent_segments.fetch_if_due(), _FETCH, failures
        )


async def compact_partitions(
    replicas: ReplicaTable, losses: LossReports, failures: BackgroundFailures
) -> None:
    """Periodically compact the partitions that this broker leads, until cancelled. Only one compaction runs
    at a time.
    """
    while True:
        await asyncio.sleep(_INTERVAL_S)
        # Losses are reported first, because compaction forgets which transactions a loss has aborted.
        await losses.review()
        await _work_once(replicas, lambda replica: replica.compaction.run_if_due(), _COMPACTION, failures)


async def archive_partitions(replicas: ReplicaTable, failures: BackgroundFailures) -> None:
    """Periodically archive the partitions that this broker leads, one at a time, until cancelled.

    Fast-growing partitions are archived more often, so that an archive cut (cluster snapshot) finds little
    data that is not in a volume file yet.
    """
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
            await _work_once(busy, lambda replica: replica.archiving.run_if_due(), _ARCHIVING, failures)
        busy.clear()
        await _work_once(replicas, archive, _ARCHIVING, failures)
        await _work_once(replicas, lambda replica: replica.archiving.upkeep.run(), _ARCHIVE_CHECK, failures)


async def _work_once(
    replicas: Iterable[Replica[Any]],
    work: Callable[[PartitionReplica], Awaitable[None]],
    job: _Job,
    failures: BackgroundFailures,
) -> None:
    for number, replica in enumerate(list(replicas), 1):
        if number % _REPLICAS_PER_YIELD == 0:
            await asyncio.sleep(0)
        if isinstance(replica, PartitionReplica) and replica.fault is None:
            try:
                await work(replica)
            except NotLeader:
                pass  # The next leader continues the work.
            # FileNotFoundError means that the replica was deleted in the meantime.
            except (RaftlogError, FileNotFoundError) as error:
                logger.warning("%s cannot be %s now: %s", replica.name, job.participle, error)
            except Exception as error:  # noqa: BLE001 - the other partitions must still get their turn
                failures.step_failed(job.name, error, replica.name)
