"""Lists the replicas in a cluster sample, and groups the lagging ones by broker and cause."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

import msgspec

from raftlog.client.admin.unknown import UNKNOWN_STATE

if TYPE_CHECKING:
    from raftlog.client.admin.descriptions import BrokerDescription
    from raftlog.client.admin.replicas import ReplicaDescription
    from raftlog.console.sampler import Sample

NAMED_REPLICAS_MAX: Final = 3


class ReplicaRow(msgspec.Struct, frozen=True):
    """A replica, together with the topic and partition that it belongs to."""

    topic: str
    """The topic's name, or an empty string for a replica of the cluster metadata."""
    partition: int
    is_internal: bool
    replica: ReplicaDescription


class LagCause(msgspec.Struct):
    """A summary of the replicas on one broker that are behind for the same reason."""

    broker: int
    state: str
    reason: str
    partitions: int = 0
    internal: int = 0
    """The number of affected partitions of internal topics. These are not included in ``partitions``."""
    named: list[ReplicaRow] = []
    """The first few of the affected replicas of user topics, which the page lists by name."""
    has_metadata: bool = False
    lag: int | None = None
    """The largest lag of these replicas, in offsets, or None if it is unknown."""
    lag_entries: int | None = None
    """The largest lag of these replicas, in Raft log entries, or None if it is unknown."""


def broker_state(broker: BrokerDescription, sample: Sample) -> str:
    """Return the state to show for a broker: "alive", "draining", "joining", "lost" or "unknown"."""
    if not sample.has_response:
        return UNKNOWN_STATE
    return "joining" if broker.is_joining else broker.state


def replica_rows(sample: Sample) -> Iterator[ReplicaRow]:
    """Yield all replicas of all topics and of the cluster metadata, unless their states are unknown."""
    if not sample.has_response:
        return
    for topics, is_internal in ((sample.topics.values(), False), (sample.cluster.internal, True)):
        for topic in topics:
            for partition in topic.partitions:
                for replica in partition.replica_states:
                    yield ReplicaRow(topic.name, partition.index, is_internal, replica)
    if sample.cluster.metadata is not None:
        yield from (ReplicaRow("", 0, True, replica) for replica in sample.cluster.metadata.replica_states)


def lag_causes(sample: Sample) -> list[LagCause]:
    """Group lagging replicas by broker and reason. Causes that affect the most partitions come first."""
    causes: dict[tuple[int, str, str], LagCause] = {}
    for row in replica_rows(sample):
        replica = row.replica
        if replica.is_well:
            continue

        key = replica.broker, replica.state, replica.reason
        cause = causes.setdefault(key, LagCause(*key))
        cause.lag = _max_ignoring_none(cause.lag, replica.lag)
        cause.lag_entries = _max_ignoring_none(cause.lag_entries, replica.lag_entries)

        # A row without a topic is a replica of the cluster metadata.
        if not row.topic:
            cause.has_metadata = True
        elif row.is_internal:
            cause.internal += 1
        else:
            cause.partitions += 1
            if len(cause.named) < NAMED_REPLICAS_MAX:
                cause.named.append(row)

    return sorted(causes.values(), key=lambda cause: (-cause.partitions, cause.broker))


def _max_ignoring_none(one: int | None, other: int | None) -> int | None:
    return max((each for each in (one, other) if each is not None), default=None)
