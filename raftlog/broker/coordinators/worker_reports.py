"""Keeps the latest reports of the workers of ``log.process``, and derives the state of each processor.

Reports are kept only in memory. Workers send them to all replicas of their group's ``__groups`` partition, so
the state of a processor survives a change of coordinator. A broker that restarts learns about running
processors within seconds, but has forgotten those that ended.
"""

import math
from collections.abc import Iterable
from statistics import fmean
from typing import Final, NamedTuple

from msgspec.structs import replace

from raftlog.errors import Busy, ConfigError
from raftlog.model.time_status import PARTITIONS_MAX, RECENT_S, LateRecords, PartitionTime, TimeStatus
from raftlog.model.worker_status import (
    ENDED_STATES,
    FAILED,
    FRAME_CHARS_MAX,
    FRAMES_MAX,
    LOST,
    REPORT_EXPIRY_S,
    SOURCES_MAX,
    STUCK,
    TEXT_CHARS_MAX,
    WAITING,
    WORKING,
    ProcessorSetup,
    RecentCount,
    WorkerReport,
)
from raftlog.net.rpc_processors import ProcessorRow, ReportWorkerRequest, WorkerRow
from raftlog.util.names import validate_topic_name

GROUPS_MAX: Final = 2_000
"""The number of processors that a broker remembers. Beyond that, it forgets the one that ended first."""
WORKERS_MAX: Final = 1_000
"""The number of running workers that a broker remembers for one group."""
ALL_WORKERS_MAX: Final = 10_000
"""The number of running workers that a broker remembers for all groups together."""
_SHUTDOWN_S: Final = 60.0
"""When one worker fails, its pool stops the others. A failure therefore explains the end of a processor even
if other workers report for this much longer.
"""
_COUNT_MAX: Final = 2**63 - 1
_SEVERITY: Final = {STUCK: 2, WAITING: 1}

_WORKERS_MAX: Final = 1_000
_NAME_CHARS_MAX: Final = 300


# Combines what the workers of one processor report about event time.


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


class _Received(NamedTuple):
    report: WorkerReport
    at: float
    client_id: str = ""

    def as_of(self, now: float) -> WorkerReport:
        return self.report.aged(now - self.at)


class _SumOfWorkers:
    """Adds up a count of recent events over all workers of one ``log.process`` call, including the workers
    that have left.
    """

    def __init__(self) -> None:
        self._sum = RecentCount()
        self._by_worker: dict[tuple[str, str], int] = {}
        """The last count of each (worker, client id), because every report repeats the worker's total."""

    def add(self, worker: tuple[str, str], count: int, has_ended: bool, now: float) -> None:
        increase = max(count - self._by_worker.pop(worker, 0), 0)
        self._sum = self._sum.plus(increase, now)
        if count and not has_ended:
            self._by_worker[worker] = count
            if len(self._by_worker) > WORKERS_MAX:  # forget the worker that has been silent for longest
                del self._by_worker[next(iter(self._by_worker))]

    def at(self, now: float) -> int:
        return min(self._sum.at(now), _COUNT_MAX)


class Processor:
    """What a broker knows about the processor of one group. All times are on the event loop's clock."""

    def __init__(self, setup: ProcessorSetup, now: float) -> None:
        self.setup = setup
        self.workers: dict[str, _Received] = {}
        """The running workers, ordered from the oldest report to the newest."""
        self.reported_at = now
        self.started_at = now
        """When the processor last went from having no workers to having one."""
        self._last_worker_end = _Received(WorkerReport(LOST), now)
        """How the last worker ended."""
        # The number of records that were deleted before a worker could read them, and how many of those are
        # reported as a loss in the metadata.
        self._skipped = _SumOfWorkers()
        self._skipped_stored = _SumOfWorkers()
        self._failed_at = -math.inf
        self._latest_error_report = WorkerReport()
        """The report that has the latest error."""
        self._error_at = -math.inf
        # The watermarks and late records, or None if the processor does not use event time.
        self._event_time_reports: TimeReports | None = None
        self._has_scattered_keys = False
        """Whether any worker has found the same record key in more than one partition. The flag is reset when
        the processor (a ``log.process`` call) is started again.
        """

    def add(self, request: ReportWorkerRequest, client_id: str, now: float) -> None:
        """Record a worker's report."""
        report = request.report
        is_new = request.worker not in self.workers
        if not self.workers:
            self.started_at = now
            self._has_scattered_keys = False
        self._has_scattered_keys |= report.has_scattered_keys
        # Remove the worker's previous report, so that the new one goes to the end of ``workers``, which is
        # ordered by age.
        self.workers.pop(request.worker, None)
        self.setup = request.setup
        self.reported_at = now

        self._record_event_time(request, now)
        self._record_error(report, now)

        # ``skipped`` counts the records that were deleted before a worker could read them, and
        # ``skipped_stored`` those of them that are reported as a loss in the metadata.
        worker = (request.worker, client_id)
        has_ended = report.state in ENDED_STATES
        self._skipped.add(worker, report.skipped, has_ended, now)
        self._skipped_stored.add(worker, report.skipped_stored, has_ended, now)

        if report.state == FAILED:
            self._failed_at = now
        elif is_new:
            self._failed_at = -math.inf  # the failed worker was replaced
        if has_ended:
            self._end(report.state, now)
        else:
            self.workers[request.worker] = _Received(report, now, client_id)

    def _record_event_time(self, request: ReportWorkerRequest, now: float) -> None:
        """Record the watermarks and late records, which only a processor that uses event time reports."""
        if request.time is None:
            self._event_time_reports = None
        else:
            self._event_time_reports = self._event_time_reports or TimeReports()
            self._event_time_reports.add(request.worker, request.time, now)

    def _record_error(self, report: WorkerReport, now: float) -> None:
        """Keep the most recent error of any worker."""
        if report.error is not None and now - report.error_age_s >= self._error_at:
            self._latest_error_report = report
            self._error_at = now - report.error_age_s

    def expire(self, now: float) -> None:
        """Remove the workers that have gone silent."""
        while self.workers:
            name, oldest = next(iter(self.workers.items()))
            if now - oldest.at < REPORT_EXPIRY_S:
                return
            del self.workers[name]
            if oldest.at >= self._last_worker_end.at:
                self._end(LOST, oldest.at)

    def _end(self, state: str, at: float) -> None:
        if at - self._failed_at < _SHUTDOWN_S:
            state = FAILED
        self._last_worker_end = _Received(WorkerReport(state), at)

    def describe(self, now: float) -> ProcessorRow:
        """Describe the processor. Its state is that of the worker which is worst off."""
        workers = [
            WorkerRow(name, received.client_id, received.as_of(now))
            for name, received in sorted(self.workers.items())
        ]
        reports = [worker.report for worker in workers]

        # Start from the worst worker's report, or from how the last worker ended if none is running. Then
        # fill in the fields that describe the processor as a whole. A ``doubt`` is a warning about a probable
        # mistake in the user's program.
        summary = max(reports, key=_severity, default=self._last_worker_end.as_of(now))
        summary = replace(
            summary,
            has_scattered_keys=self._has_scattered_keys,
            doubt=next((report.doubt for report in reports if report.doubt), None),
            skipped=self._skipped.at(now),
            skipped_stored=self._skipped_stored.at(now),
            state_entries=min(sum(report.state_entries for report in reports), _COUNT_MAX),
            state_bytes=min(sum(report.state_bytes for report in reports), _COUNT_MAX),
        )
        summary = _with_rates(summary, reports)
        if summary.state == WORKING:
            # The processor has been working only since the last of its workers resumed or started.
            summary = replace(summary, for_s=min(report.for_s for report in reports))

        error_age_s = 0.0 if self._latest_error_report.error is None else now - self._error_at
        summary = replace(
            summary,
            error=self._latest_error_report.error,
            frames=self._latest_error_report.frames,
            error_age_s=error_age_s,
        )
        time = None if self._event_time_reports is None else self._event_time_reports.describe(now)
        return ProcessorRow(self.setup, summary, workers, time)


def _severity(report: WorkerReport) -> tuple[int, float]:
    """Rank a worker by how bad its state is, and then by how long it has been in that state."""
    return _SEVERITY.get(report.state, 0), report.for_s


def _with_rates(summary: WorkerReport, reports: list[WorkerReport]) -> WorkerReport:
    """Add the total rates and the mean timings of those workers that have measured them."""
    # ``busy`` and ``call_s`` are None until a worker has measured its rates and its calls.
    measured = [report for report in reports if report.busy is not None]
    if measured:
        summary = replace(
            summary,
            records_in_per_s=sum(report.records_in_per_s or 0.0 for report in measured),
            records_out_per_s=sum(report.records_out_per_s or 0.0 for report in measured),
            busy=fmean(report.busy or 0.0 for report in measured),
        )

    timed = [report for report in reports if report.call_s is not None]
    if timed:
        summary = replace(
            summary,
            call_s=fmean(report.call_s or 0.0 for report in timed),
            batch_size=fmean(report.batch_size or 0.0 for report in timed),
        )
    return summary


class WorkerReports:
    """The processors that have reported to one broker, by group."""

    def __init__(self) -> None:
        self._processors: dict[str, Processor] = {}
        self._worker_count = 0

    def add(self, request: ReportWorkerRequest, client_id: str, now: float) -> None:
        """Record a worker's report.

        Raises:
            ConfigError, InvalidTopic: The report is invalid.
            Busy: The broker already remembers too many running workers.
        """
        _check_report(request)
        processor = self.find(request.group_id, now)
        is_known = processor is not None and request.worker in processor.workers
        if not is_known and request.report.state not in ENDED_STATES:
            self._check_room_for_worker(processor, now)
        if processor is None:
            self._make_room_for_group(now)
            processor = self._processors[request.group_id] = Processor(request.setup, now)
        self._worker_count -= len(processor.workers)
        processor.add(request, client_id[:TEXT_CHARS_MAX], now)
        self._worker_count += len(processor.workers)

    def groups(self) -> Iterable[str]:
        """Return the groups whose processors are known."""
        return self._processors.keys()

    def find(self, group: str, now: float) -> Processor | None:
        """Return the group's processor, or None if none is known."""
        processor = self._processors.get(group)
        if processor is not None:
            self._worker_count -= len(processor.workers)
            processor.expire(now)
            self._worker_count += len(processor.workers)
        return processor

    def forget(self, group: str) -> None:
        """Forget the group's processor."""
        if (processor := self._processors.pop(group, None)) is not None:
            self._worker_count -= len(processor.workers)

    def _expire_all(self, now: float) -> None:
        for group in self._processors:
            self.find(group, now)

    def _check_room_for_worker(self, processor: Processor | None, now: float) -> None:
        if self._worker_count >= ALL_WORKERS_MAX:
            self._expire_all(now)
        if self._worker_count >= ALL_WORKERS_MAX or (processor and len(processor.workers) >= WORKERS_MAX):
            raise Busy(
                f"a broker keeps the reports of at most {WORKERS_MAX} workers of a group, and of "
                f"{ALL_WORKERS_MAX} workers in total"
            )

    def _make_room_for_group(self, now: float) -> None:
        if len(self._processors) < GROUPS_MAX:
            return
        self._expire_all(now)
        ended = [
            (processor.reported_at, group)
            for group, processor in self._processors.items()
            if not processor.workers
        ]
        if not ended:
            raise Busy(f"a broker keeps the reports of at most {GROUPS_MAX} running processors")
        _, first_to_end = min(ended)
        self.forget(first_to_end)


def _check_report(request: ReportWorkerRequest) -> None:
    """Raise ConfigError or InvalidTopic if a worker's report has a value that is malformed or too large. The
    broker keeps reports in memory, so their size has to be limited.
    """
    setup = request.setup
    report = request.report
    texts = request.group_id, request.worker, report.state, report.record, report.error, report.doubt
    if (longest := max(len(text or "") for text in (*texts, setup.function))) > TEXT_CHARS_MAX:
        raise ConfigError(
            f"a string in a worker's report must have at most {TEXT_CHARS_MAX} characters, got {longest}"
        )
    _check_stack_frames(report)
    _check_state_and_measurements(report)
    if request.time is not None:
        check_time_status(request.time)
    if len(setup.sources) > SOURCES_MAX:
        raise ConfigError(f"a report can name at most {SOURCES_MAX} topics, got {len(setup.sources)}")
    for name in (*setup.sources, *filter(None, [setup.dead_letters, setup.sink])):
        validate_topic_name(name)


def _check_stack_frames(report: WorkerReport) -> None:
    longest = max((max(len(file), len(function)) for file, _, function in report.frames), default=0)
    if len(report.frames) > FRAMES_MAX or longest > FRAME_CHARS_MAX:
        raise ConfigError(
            f"a report can have at most {FRAMES_MAX} frames with names of {FRAME_CHARS_MAX} characters, got "
            f"{len(report.frames)} frames with names of up to {longest}"
        )


def _check_state_and_measurements(report: WorkerReport) -> None:
    if not (report.state.isascii() and report.state.isidentifier()):
        raise ConfigError(f"a worker's state must be a single word, got {report.state!r}")
    for seconds in report.for_s, report.error_age_s:
        if not 0 <= seconds < 1e10:
            raise ConfigError(f"a duration in a worker's report must be from 0 to 1e10 s, got {seconds}")
    for rate in (
        report.records_in_per_s,
        report.records_out_per_s,
        report.busy,
        report.call_s,
        report.batch_size,
    ):
        if not 0 <= (rate or 0) < 1e15:
            raise ConfigError(f"a rate in a worker's report must be from 0 to 1e15, got {rate}")

    if (size := min(report.state_entries, report.state_bytes)) < 0:
        raise ConfigError(f"the size of a worker's state must not be negative, got {size}")
