"""Defines the reports of lost or skipped data that the metadata keeps until an operator acknowledges them.

A *loss* is damage that has already happened, and that nothing else would show later: skipped records, or
wrong values in a table. A problem that describes a present condition is never stored, so it clears by itself.
"""

from __future__ import annotations

from typing import Final

import msgspec

from raftlog.record.table_findings import KINDS as TABLE_FINDINGS

LOSSES_LEVEL: Final = 10
"""The feature level from which the metadata stores reports of lost or skipped data."""
SKIPPED: Final = "skipped"
CAUSES: Final = (SKIPPED, *TABLE_FINDINGS)
OTHER_GROUPS: Final = ""
"""The group name under which the losses of further groups are combined, once the limit on stored reports is
reached.
"""


class Loss(msgspec.Struct, frozen=True, array_like=True):
    """A report that adds up one consumer group's lost or skipped data with the same cause."""

    number: int
    """Identifies the entry. Numbers are never reused."""
    cause: str
    group: str
    start_ms: int
    """The wall-clock time of the first loss."""
    total: int
    """The number of skipped records, or of warnings about a table's values. It never decreases."""
    acknowledged: int = 0
    """The highest ``total`` that an operator has acknowledged. The entry is removed when both are equal."""
