"""Records what was acknowledged to the clients of a lifecycle run, and checks that the topics contain it.

================== ========================================================================================
anomaly            what it is
================== ========================================================================================
lost write         an acknowledged record is not at its offset, and no permitted loss explains that
duplicate          a record appears twice
offset given twice two records got the same offset. This counts even if the first was lost, because a reader
                   that has stored the offset would miss the second
torn transaction   only some of a transaction's records exist
back from deletion a record of a deleted topic appears in a new topic with the same name
================== ========================================================================================
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from simulator.checks.observed_state import Violation


class Place(NamedTuple):
    """Where a record is in its topic."""

    partition: int
    offset: int


@dataclass(slots=True)
class Entry:
    """A record that was sent."""

    topic: str
    name: bytes
    """The record's key, which is unique."""
    transaction: bytes = b""
    place: Place | None = None
    """The record's partition and offset. The value is None until the record is acknowledged or read."""
    safe_s: float = math.inf
    """The time from which the record is known to be in the topic."""
    is_acknowledged: bool = False
    may_be_lost: bool = False
    is_deleted: bool = False
    """Whether the record was in a topic that has since been deleted."""


class Ledger:
    """The records that one lifecycle run has sent, and what is known about each.

    Args:
        time: the clock of the whole run, in seconds.
    """

    def __init__(self, time: Callable[[], float]) -> None:
        self._time = time
        self._entries: dict[str, dict[bytes, Entry]] = {}
        self._holders: dict[str, dict[Place, bytes]] = {}
        """For each topic, the key of the record that was seen at each (partition, offset)."""
        self._deleting: set[str] = set()
        self._replaced_s: dict[str, float] = {}
        """The time at which each topic was last deleted."""
        self._unsure: set[bytes] = set()
        """The records that may be in either a deleted topic or its successor with the same name."""
        self.acknowledged_s: dict[str, float] = {}
        """The time at which each topic last acknowledged a record."""
        self.acknowledged = 0
        self.lost = 0
        """The number of acknowledged records that were lost in ways that the manual allows."""

    # -- what programs do ------------------------------------------------------------------------------------

    def send(self, topic: str, transaction: bytes = b"") -> Entry:
        """Register a record that a program is about to send."""
        entries = self._entries.setdefault(topic, {})
        entry = Entry(topic, b"%s/%d" % (topic.encode(), len(entries)), transaction)
        entries[entry.name] = entry
        if topic in self._deleting:
            self._unsure.add(entry.name)
        return entry

    def acknowledge(self, entry: Entry, place: Place) -> None:
        """Record that a record, or its transaction, was acknowledged.

        Raises:
            Violation: another record has had the same offset.
        """
        self.acknowledged += 1
        entry.is_acknowledged = True
        self.acknowledged_s[entry.topic] = self._time()
        if entry.name not in self._unsure:
            entry.place, entry.safe_s = place, min(entry.safe_s, self._time())
            self.seen(entry.topic, place, entry.name)

    def seen(self, topic: str, place: Place, name: bytes) -> None:
        """Record that a program has seen this record at this offset.

        Raises:
            Violation: another record has had the same offset.
        """
        holder = self._holders.setdefault(topic, {}).setdefault(place, name)
        if holder != name:
            raise Violation(f"offset given twice: {holder!r} and {name!r} were both at {place}")

    # -- events that may remove records ----------------------------------------------------------------------

    def begin_deletion(self, topic: str) -> None:
        """Record that a topic is about to be deleted."""
        self._deleting.add(topic)
        for entry in self._entries.get(topic, {}).values():
            entry.is_deleted = entry.place is not None
            self._unsure.add(entry.name)
        self._holders.pop(topic, None)

    def end_deletion(self, topic: str) -> None:
        """Record that the deletion was confirmed. Records that are sent and acknowledged from now on are in
        the new topic."""
        self._deleting.discard(topic)
        self._replaced_s[topic] = self._time()

    def allow_loss(self, topic: str, since_s: float) -> None:
        """Allow the loss of records that were acknowledged since ``since_s``, including those whose response
        is still in flight."""
        for entry in self._entries.get(topic, {}).values():
            entry.may_be_lost |= entry.safe_s >= since_s

    def allow_unacknowledged_loss(self, topic: str, since_s: float) -> None:
        """Allow the loss of records that were never acknowledged, and were first read since ``since_s``."""
        for entry in self._entries.get(topic, {}).values():
            entry.may_be_lost |= entry.safe_s >= since_s and not entry.is_acknowledged

    def allow_loss_at(self, topic: str, partition: int, offsets: range) -> None:
        """Allow the loss of the records at these offsets."""
        for entry in self._entries.get(topic, {}).values():
            if entry.place is not None and entry.place.partition == partition:
                entry.may_be_lost |= entry.place.offset in offsets

    def allow_torn_transactions(self) -> None:
        """Allow all transactions so far to be incomplete."""
        for entries in self._entries.values():
            for entry in entries.values():
                entry.transaction = b""

    def go_back(self, topic: str, to_s: float, partitions: int) -> None:
        """Record that the cluster was restored to its state at ``to_s`` or later, in which the topic had
        ``partitions`` partitions."""
        holders = self._holders.get(topic, {})
        for place in [each for each in holders if each.partition >= partitions]:
            # The restore removed this partition. If it is added again, its offsets may be reused.
            del holders[place]
        # the restore may have brought back the deleted topic
        if self._replaced_s.get(topic, -math.inf) >= to_s:
            holders.clear()
            for entry in self._entries.get(topic, {}).values():
                entry.is_deleted = False
                self._unsure.add(entry.name)

    # -- the audit -------------------------------------------------------------------------------------------

    def misses(self, topic: str, found: Sequence[tuple[Place, bytes]], began_s: float) -> bool:
        """Return whether a reader missed a record that must exist. The arguments are those of
        :meth:`check`."""
        there = {name for _, name in found} | self._unsure
        return any(
            each.safe_s < began_s and not each.may_be_lost and each.name not in there
            for each in self._entries.get(topic, {}).values()
        )

    def held_back(
        self,
        topic: str,
        found: Sequence[tuple[Place, bytes]],
        everything: Sequence[tuple[Place, bytes]],
        began_s: float,
    ) -> list[tuple[Place, bytes]]:
        """Return the acknowledged records that a reader did not get because it stopped at an open
        transaction.

        Args:
            found: the committed records that it got.
            everything: all records, committed or not, in order.
            began_s: when it began to read.
        """
        last = {place.partition: place.offset for place, _ in found}
        blocked, held = set(), []
        for place, name in everything:
            entry = self._entries[topic][name]
            if place.offset <= last.get(place.partition, -1):
                continue
            if entry.transaction and entry.safe_s >= began_s:
                blocked.add(place.partition)
            elif place.partition in blocked and entry.safe_s < began_s:
                held.append((place, name))
        return held

    def check(self, topic: str, found: Sequence[tuple[Place, bytes]], began_s: float) -> None:
        """Compare the records that a new reader found in a topic with the ledger.

        Args:
            found: places and names of all records.
            began_s: when it began to read.

        Raises:
            Violation: the topic has one of the anomalies that the module's docstring lists.
        """
        entries, there = self._entries.get(topic, {}), dict[bytes, Place]()
        for place, name in found:
            if there.setdefault(name, place) != place:
                raise Violation(f"duplicate: {name!r} is at {there[name]} and at {place}")
            if entries[name].is_deleted:
                raise Violation(f"back from deletion: {name!r} of a deleted topic is at {place}")
            self.seen(topic, place, name)
        for entry in entries.values():
            if entry.name not in self._unsure:
                self._check_entry(entry, there.get(entry.name), began_s)
        self._check_transactions(topic, there, began_s)

    def _check_entry(self, entry: Entry, place: Place | None, began_s: float) -> None:
        if place is not None and entry.place in (None, place):
            entry.place, entry.safe_s, entry.may_be_lost = place, min(entry.safe_s, self._time()), False
        elif entry.safe_s < began_s:
            if not entry.may_be_lost:
                raise Violation(
                    f"lost write: expected {entry.name!r} at {entry.place}, but its place is now {place}"
                )
            entry.place, entry.safe_s = None, math.inf
            self.lost += 1

    def _check_transactions(self, topic: str, there: dict[bytes, Place], began_s: float) -> None:
        """Check that no transaction is incomplete.

        Markers reach the partitions one after another, so only transactions that were known to be committed
        before this read began are checked.
        """
        entries = [each for each in self._entries.get(topic, {}).values() if each.transaction]
        known = {each.transaction for each in entries if each.name in there and each.safe_s < began_s}
        for entry in entries:
            if entry.transaction in known and entry.name not in there:
                raise Violation(f"torn transaction: {entry.transaction!r} lacks {entry.name!r}")
