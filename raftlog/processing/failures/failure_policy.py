"""Decides what a failed call means, and which call to make next. This module does no I/O and reads no clock.

The policy has three parts, and each part's docstring lists its rules. A *judge* (``judges``) says whether a
record is bad. The *pacer* (``pacer``) says what to call, and when. The *deadline* (``deadline``) ends a run
with ``until``. This module passes the outcome of each call to them, in that order of authority: the deadline
can stop the judge, and the pacer only serves it.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, KeysView, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any, Final

from raftlog.processing.failures.deadline import Deadline, Ending
from raftlog.processing.failures.evidence import Failure, History, Success
from raftlog.processing.failures.judges import CountingJudge, WitnessJudge
from raftlog.processing.failures.pacer import Next, Pacer
from raftlog.processing.failures.rules import Rules
from raftlog.processing.failures.suspects import Suspect, Suspects, Ticket
from raftlog.processing.item import Item


@dataclass(slots=True)
class Ruling:
    """The consequences of a call's outcome."""

    bad: list[Suspect] = field(default_factory=list)
    """The records that become dead letters."""
    again: list[Item[Any]] = field(default_factory=list)
    """The records that are called again as if they were new."""
    stops_at: Suspect | None = None
    """The record at which the worker stops with an error."""
    ending: Ending = Ending.NONE
    """Why the deadline stops the worker. If it does not, the worker stops because of ``failures_max``."""


class FailurePolicy:
    """Follows the outcomes of one worker's calls.

    Args:
        rules: the settings.
        random: the source of backoff jitter.
    """

    def __init__(self, rules: Rules, random: Random) -> None:
        suspects = self._suspects = Suspects()
        self.rules: Final = rules
        self.failing: Final[KeysView[Item[Any]]] = suspects.by_item.keys()
        """The records that have failed, and have neither succeeded nor been judged since, oldest first."""
        self.history: Final = History(has_sink=rules.has_sink, has_windows=rules.has_windows)
        self.pacer: Final = Pacer(rules, suspects, random, self._next_deadline)
        self.deadline: Final = Deadline(rules, suspects, self.history, self.pacer)
        self._witnesses = WitnessJudge(rules, suspects, self.history)
        self._counter = CountingJudge(rules)

    @property
    def is_counting(self) -> bool:
        """Whether a record is bad as soon as it has used up its retries."""
        return self.pacer.is_counting

    @property
    def is_failing(self) -> bool:
        """Whether any record is failing, or the function has raised RetryLater since its last success."""
        return bool(self.failing) or self._suspects.failing_since is not None

    @property
    def needs_witness(self) -> bool:
        """Whether only the call of another record can decide about the suspects."""
        if self.is_counting or not self.failing:
            return False
        return self.pacer.is_probing or all(each.needs_witness for each in self._suspects)

    @property
    def lacks_witnesses(self) -> bool:
        """Whether the next step towards the verdict on any suspect is the success of another record."""
        if self.is_counting:
            return False
        return any(
            (each.witnessed is None or each.confirmed is not None) and not each.item.was_judged
            for each in self._suspects
        )

    def waiting_since(self, now: float) -> float | None:
        """Return since when failures have kept the worker from making progress, or None if they do not."""
        times = [self._suspects.failing_since, self.pacer.paused_since(now)]
        if self.rules.is_ordered and self.failing:
            times.append(self._suspects.oldest.opened.time)
        return min((each for each in times if each is not None), default=None)

    def ticket(self, now: float) -> Ticket:
        """Note that a call begins."""
        return self._suspects.ticket(now)

    def forget(self, items: Iterable[Item[Any]]) -> None:
        """Drop the suspects among these records, because the worker has given them up."""
        for item in list(items):
            self._suspects.by_item.pop(item, None)
        if not self.failing:
            self._update_streak()

    def forget_waiting(self) -> None:
        """Drop the suspects for which no call is running, because the worker is stopping."""
        self.forget(each.item for each in self._suspects if not each.is_running)

    def _update_streak(self) -> None:
        if self._suspects.recount_streak():
            self.pacer.refund_probe()
        else:
            self.pacer.end_streak()

    def _next_deadline(self, after: float) -> float:
        if self.rules.retry_delay is not None:
            return math.inf
        lone_at = self._witnesses.lone_at
        deadlines = lone_at(is_network=False), lone_at(is_network=True), self.deadline.due_at
        return min((each for each in deadlines if each > after), default=math.inf)

    def next_call(self, now: float, running: int, *, has_new: bool) -> Item[Any] | Next:
        """Return the suspect to retry now, or whether to call the function for new records.

        Args:
            running: the number of running calls, without those that seem to hang.
            has_new: whether new records are ready for a call.
        """
        prefers_new = bool(self.failing) and self.deadline.waits_for_more_failures(now)
        choice = self.pacer.next_call(now, running, has_new=has_new, prefers_new=prefers_new)
        if isinstance(choice, Next):
            return choice
        choice.is_running = True
        return choice.item

    # -- outcomes --------------------------------------------------------------------------------------------

    def succeeded(
        self, items: Sequence[Item[Any]], success: Success, ticket: Ticket, now: float
    ) -> Ruling | None:
        """Record that the calls for ``items`` have succeeded.

        Return what to do now with the records that failed earlier, or None if no records are failing.
        """
        suspects, deadline = self._suspects, self.deadline
        success = self.history.weigh(success, now, is_failing=bool(self.failing or deadline.given_up_on))
        deadline.note_success(success)
        if deadline.given_up_on is None:
            self._counter.note_success()
            self.pacer.is_counting = not self.rules.waits_out_outages
        self.pacer.note_success()
        if not self.failing:
            if suspects.failing_since is not None:
                self._update_streak()
            return None
        ruling = Ruling()
        if recovered := [suspects.by_item.pop(item) for item in items if item in self.failing]:
            ruling.again = self._note_recovery(recovered, now)
        for suspect in list(suspects):
            if not self.rules.waits_out_outages or suspect.has_witness_in(items, success):
                suspect.is_in_streak, suspect.failing_since = False, None
                if not self.is_counting and self._note_witness(suspect, ticket, now):
                    ruling.bad.append(suspects.by_item.pop(suspect.item))
        self._update_streak()
        return ruling

    def _note_witness(self, suspect: Suspect, ticket: Ticket, now: float) -> bool:
        was_witnessed = suspect.witnessed is not None
        is_bad = self._witnesses.note_witness(suspect, ticket, now)
        if suspect.witnessed is not None and not was_witnessed:
            self.pacer.note_first_witness(suspect, now)
        return is_bad

    def _note_recovery(self, recovered: list[Suspect], now: float) -> list[Item[Any]]:
        """Return the records to call again, now that these suspects have turned out to be good."""
        cleared = [each.item for each in self.pacer.note_recovery(recovered[0], now)]
        self.forget(cleared)
        self._witnesses.note_recovery()
        again = [item for item in cleared if not item.is_trial]
        if self.pacer.overtakers:
            again += self.pacer.overtakers.take_back([*(each.item for each in recovered), *again])
            again.sort(key=lambda item: item.record.offset)
        return again

    def failed(
        self, item: Item[Any], error: BaseException, failure: Failure, ticket: Ticket, now: float
    ) -> Ruling:
        """Record that the call for one record has failed.

        The result says which records to dead-letter, and whether the worker must stop.
        """
        suspect = self._suspects.by_item.get(item) or self._open(item, error, failure, ticket, now)
        suspect.error, suspect.failure = error, failure
        suspect.is_running, suspect.tried = False, ticket.number
        suspect.tries += 1
        self.pacer.note_cost(failure, ticket, now)
        if self._witnesses.needs_no_witness(item, failure):
            if failure.is_proven or item.attempts >= suspect.needed_tries:
                return self._condemn([suspect])
            suspect.due_at = now + self.pacer.backoff_s(suspect.tries)
            return Ruling()
        self._suspects.note_failure(suspect, now)
        if failure.is_invalid_field:
            self.pacer.skip_first_backoff()
        ending = self.deadline.check(failure, self._witnesses.lone_at(is_network=False), now)
        if ending not in (Ending.NONE, Ending.UNDECIDED):
            return self._end(ending, suspect, now)
        self.pacer.schedule_retry(suspect, ticket, now)
        if self.is_counting:
            if not self._counter.judge(suspect):
                return Ruling()
            return Ruling(stops_at=suspect) if self._counter.is_function_broken else self._condemn([suspect])
        if self.pacer.is_decisive(suspect, ticket, now):
            self._witnesses.confirm(suspect, now)
        is_lone = ending is Ending.NONE and not self.pacer.has_new
        return self._condemn(self._witnesses.judge_lone(now)) if is_lone else Ruling()

    def _open(
        self, item: Item[Any], error: BaseException, failure: Failure, ticket: Ticket, now: float
    ) -> Suspect:
        needed = self.rules.retries + 1 if failure.is_retried else 1 if failure.is_invalid_field else 2
        suspect = Suspect(item, error, failure, self.ticket(now), self._counter.successes, needed, needed)
        if not self._witnesses.needs_no_witness(item, failure):
            suspect.quick_tries = self.pacer.quick_tries(suspect, ticket, now)
            self._witnesses.note_suspect(suspect, now)
        self._suspects.by_item[item] = suspect
        return suspect

    def _condemn(self, bad: list[Suspect]) -> Ruling:
        self.forget(each.item for each in bad)
        return Ruling(bad)

    def _end(self, ending: Ending, suspect: Suspect, now: float) -> Ruling:
        if ending is not Ending.GIVE_UP:
            at = suspect if ending is Ending.NEVER_WORKED else self._suspects.oldest
            return Ruling(stops_at=at, ending=ending)
        self.pacer.is_counting = True
        for each in self._suspects:
            each.due_at = now
        return Ruling()  # the verdicts must begin with the oldest suspect, which is due now

    def postponed(self, items: Sequence[Item[Any]], delay_s: float, now: float) -> bool:
        """Note that the function has raised RetryLater for these records, and pause all calls.

        Return False if a call with ``until`` has waited long enough, and must end.
        """
        for item in items:
            if (suspect := self._suspects.by_item.get(item)) is not None:
                suspect.is_running = False
        if self._suspects.failing_since is None:
            self._suspects.failing_since = now
        self.pacer.pause(delay_s, now)
        return now < self.deadline.due_at
