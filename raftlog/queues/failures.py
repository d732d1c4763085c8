"""Applies the rule for failed calls (``client/work/failure_rule.py``) to the tasks of one queue handle.

A queue holds no failed task. The task returns to its leader with a delay, and the leader counts its attempts.
The worker only remembers for how long all its calls have failed.
"""

import logging
import math
import threading
from collections.abc import Callable
from traceback import walk_tb
from typing import Final, NamedTuple

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.work.dead_letters import format_error
from raftlog.client.work.failure_rule import FailureRule, is_attempt, kind_of
from raftlog.client.work.failure_streak import (
    EXHAUSTED_FAILURES_MAX,
    DeadLetterLimit,
    FailureStreak,
    StreakHistory,
)
from raftlog.client.work.gate import GatedLoop
from raftlog.client.work.runner import retry_signal
from raftlog.config import QueueConfig
from raftlog.errors import ProcessingFailed, RaftlogError
from raftlog.model.schedule import NAME_HEADER
from raftlog.model.worker_status import TEXT_CHARS_MAX
from raftlog.net.rpc_queues import TaskFailure
from raftlog.queues.task import Task
from raftlog.util.backoff import FIRST_TASK_DELAY_S, backoff_s
from raftlog.util.visible import redact_secrets, warn_with_traceback

log = logging.getLogger("raftlog.client")

_TRACEBACK_INTERVAL_S: Final = 60.0
"""An exception is logged with its traceback if none from the same lines of code was logged in this interval.
Repetitions get a single line.
"""
_QUIET_S: Final = 300.0
"""A worker no longer reports that its calls are failing once it has had no failure for this long."""


class Retry(NamedTuple):
    """How a failed task returns to its queue."""

    delay_s: float
    is_counted: bool
    failure: TaskFailure
    """What the leader shows about the task until it ends."""


class _Overdue(NamedTuple):
    """The failure that ends a run with ``until``."""

    task: Task | None
    error: BaseException
    failing_s: float


class WorkerFailures:
    """Decides what becomes of the failed tasks of one queue handle. Thread-safe.

    Args:
        config: returns the present settings, which another worker may change.
    """

    def __init__(self, cluster: ClusterClient, topic: str, config: Callable[[], QueueConfig]) -> None:
        self.needs_success_reports = True
        """False while nothing is failing. Successes then need not be reported, which keeps them cheap."""
        self.error: RaftlogError | None = None
        """The error that each request for tasks raises, for example once ``failures_max`` is reached."""
        self.has_end = False
        """Whether a call of ``work`` with ``until`` is running."""
        self.is_replaceable = False
        """Whether a call of ``work`` is running that can get a new object or process."""
        self.gets_new_process = False
        """Whether something restarts the process if ``work`` raises NeedsNewProcess."""
        self.gated: GatedLoop | None = None
        """While ``work`` runs in a deployed program, the loop through which it reports its failures."""
        self.is_broken = False
        """Whether the worker must be replaced before it starts another task."""
        self.backs_off = True
        """Whether the worker pauses while all its calls fail. Serve's adapter follows Ray's rules instead."""
        self.on_changed: Callable[[], None] = lambda: None
        """Called on any thread when :attr:`error` or :attr:`paused_until` has changed."""

        self._topic = topic
        self._config = config
        self._clock_s = cluster.runtime.clock_s
        self._random = cluster.runtime.random
        self._lock = threading.Lock()
        self._streak = FailureStreak(self._random, has_retries=False)
        self._limit = DeadLetterLimit(config(), EXHAUSTED_FAILURES_MAX)
        self._overdue: _Overdue | None = None
        self._last_failed_at = -math.inf
        self._logged_tracebacks: set[object] = set()
        self._tracebacks_expire_at = 0.0

    @property
    def rule(self) -> FailureRule:
        """The rule that the present settings make."""
        config = self._config()
        return FailureRule(
            dead_letter_on=config.dead_letter_on,
            retries=config.retries,
            retry_delay=config.retry_delay,
            first_delay_s=FIRST_TASK_DELAY_S,
        )

    @property
    def paused_until(self) -> float:
        """The time before which the worker starts no task, because all its calls are failing."""
        return self._streak.new_calls_at if self.backs_off else 0.0

    def failing_ms(self) -> int:
        """Return for how long all calls of this worker have failed, or 0. ``raftlog health`` reports it."""
        began_at = self._streak.began_at
        if began_at is None or self._clock_s() > self._last_failed_at + _QUIET_S:
            return 0
        # The time after the latest failure does not count, because the worker may have had nothing to do.
        return int(1000 * max(self._last_failed_at - began_at, 0))

    # -- outcomes --------------------------------------------------------------------------------------------

    def note_success(self) -> None:
        """Note that the worker has completed a task."""
        with self._lock:
            was_paused = self.paused_until > 0
            self._streak.note_success()
            self._limit.reset()
            self._overdue = None
            self.is_broken = self.needs_success_reports = False
        if was_paused:
            self.on_changed()

    def decide(self, task: Task, error: BaseException) -> Retry | None:
        """Log a task's failure, and return how the task is retried, or None if it becomes a dead letter."""
        rule = self.rule
        attempts = task.failed + 1
        if rule.gives_up(error, attempts):
            self._log_dead_letter(task, error, is_named=rule.names(error))
            self.count_dead_letter(task, error, is_named=rule.names(error))
            return None

        skip_argument = rule.skip_argument(error)
        self._log_retry(task, error, skip_argument)
        delay_s = self._note_failure(task, error, rule.requested_delay_s(error, attempts))
        return Retry(delay_s, is_attempt(error), _describe(task, error, skip_argument))

    def decide_on_request(self, task: Task, error: RaftlogError, delay_s: float | None) -> Retry | None:
        """Decide like :meth:`decide` on a task that has failed without an exception, as by ``task.retry``."""
        rule = self.rule
        if rule.retries is not None and task.failed >= rule.retries:
            self.count_dead_letter(task, error, is_named=False)
            return None

        requested_s = rule.requested_delay_s(error, task.failed + 1) if delay_s is None else delay_s
        skip_argument = f"retries={task.failed}"
        return Retry(
            self._note_failure(task, error, requested_s), True, _describe(task, error, skip_argument)
        )

    def note_timed_out(self, task: Task, error: BaseException) -> None:
        """Note a failure that the leader has counted, and has reported with the task's next delivery."""
        log.warning(
            "the previous attempt of %r has exceeded time_limit. If the task is bad, pass %s to skip it",
            task,
            self.rule.skip_argument(error),
        )
        self._note_failure(task, error, None)

    def delay_s(self, attempts: int) -> float:
        """Return the delay after a failure that has no exception, and says nothing about the worker."""
        return self.rule.delay_s(RaftlogError(""), attempts, self._random)

    def _note_failure(self, task: Task, error: BaseException, requested_s: float | None) -> float:
        """Add a failure to the worker's streak, and return the delay of its task."""
        streak = self._streak
        with self._lock:
            now = self._clock_s()
            # Other workers may have repeated the earlier tasks, so a late failure of a new task starts over.
            if not task.failed:
                streak.note_rest(self._last_failed_at if requested_s is None else now)
            streak.has_retries = self._config().retries is not None
            streak.note_failure(
                error, now, is_new=not task.failed, was_delay_requested=requested_s is not None
            )
            self._last_failed_at = now
            self.needs_success_reports = True
            self._check_overdue(task, error, now)
            was_broken = self.is_broken
            self.is_broken = self.is_replaceable and now >= streak.replace_at

            delay_s = requested_s
            if delay_s is None:
                # A random delay ends at the next limit, so that the call which decides is made on time.
                limits = [streak.give_up_at if self.has_end else math.inf]
                limits.append(streak.replace_at if self.is_replaceable else math.inf)
                random_s = backoff_s(task.failed + 1, FIRST_TASK_DELAY_S, self._random)
                delay_s = min([random_s, *(limit - now for limit in limits if limit > now)])
                if self.is_broken and not was_broken:
                    delay_s = min(delay_s, FIRST_TASK_DELAY_S)
        self._tell_deployment(task, error, is_dead=False, delay_s=delay_s)
        if self.paused_until > now:
            self.on_changed()
        return delay_s

    def _tell_deployment(
        self, task: Task, error: BaseException, *, is_dead: bool, delay_s: float = 0.0
    ) -> None:
        if (gated := self.gated) is not None:
            call_id = task.partition, self._topic, task.offset
            gated.failures.note(call_id, kind_of(error), is_dead=is_dead, delay_s=delay_s)

    def _check_overdue(self, task: Task | None, error: BaseException, now: float) -> None:
        if self.has_end and now >= self._streak.give_up_at:
            self._overdue = _Overdue(task, error, now - (self._streak.began_at or now))

    def note_failed_constructor(self, error: BaseException) -> None:
        """Note that the broken worker's class could not be constructed again."""
        with self._lock:
            self._check_overdue(None, error, self._clock_s())

    def count_dead_letter(self, task: Task, error: BaseException, *, is_named: bool) -> None:
        """Count a dead letter that ``dead_letter_on`` or ``retries`` has made, for ``failures_max``."""
        self._tell_deployment(task, error, is_dead=True)
        with self._lock:
            self._streak.note_dead_letter(self._clock_s())
            self._overdue = None
            self.needs_success_reports = True
            if self._limit.count_dead_letter(is_named=is_named) and self.error is None:
                self.error = self._stop_error(
                    task,
                    error,
                    f"after {self._limit.count} consecutive tasks became dead letters",
                    hint="fix the cause, start the worker again and retry the dead letters, or raise "
                    "failures_max if all of these tasks are bad",
                )
        self.on_changed()

    # -- a call of work --------------------------------------------------------------------------------------

    def begin_work(self, *, has_end: bool, is_replaceable: bool) -> None:
        """Note that a call of ``work`` begins. It is not held to the failures of an earlier one."""
        with self._lock:
            self.has_end = has_end
            self.is_replaceable = is_replaceable
            self.error = None
            self._limit.reset()

    def end_work(self) -> None:
        """Note that a call of ``work`` has ended."""
        with self._lock:
            self.has_end = self.is_replaceable = self.is_broken = False
            self._overdue = None
            self._streak = FailureStreak(self._random, has_retries=False)
            self.needs_success_reports = True
        self.on_changed()

    def note_replaced(self) -> None:
        """Note that the next task goes to a new object or process."""
        with self._lock:
            self.is_broken = False
            self._streak.note_replaced()

    def history(self) -> StreakHistory:
        """Return what a replacement in another process passes to :meth:`resume`."""
        with self._lock:
            return self._streak.history(self._clock_s())

    def resume(self, history: StreakHistory) -> None:
        """Continue with the clocks of the worker that this one replaces."""
        with self._lock:
            self._last_failed_at = self._clock_s()
            self._streak.resume(history, self._last_failed_at)

    def raise_if_overdue(self, longest_running_s: float) -> None:
        """Raise ProcessingFailed if the calls of a run with ``until`` have only failed for too long.

        A slow task may still succeed, so the run waits for the tasks that began before its limit.
        """
        overdue = self._overdue
        if overdue is None or self._clock_s() - longest_running_s < self._streak.give_up_at:
            return
        hint = "the failed tasks stay in the queue: fix the cause and start the worker again"
        if overdue.task is not None and (argument := self.rule.skip_argument(overdue.error)) is not None:
            hint += f", or pass {argument} if they are bad"
        why = f"because all its calls have failed for {overdue.failing_s:.0f} s"
        raise self._stop_error(overdue.task, overdue.error, why, hint=hint)

    def _stop_error(
        self, task: Task | None, cause: BaseException, why: str, *, hint: str
    ) -> ProcessingFailed:
        failed = "the constructor" if task is None else repr(task)
        error = ProcessingFailed(
            f"the worker of queue {self._topic!r} has stopped {why}. The last failure was that of {failed}: "
            + format_error(cause),
            hint=hint,
            topic=self._topic,
            partition=None if task is None else task.partition,
            offset=None if task is None else task.offset,
        )
        error.__cause__ = cause
        return error

    # -- the log ---------------------------------------------------------------------------------------------

    def _log_dead_letter(self, task: Task, error: BaseException, *, is_named: bool) -> None:
        message = f"{task!r} failed, and becomes a dead letter: {format_error(error)}"
        if self._is_new_traceback(error) or not is_named:
            warn_with_traceback(log, message, error)
        else:
            log.warning("%s", message)

    def _log_retry(self, task: Task, error: BaseException, skip_argument: str | None) -> None:
        if retry_signal(error) is not None:
            log.info("%r is postponed: %s", task, redact_secrets(str(error)))
        elif not self._is_new_traceback(error):
            log.warning("%r failed: %s", task, format_error(error))
        else:
            retries = self._config().retries
            limit = "until it succeeds" if retries is None else f"as retries={retries} allows"
            advice = "" if skip_argument is None else f" If it is bad, pass {skip_argument} to skip it."
            message = f"{task!r} failed, and is retried {limit}.{advice} The error: {format_error(error)}"
            warn_with_traceback(log, message, error)

    def _is_new_traceback(self, error: BaseException) -> bool:
        now = self._clock_s()
        if now >= self._tracebacks_expire_at:
            self._logged_tracebacks = set()
            self._tracebacks_expire_at = now + _TRACEBACK_INTERVAL_S
        origin = type(error), *((frame.f_code, line) for frame, line in walk_tb(error.__traceback__))
        is_new = origin not in self._logged_tracebacks
        self._logged_tracebacks.add(origin)
        return is_new


def _describe(task: Task, error: BaseException, skip_argument: str | None) -> TaskFailure:
    schedule = next((value for name, value in task.headers if name == NAME_HEADER), None)
    return TaskFailure(
        task.offset,
        format_error(error)[:TEXT_CHARS_MAX],
        skip_argument and skip_argument[:TEXT_CHARS_MAX],
        schedule.decode(errors="replace")[:TEXT_CHARS_MAX] if schedule else None,
    )
