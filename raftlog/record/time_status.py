"""What a worker of ``log.process`` reports about event time. Both clients and brokers use this definition."""

from __future__ import annotations

from typing import Final

import msgspec

RECENT_S: Final = 300.0
"""The period for which records count as recent."""
PARTITIONS_MAX: Final = 2_000
"""The maximum number of partitions that are reported for one processor."""


class PartitionTime(msgspec.Struct, frozen=True, array_like=True):
    """The watermark of one partition."""

    partition: int
    watermark: int | None
    """The value is None until the partition has a watermark, and FOREVER after a drain."""
    waiting_for: str | None = None
    """If the watermark is stalled, the partition that holds it back."""
    is_held_back: bool = False
    """Whether newer records keep arriving although the watermark is stalled."""


class TimeStatus(msgspec.Struct, frozen=True, array_like=True):
    """The watermarks and the late records of one worker, or of all workers of a processor."""

    partitions: list[PartitionTime]
    late: int = 0
    """The number of late records so far."""
    recent_records: int = 0
    recent_late: int = 0
    """How many of the recent records were late."""
