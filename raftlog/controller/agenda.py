"""Tracks the controller's outstanding work incrementally, from one reconcile pass to the next.

The cost of a pass depends only on the partitions that have changed or are moving. Only planning has to
examine all partitions. A new plan is computed immediately when a broker comes or goes, when a replication
factor changes, and when the previous plan has been carried out. Other changes wait for an interval that grows
with the number of partitions, so that planning uses only a small share of a core.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final, TypeAlias

from raftlog.controller.balance import BrokerState, Move
from raftlog.controller.reconcile import Work, is_in_place, leader_row
from raftlog.net.rpc_cluster import LedRow
from raftlog.state.image import Partition
from raftlog.state.metadata import MetadataState
from raftlog.state.topic_changes import TopicChanges

_Key: TypeAlias = tuple[bytes, int]
"""Identifies a partition as (topic id, partition index)."""

_PLAN_EVERY_MS: Final = 2
"""The minimum interval between routine plans, per partition in the cluster. Planning takes less than 0.1 ms
per partition.
"""


class Agenda:
    """Caches the partitions, their leaders' reports and the current plan between reconcile passes.

    A new controller can rebuild all of this state.

    Attributes:
        partitions: The number of partitions.
        held: The number of replicas on each broker, by broker id, including replicas that are being removed.
        is_outdated: True if the metadata or the leaders have changed since the plan was computed.
    """

    def __init__(self) -> None:
        self.partitions = 0
        self.held: Counter[int] = Counter()
        self.is_outdated = True
        self._changes = TopicChanges()
        self._partitions: dict[_Key, Partition] = {}
        self._keys: dict[int, _Key] = {}
        """Maps each replica id to the key of its partition."""
        self._reports: dict[int, Sequence[LedRow]] = {}
        self._led: dict[int, LedRow] = {}
        self._is_led_shared = False
        """True if an observation holds a reference to ``_led``, which must then be copied before it is
        modified.
        """
        self._touched: set[_Key] = set()
        self._unsettled: dict[_Key, Partition] = {}
        self._moves: list[Move] = []
        self._planned_for: object = None
        self._planned_ms = 0
        self._is_at_work = False
        """True if the current plan contained executable moves when it was computed."""
        self._has_grown = False
        """True if the size of any partition has changed since the plan was computed."""

    # -- what has changed ------------------------------------------------------------------------------------

    def follow(self, image: MetadataState) -> None:
        """Update the cached partitions from newer metadata."""
        for change in self._changes.take(image.topics.values()):
            self.is_outdated = True
            if change.before and change.after and change.before.replication != change.after.replication:
                self._planned_for = None  # replan, or the old plan may remove replicas that are now needed
            for index, before, after in change.partitions():
                self._replace((change.topic_id, index), before, after)
        self.partitions = len(self._partitions)
        for broker_id in self._reports.keys() - image.brokers.keys():
            self.reported(broker_id, ())
            del self._reports[broker_id]

    def _replace(self, key: _Key, before: Partition | None, after: Partition | None) -> None:
        self._touched.add(key)
        self._partitions.pop(key, None)
        for replica_id, broker_id in () if before is None else before.members:
            self._keys.pop(replica_id, None)
            self.held[broker_id] -= 1
        if after is not None:
            self._partitions[key] = after
            for replica_id, broker_id in after.members:
                self._keys[replica_id] = key
                self.held[broker_id] += 1

    def reported(self, broker_id: int, rows: Sequence[LedRow]) -> None:
        """Record a broker's report of the partitions that it leads. Pass no rows if the broker did not
        respond.
        """
        before = {row.replica_id: row for row in self._reports.get(broker_id, ())}
        self._reports[broker_id] = rows
        for row in rows:
            known = before.pop(row.replica_id, None)
            if row != known:
                is_same = known is not None and (known.voters, known.changes) == (row.voters, row.changes)
                self._has_grown |= is_same
                self._change_led(row.replica_id, is_news=not is_same)[row.replica_id] = row
        for replica_id in before:
            self._change_led(replica_id, is_news=True).pop(replica_id, None)

    def _change_led(self, replica_id: int, *, is_news: bool) -> dict[int, LedRow]:
        if is_news and replica_id in self._keys:
            self._touched.add(self._keys[replica_id])
            self.is_outdated = True
        if self._is_led_shared:
            self._led, self._is_led_shared = dict(self._led), False
        return self._led

    def led(self) -> Mapping[int, LedRow]:
        """Return each leader's report, by the leader's replica id. The same object is returned until a report
        changes.
        """
        self._is_led_shared = True
        return self._led

    # -- what is left to do ----------------------------------------------------------------------------------

    def unsettled(self) -> list[Partition]:
        """Return the partitions that do not yet have their assigned replicas or their preferred leader."""
        for key in sorted(self._touched):
            partition = self._partitions.get(key)
            if partition is None or is_in_place(partition, self._led):
                self._unsettled.pop(key, None)
            else:
                self._unsettled[key] = partition
        self._touched.clear()
        return list(self._unsettled.values())

    def needs_plan(self, image: MetadataState, states: Mapping[int, BrokerState], now_ms: int) -> bool:
        """Return whether a new plan must be passed to :meth:`take_plan` before :meth:`work` is called."""
        if self._planned_for != (image.brokers, states):
            return True
        if self.is_outdated and self._is_at_work and not self._possible_moves():
            return True
        is_due = now_ms - self._planned_ms >= _PLAN_EVERY_MS * self.partitions
        return is_due and (self.is_outdated or self._has_grown)

    def take_plan(
        self, moves: Iterable[Move], image: MetadataState, states: Mapping[int, BrokerState], now_ms: int
    ) -> None:
        """Store a new plan, which consists of all moves that the cluster needs in the given state."""
        self._moves, self._planned_for, self._planned_ms = list(moves), (image.brokers, states), now_ms
        self.is_outdated = self._has_grown = False
        self._is_at_work = bool(self._possible_moves())

    def _possible_moves(self) -> list[Move]:
        """Drop the moves that are already issued or obsolete, and return the remaining ones whose partition
        has a leader.
        """
        left, found = [], []
        for planned in self._moves:
            current, move = planned.current, planned
            partition = self._partitions.get((current.topic_id, current.index))
            brokers = () if partition is None else tuple(broker_id for _, broker_id in partition.replicas)
            if partition is None or brokers == move.brokers:
                continue
            if brokers != current.brokers:
                if set(brokers) != set(current.brokers):
                    continue
                move = replace(move, current=replace(current, brokers=brokers))  # only the leader has moved
            left.append(move)
            if leader_row(partition, self._led) is not None:
                found.append(move)
        self._moves = left
        return found

    def work(self) -> Work:
        """Return the partition state that :func:`~raftlog.controller.reconcile.decide` needs."""
        return Work(self._possible_moves(), self.unsettled(), +self.held)
