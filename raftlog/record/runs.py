"""Sets of offsets, kept as ranges: what is finished in a queue, and who has what.

Most tasks of a queue are finished in about their order, so a few ranges stand for millions of offsets. Only
gaps cost memory.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import accumulate, chain
from operator import sub
from typing import Final, Self, TypeAlias

PackedRuns: TypeAlias = tuple[int, ...]
"""How a set is stored and sent: (skip, take, skip, take, …), counted from offset 0."""
OFFSET_MAX: Final = 2**62
"""No offset is as high."""
_MANY: Final = 256
"""A set of so many ranges is added and subtracted as a whole. One range after another would move the ends of
the lists each time: with 100,000 of them that holds up a broker for many seconds."""


class Runs:
    """A set of offsets. ``size`` is how many they are, ``len()`` the number of ranges.

    Args:
        ranges: (first offset, the one after the last) of what is in it.
    """

    __slots__ = ("_ends", "_starts", "size")

    def __init__(self, ranges: Iterable[tuple[int, int]] = ()) -> None:
        starts: list[int] = []
        ends: list[int] = []
        self._starts, self._ends, self.size = starts, ends, 0
        last = -1
        for start, end in ranges:  # most are in their order
            if start >= end:
                continue
            if start > last:
                starts.append(start)
                ends.append(end)
                self.size += end - start
            elif start >= starts[-1]:
                if end <= last:
                    continue
                ends[-1] = end
                self.size += end - last
            else:
                self.add(start, end)
            last = ends[-1]

    @classmethod
    def of(cls, offsets: Iterable[int]) -> Self:
        """The set of these offsets, in any order."""
        made = cls()
        start = end = -1
        for offset in offsets:
            if offset == end:  # most follow one another
                end += 1
            else:
                made.add(start, end)
                start, end = offset, offset + 1
        made.add(start, end)
        return made

    @classmethod
    def unpack(cls, packed: Sequence[int]) -> Self:
        """The set that :meth:`packed` has described.

        Raises:
            ValueError: these numbers describe none.
        """
        if len(packed) % 2:
            raise ValueError("a set of offsets has an even count of numbers")
        made = cls()
        if packed:
            if packed[0] < 0 or min(packed[1:]) < 1:
                raise ValueError("the ranges of a set of offsets do not touch, and none is empty")
            borders = list(accumulate(packed))
            if borders[-1] > OFFSET_MAX:
                raise ValueError(f"offset {borders[-1]} is too high")
            made._starts, made._ends, made.size = borders[::2], borders[1::2], sum(packed[1::2])
        return made

    def packed(self) -> PackedRuns:
        """The set as numbers, for :meth:`unpack`."""
        borders = [0] * (2 * len(self._starts))
        borders[::2], borders[1::2] = self._starts, self._ends
        return tuple(map(sub, borders, chain((0,), borders)))

    def __iter__(self) -> Iterator[tuple[int, int]]:
        """The ranges, as (first offset, the one after the last), in their order."""
        return zip(self._starts, self._ends, strict=True)

    def __len__(self) -> int:
        return len(self._starts)

    def __contains__(self, offset: int) -> bool:
        at = bisect_right(self._starts, offset) - 1
        return at >= 0 and offset < self._ends[at]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Runs) and (self._starts, self._ends) == (other._starts, other._ends)

    def __repr__(self) -> str:
        return f"Runs({list(self)})"

    @property
    def end(self) -> int:
        """The offset after the last one; 0 if there is none."""
        return self._ends[-1] if self._ends else 0

    def offsets(self) -> Iterator[int]:
        """The offsets, one by one."""
        for start, end in self:
            yield from range(start, end)

    def among(self, offsets: Collection[int]) -> list[int]:
        """Those of these offsets that are in the set, in their order."""
        if self.size <= len(offsets):
            return [offset for offset in self.offsets() if offset in offsets]
        return sorted(offset for offset in offsets if offset in self)

    def complement(self, start: int) -> Runs:
        """All offsets from ``start`` on that are not in the set, which has only higher ones."""
        found = Runs()
        found._starts, found._ends = [start, *self._ends], [*self._starts, OFFSET_MAX]
        found.size = OFFSET_MAX - start - self.size
        return found

    def first(self, count: int) -> Runs:
        """The lowest offsets, so many at most."""
        found = Runs()
        for start, end in self:
            if found.size >= count:
                break
            found.add(start, min(end, start + count - found.size))
        return found

    def end_of(self, offset: int) -> int:
        """The first offset from ``offset`` on that is not in the set."""
        at = bisect_right(self._starts, offset) - 1
        return max(offset, self._ends[at]) if at >= 0 else offset

    def start_of(self, offset: int) -> int:
        """The lowest offset from which all up to ``offset`` (exclusive) are in the set."""
        at = bisect_left(self._starts, offset) - 1
        return self._starts[at] if at >= 0 and self._ends[at] >= offset else offset

    def within(self, start: int, end: int) -> Iterator[tuple[int, int]]:
        """The ranges of the offsets in ``[start, end)`` that are in the set, which must not change
        meanwhile."""
        for at in range(bisect_right(self._ends, start), len(self._starts)):
            if self._starts[at] >= end or start >= end:
                return
            yield max(start, self._starts[at]), min(end, self._ends[at])

    def count(self, start: int, end: int) -> int:
        """How many of the offsets in ``[start, end)`` are in the set."""
        starts, ends = self._starts, self._ends
        low, high = bisect_right(ends, start), bisect_left(starts, end)
        if low >= high or start >= end:
            return 0
        outside = max(start - starts[low], 0) + max(ends[high - 1] - end, 0)
        return sum(ends[low:high]) - sum(starts[low:high]) - outside

    def missing(self, start: int, end: int) -> Iterator[tuple[int, int]]:
        """The ranges of the offsets in ``[start, end)`` that are not in the set, which must not change
        meanwhile."""
        for first, following in self.within(start, end):
            if start < first:
                yield start, first
            start = following
        if start < end:
            yield start, end

    def common(self, other: Runs) -> Runs:
        """The offsets that are in both sets."""
        few, many = (self, other) if len(self) < len(other) else (other, self)
        return Runs(part for start, end in few for part in many.within(start, end))

    def without(self, other: Runs) -> Runs:
        """The offsets that are not in the other set."""
        return Runs(part for start, end in self for part in other.missing(start, end))

    def overlaps(self, start: int, end: int) -> bool:
        """Whether an offset of ``[start, end)`` is in the set."""
        at = bisect_right(self._ends, start)
        return start < end and at < len(self._starts) and self._starts[at] < end

    def add(self, start: int, end: int) -> None:
        """Add the offsets in ``[start, end)``."""
        if start >= end:
            return
        starts, ends = self._starts, self._ends
        low, high = bisect_left(ends, start), bisect_right(starts, end)
        if low == high:
            starts.insert(low, start)
            ends.insert(low, end)
            self.size += end - start
            return
        # the ranges from low to high overlap the new one, or touch it
        start, end = min(start, starts[low]), max(end, ends[high - 1])
        if high - low == 1:
            self.size += end - start - (ends[low] - starts[low])
            starts[low], ends[low] = start, end
            return
        self.size += end - start - (sum(ends[low:high]) - sum(starts[low:high]))
        starts[low:high], ends[low:high] = [start], [end]

    def remove(self, start: int, end: int) -> None:
        """Remove the offsets in ``[start, end)``."""
        starts, ends = self._starts, self._ends
        low, high = bisect_right(ends, start), bisect_left(starts, end)
        if low >= high or start >= end:
            return
        self.size -= sum(ends[low:high]) - sum(starts[low:high])
        left = [(starts[low], start)] if starts[low] < start else []
        if end < ends[high - 1]:
            left.append((end, ends[high - 1]))
        starts[low:high] = [first for first, _ in left]
        ends[low:high] = [following for _, following in left]
        self.size += sum(following - first for first, following in left)

    def update(self, other: Runs) -> None:
        """Add all offsets of another set."""
        if len(other) < _MANY:
            for start, end in other:
                self.add(start, end)
        else:
            low, high, part = self._around(other)
            self._replace(low, high, part, Runs(sorted([*part, *other])))

    def subtract(self, other: Runs) -> None:
        """Remove all offsets of another set."""
        if len(other) < _MANY:
            for start, end in other:
                self.remove(start, end)
        else:
            low, high, part = self._around(other)
            self._replace(low, high, part, part.without(other))

    def _around(self, other: Runs) -> tuple[int, int, Runs]:
        """The ranges that overlap or touch what is between the other's first and last offset: the number of
        the first one, of the one after the last, and a copy."""
        low, high = bisect_left(self._ends, other._starts[0]), bisect_right(self._starts, other._ends[-1])
        return low, high, Runs(zip(self._starts[low:high], self._ends[low:high], strict=True))

    def _replace(self, low: int, high: int, part: Runs, by: Runs) -> None:
        self._starts[low:high], self._ends[low:high] = by._starts, by._ends
        self.size += by.size - part.size

    def copy(self) -> Runs:
        """An independent copy."""
        copied = Runs()
        copied._starts, copied._ends, copied.size = self._starts.copy(), self._ends.copy(), self.size
        return copied
