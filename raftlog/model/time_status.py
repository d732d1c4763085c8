"""What a worker of ``log.process`` reports about event time. Both clients and brokers use this definition."""

import math
from typing import Final

import msgspec

from raftlog.util.units import format_duration, format_rounded_duration

RECENT_S: Final = 300.0
"""The period for which records count as recent."""
PARTITIONS_MAX: Final = 2_000
"""The maximum number of partitions that are reported for one processor."""


class LateRecords(msgspec.Struct, frozen=True, array_like=True):
    """How many records have missed their windows, and by how much."""

    count: int = 0
    """The number of records that have gone to the topic for late records."""
    partly: int = 0
    """The number of records that have missed only some of their hopping windows."""
    by_ms: int = 0
    """How much lower the watermark would have had to be for all these records to count in full."""
    lateness_ms: int = 0
    """The least ``lateness`` with which they would have counted, or 0 if another program sets it."""
    has_idle: bool = False
    """Whether ``idle`` may have advanced the watermark."""

    def __add__(self, other: LateRecords) -> LateRecords:
        return LateRecords(
            count=self.count + other.count,
            partly=self.partly + other.partly,
            by_ms=max(self.by_ms, other.by_ms),
            lateness_ms=max(self.lateness_ms, other.lateness_ms),
            has_idle=self.has_idle or other.has_idle,
        )


def explain_lateness(by_ms: int, lateness_ms: int, has_idle: bool) -> str:
    """Say by how much records were late, and what would have counted them. See :class:`LateRecords`."""
    remedy = "raising the first stage's lateness by that much"
    if lateness_ms:
        remedy = f'EventTime(lateness="{format_duration(math.ceil(lateness_ms / 1000))}")'
    text = f"late by up to {format_rounded_duration(by_ms / 1000)}, and {remedy} would have counted them"
    if has_idle:
        text += ". If they came after a pause, idle= has closed their windows: raise idle above that pause"
    return text


class PartitionTime(msgspec.Struct, frozen=True, array_like=True):
    """The watermark of one partition."""

    partition: int
    watermark: int | None
    """The value is None until the partition has a watermark, and FOREVER after a drain."""
    waiting_for: str | None = None
    """If the watermark is stalled, the partition that holds it back."""
    is_held_back: bool = False
    """Whether newer records keep arriving although the watermark is stalled."""
    late: LateRecords = LateRecords()
    """The late records since the partition's state began."""
    is_ahead: bool = False
    """Whether the partition is paused until the one in ``waiting_for`` has caught up in event time."""


class TimeStatus(msgspec.Struct, frozen=True, array_like=True):
    """The watermarks and the late records of one worker, or of all workers of a processor."""

    partitions: list[PartitionTime]
    late: int = 0
    """The number of late records so far."""
    recent_records: int = 0
    recent_late: int = 0
    """How many of the recent records were late, or partly late."""
    recent: LateRecords = LateRecords()
    total: LateRecords = LateRecords()
    """The sum of the partitions' late records. Only brokers set this."""
