"""Recovers the replicas in a broker's directory after any kind of stop or crash.

1. :mod:`raftlog.storage.journal.scan` finds the valid records of the journal (WAL).
2. The records are replayed in order. An entry truncates its replica's log at its own index, so a replaced
   entry stays replaced however often the journal is replayed (etcd-io/etcd#22442 shows what happens
   otherwise).
3. For large entries, the journal holds only a reference into a segment. If such an entry is invalid and its
   record is above the synced position, it is part of a torn write, and the journal ends before it. If the
   record is below that position, or states that the entry was synced, the entry is damaged.
4. Segments are trusted as far as the last checkpoint or their own index file says, because both are written
   after the sync. File names, offsets and the CRC chain prove the order of the segments. The journal's
   entries follow them.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from raftlog.errors import DamagedData, ForeignDataDir
from raftlog.model.volume import Volume
from raftlog.raft.types import ConfState, Entry, HardState
from raftlog.storage.config import ReplicaSpec, StorageConfig
from raftlog.storage.disk import Disk
from raftlog.storage.journal.confirmed import Confirmed
from raftlog.storage.journal.format import SYNC_MARK_BYTES
from raftlog.storage.journal.replay import (
    JournaledEntry,
    ReferencedFrames,
    ReplayedReplica,
    replay_consistent,
)
from raftlog.storage.journal.scan import JournalScan, scan_journal
from raftlog.storage.manifest import SOUND_PATH, Manifest
from raftlog.storage.recovery.segments import LoadedSegments, load_segments
from raftlog.storage.replica_log import RecoveredLogState
from raftlog.storage.segments.damage import BrokenLog, BrokenSnapshot
from raftlog.storage.segments.segment import (
    Checkpoint,
    FrameLocation,
    Segment,
    conf_entries,
    replica_folder,
    segment_path,
)
from raftlog.storage.snapshot_file import LogSnapshot, parse_snapshot_name, read_snapshot
from raftlog.storage.volumes.volume_file import begins_below, is_volume_name, volume_path
from raftlog.storage.volumes.volume_list import load_volume_list, volume_list_path

Progress: TypeAlias = Callable[[int, int], None]
"""A progress callback, which receives the number of replicas recovered so far and the total number."""


@dataclass(slots=True)
class RecoveredReplica:
    """Everything that is needed to build a ReplicaLog after recovery."""

    spec: ReplicaSpec
    recovered: RecoveredLogState
    flushed: Checkpoint
    segments: list[Segment]
    snapshot: LogSnapshot | None
    snapshots: list[int]
    locations: dict[int, FrameLocation]
    last_needed_index_by_file: dict[int, int]
    """Maps the sequence number of each journal (WAL) file to the highest index for which this replica needs
    it.
    """
    unreferenced_files: list[str]
    """Files in the replica's folder that are not part of its log."""
    damaged_snapshots: set[int]
    """The indexes of corrupt snapshots. The replica can run without them."""
    volumes: tuple[Volume, ...] | None
    """The volumes (files of older, compacted or archived records) that the replica reads. Their contents have
    not been verified. The value is None if the file that lists them is corrupt or lost.
    """
    missing_volumes: set[Volume]
    """The listed volumes whose files are missing."""


@dataclass(frozen=True, slots=True)
class RecoveredDirectory:
    """The result of :func:`recover_directory`."""

    scan: JournalScan
    frames: ReferencedFrames
    intact: list[RecoveredReplica]
    damaged: list[tuple[ReplicaSpec, ReplayedReplica, DamagedData]]
    lost: list[ReplicaSpec]
    """The replicas for which the journal (WAL) holds nothing, so that their term and vote are lost."""
    has_all_acknowledged_writes: bool
    """True if the journal (WAL) is known to contain every write that was acknowledged. The caller must also
    check that the machine has not rebooted, because this value does not account for that.
    """
    last_indexes: dict[int, int]
    """The index of the last entry of each replica in the journal (WAL), by replica id."""

    def synced_end_max(self, manifest: Manifest) -> int | None:
        """Return the highest position up to which an earlier process can have synced the journal (WAL).

        Other brokers' memory of the journal is compared with this position, to detect an old copy of the
        directory. The result is None if an earlier start has dropped a damaged end, because the journal is
        then shorter than it once was, and the replicas already know that.
        """
        if manifest.doubtful or manifest.dropped_end:
            return None
        # Allow for a final SYNC_MARK, whose loss is harmless.
        return max(self.scan.end, self.scan.write_end) + SYNC_MARK_BYTES


async def recover_directory(
    disk: Disk,
    config: StorageConfig,
    manifest: Manifest,
    disk_id: bytes,
    confirmed: Confirmed | None = None,
    progress: Progress | None = None,
) -> RecoveredDirectory:
    """Recover all replicas in a directory, without changing anything on disk.

    Args:
        disk: A Disk rooted at the directory.
        config: The storage settings.
        manifest: The manifest, which lists the replicas.
        disk_id: The disk to which all files must belong.
        confirmed: The journal positions that the previous process had confirmed, if known.
        progress: Called for each replica with the number recovered so far and the total number.

    Raises:
        ForeignDataDir: A file belongs to another disk.
        DamagedData: The journal is damaged.
        IncompatibleVersion: The journal has records that this release does not know.
    """
    if manifest.disk_id != disk_id:
        raise ForeignDataDir(
            f"the manifest belongs to disk {manifest.disk_id.hex()}, but this is disk {disk_id.hex()}: "
            "the data directory mixes files from different disks"
        )

    scan = await scan_journal(disk, disk_id, manifest.journal_sequence, confirmed)
    if scan.damage:
        raise scan.damage[0]
    source = ReferencedFrames(disk)
    replayed = await replay_consistent(scan, source)
    # The journal ends with a corrupt write that may have been acknowledged. Keep the terms and votes in it.
    if scan.is_doubtful:
        _salvage_hard_states(scan, replayed)

    is_whole = await _has_all_acknowledged_writes(disk, manifest, scan, confirmed)
    last_indexes = {replica_id: replica.last_index for replica_id, replica in replayed.items()}
    directory = RecoveredDirectory(
        scan=scan,
        frames=source,
        intact=[],
        damaged=[],
        lost=[],
        has_all_acknowledged_writes=is_whole,
        last_indexes=last_indexes,
    )

    for number, spec in enumerate(manifest.replicas):
        if progress is not None:
            progress(number, len(manifest.replicas))
        journaled = replayed.get(spec.replica_id)
        if journaled is None or journaled.checkpoint is None:
            directory.lost.append(spec)
            continue
        try:
            directory.intact.append(
                await recover_replica(disk, config, spec=spec, replayed=journaled, source=source)
            )
        except DamagedData as error:
            directory.damaged.append((spec, journaled, error))
    return directory


async def _has_all_acknowledged_writes(
    disk: Disk, manifest: Manifest, scan: JournalScan, confirmed: Confirmed | None
) -> bool:
    """Return whether the journal is known to have every write that the previous process acknowledged."""
    if manifest.records_confirmed_position:
        return confirmed is not None and confirmed.written <= scan.end
    # Earlier builds did not record their positions, but kept the file SOUND as long as no sync had failed.
    return not manifest.has_sound_marker or await disk.exists(SOUND_PATH)


def _salvage_hard_states(scan: JournalScan, replayed: dict[int, ReplayedReplica]) -> None:
    """Apply the terms and votes from the corrupt end of the journal (WAL), before that end is discarded.

    Those writes may have completed, so peers may already have received the votes.
    """
    for replica_id, salvaged in scan.hard_states_after_end():
        replica = replayed.get(replica_id)
        if replica is None:
            continue
        replayed_state = replica.hard_state
        if salvaged.term > replayed_state.term or (salvaged.term == replayed_state.term and salvaged.vote):
            replica.hard_state = HardState(salvaged.term, salvaged.vote, replayed_state.commit)
            scan.salvaged_hard_states[replica_id] = replica.hard_state


async def recover_replica(
    disk: Disk,
    config: StorageConfig,
    spec: ReplicaSpec,
    replayed: ReplayedReplica,
    source: ReferencedFrames,
    verified_segments: list[Segment] | None = None,
) -> RecoveredReplica:
    """Recover one replica from its segments, snapshots and replayed journal records.

    Args:
        verified_segments: The segments already verified. See
            :func:`~raftlog.storage.recovery.segments.load_segments`.

    Raises:
        BrokenLog, BrokenSnapshot: Segments or snapshots are damaged, and peers may be able to repair them.
        DamagedData: The replica's part of the journal is damaged.
    """
    checkpoint = replayed.checkpoint
    if checkpoint is None:
        raise _damage(spec, "the journal has no checkpoint for this replica")
    loaded = await load_segments(
        disk, config, spec=spec, checkpoint=checkpoint, verified_segments=verified_segments
    )
    segments = loaded.segments
    flushed = loaded.flushed

    # The tail consists of the entries that are only in the journal, after those flushed to segments.
    tail, locations, needed = await _load_tail(spec, replayed, flushed, source)
    last_entry = tail[-1] if tail else flushed
    snapshots = await _load_snapshots(disk, spec, segments[0].base_index, flushed.index)
    first_conf = await _first_conf(disk, spec, segments[0].base_index - 1, snapshots)
    recovered = RecoveredLogState(
        hard_state=_consistent_hard_state(replayed.hard_state, flushed, last_entry.index, tail),
        confs=_collect_configurations(segments, tail, first_conf),
        first_index=segments[0].base_index,
        prev_term=segments[0].prev_term,
        prev_crc=segments[0].prev_crc,
        terms=_terms(segments, tail),
        last_index=last_entry.index,
        tail=tuple(tail),
        last_crc=last_entry.crc,
        last_leader_time_ms=last_entry.leader_time_ms,
    )

    volumes = await _load_volumes(disk, spec, loaded)
    missing_volumes, leftovers = _match_other_files(spec, loaded.unreferenced_files, volumes, locations)

    return RecoveredReplica(
        spec=spec,
        recovered=recovered,
        flushed=flushed,
        segments=segments,
        snapshot=snapshots.newest,
        snapshots=snapshots.indexes,
        locations=locations,
        last_needed_index_by_file=needed,
        unreferenced_files=leftovers,
        damaged_snapshots=snapshots.damaged,
        volumes=volumes,
        missing_volumes=missing_volumes,
    )


def _match_other_files(
    spec: ReplicaSpec,
    paths: Sequence[str],
    volumes: Sequence[Volume] | None,
    locations: dict[int, FrameLocation],
) -> tuple[set[Volume], list[str]]:
    """Account for the files in a replica's folder that its segments do not explain.

    They may be volume files, or hold the large entries at ``locations``. Only the rest are leftovers.

    Returns:
        The volumes whose files are missing, and the paths of the leftovers.
    """
    volume_paths = {
        volume: volume_path(spec.replica_id, volume) for volume in volumes or () if volume.is_on_disk
    }
    other_files = set(paths)
    missing_volumes = {volume for volume, path in volume_paths.items() if path not in other_files}

    referenced = {
        segment_path(spec.replica_id, place.base_index, place.base_offset) for place in locations.values()
    }
    referenced.add(volume_list_path(spec.replica_id))
    referenced.update(volume_paths.values())
    leftovers = [path for path in paths if path not in referenced]
    if volumes is None:
        # Without the list, it is unknown which volume files are needed, so all of them stay.
        leftovers = [path for path in leftovers if not is_volume_name(path)]
    return missing_volumes, leftovers


async def _load_tail(
    spec: ReplicaSpec, replayed: ReplayedReplica, flushed: Checkpoint, source: ReferencedFrames
) -> tuple[list[Entry], dict[int, FrameLocation], dict[int, int]]:
    """Load the journal's entries that follow the flushed ones, and check their CRC chain.

    Returns:
        The entries, the location of each large one by index, and the last index that is needed from each
        journal file.
    """
    tail: list[Entry] = []
    locations: dict[int, FrameLocation] = {}
    last_needed_by_file: dict[int, int] = {}
    last_index = flushed.index
    last_crc = flushed.crc
    for journaled in replayed.entries:
        header = journaled.header
        if header.index <= flushed.index:
            continue
        if header.index != last_index + 1 or header.prev_crc != last_crc:
            raise _damage(spec, f"entry {header.index} in the journal does not follow entry {last_index}")

        if journaled.frame is not None:
            frame: bytes | None = bytes(journaled.frame)
        else:
            # The journal has only a reference to a large entry, whose bytes are in a segment.
            assert journaled.location is not None
            locations[header.index] = journaled.location
            frame = await source.read(spec.replica_id, journaled)
        if frame is None:
            raise _missing_frame(spec, journaled)

        tail.append(Entry.of(header, frame))
        last_needed_by_file[journaled.sequence] = max(
            header.index, last_needed_by_file.get(journaled.sequence, 0)
        )
        last_index = header.index
        last_crc = header.crc
    return tail, locations, last_needed_by_file


async def _load_volumes(disk: Disk, spec: ReplicaSpec, loaded: LoadedSegments) -> tuple[Volume, ...] | None:
    """Return the replica's volumes, or None if the file that lists them is corrupt or lost."""
    if volume_list_path(spec.replica_id) in loaded.unreferenced_files:
        try:
            return await load_volume_list(disk, spec.replica_id)
        except DamagedData:
            return None  # The list will be fetched from a peer.

    log_start = loaded.segments[0].base_offset
    if any(begins_below(path, log_start) for path in loaded.unreferenced_files):
        # There is no list, but some volumes have records that the log lacks. The list may have been left out
        # of a copy, so these files are not leftovers: they may hold the only copy of those records.
        return None
    return ()


@dataclass(slots=True)
class _Snapshots:
    indexes: list[int]
    """The indexes of the snapshots that lie within this log, in ascending order."""
    newest: LogSnapshot | None
    """The newest valid snapshot."""
    damaged: set[int]


async def _load_snapshots(disk: Disk, spec: ReplicaSpec, first_index: int, flushed_index: int) -> _Snapshots:
    """Find the snapshots that lie within this log, and load the newest valid one.

    Raises:
        BrokenSnapshot: The log starts after a snapshot, but no snapshot is valid.
    """
    names = await disk.list(replica_folder(spec.replica_id))
    indexes = sorted(index for index in map(parse_snapshot_name, names) if index is not None)
    in_log = [index for index in indexes if first_index - 1 <= index <= flushed_index]
    snapshots = _Snapshots(in_log, None, set())
    for index in reversed(snapshots.indexes):
        try:
            snapshots.newest = await read_snapshot(disk, spec.replica_id, index)
        except DamagedData:
            # Fall back to an older snapshot. Replaying the log from there leads to the same state.
            snapshots.damaged.add(index)
        else:
            return snapshots
    if first_index > 1:
        raise BrokenSnapshot.at(spec, {*snapshots.indexes, first_index - 1})
    return snapshots


def _consistent_hard_state(
    state: HardState, flushed: Checkpoint, last_index: int, tail: list[Entry]
) -> HardState:
    """Return the Raft hard state, adjusted to match the entries that recovery found.

    The stored commit index may point beyond those entries, because it is not synced on its own. It is then
    lowered.

    After a torn write, entries may have a newer term than the last HARD_STATE record. The term is then raised
    and the vote is cleared. This is safe, because the replica never sent a vote in that term.
    """
    term = state.term
    vote = state.vote
    newest_term = max(flushed.term, tail[-1].term if tail else 0)
    if newest_term > term:
        term = newest_term
        vote = 0
    return HardState(term, vote, max(flushed.index, min(state.commit, last_index)))


async def _first_conf(
    disk: Disk, spec: ReplicaSpec, index: int, snapshots: _Snapshots
) -> tuple[int, ConfState]:
    """Return (log index, Raft configuration) for the configuration in effect before the log's first entry.

    The configuration is read from the snapshot at ``index``, where the log starts. If that snapshot is
    damaged, it is reported for repair because followers may need it, and the newest snapshot's configuration
    is used instead.
    """
    if index == 0:
        return 0, spec.conf
    assert snapshots.newest is not None
    try:
        oldest = await read_snapshot(disk, spec.replica_id, index)
    except DamagedData, FileNotFoundError:
        snapshots.damaged.add(index)
        oldest = snapshots.newest
    return oldest.index, oldest.conf


def _collect_configurations(
    segments: list[Segment], tail: list[Entry], start: tuple[int, ConfState]
) -> tuple[tuple[int, ConfState], ...]:
    later = [conf for segment in segments for conf in segment.confs]
    later += conf_entries(tail)
    start_index, _ = start
    return (start, *((index, conf) for index, conf in later if index > start_index))


def _terms(segments: list[Segment], tail: list[Entry]) -> tuple[tuple[int, int], ...]:
    runs: list[tuple[int, int]] = []
    for index, term in _term_points(segments, tail):
        if not runs or runs[-1][1] != term:
            runs.append((index, term))
    return tuple(runs)


def _term_points(segments: list[Segment], tail: list[Entry]) -> Iterator[tuple[int, int]]:
    for segment in segments:
        yield from segment.terms
    for entry in tail:
        yield entry.index, entry.term


def _missing_frame(spec: ReplicaSpec, entry: JournaledEntry) -> BrokenLog:
    """Return the error for a large entry that is not at its location in a segment. The journal has the
    entry's CRC, so peers can supply it.
    """
    assert entry.location is not None
    header = entry.header
    place = entry.location
    segment = Segment(
        spec, place.base_index, base_offset=place.base_offset, prev_term=0, prev_crc=0, interval=1
    )
    # Only the frame needs repair, so the header counts as intact. If the header is missing too, the flusher
    # writes it later, through the Segment that recovery loads after the repair.
    segment.header_written = True
    segment.end_position = segment.append_position = place.position
    segment.last_index = header.index - 1
    segment.last_crc = header.prev_crc
    return BrokenLog.at(
        segment, f"the frame of entry {header.index} is corrupt or missing", {(header.index, header.crc)}
    )


def _damage(spec: ReplicaSpec, what: str) -> DamagedData:
    return DamagedData(
        f"replica {spec.replica_id} of {spec.topic}-{spec.partition}: {what}",
        replica_id=spec.replica_id,
        path=replica_folder(spec.replica_id),
    )
