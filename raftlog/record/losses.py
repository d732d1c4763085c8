"""The losses that the metadata keeps until an operator acknowledges them. Clients and brokers both use this.

A *loss* is damage that has already happened, and that nothing else would show later: skipped records, or
wrong values in a table. A problem that describes a present condition is never stored, so it clears by itself.
"""

from __future__ import annotations

from typing import Final

import msgspec

from raftlog.record.table_findings import KINDS as TABLE_FINDINGS

LOSSES_LEVEL: Final = 10
"""The feature level from which the metadata stores losses."""
SKIPPED: Final = "skipped"
CAUSES: Final = (SKIPPED, *TABLE_FINDINGS)
OTHER_GROUPS: Final = ""
"""The group under which losses are counted when there is no room for another group."""


class Loss(msgspec.Struct, frozen=True, array_like=True):
    """The losses of one group that have one cause."""

    number: int
    """Identifies the entry. Numbers are never reused."""
    cause: str
    group: str
    start_ms: int
    """The wall-clock time of the first loss."""
    total: int
    """The number of skipped records, or of reports about a table. It only grows."""
    acknowledged: int = 0
    """The highest ``total`` that an operator has acknowledged. The entry is removed when both are equal."""
