"""Decides which call to make next, and when: backoffs, probing, concurrency and overtaking.

The pacer passes no verdicts. It makes the calls that the judge needs, without flooding a failing service.
These are its rules, each with its reason:

- A refused call keeps its thread, and is repeated after a backoff or its ``Retry-After`` (``refusals``). The
  service has done nothing, so no witness is needed. The other threads continue, and a service that refuses
  everything gets only as many records as there are threads.
- After several failures in a row, the worker *probes* in rounds: a backoff, the oldest suspect, and up to 32
  later records. Calls that succeed, or that fail at once and not because of the network, are not counted.
  Later records get past a run of bad ones. The oldest suspect goes first, so that calls stay in order when an
  outage ends.
- When a suspect succeeds, the others start afresh, and for 30 s a suspect must keep failing four times as
  long as that recovery took, up to 4 s. Under a rate limit, good records fail between successes, just as bad
  ones do.
- After six or more failures in a row, the retries that follow the first witness wait twice as long as those
  failures took, unless that exceeds 4 s. Without the wait, two calls that get past a rate limit would make
  dead letters of all those records.
- Each success allows one more simultaneous call, and each recovery four fewer. After an outage, the worker
  starts with one. A rate-limited or recovering service is not flooded. Bad records cost no concurrency,
  because they never recover.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from random import Random
from typing import Final, NamedTuple

from raftlog.client.cluster.retry import BACKOFF, Backoff
from raftlog.client.work.counted_retries import retry_delay_s
from raftlog.client.work.patience import LONE_RECORDS_MAX
from raftlog.processing.failures.evidence import Failure
from raftlog.processing.failures.overtakers import Overtakers
from raftlog.processing.failures.refusals import Refusals, RefusedCall
from raftlog.processing.failures.rules import Rules
from raftlog.processing.failures.suspects import Suspect, Suspects, Ticket

PAUSE_MAX_S: Final = 5.0
"""The longest default backoff, and thus about the time in which a worker notices the end of an outage."""
PROBES_MAX: Final = 32
"""During a suspected outage, the worker tries later records to see whether any of them succeeds. This is the
maximum number that it tries between two backoffs.

Calls that succeed, or that fail quickly without a network error, do not count towards the limit.
"""
_QUICK_RETRIES: Final = 3
_QUICK_BACKOFF_S: Final = 0.015, 0.02, 0.025
"""The backoffs before the first three retries. They have no jitter, so that records which failed together are
retried together.
"""
_CHEAP_CALL_S: Final = 0.02
"""A record whose calls fail faster than this gets all its retries before a later record overtakes it. For
slower calls, the last retry is saved for after the first witness, so that a bad record costs no extra call.
"""
_SLOW_BACKOFF: Final = Backoff(first_s=0.1, factor=2.0, max_s=PAUSE_MAX_S / 1.25)
"""The backoff after the quick retries. Jitter adds up to 25 %, and the result must stay within PAUSE_MAX_S.
"""
_STREAK_MIN: Final = 3
_STREAK_MAX: Final = 16
"""Probing begins when as many records have failed in a row as calls may overlap, within these bounds."""
_LINGER_S: Final = 0.25
"""How long a round of probing waits for the source to supply another record."""
_STALE_S: Final = 0.5
"""After a backoff of this length, a success says nothing about the failures before it."""
_REFILL_MAX_S: Final = 4.0
"""The longest wait between the success that ends a streak and the retries of its suspects."""
_PATIENCE_FACTOR: Final = 4
_PATIENCE_MAX_S: Final = 4.0
_PATIENCE_LASTS_S: Final = 30.0
_RETRIES_PER_PATIENCE: Final = 8
"""While a suspect must keep failing after its first witness, its backoff is at most that time divided by
this.
"""
_CALLS_LOST_PER_RECOVERY: Final = 4
"""Each success allows one more call at once, and each transient failure this many fewer. Under a rate limit,
the number settles where about a fifth of the calls fail, and rare failures cost no throughput.
"""


class Next(Enum):
    """What to call next, if it is not a suspect."""

    NEW = auto()
    NOTHING = auto()


class _Pause(NamedTuple):
    """The period in which the function has asked not to be called."""

    since: float
    until: float


class _Patience(NamedTuple):
    """The extra caution that follows the recovery of a suspect."""

    duration_s: float
    """For how long a suspect must keep failing after its first witness."""
    until: float
    """The time at which this requirement expires."""


class Pacer:
    """Chooses the calls of one worker.

    Args:
        random: the source of backoff jitter.
        next_deadline: takes a time, and returns the next one from which a failure means something else. No
            backoff extends beyond it.
    """

    def __init__(
        self, rules: Rules, suspects: Suspects, random: Random, next_deadline: Callable[[float], float]
    ) -> None:
        self.counts_retries = not rules.waits_out_outages
        """Whether retries are counted, so that no *witness* is needed, which is another record whose success
        rules out an outage.
        """
        self.has_new_records = False
        """Whether new records were ready for a call when the pacer was last asked."""
        self.wake_at = math.inf
        """When to ask again, after :meth:`next_call` has named no call."""
        self.overtakers: Final = Overtakers()
        self.refusals: Final = Refusals(rules)

        self._rules = rules
        self._suspects = suspects
        self._random = random
        self._next_deadline = next_deadline

        self._retry_later_pause = _Pause(since=0.0, until=-math.inf)
        self._concurrency_limit = rules.threads
        """The number of calls that may overlap at present."""
        # The worker *probes*, with one call at a time, while many failures in a row suggest an outage. This
        # flag says whether it has done so since a failed record last recovered.
        self._has_probed = False
        self._out_of_records_at = math.inf
        """The time at which the source ran out of new records to try, or infinity if it has some."""
        # After a failed record has recovered, others must keep failing for this long before they are judged
        # bad.
        self._patience = _Patience(duration_s=0.0, until=0.0)
        self._probe_round = _Round()
        self._due_for_confirmation: deque[Suspect] = deque()
        """The failed records that are due for the retry which decides whether they are bad. This cache avoids
        scanning all failed records before every retry.
        """

    @property
    def is_probing(self) -> bool:
        """Whether the worker makes one call at a time, which it does after many consecutive failures."""
        streak_min = max(_STREAK_MIN, min(self._concurrency_limit, _STREAK_MAX))
        return not self.counts_retries and self._suspects.streak >= streak_min

    def has_tried_all(self, now: float) -> bool:
        """Return whether the worker has tried all available records without finding one that succeeds."""
        return now >= self._out_of_records_at + _LINGER_S and not self.counts_retries

    def paused_since(self, now: float) -> float | None:
        """Return since when the function has asked not to be called, or None if it may be called."""
        since, until = self._retry_later_pause
        return since if now < until else None

    # -- choosing calls --------------------------------------------------------------------------------------

    def next_call(
        self, now: float, running: int, *, has_new: bool, prefers_new: bool
    ) -> Suspect | RefusedCall | Next:
        """Return the suspect or the refused call to retry now, or whether to call the function for new
        records.

        Args:
            running: the number of running calls, without those that seem to hang.
            has_new: whether new records are ready for a call.
            prefers_new: whether those go before all retries.
        """
        self.wake_at = math.inf
        self.has_new_records = has_new
        # The function has raised RetryLater, which pauses all calls.
        if now < self._retry_later_pause.until:
            self.wake_at = self._retry_later_pause.until
            return Next.NOTHING
        if running >= self._concurrency_limit:
            return Next.NOTHING

        # A call is *refused* if a service has rejected it without doing anything, as with HTTP 429.
        if self.refusals.waiting:
            if (refused := self.refusals.take_due(now)) is not None:
                return refused
            self.wake_at = self.refusals.wake_at
            # A refused call keeps its thread while it waits.
            busy_threads = running + len(self.refusals.waiting)
            if busy_threads >= self._concurrency_limit:
                return Next.NOTHING

        # A *suspect* is a record that has failed, and is not judged yet.
        if not self._suspects.by_item:
            return Next.NEW if has_new else Next.NOTHING

        self._note_supply_of_records(now, running, has_new=has_new)

        if has_new and prefers_new:
            return Next.NEW
        if self.is_probing:
            return self._next_probe(now, running)
        return self._next_retry(now, running)

    def _note_supply_of_records(self, now: float, running: int, *, has_new: bool) -> None:
        """Track since when there has been no new record to try, for :meth:`has_tried_all`."""
        if not (has_new or running):
            self._out_of_records_at = min(self._out_of_records_at, now)
        elif has_new and not self.has_tried_all(now):
            self._out_of_records_at = math.inf

    def _next_retry(self, now: float, running: int) -> Suspect | Next:
        """Choose the next call while failures are too few to suggest an outage.

        Prefer a *suspect*, a failed record that is not judged yet, whose retry is due. A suspect may be
        waiting for a *witness*, which is another record whose success rules out an outage.
        """
        if (cached := self._pop_due_for_confirmation(now)) is not None:
            return cached

        # Count the suspects that only wait for their backoff to end, because they may keep their threads from
        # new records.
        backing_off = 0
        for suspect in self._suspects:
            if suspect.is_running:
                continue
            waits_for_witness = suspect.needs_witness and not self.counts_retries

            if suspect.due_at <= now:
                if waits_for_witness and self.has_new_records:
                    # Only a new record can be the witness. If calls take longer than the backoff, some retry
                    # is always due, and would keep new records from ever being tried.
                    continue
                if suspect.is_ready_to_confirm(now):
                    self._due_for_confirmation.extend(
                        other for other in self._suspects if other.is_ready_to_confirm(now)
                    )
                return suspect

            self.wake_at = min(self.wake_at, suspect.due_at)
            if not waits_for_witness:
                backing_off += 1
                # When calls are in order, a suspect holds back the later ones during its backoff. With
                # counted retries, it always does. Otherwise it does so only until it needs or has a witness.
                if self._rules.is_ordered and (self.counts_retries or suspect.witnessed is None):
                    break  # no later record may overtake this one

        return self._new_if_thread_is_free(running, backing_off)

    def _pop_due_for_confirmation(self, now: float) -> Suspect | None:
        """Return a cached suspect that has a witness, and is due for the retry that decides about it."""
        while self._due_for_confirmation:
            suspect = self._due_for_confirmation.popleft()
            # The record may have succeeded, been judged or lost its witness since it entered the cache.
            is_still_suspect = self._suspects.by_item.get(suspect.item) is suspect
            if is_still_suspect and suspect.is_ready_to_confirm(now):
                return suspect
        return None

    def _new_if_thread_is_free(self, running: int, backing_off: int) -> Next:
        """Choose new records if there are any, and if the suspects that back off leave a thread free."""
        busy = running + len(self.refusals.waiting)
        # A suspect keeps its thread during a short backoff, so that a short outage affects few records. A
        # backoff from ``retry_delay`` may be long, so it keeps the thread only if calls must be in order.
        if self._rules.retry_delay is None or self._rules.is_ordered:
            busy += backing_off
        return Next.NEW if self.has_new_records and busy < self._concurrency_limit else Next.NOTHING

    def _next_probe(self, now: float, running: int) -> Suspect | Next:
        """Choose the next call while the worker is *probing*, because many failures in a row suggest an
        outage.

        The worker then makes one call at a time, in rounds. A round consists of a retry of the oldest
        *suspect* (a failed record that is not judged yet), a limited number of calls for other records, and a
        backoff.
        """
        if running:
            return Next.NOTHING
        self._has_probed = True

        current = self._probe_round
        backoff_s, idle_since = self._start_backoff(current, now)

        # During a suspected outage, failed records are retried in rounds. The next round begins one backoff
        # after the last call that put load on the failing service. Other calls do not restart the backoff, or
        # a steady flow of new records could postpone the retries for ever.
        backoff_ends_at = current.backoff_began_at + backoff_s
        # A backoff also ends at the next deadline, which is a time from which a failure has other
        # consequences, such as stopping the worker.
        next_round_at = min(backoff_ends_at, self._next_deadline(current.backoff_began_at))

        # Other records are tried only while the round has calls left in its budget. ``idle_since`` is when
        # the worker became free for another call, and a record must turn up within _LINGER_S of that.
        may_probe = current.probes_left > 0 and now < min(idle_since + _LINGER_S, next_round_at)
        if may_probe and self.has_new_records:
            return current.spend(Next.NEW)

        idle = [suspect for suspect in self._suspects if not suspect.is_running]
        if may_probe and not current.has_tried_new:
            # The oldest suspect may be a bad record, and would then never show that the outage is over. For
            # lack of new records, probe with the other suspects that this round has not tried yet.
            if (untried := _untried_in_round(idle, current)) is not None:
                return current.spend(untried)

        if now < next_round_at:
            self.wake_at = min(self.wake_at, next_round_at)
            return Next.NOTHING

        # After a long backoff, earlier successes no longer show that the service is up.
        if backoff_s >= _STALE_S:
            self._suspects.forget_witnesses()
        return self._begin_next_round(idle)

    def _start_backoff(self, current: _Round, now: float) -> tuple[float, float]:
        """Choose the round's backoff, and restart it after each call that counts towards the limit.

        Return the backoff, and the time since which the worker could have made another call.
        """
        if current.backoff_s is None:
            current.backoff_s = self.backoff_s(_QUICK_RETRIES + 1 + current.number)
        if current.idle_since is None:
            current.idle_since = now
            if current.was_last_call_counted:
                current.backoff_began_at = now
        return current.backoff_s, current.idle_since

    def _begin_next_round(self, idle: list[Suspect]) -> Suspect | Next:
        """Begin a round of probing, and return its first call, which is for the oldest idle suspect."""
        number = self._probe_round.number + 1
        # The budget doubles in each round. The exponent is capped because a long outage has very many rounds.
        probes = min(2 ** min(number, 16), PROBES_MAX)
        self._probe_round = _Round(number, first_ticket_number=self._suspects.tickets + 1, probes_left=probes)

        if idle:
            return idle[0]
        return Next.NEW if self.has_new_records else Next.NOTHING

    def backoff_s(self, failures: int) -> float:
        """Return the backoff after this many failures of a record."""
        if (first_s := self._rules.retry_delay) is not None:
            doubled = retry_delay_s(first_s, failures)
            if self.counts_retries or failures <= _QUICK_RETRIES:
                return doubled
            # The retries are over, and the worker only needs to notice the end of an outage.
            return max(first_s, _SLOW_BACKOFF.delay(failures - _QUICK_RETRIES, self._random))

        if self.counts_retries:
            return BACKOFF.delay(failures, self._random)
        if failures <= _QUICK_RETRIES:
            return _QUICK_BACKOFF_S[failures - 1]
        return _SLOW_BACKOFF.delay(failures - _QUICK_RETRIES, self._random)

    # -- failures --------------------------------------------------------------------------------------------

    def quick_tries(self, suspect: Suspect, ticket: Ticket, now: float) -> int:
        """Return how often a new suspect may fail before the worker looks for a witness."""
        if self.is_probing or (self._rules.is_ordered and self._suspects):
            # Other records are already failing, and this one was tried to find out whether any record
            # succeeds. Allow it only one try for now, so that the next record is tried sooner.
            return 1

        is_cheap = now - ticket.time < _CHEAP_CALL_S
        has_all_at_once = suspect.failure.is_retried and self._rules.is_ordered and is_cheap
        if has_all_at_once:
            return suspect.needed_tries
        return suspect.needed_tries - 1  # The last try is saved for after the first witness.

    def note_cost(self, failure: Failure, ticket: Ticket, now: float) -> None:
        """Decide whether a failed call counts towards the limit on calls during a suspected outage."""
        # The limit on calls protects a service that is down. A call that fails quickly and without a network
        # error probably just had a bad record, so it does not count towards the limit. The exception is when
        # a retry has recently succeeded: quick failures may then come from the service's rate limit.
        is_cheap = now - ticket.time < _CHEAP_CALL_S
        has_recent_recovery = now < self._patience.until
        if is_cheap and not failure.is_network and not has_recent_recovery:
            self._probe_round.refund()

    def skip_first_backoff(self) -> None:
        """Try the next records without a backoff, because the failure does not indicate an overloaded
        service.
        """
        if not self._probe_round.number:
            self._probe_round.backoff_s = 0.0

    def is_decisive(self, suspect: Suspect, ticket: Ticket, now: float) -> bool:
        """Return whether a failed retry began long enough after the first witness to count against its
        record.
        """
        witnessed = suspect.witnessed
        if witnessed is None or suspect.confirmed is not None:
            return False
        return ticket.number > witnessed.number and ticket.time >= witnessed.time + self._patience_s(now)

    def schedule_retry(self, suspect: Suspect, ticket: Ticket, now: float) -> None:
        """Set the time of the next try, for a record that has just failed."""
        suspect.due_at = now + self.backoff_s(suspect.failed_tries)
        if self.counts_retries or self._rules.retry_delay is not None:
            return

        awaits_decision = suspect.witnessed is not None and suspect.confirmed is None
        if awaits_decision and not self.is_decisive(suspect, ticket, now):
            suspect.due_at = min(suspect.due_at, now + self._patience_s(now) / _RETRIES_PER_PATIENCE)
        if not self.is_probing:
            suspect.due_at = min(suspect.due_at, self._next_deadline(now))

    def pause(self, delay_s: float, now: float) -> None:
        """Make no call for this long, because the function has raised RetryLater."""
        since, until = self._retry_later_pause
        if now >= until:  # The previous pause has ended, so this one does not extend it.
            since = now
        until = max(until, now + max(delay_s, BACKOFF.first_s))
        self._retry_later_pause = _Pause(since, until)
        self._reduce_concurrency()

    def _reduce_concurrency(self) -> None:
        self._concurrency_limit = max(self._concurrency_limit - _CALLS_LOST_PER_RECOVERY, 1)

    # -- successes -------------------------------------------------------------------------------------------

    def note_success(self) -> None:
        """Allow one more simultaneous call."""
        self._concurrency_limit = min(self._concurrency_limit + 1, self._rules.threads)
        if not self._suspects.by_item:
            self._has_probed = False

    def note_first_witness(self, suspect: Suspect, now: float) -> None:
        """Schedule the retry that decides about a suspect, now that another record has succeeded."""
        if suspect.failed_tries >= suspect.quick_tries and self._rules.retry_delay is None:
            suspect.due_at = now + self._refill_s(now)

    def _refill_s(self, now: float) -> float:
        """Return how long the suspects wait for their retry, after the success that ends their streak."""
        if self._suspects.streak <= LONE_RECORDS_MAX or self._suspects.failing_since is None:
            return 0.0
        # Under a rate limit, that success has used up the allowance, so immediate retries would all fail.
        # The streak's duration shows roughly how long the limit takes to allow another call.
        wait_s = 2 * (now - self._suspects.failing_since)
        # A longer streak is probably a run of bad records, which has delayed the good ones enough.
        return wait_s if wait_s <= _REFILL_MAX_S else 0.0

    def note_recovery(self, recovered: Suspect, now: float) -> list[Suspect]:
        """Become more careful, because a record that had failed has turned out to be good.

        Return the suspects that start afresh, and are called again as if they were new.
        """
        if not recovered.failed_tries:
            # The record has never really failed. A service has only *refused* it, as with HTTP 429, which
            # does not count as a try. A single refusal may be random, whereas a second one suggests that the
            # service is overloaded.
            if recovered.refusals > 1:
                self._reduce_concurrency()
            return []

        self._extend_patience(recovery_s=now - recovered.first_failure_ticket.time, now=now)

        # The worker has *probed* if so many calls have failed in a row that it has suspected an outage.
        has_probed = self._has_probed
        self._has_probed = False
        if has_probed:  # An outage has just ended, and the service must not be flooded.
            self._concurrency_limit = 1
        else:
            self._reduce_concurrency()

        if self.counts_retries or not (has_probed or self._rules.is_ordered):
            return []
        return self._suspects_to_start_afresh(recovered)

    def _suspects_to_start_afresh(self, recovered: Suspect) -> list[Suspect]:
        # If calls are in order, an earlier suspect keeps its backoff. If it started afresh, this success
        # would be taken back to keep the order of its key, and the same two records could take turns for
        # ever.
        opened_after = recovered.first_failure_ticket.number if self._rules.is_ordered else 0
        return [
            suspect
            for suspect in self._suspects
            if suspect.first_failure_ticket.number > opened_after and not suspect.is_running
        ]

    def _extend_patience(self, *, recovery_s: float, now: float) -> None:
        """Require for a while that a suspect keeps failing several times as long as a recovery has taken.

        Under a rate limit, good records also fail between successes, and must not be judged bad.
        """
        patience_s = min(_PATIENCE_FACTOR * recovery_s, _PATIENCE_MAX_S)
        if patience_s >= self._patience_s(now):
            self._patience = _Patience(patience_s, until=now + _PATIENCE_LASTS_S)

    def _patience_s(self, now: float) -> float:
        patience_s, until = self._patience
        return patience_s if now < until else 0.0

    def refund_probe(self) -> None:
        """Do not count the latest call against this round of probing, because it has succeeded."""
        self._probe_round.refund()

    def end_streak(self, *, has_progressed: bool) -> None:
        """End the probing. After progress, the next series of failures starts with the shortest backoff."""
        self._out_of_records_at = math.inf
        if not self._suspects.by_item:
            self._due_for_confirmation.clear()
        self._probe_round = _Round(0 if has_progressed else self._probe_round.number)


def _untried_in_round(idle: list[Suspect], current: _Round) -> Suspect | None:
    """Return the suspect that was tried least recently, or None if this round has tried them all."""
    least_recently_tried = min(idle, key=lambda suspect: suspect.last_ticket_number, default=None)
    if (
        least_recently_tried is not None
        and least_recently_tried.last_ticket_number < current.first_ticket_number
    ):
        return least_recently_tried
    return None


@dataclass(slots=True)
class _Round:
    """One round of probing."""

    number: int = 0
    first_ticket_number: int = 0
    """The ticket number of the round's first call."""
    probes_left: int = 0
    has_tried_new: bool = False
    idle_since: float | None = None
    """Since when the worker could have made another call."""
    backoff_s: float | None = None
    """The backoff between this round's last counted call and the next round of retries."""
    backoff_began_at: float = 0.0
    """When the backoff began. This is the end of the last call that was deducted from ``probes_left``."""
    was_last_call_counted: bool = True
    """Whether the latest call was deducted from ``probes_left``, this round's budget of calls."""
    is_refundable: bool = False

    def spend(self, choice: Suspect | Next) -> Suspect | Next:
        """Count a call, and return it."""
        self.probes_left -= 1
        self.has_tried_new |= choice is Next.NEW
        self.idle_since = None
        self.was_last_call_counted = True
        self.is_refundable = choice is Next.NEW
        return choice

    def refund(self) -> None:
        """Stop counting the latest call against this round's budget of calls, unless that call was a retry.

        Use this method when the call turns out to have put no load on a failing service.
        """
        if self.is_refundable:
            self.probes_left += 1
            self.was_last_call_counted = self.is_refundable = False
