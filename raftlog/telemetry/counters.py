"""Counters for hot paths: plain numbers that are incremented in place and sampled every few seconds.

Counters only increase while their process runs, and readers compute differences. Latencies are measured for a
sample that is spread evenly over all events, so the cost of measuring does not grow with the number of
events.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Final

SAMPLES_PER_INTERVAL: Final = 200
"""The approximate number of events whose latency is measured between two metric exports. Other events are
only counted.
"""


class Latency:
    """Samples the latency of every n-th event. Use it like this on a hot path::

        latency.count += 1
        if latency.count >= latency.next:
            began = clock()
            ...
            latency.add(clock() - began)

    Attributes:
        count: The number of events so far.
        next: The next event is measured once ``count`` reaches this value.
    """

    __slots__ = ("_previous_count", "_samples", "_stride", "count", "next")

    def __init__(self) -> None:
        self.count = 0
        self.next = 0
        self._stride = 1
        self._previous_count = 0
        self._samples: list[float] = []

    def add(self, seconds: float) -> None:
        """Add a measured latency."""
        self.next = self.count + self._stride
        if len(self._samples) < 2 * SAMPLES_PER_INTERVAL:
            self._samples.append(seconds)

    def take(self) -> list[float]:
        """Return the latencies measured since the last call, in seconds.

        The number of events since that call determines the sampling rate from now on.
        """
        taken = self._samples
        self._samples = []

        self._stride = 1 + (self.count - self._previous_count) // SAMPLES_PER_INTERVAL
        self._previous_count = self.count
        self.next = min(self.next, self.count + self._stride)
        return taken


@dataclass(slots=True)
class Traffic:
    """The traffic of one topic through one broker."""

    records_in: int = 0
    """The records that leaders on this broker have appended. A few of them may never have been committed."""
    bytes_in: int = 0
    """The size of the appended batches as received, including their compression."""
    bytes_out: int = 0
    """The bytes sent to consumers, measured as they are stored on disk."""


@dataclass(slots=True)
class Counters:
    """The counters of one broker.

    Args:
        clock: Returns precise monotonic seconds. The event loop's own time is not enough, because it does not
            advance within a loop iteration.
    """

    clock: Callable[[], float]
    topics: dict[str, Traffic] = field(default_factory=dict)
    deleted: Traffic = field(default_factory=Traffic)
    """The combined traffic of all deleted topics."""
    produce: Latency = field(default_factory=Latency)
    """The latency from the leader's append of a batch until the batch is committed and applied."""
    fetch: Latency = field(default_factory=Latency)
    """The latency from when a fetch has something to return until its response is sent."""
    elections_won: int = 0
    leaderships_lost: int = 0
    transactions_begun: int = 0
    transactions_committed: int = 0
    transactions_aborted: int = 0

    def traffic(self, topic: str) -> Traffic:
        """Return the traffic counters of a topic, creating them if needed. They outlive the replicas that use
        them.
        """
        found = self.topics.get(topic)
        if found is None:
            found = self.topics[topic] = Traffic()
        return found

    def forget_deleted(self, existing: Collection[str]) -> None:
        """Fold the counters of all topics that are not in ``existing`` into the total for deleted topics."""
        for topic in [name for name in self.topics if name not in existing]:
            gone = self.topics.pop(topic)
            deleted = self.deleted
            deleted.records_in += gone.records_in
            deleted.bytes_in += gone.bytes_in
            deleted.bytes_out += gone.bytes_out

    def totals(self) -> dict[str, int]:
        """Return the totals from which `raftlog status` computes its rates."""
        topics = (self.deleted, *self.topics.values())
        return {
            "records_in": sum(traffic.records_in for traffic in topics),
            "bytes_in": sum(traffic.bytes_in for traffic in topics),
            "bytes_out": sum(traffic.bytes_out for traffic in topics),
            "elections_won": self.elections_won,
        }
