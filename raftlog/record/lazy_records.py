"""A queue of one partition's records, which stay in their batches until someone needs them as objects.

A parser goes through one *piece* at a time, and keeps only the fields that it needs. The other objects are
freed while they are still in the processor's cache, which halves the cost of reading.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from itertools import chain, islice
from struct import Struct
from typing import Any, Final

import msgspec

from raftlog.errors import CorruptBatch
from raftlog.record.batch import (
    BATCH_HEADER_BYTES,
    COMPRESSION_MASK,
    CONTROL,
    LENGTH_END,
    MAGIC,
    TIMESTAMP_TYPE,
    BatchHeader,
)
from raftlog.record.checksum import crc32c
from raftlog.record.codec import parser_of
from raftlog.record.compression import decompress
from raftlog.record.control import is_aborted
from raftlog.record.frame import BATCH, FRAME_HEADER_BYTES, FRAME_VERSION, Buffer
from raftlog.record.types import Headers, Record, TopicPartition
from raftlog.util.lazy_numpy import np

_HEADERS: Final = Struct(">II4xBBQ16x q8xb4xhiq22xi")
"""The fields that a piece needs of a log frame's header, and of the batch header that follows it."""
_CHECKED_FROM: Final = 8
"""The position in a frame at which the bytes begin that its checksum covers."""
_JOINED: Final = Struct(">qi4xb6xi30xi")
"""The header of a batch that stands for several. Its first timestamp is 0, so the codec yields the deltas."""
_RECORDS_MIN: Final = 32
_RECORDS_MAX: Final = 1000
_BYTES_MAX: Final = 256 << 10


class Raw(msgspec.Struct, gc=False):
    """Has the attributes of the codec's records that a parser uses."""

    timestamp: int | None
    key: bytes | None
    value: Any
    headers: Headers


@dataclass(slots=True)
class Piece:
    """The records from ``start`` to ``stop`` of some consecutive batches, which are joined in ``data``."""

    place: TopicPartition
    data: bytes
    first_offset: int
    first_timestamps: Any
    """For each record, the first timestamp of its batch, as an array."""
    start: int
    stop: int
    known: dict[int, Record] = field(default_factory=dict)
    """The records that have been created, by position. All slices of a piece share them."""
    _misses: int = 0

    def __len__(self) -> int:
        return self.stop - self.start

    def __getitem__(self, at: Any) -> Any:
        if type(at) is slice:
            start, stop, _ = at.indices(len(self))
            return replace(self, start=self.start + start, stop=self.start + max(start, stop))
        if self.start + at not in self.known:
            # One or two records may be wanted only as samples. After those, usually all others are wanted.
            self._misses += 1
            if self._misses > 2:
                self.known.update(enumerate(self.records(), self.start))
            else:
                with self.parser() as raws:
                    self.keep(at, next(islice(raws, at, None)))
        return self.known[self.start + at]

    def __iter__(self) -> Iterator[Record]:
        return map(self.__getitem__, range(len(self)))

    def records(self) -> list[Record]:
        """Return all records."""
        topic, partition = self.place
        offsets = range(self.first_offset + self.start, self.first_offset + self.stop)
        with self.parser() as raws:
            rows = zip(raws, offsets, self.first_timestamps[self.start : self.stop].tolist(), strict=True)
            return [
                Record(
                    topic,
                    partition,
                    offset,
                    first + (raw.timestamp or 0),
                    raw.key,
                    raw.value,
                    tuple(raw.headers),
                )
                for raw, offset, first in rows
            ]

    def get_total_buffer_size(self) -> int:
        """Return the size of the batches after decompression, like the method of Arrow's batches."""
        return len(self.data)

    @contextmanager
    def parser(self) -> Iterator[Iterable[Raw]]:
        """Yield the codec's records. The codec's errors become CorruptBatch."""
        with parser_of(self.data, BatchHeader.parse(self.data)) as raws:
            is_last = self.stop == len(self.first_timestamps)
            # The codec checks the number of records only if it reaches their end.
            yield (
                raws
                if is_last and not self.start
                else islice(raws, self.start, None if is_last else self.stop)
            )

    def keep(self, at: int, raw: Raw) -> None:
        """Create the record at this position from the codec's, so that it need not be decoded again."""
        position = self.start + at
        timestamp_ms = self.first_timestamps.item(position) + (raw.timestamp or 0)
        offset = self.first_offset + position
        self.known[position] = Record(
            *self.place, offset, timestamp_ms, raw.key, raw.value, tuple(raw.headers)
        )


def join_batches(
    first: BatchHeader, frames: memoryview, aborted: list[tuple[int, int, int]], place: TopicPartition
) -> tuple[Any, list[memoryview], memoryview] | None:
    """Take the leading batches of these log frames as one piece, and return it with the remaining frames.

    The piece ends before anything unusual or damaged, which is left to the decoder of single batches. Return
    None if the piece would be too small to be worthwhile.
    """
    sections: list[Buffer] = []
    counts = []
    timestamps = []
    at = size = 0
    next_offset = first.base_offset
    _, _, _, _, first_term, *_ = _HEADERS.unpack_from(frames)
    if first.record_count * len(frames) < _RECORDS_MIN * int.from_bytes(frames[:4]):
        return None

    with suppress(CorruptBatch):
        while (
            next_offset - first.base_offset < _RECORDS_MAX
            and size < _BYTES_MAX
            and at + _HEADERS.size <= len(frames)
        ):
            length, crc, kind, version, term, offset, magic, attributes, last_delta, timestamp, count = (
                _HEADERS.unpack_from(frames, at)
            )
            is_next = (kind, version, magic, term, offset, count) == (
                BATCH,
                FRAME_VERSION,
                MAGIC,
                first_term,
                next_offset,
                last_delta + 1,
            )
            if (
                not is_next
                or count < 1
                or attributes & (CONTROL | TIMESTAMP_TYPE)
                or crc32c(frames[at + _CHECKED_FROM : at + length]) != crc
            ):
                break
            if aborted and is_aborted(BatchHeader.parse(frames, at + FRAME_HEADER_BYTES), aborted):
                break

            section = frames[at + _HEADERS.size : at + length]
            compression = attributes & COMPRESSION_MASK
            sections.append(decompress(compression, section) if compression else section)
            counts.append(count)
            timestamps.append(timestamp)
            at += length
            size += len(sections[-1])
            next_offset += count

    total = next_offset - first.base_offset
    if not _RECORDS_MIN <= total <= size:
        return None
    header = _JOINED.pack(first.base_offset, BATCH_HEADER_BYTES - LENGTH_END + size, MAGIC, total - 1, total)
    piece = Piece(
        place, b"".join([header, *sections]), first.base_offset, np.repeat(timestamps, counts), 0, total
    )
    return piece, [], frames[at:]


class LazyRecords:
    """Pieces and lists of records, with the methods of a deque that a processor uses."""

    def __init__(self, pieces: Iterable[Piece | list[Record]] = ()) -> None:
        self._pieces: deque[Piece | list[Record]] = deque(filter(None, pieces))
        self._count = sum(map(len, self._pieces))
        self._skipped = 0
        """How many records of the first piece have been removed."""
        self.removed = 0
        """How many records have ever been removed."""

    def __len__(self) -> int:
        return self._count

    def _find(self, at: int) -> tuple[Piece | list[Record], int]:
        at = at % self._count + self._skipped
        for piece in self._pieces:
            if at < len(piece):
                break
            at -= len(piece)
        return piece, at

    def __getitem__(self, at: int) -> Record:
        piece, at = self._find(at)
        record: Record = piece[at]
        return record

    def offset_at(self, at: int) -> int:
        """Return a record's offset, without decoding the record."""
        piece, at = self._find(at)
        return piece[at].offset if isinstance(piece, list) else piece.first_offset + piece.start + at

    def __iter__(self) -> Iterator[Record]:
        return chain.from_iterable(self.pieces(self._count))

    def pieces(self, count: int) -> Iterator[Piece | list[Record]]:
        """Yield the pieces and lists that hold the first ``count`` records."""
        start = self._skipped
        for piece in self._pieces:
            if count <= 0:
                return
            yield piece[start : start + count] if start or count < len(piece) else piece
            count -= len(piece) - start
            start = 0

    def extend(self, records: Iterable[Record]) -> None:
        """Append records, which stay undecoded if they are a piece or a queue of this kind."""
        for piece in records.pieces(len(records)) if isinstance(records, LazyRecords) else [records]:
            own = piece if isinstance(piece, Piece) else list(piece)
            if self._pieces and isinstance(own, list) and isinstance(self._pieces[-1], list):
                self._pieces[-1] += own
            elif own:
                self._pieces.append(own)
            self._count += len(own)

    def extendleft(self, records: Iterable[Record]) -> None:
        """Put records at the front, in reverse order."""
        self._pieces = deque(filter(None, [[*records][::-1], *self.pieces(self._count)]))
        self._count = sum(map(len, self._pieces))
        self._skipped = 0

    def remove(self, count: int) -> None:
        """Remove the first records."""
        self._count -= count
        self.removed += count
        self._skipped += count
        while self._pieces and self._skipped >= len(self._pieces[0]):
            self._skipped -= len(self._pieces.popleft())

    def popleft(self) -> None:
        """Remove the first record."""
        self.remove(1)

    def clear(self) -> None:
        """Remove all records."""
        self.remove(self._count)
