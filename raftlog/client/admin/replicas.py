"""Describes the state and lag of each replica of a partition, and the reason for any lag.

Two sources are combined. The leader knows what a follower has acknowledged and what is being sent to it. The
follower's own broker knows about its disk and any damage. The reported reason is the first cause that either
source names.
"""

from collections.abc import Mapping, Sequence
from typing import Final, Literal, TypeAlias

import msgspec

from raftlog.model.replica_faults import WAITS_FOR_LEADER
from raftlog.net.rpc_status import (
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
    if leader_row is not None:
        committed = leader_row.committed_offset
        lagging = leader_row.lagging
        followers = {follower.broker: follower for follower in leader_row.followers}
    else:
        committed = max((row.committed_offset for row in rows.values()), default=0)
        lagging = []
        followers = {}

    described = []
    for broker in dict.fromkeys((*replicas, *lagging)):
        row = rows.get(broker)
        if leader_row and row and not row.fault and broker not in lagging:
            described.append(ReplicaDescription(broker, "leader" if broker == leader else "in sync"))
            continue

        follower = followers.get(broker)
        state, reason = _find_cause(
            broker,
            leader,
            row=row,
            status=statuses.get(broker),
            follower=follower,
            has_leader_responded=leader_row is not None,
        )
        described.append(
            ReplicaDescription(
                broker,
                state,
                lag=_offsets_behind(row, committed),
                lag_entries=_entries_behind(follower),
                reason=reason,
            )
        )
    return described


def _offsets_behind(row: ReplicaRow | None, committed: int) -> int | None:
    """Return the number of committed offsets that a replica lacks, or None if it is unknown."""
    # A replica that is not running reports term 0, and its offsets mean nothing.
    is_running = row is not None and row.term > 0
    return offsets_between(row.end_offset, committed) if row and is_running else None


def _entries_behind(follower: FollowerRow | None) -> int | None:
    """Return the number of Raft entries that a follower has not acknowledged, or None if it is unknown."""
    # ``behind`` is -1 if the follower has acknowledged nothing to this leader.
    return None if follower is None or follower.behind < 0 else follower.behind


def _find_cause(
    broker: int,
    leader: int | None,
    row: ReplicaRow | None,
    status: BrokerStatusResponse | None,
    follower: FollowerRow | None,
    *,
    has_leader_responded: bool,
) -> tuple[ReplicaState, str]:
    """Return the state of a replica that is not in sync, and the first cause that applies.

    Args:
        row: The replica's own report, or None if its broker has not listed it.
        status: The response of the replica's broker, or None if it has not responded.
        follower: The leader's report on the replica, or None if there is none.
    """
    if status is None:
        return "unreachable", f"broker {broker} does not answer"
    # An "amnesiac" replica may have lost records in a power failure. It still runs, and catches up.
    if row is not None and row.fault and row.waits_for != WAITS_FOR_LEADER:
        return "out of service", row.fault

    if disk_problem := _describe_disk_problem(broker, status):
        return "stalled", disk_problem

    if follower is not None and follower.state == UNREACHABLE:
        return "unreachable", f"broker {broker} is running, but the leader, broker {leader}, cannot reach it"
    if row is None:
        return "out of service", f"broker {broker} has not created the replica yet"
    if leader is None:
        return "no leader", row.fault or "waiting for a majority of the replicas to elect a leader"
    if not has_leader_responded:
        return "catching up", f"its lag is unknown, because the leader, broker {leader}, does not answer"
    return "catching up", _how_it_catches_up(row, follower)


def _describe_disk_problem(broker: int, status: BrokerStatusResponse) -> str:
    """Return why the broker's disk does not accept writes, or an empty string if it does."""
    if status.is_disk_full:
        return f"the disk of broker {broker} is full"
    if status.storage_fault:
        return f"the disk of broker {broker} cannot be written ({status.storage_fault})"
    if status.disk_wait_ms >= SLOW_DISK_MS:
        waited = format_rounded_duration(status.disk_wait_ms // 1000)
        return f"a write to the disk of broker {broker} has been waiting for {waited}"
    return ""


def _how_it_catches_up(row: ReplicaRow, follower: FollowerRow | None) -> str:
    """Return a phrase that says what a lagging replica is waiting for.

    ``row`` is the replica's own report, and ``follower`` is the leader's report on it.
    """
    if follower is None:
        return row.fault or "the leader has not reported the reason"
    if follower.state == SNAPSHOT_WAITS:
        return "the replica needs a snapshot, which is queued behind other snapshots at the leader"
    if follower.state == SNAPSHOT:
        progress = ""
        if follower.snapshot_bytes:
            progress = f": {follower.snapshot_sent / follower.snapshot_bytes:.0%} transferred"
        return (
            "the leader no longer has the entries that the replica needs, and is sending a "
            f"snapshot{progress}"
        )
    if follower.state == PROBING:
        return "the leader is probing for the last entry at which their logs match"
    if follower.is_new:
        return "the replica is new, and is copying the log before it becomes a voter"
    if follower.state == READING:
        return "the leader is reading the missing entries from disk"
    sent = format_rounded_size(follower.in_flight_bytes)
    return f"the leader is waiting for the replica to acknowledge {sent}: the link or the broker is slow"
