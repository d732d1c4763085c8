"""The consumer's state for one partition: its position, the prefetched data and the decoded records.

The event loop and the consumer's thread share this state without a lock, because each field is written by
only one of them. The fetcher, on the loop, adds chunks of frames (encoded log entries) to a
:class:`FetchBuffer`. The consumer removes and decodes them. A seek or a reset replaces the buffer atomically,
so the response to an earlier request lands in the old buffer, which is no longer read.

Control batches and batches of aborted transactions are never decoded, and the position skips them. The
position also skips offsets whose records compaction has removed, moving to the next record or to the end of
the batch.
"""

import struct
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, TypeAlias

from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.client.consumer.offsets import UNKNOWN_TERM
from raftlog.client.consumer.open_records import OpenRecords
from raftlog.errors import CorruptBatch, CorruptFrame
from raftlog.net.rpc_records import OFFSET_EARLIEST
from raftlog.record.batch import COMPRESSION_MASK, BatchHeader
from raftlog.record.codec import decode_batch, uncompressed
from raftlog.record.control import is_aborted
from raftlog.record.frame import FRAME_HEADER_BYTES, Buffer, FrameHeader, FrameKind, iter_frames
from raftlog.record.types import TopicPartition

_LENGTH_KIND_TERM: Final = struct.Struct(">I8xBxQ")
_BATCH: Final = int(FrameKind.BATCH)
COMMITTED: Final = -3
"""A sentinel offset that means "start at the group's committed offset". ``net.rpc`` defines the other
sentinels.
"""
LATEST_AND_COMMIT: Final = -4
"""A sentinel offset that means "start at the end of the partition, and commit that offset for the group". If
the following records have to be read again, the group then resumes from that offset rather than from a later
end.
"""

Decoder: TypeAlias = Callable[..., Sequence[Any]]
"""A function that takes (batch, topic, partition, check=False) and returns the records as a sliceable
sequence.
"""
Aborted = list[tuple[int, int, int]]
"""Aborted transactions, as (producer id, first offset, marker offset). The producer's batches between the two
offsets are skipped.
"""
Joined: TypeAlias = tuple[Sequence[Any], list[memoryview], memoryview]
"""The records of several batches, those batches, and the log frames after them."""
Joiner: TypeAlias = Callable[[BatchHeader, memoryview, Aborted, TopicPartition], Joined | None]
"""Decodes several batches together. See ``columns.join``."""


class FetchBuffer:
    """The data that was prefetched for one partition since the last seek or reset.

    Args:
        start: The offset where reading begins, or None if it has to be looked up.
        reset: The offset to look up if ``start`` is None: OFFSET_EARLIEST, OFFSET_LATEST, COMMITTED or
            LATEST_AND_COMMIT. With None, a missing offset is an error.
        last_term: The term of the record before ``start``, if that record was read.
        error: The error that prevents fetching, if any.
    """

    __slots__ = (
        "backoff_until",
        "chunks",
        "error",
        "failures",
        "fetch_offset",
        "fetched_bytes",
        "is_looking_up_start",
        "is_new_read",
        "last_term",
        "reset",
        "start",
        "start_term",
        "taken_bytes",
    )

    def __init__(
        self,
        start: int | None,
        reset: int | None,
        last_term: int = UNKNOWN_TERM,
        error: Exception | None = None,
    ) -> None:
        # If ``start`` is None, ``reset`` is a sentinel that says which offset to look up instead, such as the
        # earliest one. ``last_term`` is the Raft term of the record before ``start``, if that record was
        # read.
        self.reset = reset
        self.error = error
        """An error to raise once all records before it have been returned to the user."""
        self.is_new_read = False
        """True if the user starts a new read at offset ``start``, and False if an earlier read is being
        resumed.
        """
        self.is_looking_up_start = False
        self.backoff_until = 0.0
        self.failures = 0
        self.chunks: deque[tuple[memoryview, Aborted]] = deque()
        self.fetched_bytes = 0
        """The total size of all chunks ever added to the buffer."""
        self.taken_bytes = 0
        """The total size of the chunks that the consumer has removed. This is the only field that the
        consumer writes.
        """

        self.start: int | None = None
        if start is None:
            self.fetch_offset = 0
            self.last_term = last_term
            self.start_term = last_term
        else:
            self.begin(start, last_term)

    def begin(self, start: int, last_term: int = UNKNOWN_TERM) -> None:
        """Set the offset at which fetching starts."""
        self.fetch_offset = start
        self.last_term = last_term
        self.start_term = last_term
        self.start = start  # written last, because the consumer's thread reads it first

    @property
    def buffered(self) -> int:
        """The number of bytes that have been fetched but not yet decoded."""
        return self.fetched_bytes - self.taken_bytes


class AssignedPartition:
    """The state of one partition that is assigned to a consumer.

    Args:
        view: The partition's cached metadata.
        reset: Where to start reading. See :class:`FetchBuffer`.
        changed: The fetcher's set of changed partitions, to which this partition adds itself when it needs
            attention.
        tracks_open_records: Whether the consumer commits records after it has returned them.
    """

    __slots__ = (
        "_batches",
        "_counted_until_index",
        "_decoded_term",
        "_has_decoded_records",
        "_offsets",
        "_open_records",
        "_partitions_to_reexamine",
        "_term_before",
        "awaits_on_assigned",
        "buffer",
        "committed",
        "committed_ahead",
        "current_chunk",
        "cursor",
        "decoded",
        "decoded_bytes",
        "first_offset",
        "has_committed",
        "latest_commit",
        "name",
        "paused",
        "stop_offset",
        "unchecked_until_index",
        "view",
    )

    def __init__(
        self,
        view: PartitionView,
        reset: int | None,
        changed: dict[AssignedPartition, None],
        *,
        tracks_open_records: bool = False,
    ) -> None:
        self.view = view
        # This is the fetcher's ordered set of partitions to re-examine, to which this partition adds itself.
        self._partitions_to_reexamine = changed
        self.name = TopicPartition(view.topic, view.index)
        self.stop_offset: int | None = None
        """If set, records at or after this offset are not returned."""
        self.decoded_bytes = 0
        """The size of all batches that have been decoded so far, after decompression."""
        self.paused = False
        self.awaits_on_assigned = False
        """True if the group has assigned the partition, but ``on_assigned`` has not been called for it
        yet.
        """
        self.committed: int | None = None
        """The group's committed offset, or None if it is unknown."""
        self.latest_commit: object = None
        """A token that identifies the most recent commit. Only that commit updates ``committed`` when it
        completes.
        """
        self.has_committed = False
        """True once this consumer has sent a commit. A group that starts at the end (LATEST_AND_COMMIT)
        looks up that offset and commits it, but must not overwrite a commit that was sent in the meantime.
        """
        self._open_records: OpenRecords | None = None
        self._counted_until_index: int = 0
        """The index in ``decoded`` up to which returned records are in ``_open_records``."""
        self._has_decoded_records = False
        """Whether any record was decoded since the position was last looked up."""
        self.jump(None, reset)
        if tracks_open_records:
            self._open_records = OpenRecords()

    @property
    def open_records(self) -> OpenRecords:
        """The records that the user has received, and has neither committed nor rewound."""
        open_records = self._open_records
        if open_records is None:
            return OpenRecords()

        self._count_returned(open_records)
        if self.committed is not None:
            open_records.note_committed(self.committed)
        return open_records

    def _count_returned(self, open_records: OpenRecords) -> None:
        """Add the records that were returned from ``decoded`` since the last call.

        Counting them only when they are needed or replaced keeps the work out of polls and iterators.
        """
        cursor = self.cursor
        if cursor > self._counted_until_index:
            # ``offset_at`` is written out, because this runs for every batch.
            offsets = self._offsets
            open_records.end = (
                (self.first_offset or 0) + cursor if offsets is None else offsets[cursor - 1] + 1
            )
            if open_records.start is None:
                open_records.start = self.offset_at(self._counted_until_index)
            self._counted_until_index = cursor

    def jump(
        self,
        offset: int | None,
        reset: int | None = None,
        *,
        last_term: int = UNKNOWN_TERM,
        error: Exception | None = None,
        is_new_read: bool = False,
    ) -> None:
        """Move the position to another offset, and discard the prefetched data.

        The arguments initialise the new :class:`FetchBuffer`, and are documented there.
        """
        buffer = FetchBuffer(offset, reset, last_term, error)
        buffer.is_new_read = is_new_read
        if self._open_records is not None:
            self._count_returned(self._open_records)
            if offset is not None:
                self._open_records.note_rewound(offset)

        # No function calls follow, so a signal handler can neither see nor leave behind a half-finished jump.
        self.unchecked_until_index = 0
        """The index in ``decoded`` up to which an iterator may return records without further checks."""
        self.committed_ahead = 0
        """With at-most-once semantics, the offset up to which records were committed before the iterator
        returns them.
        """
        self.current_chunk: tuple[memoryview, Aborted, Iterator[tuple[FrameHeader, int]]] | None = None
        """The fetched chunk that is being decoded, its aborted transactions, and an iterator over its log
        entries (frames).
        """
        self._batches: Sequence[memoryview] = ()
        """The encoded batches from which ``decoded`` was produced."""
        self.decoded: Sequence[Any] = ()
        """The decoded records of one batch, or of several joined ones, as a list or as Arrow columns."""
        self.cursor = 0
        """The index in ``decoded`` of the next record to return."""
        self._counted_until_index = 0
        self.first_offset: int | None = None
        """The offset of the first record in ``decoded``, or None if nothing has been decoded since the last
        seek.
        """
        self._offsets: Sequence[int] | None = None
        """The offsets of the records in ``decoded``, followed by the batch's end offset. The value is None if
        the offsets are consecutive.
        """
        self._decoded_term = UNKNOWN_TERM
        """The term of the records in ``decoded``."""
        self._term_before = UNKNOWN_TERM
        """The term of the record that precedes the records in ``decoded``."""
        if offset is None:
            self._has_decoded_records = False
        self.buffer = buffer
        self._partitions_to_reexamine[self] = None

    def resume(self) -> None:
        """Unpause the partition, so that its records are returned again."""
        self.paused = False
        self._partitions_to_reexamine[self] = None

    @property
    def position(self) -> int | None:
        """The offset of the next record to return, or None while it is being looked up."""
        first = self.first_offset
        offsets = self._offsets
        if first is None:
            return self.buffer.start
        return first + self.cursor if offsets is None else offsets[self.cursor]

    @property
    def awaits_first_record(self) -> bool:
        """Whether the reader begins at the partition's first record, whichever that is, and has none yet."""
        return self.buffer.reset == OFFSET_EARLIEST and not self._has_decoded_records

    @property
    def last_returned(self) -> int | None:
        """The offset of the latest record that was returned from ``decoded``, or None if there is none."""
        # This property makes no calls, so that another thread cannot replace the batch while it is read.
        first = self.first_offset
        offsets = self._offsets
        if first is None or self.cursor == 0:
            return None
        return first + self.cursor - 1 if offsets is None else offsets[self.cursor - 1]

    def offset_at(self, index: int) -> int:
        """Return the offset of ``decoded[index]``, or the batch's end offset if ``index`` is
        ``len(decoded)``.
        """
        assert self.first_offset is not None, "decoded records must have offsets"
        return self.first_offset + index if self._offsets is None else self._offsets[index]

    def index_of(self, offset: int) -> int:
        """Return the index in ``decoded`` of the first record at or after an offset. It may be out of
        range.
        """
        assert self.first_offset is not None, "decoded records must have offsets"
        return offset - self.first_offset if self._offsets is None else bisect_left(self._offsets, offset)

    @property
    def position_term(self) -> int:
        """The term of the record before the position, or UNKNOWN_TERM if that record was not read."""
        if self.first_offset is None:
            return self.buffer.start_term
        return self._decoded_term if self.cursor else self._term_before

    @property
    def buffered(self) -> int:
        """The number of bytes that have been fetched but not yet decoded."""
        return self.buffer.buffered

    @property
    def has_reached_stop_offset(self) -> bool:
        """Whether the position has reached the stop offset."""
        position = self.position
        return self.stop_offset is not None and position is not None and position >= self.stop_offset

    @property
    def has_records_or_error(self) -> bool:
        """Whether the partition may have a record to return, or an error to raise."""
        if self.paused or (self.stop_offset is not None and (self.position or 0) >= self.stop_offset):
            return False
        buffer = self.buffer
        return bool(
            self.cursor < len(self.decoded) or self.current_chunk or buffer.chunks or buffer.error is not None
        )

    def available(self) -> int:
        """Return the number of decoded records that may be returned to the user."""
        if self.paused:
            return 0
        end = len(self.decoded)
        if self.stop_offset is not None and self.first_offset is not None:
            end = min(end, self.index_of(self.stop_offset))
        return max(end - self.cursor, 0)

    def use_decoder(self, decode: Decoder, *, needs_list: bool) -> bool:
        """Decode the remaining records again if they are columns, and the caller needs a list. Return
        False if no record remains.
        """
        if self.cursor >= len(self.decoded):
            return False

        if needs_list and not isinstance(self.decoded, list):
            decoded = [record for batch in self._batches for record in decode(batch, *self.name, check=False)]
            # The first batch may have been cut at the position, so keep only as many records as before.
            self.decoded = decoded[len(decoded) - len(self.decoded) :]
        return True

    def decode_next(self, decode: Decoder, join: Joiner | None = None) -> bool:
        """Decode the next batch that has records for the user, skipping batches that have none.

        Args:
            decode: The function that turns a batch into records.
            join: A function that decodes several consecutive batches together. If given, it is tried first.

        Returns:
            False if no such batch is buffered.

        Raises:
            CorruptFrame, CorruptBatch: The fetched data is damaged.
        """
        self.unchecked_until_index = 0
        while True:
            # Continue with the fetched chunk that is being decoded, or take the next one. A chunk is a
            # sequence of frames (Raft log entries), of which only some are record batches.
            if self.current_chunk is None:
                buffer = self.buffer
                if not buffer.chunks:
                    return False
                chunk, aborted = buffer.chunks.popleft()
                buffer.taken_bytes += len(chunk)
                # Tell the fetcher that the buffer has room again.
                self._partitions_to_reexamine[self] = None
                self.current_chunk = chunk, aborted, iter_frames(chunk)

            chunk, aborted, frames = self.current_chunk
            for frame, frame_start in frames:
                if frame.kind != _BATCH:
                    continue
                batch = chunk[frame_start + FRAME_HEADER_BYTES : frame_start + frame.length]
                header = BatchHeader.parse(batch)
                position = self.position or 0
                if header.next_offset <= position:
                    continue
                if header.is_control or (aborted and is_hidden(header, aborted)):
                    self._skip_batch(header, frame.term)
                    continue

                is_wholly_unread = position <= header.base_offset
                if join is not None and is_wholly_unread:
                    joined = join(header, chunk[frame_start:], aborted, self.name)
                    if joined:
                        decoded, self._batches, rest = joined
                        self.decoded_bytes += _size_of(decoded)
                        self._set_decoded(decoded, header.base_offset, frame.term)
                        self.current_chunk = rest, aborted, iter_frames(rest)
                        return True

                # The batch's checksum is not verified, because the frame's checksum covers the same bytes.
                decoded = self._decode_batch(decode, batch, header)

                # Drop the records before the position. This stays inline, because it runs for every batch. If
                # the batch has gaps, compaction has removed some of its records, so their offsets are not
                # consecutive.
                if header.has_gaps:
                    all_offsets = [*offsets_of(decoded), header.next_offset]
                    skipped = bisect_left(all_offsets, position)
                    offsets = all_offsets[skipped:]
                    if len(offsets) == 1:  # Only the end offset is left, so compaction has removed the rest.
                        self._skip_batch(header, frame.term)
                        continue
                    first_offset = offsets[0]
                else:
                    offsets = None
                    skipped = max(position - header.base_offset, 0)
                    first_offset = header.base_offset + skipped
                self._set_decoded(
                    decoded[skipped:] if skipped else decoded, first_offset, frame.term, offsets
                )
                self._batches = (batch,)
                return True
            self.current_chunk = None

    def _skip_batch(self, header: BatchHeader, term: int) -> None:
        """Move the position past a batch that has no records for the user."""
        self._set_decoded((), header.next_offset, term)
        self._batches = ()

    def _decode_batch(self, decode: Decoder, batch: memoryview, header: BatchHeader) -> Sequence[Any]:
        """Decode one batch, and add its size to ``decoded_bytes``."""
        is_compressed = header.attributes & COMPRESSION_MASK != 0
        buffer: Buffer = batch
        try:
            # Decompressing here gives the size without a loop over the records. The decoder for columns
            # decompresses by itself, because that saves it a copy.
            if is_compressed and decode is decode_batch:
                buffer = uncompressed(batch, header)
                is_compressed = False
            decoded = decode(buffer, self.name.topic, self.name.partition, check=False)
        except CorruptBatch as error:
            raise unreadable(self.name, header, error) from error

        self.decoded_bytes += _size_of(decoded) if is_compressed else len(buffer)
        return decoded

    def _set_decoded(
        self, decoded: Sequence[Any], first: int, term: int, offsets: Sequence[int] | None = None
    ) -> None:
        """Replace the decoded records, after all of the previous ones have been returned.

        Args:
            decoded: The new records. If it is empty, the position moves to ``first``.
            first: The offset of the first new record.
            term: The term of the new records.
            offsets: The records' offsets, if they have gaps. See ``_offsets``.
        """
        term_before = term
        if len(decoded):
            term_before = self.position_term
            self._has_decoded_records = True
        if term_before != term and first != self.position:
            term_before = UNKNOWN_TERM  # compaction removed the preceding record

        if self._open_records is not None:
            self._count_returned(self._open_records)

        self._term_before = term_before
        self._decoded_term = term
        # These four fields together are the position, so an interrupt must not come between them.
        self.decoded, self.first_offset, self.cursor, self._offsets = decoded, first, 0, offsets
        self._counted_until_index = 0


def _size_of(decoded: Sequence[Any]) -> int:
    """Return about how many bytes a batch's records hold, which may be a list or Arrow columns."""
    if not isinstance(decoded, list):
        columns: Any = decoded
        total: int = columns.get_total_buffer_size()
        return total

    size = 0
    for record in decoded:
        size += len(record.key or b"") + len(record.value or b"")
        for name, value in record.headers:
            size += len(name) + len(value or b"")
    return size


def offsets_of(decoded: Sequence[Any]) -> list[int]:
    """Return the offsets of a batch's records, which may be a list or Arrow columns."""
    if isinstance(decoded, list):
        return [record.offset for record in decoded]
    columns: Any = decoded
    offsets: list[int] = columns.column("offset").to_pylist()
    return offsets


def unreadable(name: TopicPartition, header: BatchHeader, error: CorruptBatch) -> CorruptBatch:
    """Build the error for a batch that cannot be decoded. It names the batch and explains how to skip it."""
    return CorruptBatch(
        f"{name.topic}[{name.partition}]: the {header.last_offset_delta + 1} records from offset "
        f"{header.base_offset} on cannot be read: {error.message}",
        topic=name.topic,
        partition=name.partition,
        offset=header.base_offset,
        next_offset=header.next_offset,
        hint=f"skip them with consumer.seek(({name.topic!r}, {name.partition}), {header.next_offset}), "
        f"or for a group without members with log.reset_offsets(group, {name.topic!r}, "
        f"{{({name.topic!r}, {name.partition}): {header.next_offset}}})",
    )


def is_hidden(batch: BatchHeader, aborted: Aborted) -> bool:
    """Return whether the batch belongs to an aborted transaction."""
    return is_aborted(batch, aborted)


def end_offset_and_term_of(chunk: memoryview) -> tuple[int, int] | None:
    """Return the end offset and the term of the last batch in a fetched chunk, or None if it has no batch.

    Only the headers of the log entries (frames) are read, because this function runs on the event loop.

    Raises:
        CorruptFrame: The frame lengths do not add up to the chunk's size.
    """
    frame_start = 0
    size = len(chunk)
    last_batch = None
    unpack = _LENGTH_KIND_TERM.unpack_from

    while frame_start < size:
        if size - frame_start < FRAME_HEADER_BYTES:
            raise CorruptFrame(f"{size - frame_start} bytes are too few for a frame header")
        length, kind, term = unpack(chunk, frame_start)
        if length < FRAME_HEADER_BYTES or frame_start + length > size:
            raise CorruptFrame(
                f"a frame of {length} bytes is invalid or truncated: {size - frame_start} bytes remain"
            )
        if kind == _BATCH:
            last_batch = frame_start, term
        frame_start += length

    if last_batch is None:
        return None
    last_start, last_term = last_batch
    header = BatchHeader.parse(chunk, last_start + FRAME_HEADER_BYTES)
    return header.next_offset, last_term
