"""Decides which failures in ``queue.work`` use up no attempt, and how fast a failing worker takes tasks.

A worker is *stalled* once more than five new tasks have failed since its last success, either because of
the network or because it has never completed a task. A stalled worker takes new tasks slowly. Two kinds of
failure are *excused*, which means that the task is released with a delay, and the attempt is not counted:

- a refused call, for three minutes (:class:`~raftlog.client.work.patience.RefusalGrace`), which start again
  whenever a task succeeds that has been refused for over a minute. Failed connections and rejections (429 and
  503) have separate clocks and suspensions. Otherwise throttled tasks would keep the task of a dead host
  waiting for ever, and one dead host would end the protection of throttled tasks;
- during the first ten minutes of a stall, a refused call, and any failure of code that has never worked.

Unlike ``log.process``, a queue holds no failed task, so the judge knows only what this worker has seen.
"""

from __future__ import annotations

import logging
import math
import threading
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import Final

from raftlog.client.work.dead_letters import format_error
from raftlog.client.work.network_errors import Refusal, is_network_failure, refusal_delay_s, refusal_of
from raftlog.client.work.outage_advice import OutageAdvice
from raftlog.client.work.patience import (
    LONE_RECORDS_MAX,
    NETWORK_WAIT_S,
    OWN_HOSTS_ADVICE,
    RECONNECT_ADVICE,
    RefusalGrace,
)
from raftlog.errors import ProcessingFailed
from raftlog.queues.task import Task

log = logging.getLogger("raftlog.client")

STALL_S: Final = 600.0
"""A stalled worker counts failures again after this long, so that a program which waits for them ends."""
DELAY_MAX_S: Final = 30.0
"""The longest delay of an excused task, unless ``Retry-After`` or ``retry_delay`` asks for more."""
PACE_MAX_S: Final = 2.0
"""The longest interval between the new tasks that a stalled worker takes."""
BROKEN_S: Final = 10.0
"""A call with ``until`` gives up after this long on code that has never worked, unless the network fails."""
_PACE_MIN_S: Final = 0.1
_PACE_GROWTH: Final = 0.02
"""The share of a stall's duration that is added to the interval. The worker tries about 50 tasks in the first
ten seconds, which gets it past a short run of bad ones.
"""
_LONG_WAIT_S: Final = 60.0
"""If a task succeeds after it has been refused for this long, a backlog is probably passing through a rate
limit. The tasks that are still waiting for their turn must then not be taken for those of dead hosts.
"""
_REMEMBERED_S: Final = 3600.0
"""A failed task is forgotten after this long, because another worker has probably finished it."""
_QUIET_S: Final = 300.0
"""A worker no longer reports that its calls are failing once it has had no failure for this long."""
_ADVICE_AFTER_S: Final = 10.0
"""A worker logs what it is waiting for once a task has been refused, or a stall has lasted, for this long."""
_ADVICE_INTERVAL_S: Final = 600.0


@dataclass(slots=True)
class _FailingTask:
    """A task that has failed in this worker, and has not succeeded here since."""

    first_failed_at: float
    kind: Refusal
    """The clock of its latest failure. Every failure that is not a rejection uses that of connections."""
    first_failed_at_by_kind: dict[Refusal, float] = field(default_factory=dict)
    """The time of its first failure on each clock."""


class TaskJudge:
    """Follows the outcomes of the tasks of one ``queue.work`` call. Thread-safe.

    Args:
        topic: the queue's topic.
        clock_s: returns the monotonic time.
        random: the source of backoff jitter.
        is_counting: returns whether the user has asked for every failure to be counted.
    """

    def __init__(
        self, topic: str, clock_s: Callable[[], float], random: Random, is_counting: Callable[[], bool]
    ) -> None:
        self.needs_success_reports = True
        """False while nothing is failing. Successes then need not be reported, which keeps them cheap."""
        # The worker is *stalled* while it takes tasks slowly, because many have failed in a row. This is when
        # that began, or None.
        self.stalled_at: float | None = None
        self.error: ProcessingFailed | None = None
        """The error with which the worker must stop."""

        self._topic = topic
        self._clock_s = clock_s
        self._random = random
        self._counts_every_failure = is_counting
        self._lock = threading.Lock()
        # A call is *refused* if a service has rejected it, or no connection could be made. Each kind of
        # refusal has a grace period, during which it uses up no attempt.
        self._grace_periods = {kind: RefusalGrace(f"queue {topic}", kind.value) for kind in Refusal}
        self._advice = OutageAdvice(f"queue {topic}")

        self._has_succeeded = False
        self._failing: OrderedDict[tuple[int, int], _FailingTask] = OrderedDict()
        """The failing tasks by partition and offset, in the order of their first failures."""
        self._failing_since: float | None = None
        """The time of the first failed call since the last success, whether or not it was excused."""
        self._last_failed_at = -math.inf
        self._new_failures_since_success = 0
        """The number of tasks that have failed for the first time since the last success."""
        self._highest_done_offsets: dict[tuple[int, int], int] = {}
        """The highest offset of a completed task, for each partition and priority."""

        # This is when a task last succeeded after being refused for long, which restarts the grace period.
        self._long_wait_ended_at = dict.fromkeys(Refusal, -math.inf)
        self._unwritable_results = 0
        self._owed_pauses = 0
        """The number of new tasks that have failed in this stall, and for which no thread has paused yet."""
        self._next_start_at = -math.inf
        self._has_advised = False
        self._explained_wait_at = -math.inf
        self._last_failure: tuple[str, bool] = "", False
        """The latest error, and whether it was a failure of the network."""

    def failing_ms(self) -> int:
        """Return for how long all calls of this worker have failed, or 0. ``raftlog health`` reports it."""
        since = self._failing_since
        last_failed_at = self._last_failed_at
        if since is None or self._clock_s() > last_failed_at + _QUIET_S:
            return 0
        # The time after the latest failure does not count, because the worker may have had nothing to do.
        return int(1000 * (last_failed_at - since))

    def note_success(self, task: Task) -> None:
        """Note that the worker has completed a task.

        A success ends a *stall*, in which the worker takes tasks slowly because many have failed in a row. It
        may also affect a *grace period*, the time for which a task may be refused by a service without using
        up attempts.
        """
        key = task.partition, task.offset
        partition_and_priority = task.partition, task.priority
        with self._lock:
            now = self._clock_s()
            # Log the end of a stall only if it was a long one.
            if self.stalled_at is not None and now - self.stalled_at >= DELAY_MAX_S:
                log.warning("queue %s: a task has succeeded, so the worker continues as usual", self._topic)
            self._has_succeeded = True
            self.stalled_at = None
            self._new_failures_since_success = 0
            self._owed_pauses = 0
            self._failing_since = None
            self._highest_done_offsets[partition_and_priority] = max(
                task.offset, self._highest_done_offsets.get(partition_and_priority, -1)
            )

            failing = self._failing.pop(key, None)
            # The task has succeeded after being refused for long, so a backlog is probably passing through a
            # rate limit. That restarts the grace period of the tasks that are still waiting.
            if failing is not None and now - failing.first_failed_at_by_kind[failing.kind] >= _LONG_WAIT_S:
                self._long_wait_ended_at[failing.kind] = now
            # A task that is still refused at the end of its grace period (``outlasted_by``) suggests a dead
            # host, and suspends the grace period for all tasks. If that task has now succeeded, it had only
            # met a long outage, so lift the suspension.
            for grace in self._grace_periods.values():
                if key == grace.outlasted_by:
                    grace.resume()

            self._forget_old_failures(now)
            self.needs_success_reports = bool(self._failing)

    def _forget_old_failures(self, now: float) -> None:
        while self._failing:
            oldest = next(iter(self._failing.values()))
            if now - oldest.first_failed_at <= _REMEMBERED_S:
                return
            self._failing.popitem(last=False)

    def excuse(self, task: Task, error: BaseException, retry_delay_s: float) -> float | None:
        """Note that a task has failed. Return the delay with which to release it if the failure is excused,
        and None if the attempt counts.

        A call is *refused* if a service has rejected it, as with HTTP 429, or if no connection could be made.
        The worker is *stalled* if many tasks have failed in a row. A failure is excused in two cases: during
        the first STALL_S of a stall, if it is a refusal or the code has never worked; and during a task's
        grace period of NETWORK_WAIT_S, if it is a refusal. The delay grows with the time waited so far, but
        does not extend past the end of the excuse.
        """
        self._note_failed_call()
        is_network = is_network_failure(error)
        # Nothing is excused if the user has asked for every failure to count. Once the code has worked, only
        # failures of the network can be.
        if self._counts_every_failure() or (self._has_succeeded and not is_network):
            return None

        key = task.partition, task.offset
        retry_after_s = refusal_delay_s(error)
        is_refused = retry_after_s is not None
        # Rejections and failed connections are timed separately, so that throttled tasks and dead hosts do
        # not affect each other's grace periods. All other failures are timed with the failed connections.
        kind = refusal_of(error) or Refusal.NO_CONNECTION
        with self._lock:
            now = self._clock_s()
            task_failing_since = self._note_failure(task, error, kind, now)
            self._last_failure = format_error(error), is_network
            # The grace period begins with this task's first failure of this kind. It begins again whenever
            # another task succeeds after a long wait, because a backlog is then probably passing through a
            # rate limit.
            grace_since = max(task_failing_since, self._long_wait_ended_at[kind])
            stalled_at = -math.inf if self.stalled_at is None else self.stalled_at
            if is_network:
                self._explain_stall(now)

            if now < stalled_at + STALL_S and (is_refused or not self._has_succeeded):
                waited_s = now - min(task_failing_since, stalled_at)
                excuse_ends_at = stalled_at + STALL_S
            elif is_refused and self._grace_periods[kind].covers(key, repr(task), grace_since, now):
                waited_s = now - task_failing_since
                excuse_ends_at = grace_since + NETWORK_WAIT_S
                self._explain_wait(waited_s, now)
            else:
                return None

        return min(self._delay_s(waited_s, retry_after_s, retry_delay_s), excuse_ends_at - now)

    def _explain_stall(self, now: float) -> None:
        """If the worker is stalled, tell the user that it is waiting for the network. Call with the lock
        held.
        """
        if self.stalled_at is not None:
            stalled_s = now - self.stalled_at
            self._explain_wait(stalled_s, now)
            self._advise_to_reconnect(stalled_s)

    def _delay_s(self, waited_s: float, retry_after_s: float | None, retry_delay_s: float) -> float:
        """Return the delay of an excused task, which grows with the time for which it has been failing."""
        # Without the jitter, the tasks of a backlog would all return at once, and few would get past a rate
        # limit.
        backoff_s = min(waited_s, DELAY_MAX_S) * self._random.uniform(0.3, 1.0)
        return max(retry_after_s or 0.0, retry_delay_s, _PACE_MIN_S, backoff_s)

    def _note_failed_call(self) -> None:
        with self._lock:
            now = self._clock_s()
            has_been_quiet = now > self._last_failed_at + _QUIET_S
            if self._failing_since is None or has_been_quiet:
                self._failing_since = now
            self._last_failed_at = now
            self.needs_success_reports = True

    def _note_failure(self, task: Task, error: BaseException, kind: Refusal, now: float) -> float:
        """Record a failure, and return the time at which this worker first saw the task fail in this way."""
        key = (task.partition, task.offset)
        self.needs_success_reports = True
        self._forget_old_failures(now)

        is_new = key not in self._failing
        # After more than a few new failures in a row, the worker is *stalled*, and pauses once for each
        # further one.
        if is_new and self.stalled_at is None:
            self._new_failures_since_success += 1
            if self._new_failures_since_success > LONE_RECORDS_MAX:
                self.stalled_at = now
                self._next_start_at = now
                self._has_advised = False
                self._warn_if_never_worked(error)

        # Only a task that fails on its first delivery earns a pause. Retries are delivered before new tasks,
        # so pausing for those of a few hundred dead hosts would keep the worker from ever reaching a task
        # that succeeds. ``is_new`` excludes this worker's own retries. ``is_ahead`` excludes tasks that
        # precede a completed one, which have probably failed in another worker.
        is_ahead = task.offset > self._highest_done_offsets.get((task.partition, task.priority), -1)
        if self.stalled_at is not None and is_ahead and is_new:
            # Network failures slow the worker down for the whole stall. Other failures do so only during its
            # first STALL_S, after which they count as attempts again.
            if is_network_failure(error) or now < self.stalled_at + STALL_S:
                self._owed_pauses += 1

        failing = self._failing.setdefault(key, _FailingTask(now, kind))
        failing.kind = kind
        return failing.first_failed_at_by_kind.setdefault(kind, now)

    def _warn_if_never_worked(self, error: BaseException) -> None:
        if not self._has_succeeded:
            log.warning(
                "queue %s: more than %d tasks have failed and none has succeeded, so the code may be broken "
                "or its service down. For up to %.0f minutes, failed tasks are released without counting the "
                "attempt. If the tasks themselves are bad, pass retries=3. The last error: %s",
                self._topic,
                LONE_RECORDS_MAX,
                STALL_S / 60,
                format_error(error),
            )

    def _explain_wait(self, waited_s: float, now: float) -> None:
        if waited_s >= _ADVICE_AFTER_S and now >= self._explained_wait_at + _ADVICE_INTERVAL_S:
            self._explained_wait_at = now
            last_error, _ = self._last_failure
            log.warning(
                "queue %s: the worker is waiting for a service that has been failing for %.0f s. %s "
                "The last error: %s",
                self._topic,
                waited_s,
                OWN_HOSTS_ADVICE,
                last_error,
            )

    def _advise_to_reconnect(self, seconds: float) -> None:
        if seconds >= NETWORK_WAIT_S and not self._has_advised:
            self._has_advised = True
            log.warning(
                "queue %s: tasks have failed because of the network for %.0f s, and none has succeeded. %s",
                self._topic,
                seconds,
                RECONNECT_ADVICE,
            )

    def note_dead_letter(self, error: BaseException) -> None:
        """Note that a task becomes a dead letter, because its last attempt has raised this exception."""
        with self._lock:
            self._advice.note_dead_letter(error, is_counting=self._counts_every_failure())

    def note_unwritable_result(self, task: Task, error: BaseException) -> None:
        """Note that a task becomes a dead letter because its result cannot be written."""
        with self._lock:
            # A worker stops if several results cannot be written and no task has succeeded. That rule no
            # longer applies after a success, or if the user has asked for every failure to count.
            if self._has_succeeded or self._counts_every_failure():
                return

            self._unwritable_results += 1
            if self._unwritable_results > LONE_RECORDS_MAX and self.error is None:
                self.error = ProcessingFailed(
                    f"the worker of queue {self._topic!r} has stopped, because the results of "
                    f"{self._unwritable_results} tasks could not be written, and no task has succeeded: "
                    + format_error(error),
                    hint="return a value that can be written, or pass a result_serde, and start the worker "
                    "again. Those tasks are dead letters, and retrying them repeats their work",
                    topic=task.topic,
                    partition=task.partition,
                    offset=task.offset,
                )
                self.error.__cause__ = error

    def raise_if_stalled(self, longest_running_s: float) -> None:
        """Raise ProcessingFailed if a call with ``until`` has been stalled for too long.

        A slow task may still succeed, so only the time before the start of the oldest running task counts.

        At the end of a crawl, a worker gets the tasks for dead hosts that other workers have released. They
        look exactly like postponed tasks that meet an outage, so the worker raises and keeps them too.
        """
        stalled_at = self.stalled_at
        error, is_network = self._last_failure
        patience_s = NETWORK_WAIT_S if is_network else BROKEN_S
        if stalled_at is not None and self._clock_s() - longest_running_s >= stalled_at + patience_s:
            raise ProcessingFailed(
                f"the worker of queue {self._topic!r} has stopped, because more than {LONE_RECORDS_MAX} "
                f"tasks have failed and none has succeeded for {patience_s:.0f} s: {error}",
                hint="fix the function or its service, and start the worker again. If the remaining tasks "
                "are bad or name dead hosts, as at the end of a crawl, pass retries=3, so that they become "
                "dead letters",
            )

    def pause_s(self) -> float:
        """Return how long the calling thread must wait before it takes its next task.

        Raises:
            ProcessingFailed: the worker must stop.
        """
        if self.error is not None:
            raise self.error
        # This method runs after each task, so it avoids the lock unless a pause is likely.
        if not self._owed_pauses:
            return 0.0

        with self._lock:
            if self.stalled_at is None or not self._owed_pauses:
                return 0.0
            now = self._clock_s()
            self._owed_pauses -= 1
            # Each thread reserves the next free turn, so that the pace does not depend on their number.
            turn_at = max(now, self._next_start_at)
            interval_s = min(_PACE_MIN_S + _PACE_GROWTH * (turn_at - self.stalled_at), PACE_MAX_S)
            self._next_start_at = turn_at + interval_s
            return self._next_start_at - now
