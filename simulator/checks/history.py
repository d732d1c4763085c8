"""The history of a run: the clients' operations and their results, which the checker examines.

Every value is sent only once, so a value identifies its send. A *place* is a partition of a topic, such as
``"work/0"``. Times are in seconds of the simulated event loop.
"""

from dataclasses import dataclass, field
from enum import Enum
from typing import TypeAlias

Place: TypeAlias = str
"""A partition, written as ``"topic/partition"``."""
Read: TypeAlias = tuple[int, bytes]
"""A record that was read, as (offset, value)."""
Reader: TypeAlias = tuple[str, Place]
"""A pair of (reader name, partition). A reader gets a new name when it restarts or is assigned the partition
again."""


class Outcome(Enum):
    """How a send or a transaction ended."""

    OPEN = "open"
    """The producer died before it learned the outcome."""
    OK = "ok"
    FAILED = "failed"
    """The record was definitely not written, or the transaction was aborted."""
    UNKNOWN = "unknown"
    """The producer cannot know whether the write took effect."""


@dataclass(slots=True)
class Send:
    """One value that was sent."""

    producer: str
    place: Place
    value: bytes
    outcome: Outcome = Outcome.OPEN
    offset: int = -1
    """The offset that the acknowledgement reported."""
    ended: float = 0.0
    transaction: str | None = None
    """The name of the send's transaction, if any. The transaction's outcome then overrides the send's."""


@dataclass(slots=True)
class Transaction:
    """Sends that become visible together or not at all, and the group offsets that are committed with
    them."""

    name: str
    group: str | None = None
    outcome: Outcome = Outcome.OPEN
    end_asked: float | None = None
    """The time at which the producer first requested a commit. If None, it never did, and no read_committed
    reader may see the records."""
    sent: list[bytes] = field(default_factory=list)
    polled: list[tuple[Place, int, bytes]] = field(default_factory=list)
    """The (partition, offset, value) of each record that the transaction consumed."""
    offsets: dict[Place, int] = field(default_factory=dict)
    """The group offsets that the transaction commits. Every record that it consumed is below them."""
    committed: float | None = None
    """The time at which the producer learned that the transaction was committed."""


@dataclass
class History:
    """What all clients did."""

    sends: dict[bytes, Send] = field(default_factory=dict)
    """All sends by value, in the order in which they were sent."""
    transactions: dict[str, Transaction] = field(default_factory=dict)
    """All transactions by name."""
    polls: dict[Reader, list[Read]] = field(default_factory=dict)
    """What each reader polled, in order."""
    finals: dict[Reader, list[Read]] = field(default_factory=dict)
    """The full contents of each partition, read after all faults have ended. Each replica counts as a
    reader."""
    committed_only: set[str] = field(default_factory=set)
    """Readers with ``isolation=read_committed``. The others also see records of aborted transactions."""
    begins: dict[Reader, int] = field(default_factory=dict)
    """The offset at which each reader was told to start. Readers without an entry start at the beginning."""
    starts: dict[Place, list[int]] = field(default_factory=dict)
    """The committed log start offsets of each partition, in ascending order. A partition without an entry has
    always started at 0."""
    markers: dict[Place, set[int]] = field(default_factory=dict)
    """Offsets of transaction markers, as found in the replicas' logs."""
    groups: dict[tuple[str, Place], int] = field(default_factory=dict)
    """Each group's committed offset at the end of the run, by (group, partition)."""
    promises: dict[str, str] = field(default_factory=dict)
    """The guarantee (at-least-once or at-most-once) of each group that commits offsets without
    transactions."""
    ends: list[tuple[Place, int, float]] = field(default_factory=list)
    """The end offsets that read_committed clients received, as (partition, end offset, time of the
    request)."""
    processed: list[tuple[str, Place, int, bytes]] = field(default_factory=list)
    """The (group, partition, offset, value) of each record that a group in ``promises`` processed."""
    seen_at: dict[bytes, float] = field(default_factory=dict)
    """The time at which any consumer first polled each value."""
    shown_at: dict[bytes, float] = field(default_factory=dict)
    """The time at which a ``read_committed`` consumer first polled each value."""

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
