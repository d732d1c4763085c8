"""Combines what the workers of one processor report about event time."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from raftlog.errors import ConfigError
from raftlog.model.time_status import PARTITIONS_MAX, RECENT_S, LateRecords, PartitionTime, TimeStatus
from raftlog.model.worker_status import REPORT_EXPIRY_S

_WORKERS_MAX: Final = 1_000
_NAME_CHARS_MAX: Final = 300


class TimeReports:
    """Keeps each partition's watermark and count of late records, also after its worker has ended."""

    def __init__(self) -> None:
        self._reports_by_partition: dict[int, tuple[PartitionTime, float]] = {}
        self._reports_by_worker: dict[str, tuple[TimeStatus, float]] = {}
        """The counts of each worker that has reported recently, from the oldest report to the newest."""

    def add(self, worker: str, status: TimeStatus, now: float) -> None:
        """Record a worker's report.

        ``_reports_by_partition`` keeps the latest report about each partition, and ``_reports_by_worker`` the
        record counts of each worker. Both are stored with their time of arrival.
        """
        if self._was_rewound(status):
            self._reports_by_worker.clear()  # The workers' earlier counts are void.

        for time in status.partitions:
            name = time.waiting_for and time.waiting_for[:_NAME_CHARS_MAX]
            self._reports_by_partition[time.partition] = replace(time, waiting_for=name), now

        # Keep ``_reports_by_worker`` ordered from the oldest report to the newest. Then drop reports from its
        # front while they are too old or too many.
        self._reports_by_worker.pop(worker, None)
        self._reports_by_worker[worker] = replace(status, partitions=[]), now
        for name, (_, reported_at) in list(self._reports_by_worker.items()):
            if now - reported_at < RECENT_S and len(self._reports_by_worker) <= _WORKERS_MAX:
                break
            del self._reports_by_worker[name]

    def _was_rewound(self, status: TimeStatus) -> bool:
        """Return whether a partition's number of late records has dropped, which only a rewind causes."""
        previous_counts = {index: time.late.count for index, (time, _) in self._reports_by_partition.items()}
        return any(
            time.late.count < previous_counts[time.partition]
            for time in status.partitions
            if time.partition in previous_counts
        )

    def describe(self, now: float) -> TimeStatus:
        """Return the status of the whole processor."""
        partitions = []
        for _, (time, reported_at) in sorted(self._reports_by_partition.items()):
            if now - reported_at < REPORT_EXPIRY_S:
                partitions.append(time)
            else:
                # The report is out of date. Its watermark and counts still hold, but not what it says about
                # waiting.
                partitions.append(replace(time, waiting_for=None, is_held_back=False, is_ahead=False))

        recent = [
            status for status, reported_at in self._reports_by_worker.values() if now - reported_at < RECENT_S
        ]
        total = sum((time.late for time in partitions), LateRecords())
        return TimeStatus(
            partitions=partitions,
            late=total.count,
            recent_records=sum(status.recent_records for status in recent),
            recent_late=sum(status.recent_late for status in recent),
            recent=sum((status.recent for status in recent), LateRecords()),
            total=total,
        )


def check_time_status(status: TimeStatus) -> None:
    """Raise ConfigError if a report's numbers are out of range."""
    if not all(0 <= each.partition < PARTITIONS_MAX for each in status.partitions):
        raise ConfigError(f"the partitions in a worker's report must be from 0 to {PARTITIONS_MAX - 1}")
    tallies = [status.recent, *(each.late for each in status.partitions)]
    counts = [status.late, status.recent_records]
    for tally in tallies:
        counts += [tally.count, tally.partly]
    if not (0 <= status.recent_late <= status.recent_records and all(0 <= n < 2**48 for n in counts)):
        raise ConfigError(
            f"a worker's report has invalid counts of records: {replace(status, partitions=[])}"
        )
