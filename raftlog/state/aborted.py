"""The index of a partition's aborted transactions, whose records ``read_committed`` consumers skip.

A range extends from a transaction's first record to its abort marker. It hides only the records of that
producer, and other producers' records may lie in between. Ranges are sorted by marker offset, not by first
offset, since a transaction that began early may end late. To find the ranges that overlap ``[start, end)``
without scanning them all, each range stores the last stable offset after its marker::

    offset   0   1   2   3   4   5        a: record of A; xA: its abort marker
             a   b   xA  c   xC  xB
    ranges   (A, 0 to 2, stable 1)  (C, 3 to 4, stable 1)  (B, 1 to 5, stable 6)

A transaction with a later marker was either open at this marker or began after it, so it begins at or above
``stable``. The last stable offset never decreases, so once ``stable`` reaches ``end``, no further range can
overlap and the search stops. Kafka's transaction index works the same way.

A transaction that was open where lost entries begin counts as aborted too, because its marker may be among
them. Its range has no marker, and ends at the first lost offset. The lost offsets themselves get a range for
``ANY_PRODUCER_ID``. They may become readable again, and the outcome of their transactions is then unknown.
"""

import struct
from bisect import bisect_left
from typing import Final, NamedTuple

from raftlog.record.frame import Buffer
from raftlog.util.ensure import ensure

_RANGE: Final = struct.Struct(">qhqqq")
UNMARKED_EPOCH: Final = -1
"""The epoch of a range that has no abort marker. No producer has this epoch."""


class UnmarkedAbort(NamedTuple):
    """Records that count as aborted up to ``end_offset``, because lost entries may have had their marker."""

    producer_id: int
    first_offset: int
    end_offset: int


class AbortedRange(NamedTuple):
    """An aborted transaction with records in the partition."""

    producer_id: int
    epoch: int
    first_offset: int
    marker_offset: int
    stable: int
    """The partition's last stable offset just after this transaction's abort marker was applied.

    Searches use this value to stop early, because all transactions that are aborted later begin at or above
    it.
    """


class AbortedRanges:
    """The offset ranges of a partition's aborted transactions, packed into 34 bytes each.

    A range is dropped once retention has removed its abort marker.
    """

    __slots__ = ("_packed",)

    def __init__(self, packed: Buffer = b"") -> None:
        self._packed = bytearray(packed)
        ensure(len(self._packed) % _RANGE.size == 0, len(self._packed))

    def __len__(self) -> int:
        return len(self._packed) // _RANGE.size

    def __getitem__(self, position: int) -> AbortedRange:
        if not 0 <= position < len(self):
            raise IndexError(position)
        return AbortedRange(*_RANGE.unpack_from(self._packed, position * _RANGE.size))

    def append(self, aborted: AbortedRange) -> None:
        """Add the range of a transaction that was just aborted."""
        ensure(aborted.first_offset < aborted.marker_offset, aborted)
        self._packed += _RANGE.pack(*aborted)

    def _first_range_ending_at_or_after(self, offset: int) -> int:
        """Return the position of the first range whose abort marker is at or above ``offset``."""
        return bisect_left(range(len(self)), offset, key=lambda position: self[position].marker_offset)

    def overlapping(self, start: int, end: int) -> list[AbortedRange]:
        """Return the ranges that overlap ``[start, end)``, in the order of their markers."""
        ranges = []
        for position in range(self._first_range_ending_at_or_after(start), len(self)):
            aborted = self[position]
            if aborted.first_offset < end:
                ranges.append(aborted)
            if aborted.stable >= end:
                break
        return ranges

    def drop_below(self, offset: int) -> None:
        """Drop ranges whose marker is below ``offset``."""
        del self._packed[: self._first_range_ending_at_or_after(offset) * _RANGE.size]

    def copy(self) -> AbortedRanges:
        """Return an independent copy. This is cheap, because it copies a single block of memory."""
        return AbortedRanges(self._packed)

    def packed(self) -> bytes:
        """Return all ranges, encoded for a snapshot."""
        return bytes(self._packed)
