"""Ends a run with ``until`` whose records keep failing, either with an error or by counting their retries.

Without ``until``, a worker waits for as long as an outage lasts, and this module does nothing. These are its
rules, each with its reason:

- The worker stops if more than five records have failed because of the network, and none has succeeded for
  three minutes. An outage does not make the remaining records bad. Fewer records are left to the judge.
- After other failures, the worker counts retries after 60 s without a success. The run must end.
- Code that has never succeeded in any worker of the stage gets no verdicts until all workers have ended their
  search for a witness. If more than five records have failed by then, the worker stops instead of counting.
  The code is probably being edited, and its corrected version needs those records.
- The worker stops if no record of a topic has had the fields that the program reads. A name is probably
  misspelt.

Only a result that can be committed counts as a success here. A trial, or a result that may be taken back,
could be repeated for ever.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from enum import Enum, auto
from typing import Final

from raftlog.client.work.patience import LONE_RECORDS_MAX, NETWORK_WAIT_S
from raftlog.processing.failures.evidence import Failure, Findings, History, Success
from raftlog.processing.failures.pacer import Pacer
from raftlog.processing.failures.rules import Rules
from raftlog.processing.failures.suspects import Suspects

OUTAGE_AT_END_S: Final = 60.0
"""A run with ``until`` waits this long for failures that are not the network's, and then counts retries."""
_SEARCH_S: Final = 10.0
"""While refused calls hold all threads, no later record is tried. Once one of them has outlasted its grace
period, the worker therefore gets this long to find a record that succeeds.
"""


class Ending(Enum):
    """What a failure means for a run with ``until``."""

    NONE = auto()
    """The run continues, and the judge decides about the record."""
    UNDECIDED = auto()
    """The code has never worked, and no record may be judged before the search for a success has ended."""
    GIVE_UP = auto()
    """The run stops waiting, and counts retries from now on."""
    MISSPELT = auto()
    """The run stops, because no record has had the fields that the program reads."""
    NEVER_WORKED = auto()
    """The run stops, because the failing code has failed for many records and succeeded for none."""
    OUTAGE = auto()
    """The run stops, because many records have failed because of the network."""


class Deadline:
    """Decides when one worker stops waiting for its code to work again."""

    def __init__(self, rules: Rules, suspects: Suspects, history: History, pacer: Pacer) -> None:
        self.count_calls: Callable[[], int] = lambda: 0
        """Returns the number of running calls, including slow ones and one that is reporting its outcome."""
        self.peers = Findings()
        """What the other workers of the stage have found, according to their supervisor."""
        self.peak_failing_count = 0
        """The largest number of records that were failing at once in all workers, in code that had never
        succeeded. A rebalance makes workers forget their suspects, which must not make the failures seem few.
        """
        self.given_up_on: Failure | None = None
        """The failure at which the worker has stopped waiting, or None. The value returns to None when the
        failing code succeeds again.
        """
        self._failing_since: float | None = None
        """The time of the first failure since the last result that can be committed."""
        self.has_network_failed = False
        """Whether the network has caused any failure since then."""

        # ``suspects`` holds the records that have failed, and have neither succeeded nor been dead-lettered
        # since.
        self._rules = rules
        self._suspects = suspects
        self._history = history
        self._pacer = pacer

    @property
    def due_at(self) -> float:
        """The time at which the worker stops waiting."""
        if self._failing_since is None or not self._rules.has_end:
            return math.inf
        if not self.has_network_failed:
            return self._failing_since + OUTAGE_AT_END_S
        return max(self._failing_since + NETWORK_WAIT_S, self._pacer.refusals.grace.suspended_at + _SEARCH_S)

    def waits_for_more_failures(self, now: float) -> bool:
        """Return whether the run only waits to see whether more records fail.

        If calls take longer than the backoff, a retry is always due, and would keep those records from being
        tried.
        """
        is_overdue = now >= self.due_at and not self._pacer.counts_retries
        return is_overdue and 0 < self.peak_failing_count <= LONE_RECORDS_MAX

    def findings(self, now: float, *, is_idle: bool) -> Findings:
        """Return what the other workers of the stage need to know about this one."""
        is_searching = not (is_idle or self._has_searched(now, self.count_calls()))
        return Findings(self._suspects.streak, self._history.working_code, is_searching)

    def _has_searched(self, now: float, running: int) -> bool:
        """Return whether a run with ``until`` has ended its search for a witness, given the number of calls
        whose outcome is unknown.
        """
        if now >= self.due_at:
            # A very slow function may have failed for only a few records so far. Counting would then make
            # dead letters of all the others.
            return self.peak_failing_count > LONE_RECORDS_MAX or not self._pacer.has_new_records

        if self._pacer.has_new_records or not self._pacer.has_tried_all(now):
            return False

        # Bad records often fail at once, while the calls for good ones take long.
        are_all_retries = running <= sum(suspect.is_running for suspect in self._suspects)
        return are_all_retries and not self.has_network_failed

    def note_failure(self, failure: Failure, now: float, *, is_new: bool) -> None:
        """Start the clock, unless it is running. ``is_new`` means that the record has not failed before."""
        if failure.is_network and is_new and self.given_up_on is not None:
            # An outage may have begun while the worker was counting, and would consume all further records.
            self.given_up_on = self._failing_since = None
        if self._failing_since is None:
            self._failing_since = now
        self.has_network_failed |= failure.is_network

    def note_progress(self) -> None:
        """Reset the clock, except for the parts of the user's code that are still failing."""
        self._failing_since = self._suspects.failing_since
        if self._failing_since is None:
            self.has_network_failed = False

    def note_success(self, success: Success) -> None:
        """Wait out outages again if the code that the worker has given up on has succeeded."""
        if self.given_up_on is not None and success.is_witness_for(self.given_up_on):
            self.given_up_on = None

    def check(self, failure: Failure, witness_deadline: float, now: float) -> Ending:
        """Return what the failure that has just happened means for the run.

        A run with ``until`` waits out failures until ``due_at``. It then *gives up* and counts retries, so
        that a record is dead-lettered once it has used up its own. Three situations suggest that the records
        are not at fault, and stop the run instead: many records fail because of the network, the code has
        never worked, or a field's name is misspelt. ``Ending.NONE`` means that the run continues as before.

        Args:
            witness_deadline: when the worker stops waiting for the success of another record to rule out an
                outage.
        """
        # There is nothing to decide if retries are already being counted, or if the run has no ``until``.
        if self._pacer.counts_retries or not self._rules.has_end:
            return Ending.NONE

        # A *suspect* is a record that has failed, and has neither succeeded nor been dead-lettered since.
        oldest = self._suspects.oldest
        has_waited_for_network = self.has_network_failed and now >= self.due_at
        if has_waited_for_network and self._has_outage():
            return Ending.OUTAGE

        # A field's name may be *misspelt* in the program if the field is invalid, and no record has had valid
        # fields yet.
        is_misspelt = self._history.may_be_misspelt(oldest.failure, oldest.item.record)
        has_ever_worked = oldest.failure.code in self._history.working_code | self.peers.working
        if not (is_misspelt or has_ever_worked):
            ending = self._check_unproven_code(witness_deadline, now)
            if ending is not Ending.NONE:
                return ending

        if now < self.due_at and not self._gives_up_early(witness_deadline, now, is_misspelt=is_misspelt):
            return Ending.NONE

        if is_misspelt:
            return Ending.MISSPELT
        if has_waited_for_network and self._history.are_few(failure.code, self._suspects.count_unwitnessed()):
            # The network failures are too few to count as the outage above, so keep waiting. Giving up would
            # also apply to later records that were not tried yet, and would dead-letter them one by one. The
            # failure policy can still dead-letter these few, if no other record arrives.
            return Ending.NONE

        self.given_up_on = failure
        return Ending.GIVE_UP

    def _gives_up_early(self, witness_deadline: float, now: float, *, is_misspelt: bool) -> bool:
        """Return whether to give up before ``due_at``, because waiting cannot repair an invalid field.

        That is the case if the program seems to have misspelt a field's name, or if many records have invalid
        fields.
        """
        suspects = self._suspects
        has_many_invalid = suspects.oldest.failure.is_invalid_field and len(suspects) > LONE_RECORDS_MAX
        return (is_misspelt or has_many_invalid) and now >= witness_deadline

    def _check_unproven_code(self, witness_deadline: float, now: float) -> Ending:
        """Return what it means for the run that the failing code has never succeeded in any worker.

        Such code is probably broken. Once all workers have looked in vain for a record that succeeds, the run
        stops if more than a few records have failed.
        """
        self.peak_failing_count = max(self.peak_failing_count, self._suspects.streak + self.peers.failing)
        if not self._have_all_workers_searched(witness_deadline, now):
            return Ending.UNDECIDED
        if self.peak_failing_count > LONE_RECORDS_MAX:
            return Ending.NEVER_WORKED
        return Ending.NONE

    def _have_all_workers_searched(self, witness_deadline: float, now: float) -> bool:
        """Return whether this worker and its peers have ended their search for a witness."""
        if now < min(witness_deadline, self.due_at) or self.peers.is_searching:
            return False
        # The call that is reporting its failure still counts as running, but its outcome is known.
        other_calls = self.count_calls() - 1
        return self._has_searched(now, other_calls)

    def _has_outage(self) -> bool:
        """Return whether too many records fail because of the network for all of them to be bad."""
        failing = [
            suspect for suspect in self._suspects if suspect.failure.is_network and not suspect.had_witness
        ]
        count = len(failing) + self.peers.failing
        if not failing or self._history.are_few(failing[0].failure.code, count):
            return False

        self.peak_failing_count = count
        return True
