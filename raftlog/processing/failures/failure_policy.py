"""Remembers the failing records of one worker, and decides which call comes next.

This module does no I/O and reads no clock.
"""

import heapq
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import count
from random import Random
from typing import Any, Final, NamedTuple

from raftlog.client.work.failure_rule import FailureRule, is_attempt
from raftlog.client.work.failure_streak import (
    NEW_CALL_PAUSE_MAX_S,
    REPLACE_S,
    DeadLetterLimit,
    FailureStreak,
    StreakHistory,
)
from raftlog.client.work.retry_later import retry_after_s
from raftlog.client.work.runner import retry_signal
from raftlog.client.work.work import Work
from raftlog.model.worker_status import Frames
from raftlog.processing.item import CallId, Item, call_id
from raftlog.record.types import Record
from raftlog.util.backoff import backoff_s

_REMEMBERED_CALLS_MAX: Final = 20_000
"""The attempts of this many calls are remembered. Another worker may have finished the oldest of them."""
_RETURN_S: Final = NEW_CALL_PAUSE_MAX_S + 5.0
"""A task that a worker has handed back returns within this time, unless another worker has taken it."""


@dataclass(slots=True)
class FailingCall:
    """A call that has failed. It outlasts its item, which is lost if the record is read again."""

    record: Record
    since: float
    attempts: int = 0
    error: BaseException | None = None
    reason: tuple[str, Frames] = ("", ())
    """The text and the traceback of ``error``, which itself has lost its frames."""
    due_at: float = 0.0
    """When the call is to be repeated."""


class FailureHistory(NamedTuple):
    """What a worker's replacement in another process takes over."""

    streak: StreakHistory = StreakHistory()
    attempts: tuple[tuple[CallId, int], ...] = ()


class FailurePolicy:
    """Follows the outcomes of one worker's calls.

    Args:
        work: the arguments of ``log.process``.
        random: the source of the delays' jitter.
    """

    def __init__(self, work: Work, random: Random) -> None:
        config = work.config
        self.rule: Final = FailureRule(
            dead_letter_on=config.dead_letter_on, retries=config.retries_max, retry_delay=config.retry_delay
        )
        self.streak: Final = FailureStreak(random, has_retries=self.rule.retries is not None)
        self.limit: Final = DeadLetterLimit(config, work.exhausted_max)
        self.is_ordered: Final = config.threads == 1 and config.order == "partition"
        """Whether the worker makes no other call while a record is failing."""
        self.failing: Final[dict[Item[Any], FailingCall]] = {}
        """The records that wait for a retry or are being retried, oldest first."""

        self.paused_until = 0.0
        """The time before which the worker makes no call at all."""
        self.overdue: FailingCall | None = None
        """The failure that ends a run with ``until``, unless a call that is still running succeeds."""
        self.is_replaceable = False
        """Whether the worker can get a new object or process."""
        self.is_broken = False
        """Whether the worker must be replaced before its next call."""

        self._random = random
        self._reads_queue = config.order != "partition"
        # With at-most-once, a worker that gave up would lose its records. Their retries are limited anyway.
        self._has_end = work.until_end and config.semantics != "at-most-once"
        self._calls: dict[CallId, FailingCall] = {}
        """The calls that have failed, until their records are committed."""
        self._inherited_attempts: dict[CallId, int] = {}
        self._retries: list[tuple[float, int, Item[Any]]] = []
        """A heap of the retries by their due times. It keeps those of records that have been given up."""
        self._retry_numbers = count()
        self._pausing_call: FailingCall | None = None
        """The call that has paused the worker, if its record has gone back to the queue or the source."""
        self._handed_back: FailingCall | None = None
        """The latest call whose task was left to other workers, for as long as the task may return."""
        self._is_output_rejected = False
        """Whether the producer has rejected an output since the last commit. Calls then prove nothing."""

    # -- the next call ---------------------------------------------------------------------------------------

    @property
    def has_retries(self) -> bool:
        """Whether any record waits for :meth:`take_retry` to return it."""
        retries = self._retries
        while retries and retries[0][2] not in self.failing:
            heapq.heappop(retries)
        return bool(retries)

    @property
    def new_records_at(self) -> float:
        """The time from which the function may be called for records that have not failed."""
        if self.is_ordered:
            return math.inf if self.failing else self.paused_until
        return max(self.streak.new_calls_at, self.paused_until)

    def wake_at(self, ready_at: float) -> float:
        """Return when the next call may begin, if new records are ready at the time ``ready_at``."""
        retry_at = self._retries[0][0] if self.has_retries else math.inf
        return min(max(retry_at, self.paused_until), max(ready_at, self.new_records_at))

    def take_retry(self, now: float) -> Item[Any] | None:
        """Remove and return the record whose retry is due, or None if there is none."""
        if not self.has_retries or self._retries[0][0] > now:
            return None
        _, _, item = heapq.heappop(self._retries)
        return item

    def oldest_failing(self) -> FailingCall | None:
        """Return the call for which the worker has waited longest, or None if it waits for none."""
        return next(iter(self.failing.values()), self._pausing_call or self._handed_back)

    def failing_since(self, call: FailingCall) -> float:
        """Return since when this call, or all calls, have been failing."""
        return min(call.since, self.streak.began_at or math.inf)

    def hand_back(self, item: Item[Any], now: float) -> bool:
        """Give up a task whose retry is due if another worker may do better, and return whether it is so.

        With ``retries``, the task stays, because only this worker knows its attempts.
        """
        began_at = self.streak.began_at
        if self.rule.retries is not None or began_at is None or now - began_at < REPLACE_S:
            return False
        self._handed_back = self.failing.pop(item)
        self._handed_back.due_at = now
        return True

    def forget_handed_back(self, now: float) -> None:
        """Stop waiting for a task that another worker must have taken."""
        if self._handed_back is not None and now > self._handed_back.due_at + _RETURN_S:
            self._handed_back = None
            if self.oldest_failing() is None:
                self.streak.note_rest(now)

    # -- outcomes --------------------------------------------------------------------------------------------

    def note_success(self, items: Sequence[Item[Any]]) -> None:
        """Note that calls have succeeded, of which those for ``items`` may have failed before."""
        if self.failing:
            for item in items:
                self.failing.pop(item, None)
        if not self._is_output_rejected:
            self.streak.note_success()
            self._pausing_call = self._handed_back = self.overdue = None
            self.is_broken = False

    def count_failure(self, item: Item[Any], error: BaseException, now: float) -> FailingCall:
        """Count a failed attempt, and return what is known about the item's call."""
        identity = call_id(item.record)
        call = self._calls.get(identity)
        if call is None:
            if len(self._calls) >= _REMEMBERED_CALLS_MAX:
                del self._calls[next(iter(self._calls))]
            attempts = self._inherited_attempts.pop(identity, 0)
            # A call that has failed in a replaced worker has been failing for as long as that worker's calls.
            since = (self.streak.began_at or now) if attempts else now
            call = self._calls[identity] = FailingCall(item.record, since, attempts)

        call.attempts = max(call.attempts, item.attempts)
        if is_attempt(error):
            call.attempts += 1
        item.attempts = call.attempts
        call.error = error
        return call

    def schedule(self, call: FailingCall, error: BaseException, now: float) -> None:
        """Choose when a failed call is repeated, and check for how long all calls have failed."""
        streak = self.streak
        requested_s = self.rule.requested_delay_s(error, call.attempts)
        streak.note_failure(error, now, is_new=call.since == now, was_delay_requested=requested_s is not None)
        give_up_at = streak.give_up_at if self._has_end else math.inf
        replace_at = streak.replace_at if self.is_replaceable else math.inf
        if now >= give_up_at:
            self.overdue = call
        was_broken = self.is_broken
        self.is_broken = now >= replace_at

        if requested_s is not None:
            call.due_at = now + requested_s
        else:
            # A random delay ends at the next limit, so that the call which decides about it is made on time.
            random_due_at = now + backoff_s(call.attempts, self.rule.first_delay_s, self._random)
            limits = [limit for limit in (give_up_at, replace_at) if limit > now]
            # The replacement begins when a call is due. If a long call holds it up, the backoff continues.
            is_newly_broken = self.is_broken and not was_broken
            call.due_at = now if is_newly_broken else min(random_due_at, *limits, math.inf)
        # In a queue, a record that asks again and again must not keep all others from their first call.
        if retry_signal(error) is not None and (call.since == now or not self._reads_queue):
            self.paused_until = max(self.paused_until, call.due_at)

    def retry_when_due(self, item: Item[Any], call: FailingCall) -> None:
        """Have :meth:`take_retry` return an item once its delay is over."""
        self.failing[item] = call
        heapq.heappush(self._retries, (call.due_at, next(self._retry_numbers), item))

    def hold(self, item: Item[Any], call: FailingCall) -> None:
        """Count an item as failing, whose source repeats the call once :meth:`is_due` says so."""
        self.failing[item] = call

    def is_due(self, item: Item[Any], now: float) -> bool:
        """Return whether an item that its source holds may be called now."""
        return item not in self.failing or now >= self.failing[item].due_at

    def pause_for(self, call: FailingCall, *, is_output_rejected: bool = False) -> None:
        """Make no call until this one is due. Its record is then called as if it were new."""
        self.paused_until = max(self.paused_until, call.due_at)
        self._pausing_call = call
        self._is_output_rejected |= is_output_rejected

    def note_failed_batch(self, error: BaseException, now: float) -> None:
        """Note a failure that belongs to no record yet. The batch's halves obey its ``Retry-After``."""
        if retry_after_s(error):
            delay_s = FailureRule().requested_delay_s(error, attempts=1) or 0.0
            self.paused_until = max(self.paused_until, now + delay_s)

    def note_passed(self, items: Iterable[Item[Any]], now: float) -> None:
        """Note that the worker has got past records without a successful call, as with dead letters."""
        for item in items:
            self.failing.pop(item, None)
        self.streak.note_dead_letter(now)
        self._pausing_call = self._handed_back = self.overdue = None

    def note_committed(self, items: Iterable[Item[Any]]) -> None:
        """Forget the attempts of records that are finished."""
        if self._is_output_rejected:
            self._is_output_rejected = False
            self.note_success([])
        if self._calls:
            for item in items:
                self._calls.pop(call_id(item.record), None)

    def forget(self, items: Iterable[Item[Any]], now: float) -> None:
        """Make no further calls for these items, because the worker has given them up."""
        if self.oldest_failing() is None:
            return
        for item in list(items):
            self.failing.pop(item, None)
            if self._pausing_call is not None and self._pausing_call.record is item.record:
                self._pausing_call = None
        if self.oldest_failing() is None:
            self.streak.note_rest(now)
            self.overdue = None

    def drop_retries(self, now: float) -> None:
        """Give up the records that wait for a retry, because the worker is stopping."""
        self.forget([item for _, _, item in self._retries], now)
        self._retries.clear()

    # -- replacements ----------------------------------------------------------------------------------------

    def note_replaced(self) -> None:
        """Note that the next call goes to a new object or process."""
        self.is_broken = False
        self.streak.note_replaced()

    def history(self, now: float) -> FailureHistory:
        """Return what a replacement in another process passes to :meth:`resume`."""
        own = {identity: call.attempts for identity, call in self._calls.items()}
        attempts = self._inherited_attempts | own
        return FailureHistory(self.streak.history(now), tuple(attempts.items())[-_REMEMBERED_CALLS_MAX:])

    def resume(self, history: FailureHistory, now: float) -> None:
        """Continue with the attempts and the clocks of the worker that this one replaces."""
        self.streak.resume(history.streak, now)
        self._inherited_attempts = dict(history.attempts)
