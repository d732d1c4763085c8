"""Invariants of the Kafka listener, checked on every response that a simulated client receives.

====================== =================================================================================
invariant              how it is checked
====================== =================================================================================
order of answers       a broker responds to the requests of a connection in order
leader epochs          every broker reports, as an epoch's leader, the replica elected in that term
stored bytes           a fetched batch has the bytes of the committed entry at its offset, so it matches
                       the checksum that the entry had when it was passed to a disk
sequences              a producer that has not given up on a record never gets a sequence gap error
generations            all members of a generation see the same leader. Once one of them has joined, an
                       older generation cannot commit offsets, unless the group mixes protocols.
                       :mod:`simulator.checks.ownership` checks that generations only increase
deleted records        the log starts at or after the offset that a client requested
changed topics         at the end, a topic has the requested partitions and settings
====================== =================================================================================
"""

import struct
from itertools import islice
from typing import Final

from raftlog.record.checksum import crc32c
from raftlog.record.frame import FRAME_VERSION, Buffer, FrameKind
from simulator.checks.history import Place
from simulator.checks.invariants import InvariantChecker
from simulator.checks.observed_state import Group, LoggedEntry, Violation

_OFFSET: Final = struct.Struct(">q")
_BEFORE_BATCH: Final = struct.Struct(">IBBQQQ")
"""The fields that an entry's checksum covers besides its payload: the previous checksum, kind, version, term,
index and time."""


class KafkaInvariants:
    """Checks the brokers' responses to Kafka clients.

    Args:
        observed: the invariant checker, which has observed the cluster's partitions.

    Attributes:
        mixed_groups: groups with members of both protocols. Their generations are member epochs, which differ
            between members.
    """

    def __init__(self, observed: InvariantChecker) -> None:
        self._observed = observed
        self.mixed_groups: set[str] = set()
        self._group_leaders: dict[str, dict[int, str]] = {}
        """The leader of each generation, by group and generation."""
        self._batches: dict[Place, tuple[int, dict[int, LoggedEntry]]] = {}

    def answered(self, expected: int | None, correlation: int) -> bool:
        """Return whether a response has the expected correlation id. ``expected`` is None if no request is
        pending."""
        if expected == correlation:
            return True
        self._fail(
            f"order of answers: expected the response to request {expected}, but got the one to {correlation}"
        )
        return False

    def named(self, place: Place, epoch: int, broker_id: int) -> None:
        """Check the leader that a broker reported for a partition. An epoch of -1 means unknown, and is not
        checked."""
        group = self._group(place)
        if epoch < 0 or group is None:
            return
        leader = group.members.get(group.leaders.get(epoch, 0))
        if leader is None or leader.broker_id != broker_id:
            who = "nobody" if leader is None else f"broker {leader.broker_id}"
            self._fail(
                f"leader epochs: broker {broker_id} was reported as the leader of {place} in epoch {epoch}, "
                f"but {who} was elected"
            )

    def fetched(self, place: Place, batch: Buffer) -> None:
        """Check a fetched batch against the checksum of the committed entry."""
        (offset,) = _OFFSET.unpack_from(batch)
        entry = self._committed_batches(place).get(offset)
        if entry is None:
            self._fail(f"stored bytes: no committed batch of {place} begins at {offset}")
            return
        before = _BEFORE_BATCH.pack(
            entry.prev_crc, entry.kind, FRAME_VERSION, entry.term, entry.index, entry.leader_time_ms
        )
        if crc32c(batch, crc32c(before)) != entry.crc:
            self._fail(
                f"stored bytes: the batch at {place}@{offset} does not match the checksum of entry "
                f"{entry.index}"
            )

    def missed(self, place: Place, sequence: int) -> None:
        """Fail the run, because a broker reported a sequence gap to a producer that has not given up on any
        record."""
        self._fail(
            f"sequences: {place} reported a gap before sequence {sequence}, but the producer has not given "
            "up on any record"
        )

    def joined(self, group: str, generation: int, leader: str) -> None:
        """Check that a member that joined a generation sees the same leader as the other members."""
        known = self._group_leaders.setdefault(group, {}).setdefault(generation, leader)
        if known != leader:
            self._fail(f"generations: {known} and {leader} lead generation {generation} of {group}")

    def is_old(self, group: str, generation: int) -> bool:
        """Whether a member has joined a later generation already."""
        return group not in self.mixed_groups and generation < max(
            self._group_leaders.get(group, ()), default=-1
        )

    def old_generation_committed(self, group: str, generation: int) -> None:
        """Fail the run, because the coordinator accepted offsets from a generation that was already outdated
        when they were sent."""
        self._fail(f"generations: generation {generation} of {group} has committed after a later one began")

    def deletes(self, place: Place, offset: int) -> None:
        """Record that a client is about to delete the records below this offset."""
        group = self._group(place)
        assert group is not None, place
        group.requested_starts.add(offset)

    def deleted(self, place: Place, offset: int, start: int) -> None:
        """Check the log start that a broker reported after deleting the records below ``offset``."""
        if start < offset:
            self._fail(
                f"deleted records: {place} starts at {start}, although the records below {offset} were "
                "deleted"
            )

    def changed(self, what: str, wanted: object, found: object) -> None:
        """Check that a requested change to a topic took effect."""
        if found != wanted:
            self._fail(f"changed topics: {what} is {found!r}, expected {wanted!r}")

    def _fail(self, text: str) -> None:
        self._observed.fail(Violation(text))

    def _group(self, place: Place) -> Group | None:
        return next((group for group in self._observed.groups.values() if group.name == place), None)

    def _committed_batches(self, place: Place) -> dict[int, LoggedEntry]:
        """Return the committed batch entries of a partition, by base offset."""
        seen, batches = self._batches.get(place, (0, {}))
        group = self._group(place)
        assert group is not None, place
        for entry in islice(group.committed.values(), seen, None):
            if entry.kind == FrameKind.BATCH:
                batches[entry.content] = entry
        self._batches[place] = len(group.committed), batches
        return batches
