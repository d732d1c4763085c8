"""Passes the outcome of each call to the failure policy, and carries out what the policy decides."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Any, Final

from raftlog.client.work.dead_letters import format_error
from raftlog.client.work.retry_later import RetryLater
from raftlog.client.work.runner import Raised, release_frames
from raftlog.client.work.work import ProcessStats, Work
from raftlog.errors import ProcessingFailed
from raftlog.processing.calling.batch_call import Reordered, RepeatedValues, Unpaired, may_repeat_calls
from raftlog.processing.calling.call_queue import CallQueue
from raftlog.processing.calling.output import CallResult
from raftlog.processing.calling.output_check import (
    FailedResult,
    Inconclusive,
    InvalidReturnValue,
    OutputCheck,
    ReturnedError,
    UncheckedOutputs,
)
from raftlog.processing.failures.deadline import OUTAGE_AT_END_S, Ending
from raftlog.processing.failures.evidence import Code, Failure, Success
from raftlog.processing.failures.failure_policy import FailedItem, FailurePolicy, Ruling
from raftlog.processing.failures.failure_report import FailureReport, reason_of
from raftlog.processing.failures.suspects import Ticket
from raftlog.processing.item import Item, place_of
from raftlog.record.types import Record

log = logging.getLogger("raftlog.client")


ABANDONED_THREADS_MAX: Final = 256
"""A worker stops when this many calls have exceeded ``time_limit`` and still occupy a thread, or four times
``threads`` if that is more.
"""
_FEW_FAILED_SHARE: Final = 0.05
"""The fraction of a batch's results that may fail without raising the suspicion of an outage.

If only one result fails, or at most this fraction, the successful results prove that the user's function
works. This rule does not apply to network errors, which may be the start of an outage.
"""
_RAN_WITH_VALUE: Final[tuple[Code, ...]] = "function", "deserializer"


def _success_of(items: list[Item[Any]], results: list[Any]) -> Success:
    """Summarize successful calls of a stateless function for the failure policy.

    The summary says which parts of the user's code ran, and whether the calls produced any outputs.
    """
    # The first item usually settles both questions, which saves a pass over the whole batch.
    has_value = items[0].record.value is not None or any(item.record.value is not None for item in items)
    has_outputs = results[0] != [] or results.count([]) < len(results)
    ran = _RAN_WITH_VALUE if has_value else ("function",)
    return Success(ran, ("function",) if has_outputs else (), len(items))


def _failure_of(item: Item[Any], error: BaseException) -> tuple[BaseException, Failure]:
    """Return the error to report for a failed call, and what the failure policy needs to know about it."""
    code: Code = "timer" if item.kind == "timer" else "function"
    if not isinstance(error, FailedResult):
        return error, Failure.of(error, code)
    if not isinstance(error, ReturnedError):
        code = "output"
    return error.error, Failure.of(error.error, code, is_retried=False)


class CallOutcomes:
    """Finishes the items of one worker, or queues them to be called again.

    Args:
        abandoned_threads: returns the number of threads whose calls have exceeded the time limit.
    """

    def __init__(
        self,
        work: Work,
        policy: FailurePolicy,
        report: FailureReport,
        check: OutputCheck,
        queue: CallQueue,
        stats: ProcessStats,
        abandoned_threads: Callable[[], int],
    ) -> None:
        self._config = work.config
        self._group = work.group
        self._policy = policy
        self._report = report
        self._output_check = check
        self._queue = queue
        self._stats = stats
        self._abandoned_threads = abandoned_threads

        self.success_of: Callable[[list[Item[Any]], list[Any]], Success] = _success_of
        """A function that summarizes successful calls for the failure policy. Stateful processing replaces it
        with its own.
        """
        self.trials: list[Item[Any]] = []
        """The trials for the records that are failing now. A *trial* is a call that only shows whether the
        function works, and whose outputs are never written.
        """
        self.last_postponed_record: Record | None = None
        """The record for which the function has last raised RetryLater."""
        self._has_warned_of_order = False
        self._has_warned_of_threads = False

    def discard(self, items: Sequence[Item[Any]]) -> None:
        """Make no further calls for these items, and ignore the results of those that are running."""
        for item in items:
            item.is_discarded = True
        self._queue.drop_discarded()
        self._policy.pacer.refusals.drop_discarded()
        self._policy.forget(items)
        self._end_trials()

    def _end_trials(self) -> None:
        if self.trials and all(item.is_trial for item in self._policy.failing):
            trials = self.trials
            self.trials = []
            self.discard(trials)

    async def conclude_failed_batch(self, items: list[Item[Any]], raised: Raised, ticket: Ticket) -> None:
        """Deal with a call that has failed for a whole batch, usually by halving the batch.

        Halving isolates the records that cause the failure. ``ticket`` says when the call began.
        """
        error = raised.error
        # The first three errors mean that the function has returned, but that its results cannot be paired
        # with the records. The batch is repeated in a way that allows the pairing.
        if isinstance(error, Reordered):
            self._call_again_reordered([items[at] for at in error.positions])
        elif isinstance(error, Unpaired):
            # No batch of this function can be paired, so use batches of one record from now on.
            self._call_singly(items)
        elif isinstance(error, RepeatedValues):
            # Only this batch is ambiguous, so only its own records are repeated one at a time.
            self._put_back_singly(items)
        # A single record has nothing left to halve. An invalid return value is a bug in the function, for
        # which ``conclude`` stops the worker.
        elif len(items) == 1 or isinstance(error, InvalidReturnValue):
            await self.conclude(items[:1], [raised], ticket)
        elif isinstance(error, RetryLater):
            self._postpone(items, error)
        elif not self._may_repeat_calls:
            # The batch cannot be halved, because no record may be passed twice.
            self._fail_whole_batch(items, error, ticket)
        else:
            # This is the usual case, in which the records return to the queue in batches of half the size.
            self._repeat_wanted_items(items, error, ticket)

    def _put_back_singly(self, items: list[Item[Any]]) -> None:
        """Queue the items that are still wanted again, each for a call of its own."""
        self._stats.retries += len(items)
        self._queue.put_back([item for item in items if not item.is_discarded], size=1)

    def _repeat_wanted_items(self, items: list[Item[Any]], error: BaseException, ticket: Ticket) -> None:
        """Repeat a failed batch, without the items that were discarded during the call."""
        # The call may have exceeded its time limit. Stop the worker if too many such calls still hang.
        self._check_abandoned_threads(items[0].record)
        if still_wanted := [item for item in items if not item.is_discarded]:
            self._repeat_batch(still_wanted, error, ticket)
        release_frames(error)

    def _fail_whole_batch(self, items: list[Item[Any]], error: BaseException, ticket: Ticket) -> None:
        """Pass the first item's failure to the policy, and dead-letter the others with the same error."""
        cause, failure = _failure_of(items[0], error)
        self._note_failure(items[0], cause, failure, ticket)
        for item in items[1:]:
            self._report.make_dead_letter(item, error, attempts=1)

    def _repeat_batch(self, items: list[Item[Any]], error: BaseException, ticket: Ticket) -> None:
        now = asyncio.get_running_loop().time()
        (cause, failure) = _failure_of(items[0], error)
        self._report.note_error(reason_of(error), now)

        if self._policy.is_excused_refusal(items[0], cause, failure, now):
            self._policy.refused([(items[0], cause, failure)], ticket, now, batch=items)
        else:
            self._policy.pacer.note_cost(failure, ticket, now)
            half_size = (len(items) + 1) // 2
            self._queue.put_back(items, half_size)

    @property
    def _may_repeat_calls(self) -> bool:
        return may_repeat_calls(self._config)

    def _call_singly(self, items: list[Item[Any]]) -> None:
        """Pass one record at a time from now on, so that all rows of a call belong to its record."""
        if not self._may_repeat_calls:
            raise self._report.invalid_return_error(items[0].record, InvalidReturnValue(Unpaired.ADVICE))

        if self._queue.size > 1:
            self._queue.size = 1
            log.warning(
                "group %s now calls its function with one record at a time, because it has returned %s",
                self._group,
                Unpaired.ADVICE,
            )

        self._stats.retries += len(items)
        self._queue.put_back([item for item in items if not item.is_discarded])

    def _call_again_reordered(self, items: list[Item[Any]]) -> None:
        """Repeat a batch whose list the function has reordered, because the results could be in either order.

        ``items`` are in the order in which the function has left its list, and are repeated in that order. A
        function that sorts then leaves the list as it is, so its results can be paired. If the function
        reorders the list again, the records are passed one at a time.
        """
        advice = "sort a copy, and return the results in the order in which you receive the records"
        if not self._may_repeat_calls:
            problem = (
                f"results after reordering its list, so it is unclear which record each belongs to: {advice}"
            )
            raise self._report.invalid_return_error(items[0].record, InvalidReturnValue(problem))

        if not self._has_warned_of_order:
            self._has_warned_of_order = True
            log.warning(
                "group %s: the function has reordered its list of records, so it is unclear which record "
                "each result belongs to, and such batches are processed again: %s",
                self._group,
                advice,
            )

        self._stats.retries += len(items)
        # If all these records were in a reordered batch before, the function does not simply sort them.
        is_second_time = all(item.was_reordered for item in items)
        self._queue.put_back(items, size=1 if is_second_time else len(items))
        for item in items:
            item.was_reordered = True

    async def conclude(self, items: list[Item[Any]], results: list[CallResult], ticket: Ticket) -> None:
        """Pass the result of one call for each of these items to the failure policy.

        A result is either the item's outputs, or a ``Raised`` that holds an exception. ``ticket`` says when
        the call began.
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
            elif isinstance(result.error, Inconclusive):
                # The call was only a trial, made to rule out an outage, and it shows neither success nor
                # failure.
                self.discard([item])
            else:
                failed.append((item, result.error))

        if succeeded:
            # If some items have failed, the successful ones may have *overtaken* them, that is, finished out
            # of turn. The policy tracks that, to keep the side effects of each key in order.
            self.accept(succeeded, their_outputs, ticket, has_overtaken=bool(failed))

        are_few = len(failed) <= max(1, _FEW_FAILED_SHARE * len(items))
        self._conclude_failures(
            failed, ticket, good=succeeded, good_results=their_outputs, are_failures_few=are_few
        )

    def _conclude_failures(
        self,
        failed: list[tuple[Item[Any], BaseException]],
        ticket: Ticket,
        *,
        good: list[Item[Any]],
        good_results: list[Any],
        are_failures_few: bool,
    ) -> None:
        """Postpone, retry or dead-letter each failed item of one call.

        Args:
            good: the items of the same call that have succeeded, with their results in ``good_results``.
            are_failures_few: whether so few items have failed that an outage is unlikely.
        """
        now = asyncio.get_running_loop().time()
        postponed: list[tuple[Item[Any], RetryLater]] = []
        refused: list[FailedItem] = []
        for item, raised in failed:
            cause, failure = _failure_of(item, raised)
            if item.is_discarded:
                continue
            if isinstance(cause, RetryLater):
                postponed.append((item, cause))
            elif self._policy.is_excused_refusal(item, cause, failure, now):
                # A service has refused the call, as with HTTP 429, which does not count as an attempt.
                refused.append((item, cause, failure))
            elif (
                good
                and not failure.is_retried
                and self._is_outage_ruled_out(failure, good, good_results, are_failures_few)
            ):
                # The failure gets no retries, and needs none to rule out an outage.
                self._report.make_dead_letter(item, cause, item.attempts + 1)
            else:
                self._note_failure(item, cause, failure, ticket)

        if refused:
            self._note_refusals(refused, ticket, now, is_partial=bool(good))
        if postponed:
            self._postpone_by_longest_delay(postponed)

        for _, raised in failed:
            release_frames(raised)

    def _note_refusals(
        self, refused: list[FailedItem], ticket: Ticket, now: float, *, is_partial: bool
    ) -> None:
        """Report the first error of these refused items, and let the policy schedule their next call."""
        _, first_cause, _ = refused[0]
        self._report.note_error(reason_of(first_cause), now)
        self._policy.refused(refused, ticket, now, is_partial=is_partial)

    def _postpone_by_longest_delay(self, postponed: list[tuple[Item[Any], RetryLater]]) -> None:
        """Postpone these items together, by the longest delay that any of them has requested."""
        longest = max(
            (retry_later for _, retry_later in postponed), key=lambda retry_later: retry_later.delay
        )
        self._postpone([item for item, _ in postponed], longest)

    def _is_outage_ruled_out(
        self, failure: Failure, good: list[Item[Any]], results: list[Any], are_few: bool
    ) -> bool:
        """Return whether a failed result in a batch can be dead-lettered at once, because the batch's
        successful results rule out an outage.
        """
        if not self._policy.rules.waits_out_outages:
            return True
        return are_few and not failure.is_network and self.success_of(good, results).is_witness_for(failure)

    def accept(
        self, items: list[Item[Any]], results: list[Any], ticket: Ticket, *, has_overtaken: bool = False
    ) -> None:
        """Finish items whose calls have succeeded.

        Args:
            has_overtaken: whether other records of the same batch have failed.
        """
        for item, result in zip(items, results, strict=True):
            if type(result) is bytes:
                item.value = result
            else:
                item.outputs = result
            item.is_done = True

        policy = self._policy
        if policy.rules.is_ordered and not self._config.is_stateful:
            policy.pacer.overtakers.note_success(items, has_overtaken=has_overtaken or bool(policy.failing))
        self.note_success(items, self.success_of(items, results), ticket)

    def note_success(self, items: list[Item[Any]], success: Success, ticket: Ticket) -> None:
        """Tell the failure policy that the function has worked."""
        ruling = self._policy.succeeded(items, success, ticket, asyncio.get_running_loop().time())
        if ruling is not None:
            self._queue.put_back(ruling.again)
            self._carry_out(ruling)

    def _note_failure(self, item: Item[Any], error: BaseException, failure: Failure, ticket: Ticket) -> None:
        now = asyncio.get_running_loop().time()
        self._check_abandoned_threads(item.record)
        item.attempts += 1
        item.reason = reason_of(error)
        self._report.note_error(item.reason, now)

        self._carry_out(self._policy.failed(item, error, failure=failure, ticket=ticket, now=now))
        release_frames(error)

    def _carry_out(self, ruling: Ruling) -> None:
        for suspect in ruling.bad:
            self._report.make_dead_letter(suspect.item, suspect.error, suspect.item.attempts)
        if (last := ruling.stops_at) is not None:
            raise self._stop_error(last.item.record, last.error, ruling.ending) from last.error
        self._end_trials()

    def _stop_error(self, record: Record, error: BaseException, ending: Ending) -> ProcessingFailed:
        deadline = self._policy.deadline
        if ending is Ending.MISSPELT:
            return self._report.no_success_error(record, error, "no record of that topic has been valid")
        if ending is Ending.NEVER_WORKED:
            why = f"the same code has failed for {deadline.peak_failing_count} records and succeeded for none"
            return self._report.no_success_error(record, error, why)
        if ending is Ending.OUTAGE:
            return self._report.outage_error(record, error, deadline.peak_failing_count)
        details = {} if deadline.given_up_on is None else {"outage_s": OUTAGE_AT_END_S}
        return self._report.broken_function_error(record, error, **details)

    def _postpone(self, items: list[Item[Any]], retry_later: RetryLater) -> None:
        """Pause all calls, because the function has raised RetryLater for these items.

        The items are called again after the pause. They become dead letters if at-most-once forbids a second
        call, and the worker stops if a run with ``until`` has waited too long.
        """
        now = asyncio.get_running_loop().time()
        record = items[0].record
        self.last_postponed_record = record
        self._report.note_error(reason_of(retry_later), now)
        # This call starts the pause. It returns False if a run with ``until`` has waited long enough.
        may_continue = self._policy.postponed(items, retry_later.delay, now)

        if not self._may_repeat_calls:
            for item in items:
                self._report.make_dead_letter(item, retry_later, attempts=1)
        elif may_continue:
            # An item that has failed before is left out, because the failure policy schedules its retry.
            self._queue.put_back(
                [item for item in items if not (item.is_discarded or item in self._policy.failing)]
            )
        else:
            raise self._report.stop_error(
                record,
                f"at {place_of(record)}, because the function has asked to be retried later for more than "
                f"{OUTAGE_AT_END_S:.0f} s, and a call with until= does not wait longer: "
                + format_error(retry_later),
                hint="start it again later: it resumes from the group's committed offsets",
                outage_s=OUTAGE_AT_END_S,
            ) from retry_later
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
