"""Tells the brokers what a worker of ``log.process`` is doing, for ``describe_group``, health and metrics.

Reporting is a side activity. It runs in tasks of its own, and a report that fails is simply followed by the
next one. It never searches for a leader or closes a connection, so it cannot disturb the worker's requests.
"""

import asyncio
import logging
import re
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Final, Protocol

import msgspec
from msgspec.structs import replace

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.coordinators import GROUPS_TOPIC, coordinator
from raftlog.client.work.failure_streak import NeedsNewProcess
from raftlog.client.work.work import ProcessStats, Work
from raftlog.errors import PermissionDenied, ProcessingFailed, RaftlogError
from raftlog.model.time_status import TimeStatus
from raftlog.model.worker_status import (
    FAILED,
    FINISHED,
    FRAME_CHARS_MAX,
    REPORT_INTERVAL_S,
    SOURCES_MAX,
    STOPPED,
    TEXT_CHARS_MAX,
    Frames,
    ProcessorSetup,
    WorkerReport,
)
from raftlog.net.rpc_processors import ReportWorkerRequest
from raftlog.processing.calling.call_watch import CallTotals
from raftlog.processing.calling.regroup_functions import CopyRecord, Filtered
from raftlog.processing.engine.operator import Operator
from raftlog.processing.failures.failure_report import reason_of
from raftlog.util.units import format_quantity

log = logging.getLogger("raftlog.client")

_CHECK_INTERVAL_S: Final = 1.0
"""How often the reporter checks whether the worker's state has changed."""
_RATE_SAMPLES: Final = 20
"""Rates are averaged over this many checks, so that they cover several commits of a slow function."""
_TIMEOUT_S: Final = 30.0
_LAST_REPORT_TIMEOUT_S: Final = 1.0
"""The longest time by which the last report may delay the end of a worker."""
_DENIED_PAUSE_S: Final = 300.0
"""How long to send nothing to a broker that has denied a report, since each denial is audited."""


class ReportedWorker(Protocol):
    """What the reporter reads from a worker."""

    stats: ProcessStats

    def activity(self) -> WorkerReport: ...
    def time_status(self) -> TimeStatus | None: ...
    def busy_s(self) -> float: ...
    def call_totals(self) -> CallTotals: ...


@asynccontextmanager
async def reporting_status(
    cluster: ClusterClient,
    work: Work,
    function: object,
    worker: ReportedWorker,
    is_stopping: Callable[[], bool],
) -> AsyncIterator[None]:
    """Report the worker's activity while the block runs, and then report how the block has ended.

    Args:
        function: The ``fn`` of the worker's stage.
        is_stopping: Returns whether the worker was told to stop.
    """
    reporter = _Reporter(cluster, work, function, worker)
    try:
        yield
    except NeedsNewProcess:
        raise  # The processor has not ended, so its last report stands until the replacement sends one.
    except Exception as error:
        await reporter.report_end(FAILED, error)
        raise
    else:
        await reporter.report_end(STOPPED if is_stopping() else FINISHED)
    finally:
        reporter.close()  # after a cancellation, the brokers notice the silence


class _Reporter:
    """Sends one worker's reports to every broker that could become the coordinator of its group."""

    def __init__(self, cluster: ClusterClient, work: Work, function: object, worker: ReportedWorker) -> None:
        self._cluster = cluster
        self._work = work
        self._worker = worker
        self._samples: deque[tuple[float, ...]] = deque(maxlen=_RATE_SAMPLES)
        """The time, the records in and out, the busy seconds and the call totals, at the latest checks."""
        self._call_figures: dict[str, float] = {}
        """The duration and size of recent calls. They stay while no call ends, as one may take minutes."""

        is_queue = work.config.order != "partition"
        self._setup = ProcessorSetup(
            sources=work.source[:SOURCES_MAX],
            is_queue=is_queue,
            dead_letters=work.config.dead_letters,
            starts_at_earliest=is_queue or work.consumer_config().auto_offset_reset == "earliest",
            sink=work.sink,
            function=_wire_text(name_of_function(function)),
        )

        self._reports_in_flight: dict[int, asyncio.Task[None]] = {}
        """The latest report to each broker, which may still be in flight."""
        self._paused_until: dict[int, float] = {}
        self._task = cluster.spawn(self._run())

    def close(self) -> None:
        """Stop reporting."""
        for task in (self._task, *self._reports_in_flight.values()):
            task.cancel()

    async def report_end(self, state: str, error: Exception | None = None) -> None:
        """Stop the regular reports, and send a last one with the worker's final state and the error that
        ended it.
        """
        self.close()
        try:
            async with asyncio.timeout(_LAST_REPORT_TIMEOUT_S):
                report = self._final_report(state, error)
                brokers = await self._brokers()
                await asyncio.gather(*(self._send(broker_id, report) for broker_id in brokers))
        except (RaftlogError, TimeoutError) as failure:
            log.debug("group %s: a worker cannot report its end: %r", self._work.group, failure)
        except Exception:  # a bug in reporting must not change the outcome of the worker
            log.exception("group %s: a worker cannot report its end", self._work.group)

    def _final_report(self, state: str, error: Exception | None) -> WorkerReport:
        """Build the report of a worker that has ended, with the error that ended it or else its last one."""
        last = self._current_report()
        if error is None:
            report = WorkerReport(state, error=last.error, error_age_s=last.error_age_s, frames=last.frames)
        else:
            message, frames = reason_of(error)
            if isinstance(error, ProcessingFailed):
                # This error has only raftlog's frames. The function's last error has caused it.
                frames = last.frames
            else:
                frames = _wire_frames(frames)
            report = WorkerReport(state, error=_wire_text(message), frames=frames)

        return replace(
            report,
            skipped=last.skipped,
            skipped_stored=last.skipped_stored,
            has_scattered_keys=last.has_scattered_keys,
        )

    async def _run(self) -> None:
        """Send a report whenever the worker's state changes, and otherwise at regular intervals."""
        clock = asyncio.get_running_loop().time
        sent_state = None
        next_report_at = clock()

        while True:
            try:
                brokers = await self._brokers()
                report = self._current_report()
                if report.state != sent_state or clock() >= next_report_at:
                    sent_state = report.state
                    next_report_at = clock() + REPORT_INTERVAL_S
                    for broker_id in brokers:
                        # A broker that has not responded to the previous report does not get another one yet.
                        if (
                            broker_id not in self._reports_in_flight
                            or self._reports_in_flight[broker_id].done()
                        ):
                            self._reports_in_flight[broker_id] = self._cluster.spawn(
                                self._send(broker_id, report)
                            )
            except RaftlogError as error:
                log.debug("group %s: a worker cannot report its status: %s", self._work.group, error)
                pause_s = _DENIED_PAUSE_S if isinstance(error, PermissionDenied) else 0
                await asyncio.sleep(pause_s)
            except Exception:  # a bug in reporting must not stop the worker
                log.exception("group %s: a worker has stopped reporting its status", self._work.group)
                return
            await asyncio.sleep(_CHECK_INTERVAL_S)

    async def _brokers(self) -> list[int]:
        view = await coordinator(self._cluster, GROUPS_TOPIC, self._work.group, timeout=_TIMEOUT_S)
        return list(view.replicas)

    def _current_report(self) -> WorkerReport:
        activity = self._worker.activity()
        return replace(
            activity,
            **self._measure_rates(),
            for_s=max(activity.for_s, 0.0),
            record=_wire_text(activity.record),
            error=_wire_text(activity.error),
            error_age_s=max(activity.error_age_s, 0.0),
            doubt=_wire_text(activity.doubt),
            skip_argument=_wire_text(activity.skip_argument),
            frames=_wire_frames(activity.frames),
        )

    def _measure_rates(self) -> dict[str, float]:
        """Return the recent rates, and the duration and size of calls, or nothing at the start."""
        stats = self._worker.stats
        now = asyncio.get_running_loop().time()
        totals = msgspec.structs.astuple(self._worker.call_totals())
        latest = (stats.records_in, stats.records_out, self._worker.busy_s(), *totals)
        self._samples.append((now, *latest))

        since, *earliest = self._samples[0]
        if now - since < _CHECK_INTERVAL_S:
            return {}

        # All six values are running totals, so the change since the oldest sample gives their rates.
        rates = [max(last - first, 0) / (now - since) for first, last in zip(earliest, latest, strict=True)]
        records_in, records_out, busy, calls, records, seconds = rates
        # While no call ends, keep the previous figures, because one call may take minutes.
        if calls:
            self._call_figures = {"call_s": seconds / calls, "batch_size": records / calls}
        return {
            "records_in_per_s": records_in,
            "records_out_per_s": records_out,
            "busy": min(busy, 1.0),
        } | self._call_figures

    async def _send(self, broker_id: int, report: WorkerReport) -> None:
        """Send a report to one broker, and ignore any failure.

        A broker that has denied a report gets none for a while, because each denial is audited.
        """
        clock = asyncio.get_running_loop().time
        work = self._work
        if clock() < self._paused_until.get(broker_id, 0.0):
            return

        request = ReportWorkerRequest(
            work.group, work.name[-TEXT_CHARS_MAX:], self._setup, report, self._worker.time_status()
        )

        with suppress(RaftlogError):  # the next report follows within seconds
            connection = await self._cluster.connections.to(broker_id)
            try:
                await connection.call(request, timeout=REPORT_INTERVAL_S)
            except PermissionDenied:
                self._paused_until[broker_id] = clock() + _DENIED_PAUSE_S


def name_of_function(function: Any) -> str:
    """Describe the ``fn`` of a stage in a few words. Its arguments are left out, as they may be secret."""
    if isinstance(function, Filtered):
        return name_of_function(function._function)
    if isinstance(function, partial):
        return name_of_function(function.func)
    if isinstance(function, CopyRecord):
        return function.name
    if isinstance(function, Operator):
        # The identity of a window may begin with a long list of aggregates, and has times such as "60000ms".
        kind = function.identity.rpartition(" of ")[2]
        return re.sub(r"(\d+)ms", lambda span: format_quantity("ms", int(span[1])), kind)
    return str(getattr(function, "__name__", type(function).__name__))


def _wire_frames(frames: Frames) -> Frames:
    """Shorten the names in frames to what a report may hold. The end of a path says most, so it is kept."""

    def shortened(name: str) -> str:
        return name.encode(errors="backslashreplace").decode()[-FRAME_CHARS_MAX:]

    # Python has no line number for some instructions.
    return tuple((shortened(file), line or 0, shortened(function)) for file, line, function in frames)


def _wire_text(text: str | None) -> str | None:
    """Shorten a string to what a report may hold, and escape characters that UTF-8 cannot encode."""
    if text is None:
        return None
    return text[:TEXT_CHARS_MAX].encode(errors="backslashreplace").decode()[:TEXT_CHARS_MAX]
