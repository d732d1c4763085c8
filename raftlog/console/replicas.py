"""The replicas of a sample, by broker: how each is, how far behind, and why."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from raftlog.client.admin.replicas import ReplicaDescription
    from raftlog.console.sampler import Sample

NAMED_MAX: Final = 3


class ReplicaRow(msgspec.Struct, frozen=True):
    """A replica, and of what."""

    topic: str
    """Empty: of the cluster's metadata."""
    partition: int
    is_internal: bool
    replica: ReplicaDescription


class Cause(msgspec.Struct):
    """The replicas of a broker that are behind for the same reason."""

    broker: int
    state: str
    reason: str
    partitions: int = 0
    internal: int = 0
    """Partitions of the internal topics, which are counted apart."""
    named: list[ReplicaRow] = []
    """The first ones of ``partitions``."""
    has_metadata: bool = False
    lag: int | None = None
    """Of the replica that is the most offsets behind; None: nobody knows."""
    lag_entries: int | None = None
    """The same in entries of the Raft log."""


def replica_rows(seen: Sample) -> Iterator[ReplicaRow]:
    """All replicas: of topics, of the internal ones, and of the metadata."""
    for topics, is_internal in ((seen.topics.values(), False), (seen.cluster.internal, True)):
        for topic in topics:
            for partition in topic.partitions:
                for each in partition.replica_states:
                    yield ReplicaRow(topic.name, partition.index, is_internal, each)
    if seen.cluster.metadata is not None:
        yield from (ReplicaRow("", 0, True, each) for each in seen.cluster.metadata.replica_states)


def causes(seen: Sample) -> list[Cause]:
    """Why replicas are behind, first what concerns the most."""
    found: dict[tuple[int, str, str], Cause] = {}
    for row in replica_rows(seen):
        replica = row.replica
        if replica.is_well:
            continue
        key = replica.broker, replica.state, replica.reason
        cause = found.setdefault(key, Cause(*key))
        cause.lag = _larger(cause.lag, replica.lag)
        cause.lag_entries = _larger(cause.lag_entries, replica.lag_entries)
        if not row.topic:
            cause.has_metadata = True
        elif row.is_internal:
            cause.internal += 1
        else:
            cause.partitions += 1
            cause.named += [row] if len(cause.named) < NAMED_MAX else []
    return sorted(found.values(), key=lambda each: (-each.partitions, each.broker))


def _larger(one: int | None, other: int | None) -> int | None:
    return max((each for each in (one, other) if each is not None), default=None)
