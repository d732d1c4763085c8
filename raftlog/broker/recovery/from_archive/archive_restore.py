"""Restores the brokers of a new cluster from an archive cut (a snapshot of an earlier cluster).

Each broker computes the same new metadata and writes its own replicas from the snapshots and log entries in
the cut, so all replicas of a Raft group are identical. Older records stay in the archive and are read from
there. The volume files of compacted topics are copied, because their replicas keep all records on disk.

No broker may start until all of them have finished. Until then, their identities are marked ``recovering``.
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Final

import msgspec

from raftlog.archive.bucket import Bucket
from raftlog.archive.cuts import CLEAN_STOP, Cut, CutIndex, GroupContents, Tail
from raftlog.archive.ownership import count_restores
from raftlog.archive.volumes import volume_name
from raftlog.broker.archiving.access.chunks import ArchivedFile, ChunkCache
from raftlog.broker.bootstrap.founding import FoundingPlan, found
from raftlog.broker.metadata.metadata_spec import metadata_spec
from raftlog.broker.partitions.replica_spec import replica_spec
from raftlog.broker.recovery.from_archive.cut_check import batch_groups_by_size, check_level
from raftlog.broker.recovery.new_timeline import (
    LogEnd,
    gap_entries,
    timeline_first_entries,
    timeline_first_term,
)
from raftlog.broker.replication.timelines import TERMS_PER_TIMELINE
from raftlog.config import TopicConfig
from raftlog.errors import DamagedData, DataDirError
from raftlog.model.volume import Volume
from raftlog.raft.types import Append, ConfState, Entry, HardState
from raftlog.record.gap import GAP_OFFSETS
from raftlog.state.metadata import METADATA_TOPIC_ID, PRODUCER_ID_BLOCK_MAX, MetadataState
from raftlog.state.partition import PartitionState
from raftlog.state.restored import restored_metadata, restored_state
from raftlog.storage.config import ReplicaSpec
from raftlog.storage.disk import Disk
from raftlog.storage.identity import store_identity
from raftlog.storage.replica_log import ReplicaLog
from raftlog.storage.segments.segment import REPLICAS_FOLDER
from raftlog.storage.snapshot_file import LogSnapshot
from raftlog.storage.store import BrokerStore
from raftlog.storage.volumes.restore import restore_volume
from raftlog.storage.volumes.transfer import has_volume
from raftlog.storage.volumes.volume_file import UNFINISHED_SUFFIX, is_volume_name
from raftlog.storage.volumes.volume_list import store_volume_list
from raftlog.util.ensure import ensure
from raftlog.util.futures import settle

_CACHE_BYTES: Final = 16 << 20
_ENTRIES_PER_APPEND: Final = 1000
_CONCURRENT_BUNDLES: Final = 16


async def restore_broker(
    disk: Disk, plan: FoundingPlan, broker_id: int, bucket: Bucket, cut: Cut, archive: str | None = None
) -> None:
    """Restore one broker's replicas from the archive into its data directory.

    If an earlier attempt was interrupted, complete volume files are kept and everything else is redone.

    Args:
        archive: The URL of the archive, which may be a copy of the original. If None, the URL stored in the
            restored metadata is kept.

    Raises:
        DataDirError: The directory contains other data.
        IncompatibleVersion: The cut (cluster snapshot) was written by a newer release.
        DamagedData, ArchiveUnavailable, ArchiveRefused: The archive could not be read.
        StorageFull, StorageFailed: The disk is full or has failed.
    """
    check_level(bucket, cut)
    # Bootstrap the directory, or read the identity that an earlier attempt has written.
    identity = await found(disk, plan, broker_id, is_restored=True)
    # A restore sets ``survivors`` and ``recovering`` when it begins, and clears ``recovering`` when it has
    # finished.
    has_ever_run = identity.incarnation != 0
    if identity.survivors and not identity.recovering and not has_ever_run:
        return  # This broker has finished its restore. Only other brokers were interrupted.
    if has_ever_run or not identity.recovering:
        raise DataDirError(
            f"cannot restore broker {broker_id}: its directory already has data that is not from the archive"
        )

    await _remove_partial_restore(disk)
    pieces = await CutIndex.read(bucket, cut)
    previous_snapshot = await read_metadata(pieces)
    metadata = _derive_metadata(previous_snapshot, plan, cut)
    is_copy = archive not in (None, metadata.archive)
    metadata.archive = archive or metadata.archive

    # Unless the cut is from a clean stop, the records that were written after it are lost. Each log then
    # begins a new *timeline*: it continues at a much higher term, and skips a range of offsets (a *gap*) so
    # that none is reused. ``timelines`` is the number of such jumps. ``cut.gaps`` counts the earlier gaps in
    # the data that the restore discards, which must be skipped as well.
    timelines = await _count_new_timelines(bucket, cut, plan.cluster_id, is_copy=is_copy)
    # The lost cluster may have added partitions that the archive does not know of. ``metadata.gaps`` makes
    # each partition that is added later skip the same gaps, so that it reuses none of their offsets.
    if timelines:
        metadata.gaps = {
            topic.topic_id: cut.gaps + timelines for topic in metadata.topics.values() if not topic.internal
        }

    store = await BrokerStore.open(disk, disk_id=identity.disk_id)
    try:
        spec = metadata_spec(identity.metadata_voters, identity.metadata_replica)
        snapshot = msgspec.structs.replace(previous_snapshot, data=metadata.snapshot())
        partition_specs = [
            replica_spec(topic, index, replica_id, TopicConfig.model_validate(topic.config))
            for topic, index, replica_id in metadata.replicas_on(broker_id)
        ]
        metadata_log, *logs = await store.create_many([spec, *partition_specs])
        await _write_contents(store, metadata_log, GroupContents(snapshot, []))

        await _restore_partitions(
            disk,
            store,
            logs,
            bucket,
            pieces,
            timelines=timelines,
            gaps=cut.gaps,
            now_ms=previous_snapshot.leader_time_ms,
        )
    finally:
        await store.close()


def _derive_metadata(previous: LogSnapshot, plan: FoundingPlan, cut: Cut) -> MetadataState:
    """Derive the new cluster's metadata from a snapshot of the previous cluster's metadata log."""
    metadata = restored_metadata(MetadataState.restore(previous.data), plan.cluster_id, plan.metadata_members)
    if cut.abandoned:
        # The cluster is going back to an older snapshot, but running Kafka producers may have producer ids
        # that were assigned later. To avoid assigning those ids again, jump ahead to an id that is derived
        # from the snapshot number, which never goes back, even in a restore.
        metadata.next_producer_id = max(metadata.next_producer_id, cut.number * PRODUCER_ID_BLOCK_MAX)
    return metadata


async def _count_new_timelines(bucket: Bucket, cut: Cut, cluster_id: str, *, is_copy: bool) -> int:
    """Return how many timelines (jumps in terms and offsets) the restored logs must skip.

    The result is 0 after a clean stop, which loses no records. A copy of the archive (``is_copy``) is the
    exception: the original cluster may have been restarted after the copy was made.
    """
    # After an interrupted restore, ``cut`` is this cluster's own takeover record, and ``follows_stop`` says
    # whether a clean stop preceded it.
    is_from_clean_stop = cut.kind == CLEAN_STOP or (cut.follows_stop and cut.cluster_id == cluster_id)
    if is_from_clean_stop and not is_copy:
        return 0
    return await count_restores(bucket, cut, cluster_id)


async def _restore_partitions(
    disk: Disk,
    store: BrokerStore,
    logs: Sequence[ReplicaLog],
    bucket: Bucket,
    pieces: CutIndex,
    *,
    timelines: int,
    gaps: int,
    now_ms: int,
) -> None:
    """Fill the empty logs with their snapshots and entries from the archive, and download their volumes.

    If the restore may lose records, ``timelines`` is not 0. Each log then continues at a much higher term
    and offset, so that clients can detect the loss. ``gaps`` is the number of offset ranges that the
    discarded data had already skipped, and that are skipped again. See :func:`_begin_timeline`.
    """

    async def restore(log: ReplicaLog) -> None:
        spec = log.spec
        contents = GroupContents(None, [])
        if pieces.has(spec.topic_id, spec.partition):
            contents = await pieces.contents(spec.topic_id, spec.partition)
        # Replay the log to learn the partition's end offset and volume files. An internal group has neither.
        state = None
        if not spec.internal:
            state = restored_state(PartitionState, contents.snapshot, contents.entries)
        if timelines:
            offset = None if state is None else state.next_offset
            contents = _begin_timeline(
                spec, contents, timelines=timelines, gaps=gaps, offset=offset, now_ms=now_ms
            )

        await _write_contents(store, log, contents)
        if state is not None:
            await _download_volumes(disk, bucket, spec, state.volumes)

    by_group = {(log.spec.topic_id, log.spec.partition): log for log in logs}
    # A group of which the archive has nothing stays empty, unless it has to begin a new timeline.
    groups = [group for group in by_group if timelines or pieces.has(*group)]
    for batch in batch_groups_by_size(pieces, groups):
        await _run_all([asyncio.create_task(restore(by_group[group])) for group in batch])


async def _run_all(tasks: list[asyncio.Task[None]]) -> None:
    """Wait for the tasks. If one fails, cancel the others and wait for them to end before raising."""
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _remove_partial_restore(disk: Disk) -> None:
    """Remove what an interrupted restore has written, except complete volume files, which are named by their
    content and can be reused.
    """
    await disk.remove("MANIFEST")
    await disk.remove_tree("journal")
    for replica in await disk.list(REPLICAS_FOLDER):
        folder = f"{REPLICAS_FOLDER}/{replica}"
        for name in await disk.list(folder):
            if not is_volume_name(name) or name.endswith(UNFINISHED_SUFFIX):
                await disk.remove(f"{folder}/{name}")


async def read_metadata(pieces: CutIndex) -> LogSnapshot:
    """Return the cluster metadata stored in an archive cut (cluster snapshot), as a single log snapshot.

    Raises:
        DamagedData, ArchiveUnavailable, ArchiveRefused: The archive could not be read.
    """
    snapshot, entries = await pieces.contents(METADATA_TOPIC_ID, 0)
    state = restored_state(MetadataState, snapshot, entries)
    last = entries[-1] if entries else snapshot
    assert last is not None, "a piece has a snapshot or entries"
    return LogSnapshot(
        last.index, last.term, last.crc, ConfState(), state.snapshot(), leader_time_ms=last.leader_time_ms
    )


async def finish_restore(disk: Disk, plan: FoundingPlan, broker_id: int) -> None:
    """Allow this broker to start. Call this only after all brokers have restored their data."""
    identity = await found(disk, plan, broker_id)
    await store_identity(disk, msgspec.structs.replace(identity, recovering=False))


async def is_complete(bucket: Bucket, tails: Sequence[Tail]) -> bool:
    """Return whether these archived log files (tails) cover the metadata and every partition of the
    cluster.
    """
    cut = Cut(number=0, token=b"", cluster_id="", level=0, kind=0, wall_ms=0, tails=tuple(tails))
    pieces = await CutIndex.read(bucket, cut)
    if not pieces.has(METADATA_TOPIC_ID, 0):
        return False
    image = MetadataState.restore((await read_metadata(pieces)).data)
    return all(
        pieces.has(topic.topic_id, index)
        for topic in image.topics.values()
        for index in range(len(topic.partitions))
    )


async def _write_contents(store: BrokerStore, log: ReplicaLog, contents: GroupContents) -> None:
    """Write these contents to the empty log of a replica."""
    spec = log.spec
    snapshot = contents.snapshot
    entries = contents.entries
    term = 0 if snapshot is None else snapshot.term
    # A hard state is (term, vote, commit index). Its term must never be below that of the log, so it is
    # raised ahead of the snapshot and of each batch.
    await _append(store, log, HardState(term, 0, 0))
    if snapshot is not None:
        # The archived snapshot names the replicas of the previous cluster. Give it this cluster's
        # configuration.
        restored = msgspec.structs.replace(snapshot, conf=spec.conf)
        saved = await log.save_received_snapshot(restored.index, restored.encode())
        # The callback lets a running replica cancel the installation. Nothing else uses this log yet, so it
        # always agrees.
        is_installed = await log.install_snapshot(saved, lambda: True)
        ensure(is_installed, spec)

    for start in range(0, len(entries), _ENTRIES_PER_APPEND):
        batch = entries[start : start + _ENTRIES_PER_APPEND]
        term = max(term, batch[-1].term)
        await _append(store, log, HardState(term, 0, 0), batch)
    # The archive holds only committed entries, so mark all of them as committed.
    if entries:
        await _append(store, log, HardState(term, 0, entries[-1].index))


async def _append(
    store: BrokerStore, log: ReplicaLog, state: HardState, entries: Sequence[Entry] = ()
) -> None:
    """Append entries and wait until they are synced."""
    durable: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    store.append(log, Append(1, state, tuple(entries)), partial(settle, durable, None))
    store.start_write()
    await durable


def _begin_timeline(
    spec: ReplicaSpec, contents: GroupContents, timelines: int, gaps: int, offset: int | None, now_ms: int
) -> GroupContents:
    """Return ``contents`` followed by the entries that start a new timeline after a restore.

    Records written after the restored cut (cluster snapshot) are lost. A *timeline* is a stretch of the log
    that starts at a much higher Raft term, from which consumers detect such a loss. With each timeline, a
    partition also skips a range of offsets (a *gap*).

    Args:
        timelines: The number of clusters that have been restored from these contents, including this one.
        gaps: The number of gaps in the data that the restore discards. See :attr:`Cut.gaps`.
        offset: The end offset of the partition, or None for an internal Raft group, which has no records.
        now_ms: The timestamp for the first entry if the log is empty.
    """
    snapshot, entries = contents
    last = entries[-1] if entries else snapshot
    term = 0
    end = LogEnd(0, spec.origin_crc, now_ms)
    if last is not None:
        term = last.term
        end = LogEnd(last.index, last.crc, last.leader_time_ms)

    earlier_gaps = term // TERMS_PER_TIMELINE if offset is None else offset // GAP_OFFSETS
    # Also skip the gaps of the discarded data that this log does not have, so that no term or offset is used
    # twice.
    timelines += max(gaps - earlier_gaps, 0)
    begun = timeline_first_entries(
        timeline_first_term(term, timelines), end, ConfState(voters=spec.conf.voters)
    )
    empty = () if offset is None else gap_entries(begun[-1], offset, timelines)
    return GroupContents(snapshot, [*entries, *begun, *empty])


async def _download_volumes(
    disk: Disk, bucket: Bucket, spec: ReplicaSpec, volumes: tuple[Volume, ...]
) -> None:
    """Write the partition's list of volume files, and download those that replicas must keep on disk."""

    async def download(volume: Volume) -> None:
        if not await has_volume(disk, spec.replica_id, volume):
            name = volume_name(spec.topic_id, spec.partition, volume)
            source = ArchivedFile(ChunkCache(bucket, _CACHE_BYTES), name, volume.length)
            if not await restore_volume(disk, spec, volume, [source.read]):
                raise DamagedData(
                    f"cannot restore from the archive: the volume file {bucket.url}/{name} is damaged",
                    path=name,
                    position=0,
                )

    # A volume that is not archived, such as the output of compaction, is read from the replica's own disk.
    # The archive has only a backup of it.
    for volume in volumes:
        if not volume.is_archived:
            await download(volume)

    # A bundle is an index file that describes many archived volumes. Every replica keeps the bundles on disk
    # too.
    bundles = [volume for volume in volumes if volume.is_bundle]
    for start in range(0, len(bundles), _CONCURRENT_BUNDLES):
        batch = bundles[start : start + _CONCURRENT_BUNDLES]
        # If one download fails, wait for the other downloads before raising the error, so that no download
        # keeps running after the restore has failed.
        for error in await asyncio.gather(*map(download, batch), return_exceptions=True):
            if error is not None:
                raise error
    if volumes:
        await store_volume_list(disk, spec.replica_id, volumes)
