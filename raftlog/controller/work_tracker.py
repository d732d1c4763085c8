"""Tracks the controller's outstanding work incrementally, from one reconcile pass to the next.

The cost of a pass depends only on the partitions that have changed or are moving. Only planning has to
examine all partitions. A new plan is computed immediately when a broker comes or goes, when a replication
factor changes, and when the previous plan has been carried out. Other changes wait for an interval that grows
with the number of partitions, so that planning uses only a small share of a core.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final, TypeAlias

from raftlog.controller.balance import BrokerState, Move
from raftlog.controller.peak_sizes import PeakSizes
from raftlog.controller.reconcile import Work, is_converged, leader_row
from raftlog.controller.room import DiskUsage
from raftlog.net.rpc_cluster import LedPartitionRow
from raftlog.state.image import Partition
from raftlog.state.metadata import MetadataState
from raftlog.state.topic_changes import TopicChanges

_Key: TypeAlias = tuple[bytes, int]
"""Identifies a partition as (topic id, partition index)."""

_PLAN_INTERVAL_MS_PER_PARTITION: Final = 2
"""The minimum interval between two routine recomputations of the replica moves, per partition in the cluster.

Planning takes about 0.03 ms per partition in a balanced cluster, and up to 0.5 ms while half of all replicas
have to move. It therefore uses at most a quarter of a core, and usually far less.
"""
_SIGNIFICANT_DISK_CHANGE: Final = 0.002
"""The fraction of a disk's capacity by which its free space must change to need a new plan."""


class WorkTracker:
    """Caches the partitions, their leaders' reports and the current plan between reconcile passes.

    A new controller can rebuild all of this state.

    Attributes:
        partitions: The number of partitions.
        replicas_by_broker: The number of replicas on each broker, by broker id, including replicas that are
            being removed.
        is_outdated: True if the metadata or the leaders have changed since the plan was computed.
        peak_sizes: The largest size that each partition has had recently.
    """

    def __init__(self) -> None:
        self.partitions = 0
        # ``replicas_by_broker`` counts the replicas on each broker. ``is_outdated`` says whether the metadata
        # or the leaders have changed since the plan was computed.
        self.replicas_by_broker: Counter[int] = Counter()
        self.is_outdated = True
        self.peak_sizes: Final = PeakSizes()
        self._changes = TopicChanges()
        self._partitions: dict[_Key, Partition] = {}
        self._keys: dict[int, _Key] = {}
        """Maps each replica id to the key of its partition."""
        self._reports: dict[int, Sequence[LedPartitionRow]] = {}
        """Each broker's latest report of the partitions that it leads, by broker id."""
        self._leader_reports: dict[int, LedPartitionRow] = {}
        """The same rows, by the replica id of the leader."""
        self._are_reports_shared = False
        """True if an observation holds a reference to ``_leader_reports``, which must then be copied before
        it is modified.
        """
        # A partition is *unconverged* if it does not yet have its assigned replicas or its preferred leader.
        # The dirty ones must be checked for that again.
        self._dirty_partitions: set[_Key] = set()
        self._unconverged_partitions: dict[_Key, Partition] = {}
        self._moves: list[Move] = []
        # This holds the brokers and their states from which the plan was computed. None forces a new plan.
        self._plan_inputs: object = None
        self._last_planned_ms = 0
        self._had_executable_moves = False
        """True if the current plan, when it was computed, had replica or leader moves that could start at
        once.
        """
        self._sizes_changed = False
        """True if the size of any partition, or the room on any disk, has changed since the plan was
        computed.
        """
        self._disk_usage: dict[int, DiskUsage] = {}
        """The state of each disk when it last changed significantly, by broker id."""

    # -- what has changed ------------------------------------------------------------------------------------

    def update_metadata(self, image: MetadataState) -> None:
        """Update the cached partitions from newer metadata."""
        for change in self._changes.take(image.topics.values()):
            self.is_outdated = True
            if change.before and change.after and change.before.replication != change.after.replication:
                self._plan_inputs = None  # replan, or the old plan may remove replicas that are now needed
            for index, before, after in change.partitions():
                self._replace((change.topic_id, index), before, after)
        self.partitions = len(self._partitions)
        for broker_id in self._reports.keys() - image.brokers.keys():
            self.record_report(broker_id, ())
            del self._reports[broker_id]

    def _replace(self, key: _Key, before: Partition | None, after: Partition | None) -> None:
        self._dirty_partitions.add(key)
        self._partitions.pop(key, None)
        if before is not None:
            for replica_id, broker_id in before.members:
                self._keys.pop(replica_id, None)
                self.replicas_by_broker[broker_id] -= 1
        if after is not None:
            self._partitions[key] = after
            for replica_id, broker_id in after.members:
                self._keys[replica_id] = key
                self.replicas_by_broker[broker_id] += 1

    def record_report(self, broker_id: int, rows: Sequence[LedPartitionRow]) -> None:
        """Record a broker's report of the partitions that it leads. Pass no rows if the broker did not
        respond.
        """
        before = {row.replica_id: row for row in self._reports.get(broker_id, ())}
        self._reports[broker_id] = rows
        for row in rows:
            known = before.pop(row.replica_id, None)
            if row != known:
                is_same = known is not None and (known.voters, known.changes) == (row.voters, row.changes)
                self._sizes_changed |= is_same
                reports = self._leader_reports_for_update(row.replica_id, is_significant=not is_same)
                reports[row.replica_id] = row
                if row.replica_id in self._keys:
                    self.peak_sizes.record(self._keys[row.replica_id], row.bytes)

        for replica_id in before:
            self._leader_reports_for_update(replica_id, is_significant=True).pop(replica_id, None)

    def forget_old_peaks(self, now_ms: int) -> None:
        """Forget the peak sizes that are no longer recent. Call this in every reconcile pass."""
        reports = self._leader_reports.values()
        sizes = ((self._keys[row.replica_id], row.bytes) for row in reports if row.replica_id in self._keys)
        self.peak_sizes.advance(now_ms, sizes)

    def record_disks(self, disks: Mapping[int, DiskUsage]) -> None:
        """Record the state of the brokers' disks. A change needs a new plan, because moves may await room."""
        before = self._disk_usage
        self._disk_usage = {}
        for broker_id, disk in disks.items():
            known = before.get(broker_id, DiskUsage())
            change = abs(disk.capacity - known.capacity) + abs(disk.held - known.held)
            if (disk.is_measured, disk.must_shed) != (known.is_measured, known.must_shed):
                self._plan_inputs = None
            elif change > _SIGNIFICANT_DISK_CHANGE * disk.capacity:
                self._sizes_changed = True
            else:
                # Keep the older state, so that small changes add up.
                self._disk_usage[broker_id] = known
                continue
            self._disk_usage[broker_id] = disk

    def _leader_reports_for_update(
        self, replica_id: int, *, is_significant: bool
    ) -> dict[int, LedPartitionRow]:
        if is_significant and replica_id in self._keys:
            self._dirty_partitions.add(self._keys[replica_id])
            self.is_outdated = True
        if self._are_reports_shared:
            self._leader_reports = dict(self._leader_reports)
            self._are_reports_shared = False
        return self._leader_reports

    def led(self) -> Mapping[int, LedPartitionRow]:
        """Return each leader's report, by the leader's replica id. The same object is returned until a report
        changes.
        """
        self._are_reports_shared = True
        return self._leader_reports

    # -- what is left to do ----------------------------------------------------------------------------------

    def unconverged(self) -> list[Partition]:
        """Return the partitions that do not yet have their assigned replicas or their preferred leader."""
        for key in sorted(self._dirty_partitions):
            partition = self._partitions.get(key)
            if partition is None or is_converged(partition, self._leader_reports):
                self._unconverged_partitions.pop(key, None)
            else:
                self._unconverged_partitions[key] = partition
        self._dirty_partitions.clear()
        return list(self._unconverged_partitions.values())

    def needs_plan(self, image: MetadataState, states: Mapping[int, BrokerState], now_ms: int) -> bool:
        """Return whether a new plan must be passed to :meth:`set_plan` before :meth:`work` is called."""
        if self._plan_inputs != (image.brokers, states):
            return True
        if self.is_outdated and self._had_executable_moves and not self._executable_moves():
            return True
        is_due = now_ms - self._last_planned_ms >= _PLAN_INTERVAL_MS_PER_PARTITION * self.partitions
        return is_due and (self.is_outdated or self._sizes_changed)

    def set_plan(
        self, moves: Iterable[Move], image: MetadataState, states: Mapping[int, BrokerState], now_ms: int
    ) -> None:
        """Store a new plan, which consists of all moves that the cluster needs in the given state."""
        self._moves = list(moves)
        self._plan_inputs = (image.brokers, states)
        self._last_planned_ms = now_ms
        self.is_outdated = self._sizes_changed = False
        self._had_executable_moves = bool(self._executable_moves())

    def _executable_moves(self) -> list[Move]:
        """Drop the moves that are already issued or obsolete, and return the remaining ones whose partition
        has a leader.
        """
        remaining = []
        executable = []
        for planned in self._moves:
            # ``current`` is the assignment from which the move was planned, ``move.brokers`` is its goal, and
            # ``brokers`` is what the metadata says now.
            current = planned.current
            move = planned
            partition = self._partitions.get((current.topic_id, current.index))
            brokers = () if partition is None else tuple(broker_id for _, broker_id in partition.replicas)
            if partition is None or brokers == move.brokers:
                continue
            if brokers != current.brokers:
                # If the replicas have changed in another way than planned, the move is obsolete.
                if set(brokers) != set(current.brokers):
                    continue
                move = replace(move, current=replace(current, brokers=brokers))  # only the leader has moved

            remaining.append(move)
            if leader_row(partition, self._leader_reports) is not None:
                executable.append(move)

        self._moves = remaining
        return executable

    def work(self) -> Work:
        """Return the pending moves, the unfinished partitions and the replica counts, for
        :func:`~raftlog.controller.reconcile.decide`.
        """
        return Work(self._executable_moves(), self.unconverged(), +self.replicas_by_broker)
