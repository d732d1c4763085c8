"""Sets of offsets that are stored as ranges. Queues use them to track which tasks are finished, and which
worker holds which tasks.

Most tasks in a queue finish roughly in order, so a few ranges represent millions of offsets. Only the gaps
between them cost memory.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import accumulate, chain
from operator import sub
from typing import Final, Self, TypeAlias

PackedRuns: TypeAlias = tuple[int, ...]
"""The serialised form of an offset set: alternating counts of offsets to skip and to include, starting from
offset 0.
"""
OFFSET_MAX: Final = 2**62
"""An upper bound that no real offset reaches."""
_BULK_RANGES_MIN: Final = 256
"""When another set has at least this many ranges, it is added to or subtracted from a set in a single pass.
Handling each range separately would shift the lists every time, which blocks a broker for many seconds with
100,000 ranges.
"""


class Runs:
    """A set of offsets, stored as sorted ranges. ``size`` is the number of offsets, and ``len()`` is the
    number of ranges.

    Args:
        ranges: the initial contents, as (start, end) pairs with an exclusive end.
    """

    __slots__ = ("_ends", "_starts", "size")

    def __init__(self, ranges: Iterable[tuple[int, int]] = ()) -> None:
        starts: list[int] = []
        ends: list[int] = []
        self._starts = starts
        self._ends = ends
        self.size = 0

        last_end = -1
        for start, end in ranges:  # Ranges usually arrive sorted, so appending is the fast path.
            if start >= end:
                continue
            if start > last_end:
                starts.append(start)
                ends.append(end)
                self.size += end - start
            elif start >= starts[-1]:  # The range begins within the last one, or directly after it.
                if end <= last_end:
                    continue
                ends[-1] = end
                self.size += end - last_end
            else:
                self.add(start, end)
            last_end = ends[-1]

    @classmethod
    def of(cls, offsets: Iterable[int]) -> Self:
        """Create a set from individual offsets, which may be in any order."""
        runs = cls()
        start = end = -1
        for offset in offsets:
            if offset == end:  # Most offsets are consecutive.
                end += 1
            else:
                runs.add(start, end)
                start = offset
                end = offset + 1
        runs.add(start, end)
        return runs

    @classmethod
    def unpack(cls, packed: Sequence[int]) -> Self:
        """Create a set from the output of :meth:`packed`.

        Raises:
            ValueError: the numbers are not a valid packed set.
        """
        if len(packed) % 2:
            raise ValueError(
                "cannot decode a set of offsets: expected pairs of numbers, got an odd number of them"
            )

        runs = cls()
        if packed:
            if packed[0] < 0 or min(packed[1:]) < 1:
                raise ValueError(
                    "cannot decode a set of offsets: its ranges must not be negative, empty or adjacent"
                )
            # The numbers alternate between offsets to skip and to include, so their running sums are the
            # starts and ends.
            borders = list(accumulate(packed))
            if borders[-1] > OFFSET_MAX:
                raise ValueError(f"offset {borders[-1]} is too high: the maximum is {OFFSET_MAX}")
            runs._starts = borders[::2]
            runs._ends = borders[1::2]
            runs.size = sum(packed[1::2])
        return runs

    def packed(self) -> PackedRuns:
        """Return the set in serialised form, which :meth:`unpack` reverses."""
        borders = [0] * (2 * len(self._starts))
        borders[::2] = self._starts
        borders[1::2] = self._ends
        # Each number is the distance of a border from the previous border.
        return tuple(map(sub, borders, chain((0,), borders), strict=False))

    def __iter__(self) -> Iterator[tuple[int, int]]:
        """Iterate over the ranges in ascending order, as (start, end) pairs with an exclusive end."""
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
        """The offset after the highest one in the set, or 0 if the set is empty."""
        return self._ends[-1] if self._ends else 0

    def offsets(self) -> Iterator[int]:
        """Yield each offset in ascending order."""
        for start, end in self:
            yield from range(start, end)

    def among(self, offsets: Collection[int]) -> list[int]:
        """Return the given offsets that are in the set, in ascending order."""
        if self.size <= len(offsets):
            return [offset for offset in self.offsets() if offset in offsets]
        return sorted(offset for offset in offsets if offset in self)

    def complement(self, start: int) -> Runs:
        """Return the complement of this set, from offset ``start`` on.

        All offsets in this set must be above ``start``.
        """
        gaps = Runs()
        gaps._starts = [start, *self._ends]
        gaps._ends = [*self._starts, OFFSET_MAX]
        gaps.size = OFFSET_MAX - start - self.size
        return gaps

    def first(self, count: int) -> Runs:
        """Return a set of the lowest ``count`` offsets, or of all offsets if there are fewer."""
        lowest = Runs()
        for start, end in self:
            if lowest.size >= count:
                break
            lowest.add(start, min(end, start + count - lowest.size))
        return lowest

    def end_of(self, offset: int) -> int:
        """Return the first offset at or after ``offset`` that is not in the set."""
        at = bisect_right(self._starts, offset) - 1
        return max(offset, self._ends[at]) if at >= 0 else offset

    def start_of(self, offset: int) -> int:
        """Return the start of the range of consecutive offsets in the set that ends just before ``offset``.
        If ``offset - 1`` is not in the set, return ``offset`` itself.
        """
        at = bisect_left(self._starts, offset) - 1
        return self._starts[at] if at >= 0 and self._ends[at] >= offset else offset

    def within(self, start: int, end: int) -> Iterator[tuple[int, int]]:
        """Yield the ranges of the set that lie in ``[start, end)``. The set must not change during
        iteration.
        """
        for at in range(bisect_right(self._ends, start), len(self._starts)):
            if self._starts[at] >= end or start >= end:
                return
            yield max(start, self._starts[at]), min(end, self._ends[at])

    def count(self, start: int, end: int) -> int:
        """Return how many offsets in ``[start, end)`` are in the set."""
        starts = self._starts
        ends = self._ends
        low = bisect_right(ends, start)
        high = bisect_left(starts, end)
        if low >= high or start >= end:
            return 0
        # The first and the last of the overlapping ranges may reach beyond the interval.
        outside = max(start - starts[low], 0) + max(ends[high - 1] - end, 0)
        return sum(ends[low:high]) - sum(starts[low:high]) - outside

    def count_common(self, other: Runs) -> int:
        """Return the size of the intersection of the two sets, without building it."""
        few, many = (self, other) if len(self) < len(other) else (other, self)
        return sum(many.count(start, end) for start, end in few)

    def missing(self, start: int, end: int) -> Iterator[tuple[int, int]]:
        """Yield the ranges in ``[start, end)`` that are not in the set. The set must not change during
        iteration.
        """
        for first, following in self.within(start, end):
            if start < first:
                yield start, first
            start = following
        if start < end:
            yield start, end

    def common(self, other: Runs) -> Runs:
        """Return the intersection of the two sets."""
        few, many = (self, other) if len(self) < len(other) else (other, self)
        return Runs(part for start, end in few for part in many.within(start, end))

    def without(self, other: Runs) -> Runs:
        """Return the offsets of this set that are not in ``other``."""
        return Runs(part for start, end in self for part in other.missing(start, end))

    def overlaps(self, start: int, end: int) -> bool:
        """Return whether any offset in ``[start, end)`` is in the set."""
        at = bisect_right(self._ends, start)
        return start < end and at < len(self._starts) and self._starts[at] < end

    def add(self, start: int, end: int) -> None:
        """Add the offsets in ``[start, end)``."""
        if start >= end:
            return
        starts = self._starts
        ends = self._ends
        low = bisect_left(ends, start)
        high = bisect_right(starts, end)

        # No existing range overlaps or touches the new one.
        if low == high:
            starts.insert(low, start)
            ends.insert(low, end)
            self.size += end - start
            return

        # The ranges at indexes low to high - 1 overlap or touch the new range, so merge them with it.
        start = min(start, starts[low])
        end = max(end, ends[high - 1])
        if high - low == 1:
            self.size += end - start - (ends[low] - starts[low])
            starts[low] = start
            ends[low] = end
            return
        self.size += end - start - (sum(ends[low:high]) - sum(starts[low:high]))
        starts[low:high] = [start]
        ends[low:high] = [end]

    def remove(self, start: int, end: int) -> None:
        """Remove the offsets in ``[start, end)``."""
        starts = self._starts
        ends = self._ends
        low = bisect_right(ends, start)
        high = bisect_left(starts, end)
        if low >= high or start >= end:
            return

        # Remove all overlapping ranges, and then put back their parts that lie outside the interval.
        self.size -= sum(ends[low:high]) - sum(starts[low:high])
        remnants = [(starts[low], start)] if starts[low] < start else []
        if end < ends[high - 1]:
            remnants.append((end, ends[high - 1]))
        starts[low:high] = [first for first, _ in remnants]
        ends[low:high] = [following for _, following in remnants]
        self.size += sum(following - first for first, following in remnants)

    def update(self, other: Runs) -> None:
        """Add all offsets of another set."""
        if len(other) < _BULK_RANGES_MIN:
            for start, end in other:
                self.add(start, end)
        else:
            low, high, part = self._overlapping_slice(other)
            self._replace(low, high, part, Runs(sorted([*part, *other])))

    def subtract(self, other: Runs) -> None:
        """Remove all offsets of another set."""
        if len(other) < _BULK_RANGES_MIN:
            for start, end in other:
                self.remove(start, end)
        else:
            low, high, part = self._overlapping_slice(other)
            self._replace(low, high, part, part.without(other))

    def _overlapping_slice(self, other: Runs) -> tuple[int, int, Runs]:
        """Find this set's ranges that overlap or touch the interval from the lowest to the highest offset in
        ``other``.

        Returns (index of the first such range, index after the last one, a new set with these ranges).
        """
        low = bisect_left(self._ends, other._starts[0])
        high = bisect_right(self._starts, other._ends[-1])
        return low, high, Runs(zip(self._starts[low:high], self._ends[low:high], strict=True))

    def _replace(self, low: int, high: int, part: Runs, by: Runs) -> None:
        self._starts[low:high] = by._starts
        self._ends[low:high] = by._ends
        self.size += by.size - part.size

    def copy(self) -> Runs:
        """Return an independent copy of the set."""
        copied = Runs()
        copied._starts = self._starts.copy()
        copied._ends = self._ends.copy()
        copied.size = self.size
        return copied
