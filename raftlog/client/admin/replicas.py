"""Describes the state and lag of each replica of a partition, and the reason for any lag.

Two sources are combined. The leader knows what a follower has acknowledged and what is being sent to it. The
follower's own broker knows about its disk and any damage. The reported reason is the first cause that either
source names.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, Literal, TypeAlias

import msgspec

from raftlog.net.rpc import (
    AMNESIAC,
    PROBING,
    READING,
    SNAPSHOT,
    SNAPSHOT_WAITS,
    UNREACHABLE,
    BrokerStatusResponse,
    FollowerRow,
    ReplicaRow,
)
from raftlog.record.gap import offsets_between
from raftlog.util.units import format_rounded_duration, format_rounded_size

ReplicaState: TypeAlias = Literal[
    "leader", "in sync", "catching up", "stalled", "unreachable", "out of service", "no leader"
]
SLOW_DISK_MS: Final = 1_000
"""A slow disk is reported as the reason for a replica's lag once an append has waited this long."""


class ReplicaDescription(msgspec.Struct, frozen=True):
    """One replica of a partition."""

    broker: int
    state: ReplicaState
    """The replica's state. Apart from "leader" and "in sync", the values are:

    - "catching up": the replica is behind, and will recover without intervention.
    - "stalled": the replica's disk does not accept writes.
    - "unreachable": its broker does not respond, or has no connection to the leader's broker.
    - "out of service": the replica is damaged or not running.
    - "no leader": the replica is running, but the partition has no leader.
    """
    lag: int | None = 0
    """The number of committed offsets that the replica's log lacks, or None if its broker cannot tell."""
    lag_entries: int | None = 0
    """The number of committed Raft entries (batches or commands) that the replica has not acknowledged, or
    None if the leader does not know.
    """
    reason: str = ""
    """The reason why the replica is not in sync. Empty for the leader and for in-sync followers."""

    @property
    def is_well(self) -> bool:
        """Whether the replica is the leader or an in-sync follower."""
        return self.state in ("leader", "in sync")


def describe_replicas(
    replicas: Sequence[int],
    leader: int | None,
    rows: Mapping[int, ReplicaRow],
    statuses: Mapping[int, BrokerStatusResponse],
) -> list[ReplicaDescription]:
    """Describe the replicas of one partition, followed by lagging replicas that are being added or removed.

    Args:
        replicas: The ids of the brokers that should hold a replica.
        leader: The leader's broker id, or None if there is no leader.
        rows: Each broker's report on its own replica, by broker id.
        statuses: The status response of each broker that responded, by broker id.
    """
    leader_row = None if leader is None else rows.get(leader)
    committed = (
        leader_row.committed_offset
        if leader_row
        else max((row.committed_offset for row in rows.values()), default=0)
    )
    lagging = leader_row.lagging if leader_row else []
    followers = {each.broker: each for each in leader_row.followers} if leader_row else {}
    described = []
    for broker in dict.fromkeys((*replicas, *lagging)):
        row, seen = rows.get(broker), followers.get(broker)
        if leader_row and row and not row.fault and broker not in lagging:
            described.append(ReplicaDescription(broker, "leader" if broker == leader else "in sync"))
            continue
        state, reason = _find_cause(
            broker, leader, row, statuses.get(broker), seen, has_leader_responded=leader_row is not None
        )
        has_reported_offsets = row is not None and row.term > 0
        lag = offsets_between(row.end_offset, committed) if row and has_reported_offsets else None
        entries = None if seen is None or seen.behind < 0 else seen.behind
        described.append(ReplicaDescription(broker, state, lag, entries, reason))
    return described


def _find_cause(
    broker: int,
    leader: int | None,
    row: ReplicaRow | None,
    status: BrokerStatusResponse | None,
    seen: FollowerRow | None,
    *,
    has_leader_responded: bool,
) -> tuple[ReplicaState, str]:
    is_cut_off = seen is not None and seen.state == UNREACHABLE
    if status is None:
        return "unreachable", f"broker {broker} does not answer"
    if row is not None and row.fault and row.fault != AMNESIAC:
        return "out of service", row.fault
    if status.storage_fault.startswith("StorageFull"):
        return "stalled", f"the disk of broker {broker} is full"
    if status.storage_fault:
        return "stalled", f"the disk of broker {broker} cannot be written ({status.storage_fault})"
    if status.disk_wait_ms >= SLOW_DISK_MS:
        waited = format_rounded_duration(status.disk_wait_ms // 1000)
        return (
            "stalled",
            f"a write to the disk of broker {broker} has been waiting for {waited}",
        )
    if is_cut_off:
        return "unreachable", f"broker {broker} is running, but the leader, broker {leader}, cannot reach it"
    if row is None:
        return "out of service", f"broker {broker} has not created the replica yet"
    if leader is None:
        return "no leader", row.fault or "waiting for a majority of the replicas to elect a leader"
    if not has_leader_responded:
        return "catching up", f"its lag is unknown, because the leader, broker {leader}, does not answer"
    return "catching up", _how_it_catches_up(row, seen)


def _how_it_catches_up(row: ReplicaRow, seen: FollowerRow | None) -> str:
    if seen is None:
        return row.fault or "the leader runs an older release, which does not report the reason"
    if seen.state == SNAPSHOT_WAITS:
        return "the replica needs a snapshot, which is queued behind other snapshots at the leader"
    if seen.state == SNAPSHOT:
        part = f": {seen.snapshot_sent / seen.snapshot_bytes:.0%} transferred" if seen.snapshot_bytes else ""
        return f"the leader no longer has the entries that the replica needs, and is sending a snapshot{part}"
    if seen.state == PROBING:
        return "the leader is probing for the last entry at which their logs match"
    if seen.is_new:
        return "the replica is new, and is copying the log before it becomes a voter"
    if seen.state == READING:
        return "the leader is reading the missing entries from disk"
    sent = format_rounded_size(seen.in_flight_bytes)
    return f"the leader is waiting for the replica to acknowledge {sent}: the link or the broker is slow"
