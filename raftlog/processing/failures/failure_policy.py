"""Decides what a failed call means, and which call to make next. This module does no I/O and reads no clock.

An exception does not tell whether the record is bad, or whether the function fails for all records because of
an outage. To tell them apart, another record must succeed in the same code. That success is called a
*witness*, and the module ``evidence`` says which successes qualify. A record that has failed is a *suspect*,
and it is judged to be bad after this sequence::

    the suspect fails -> a witness succeeds -> the suspect fails again -> another witness succeeds

The first witness shows that the function has worked since the first failure, and the second shows that it did
not go down again. If several records fail with no witness between them, the worker *probes*: it makes one
call at a time, in rounds with a growing backoff, and each round retries the oldest suspect and then tries
some later records.

A record with an invalid field fails in the same way every time, so one failure and one witness are enough.

Some settings replace this procedure with *counting*, where a record is bad once it has used up its retries.
Queues always count.

These are the further rules, each with its reason:

- After a network failure (``network_errors.py``), a witness must have had an output. If the code never has
  outputs, ten successes beyond three for each failure count as one witness. A call that skips its record
  succeeds during an outage too.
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
- Up to five suspects since the code's last success are bad without a witness if no other record arrives for 8
  s, or 3 min after a network failure. Windows are exempt until one has been written. A quiet topic must not
  wait for ever, but broken code must not drain it record by record.
- A deserializer or a timestamp function takes its last good record as the witness, within the failed call.
  Such code has no side effects, so a burst of malformed records needs no backoff.
- An ``InvalidField`` needs no retry, and one witness, which is a later record of the same topic. Until that
  topic has had a valid record, no such record is bad without it, and a call with ``until`` stops. Validation
  has no outages, but a name may be misspelt, or a producer may have renamed the field.
- A retried dead letter needs no witness, and neither does a call whose trial was judged to be bad. Both have
  been judged before, and many in a row would look like an outage.
- With ``until``, the policy counts after 60 s without a success. The call must end.
- With ``until``, code that has never succeeded in any worker of the stage gets no verdicts until all workers
  have ended their search for a witness. If more than five records have failed by then, the worker stops
  instead of counting. The code is probably being edited, and its corrected version needs those records.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from random import Random
from typing import Any, Final, NamedTuple

from raftlog.client.cluster.retry import BACKOFF, Backoff
from raftlog.client.work.counted_retries import retry_delay_s
from raftlog.client.work.patience import LONE_RECORDS_MAX, NETWORK_WAIT_S
from raftlog.client.work.work import Work
from raftlog.processing.failures.evidence import (
    Failure,
    Findings,
    History,
    Success,
)
from raftlog.processing.item import Item

PAUSE_MAX_S: Final = 5.0
"""The longest default backoff, and thus about the time in which a worker notices the end of an outage."""
LONE_S: Final = 8.0
"""A few suspects are judged without a witness when no other record has arrived for this long."""
LONE_AT_END_S: Final = 5.0
"""The same for a call with ``until``, where no other record can arrive."""
OUTAGE_AT_END_S: Final = 60.0
"""A call with ``until`` waits out an outage for this long, and then counts retries."""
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
_SLOW_BACKOFF: Final = Backoff(0.1, 2.0, PAUSE_MAX_S / 1.25)
_STREAK_MIN: Final = 3
_STREAK_MAX: Final = 16
"""Probing begins when as many records have failed in a row as calls may overlap, within these bounds."""
_LINGER_S: Final = 0.25
"""How long a round of probing waits for the source to supply another record."""
_STALE_S: Final = 0.5
"""After a backoff of this length, a success says nothing about the failures before it."""
_STALE_STREAK: Final = 32
"""After this many records have failed in a row, an earlier success no longer counts as proof that the
function works. This happens under a strict rate limit, for example.
"""
_REFILL_MAX_S: Final = 4.0
_PATIENCE_FACTOR: Final = 4
_PATIENCE_MAX_S: Final = 4.0
_PATIENCE_LASTS_S: Final = 30.0
_CALLS_LOST_PER_RECOVERY: Final = 4
"""Each success allows one more call at once, and each transient failure this many fewer. Under a rate limit,
the number settles where about a fifth of the calls fail, and rare failures cost no throughput.
"""


@dataclass(frozen=True, slots=True)
class Rules:
    """The settings of ``log.process`` on which the policy depends."""

    waits_out_outages: bool = True
    """Whether records are judged by witnesses. Otherwise their retries are counted."""
    retries: int = 3
    retry_delay: float | None = None
    failures_max: int | None = None
    threads: int = 1
    is_ordered: bool = True
    """Whether calls follow the order of the records, so that later ones are tried only as witnesses."""
    has_end: bool = False
    has_sink: bool = True
    has_windows: bool = False

    @classmethod
    def of(cls, work: Work, *, has_windows: bool) -> Rules:
        """Return the rules for these arguments of ``log.process``."""
        config = work.config
        return cls(
            work.waits_out_outages,
            config.retries,
            config.retry_delay,
            config.failures_max,
            config.threads,
            is_ordered=config.threads == 1 and config.order == "partition",
            has_end=work.until_end,
            has_sink=work.sink is not None,
            has_windows=has_windows,
        )


class Ticket(NamedTuple):
    """Says when a call began."""

    number: int
    """Orders the beginnings and ends of calls, also where the clock does not advance between them."""
    time: float


@dataclass(slots=True, eq=False)
class Suspect:
    """A record that has failed, and has neither succeeded nor been judged since."""

    item: Item[Any]
    error: BaseException
    failure: Failure
    opened: Ticket
    """The moment of the first failure."""
    successes: int
    """The number of successful calls that the worker had made by then."""
    quick_tries: int
    """The number of failures before the worker looks for a witness."""
    needed_tries: int
    """The number of failures without which the record is not judged."""
    tries: int = 0
    tried: int = 0
    """The ticket number of the latest try."""
    due_at: float = 0.0
    is_running: bool = False
    witnessed: Ticket | None = None
    """The moment at which the first witness succeeded."""
    confirmed: int | None = None
    """The ticket number of the failure after that, which only lacks the second witness."""
    had_witness: int = 0
    """The call counter's value when another record's success last showed that the user code in which this
    record failed works. The value is 0 if no such success has happened.

    Unlike ``witnessed``, this value is not reset when that success becomes too old to rule out an outage.
    """
    is_in_streak: bool = False
    """Whether this record belongs to the current series of consecutive failures. The series ends when another
    record succeeds in the same user code.
    """
    failing_since: float | None = None
    """The time at which this record began to fail. A success of another record in the same user code resets
    the value to None, until this record fails again.
    """

    @property
    def needs_witness(self) -> bool:
        """Whether further tries of this record alone cannot lead to a verdict."""
        return self.confirmed is not None or (self.witnessed is None and self.tries >= self.quick_tries)

    def has_witness_in(self, items: Sequence[Item[Any]], success: Success) -> bool:
        """Return whether the success of ``items`` shows that the code in which this record failed works."""
        # A missing or invalid field can mean that the record is bad, or that the program has misspelt the
        # field's name. To show that the name is right, another record of the same topic must succeed.
        # Tombstones do not count, because they have no fields.
        if self.failure.is_invalid_field:
            topic = self.item.record.topic
            if not any(each.record.topic == topic and each.record.value is not None for each in items):
                return False
        return success.is_witness_for(self.failure)

    def is_ready_to_confirm(self, now: float) -> bool:
        """Return whether it is time for the retry that decides if this failed record is bad.

        That retry is made after another record has succeeded, and after this record's backoff has passed.
        """
        return (
            self.witnessed is not None
            and self.confirmed is None
            and self.due_at <= now
            and not self.is_running
        )


@dataclass(slots=True)
class Ruling:
    """The consequences of a call's outcome."""

    bad: list[Suspect] = field(default_factory=list)
    """The records that become dead letters."""
    cleared: list[Item[Any]] = field(default_factory=list)
    """The records that are no longer suspects, and are called again as if they were new."""
    broken_at: Suspect | None = None
    """The record at which the worker stops, because ``failures_max`` is reached."""
    misspelt_at: Suspect | None = None
    """The record at which ``log.process(until=…)`` stops with an error because a field name seems to be
    misspelt. That happens if no record has had the fields that the program reads.
    """
    never_worked_at: Suspect | None = None
    """The record at which ``log.process(until=…)`` stops with an error, because the failing code has failed
    for many records and succeeded for none.
    """


class Next(Enum):
    """What to call next, if it is not a suspect."""

    NEW = auto()
    NOTHING = auto()


class FailurePolicy:
    """Follows the outcomes of one worker's calls.

    Args:
        rules: the settings.
        random: the source of backoff jitter.
    """

    def __init__(self, rules: Rules, random: Random) -> None:
        self.rules: Final = rules
        self.suspects: Final[dict[Item[Any], Suspect]] = {}
        self.failing_since: float | None = None
        """When the current series of failures began, or None if the failing code has succeeded since."""
        self.wake_at = math.inf
        """When to ask again, after :meth:`next_call` has named no call."""
        self.paused_until = -math.inf
        """The time before which the function has asked not to be called."""
        self.history: Final = History(has_sink=rules.has_sink, has_windows=rules.has_windows)
        self.count_calls: Callable[[], int] = lambda: 0
        """Returns the number of running calls, including slow ones and one that is reporting its outcome."""
        self.peers = Findings()
        """What the other workers of the stage have found, according to their supervisor."""
        self.most_failing = 0
        """The largest number of records that were failing at once in all workers, in code that had never
        succeeded. A rebalance makes workers forget their suspects, which must not make the failures seem few.
        """
        self._given_up_on: Failure | None = None
        """With ``until``, a worker waits only a limited time for an outage to end. Once it has stopped
        waiting, this is the failure at which it gave up. The value returns to None when the failing code
        succeeds again.
        """
        self._paused_at = 0.0
        self._random = random
        self._tickets = 0
        self._successes = 0
        self._limit = rules.threads
        """The number of calls that may overlap at present."""
        self._bad_in_a_row = 0
        self._streak = 0
        """The number of different records that have failed in a row, without a success in between."""
        self._has_probed = False
        self._newest_suspect_at = 0.0
        self._has_new = False
        self._out_of_records_at = math.inf
        """The time at which the source ran out of new records to try, or infinity if it has some."""
        self._patience = 0.0, 0.0
        """For how long a suspect must keep failing after its first witness, and until when that applies."""
        self._round = _Round()
        self._due: deque[Suspect] = deque()
        """The failed records that are due for the retry which decides whether they are bad. This cache avoids
        scanning all failed records before every retry.
        """

    @property
    def has_given_up(self) -> bool:
        """Whether ``log.process(until=…)`` has stopped waiting for an outage to end, and now dead-letters
        each record that uses up its retries.
        """
        return self._given_up_on is not None

    @property
    def is_counting(self) -> bool:
        """Whether a record is bad as soon as it has used up its retries."""
        return self._given_up_on is not None or not self.rules.waits_out_outages

    @property
    def needs_witness(self) -> bool:
        """Whether only the call of another record can decide about the suspects."""
        if self.is_counting or not self.suspects:
            return False
        return self._is_probing or all(each.needs_witness for each in self.suspects.values())

    @property
    def lacks_witnesses(self) -> bool:
        """Whether the next step towards the verdict on any suspect is the success of another record."""
        if self.is_counting:
            return False
        return any(
            (each.witnessed is None or each.confirmed is not None) and not each.item.was_judged
            for each in self.suspects.values()
        )

    def has_tried_all(self, now: float) -> bool:
        """Return whether the worker has tried all available records without finding one that succeeds."""
        return now >= self._out_of_records_at + _LINGER_S and not self.is_counting

    def findings(self, now: float, *, is_idle: bool) -> Findings:
        """Return what the other workers of the stage need to know about this one."""
        is_searching = not (is_idle or self._has_searched(now, self.count_calls()))
        return Findings(self._streak, self.history.working, is_searching)

    def _has_searched(self, now: float, running: int) -> bool:
        """Return whether a run with ``until`` has ended its search for a witness, given the number of calls
        whose outcome is unknown.
        """
        if now >= self._gives_up_at():
            # A very slow function may have failed for only a few records so far. Counting would then make
            # dead letters of all the others.
            return self.most_failing > LONE_RECORDS_MAX or not self._has_new
        if self._has_new or not self.has_tried_all(now):
            return False
        # Bad records often fail at once, while the calls for good ones take long.
        are_all_retries = running <= sum(each.is_running for each in self.suspects.values())
        return are_all_retries and not any(each.failure.is_network for each in self.suspects.values())

    def waiting_since(self, now: float) -> float | None:
        """Return since when failures have kept the worker from making progress, or None if they do not."""
        times = [] if self.failing_since is None else [self.failing_since]
        if now < self.paused_until:
            times.append(self._paused_at)
        if self.rules.is_ordered and self.suspects:
            times.append(next(iter(self.suspects.values())).opened.time)
        return min(times, default=None)

    @property
    def _is_probing(self) -> bool:
        return not self.is_counting and self._streak >= max(_STREAK_MIN, min(self._limit, _STREAK_MAX))

    def ticket(self, now: float) -> Ticket:
        """Note that a call begins."""
        self._tickets += 1
        return Ticket(self._tickets, now)

    def forget(self, items: Iterable[Item[Any]]) -> None:
        """Drop the suspects among these records, because the worker has given them up."""
        for item in list(items):
            self.suspects.pop(item, None)
        if not self.suspects:
            self._due.clear()
            self._end_streak()

    def _end_streak(self) -> None:
        self._streak, self.failing_since, self._out_of_records_at = 0, None, math.inf
        if self._round.number or self._round.backoff_s is not None:
            self._round = _Round()

    # -- choosing calls --------------------------------------------------------------------------------------

    def next_call(self, now: float, running: int, *, has_new: bool) -> Item[Any] | Next:
        """Return the suspect to retry now, or whether to call the function for new records.

        Args:
            running: the number of running calls, without those that seem to hang.
            has_new: whether new records are ready for a call.
        """
        self.wake_at, self._has_new = math.inf, has_new
        if now < self.paused_until:
            self.wake_at = self.paused_until
            return Next.NOTHING
        if running >= self._limit:
            return Next.NOTHING
        if not self.suspects:
            return Next.NEW if has_new else Next.NOTHING
        if not (has_new or running):
            self._out_of_records_at = min(self._out_of_records_at, now)
        elif has_new and not self.has_tried_all(now):
            self._out_of_records_at = math.inf
        is_overdue = now >= self._gives_up_at() and not self.is_counting
        if is_overdue and has_new and 0 < self.most_failing <= LONE_RECORDS_MAX:
            # The run only waits to see whether more records fail. If calls take longer than the backoff, a
            # retry is always due, and would keep those records from being tried.
            return Next.NEW
        choice = self._next_probe(now, running) if self._is_probing else self._next_retry(now, running)
        if isinstance(choice, Next):
            return choice
        choice.is_running = True
        return choice.item

    def _next_retry(self, now: float, running: int) -> Suspect | Next:
        while self._due:
            suspect = self._due.popleft()
            if self.suspects.get(suspect.item) is suspect and suspect.is_ready_to_confirm(now):
                return suspect
        rules, undecided = self.rules, 0
        for suspect in self.suspects.values():
            if suspect.is_running:
                continue
            if self._has_new and suspect.needs_witness and not self.is_counting and suspect.due_at <= now:
                # Only a new record can be the witness. If calls take longer than the backoff, some retry is
                # always due, and would keep new records from ever being tried.
                continue
            if suspect.due_at <= now:
                if suspect.is_ready_to_confirm(now):
                    self._due.extend(each for each in self.suspects.values() if each.is_ready_to_confirm(now))
                return suspect
            self.wake_at = min(self.wake_at, suspect.due_at)
            if self.is_counting or not suspect.needs_witness:
                undecided += 1
                if rules.is_ordered and (self.is_counting or suspect.witnessed is None):
                    break  # no later record may overtake this one
        if rules.retry_delay is not None and not rules.is_ordered:
            undecided = 0
        # A suspect keeps its thread during a short backoff, so that a short outage affects few records.
        return Next.NEW if self._has_new and running + undecided < self._limit else Next.NOTHING

    def _next_probe(self, now: float, running: int) -> Suspect | Next:
        if running:
            return Next.NOTHING
        self._has_probed = True
        current = self._round
        if current.backoff_s is None:
            current.backoff_s = self._backoff_s(_QUICK_RETRIES + 1 + current.number)
        if current.idle_since is None:
            current.idle_since = now
            if current.is_charged:
                current.backs_off_since = now
        # During a suspected outage, failed records are retried in rounds. The next round begins one backoff
        # after the last call that put load on the failing service. Other calls do not restart the backoff, or
        # a steady flow of new records could postpone the retries for ever.
        begins_at = current.backs_off_since + current.backoff_s
        begins_at = min(begins_at, self._next_deadline(current.backs_off_since))
        may_probe = current.probes_left and now < min(current.idle_since + _LINGER_S, begins_at)
        if may_probe and self._has_new:
            return current.spend(Next.NEW)
        idle = [each for each in self.suspects.values() if not each.is_running]
        # The oldest suspect may be a bad record, and would then never show that the outage is over.
        if may_probe and not current.has_tried_new:
            stalest = min(idle, key=lambda each: each.tried, default=None)
            if stalest is not None and stalest.tried < current.began:
                return current.spend(stalest)
        if now < begins_at:
            self.wake_at = begins_at
            return Next.NOTHING
        if current.backoff_s >= _STALE_S:
            self._forget_witnesses()
        number = current.number + 1
        self._round = _Round(number, self._tickets + 1, min(2 ** min(number, 16), PROBES_MAX))
        return idle[0] if idle else Next.NEW if self._has_new else Next.NOTHING

    def _forget_witnesses(self) -> None:
        """Forget the successes that were seen since the failed records first failed.

        A single success among many failures does not rule out an outage, so each record needs new evidence
        before it is dead-lettered.
        """
        for suspect in self.suspects.values():
            suspect.witnessed = suspect.confirmed = None

    def _backoff_s(self, failures: int) -> float:
        if (first_s := self.rules.retry_delay) is not None:
            doubled = retry_delay_s(first_s, failures)
            if self.is_counting or failures <= _QUICK_RETRIES:
                return doubled
            # The retries are over, and the worker only needs to notice the end of an outage.
            return max(first_s, _SLOW_BACKOFF.delay(failures - _QUICK_RETRIES, self._random))
        if self.is_counting:
            return BACKOFF.delay(failures, self._random)
        if failures <= _QUICK_RETRIES:
            return _QUICK_BACKOFF_S[failures - 1]
        return _SLOW_BACKOFF.delay(failures - _QUICK_RETRIES, self._random)

    def _lone_at(self, *, is_network: bool) -> float:
        """Return when to stop waiting for another record to succeed, and dead-letter the few records that are
        failing.
        """
        wait_s = NETWORK_WAIT_S if is_network else LONE_AT_END_S if self.rules.has_end else LONE_S
        return self._newest_suspect_at + wait_s

    def _gives_up_at(self) -> float:
        if self.failing_since is None or not self.rules.has_end:
            return math.inf
        return self.failing_since + OUTAGE_AT_END_S

    def _next_deadline(self, after: float) -> float:
        """Return the next time from which a failure means something else. No backoff extends beyond it."""
        if self.rules.retry_delay is not None:
            return math.inf
        deadlines = self._lone_at(is_network=False), self._lone_at(is_network=True), self._gives_up_at()
        return min((each for each in deadlines if each > after), default=math.inf)

    # -- outcomes --------------------------------------------------------------------------------------------

    def succeeded(
        self, items: Sequence[Item[Any]], success: Success, ticket: Ticket, now: float
    ) -> Ruling | None:
        """Record that the calls for ``items`` have succeeded.

        Return what to do now with the records that failed earlier, or None if no records are failing.
        """
        success = self.history.weigh(success, now, is_failing=bool(self.suspects or self._given_up_on))
        if self._given_up_on is None or success.is_witness_for(self._given_up_on):
            self._successes, self._bad_in_a_row, self._given_up_on = self._successes + 1, 0, None
        self._limit = min(self._limit + 1, self.rules.threads)
        if not self.suspects:
            self._end_streak()
            self._has_probed = False
            return None
        ruling = Ruling()
        if recovered := [self.suspects.pop(item) for item in items if item in self.suspects]:
            self._note_recovery(recovered[0], now, ruling)
        for suspect in list(self.suspects.values()):
            if not self.rules.waits_out_outages or suspect.has_witness_in(items, success):
                suspect.is_in_streak, suspect.failing_since = False, None
                if not self.is_counting and self._note_witness(suspect, ticket, now):
                    ruling.bad.append(self.suspects.pop(suspect.item))
        if times := [each.failing_since for each in self.suspects.values() if each.failing_since is not None]:
            self._streak = sum(each.is_in_streak for each in self.suspects.values())
            self.failing_since = min(times)
            self._round.refund()
        else:
            self._end_streak()
        return ruling

    def _note_witness(self, suspect: Suspect, ticket: Ticket, now: float) -> bool:
        """Record that another record has succeeded in the user code in which the record ``suspect`` failed.

        Return True if ``suspect`` is now proven to be a bad record, and not the victim of an outage.
        """
        if suspect.failure.is_invalid_field:
            return not suspect.is_running
        if suspect.witnessed is not None:
            is_second = suspect.confirmed is not None and ticket.number > suspect.confirmed
            return is_second and not suspect.is_running
        if ticket.number > suspect.opened.number:
            suspect.witnessed = self.ticket(now)
            suspect.had_witness = suspect.witnessed.number
            if suspect.tries >= suspect.quick_tries and self.rules.retry_delay is None:
                suspect.due_at = now + self._refill_s(now)
        return False

    def _refill_s(self, now: float) -> float:
        """Return how long the suspects wait for their retry, after the success that ends their streak."""
        if self._streak <= LONE_RECORDS_MAX or self.failing_since is None:
            return 0.0
        # Under a rate limit, that success has used up the allowance, so immediate retries would all fail.
        # The streak's duration shows roughly how long the limit takes to allow another call.
        wait_s = 2 * (now - self.failing_since)
        # A longer streak is probably a run of bad records, which has delayed the good ones enough.
        return wait_s if wait_s <= _REFILL_MAX_S else 0.0

    def _note_recovery(self, recovered: Suspect, now: float, ruling: Ruling) -> None:
        """Become more careful, because a record that had failed has turned out to be good."""
        patience_s = min(_PATIENCE_FACTOR * (now - recovered.opened.time), _PATIENCE_MAX_S)
        if patience_s >= self._patience_s(now):
            self._patience = patience_s, now + _PATIENCE_LASTS_S
        self._limit = 1 if self._has_probed else max(self._limit - _CALLS_LOST_PER_RECOVERY, 1)
        if not self.is_counting and (self._has_probed or self.rules.is_ordered):
            ruling.cleared = [item for item, each in self.suspects.items() if not each.is_running]
            self.forget(ruling.cleared)
        self._has_probed = False
        for suspect in self.suspects.values():
            suspect.confirmed = None

    def _patience_s(self, now: float) -> float:
        patience_s, until = self._patience
        return patience_s if now < until else 0.0

    def failed(
        self, item: Item[Any], error: BaseException, failure: Failure, ticket: Ticket, now: float
    ) -> Ruling:
        """Record that the call for one record has failed.

        The result says which records to dead-letter, and whether the worker must stop.
        """
        is_cheap = now - ticket.time < _CHEAP_CALL_S
        suspect = self.suspects.get(item) or self._open(item, error, failure, is_cheap, now)
        suspect.error, suspect.failure = error, failure
        suspect.is_running, suspect.tried = False, ticket.number
        suspect.tries += 1
        self.note_cost(failure, ticket, now)
        if self._needs_no_witness(item, failure):
            if failure.is_proven or item.attempts >= suspect.needed_tries:
                self.forget([item])
                return Ruling([suspect])
            suspect.due_at = now + self._backoff_s(suspect.tries)
            return Ruling()
        if suspect.failing_since is None:
            suspect.failing_since = now
        if self.failing_since is None:
            self.failing_since = now
        if failure.is_invalid_field and not self._round.number:
            # An invalid field does not indicate an overloaded service, so try the next records without a
            # backoff.
            self._round.backoff_s = 0.0
        oldest = next(iter(self.suspects.values()))
        is_misspelt = self.history.may_be_misspelt(oldest.failure, oldest.item.record)
        may_judge = True
        if not is_misspelt and self._has_never_worked(oldest.failure):
            self.most_failing = max(self.most_failing, self._streak + self.peers.failing)
            is_due = now >= min(self._lone_at(is_network=False), self._gives_up_at())
            others = self.count_calls() - 1
            may_judge = is_due and not self.peers.is_searching and self._has_searched(now, others)
            if may_judge and self.most_failing > LONE_RECORDS_MAX:
                return Ruling(never_worked_at=suspect)
        if may_judge and self._has_waited_in_vain(oldest.failure, is_misspelt, now):
            if is_misspelt:
                return Ruling(misspelt_at=oldest)
            self._given_up_on = failure
            for each in self.suspects.values():
                each.due_at = now
            return Ruling()  # the verdicts must begin with the oldest suspect, which is due now
        suspect.due_at = now + self._backoff_s(suspect.tries)
        if self.is_counting:
            is_used_up = suspect.tries > self.rules.retries or not failure.is_retried
            return self._count(suspect) if is_used_up else Ruling()
        if suspect.witnessed is not None and suspect.confirmed is None:
            self._confirm(suspect, suspect.witnessed, ticket, now)
        if not self._is_probing:
            suspect.due_at = min(suspect.due_at, self._next_deadline(now))
        return Ruling(self._judge_lone(now) if may_judge else [])

    def _has_never_worked(self, failure: Failure) -> bool:
        """Return whether a call with ``until`` waits for the first success of the failing code."""
        if self.is_counting or not self.rules.has_end:
            return False
        return failure.code not in self.history.working | self.peers.working

    def _has_waited_in_vain(self, failure: Failure, is_misspelt: bool, now: float) -> bool:
        """Return whether ``log.process(until=…)`` should stop waiting for the failing code to succeed
        again.
        """
        if self.is_counting or not self.rules.has_end:
            return False
        # Waiting helps during an outage, but it cannot repair a missing or invalid field. Give up early if
        # the program seems to have misspelt a field's name, or if many records have invalid fields.
        is_hopeless = is_misspelt or (failure.is_invalid_field and len(self.suspects) > LONE_RECORDS_MAX)
        return now >= self._gives_up_at() or (is_hopeless and now >= self._lone_at(is_network=False))

    def note_cost(self, failure: Failure, ticket: Ticket, now: float) -> None:
        """Decide whether a failed call counts towards the limit on calls during a suspected outage.

        When a whole batch has failed, this is the only method of the policy that is told about the failure.
        """
        # The limit on calls protects a service that is down. A call that fails quickly and without a network
        # error probably just had a bad record, so it does not count towards the limit. The exception is when
        # a retry has recently succeeded: quick failures may then come from the service's rate limit.
        if now - ticket.time < _CHEAP_CALL_S and not failure.is_network and now >= self._patience[1]:
            self._round.refund()

    def _needs_no_witness(self, item: Item[Any], failure: Failure) -> bool:
        # A failed record is normally dead-lettered only after another record has succeeded, which rules out
        # an outage. Skip that wait if the record is already known to be bad, for example a dead letter that
        # the user has retried. Many of those can fail in a row, which would look like an outage.
        return self.rules.waits_out_outages and (failure.is_proven or item.was_judged)

    def _open(
        self, item: Item[Any], error: BaseException, failure: Failure, is_cheap: bool, now: float
    ) -> Suspect:
        needed = self.rules.retries + 1 if failure.is_retried else 1 if failure.is_invalid_field else 2
        suspect = Suspect(item, error, failure, self.ticket(now), self._successes, needed, needed)
        if not self._needs_no_witness(item, failure):
            if self._is_probing or (self.rules.is_ordered and self.suspects):
                # Other records are already failing, and this one was tried to find out whether any record
                # succeeds. Allow it only one try for now, so that the next record is tried sooner.
                suspect.quick_tries = 1
            elif not (failure.is_retried and self.rules.is_ordered and is_cheap):
                suspect.quick_tries = needed - 1
            suspect.is_in_streak = True
            self._streak += 1
            if self._streak == _STALE_STREAK:
                self._forget_witnesses()
            self._newest_suspect_at = now
            self.history.note_suspect(failure, is_first=not self.suspects)
        self.suspects[item] = suspect
        return suspect

    def _judge_lone(self, now: float) -> list[Suspect]:
        """Remove and return the failed records that should be dead-lettered because no further record has
        arrived in time to rule out an outage.

        If many records are failing, return an empty list, because that suggests an outage.
        """
        if self._has_new or now < self._lone_at(is_network=False):
            return []
        doubtful = sum(not each.had_witness for each in self.suspects.values())
        if doubtful > LONE_RECORDS_MAX:
            return []
        bad = [
            each
            for each in self.suspects.values()
            if each.tries >= each.needed_tries
            and not each.is_running
            # Require a failure of this record after the last success of another record, if there was one.
            # Failures before that success may have been caused by an outage that is now over.
            and each.tried > each.had_witness
            and (each.had_witness or self._has_waited_for_witness(each, doubtful, now))
        ]
        for each in bad:
            if not each.had_witness:
                self.history.note_unwitnessed(each.failure.code)
        self.forget(each.item for each in bad)
        return bad

    def _has_waited_for_witness(self, suspect: Suspect, doubtful: int, now: float) -> bool:
        if self.history.may_be_misspelt(failure := suspect.failure, suspect.item.record):
            return False
        is_due = now >= self._lone_at(is_network=failure.is_network)
        return is_due and self.history.are_few(failure.code, doubtful)

    def _confirm(self, suspect: Suspect, witnessed: Ticket, ticket: Ticket, now: float) -> None:
        """Accept a failure that follows the first witness, if the suspect has had enough chances."""
        patience_s = self._patience_s(now)
        if ticket.number > witnessed.number and ticket.time >= witnessed.time + patience_s:
            if suspect.tries >= suspect.needed_tries:
                suspect.confirmed = self.ticket(now).number
        elif self.rules.retry_delay is None:
            suspect.due_at = min(suspect.due_at, now + patience_s / 8)

    def _count(self, suspect: Suspect) -> Ruling:
        """Judge a record that has no retries left, and stop the worker if its function seems to be broken."""
        # Retries make bad records finish last, and thus next to each other. A failure only counts against the
        # function if no other record has succeeded in the meantime.
        if suspect.successes == self._successes:
            self._bad_in_a_row += 1
        if self._bad_in_a_row >= (self.rules.failures_max or math.inf):
            return Ruling(broken_at=suspect)
        self.forget([suspect.item])
        return Ruling([suspect])

    def postponed(self, items: Sequence[Item[Any]], delay_s: float, now: float) -> bool:
        """Note that the function has raised RetryLater for these records, and pause all calls.

        Return False if a call with ``until`` has waited long enough, and must end.
        """
        for item in items:
            if (suspect := self.suspects.get(item)) is not None:
                suspect.is_running = False
        if self.failing_since is None:
            self.failing_since = now
        if now >= self.paused_until:
            self._paused_at = now
        self.paused_until = max(self.paused_until, now + max(delay_s, BACKOFF.first_s))
        self._limit = max(self._limit - _CALLS_LOST_PER_RECOVERY, 1)
        return now < self._gives_up_at()


@dataclass(slots=True)
class _Round:
    """One round of probing."""

    number: int = 0
    began: int = 0
    """The ticket number of the round's first call."""
    probes_left: int = 0
    has_tried_new: bool = False
    idle_since: float | None = None
    """Since when the worker could have made another call."""
    backoff_s: float | None = None
    """The backoff between this round's last counted call and the next round of retries."""
    backs_off_since: float = 0.0
    """When the backoff began. This is the end of the last call that was deducted from ``probes_left``."""
    is_charged: bool = True
    """Whether the latest call was deducted from ``probes_left``, this round's budget of calls."""
    is_refundable: bool = False

    def spend(self, choice: Suspect | Next) -> Suspect | Next:
        """Count a call, and return it."""
        self.probes_left -= 1
        self.has_tried_new |= choice is Next.NEW
        self.idle_since, self.is_charged, self.is_refundable = None, True, choice is Next.NEW
        return choice

    def refund(self) -> None:
        """Stop counting the latest call against this round's budget of calls, unless that call was a retry.

        Use this method when the call turns out to have put no load on a failing service.
        """
        if self.is_refundable:
            self.probes_left += 1
            self.is_charged = self.is_refundable = False
