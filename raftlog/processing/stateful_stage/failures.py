"""Applies the failure policy to the steps of a worker with state.

A step pauses at a call that fails, before the call's record is consumed or its timer is removed. A later run
of a step therefore repeats the call, on the state that the earlier calls have left.
"""

import asyncio
from typing import Final

from raftlog.client.work.runner import Raised
from raftlog.errors import ProcessingFailed
from raftlog.processing.calling.calls import Calls
from raftlog.processing.calling.output_check import FailedResult, InvalidReturnValue, UncheckedOutputs
from raftlog.processing.engine.skipped_calls import SkippedCalls
from raftlog.processing.engine.step import Step
from raftlog.processing.item import Item, call_id
from raftlog.record.types import Record


class StateFailures:
    """The failed call of one worker with state. It is the :class:`~.step.FailureHandler` of its steps."""

    def __init__(self, calls: Calls) -> None:
        self.skipped: Final = SkippedCalls()
        self._calls = calls
        self._policy = calls.policy
        self._failed: Item[Record] | None = None
        self._has_skipped_in_run = False
        self._limit_error: ProcessingFailed | None = None

    @property
    def failing_partition(self) -> int | None:
        """The partition whose call is to be repeated, or None if there is none."""
        return None if self._failed is None else self._failed.record.partition

    def is_waiting(self) -> bool:
        """Return whether the delay after a failed call is not over yet."""
        now = asyncio.get_running_loop().time()
        is_due = self._failed is None or self._policy.is_due(self._failed, now)
        return not is_due or now < self._policy.paused_until

    def give_up(self, partition: int | None = None) -> None:
        """Forget what concerns a partition that was revoked. Without one, prepare for a rollback."""
        if self._failed is not None and partition in (None, self.failing_partition):
            self._calls.discard([self._failed])
            self._failed = None
        if partition is None:
            self.skipped.note_rollback()
        else:
            self.skipped.note_revoked(partition)

    # -- on the function's thread, which has the policy to itself during a run -------------------------------

    def skip_at_once(self, item: Item[Record], error: BaseException) -> bool:
        """Make a record a dead letter if ``dead_letter_on`` covers its error, and return whether it does.

        Pausing the step for that would cost as much as processing 1,000 records.
        """
        cause = error.error if isinstance(error, FailedResult) else error
        # Neither of these two is the record's fault, although a base class in ``dead_letter_on`` may match.
        if isinstance(cause, UncheckedOutputs | InvalidReturnValue) or not self._policy.rule.names(cause):
            return False
        self._calls.report.make_dead_letter(item, cause, attempts=1)
        return True

    def may_continue_after(self, dead_letter: Item[Record], *, has_progressed: bool) -> bool:
        """Count a dead letter that a step has reached, and return whether ``failures_max`` allows more."""
        self._has_skipped_in_run = True
        if has_progressed:
            self._policy.limit.reset()
        self._limit_error = self._calls.outcomes.count_dead_letter(dead_letter)
        return self._limit_error is None

    # -- on the event loop -----------------------------------------------------------------------------------

    def conclude_run(self, step: Step, failure: Raised | None) -> None:
        """Pass the outcome of a step's run to the failure policy.

        Args:
            failure: how the latest call has failed, or None if it has not or its partition has been revoked.

        Raises:
            ProcessingFailed: the worker must stop.
        """
        calls = self._calls
        policy = self._policy
        now = asyncio.get_running_loop().time()
        previous = self._failed
        failed = self._failed = None if failure is None else step.current
        if previous is not None:
            policy.failing.pop(previous, None)
            calls.stats.retries += 1

        # Timers may fire before each attempt, and must not hide that the worker never gets past the record.
        is_repeated = bool(previous and failed and call_id(previous.record) == call_id(failed.record))
        if self._has_skipped_in_run and not is_repeated:
            policy.note_passed([], now)
        self._has_skipped_in_run = False
        if step.successes and not is_repeated:
            policy.note_success([])
        elif previous is not None and not is_repeated:  # The call has succeeded without running user code.
            policy.note_passed([], now)
        if step.take_progress():
            policy.limit.reset()

        if self._limit_error is not None:
            raise self._limit_error
        if failed is not None and failure is not None:
            calls.hold_failed(failed, failure.error)
            if failed.is_dead:
                self.skipped.add(failed, lacks_time=step.is_extracting_time)
                self._failed = None
