"""Lets a leader replace the volumes that are damaged on every replica and in the archive.

The records around the damage then become readable again, and new replicas can copy them. Readers are told
which records are lost (:mod:`raftlog.broker.requests.reading`).
"""

from collections.abc import Sequence
from functools import partial

from raftlog.archive.volumes import volume_name
from raftlog.broker.partitions.record_replica import RecordReplica
from raftlog.broker.partitions.volume_transfer import VolumeTransfer
from raftlog.broker.recovery.loss.other_copies import check_absent, check_accepted, check_responded
from raftlog.errors import ArchiveUnavailable, RaftlogError
from raftlog.model.volume import Volume
from raftlog.record.frame import Buffer
from raftlog.state.image import Topic
from raftlog.storage.volumes.volume_file import ReadPart


async def salvage_volumes(partition: RecordReplica, transfer: VolumeTransfer) -> list[Volume] | None:
    """Return the leader's list of volumes, with replacements for the damaged ones.

    The result is None if a replica may still have the damaged records in other files.

    Raises:
        RaftlogError: The archive, or a replica that may have the records, does not respond. Or some disk
            cannot read its copy, or no replica has the file, and no user has accepted the loss.
    """
    host = partition.host
    spec = partition.log.spec
    volumes = partition.log.volumes
    topic = host.image.topic_by_id(spec.topic_id)
    damaged = [volume for volume in volumes.listed if volume in volumes.damaged]
    end = damaged[-1].end_offset
    # Nothing is given up while this replica's segments still have the records. A bundle (an index of volume
    # files) cannot be salvaged.
    if topic is None or partition.log.start_offset < end or any(volume.is_bundle for volume in damaged):
        return None

    survey = await _ask_peers(partition, transfer, topic, damaged)
    if survey is None:
        return None
    members, silent = survey

    damaged_ranges = [(volume.base_offset, volume.end_offset) for volume in damaged]
    check_responded(host, topic, spec, damaged=damaged_ranges, silent_replicas=silent)

    unrestored, unreadable = await _restore_from_copies(partition, transfer, damaged, members)

    # Giving up bytes that a disk cannot read needs a user's consent, and this check raises without one. Check
    # all volumes before any is rewritten, so that their unreadable ranges are reported together.
    check_loss_accepted = partial(check_accepted, host, spec)
    check_loss_accepted(unreadable)
    absent = [
        span for volume, sources in unrestored.items() for span in await volumes.find_absent(volume, sources)
    ]
    check_absent(host, spec, absent)

    result: list[Volume] = []
    for volume in volumes.listed:
        if volume in unrestored:
            result += await volumes.salvage(
                volume, unrestored[volume], partition.leader_time_ms(), check_loss_accepted
            )
        else:
            result.append(volume)
    return result


async def _restore_from_copies(
    partition: RecordReplica, transfer: VolumeTransfer, damaged: list[Volume], members: Sequence[int]
) -> tuple[dict[Volume, list[ReadPart]], list[tuple[int, int]]]:
    """Try to piece each damaged file together from the intact parts of all its copies.

    Returns:
        The volumes for which that has failed, with the readers of their copies, and the offset ranges in them
        that a disk cannot read.
    """
    volumes = partition.log.volumes
    unreadable: list[tuple[int, int]] = []
    unrestored: dict[Volume, list[ReadPart]] = {}
    for volume in damaged:
        sources: list[ReadPart] = [partial(transfer.read_part, member, volume) for member in members]
        sources.append(partial(read_archived, partition, volume))
        if not await volumes.restore(volume, sources):
            unrestored[volume] = sources
            unreadable += await volumes.find_unreadable(volume, sources)
    return unrestored, unreadable


async def _ask_peers(
    partition: RecordReplica, transfer: VolumeTransfer, topic: Topic, damaged: list[Volume]
) -> tuple[list[int], list[int]] | None:
    """Ask the other replicas which files they have.

    Returns:
        The ids of the replicas that have responded, and of those that have not. The result is None if a
        replica may have the damaged records in other files.
    """
    spec = partition.log.spec
    end = damaged[-1].end_offset
    members: list[int] = []
    silent: list[int] = []
    for member, _ in topic.partitions[spec.partition].members:
        if member == spec.replica_id:
            continue
        try:
            response = await transfer.ask(member)
        except RaftlogError:
            silent.append(member)
            continue

        # The records are lost only if each peer has either the same damaged files and no segments for them,
        # or no files at all because it is new.
        is_new = not response.volumes and member not in partition.node.conf.voters
        has_same_files = response.start_offset >= end and set(damaged) <= set(response.volumes)
        if not is_new and not has_same_files:
            return None
        members.append(member)
    return members, silent


async def read_archived(partition: RecordReplica, volume: Volume, position: int, size: int) -> Buffer:
    """Read a part of a volume from the archive, or return b"" if no copy is there.

    Raises:
        ArchiveUnavailable, ArchiveRefused: The archive cannot be read.
    """
    archive = partition.host.archive
    spec = partition.log.spec
    if archive is None:
        if partition.host.image.archive:
            raise ArchiveUnavailable("the cluster has an archive, but this broker cannot use it")
        return b""
    try:
        return await archive.bucket.read(volume_name(spec.topic_id, spec.partition, volume), position, size)
    except FileNotFoundError:
        return b""
