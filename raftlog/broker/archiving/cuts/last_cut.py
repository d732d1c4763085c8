"""Saves all Raft groups that a broker leads to the archive, before the whole cluster stops."""

import asyncio
import logging
from typing import Any, Final

from raftlog.archive.cuts import GroupToArchive, Tail, write_tail
from raftlog.broker.archiving.access.archive import Archive
from raftlog.broker.hosting.replica_table import ReplicaTable
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.replication.replica import Replica
from raftlog.errors import LeadershipLost, NotLeader, UnknownReplica
from raftlog.storage.snapshot_file import LogSnapshot

logger = logging.getLogger("raftlog.broker")

_POLL_S: Final = 0.02
_CONCURRENT_GROUPS: Final = 4
"""The number of Raft groups that are saved concurrently. Each may hold a segment in memory."""


async def save_groups(archive: Archive, replicas: ReplicaTable) -> Tail:
    """Archive all records of the partitions that this broker leads, and upload a snapshot of each Raft group
    that it leads.

    Clients must be kept out first, because changes that they make in the meantime may be missed.

    A group is left out if its leader moves during the call, or has only just moved. The caller must therefore
    check that the files of all brokers together cover every group, and repeat the call if they do not.

    Raises:
        ArchiveUnavailable, ArchiveRefused: The upload failed.
        RaftlogError: A group cannot be saved right now.
    """
    limit = asyncio.Semaphore(_CONCURRENT_GROUPS)

    async def save(replica: Replica[Any]) -> GroupToArchive | None:
        async with limit:
            try:
                if isinstance(replica, PartitionReplica):
                    await replica.archiving.finish()
                snapshot = await _snapshot(replica)
            except (NotLeader, LeadershipLost, UnknownReplica) as error:
                logger.info("%s is left for its next leader to save: %s", replica.name, error)
                return None
            # A new leader may not have received the volume files that its predecessor has just committed. It
            # has then not uploaded them, and a snapshot that lists them would lose their records.
            if isinstance(replica, PartitionReplica) and not replica.archiving.upkeep.has_copies(
                replica.machine.volumes
            ):
                logger.info("%s cannot be saved yet, because its volume files are changing", replica.name)
                return None
            return GroupToArchive(replica.log.spec.topic_id, replica.log.spec.partition, snapshot)

    tasks = [asyncio.ensure_future(save(replica)) for replica in replicas if replica.is_serving]
    try:
        parts = await asyncio.gather(*tasks)
    finally:
        for task in tasks:  # If one group fails, there will be no final snapshot, so stop the others.
            task.cancel()

    tail, _ = await write_tail(archive.bucket, [part for part in parts if part is not None])
    return tail


async def _snapshot(replica: Replica[Any]) -> LogSnapshot:
    """Wait until the replica's last entry is applied, and return a snapshot at that entry.

    Raises:
        NotLeader, UnknownReplica: The replica is no longer the leader.
    """
    replica.check_leading()
    while replica.machine.applied_index < replica.node.last_index:
        await asyncio.sleep(_POLL_S)
        replica.check_leading()
    return replica.snapshot_at_log_end()
