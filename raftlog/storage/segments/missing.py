"""Describes damaged or lost records that no replica has any more."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

import msgspec

OnUnreadable: TypeAlias = Callable[[int, int | None], None]
"""Called before records are given up that a disk cannot read, and that may therefore be intact. It receives
their start offset and, if known, their end offset. It raises an error unless the user has accepted the loss.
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
