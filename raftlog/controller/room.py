"""Decides how much room each broker has for replicas, so that the controller never fills a disk.

A broker's *capacity* is what it holds plus its free space. What other programs use is not part of it, and a
copy does not change it, so a report that lags behind a copy matters little. A broker's *usage* is the
fraction of its capacity that it will hold once the copies in flight have finished.

=========  ==============================================================================================
usage      effect
=========  ==============================================================================================
up to 80%  The broker may receive any replica.
up to 95%  The broker may receive a replica for a repair, a drain or a higher replication factor.
above 90%  The broker gives replicas to brokers that stay below 80%, and new topics avoid it.
above 97%  Copies to the broker are undone, because they may never finish.
=========  ==============================================================================================

The gaps between the thresholds keep replicas from moving back and forth. Disks of any size can be mixed.
"""

from collections import Counter, deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import Final, NamedTuple

from raftlog.controller.sizing import Load
from raftlog.state.image import Partition

BALANCE_USAGE_MAX: Final = 0.8
NEARLY_FULL_USAGE: Final = 0.9
REPAIR_USAGE_MAX: Final = 0.95
_UNDO_USAGE: Final = 0.97
SPILL_WAIT_MS: Final = 600_000
"""How long a nearly full broker keeps its replicas if another program has taken the space. Ray deletes its
spilled objects after a while, and the replicas would then have to move back.
"""
_GROWTH_MIN: Final = 0.01
"""The fraction of its capacity by which a broker's data must grow to count as growing. Every broker's data
grows a little all the time, because consumers commit offsets.
"""
_SAMPLE_INTERVAL_MS: Final = 10_000


@dataclass(frozen=True, slots=True)
class DiskUsage:
    """The last known state of a broker's disk. The default is a disk that has not been measured yet."""

    capacity: int = 0
    held: int = 0
    received: int | None = None
    """The part of ``held`` that belongs to unfinished copies, or None if the broker does not report it."""
    must_shed: bool = False
    """True if the broker is nearly full, and should give replicas away now."""
    is_measured: bool = False

    @property
    def is_nearly_full(self) -> bool:
        return self.is_measured and self.held >= NEARLY_FULL_USAGE * self.capacity


@dataclass(frozen=True, slots=True)
class Room:
    """What a plan may do with a broker's disk. The default has no limit."""

    capacity: float = inf
    expected: int = 0
    """The bytes that the broker will hold once the copies in flight have finished. Replicas that are being
    removed still count, because their removal may come last.
    """
    excess: int = 0
    """The bytes that the broker should give away."""
    leaving: int = 0
    """The part of ``expected`` that the moves in flight will remove."""

    def fits(self, size: int, usage_max: float) -> bool:
        """Return whether the broker stays within ``usage_max`` if it receives ``size`` more bytes."""
        return self.expected + size <= usage_max * self.capacity


class MoveInFlight(NamedTuple):
    """A partition whose replicas are not yet the assigned ones."""

    partition: Partition
    source: int
    """The leader's broker, which sends the copies."""
    voters: tuple[int, ...]
    """The replica ids of the present voters."""
    size: int

    @property
    def receivers(self) -> list[int]:
        """The brokers to which the partition is being copied."""
        return [
            broker_id for replica_id, broker_id in self.partition.replicas if replica_id not in self.voters
        ]

    @property
    def newcomers(self) -> list[int]:
        """The receivers that do not merely replace a damaged replica of their own."""
        hosts = self.partition.hosts
        holders = {hosts.get(voter) for voter in self.voters}
        return [broker_id for broker_id in self.receivers if broker_id not in holders]

    def undone(self) -> tuple[tuple[int, int], ...]:
        """Return the (broker id, replica id) pairs of the assignment without the copies to new brokers."""
        newcomers = self.newcomers
        kept = {
            broker_id: replica_id
            for replica_id, broker_id in self.partition.replicas
            if broker_id not in newcomers
        }
        for replica_id, broker_id in self.partition.leaving:
            if replica_id in self.voters:
                kept.setdefault(broker_id, replica_id)
        return tuple(kept.items())


def find_room(disks: Mapping[int, DiskUsage], moves: Iterable[MoveInFlight]) -> dict[int, Room]:
    """Return the room on each of these disks, by broker id. Copies in flight count in full."""
    arriving: Counter[int] = Counter()
    leaving: Counter[int] = Counter()
    for move in moves:
        arriving.update(dict.fromkeys(move.receivers, move.size))
        leaving.update({broker_id: move.size for _, broker_id in move.partition.leaving})

    rooms = {}
    for broker_id, disk in disks.items():
        yet_to_arrive = max(0, arriving[broker_id] - (disk.received or 0))
        excess = disk.held - leaving[broker_id] - int(NEARLY_FULL_USAGE * disk.capacity)
        rooms[broker_id] = Room(
            capacity=disk.capacity,
            expected=disk.held + yet_to_arrive,
            excess=max(0, excess) if disk.must_shed else 0,
            leaving=leaving[broker_id],
        )
    return rooms


def find_overflowing(disks: Mapping[int, DiskUsage], moves: Sequence[MoveInFlight]) -> list[MoveInFlight]:
    """Return the moves that have to be given up, so that the other copies in flight fit on their disks."""
    overflow: Counter[int] = Counter()
    for broker_id, room in find_room(disks, moves).items():
        disk = disks[broker_id]
        if disk.is_measured:
            # If the broker does not report what it has received, ``expected`` counts those bytes twice.
            expected = disk.held if disk.received is None else room.expected
            overflow[broker_id] = expected - int(_UNDO_USAGE * disk.capacity)

    overflowing = []
    for move in sorted(moves, key=lambda move: -move.size):
        receivers = move.receivers
        if any(overflow[broker_id] > 0 for broker_id in receivers):
            overflowing.append(move)
            # A disk that is over the limit already gets no more data, whatever the undone copies will free.
            overflow.subtract({each: move.size for each in receivers if not _is_over_limit(disks.get(each))})
    return overflowing


def _is_over_limit(disk: DiskUsage | None) -> bool:
    return disk is not None and disk.held > _UNDO_USAGE * disk.capacity


class _Sample(NamedTuple):
    at_ms: int
    held: int
    capacity: int


class _DiskHistory:
    """Decides from the recent reports of one broker whether it should give replicas away."""

    def __init__(self) -> None:
        self.usage = DiskUsage()
        self._samples: deque[_Sample] = deque()
        self._nearly_full_since_ms: int | None = None

    def add(self, load: Load, now_ms: int) -> None:
        assert load.free_bytes is not None, "the disk has been measured"
        latest = _Sample(now_ms, load.held_bytes, load.held_bytes + load.free_bytes)
        samples = self._samples
        if not samples or now_ms - samples[-1].at_ms >= _SAMPLE_INTERVAL_MS:
            samples.append(latest)
        while now_ms - samples[0].at_ms > SPILL_WAIT_MS:
            samples.popleft()

        if latest.held <= NEARLY_FULL_USAGE * latest.capacity:
            self._nearly_full_since_ms = None
            must_shed = False
        else:
            if self._nearly_full_since_ms is None:
                self._nearly_full_since_ms = now_ms
            has_waited = now_ms - self._nearly_full_since_ms >= SPILL_WAIT_MS
            must_shed = self.usage.must_shed or has_waited or self._has_own_data_grown(latest)
        self.usage = DiskUsage(latest.capacity, latest.held, load.received_bytes, must_shed, is_measured=True)

    def _has_own_data_grown(self, latest: _Sample) -> bool:
        """Return whether the broker's own data has lately taken more of the space than other programs."""
        growth = latest.held - min(sample.held for sample in self._samples)
        taken_by_others = max(sample.capacity for sample in self._samples) - latest.capacity
        return growth > max(taken_by_others, _GROWTH_MIN * latest.capacity)


class DiskWatch:
    """Follows the brokers' disks from one reconcile pass to the next.

    A new controller has no history. It therefore waits before it moves replicas off a nearly full disk,
    unless it sees that broker's data grow.
    """

    def __init__(self) -> None:
        self._histories: dict[int, _DiskHistory] = {}

    def update(
        self, brokers: Collection[int], loads: Mapping[int, Load], now_ms: int
    ) -> dict[int, DiskUsage]:
        """Record the latest reports, and return the state of every broker's disk.

        A broker that has not reported this time keeps its last known state.
        """
        histories = self._histories
        self._histories = {broker_id: histories.get(broker_id) or _DiskHistory() for broker_id in brokers}
        for broker_id, history in self._histories.items():
            load = loads.get(broker_id)
            if load is not None and load.free_bytes is not None:
                history.add(load, now_ms)
        return {broker_id: history.usage for broker_id, history in self._histories.items()}
