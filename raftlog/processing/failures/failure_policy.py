"""Decides what a failed call means, and which call to make next. This module does no I/O and reads no clock.

The policy has three parts, and each part's docstring lists its rules. A *judge* (``judges``) says whether a
record is bad. The *pacer* (``pacer``) says what to call, and when. The *deadline* (``deadline``) ends a run
with ``until``. This module passes the outcome of each call to them.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, KeysView, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any, Final, TypeAlias

from raftlog.client.work.network_errors import refusal_delay_s
from raftlog.processing.failures.deadline import Deadline, Ending
from raftlog.processing.failures.evidence import Failure, History, Success
from raftlog.processing.failures.judges import CountingJudge, WitnessJudge
from raftlog.processing.failures.pacer import Next, Pacer
from raftlog.processing.failures.refusals import RefusedCall
from raftlog.processing.failures.rules import Rules
from raftlog.processing.failures.suspects import Suspect, Suspects, Ticket
from raftlog.processing.item import Item

FailedItem: TypeAlias = tuple[Item[Any], BaseException, Failure]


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
    def counts_retries(self) -> bool:
        """Whether a record is bad as soon as it has used up its retries."""
        return self.pacer.counts_retries

    @property
    def is_failing(self) -> bool:
        """Whether any record is failing, or the function has raised RetryLater since its last success."""
        return bool(self.failing) or self._suspects.failing_since is not None

    @property
    def has_retries(self) -> bool:
        """Whether any record is to be called again. A refused batch may have lost its only suspect."""
        return bool(self.failing or self.pacer.refusals.waiting)

    @property
    def needs_witness(self) -> bool:
        """Whether only the call of another record can decide about the suspects."""
        if self.counts_retries or not self.failing:
            return False
        return self.pacer.is_probing or all(suspect.needs_witness for suspect in self._suspects)

    @property
    def lacks_witnesses(self) -> bool:
        """Whether the next step towards the verdict on any suspect is the success of another record."""
        if self.counts_retries:
            return False
        for suspect in self._suspects:
            lacks_first_witness = suspect.witnessed is None
            lacks_second_witness = suspect.confirmed is not None
            # A record that was judged before needs no witness, and neither does a refused call.
            is_exempt = suspect.item.was_judged or suspect.refused_at is not None
            if (lacks_first_witness or lacks_second_witness) and not is_exempt:
                return True
        return False

    def waiting_since(self, now: float) -> float | None:
        """Return since when failures have kept the worker from making progress, or None if they do not."""
        times = [self._suspects.failing_since, self.pacer.paused_since(now)]
        if self.rules.is_ordered and self.failing:
            times.append(self._suspects.oldest.first_failure_ticket.time)
        return min((since for since in times if since is not None), default=None)

    def ticket(self, now: float) -> Ticket:
        """Note that a call begins."""
        return self._suspects.ticket(now)

    def forget(self, items: Iterable[Item[Any]]) -> None:
        """Drop the suspects among these records, because the worker has given them up."""
        for item in list(items):
            self._suspects.by_item.pop(item, None)
        if not self.failing:
            self._update_streak(has_progressed=True)

    def drop_retries(self, *, has_running_calls: bool) -> None:
        """Drop the records that are to be called again, because the worker is stopping."""
        self.pacer.refusals.waiting.clear()
        self.forget(
            suspect.item for suspect in self._suspects if not (suspect.is_running and has_running_calls)
        )

    def _update_streak(self, *, has_progressed: bool) -> None:
        # The streak outlasts a success if another part of the user's code is still failing.
        is_still_failing = self._suspects.recount_streak()
        if is_still_failing:
            self.pacer.refund_probe()
        else:
            self.pacer.end_streak(has_progressed=has_progressed)
        if has_progressed:
            self.deadline.note_progress()

    def _next_deadline(self, after: float) -> float:
        """Return the first time beyond ``after`` from which a failure has other consequences, or infinity."""
        if self.rules.retry_delay is not None:
            return math.inf
        lone_at = self._witnesses.lone_at
        deadlines = lone_at(is_network=False), lone_at(is_network=True), self.deadline.due_at
        return min((deadline for deadline in deadlines if deadline > after), default=math.inf)

    def next_call(self, now: float, running: int, *, has_new: bool) -> Item[Any] | RefusedCall | Next:
        """Return the record or the refused call to retry now, or whether to call the function for new
        records.

        Args:
            running: the number of running calls, without those that seem to hang.
            has_new: whether new records are ready for a call.
        """
        prefers_new = bool(self.failing) and self.deadline.waits_for_more_failures(now)
        choice = self.pacer.next_call(now, running, has_new=has_new, prefers_new=prefers_new)
        if not isinstance(choice, Suspect):
            return choice
        choice.is_running = True
        return choice.item

    # -- outcomes --------------------------------------------------------------------------------------------

    def succeeded(
        self, items: Sequence[Item[Any]], success: Success, ticket: Ticket, now: float
    ) -> Ruling | None:
        """Record that the calls for ``items`` have succeeded.

        Return what to do now with the *suspects*, the records that failed earlier and are not judged yet, or
        None if there are none. A success in the same user code is a *witness* for a suspect: it shows that
        the failure was probably not an outage.
        """
        suspects = self._suspects
        success = self._note_success(success, now)
        if not self.failing:
            if suspects.failing_since is not None:
                self._update_streak(has_progressed=True)
            return None

        ruling = Ruling()
        recovered = [suspects.by_item.pop(item) for item in items if item in self.failing]
        if recovered:
            # Suspects have succeeded after all. Other records may then have to be called again, for example
            # to keep the order of a key.
            ruling.again = self._note_recovery(recovered, now)

        ruling.bad = self._judge_suspects_after_success(items, success, ticket, now)

        has_progressed = bool(ruling.bad) or not suspects or self._can_commit_any(items)
        self._update_streak(has_progressed=has_progressed)
        return ruling

    def _note_success(self, success: Success, now: float) -> Success:
        """Report a success to the history, the deadline and the pacer. Return it as the history has weighed
        it.
        """
        deadline = self.deadline
        success = self.history.record_success(
            success, now, is_failing=bool(self.failing or deadline.given_up_on)
        )
        deadline.note_success(success)
        if deadline.given_up_on is None:
            self._counter.note_success()
            # The run is not past its deadline, so return from counting retries to waiting for witnesses, if
            # the settings allow that. A success can end the counting, but never begin it.
            if self.pacer.counts_retries:
                self._choose_judge()

        self.pacer.note_success()
        return success

    def _judge_suspects_after_success(
        self, items: Sequence[Item[Any]], success: Success, ticket: Ticket, now: float
    ) -> list[Suspect]:
        """Note the witness of each suspect that now has one. Remove and return those that are proven bad."""
        bad = []
        for suspect in list(self._suspects):
            # The *streak* is the current series of consecutive failures. If outages are not waited out, every
            # success ends it, whichever code has run.
            if not self.rules.waits_out_outages or suspect.has_witness_in(items, success):
                suspect.is_in_streak = False
                suspect.failing_since = None
                if not self.counts_retries and self._note_witness(suspect, ticket, now):
                    bad.append(self._suspects.by_item.pop(suspect.item))
        return bad

    def _can_commit_any(self, items: Sequence[Item[Any]]) -> bool:
        """Return whether any of these results is final, because it is neither a trial's nor may be taken
        back.
        """
        if not items:  # the calls of a step with state
            return True

        def may_be_taken_back(item: Item[Any]) -> bool:
            return self.rules.is_ordered and any(suspect.precedes(item) for suspect in self._suspects)

        return any(not (item.is_trial or may_be_taken_back(item)) for item in items)

    def _note_witness(self, suspect: Suspect, ticket: Ticket, now: float) -> bool:
        """Tell the judge and the pacer that a suspect has a witness, and return whether its record is bad."""
        was_witnessed = suspect.witnessed is not None
        is_bad = self._witnesses.note_witness(suspect, ticket, now)
        if suspect.witnessed is not None and not was_witnessed:
            self.pacer.note_first_witness(suspect, now)
        return is_bad

    def _note_recovery(self, recovered: list[Suspect], now: float) -> list[Item[Any]]:
        """Return the records to call again, now that these suspects have turned out to be good."""
        first = recovered[0]
        cleared = [suspect.item for suspect in self.pacer.note_recovery(first, now)]
        self.forget(cleared)
        # A record without tries was only refused, which casts no doubt on any verdict.
        if first.failed_tries:
            self._witnesses.note_recovery()

        grace = self.pacer.refusals.grace
        if any(suspect.item is grace.outlasted_by for suspect in recovered):
            grace.resume()

        again = [item for item in cleared if not item.is_trial]
        if self.pacer.overtakers:
            overtaken = [suspect.item for suspect in recovered] + again
            again += self.pacer.overtakers.take_back(overtaken)
            again.sort(key=lambda item: item.record.offset)
        return again

    def is_excused_refusal(self, item: Item[Any], error: BaseException, failure: Failure, now: float) -> bool:
        """Return whether a failure is a refusal that uses up no attempt. If so, call :meth:`refused`."""
        if not (self.rules.waits_out_outages and failure.is_network) or refusal_delay_s(error) is None:
            return False
        return self.pacer.refusals.excuses(self._suspects.by_item.get(item), now)

    def refused(
        self,
        failed: Sequence[FailedItem],
        ticket: Ticket,
        now: float,
        *,
        batch: Sequence[Item[Any]] = (),
        is_partial: bool = False,
    ) -> None:
        """Record that a call was refused, and hold it for another try.

        Args:
            failed: the records that were refused.
            batch: all records of the call if it has raised, so that only the first is in ``failed``.
            is_partial: whether other records of the call have succeeded. The backoff and the grace period
                then start again, because a large batch may take minutes to get through a rate limit.
        """
        suspects = [self._note_failure(item, error, failure, ticket, now) for item, error, failure in failed]
        for suspect in suspects:
            if suspect.refused_at is None or is_partial:
                suspect.refused_at = now
                suspect.refusals = 0
            suspect.is_running = True  # A refused call keeps its thread until it is repeated.
            suspect.refusals += 1
            self._suspects.note_failure(suspect, now)

        first = suspects[0]
        retry_after_s = max(refusal_delay_s(suspect.error) or 0.0 for suspect in suspects)
        delay_s = max(retry_after_s, self.pacer.backoff_s(first.refusals))
        items = batch or [suspect.item for suspect in suspects]
        self.pacer.refusals.hold(items, first, delay_s, now, has_raised=bool(batch))

    def failed(
        self, item: Item[Any], error: BaseException, failure: Failure, ticket: Ticket, now: float
    ) -> Ruling:
        """Record that the call for one record has failed, and schedule its retry. Return which records to
        dead-letter, and whether the worker must stop.

        The failed record is a *suspect*. It normally becomes a dead letter only after a *witness*, the
        success of another record, has ruled out an outage. There are three exceptions: the record is already
        known to be bad, the worker counts retries instead of waiting out outages, or the record is *lone*,
        which means that only a few records are failing and no witness has arrived in time.
        """
        suspect = self._note_failure(item, error, failure, ticket, now)
        self._count_failed_try(suspect, ticket, now)
        self.pacer.note_cost(failure, ticket, now)

        if self._witnesses.needs_no_witness(item, failure):
            return self._judge_without_witness(suspect, failure, now)

        self._suspects.note_failure(suspect, now)
        if failure.is_invalid_field:
            # An invalid field does not indicate an overloaded service, so other records can be tried at once.
            self.pacer.skip_first_backoff()

        # In a run with ``until``, the failure may end the run. ``lone_at`` is when the worker stops waiting
        # for a witness.
        ending = self.deadline.check(failure, self._witnesses.lone_at(is_network=False), now)
        if ending not in (Ending.NONE, Ending.UNDECIDED):
            return self._end(ending, suspect, now)

        self.pacer.schedule_retry(suspect, ticket, now)
        if self.counts_retries:
            return self._judge_by_counting(suspect)

        # A retry is *decisive* if it began well after a witness had succeeded, so that an outage cannot
        # explain its failure. ``confirm`` notes that as evidence against the record.
        if self.pacer.is_decisive(suspect, ticket, now):
            self._witnesses.confirm(suspect, now)
        # Do not judge lone records yet if a new record, here or in another worker, may still provide a
        # witness.
        if ending is Ending.UNDECIDED or self.pacer.has_new_records:
            return Ruling()
        return self._rule_as_bad(self._witnesses.judge_lone(now))

    def _count_failed_try(self, suspect: Suspect, ticket: Ticket, now: float) -> None:
        """Note that the suspect's running call, which began with ``ticket``, has failed."""
        if suspect.refused_at is not None:
            # A service has refused the record's previous call, which was excused. The wait for a witness
            # therefore begins only now.
            suspect.refused_at = None
            self._suspects.newest_at = now
        suspect.is_running = False
        suspect.last_ticket_number = ticket.number
        suspect.failed_tries += 1

    def _judge_without_witness(self, suspect: Suspect, failure: Failure, now: float) -> Ruling:
        """Dead-letter or retry a record for which no outage needs to be ruled out."""
        if failure.is_proven or suspect.item.attempts >= suspect.needed_tries:
            return self._rule_as_bad([suspect])
        suspect.due_at = now + self.pacer.backoff_s(suspect.failed_tries)
        return Ruling()

    def _judge_by_counting(self, suspect: Suspect) -> Ruling:
        is_bad = self._counter.judge(suspect)
        if not is_bad:
            return Ruling()
        if self._counter.is_function_broken:
            return Ruling(stops_at=suspect)
        return self._rule_as_bad([suspect])

    def _note_failure(
        self, item: Item[Any], error: BaseException, failure: Failure, ticket: Ticket, now: float
    ) -> Suspect:
        """Return the suspect for a record that has just failed, and create it after the first failure."""
        suspect = self._suspects.by_item.get(item)
        if not self._witnesses.needs_no_witness(item, failure):
            self.deadline.note_failure(failure, now, is_new=suspect is None)
            self._choose_judge()

        if suspect is None:
            suspect = self._create_suspect(item, error, failure, ticket, now)
        suspect.error = error
        suspect.failure = failure
        return suspect

    def _choose_judge(self) -> None:
        self.pacer.counts_retries = self.deadline.given_up_on is not None or not self.rules.waits_out_outages

    def _create_suspect(
        self, item: Item[Any], error: BaseException, failure: Failure, ticket: Ticket, now: float
    ) -> Suspect:
        """Create and register the suspect for a record that has failed for the first time.

        A *suspect* is a failed record that is not judged yet. It must fail ``needed_tries`` times to become a
        dead letter. After ``quick_tries`` failures, the worker looks for a *witness*, which is another record
        whose success rules out an outage.
        """
        if failure.is_retried:
            needed_tries = self.rules.retries + 1
        elif failure.is_invalid_field:
            # A retry cannot repair a missing or invalid field.
            needed_tries = 1
        else:
            needed_tries = 2  # The call is repeated once, only to rule out an outage.

        suspect = Suspect(
            item,
            error,
            failure,
            first_failure_ticket=self.ticket(now),
            successes=self._counter.successes,
            quick_tries=needed_tries,
            needed_tries=needed_tries,
        )
        if not self._witnesses.needs_no_witness(item, failure):
            suspect.quick_tries = self.pacer.quick_tries(suspect, ticket, now)
            self._witnesses.note_suspect(suspect, now)
        self._suspects.by_item[item] = suspect
        return suspect

    def _rule_as_bad(self, bad: list[Suspect]) -> Ruling:
        self.forget(suspect.item for suspect in bad)
        return Ruling(bad)

    def _end(self, ending: Ending, suspect: Suspect, now: float) -> Ruling:
        """Stop the worker, or switch to counting retries if the deadline has given up waiting."""
        if ending is not Ending.GIVE_UP:
            stops_at = self._suspects.oldest if ending is Ending.MISSPELT else suspect
            return Ruling(stops_at=stops_at, ending=ending)

        self._choose_judge()
        for other in self._suspects:
            other.due_at = now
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
        self.deadline.note_failure(Failure(), now, is_new=False)
        self.pacer.pause(delay_s, now)
        return now < self.deadline.due_at
