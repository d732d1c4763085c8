"""Finds and loads the segment files that make up a replica's log."""

from dataclasses import dataclass

from raftlog.errors import DamagedData
from raftlog.raft.types import HardState
from raftlog.storage.config import ReplicaSpec, StorageConfig
from raftlog.storage.disk import Disk
from raftlog.storage.segments.damage import BrokenLog, BrokenSnapshot
from raftlog.storage.segments.index import SegmentSummary, read_index, read_summary
from raftlog.storage.segments.scan import scan_frames
from raftlog.storage.segments.segment import (
    SEGMENT_HEADER_BYTES,
    Checkpoint,
    Segment,
    SegmentHeader,
    SegmentName,
    decode_segment_header,
    parse_segment_name,
    replica_folder,
    segment_path,
)
from raftlog.storage.snapshot_file import parse_snapshot_name, read_snapshot
from raftlog.storage.unreadable import unreadable_ranges


@dataclass(slots=True)
class LoadedSegments:
    """The result of :func:`load_segments`."""

    segments: list[Segment]
    flushed: Checkpoint
    """Describes the last entry that is durable in the segments. It may be newer than the journal's
    checkpoint, because a segment's index file can prove that more was flushed.
    """
    unreferenced_files: list[str]


async def load_segments(
    disk: Disk,
    config: StorageConfig,
    spec: ReplicaSpec,
    checkpoint: Checkpoint,
    verified_segments: list[Segment] | None = None,
) -> LoadedSegments:
    """Load the chain of segments, starting at the checkpoint's first index.

    Each next segment is the file whose name starts where the previous segment ends. Other files are left over
    from truncated entries or from a removed prefix.

    Args:
        verified_segments: The log's first segments, which an earlier call found to be full and undamaged.
            They are not read again, and this call appends any further such segments to the list.

    Raises:
        BrokenLog: A file that the checkpoint covers is missing or damaged.
        BrokenSnapshot: The first file is missing or damaged, and so is the snapshot before it.
        DamagedData: The segments contradict the checkpoint.
    """
    folder = replica_folder(spec.replica_id)
    if verified_segments is None:
        verified_segments = []
    files = await disk.list(folder)
    names = {name for name in map(parse_segment_name, files) if name is not None}

    first_index = checkpoint.first_index
    segments = await _load_first_valid_chain(disk, config, spec, checkpoint, names, verified_segments)
    if not segments:
        if checkpoint.index >= first_index:
            first = await _first_segment(disk, config, spec, first_index)
            raise BrokenLog.at(first, "the segment is missing", {(checkpoint.index, checkpoint.crc)})
        segments = [_segment_after_checkpoint(spec, checkpoint, config)]

    last = segments[-1]
    flushed = Checkpoint(
        hard_state=HardState(),
        index=last.last_index,
        term=last.last_term,
        crc=last.last_crc,
        offset=last.end_offset,
        leader_time_ms=last.last_leader_time_ms,
        first_index=first_index,
    )

    return LoadedSegments(segments, flushed, _find_leftovers(folder, files, segments, checkpoint))


async def _load_first_valid_chain(
    disk: Disk,
    config: StorageConfig,
    spec: ReplicaSpec,
    checkpoint: Checkpoint,
    names: set[SegmentName],
    verified_segments: list[Segment],
) -> list[Segment]:
    """Load the segments from a file that begins at the checkpoint's first index. There may be none."""
    segments: list[Segment] = []
    first_index = checkpoint.first_index
    candidates = sorted(name for name in names if name.base_index == first_index)
    # Two files have the same base index only if one is a leftover that was never flushed. Use the one that
    # loads.
    problem: DamagedData | None = None
    for candidate in candidates:
        try:
            segments = await _load_chain(
                disk,
                config,
                spec=spec,
                checkpoint=checkpoint,
                names=names,
                first=candidate,
                verified_segments=verified_segments,
            )
        except DamagedData as error:
            problem = error
        else:
            problem = None
            break
    # If the checkpoint covers no entry, the log needs no segment, and an unreadable one is only a leftover.
    if problem is not None and checkpoint.index >= first_index:
        raise problem
    return segments


def _segment_after_checkpoint(spec: ReplicaSpec, checkpoint: Checkpoint, config: StorageConfig) -> Segment:
    """Build the empty first segment of a log that has no flushed entries."""
    segment = Segment(
        spec,
        base_index=checkpoint.first_index,
        base_offset=checkpoint.offset,
        prev_term=checkpoint.term,
        prev_crc=checkpoint.crc,
        interval=config.index_interval_bytes,
    )
    segment.last_leader_time_ms = checkpoint.leader_time_ms
    return segment


def _find_leftovers(
    folder: str, files: list[str], segments: list[Segment], checkpoint: Checkpoint
) -> list[str]:
    """Return the paths of the files that are neither one of these segments nor a snapshot of this log.

    A file that begins within the checkpointed entries is kept, because it might hold committed records.
    """
    used = {path for segment in segments for path in (segment.path, segment.index_path)}
    leftovers = []
    for name in files:
        path = f"{folder}/{name}"
        if (
            path not in used
            and _is_unreferenced(name, checkpoint.first_index, segments[-1].last_index)
            and not _is_covered(name, checkpoint)
        ):
            leftovers.append(path)
    return leftovers


async def _first_segment(disk: Disk, config: StorageConfig, spec: ReplicaSpec, base_index: int) -> Segment:
    """Build an empty Segment object for the log's first segment, without reading its file."""
    # A log that starts at index 1 has no predecessor. Otherwise the snapshot before the segment describes
    # that entry.
    if base_index == 1:
        return Segment(
            spec,
            base_index=1,
            base_offset=0,
            prev_term=0,
            prev_crc=spec.origin_crc,
            interval=config.index_interval_bytes,
        )

    try:
        snapshot = await read_snapshot(disk, spec.replica_id, base_index - 1)
    except (FileNotFoundError, DamagedData) as error:
        raise BrokenSnapshot.at(spec, (base_index - 1,)) from error
    return Segment(
        spec,
        base_index,
        base_offset=snapshot.next_offset,
        prev_term=snapshot.term,
        prev_crc=snapshot.crc,
        interval=config.index_interval_bytes,
    )


def _is_unreferenced(name: str, first_index: int, flushed_index: int) -> bool:
    """Return whether a file that is not one of the log's segments is a leftover.

    Snapshots above the flushed index count as leftovers. Such a snapshot may come from a leader whose log was
    later lost. If it were kept until this log had grown past its index, recovery would mistake it for one of
    this log's snapshots. A snapshot that really belonged to this log is simply taken again.
    """
    snapshot = parse_snapshot_name(name)
    return snapshot is None or not first_index - 1 <= snapshot <= flushed_index


def _is_covered(name: str, checkpoint: Checkpoint) -> bool:
    """Return whether a segment or its index file begins within the entries that the checkpoint covers.

    If such a file is not part of the log, it is almost always left over from truncated entries. But it could
    also hold committed records that a skipped range has hidden, so it stays until the log starts after it.
    """
    parsed = parse_segment_name(name.replace(".idx", ".seg"))
    return parsed is not None and checkpoint.first_index <= parsed.base_index <= checkpoint.index


async def _load_chain(
    disk: Disk,
    config: StorageConfig,
    spec: ReplicaSpec,
    checkpoint: Checkpoint,
    names: set[SegmentName],
    first: SegmentName,
    verified_segments: list[Segment],
) -> list[Segment]:
    """Load the segment ``first`` and those that follow it, and check that they reach the checkpoint."""
    # An earlier attempt may have verified the first segments already. They count only if it began with the
    # same file.
    if verified_segments and (verified_segments[0].base_index, verified_segments[0].base_offset) != first:
        verified_segments.clear()
    segments = list(verified_segments)
    name = _name_after(segments[-1]) if segments else first

    while name in names:
        previous = segments[-1] if segments else None
        try:
            segment = await _load_segment(
                disk, config, spec=spec, name=name, checkpoint=checkpoint, previous=previous
            )
        except BrokenLog as error:
            # A segment can end before it is full if its last page was unreadable. Another file then continues
            # the log, and invalid bytes after that point are harmless.
            if not _has_ended_early(error.segment, names, checkpoint):
                raise
            segment = error.segment
        if segment is None:
            break

        # A segment that has ended early looks unfinished if it was loaded without its index file. Mark it as
        # full at its last valid entry, so that the loop continues with the next file.
        if not segment.is_full and _has_ended_early(segment, names, checkpoint):
            segment.full_at_position = segment.append_position = segment.end_position
        segments.append(segment)
        if not segment.is_full:
            break
        verified_segments.append(segment)
        name = _name_after(segment)

    _check_reaches_checkpoint(segments, first, checkpoint, config)
    return segments


def _check_reaches_checkpoint(
    segments: list[Segment], first: SegmentName, checkpoint: Checkpoint, config: StorageConfig
) -> None:
    """Raise DamagedData unless the segments hold all entries that the checkpoint covers."""
    last_segment = segments[-1] if segments else None
    reached_index = first.base_index - 1 if last_segment is None else last_segment.last_index
    if reached_index < checkpoint.index:
        assert last_segment is not None, "a missing or damaged file should have raised an error"
        what = "the file is too short"
        if last_segment.is_full:
            what = "the segment is missing"
            last_segment = _segment_after(last_segment, config)
        raise BrokenLog.at(last_segment, what, {(checkpoint.index, checkpoint.crc)})

    if (
        last_segment is not None
        and last_segment.last_index == checkpoint.index
        and last_segment.last_crc != checkpoint.crc
    ):
        raise DamagedData(
            f"{last_segment.path}: the segment contradicts the journal: entry {checkpoint.index} has a "
            "different checksum than the journal's checkpoint recorded",
            path=last_segment.path,
            position=0,
        )


def _name_after(segment: Segment) -> SegmentName:
    return SegmentName(segment.last_index + 1, segment.end_offset)


def _segment_after(segment: Segment, config: StorageConfig) -> Segment:
    """Return the empty segment that would follow a full one."""
    return Segment(
        segment.spec,
        base_index=segment.last_index + 1,
        base_offset=segment.end_offset,
        prev_term=segment.last_term,
        prev_crc=segment.last_crc,
        interval=config.index_interval_bytes,
    )


def _has_ended_early(segment: Segment, names: set[SegmentName], checkpoint: Checkpoint) -> bool:
    """Return whether another file continues the flushed entries where the segment's valid entries end.

    The index file normally says that a segment has ended early, but that file may be damaged.
    """
    following = segment.last_index + 1
    return segment.base_index < following <= checkpoint.index and (following, segment.end_offset) in names


async def _load_segment(
    disk: Disk,
    config: StorageConfig,
    spec: ReplicaSpec,
    name: tuple[int, int],
    checkpoint: Checkpoint,
    previous: Segment | None,
) -> Segment | None:
    """Load one segment, or return None if nothing in it was ever flushed.

    The flushed entries are those that the segment's index file or the checkpoint covers. The former are taken
    from the index file's summary, and the remaining ones are scanned in the segment file.
    """
    base_index, base_offset = name
    path = segment_path(spec.replica_id, base_index, base_offset)
    # The summary comes from the segment's index file, and is None if that is missing or invalid.
    summary = await _usable_summary(disk, path, (spec.replica_id, *name))
    if summary is None and base_index > checkpoint.index:
        return None

    # A repair can verify entries from peers only against CRCs that are known, so each error carries those.
    anchors = {(checkpoint.index, checkpoint.crc)} if checkpoint.index >= base_index else set()
    if summary is not None:
        anchors.add((summary.last_index, summary.last_crc))
    file = await disk.open(path)
    try:
        head = await file.read(0, SEGMENT_HEADER_BYTES)
        header = _checked_header(head, path, spec=spec, name=name, previous=previous)
        if header is None:
            fresh = await _expected_segment(disk, config, spec, name, previous)
            # The header holds nothing that is not known by now. If it is merely unreadable, the replica can
            # run, and only the reads of that page fail.
            if summary is None or not unreadable_ranges(head):
                raise BrokenLog.at(fresh, "the header is corrupt", anchors)
            header = fresh.header

        segment = _empty_segment(header, spec, config.index_interval_bytes)
        if summary is not None:
            await _restore(disk, segment, summary)
        size = await disk.file_size(path)
        if size < segment.end_position:  # The file is shorter than its index file says.
            # The error must say where the valid entries end, because the repair begins there. Discard the
            # summary, and scan the file from its start.
            segment = _empty_segment(header, spec, config.index_interval_bytes)
            await scan_frames(file, segment, summary.last_index if summary is not None else 0)
            raise BrokenLog.at(segment, "the file is too short", anchors)
        await scan_frames(file, segment, checkpoint.index)
    except BrokenLog as error:
        raise error.with_anchors(anchors) from None
    finally:
        file.close()

    segment.append_position = segment.end_position
    # A full segment counts as sealed only if its index file covers all of its entries.
    segment.sealed = segment.is_full and segment.index_saved_position == segment.end_position
    return segment


async def _expected_segment(
    disk: Disk, config: StorageConfig, spec: ReplicaSpec, name: tuple[int, int], previous: Segment | None
) -> Segment:
    """Build an empty Segment object from what precedes it, for a file whose own header is unusable."""
    base_index, base_offset = name
    if previous is None:
        return await _first_segment(disk, config, spec, base_index)
    return Segment(
        spec,
        base_index=base_index,
        base_offset=base_offset,
        prev_term=previous.last_term,
        prev_crc=previous.last_crc,
        interval=config.index_interval_bytes,
    )


def _checked_header(
    head: bytes, path: str, spec: ReplicaSpec, name: tuple[int, int], previous: Segment | None
) -> SegmentHeader | None:
    """Decode a segment's header. Return None if it is corrupt, does not match ``name``, or does not follow
    ``previous``.
    """
    try:
        header = decode_segment_header(head, path)
    except DamagedData:
        return None
    if previous is not None:
        follows = (previous.last_term, previous.last_crc)
    else:
        follows = (header.prev_term, header.prev_crc)
    expected = SegmentHeader(spec.replica_id, spec.topic_id, *name, *follows)
    return header if header == expected else None


def _empty_segment(header: SegmentHeader, spec: ReplicaSpec, interval: int) -> Segment:
    segment = Segment(
        spec,
        header.base_index,
        base_offset=header.base_offset,
        prev_term=header.prev_term,
        prev_crc=header.prev_crc,
        interval=interval,
    )
    segment.header_written = True
    return segment


async def _usable_summary(
    disk: Disk, path: str, expected_owner: tuple[int, int, int]
) -> SegmentSummary | None:
    index_path = path.removesuffix(".seg") + ".idx"
    try:
        summary = await read_summary(disk, index_path)
    except FileNotFoundError, DamagedData:
        return None  # The index file is optional, because the segment holds the same information.
    owner = summary.replica_id, summary.base_index, summary.base_offset
    # A mismatch means that the disk wrote another segment's index here.
    return summary if owner == expected_owner else None


async def _restore(disk: Disk, segment: Segment, summary: SegmentSummary) -> None:
    """Restore the segment's state from its index file. The sparse index itself is loaded only if the segment
    can still grow.
    """
    if summary.is_ended or summary.end_position >= segment.spec.segment_bytes:
        segment.restore(summary, None)
        return
    try:
        _, index = await read_index(disk, segment.index_path)
    except DamagedData:
        return
    segment.restore(summary, index)
