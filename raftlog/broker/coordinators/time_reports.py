"""Combines what the workers of one processor report about event time."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from raftlog.errors import ConfigError
from raftlog.record.time_status import PARTITIONS_MAX, RECENT_S, LateRecords, PartitionTime, TimeStatus
from raftlog.record.worker_status import REPORT_EXPIRY_S

_WORKERS_MAX: Final = 1_000
_NAME_CHARS_MAX: Final = 300


class TimeReports:
    """Keeps each partition's watermark and count of late records, also after its worker has ended."""

    def __init__(self) -> None:
        self._partitions: dict[int, tuple[PartitionTime, float]] = {}
        self._counts: dict[str, tuple[TimeStatus, float]] = {}
        """The counts of each worker that has reported recently, from the oldest report to the newest."""

    def add(self, worker: str, status: TimeStatus, now: float) -> None:
        """Record a worker's report."""
        # The count of a partition drops only when the group is rewound, and the earlier counts are then void.
        known = self._partitions
        if any(
            each.late.count < known[each.partition][0].late.count
            for each in status.partitions
            if each.partition in known
        ):
            self._counts.clear()
        for each in status.partitions:
            name = each.waiting_for and each.waiting_for[:_NAME_CHARS_MAX]
            self._partitions[each.partition] = replace(each, waiting_for=name), now
        self._counts.pop(worker, None)
        self._counts[worker] = replace(status, partitions=[]), now
        for name, (_, at) in list(self._counts.items()):
            if now - at < RECENT_S and len(self._counts) <= _WORKERS_MAX:
                break
            del self._counts[name]

    def describe(self, now: float) -> TimeStatus:
        """Return the status of the whole processor."""
        partitions = [
            each
            if now - at < REPORT_EXPIRY_S
            else replace(each, waiting_for=None, is_held_back=False, is_ahead=False)
            for _, (each, at) in sorted(self._partitions.items())
        ]
        recent = [each for each, at in self._counts.values() if now - at < RECENT_S]
        records, late = sum(each.recent_records for each in recent), sum(each.recent_late for each in recent)
        total = sum((each.late for each in partitions), LateRecords())
        # Workers of release 1.4 count only for themselves, and not for each partition.
        count = total.count or sum(each.late for each, _ in self._counts.values())
        return TimeStatus(
            partitions, count, records, late, sum((each.recent for each in recent), LateRecords()), total
        )


def check_time_status(status: TimeStatus) -> None:
    """Raise ConfigError if a report's numbers are out of range."""
    if not all(0 <= each.partition < PARTITIONS_MAX for each in status.partitions):
        raise ConfigError(f"the partitions in a worker's report must be from 0 to {PARTITIONS_MAX - 1}")
    tallies = [status.recent, *(each.late for each in status.partitions)]
    counts = [status.late, status.recent_records, *(n for each in tallies for n in (each.count, each.partly))]
    if not (0 <= status.recent_late <= status.recent_records and all(0 <= n < 2**48 for n in counts)):
        raise ConfigError(
            f"a worker's report has invalid counts of records: {replace(status, partitions=[])}"
        )
