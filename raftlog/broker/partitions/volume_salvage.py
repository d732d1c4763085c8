"""Lets a leader replace the volumes that are damaged on every replica and in the archive.

The records around the damage then become readable again, and new replicas can copy them. Readers are told
which records are lost (:mod:`raftlog.broker.requests.missing_records`).
"""

from __future__ import annotations

from functools import partial

from raftlog.archive.volumes import volume_name
from raftlog.broker.partitions.other_copies import check_accepted, check_responded
from raftlog.broker.partitions.record_replica import RecordReplica
from raftlog.broker.partitions.volume_transfer import VolumeTransfer
from raftlog.errors import ArchiveUnavailable, RaftlogError
from raftlog.record.frame import Buffer
from raftlog.record.volume import Volume
from raftlog.storage.volumes.volume_file import ReadPart


async def salvage_volumes(partition: RecordReplica, transfer: VolumeTransfer) -> list[Volume] | None:
    """Return the leader's list of volumes, with replacements for the damaged ones.

    The result is None if a replica may still have the damaged records in other files.

    Raises:
        RaftlogError: The archive, or a replica that may have the records, does not respond. Or some disk
            cannot read its copy, and no user has accepted the loss.
    """
    host, spec, volumes = partition.host, partition.log.spec, partition.log.volumes
    topic = host.image.topic_by_id(spec.topic_id)
    damaged = [each for each in volumes.listed if each in volumes.damaged]
    end = damaged[-1].end_offset
    if topic is None or partition.log.start_offset < end or any(each.is_bundle for each in damaged):
        return None
    members, silent = [], []
    for member, _ in topic.partitions[spec.partition].members:
        if member == spec.replica_id:
            continue
        try:
            found = await transfer.ask(member)
        except RaftlogError:
            silent.append(member)
            continue
        is_new = not found.volumes and member not in partition.node.conf.voters
        if not is_new and (found.start_offset < end or not set(damaged) <= set(found.volumes)):
            return None
        members.append(member)
    check_responded(host, topic, spec, [(each.base_offset, each.end_offset) for each in damaged], silent)
    unreadable: list[tuple[int, int]] = []
    left: dict[Volume, list[ReadPart]] = {}
    for volume in damaged:
        sources: list[ReadPart] = [partial(transfer.read_part, each, volume) for each in members]
        sources.append(partial(read_archived, partition, volume))
        if not await volumes.restore(volume, sources):
            left[volume] = sources
            unreadable += await volumes.find_unreadable(volume, sources)
    # Check all volumes before any is rewritten, so that their unreadable ranges are reported together.
    on_unreadable = partial(check_accepted, host, spec)
    on_unreadable(unreadable)
    result: list[Volume] = []
    for volume in volumes.listed:
        if volume in left:
            result += await volumes.salvage(volume, left[volume], partition.leader_time_ms(), on_unreadable)
        else:
            result.append(volume)
    return result


async def read_archived(partition: RecordReplica, volume: Volume, position: int, size: int) -> Buffer:
    """Read a part of a volume from the archive, or return b"" if no copy is there.

    Raises:
        ArchiveUnavailable, ArchiveRefused: The archive cannot be read.
    """
    archive, spec = partition.host.archive, partition.log.spec
    if archive is None:
        if partition.host.image.archive:
            raise ArchiveUnavailable("the cluster has an archive, but this broker cannot use it")
        return b""
    try:
        return await archive.bucket.read(volume_name(spec.topic_id, spec.partition, volume), position, size)
    except FileNotFoundError:
        return b""
