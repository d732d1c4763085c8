"""Makes the calls of a ``log.process`` worker, when the failure policy and the rate limit allow them.

Calls run in tasks of their own, so they continue while the loop polls or commits.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import repeat, starmap
from random import Random
from typing import Any, Final

from raftlog.client.consumer.group_membership import AfterJoining
from raftlog.client.work.failure_streak import NeedsNewProcess
from raftlog.client.work.runner import Raised
from raftlog.client.work.work import ProcessStats, Work
from raftlog.errors import ProcessingFailed
from raftlog.processing.calling.batch_call import batch_call
from raftlog.processing.calling.batch_series import BatchSeries
from raftlog.processing.calling.call_outcomes import CallOutcomes
from raftlog.processing.calling.call_queue import CallQueue
from raftlog.processing.calling.call_watch import CallWatch
from raftlog.processing.calling.caller import Caller
from raftlog.processing.calling.healing import Healer
from raftlog.processing.calling.output import Converter
from raftlog.processing.calling.output_check import OutputCheck
from raftlog.processing.calling.running_calls import RunningCalls, wait_for_calls
from raftlog.processing.calling.sampling import Sampler
from raftlog.processing.failures.failure_policy import FailurePolicy
from raftlog.processing.failures.failure_report import WAITING_AFTER_S, FailureReport
from raftlog.processing.item import Item

_SLACK_S: Final = 0.02
"""A worker may catch up on this much time, because timers are late. It saves up no larger burst."""


class RateLimit:
    """Limits the number of records for which a worker calls its function.

    Args:
        per_second: the limit for the whole group.
    """

    def __init__(self, per_second: float) -> None:
        self.share = 1.0
        """The fraction of the limit that belongs to this worker."""
        self.next_at = -math.inf
        """The earliest time of the next call."""
        self._per_second = per_second

    def available(self, now: float) -> int:
        """Return how many records may be passed to the function now, one after another."""
        if now < self.next_at:
            return 0
        return 1 + int(min(now - self.next_at, _SLACK_S) * self._per_second * self.share)

    def spend(self, records: int, now: float) -> None:
        """Note that the function is called for this many records."""
        self.next_at = max(self.next_at, now - _SLACK_S) + records / (self._per_second * self.share)


class Calls:
    """The waiting, running and failed calls of one worker.

    A source submits items, and later finds them marked with ``is_done``. It may :meth:`discard` items at any
    time, and no further call is then made for them.
    """

    def __init__(
        self,
        work: Work,
        caller: Caller,
        check: OutputCheck,
        stats: ProcessStats,
        random: Random,
    ) -> None:
        self._work = work
        config = self._config = work.config
        self.caller: Final = caller
        self.check: Final = check
        self.converter: Final = Converter(work, check)
        self.policy: Final = FailurePolicy(work, random)
        self.report: Final = FailureReport(work, self.policy.rule)
        self.healer: Final = Healer(work, caller, self.policy, self.report, random, self._on_healer_ended)
        self.running: Final = RunningCalls(config, self._on_changed, self._stop_with)
        self.rate: Final = None if config.rate_limit is None else RateLimit(config.rate_limit)

        self.changed: Final = asyncio.Event()
        """Wakes the loop. It is set when items are done, and by the source when records arrive."""
        self.error: BaseException | None = None
        """The error that stops the worker, if a call has caused one."""
        self.deferred_error: ProcessingFailed | None = None
        """The error that stops the worker once it has finished the records that it has taken."""
        self.is_stop_requested = False
        """True as soon as the worker is asked to stop, even while its loop waits and cannot wind down."""
        self.is_winding_down = False
        self.may_begin: Callable[[], bool] = lambda: True
        """Called on the function's thread for an item with ``needs_permit``. False discards the item."""
        self.hand_back: Callable[[Item[Any]], bool] = lambda _: False
        """Called for an item whose retry is due. True means that the source has left it to other workers."""
        self.take_ahead: Callable[[], None] | None = None
        """Set during a commit. A series of batches calls it after each result, to get further records."""
        self.finished_ahead = 0
        """How many records a series has finished during a commit. The source resets it."""
        self.after_joining: AfterJoining | None = None
        """The check that the source's consumer makes whenever it has joined the group."""
        self.sampler: Sampler | None = None
        """Chooses the columns for each batch, if they are inferred."""

        self.stats: Final = stats
        self._queue = CallQueue(config)
        self.outcomes: Final = CallOutcomes(
            work=work,
            policy=self.policy,
            report=self.report,
            check=check,
            queue=self._queue,
            abandoned_threads=self._abandoned_threads,
            defer=self._defer,
        )
        self.is_sequential: Final = self._queue.is_sequential
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due_at = math.inf

        # A series may repeat calls, and ignores the limits on rate and time. Inferred columns depend on the
        # batches before, so they cannot be decoded ahead.
        self._allows_series = (
            work.columns is not None
            and work.columns.inference is None
            and self.policy.is_ordered
            and config.semantics != "at-most-once"
            and config.rate_limit is None
            and config.time_limit is None
        )
        self._has_batch_succeeded = False
        """Whether all records of the latest batch have succeeded. Only then may a series begin."""
        self._submitted = asyncio.Event()

    @property
    def is_idle(self) -> bool:
        """Whether no call is running or waiting."""
        return not (self.running or self._queue or self.policy.has_retries)

    @property
    def is_starved(self) -> bool:
        """Whether a thread is free, and no new record is waiting for it."""
        return not self._queue and len(self.running) < self._config.threads

    @property
    def is_waiting(self) -> bool:
        """Whether a call has been failing for some time."""
        oldest = self.policy.oldest_failing()
        now = asyncio.get_running_loop().time()
        return oldest is not None and now - self.policy.failing_since(oldest) >= WAITING_AFTER_S

    def update_status(self, now: float) -> bool:
        """Tell the report if a call is stuck or the worker is waiting, and return whether either is so.

        A call is *stuck* if it has been running for unusually long. A worker is *waiting* if a call keeps
        failing, or if it is a mirror that cannot copy from Kafka.
        """
        if self.running.oldest_stuck_call is not None:
            argument, since = self.running.oldest_stuck_call
            records = argument if isinstance(argument, list) else [argument]
            self.report.note_stuck(records[0], len(records), since, now)
            return True

        self.policy.forget_handed_back(now)
        oldest = self.policy.oldest_failing()
        if oldest is not None and self.is_waiting:
            self.report.note_waiting(oldest, self.policy.failing_since(oldest), now)
            return True

        mirror_down_since = self.report.mirror_failing_since
        if mirror_down_since is not None and now - mirror_down_since >= WAITING_AFTER_S:
            self.report.note_waiting(None, mirror_down_since, now)
            return True
        return False

    def submit(self, items: Sequence[Item[Any]], *, may_wait: bool = True) -> None:
        """Queue these items. With ``may_wait``, they wait up to ``batch_ms`` for their batch to fill."""
        if items:
            self._queue.add(items, asyncio.get_running_loop().time(), may_wait=may_wait)
            self._submitted.set()
            self._start_calls()

    def hold_failed(self, item: Item[Any], error: BaseException) -> None:
        """Note a failure whose call the source repeats itself, and wake the loop when that is due.

        If the item becomes a dead letter instead, the source passes it to ``outcomes.count_dead_letter``.
        """
        if (call := self.outcomes.hold_failed(item, error)) is not None:
            asyncio.get_running_loop().call_at(call.due_at, self.changed.set)
        self._start_calls()

    def conclude_rejection(self, item: Item[Any], error: BaseException) -> bool:
        """Note that the producer has rejected an output, and return whether its item is now a dead letter."""
        is_dead = self.outcomes.conclude_rejection(item, error)
        self._start_calls()
        return is_dead

    def discard(self, items: Sequence[Item[Any]]) -> None:
        """Make no further calls for these items, and ignore the results of those that are running."""
        for item in items:
            item.is_discarded = True
        self._queue.drop_discarded()
        self.policy.forget(items, asyncio.get_running_loop().time())

    def _abandoned_threads(self) -> int:
        # The caller is one of the running calls, and has no thread any longer unless it was abandoned.
        return self.caller.busy_threads - max(len(self.running) - 1, 0)

    def wind_down(self) -> None:
        """Prepare to stop. Drop calls that have not started, unless no other worker would make them."""
        self.is_winding_down = True
        self._start_calls()

    def note_skipped(self, count: int) -> None:
        """Count records for which there will be no call, because they were deleted before they were read."""
        self.stats.skipped += count
        self.report.skipped = self.report.skipped.plus(count, asyncio.get_running_loop().time())

    def note_copied(self, count: int) -> None:
        """Count records that a mirror has copied and committed. No user function is called for them."""
        self.stats.records_in += count
        self.stats.records_out += count
        self.stats.succeeded += count

    def close(self) -> None:
        """Cancel all calls. A call that is running in a thread continues, but its result is ignored."""
        self.error = self.error or asyncio.CancelledError()
        if self._timer is not None:
            self._timer.cancel()
        self.running.cancel()
        self.healer.cancel()

    # -- starting calls --------------------------------------------------------------------------------------

    def _on_changed(self) -> None:
        self._start_calls()
        self.changed.set()

    def _stop_with(self, error: BaseException) -> None:
        self.error = self.error or error

    def _defer(self, error: ProcessingFailed) -> bool:
        """Postpone an error if stopping now would lose records, and return whether it is postponed.

        With at-most-once, the records that the worker has taken are already committed.
        """
        if self._config.semantics != "at-most-once":
            return False
        self.deferred_error = self.deferred_error or error
        self.is_winding_down = True
        return True

    def _on_healer_ended(self, error: ProcessingFailed | None) -> None:
        if error is not None and not (isinstance(error, NeedsNewProcess) and self._defer(error)):
            self._stop_with(error)
        asyncio.get_running_loop().call_soon(self._on_changed)

    def may_call(self) -> bool:
        """Return whether a call that is due may begin. If the worker is broken, have it replaced first.

        Before a worker is replaced or gives up, it waits for its running calls, because one may succeed.
        """
        policy = self.policy
        if self.healer.is_replacing:
            return False
        if (not policy.is_broken and policy.overdue is None) or self.is_winding_down:
            return True
        if self.running:
            return self.running.oldest_stuck_call is not None  # A call that hangs must not stop all others.
        if policy.overdue is None:
            self.healer.replace()
        return False

    def _start_calls(self, now: float = 0.0) -> None:
        """Start as many calls as the threads, the rate limit and the failure policy allow.

        If a further call must wait, set a timer that calls this method again. That timer passes its due time
        as ``now``, because it may run slightly early. This method runs for each call, so it is one function.
        """
        loop = asyncio.get_running_loop()
        queue = self._queue
        policy = self.policy
        rate = self.rate
        now = max(now, loop.time())
        wake_at = math.inf

        if self.is_winding_down and not self._makes_waiting_calls_when_stopping:
            # The worker is stopping, so it drops the calls that have not started.
            queue.clear()
            policy.drop_retries(now)
        if policy.overdue is not None and not (self.running or self.is_winding_down):
            self._stop_with(self.report.overdue_error(policy.overdue, now - (policy.streak.began_at or now)))
            self.changed.set()

        call = self._call_in_sequence if self._config.batch_size is None else self._call_as_batch
        threads = self._config.threads
        while (queue or policy.has_retries) and len(self.running) < threads and self.error is None:
            if rate is not None and now < rate.next_at:
                wake_at = rate.next_at
                break

            # New records are ready once their batch is full or has waited long enough. A stopping worker does
            # not wait for that.
            ready_at = 0.0 if self.is_winding_down and queue else queue.ready_at()
            if (due_at := policy.wake_at(ready_at)) > now:
                wake_at = due_at
                break
            if not self.may_call():
                break

            retried = policy.take_retry(now)
            if retried is not None and self.hand_back(retried):
                continue
            items = queue.take(self.permits(now)) if retried is None else [retried]
            if rate is not None:
                rate.spend(len(items), now)
            self.running.start(partial(call, items))

        # Keep a single timer, which is due at ``wake_at``. Infinity means that no call is waiting for a time.
        if self._timer is not None and self._timer_due_at != wake_at:
            self._timer.cancel()
            self._timer = None
        if self._timer is None and wake_at < math.inf:
            self._timer = loop.call_at(wake_at, self._on_due, wake_at)
            self._timer_due_at = wake_at

    @property
    def _makes_waiting_calls_when_stopping(self) -> bool:
        """Whether a worker that is stopping still makes the calls that are waiting."""
        if self._config.semantics == "at-most-once":
            return True
        is_failing = self.policy.oldest_failing() is not None or self.policy.is_broken
        return self.is_sequential and self.rate is None and not is_failing

    def _on_due(self, now: float) -> None:
        self._timer = None
        self._start_calls(now)

    def permits(self, now: float) -> int:
        """Return for how many records the function may be called now, one after another."""
        return self._config.batch_records if self.rate is None else self.rate.available(now)

    # -- making calls ----------------------------------------------------------------------------------------

    async def _call_in_sequence(self, items: list[Item[Any]], watch: CallWatch) -> None:
        """Call the function for one record after another until one fails, and collect results meanwhile.

        The items after a failed one return to the queue. ``watch`` receives the result of each call.
        """
        not_begun = deque(items)
        begun = deque[Item[Any]]()
        function = self.converter.deserializing(self.caller.function)
        if len(items) > 1:
            watch.collect_results = partial(self._accept_successes_so_far, begun, watch.results)

        # The function's thread moves each item from ``not_begun`` to ``begun`` when it starts the item's
        # call.
        records = self._begin_each(not_begun, begun)
        await wait_for_calls(watch, self.caller.call_each(watch, function, records, self.converter.convert))
        self._accept_successes_so_far(begun, watch.results)

        # A result that ``_accept_successes_so_far`` has left is a failure, and belongs to the first item that
        # is still in ``begun``.
        failed = [begun.popleft()] if watch.results else []
        if begun or not_begun:
            self._queue.put_back([item for item in (*begun, *not_begun) if not item.is_discarded])

        if failed:
            await self.outcomes.conclude(failed, [watch.results.popleft()])

    def _begin_each(self, not_begun: deque[Item[Any]], begun: deque[Item[Any]]) -> Iterator[Any]:
        """Yield the records for which the function is called. This runs on the function's thread."""
        while not_begun:
            item = not_begun.popleft()
            if item.needs_permit:
                item.needs_permit = False
                item.is_discarded |= not self.may_begin()
            if not item.is_discarded:
                if item.attempts:
                    self.stats.retries += 1
                begun.append(item)
                yield item.record

    def _accept_successes_so_far(self, begun: deque[Item[Any]], results: deque[Any]) -> None:
        """Accept the successful results of a sequence so far."""
        # The function's thread may append more meanwhile, and only the last result can be a failure.
        count = len(results)
        if count and type(results[count - 1]) is Raised:
            count -= 1
        if count == 1:
            self.outcomes.accept([begun.popleft()], [results.popleft()])
        elif count:
            # This calls ``popleft`` ``count`` times without a loop in Python, which would slow down a cheap
            # function.
            items = list(starmap(begun.popleft, repeat((), count)))
            successes = list(starmap(results.popleft, repeat((), count)))
            self.outcomes.accept(items, successes)

    async def _call_as_batch(self, items: list[Item[Any]], watch: CallWatch) -> None:
        """Make one call for these items. If it raises, halve them, to isolate the failing records."""
        has_backlog = len(items) == self._queue.size and self._queue.has_full_batch
        if self._allows_series and self._has_batch_succeeded and has_backlog and self._may_continue_series():
            await self._call_as_series(items, watch)
            return

        plan = None
        if self.sampler is not None:
            plan, items = await self._plan_columns(self.sampler, items)
            if plan is None:  # the worker is stopping
                return

        self.stats.retries += sum(item.attempts > 0 for item in items)
        batch = batch_call(self.caller.function, self.converter, self._work, plan)
        records = [item.record for item in items]
        watch.batch_size = len(items)
        await wait_for_calls(watch, self.caller.call_each(watch, batch.call, [records], batch.convert))

        if not watch.results:  # the function has cancelled all tasks of its event loop, including this one
            self._queue.put_back(items, len(items))
            return

        await self._conclude_batch(items, watch.results.popleft())
        self._has_batch_succeeded = all(item.is_done and not item.is_dead for item in items)

    async def _call_as_series(self, items: list[Item[Any]], watch: CallWatch) -> None:
        """Call the function for these items and the following batches, and convert beside the calls."""
        series = BatchSeries(
            self._work,
            self.caller,
            self.converter,
            self._queue,
            submitted=self._submitted,
            accept=self._accept_and_wake,
            may_continue=self._may_continue_series,
        )
        failure = await series.run(items, watch)
        # If the series has not even called the first batch, an ordinary call must make progress.
        self._has_batch_succeeded = failure is None and items[0].is_done
        if failure is not None:
            await self._conclude_batch(*failure)

    def _may_continue_series(self) -> bool:
        return self.error is None and not self.is_winding_down and not self.policy.failing

    def _accept_and_wake(self, items: list[Item[Any]], results: list[Any]) -> None:
        self.outcomes.accept(items, results)
        self.changed.set()
        if self.take_ahead is not None and not self.is_stop_requested:
            self.finished_ahead += len(items)
            self.take_ahead()

    async def _conclude_batch(self, items: list[Item[Any]], outcome: Any) -> None:
        if type(outcome) is Raised:
            await self.outcomes.conclude_failed_batch(items, outcome)
        else:
            await self.outcomes.conclude(items, outcome)

    async def _plan_columns(self, sampler: Sampler, items: list[Item[Any]]) -> tuple[Any, list[Item[Any]]]:
        """Return the *plan*, which says which inferred columns the function receives, and the items for it.

        The plan may cover only the first items. The others are put back, and wait for a later call. If the
        worker is stopping, the plan is None.
        """
        plan = await sampler.plan([item.record for item in items], lambda: self.is_winding_down)
        size = 0 if plan is None else plan.size
        self._queue.put_back([item for item in items[size:] if not item.is_discarded])
        if plan is None:
            self.policy.forget(items, asyncio.get_running_loop().time())
        return plan, items[:size]
