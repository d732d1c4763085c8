"""The history of a run: the clients' operations and their results, which the checker examines.

Every value is sent only once, so a value identifies its send. A *place* is a partition of a topic, such as
``"work/0"``. Times are in seconds of the simulated event loop.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum
from typing import TypeAlias

Place: TypeAlias = str
"""``"topic/partition"``."""
Read: TypeAlias = tuple[int, bytes]
"""(offset, value)."""
Reader: TypeAlias = tuple[str, Place]
"""(reader's name, what it reads). A reader that restarts, or is assigned a partition again, gets a new name.
"""


class Outcome(Enum):
    """How a send or a transaction ended."""

    OPEN = "open"
    """The producer died before it heard anything."""
    OK = "ok"
    FAILED = "failed"
    """Certainly not written, or aborted."""
    UNKNOWN = "unknown"
    """The producer cannot know whether it was written."""


@dataclass(slots=True)
class Send:
    """One value that was sent."""

    producer: str
    place: Place
    value: bytes
    outcome: Outcome = Outcome.OPEN
    offset: int = -1
    """The offset of the acknowledgement."""
    ended: float = 0.0
    transaction: str | None = None
    """The transaction that it belongs to, whose outcome then decides."""


@dataclass(slots=True)
class Transaction:
    """Sends that become visible together or not at all, and the group offsets that are committed with
    them."""

    name: str
    group: str | None = None
    outcome: Outcome = Outcome.OPEN
    end_asked: float | None = None
    """When its producer first asked for a commit. None: it never did, so nobody may see any of it."""
    sent: list[bytes] = field(default_factory=list)
    polled: list[tuple[Place, int, bytes]] = field(default_factory=list)
    """The (place, offset, value) of everything that it consumed."""
    offsets: dict[Place, int] = field(default_factory=dict)
    """The group's offsets that are committed with it. Everything that it consumed is below them."""
    committed: float | None = None
    """When its producer was told that it is committed."""


@dataclass
class History:
    """What all clients did."""

    sends: dict[bytes, Send] = field(default_factory=dict)
    """By value, in the order sent."""
    transactions: dict[str, Transaction] = field(default_factory=dict)
    """By name."""
    polls: dict[Reader, list[Read]] = field(default_factory=dict)
    """What each reader polled, in order."""
    finals: dict[Reader, list[Read]] = field(default_factory=dict)
    """Everything from the beginning, read after all faults have ended. Each replica is a reader."""
    committed_only: set[str] = field(default_factory=set)
    """Readers with ``isolation=read_committed``. The others also see records of aborted transactions."""
    begins: dict[Reader, int] = field(default_factory=dict)
    """The offset at which a reader was told to start. Missing: at the beginning."""
    starts: dict[Place, list[int]] = field(default_factory=dict)
    """Every log start that was committed, ascending. Missing: always 0."""
    markers: dict[Place, set[int]] = field(default_factory=dict)
    """Offsets of transaction markers, as found in the replicas' logs."""
    groups: dict[tuple[str, Place], int] = field(default_factory=dict)
    """(group, place) -> the group's committed offset at the end of the run."""
    promises: dict[str, str] = field(default_factory=dict)
    """Groups that commit offsets without transactions -> at-least-once or at-most-once."""
    ends: list[tuple[Place, int, float]] = field(default_factory=list)
    """(place, its end offset for read_committed readers, when a client asked for it)."""
    processed: list[tuple[str, Place, int, bytes]] = field(default_factory=list)
    """(group, place, offset, value) of each record that such a group processed."""
    seen_at: dict[bytes, float] = field(default_factory=dict)
    """Value -> when a consumer first polled it."""
    shown_at: dict[bytes, float] = field(default_factory=dict)
    """The same for ``read_committed`` readers only."""

    def start(self, place: Place) -> int:
        """The log start of a partition at the end of the run."""
        return max(self.starts.get(place, ()), default=0)

    def count(self, outcome: Outcome) -> int:
        """The number of sends with this outcome."""
        return sum(1 for send in self.sends.values() if send.outcome is outcome)

    def polled(self, reader: Reader, reads: list[Read], now: float) -> None:
        """Record what a reader polled."""
        self.polls.setdefault(reader, []).extend(reads)
        is_committed = reader[0] in self.committed_only
        for _, value in reads:
            self.seen_at.setdefault(value, now)
            if is_committed:
                self.shown_at.setdefault(value, now)

    @property
    def lag_seconds(self) -> float:
        """The longest time from an acknowledgement until a consumer polled the value."""
        lags = [
            self.seen_at[send.value] - send.ended
            for send in self.sends.values()
            if send.outcome is Outcome.OK and send.value in self.seen_at
        ]
        return max(lags, default=0.0)
