"""Saves all Raft groups that a broker leads to the archive, before the whole cluster stops."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from raftlog.archive.cuts import GroupToArchive, Tail, write_tail
from raftlog.broker.archiving.access.archive import Archive
from raftlog.broker.hosting.replica_table import ReplicaTable
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.replication.replica import Replica
from raftlog.errors import NotLeader
from raftlog.storage.snapshot_file import LogSnapshot

_POLL_S: Final = 0.02
_CONCURRENT_GROUPS: Final = 4
"""The number of Raft groups that are saved concurrently. Each may hold a segment in memory."""


async def save_groups(archive: Archive, replicas: ReplicaTable) -> Tail:
    """Archive all records of the partitions that this broker leads, and upload a snapshot of each Raft group
    that it leads.

    Clients should have disconnected first, because changes that they make in the meantime may be missed.

    Raises:
        ArchiveUnavailable, ArchiveRefused: The upload failed.
        RaftlogError: A group cannot be saved right now.
    """
    limit = asyncio.Semaphore(_CONCURRENT_GROUPS)

    async def save(replica: Replica[Any]) -> GroupToArchive:
        async with limit:
            if isinstance(replica, PartitionReplica):
                await replica.archiving.finish()
            spec = replica.log.spec
            return GroupToArchive(spec.topic_id, spec.partition, await _snapshot(replica))

    tasks = [asyncio.ensure_future(save(each)) for each in replicas if each.staged is not None]
    try:
        parts = await asyncio.gather(*tasks)
    finally:
        for task in tasks:  # If one group fails, there will be no final snapshot, so stop the others.
            task.cancel()
    return (await write_tail(archive.bucket, parts))[0]


async def _snapshot(replica: Replica[Any]) -> LogSnapshot:
    """Wait until the replica's last entry is applied, and return a snapshot at that entry."""
    while replica.machine.applied_index < replica.node.last_index:
        if replica.staged is None:
            raise NotLeader(
                f"cannot save {replica.name} to the archive from this broker, because it has another "
                "leader now"
            )
        await asyncio.sleep(_POLL_S)
    return replica.snapshot_at_log_end()
