"""One segment file of a replica: its name, its header, and the in-memory summary of its contents.

The file consists of a header followed by frames (encoded log entries), starting at index ``base_index``. A
segment ends with the frame that reaches the replica's ``segment_bytes``, or with a frame of kind SEGMENT_END.
The boundary depends only on the frames and is known when a frame is appended, so the segments of all replicas
of a partition hold the same frames, byte for byte. The exception is a replica that cannot append to a file
because its last page is unreadable, and therefore ends that segment early.

A frame's position is fixed when it is appended, but its bytes are written later, once it is committed
(:mod:`raftlog.storage.flusher`). Only large frames are written immediately. ``append_position``, which counts
the frames in memory, is therefore ahead of ``end_position``, which counts those that are on disk and synced.
"""

import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

import msgspec

from raftlog.errors import DamagedData
from raftlog.raft.types import ConfState, Entry, HardState
from raftlog.record.batch import ATTRIBUTES_AT, CONTROL
from raftlog.record.checksum import crc32c
from raftlog.record.frame import BATCH, FRAME_HEADER_BYTES, Buffer, FrameHeader, FrameKind
from raftlog.storage.config import ReplicaSpec
from raftlog.storage.disk import Disk, DiskFile
from raftlog.storage.segments.index import NO_TIMESTAMP, SegmentSummary, SparseIndex
from raftlog.storage.segments.missing import MissingRecords
from raftlog.storage.unreadable import UnreadablePage, round_up_to_page

_HEADER = struct.Struct(">8sHxxQ16sQQQI")
_U32 = struct.Struct(">I")
_MAGIC: Final = b"RLOGSEGM"
_VERSION: Final = 1
SEGMENT_HEADER_BYTES: Final = _HEADER.size + _U32.size
REPLICAS_FOLDER: Final = "replicas"

_BATCH = struct.Struct(">q15xi8xq")
"""The RecordBatch v2 fields that storage needs: base offset, last offset delta and greatest timestamp."""
unpack_batch_entry: Final = struct.Struct(f">{FRAME_HEADER_BYTES}xq13xhi8xq").unpack_from
"""Returns the base offset, attributes, last offset delta and greatest timestamp of a BATCH entry."""
_ATTRIBUTES_AT: Final = FRAME_HEADER_BYTES + ATTRIBUTES_AT + 1
"""The position of the low byte of the batch's attributes within an encoded entry."""


def batch_fields(frame: Buffer, position: int = 0) -> tuple[int, int]:
    """Return (record offset after the batch, greatest timestamp) of the BATCH entry at ``position``."""
    base, delta, timestamp = _BATCH.unpack_from(frame, position + FRAME_HEADER_BYTES)
    return base + delta + 1, timestamp


def is_marker(frame: Buffer, position: int = 0) -> bool:
    """Return whether the BATCH entry at ``position`` is a transaction marker."""
    return bool(frame[position + _ATTRIBUTES_AT] & CONTROL)


def batch_base_offset(frame: Buffer, position: int = 0) -> int:
    """Return the offset of the first record in the BATCH entry at ``position``."""
    base: int = _BATCH.unpack_from(frame, position + FRAME_HEADER_BYTES)[0]
    return base


def replica_folder(replica_id: int) -> str:
    """Return the folder that holds a replica's segments, indexes and snapshots."""
    return f"{REPLICAS_FOLDER}/{replica_id}"


def segment_path(replica_id: int, base_index: int, base_offset: int) -> str:
    """Return the path of a segment file."""
    return f"{replica_folder(replica_id)}/{base_index:016x}-{base_offset:016x}.seg"


class SegmentName(NamedTuple):
    """What the name of a segment file says about the segment's first entry."""

    base_index: int
    base_offset: int


def parse_segment_name(name: str) -> SegmentName | None:
    """Return (base index, base offset) from the name of a segment file, or None if the name is not a
    segment's.
    """
    stem, _, suffix = name.partition(".")
    index, _, offset = stem.partition("-")
    if suffix != "seg" or len(index) != 16 or len(offset) != 16:
        return None
    try:
        return SegmentName(int(index, 16), int(offset, 16))
    except ValueError:
        return None


@dataclass(frozen=True, slots=True)
class SegmentHeader:
    """The header of a segment file."""

    replica_id: int
    topic_id: bytes
    base_index: int
    base_offset: int
    prev_term: int
    prev_crc: int
    """The CRC of the entry before the segment's first one. ``prev_term`` is the term of the same entry."""

    def encode(self) -> bytes:
        head = _HEADER.pack(
            _MAGIC,
            _VERSION,
            self.replica_id,
            self.topic_id,
            self.base_index,
            self.base_offset,
            self.prev_term,
            self.prev_crc,
        )
        return head + _U32.pack(crc32c(head))


def decode_segment_header(data: Buffer, path: str) -> SegmentHeader:
    """Decode the header of a segment file.

    Raises:
        DamagedData: ``data`` does not begin with a valid header.
    """
    if len(data) >= SEGMENT_HEADER_BYTES:
        magic, version, *fields = _HEADER.unpack_from(data)
        (crc,) = _U32.unpack_from(data, _HEADER.size)
        if magic == _MAGIC and version == _VERSION and crc32c(data[: _HEADER.size]) == crc:
            return SegmentHeader(*fields)
    raise DamagedData(f"{path}: the segment's header is corrupt", path=path, position=0)


class FrameLocation(NamedTuple):
    """The location of a large entry: its segment, and its position in that segment's file."""

    base_index: int
    base_offset: int
    position: int


class Checkpoint(msgspec.Struct, frozen=True):
    """The body of a CHECKPOINT journal record: the last entry that is durable in the segments, and where the
    log starts.
    """

    hard_state: HardState
    index: int
    term: int
    crc: int
    offset: int
    leader_time_ms: int
    first_index: int


class RunningTotals(NamedTuple):
    """Cumulative statistics for one segment and all earlier segments of its log.

    :mod:`raftlog.storage.segments.ranges` computes and caches these statistics.
    """

    bytes: int
    markers: int
    max_timestamp: int
    last_batch_ms: int


class Segment:
    """The in-memory state of one segment of a log."""

    __slots__ = (
        "append_position",
        "base_index",
        "base_offset",
        "confs",
        "end_offset",
        "end_position",
        "file",
        "first_batch_ms",
        "full_at_position",
        "header_written",
        "index",
        "index_interval",
        "index_saved_position",
        "last_batch_ms",
        "last_crc",
        "last_index",
        "last_leader_time_ms",
        "last_term",
        "markers",
        "max_timestamp",
        "missing",
        "prev_crc",
        "prev_term",
        "sealed",
        "spec",
        "terms",
        "totals",
        "unproven",
    )

    def __init__(
        self,
        spec: ReplicaSpec,
        base_index: int,
        base_offset: int,
        prev_term: int,
        prev_crc: int,
        interval: int,
    ) -> None:
        self.spec = spec
        self.base_index = base_index
        self.base_offset = base_offset
        self.prev_term = prev_term
        self.prev_crc = prev_crc
        self.index_interval = interval

        self.append_position = SEGMENT_HEADER_BYTES
        """The file position that the next appended entry gets."""
        self.full_at_position = spec.segment_bytes
        """The segment is full once its entries reach this file position. The next entry then starts a new
        segment.
        """
        self.file: DiskFile | None = None
        self.header_written = False
        self.sealed = False
        """True once the segment is full and synced, and its index file has been written."""
        self.totals: RunningTotals | None = None
        """Cached cumulative statistics, such as the size, of this segment and all earlier segments. The value
        is None at least until all of these segments are sealed.
        """

        # The fields below describe only the entries that have been written to the file and synced.
        # ``index`` is None while the sparse index is not in memory. ``index_saved_position`` is the file
        # position up to which the index file covers the entries.
        self.index: SparseIndex | None = SparseIndex()
        self.index_saved_position = SEGMENT_HEADER_BYTES
        self.last_index = base_index - 1
        self.last_term = prev_term
        self.last_crc = prev_crc
        self.last_leader_time_ms = 0
        self.first_batch_ms = self.last_batch_ms = 0
        """The timestamps that the leader gave to the first and last batch, or 0 if the segment has no
        batch.
        """
        self.end_position = SEGMENT_HEADER_BYTES
        self.end_offset = base_offset
        self.max_timestamp = NO_TIMESTAMP
        self.markers = 0
        # The (index, term) of the first entry of each term, and the (index, configuration) of each CONF
        # entry.
        self.terms: list[tuple[int, int]] = []
        self.confs: list[tuple[int, ConfState]] = []
        self.unproven: Sequence[tuple[int, int]] = ()
        """The (start, end) of the missing ranges in which the latest scan has found unproven records.

        Such records have correct checksums, but no chain of CRCs shows that they belong to this log.
        """
        self.missing: tuple[MissingRecords, ...] = ()
        """The ranges of entries in this segment that no replica has any more, in order. Each range has an
        item in the sparse index.
        """

    def empty_copy(self) -> Segment:
        """Return a fresh Segment object for the same file, in the state before any entry has been read."""
        return Segment(
            self.spec,
            self.base_index,
            base_offset=self.base_offset,
            prev_term=self.prev_term,
            prev_crc=self.prev_crc,
            interval=self.index_interval,
        )

    @property
    def path(self) -> str:
        return segment_path(self.spec.replica_id, self.base_index, self.base_offset)

    @property
    def index_path(self) -> str:
        return self.path.removesuffix(".seg") + ".idx"

    @property
    def header(self) -> SegmentHeader:
        spec = self.spec
        return SegmentHeader(
            replica_id=spec.replica_id,
            topic_id=spec.topic_id,
            base_index=self.base_index,
            base_offset=self.base_offset,
            prev_term=self.prev_term,
            prev_crc=self.prev_crc,
        )

    @property
    def is_full(self) -> bool:
        """True if no more entries can be appended to this segment."""
        return self.append_position >= self.full_at_position

    async def open(self, disk: Disk) -> DiskFile:
        """Return the segment's file, creating it if it is missing. The file stays open."""
        file = self.file
        if file is None:
            file = await disk.open(self.path, create=True)
            if self.file is not None:  # A concurrent caller opened the file first.
                file.close()
                file = self.file
            self.file = file
        return file

    async def trim(self, disk: Disk, file: DiskFile) -> None:
        """Remove whatever the segment's file holds after its flushed entries. If their last page is
        unreadable, the rest of that page stays.
        """
        try:
            await disk.truncate(file, self.end_position)
        except UnreadablePage:
            if await disk.file_size(self.path) > round_up_to_page(self.end_position):
                await disk.truncate(file, round_up_to_page(self.end_position))

    def advance(self, header: FrameHeader | Entry, length: int, frame: Buffer, at: int = 0) -> None:
        """Update the segment's state with the next entry in its file. The entry's ``length`` bytes start at
        position ``at`` in ``frame``.
        """
        if header.index != self.last_index + 1 or header.prev_crc != self.last_crc:
            raise AssertionError(header.index, header.prev_crc, self.last_index, self.last_crc)

        position = self.end_position
        index = self.index
        assert index is not None
        # The sparse index has an item about every ``index_interval`` bytes.
        if not index.positions or position - index.positions[-1] >= self.index_interval:
            index.add(position, header.index, self.end_offset, self.max_timestamp, header.prev_crc)

        if header.kind == BATCH:
            base_offset, attributes, last_delta, timestamp = unpack_batch_entry(frame, at)
            self.end_offset = base_offset + last_delta + 1
            if timestamp > self.max_timestamp:
                self.max_timestamp = timestamp
            self.last_batch_ms = header.leader_time_ms
            self.first_batch_ms = self.first_batch_ms or header.leader_time_ms
            if attributes & CONTROL:
                self.markers += 1
        elif header.kind == FrameKind.SEGMENT_END:
            self.full_at_position = position + length
        elif header.kind == FrameKind.CONF:
            payload = memoryview(frame)[at + FRAME_HEADER_BYTES : at + length]
            self.confs.append((header.index, decode_conf(payload)))

        if not self.terms or header.term != self.last_term:
            self.terms.append((header.index, header.term))
        self.last_index = header.index
        self.last_term = header.term
        self.last_crc = header.crc
        self.last_leader_time_ms = header.leader_time_ms
        self.end_position = position + length

    def summary(self) -> SegmentSummary:
        """Return the summary that is stored in the segment's index file."""
        return SegmentSummary(
            replica_id=self.spec.replica_id,
            base_index=self.base_index,
            base_offset=self.base_offset,
            last_index=self.last_index,
            last_term=self.last_term,
            last_crc=self.last_crc,
            last_leader_time_ms=self.last_leader_time_ms,
            end_position=self.end_position,
            end_offset=self.end_offset,
            max_timestamp=self.max_timestamp,
            terms=tuple(self.terms),
            confs=tuple(self.confs),
            markers=self.markers,
            is_ended=self.full_at_position == self.end_position < self.spec.segment_bytes,
            first_batch_ms=self.first_batch_ms,
            last_batch_ms=self.last_batch_ms,
        )

    def restore(self, summary: SegmentSummary, index: SparseIndex | None) -> None:
        """Restore the segment's state from its index file. ``index`` is None if only the summary was
        loaded.
        """
        self.last_index = summary.last_index
        self.last_term = summary.last_term
        self.last_crc = summary.last_crc
        self.last_leader_time_ms = summary.last_leader_time_ms
        self.end_position = self.append_position = self.index_saved_position = summary.end_position
        # The segment was ended before it reached its full size.
        if summary.is_ended:
            self.full_at_position = summary.end_position

        self.end_offset = summary.end_offset
        self.max_timestamp = summary.max_timestamp
        self.markers = summary.markers
        self.first_batch_ms = summary.first_batch_ms
        self.last_batch_ms = summary.last_batch_ms
        # An earlier release wrote this summary, without the batch times.
        if not self.last_batch_ms and self.end_offset > self.base_offset:
            self.first_batch_ms = self.last_batch_ms = summary.last_leader_time_ms
        self.terms = list(summary.terms)
        self.confs = list(summary.confs)
        self.index = index


def decode_conf(payload: Buffer) -> ConfState:
    """Decode the Raft configuration in the payload of a CONF entry."""
    return msgspec.msgpack.decode(payload, type=ConfState)


def conf_entries(entries: Iterable[Entry]) -> list[tuple[int, ConfState]]:
    """Return (index, configuration) for each CONF entry in ``entries``."""
    return [(entry.index, decode_conf(entry.payload)) for entry in entries if entry.kind == FrameKind.CONF]
