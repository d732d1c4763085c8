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

from __future__ import annotations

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
    """Its key, which no other record has."""
    transaction: bytes = b""
    place: Place | None = None
    """Known once it is acknowledged or read."""
    safe_s: float = math.inf
    """Since when it is known to be in the topic."""
    may_be_lost: bool = False
    is_deleted: bool = False
    """It was in a topic that is deleted now."""


class Ledger:
    """The accounts of one life.

    Args:
        time: the clock of the whole life, in seconds.
    """

    def __init__(self, time: Callable[[], float]) -> None:
        self._time = time
        self._entries: dict[str, dict[bytes, Entry]] = {}
        self._holders: dict[str, dict[Place, bytes]] = {}
        """Topic -> who has had each offset."""
        self._deleting: set[str] = set()
        self._replaced_s: dict[str, float] = {}
        """Topic -> when it was last deleted."""
        self._unsure: set[bytes] = set()
        """Records that may have gone to a topic or to the next one of its name."""
        self.acknowledged_s: dict[str, float] = {}
        """Topic -> when it has last acknowledged a record."""
        self.acknowledged = 0
        self.lost = 0
        """Acknowledged records that were lost as the manual allows."""

    # -- what programs do ------------------------------------------------------------------------------------

    def send(self, topic: str, transaction: bytes = b"") -> Entry:
        """A program is about to send a record."""
        entries = self._entries.setdefault(topic, {})
        entry = Entry(topic, b"%s/%d" % (topic.encode(), len(entries)), transaction)
        entries[entry.name] = entry
        if topic in self._deleting:
            self._unsure.add(entry.name)
        return entry

    def acknowledge(self, entry: Entry, place: Place) -> None:
        """It was acknowledged, or its transaction was.

        Raises:
            Violation: offset given twice.
        """
        self.acknowledged += 1
        self.acknowledged_s[entry.topic] = self._time()
        if entry.name not in self._unsure:
            entry.place, entry.safe_s = place, min(entry.safe_s, self._time())
            self.seen(entry.topic, place, entry.name)

    def seen(self, topic: str, place: Place, name: bytes) -> None:
        """A program knows that this record has this offset.

        Raises:
            Violation: offset given twice.
        """
        holder = self._holders.setdefault(topic, {}).setdefault(place, name)
        if holder != name:
            raise Violation(f"offset given twice: {holder!r} and {name!r} were both at {place}")

    # -- what may take records -------------------------------------------------------------------------------

    def begin_deletion(self, topic: str) -> None:
        """A topic is about to be deleted."""
        self._deleting.add(topic)
        for entry in self._entries.get(topic, {}).values():
            entry.is_deleted = entry.place is not None
            self._unsure.add(entry.name)
        self._holders.pop(topic, None)

    def end_deletion(self, topic: str) -> None:
        """The deletion was answered: what is sent from now on and acknowledged is in the next topic."""
        self._deleting.discard(topic)
        self._replaced_s[topic] = self._time()

    def allow_loss(self, topic: str, since_s: float) -> None:
        """What the topic has acknowledged since then may be lost, also if the answer is still under way."""
        for entry in self._entries.get(topic, {}).values():
            entry.may_be_lost |= entry.safe_s >= since_s

    def allow_loss_at(self, topic: str, partition: int, offsets: range) -> None:
        """The records at these offsets may be lost."""
        for entry in self._entries.get(topic, {}).values():
            if entry.place is not None and entry.place.partition == partition:
                entry.may_be_lost |= entry.place.offset in offsets

    def allow_torn_transactions(self) -> None:
        """Those that there were may be there in part."""
        for entries in self._entries.values():
            for entry in entries.values():
                entry.transaction = b""

    def go_back(self, topic: str, to_s: float, partitions: int) -> None:
        """The cluster is as it was at some time since ``to_s``, when the topic had so many partitions."""
        holders = self._holders.get(topic, {})
        for place in [each for each in holders if each.partition >= partitions]:
            del holders[place]  # if it is added again, it is another partition
        if self._replaced_s.get(topic, -math.inf) >= to_s:  # it may be the topic before
            holders.clear()
            for entry in self._entries.get(topic, {}).values():
                entry.is_deleted = False
                self._unsure.add(entry.name)

    # -- the audit -------------------------------------------------------------------------------------------

    def misses(self, topic: str, found: Sequence[tuple[Place, bytes]], began_s: float) -> bool:
        """Whether a reader has not found a record that has to be there. Arguments as of :meth:`check`."""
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
        """Acknowledged records that a reader did not get because it ended at a transaction that was open.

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
        """Compare what a new reader has found in a topic with the accounts.

        Args:
            found: places and names of all records.
            began_s: when it began to read.

        Raises:
            Violation: one of the anomalies.
        """
        entries, there = self._entries.get(topic, {}), dict[bytes, Place]()
        for place, name in found:
            if there.setdefault(name, place) != place:
                raise Violation(f"duplicate: {name!r} is at {there[name]} and at {place}")
            if entries[name].is_deleted:
                raise Violation(f"back from deletion: {name!r} is at {place}")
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
                raise Violation(f"lost write: {entry.name!r} was at {entry.place}, and is at {place} now")
            entry.place, entry.safe_s = None, math.inf
            self.lost += 1

    def _check_transactions(self, topic: str, there: dict[bytes, Place], began_s: float) -> None:
        """Markers reach partitions one after another, so only what an earlier reader has seen counts."""
        entries = [each for each in self._entries.get(topic, {}).values() if each.transaction]
        known = {each.transaction for each in entries if each.name in there and each.safe_s < began_s}
        for entry in entries:
            if entry.transaction in known and entry.name not in there:
                raise Violation(f"torn transaction: {entry.transaction!r} lacks {entry.name!r}")
