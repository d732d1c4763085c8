"""The sparse index of a segment, and its file. The index maps between file position, log index, record offset
and time.

Each index item covers a *granule*: the frames (encoded entries) from its position up to the next item's. A
lookup finds the granule by bisection, and then scans its few frames.

The file has two checksummed sections (:mod:`raftlog.storage.checked_file`). The first is a summary, which
recovery reads for every segment. The second is the index itself, which is read when a lookup first needs it.
"""

import sys
from array import array
from bisect import bisect_left, bisect_right
from typing import Final

import msgspec

from raftlog.errors import DamagedData
from raftlog.raft.types import ConfState
from raftlog.record.frame import Buffer
from raftlog.storage.checked_file import (
    checked_section_length,
    decode_checked,
    decode_checked_as,
    encode_checked,
)
from raftlog.storage.disk import Disk

_SUMMARY_MAGIC: Final = b"RLOGIDXS"
_ARRAYS_MAGIC: Final = b"RLOGIDXA"
_VERSION: Final = 1
_HEAD_READ_BYTES: Final = 4096
_ARRAY_COUNT: Final = 5
_ITEM_BYTES: Final = 8 * _ARRAY_COUNT
NO_TIMESTAMP: Final = -(1 << 63)
"""A sentinel that is lower than every real timestamp."""


class SegmentSummary(msgspec.Struct, frozen=True, array_like=True):
    """A summary of a segment's entries up to ``last_index``, stored in its index file."""

    replica_id: int
    base_index: int
    base_offset: int
    last_index: int
    last_term: int
    last_crc: int
    last_leader_time_ms: int
    end_position: int
    """The file position at which the next entry starts."""
    end_offset: int
    """The record offset after the last batch."""
    max_timestamp: int
    terms: tuple[tuple[int, int], ...]
    """(first index, term) of each run of entries with the same term."""
    confs: tuple[tuple[int, ConfState], ...]
    """(log index, configuration) of each configuration entry in the segment."""
    markers: int = 0
    """The number of transaction markers in the segment. They use offsets, but are not records. The value is 0
    in files from raftlog's first release, which did not count them.
    """
    is_ended: bool = False
    """True if the segment ended before it reached ``segment_bytes``, normally at a SEGMENT_END entry."""
    first_batch_ms: int = 0
    last_batch_ms: int = 0
    """The time at which the leader appended the segment's last batch. ``first_batch_ms`` is the same for the
    first batch. Both are 0 in files from raftlog's first release.
    """


class SparseIndex:
    """A segment's sparse index: five parallel arrays, with one item per granule (block of consecutive
    entries).
    """

    __slots__ = ("indexes", "max_timestamp_before", "offsets", "positions", "prev_crcs")

    def __init__(self) -> None:
        self.positions = array("Q")
        self.indexes = array("Q")
        self.offsets = array("Q")
        """For each item of the sparse index, the base offset of the first batch at or after the item's file
        position.
        """
        self.max_timestamp_before = array("q")
        """For each item of the sparse index, the greatest record timestamp in the segment before the item's
        file position.
        """
        self.prev_crcs = array("Q")
        """For each item of the sparse index, the CRC of the log entry before the item's file position.
        Readers use it to verify that the entry at that position belongs there.
        """

    def add(self, position: int, index: int, offset: int, max_timestamp_before: int, prev_crc: int) -> None:
        """Add an index item for a new granule (block of entries)."""
        self.positions.append(position)
        self.indexes.append(index)
        self.offsets.append(offset)
        self.max_timestamp_before.append(max_timestamp_before)
        self.prev_crcs.append(prev_crc)

    @property
    def first(self) -> tuple[int, int]:
        """(index, prev_crc) of the segment's first entry, or (0, 0) if the index is empty."""
        return (self.indexes[0], self.prev_crcs[0]) if self.indexes else (0, 0)

    def slot_of_index(self, index: int) -> int:
        """Return the number of the last granule (indexed block) that starts at or before log index
        ``index``.
        """
        return max(0, bisect_right(self.indexes, index) - 1)

    def slot_of_offset(self, offset: int) -> int:
        """Return the number of the granule (indexed block) that contains the record at ``offset``."""
        return max(0, bisect_right(self.offsets, offset) - 1)

    def slot_of_time(self, timestamp_ms: int) -> int:
        """Return the number of the granule (indexed block) in which timestamps first reach
        ``timestamp_ms``.
        """
        return max(0, bisect_left(self.max_timestamp_before, timestamp_ms) - 1)

    def slot_after(self, slot: int, position: int) -> int:
        """Return the number of the first index item after ``slot`` whose file position is at least
        ``position``. If there is none, return the number of items.
        """
        return bisect_left(self.positions, position, slot + 1)

    def encode(self) -> bytes:
        """Encode all arrays in big-endian order, one after another."""
        return b"".join(map(to_big_endian, self._arrays()))

    @classmethod
    def decode(cls, data: bytes) -> SparseIndex:
        """Decode an index that was written by :meth:`encode`."""
        index = cls()
        size = len(data) // _ARRAY_COUNT
        for part, into in enumerate(index._arrays()):
            from_big_endian(into, data[part * size : (part + 1) * size])
        return index

    def _arrays(self) -> tuple[array[int], ...]:
        return self.positions, self.indexes, self.offsets, self.max_timestamp_before, self.prev_crcs


def to_big_endian(values: array[int]) -> bytes:
    """Encode an array of integers in big-endian order."""
    if sys.byteorder == "little":
        values = values[:]
        values.byteswap()
    return values.tobytes()


def from_big_endian(into: array[int], data: Buffer) -> None:
    """Fill an empty array from big-endian bytes."""
    into.frombytes(data)
    if sys.byteorder == "little":
        into.byteswap()


async def write_index(disk: Disk, path: str, summary: SegmentSummary, index: SparseIndex) -> None:
    """Write the index file atomically."""
    head = encode_checked(_SUMMARY_MAGIC, _VERSION, msgspec.msgpack.encode(summary))
    await disk.replace_file(path, head + encode_checked(_ARRAYS_MAGIC, _VERSION, index.encode()))


async def read_summary(disk: Disk, path: str) -> SegmentSummary:
    """Read the summary section of an index file.

    Raises:
        FileNotFoundError: The file does not exist.
        DamagedData: The file is corrupt.
    """
    file = await disk.open(path)
    try:
        data = await file.read(0, _HEAD_READ_BYTES)
        size = checked_section_length(_SUMMARY_MAGIC, data, path)
        if size > len(data):
            data += await file.read(len(data), size - len(data))
        return decode_checked_as(
            SegmentSummary, magic=_SUMMARY_MAGIC, version=_VERSION, data=data, path=path, exact=False
        )
    finally:
        file.close()


async def read_index(disk: Disk, path: str) -> tuple[SegmentSummary, SparseIndex]:
    """Read the summary and the sparse index from an index file. Raises the same errors as
    :func:`read_summary`.
    """
    data = await disk.read_file(path)
    size = checked_section_length(_SUMMARY_MAGIC, data, path)
    summary = decode_checked_as(
        SegmentSummary, magic=_SUMMARY_MAGIC, version=_VERSION, data=data[:size], path=path
    )
    arrays = bytes(decode_checked(_ARRAYS_MAGIC, _VERSION, data[size:], path))
    if len(arrays) % _ITEM_BYTES:
        raise DamagedData(
            f"{path}: index data has {len(arrays)} bytes, expected a multiple of {_ITEM_BYTES}",
            path=path,
            position=size,
        )
    return summary, SparseIndex.decode(arrays)
