"""Judges whether a failing record is bad, either by witnesses or by counting. Neither judge chooses a call.

**Witnesses.** An exception does not tell whether the record is bad, or whether the function fails for all
records because of an outage. To tell them apart, another record must succeed in the same code. That success
is called a *witness*, and the module ``evidence`` says which successes qualify. A record that has failed is a
*suspect*, and it is judged to be bad after this sequence::

    the suspect fails -> a witness succeeds -> the suspect fails again -> another witness succeeds

The first witness shows that the function has worked since the first failure, and the second shows that it did
not go down again. These are the further rules, each with its reason:

- After a network failure, a witness must have had an output. If the code never has outputs, ten successes
  beyond three for each failure count as one witness. A call that skips its record succeeds during an outage
  too.
- Up to five suspects since the code's last success are bad without a witness if no other record arrives for 8
  s, or 3 min after a network failure. Windows are exempt until one has been written. A quiet topic must not
  wait for ever, but broken code must not drain it record by record.
- A deserializer or a timestamp function takes its last good record as the witness, within the failed call.
  Such code has no side effects, so a burst of malformed records needs no backoff.
- An ``InvalidField`` needs no retry, and one witness, which is a later record of the same topic. Until that
  topic has had a valid record, no such record is bad without it. Validation has no outages, but a name may be
  misspelt, or a producer may have renamed the field.
- A retried dead letter needs no witness, and neither does a call whose trial was judged to be bad. Both have
  been judged before, and many in a row would look like an outage.

**Counting.** A record is bad once it has used up its retries, whatever happens to the others.
"""

from __future__ import annotations

import math
from typing import Any, Final

from raftlog.client.work.patience import LONE_RECORDS_MAX, NETWORK_WAIT_S
from raftlog.processing.failures.evidence import Failure, History
from raftlog.processing.failures.rules import Rules
from raftlog.processing.failures.suspects import Suspect, Suspects, Ticket
from raftlog.processing.item import Item

LONE_S: Final = 8.0
"""A few suspects are judged without a witness when no other record has arrived for this long."""
LONE_AT_END_S: Final = 5.0
"""The same for a call with ``until``, where no other record can arrive."""
_STALE_STREAK: Final = 32
"""After this many records have failed in a row, an earlier success no longer counts as proof that the
function works. This happens under a strict rate limit, for example.
"""


class WitnessJudge:
    """Judges records by the successes of other records."""

    def __init__(self, rules: Rules, suspects: Suspects, history: History) -> None:
        self._rules = rules
        self._suspects = suspects
        self._history = history

    def needs_no_witness(self, item: Item[Any], failure: Failure) -> bool:
        """Return whether a failed record is already known to be bad, as a retried dead letter is."""
        return self._rules.waits_out_outages and (failure.is_proven or item.was_judged)

    def note_suspect(self, suspect: Suspect, now: float) -> None:
        """Add a record that has failed for the first time to the streak, before it joins the suspects."""
        suspects = self._suspects
        suspect.is_in_streak = True
        suspects.streak += 1
        if suspects.streak == _STALE_STREAK:
            suspects.forget_witnesses()
        suspects.newest_at = now
        self._history.note_suspect(suspect.failure, is_first=not suspects)

    def note_witness(self, suspect: Suspect, ticket: Ticket, now: float) -> bool:
        """Record that another record has succeeded in the user code in which the record ``suspect`` failed.

        Return True if ``suspect`` is now proven to be a bad record, and not the victim of an outage.
        """
        if suspect.failure.is_invalid_field:
            return not suspect.is_running

        # Ticket numbers show whether the successful call began after the failure. A call that began earlier
        # may have succeeded just before an outage, so it is no witness.
        if suspect.witnessed is not None:
            is_second_witness = suspect.confirmed is not None and ticket.number > suspect.confirmed
            return is_second_witness and not suspect.is_running
        if ticket.number > suspect.first_failure_ticket.number:
            suspect.witnessed = self._suspects.ticket(now)
            suspect.had_witness = suspect.witnessed.number
        return False

    def confirm(self, suspect: Suspect, now: float) -> None:
        """Accept a failure that follows the first witness, if the suspect has had enough tries."""
        if suspect.failed_tries >= suspect.needed_tries:
            suspect.confirmed = self._suspects.ticket(now).number

    def note_recovery(self) -> None:
        """Give every suspect another try, because a record that had failed has turned out to be good."""
        for suspect in self._suspects:
            suspect.confirmed = None

    def lone_at(self, *, is_network: bool) -> float:
        """Return when to stop waiting for another record to succeed, and dead-letter the few records that are
        failing.
        """
        if is_network:
            wait_s = NETWORK_WAIT_S
        elif self._rules.has_end:
            wait_s = LONE_AT_END_S
        else:
            wait_s = LONE_S
        return self._suspects.newest_at + wait_s

    def judge_lone(self, now: float) -> list[Suspect]:
        """Return the suspects that are bad because no further record has arrived in time to rule out an
        outage.

        If many records are failing, return an empty list, because that suggests an outage.
        """
        if now < self.lone_at(is_network=False):
            return []
        unwitnessed = self._suspects.count_unwitnessed()
        if unwitnessed > LONE_RECORDS_MAX:
            return []

        # Judge all suspects before counting any, because each counted record lowers the allowance for the
        # rest.
        bad = [suspect for suspect in self._suspects if self._is_bad_alone(suspect, unwitnessed, now)]
        for suspect in bad:
            if not suspect.had_witness:
                self._history.note_unwitnessed(suspect.failure.code)
        return bad

    def _is_bad_alone(self, suspect: Suspect, unwitnessed: int, now: float) -> bool:
        """Return whether a suspect is bad even if no further witness arrives.

        Args:
            unwitnessed: the number of suspects that have never had a witness.
        """
        if suspect.failed_tries < suspect.needed_tries or suspect.is_running:
            return False
        # Require a failure of this record after the last success of another record, if there was one.
        # Failures before that success may have been caused by an outage that is now over.
        if suspect.last_ticket_number <= suspect.had_witness:
            return False
        if suspect.had_witness:
            return True

        failure = suspect.failure
        if self._history.may_be_misspelt(failure, suspect.item.record):
            return False
        has_waited = now >= self.lone_at(is_network=failure.is_network)
        return has_waited and self._history.are_few(failure.code, unwitnessed)


class CountingJudge:
    """Judges records by their number of failures, and the function by the number of bad records in a row."""

    def __init__(self, rules: Rules) -> None:
        self.successes = 0
        self._rules = rules
        self._bad_in_a_row = 0

    @property
    def is_function_broken(self) -> bool:
        """Whether ``failures_max`` records in a row were bad."""
        return self._bad_in_a_row >= (self._rules.failures_max or math.inf)

    def note_success(self) -> None:
        """Note that the function works."""
        self.successes += 1
        self._bad_in_a_row = 0

    def judge(self, suspect: Suspect) -> bool:
        """Return whether a record that has just failed is bad."""
        if suspect.failure.is_retried and suspect.failed_tries <= self._rules.retries:
            return False
        # Retries make bad records finish last, and thus next to each other. A failure only counts against the
        # function if no other record has succeeded in the meantime.
        if suspect.successes == self.successes:
            self._bad_in_a_row += 1
        return True
