"""Describes damaged or lost records that no replica has any more."""

from collections.abc import Callable, Sequence
from typing import TypeAlias

import msgspec

from raftlog.storage.config import ReplicaSpec

OnUnreadable: TypeAlias = Callable[[Sequence[tuple[int, int]]], None]
"""Called before records are given up that a disk cannot read, and that may therefore be intact. It receives
their ranges as (start, end) pairs, and raises an error unless the user has accepted the loss of all of them.
"""


class MissingRecords(msgspec.Struct, frozen=True, array_like=True):
    """A range of a segment whose entries are permanently lost. The log continues after it."""

    base_index: int
    """The base index of the segment that contains the lost range."""
    position: int
    """The position in the segment file at which the lost range starts."""
    first_index: int
    last_index: int
    start_offset: int
    """The offset of the first lost record."""
    end_offset: int
    """The offset after the last lost record. It equals ``start_offset`` if the range contained no records."""

    def span(self, spec: ReplicaSpec) -> tuple[int, int]:
        """Return the (start, end) by which reports and consents name this range, which is never empty.

        These are offsets, except in an internal topic. Its entries have no offsets, so their indexes are
        used.
        """
        if spec.internal:
            return self.first_index, self.last_index + 1
        return self.start_offset, max(self.end_offset, self.start_offset + 1)
