"""Passes the outcome of each call to the failure policy, and carries out what the policy decides."""

import asyncio
import logging
from collections.abc import Callable
from typing import Any, Final

from raftlog.client.work.retry_later import RetryLater
from raftlog.client.work.runner import Raised, release_frames
from raftlog.client.work.work import Work
from raftlog.errors import ProcessingFailed
from raftlog.processing.calling.call_queue import CallQueue
from raftlog.processing.calling.output import CallResult
from raftlog.processing.calling.output_check import (
    FailedResult,
    InvalidReturnValue,
    OutputCheck,
    UncheckedOutputs,
)
from raftlog.processing.failures.failure_policy import FailingCall, FailurePolicy
from raftlog.processing.failures.failure_report import FailureReport, reason_of
from raftlog.processing.item import Item
from raftlog.record.types import Record

log = logging.getLogger("raftlog.client")


ABANDONED_THREADS_MAX: Final = 256
"""A worker stops when this many calls have exceeded ``time_limit`` and still occupy a thread, or four times
``threads`` if that is more.
"""


def _cause_of(error: BaseException) -> BaseException:
    """Return the error for which a call has failed. What a function returns counts as raised."""
    return Raised(error.error).error if isinstance(error, FailedResult) else error


def _key_of(item: Item[Any]) -> tuple[str, int, bytes | None]:
    record = item.record
    return record.topic, record.partition, record.key


class CallOutcomes:
    """Finishes the items of one worker, or queues them to be called again.

    Args:
        abandoned_threads: returns the number of threads whose calls have exceeded the time limit.
        defer: offers to stop the worker with an error later, and returns False if it must stop now.
    """

    def __init__(
        self,
        work: Work,
        policy: FailurePolicy,
        report: FailureReport,
        check: OutputCheck,
        queue: CallQueue,
        abandoned_threads: Callable[[], int],
        defer: Callable[[ProcessingFailed], bool],
    ) -> None:
        self._config = work.config
        self._group = work.group
        self._policy = policy
        self._report = report
        self._output_check = check
        self._queue = queue
        self._abandoned_threads = abandoned_threads
        self._defer = defer

        self._has_warned_of_threads = False

    async def conclude_failed_batch(self, items: list[Item[Any]], raised: Raised) -> None:
        """Deal with a call that has failed for a whole batch, usually by halving the batch.

        Halving isolates the records that cause the failure.
        """
        error = raised.error
        # A single record has nothing left to halve. An invalid return value is a bug in the function, for
        # which ``conclude`` stops the worker.
        if len(items) == 1 or isinstance(error, InvalidReturnValue):
            await self.conclude(items[:1], [raised])
        elif not self._may_repeat_calls:
            # The batch cannot be halved, because no record may be passed twice.
            self._fail_whole_batch(items, error)
        elif isinstance(error, RetryLater):
            self._postpone_batch(items, error)
        else:
            # This is the usual case, in which the records return to the queue in batches of half the size.
            self._repeat_in_halves(items, error)

    def _repeat_in_halves(self, items: list[Item[Any]], error: BaseException) -> None:
        """Repeat a failed batch, without the items that were discarded during the call."""
        # The call may have exceeded its time limit. Stop the worker if too many such calls still hang.
        self._check_abandoned_threads(items[0].record)
        if still_wanted := [item for item in items if not item.is_discarded]:
            now = asyncio.get_running_loop().time()
            self._report.note_error(reason_of(error), now)
            self._policy.note_failed_batch(error, now)
            self._queue.put_back(still_wanted, size=(len(still_wanted) + 1) // 2)
        release_frames(error)

    def _fail_whole_batch(self, items: list[Item[Any]], error: BaseException) -> None:
        """Make dead letters of all items, which count as one failure."""
        for item in items[1:]:
            self._report.make_dead_letter(item, error, attempts=1)
        self._conclude_failures([(items[0], error)])

    @property
    def _may_repeat_calls(self) -> bool:
        """Whether the function may be called again for a record that it has already seen."""
        return self._config.semantics != "at-most-once" or bool(self._config.retries)

    async def conclude(self, items: list[Item[Any]], results: list[CallResult]) -> None:
        """Pass the result of one call for each of these items to the failure policy.

        A result is either the item's outputs, or a ``Raised`` that holds an exception.
        """
        succeeded: list[Item[Any]] = []
        their_outputs: list[Any] = []
        failed: list[tuple[Item[Any], BaseException]] = []
        for item, result in zip(items, results, strict=True):
            # The outputs could not be checked on the function's thread, because a topic must be looked up
            # first.
            if type(result) is Raised and isinstance(result.error, UncheckedOutputs):
                try:
                    result = await self._output_check.check_after_lookup(result.error.outputs)
                except (FailedResult, InvalidReturnValue) as error:
                    result = Raised(error)

            if not isinstance(result, Raised):
                succeeded.append(item)
                their_outputs.append(result)
            elif isinstance(result.error, InvalidReturnValue):
                raise self._report.invalid_return_error(item.record, result.error)
            elif not item.is_discarded:
                failed.append((item, _cause_of(result.error)))

        repeated = self._successes_to_repeat(items, failed)
        if repeated:
            pairs = [pair for pair in zip(succeeded, their_outputs, strict=True) if pair[0] not in repeated]
            succeeded = [item for item, _ in pairs]
            their_outputs = [outputs for _, outputs in pairs]
        if succeeded:
            self.accept(succeeded, their_outputs)

        repeated.update(self._conclude_failures(failed))
        if repeated:
            self._queue.put_back([item for item in items if item in repeated and not item.is_discarded])

    def _successes_to_repeat(
        self, items: list[Item[Any]], failed: list[tuple[Item[Any], BaseException]]
    ) -> set[Item[Any]]:
        """Return the items of an ordered batch that have succeeded behind a failing record of their key.

        They are called again after that record, so that the last side effects of each key are in order.
        """
        if len(items) == 1 or not (failed and self._policy.is_ordered and self._may_repeat_calls):
            return set()
        gives_up = self._policy.rule.gives_up
        error_of = dict(failed)

        failing_keys = set()
        repeated = set()
        for item in items:
            if item not in error_of:
                if _key_of(item) in failing_keys:
                    repeated.add(item)
            elif item.record.key is not None and not gives_up(error_of[item], item.attempts + 1):
                failing_keys.add(_key_of(item))
        return repeated

    def _conclude_failures(self, failed: list[tuple[Item[Any], BaseException]]) -> list[Item[Any]]:
        """Dead-letter each failed item of one call, or schedule its retry.

        An ordered worker retries only the first. The others are returned, and are to be called after it.

        Raises:
            ProcessingFailed: the worker must stop.
        """
        policy = self._policy
        called_later = []
        for item, error in failed:
            call = self._note_failure(item, error)
            if call is None:
                if (limit_error := self.count_dead_letter(item)) is not None:
                    limit_error.__cause__ = error
                    if not self._defer(limit_error):
                        raise limit_error
            elif policy.is_ordered and policy.failing and item not in policy.failing:
                called_later.append(item)
            else:
                policy.retry_when_due(item, call)

        # Several records may share one exception, so its traceback is needed until now.
        for _, error in failed:
            release_frames(error)
        return called_later

    def accept(self, items: list[Item[Any]], results: list[Any]) -> None:
        """Finish items whose calls have succeeded."""
        for item, result in zip(items, results, strict=True):
            if type(result) is bytes:
                item.value = result
            else:
                item.outputs = result
            item.is_done = True
        self._policy.note_success(items)
        self._policy.limit.reset()

    def hold_failed(self, item: Item[Any], error: BaseException) -> FailingCall | None:
        """Deal with a failure whose call the source repeats itself, and return when that is due.

        Return None if the item has become a dead letter. The source passes it to :meth:`count_dead_letter`.
        """
        cause = _cause_of(error)
        if isinstance(cause, InvalidReturnValue):
            raise self._report.invalid_return_error(item.record, cause)
        if (call := self._note_failure(item, cause)) is not None:
            self._policy.hold(item, call)
        release_frames(error)
        return call

    def conclude_rejection(self, item: Item[Any], error: BaseException) -> bool:
        """Deal with an output that the producer has rejected, and return whether its item is a dead letter.

        Otherwise the worker pauses, and the caller must give the whole batch back to the source.
        """
        if self._config.semantics == "at-most-once":  # The source cannot take the batch back.
            self._report.make_dead_letter(item, error, attempts=1)
        elif (call := self._note_failure(item, error)) is not None:
            self._policy.pause_for(call, is_output_rejected=True)
        return item.is_dead

    def _note_failure(self, item: Item[Any], error: BaseException) -> FailingCall | None:
        """Count a failed attempt, and return when to repeat it, or None if the item is now a dead letter."""
        policy = self._policy
        now = asyncio.get_running_loop().time()
        self._check_abandoned_threads(item.record)
        call = policy.count_failure(item, error, now)

        if policy.rule.gives_up(error, call.attempts) or not self._may_repeat_calls:
            self._report.note_error(reason_of(error), now)
            self._report.make_dead_letter(item, error, max(call.attempts, 1))
            policy.note_passed([item], now)
            return None

        policy.schedule(call, error, now)
        self._report.note_failure(call, error, now)
        return call

    def count_dead_letter(self, item: Item[Any]) -> ProcessingFailed | None:
        """Count a dead letter, and return the error that stops the worker if ``failures_max`` is reached."""
        limit = self._policy.limit
        is_reached = limit.count_dead_letter(is_named=item.is_error_named)
        return self._report.limit_error(item, limit.count) if is_reached else None

    def _postpone_batch(self, items: list[Item[Any]], retry_later: RetryLater) -> None:
        """Pause all calls, because the function has raised RetryLater for a batch, which then stays whole."""
        if still_wanted := [item for item in items if not item.is_discarded]:
            call = self._note_failure(still_wanted[0], retry_later)
            assert call is not None, "RetryLater makes no dead letter if calls may be repeated"
            self._policy.pause_for(call)
            self._queue.put_back(still_wanted)
        release_frames(retry_later)

    def _check_abandoned_threads(self, record: Record) -> None:
        """Warn of the first thread that hangs after ``time_limit``, and stop the worker if too many do."""
        abandoned = self._abandoned_threads()
        if abandoned > 0 and not self._has_warned_of_threads:
            self._has_warned_of_threads = True
            log.warning(
                "group %s: a call has exceeded time_limit, and Python cannot end its thread. Until it "
                "returns, further calls run beside it on another thread, without the thread-local settings "
                "of the first one",
                self._group,
            )

        abandoned_max = max(ABANDONED_THREADS_MAX, 4 * self._config.threads)
        if abandoned >= abandoned_max:
            raise self._report.stop_error(
                record,
                f"because {abandoned} calls have exceeded time_limit and have not returned",
                hint="restart the process, and set timeouts on whatever the function waits for",
                abandoned_threads=abandoned,
            )
