"""The records of one worker that are failing. The judge, the pacer and the deadline all read them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from raftlog.processing.failures.evidence import Failure, Success
from raftlog.processing.item import Item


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
    first_failure_ticket: Ticket
    """The moment of the first failure."""
    successes: int
    """The number of successful calls that the worker had made by then."""
    quick_tries: int
    """The number of failures before the worker looks for a witness."""
    needed_tries: int
    """The number of failures without which the record is not judged."""
    failed_tries: int = 0
    last_ticket_number: int = 0
    """The ticket number of the latest try."""
    due_at: float = 0.0
    is_running: bool = False
    """Whether a call for this record is running, or was refused and waits to be repeated."""
    refused_at: float | None = None
    """When the current series of excused refusals began, or None if the latest failure was not one."""
    refusals: int = 0
    """The number of refusals in that series. They do not count as tries."""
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
        return self.confirmed is not None or (
            self.witnessed is None and self.failed_tries >= self.quick_tries
        )

    def has_witness_in(self, items: Sequence[Item[Any]], success: Success) -> bool:
        """Return whether the success of ``items`` shows that the code in which this record failed works."""
        # A missing or invalid field can mean that the record is bad, or that the program has misspelt the
        # field's name. To show that the name is right, another record of the same topic must succeed.
        # Tombstones do not count, because they have no fields.
        if self.failure.is_invalid_field:
            topic = self.item.record.topic
            if not any(item.record.topic == topic and item.record.value is not None for item in items):
                return False
        return success.is_witness_for(self.failure)

    def precedes(self, item: Item[Any]) -> bool:
        """Return whether ``item`` is a later record with the same key."""
        own = self.item.record
        other = item.record
        is_same_key = own.key is not None and own.key == other.key
        is_same_partition = (own.topic, own.partition) == (other.topic, other.partition)
        return is_same_key and is_same_partition and own.offset < other.offset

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


class Suspects:
    """The suspects of one worker, oldest first, and the series of consecutive failures that they form."""

    def __init__(self) -> None:
        self.by_item: Final[dict[Item[Any], Suspect]] = {}
        self.streak = 0
        """The number of different records that have failed in a row, without a success in between."""
        self.failing_since: float | None = None
        """When the current series of failures began, or None if the failing code has succeeded since."""
        self.newest_at = 0.0
        """When the latest suspect first failed."""
        self.tickets = 0

    def __len__(self) -> int:
        return len(self.by_item)

    def __iter__(self) -> Iterator[Suspect]:
        return iter(self.by_item.values())

    @property
    def oldest(self) -> Suspect:
        """The suspect that failed first. There must be one."""
        return next(iter(self))

    def count_unwitnessed(self) -> int:
        """Return the number of suspects that have never had a witness."""
        return sum(not suspect.had_witness for suspect in self)

    def ticket(self, now: float) -> Ticket:
        """Return the next ticket."""
        self.tickets += 1
        return Ticket(self.tickets, now)

    def note_failure(self, suspect: Suspect, now: float) -> None:
        """Begin the series of failures, for this suspect and for the worker, unless it has begun."""
        if suspect.failing_since is None:
            suspect.failing_since = now
        if self.failing_since is None:
            self.failing_since = now

    def recount_streak(self) -> bool:
        """Update the streak after a success, and return whether it continues in another part of the code."""
        failing_times = [suspect.failing_since for suspect in self if suspect.failing_since is not None]
        self.streak = sum(suspect.is_in_streak for suspect in self) if failing_times else 0
        self.failing_since = min(failing_times, default=None)
        return bool(failing_times)

    def forget_witnesses(self) -> None:
        """Forget the successes that were seen since the failed records first failed.

        A single success among many failures does not rule out an outage, so each record needs new evidence
        before it is dead-lettered.
        """
        for suspect in self:
            suspect.witnessed = suspect.confirmed = None
