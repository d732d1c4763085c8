"""Pure functions that compute the initial state of a new cluster from the saved state of a previous
cluster.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Protocol, Self, TypeVar

import msgspec

from raftlog.raft.types import Entry, Snapshot
from raftlog.record.frame import Buffer
from raftlog.state.image import Member, Partition, Topic
from raftlog.state.metadata import PRODUCER_ID_BLOCK_MAX, MetadataState


class _State(Protocol):
    def apply(self, entry: Entry) -> object: ...

    @classmethod
    def restore(cls, data: Buffer) -> Self: ...


S = TypeVar("S", bound=_State)


def restored_state(kind: type[S], snapshot: Snapshot | None, entries: Iterable[Entry]) -> S:
    """Return the state that results from applying ``entries`` to ``snapshot``.

    If ``snapshot`` is None, the entries must begin at the start of the log.
    """
    state = kind() if snapshot is None else kind.restore(snapshot.data)
    for entry in entries:
        state.apply(entry)
    return state


def restored_metadata(
    before: MetadataState, cluster_id: str, members: Sequence[tuple[int, int]]
) -> MetadataState:
    """Return the initial metadata of a restored cluster.

    The topics, settings, users, permissions, quotas and deployments are kept, and the replicas are placed on
    the new cluster's brokers.

    Args:
        before: The metadata of the previous cluster.
        cluster_id: The id of the new cluster.
        members: The (broker id, replica id) pairs of the new cluster's metadata group.
    """
    state = before.copy()
    brokers = [broker_id for broker_id, _ in members]
    state.cluster_id, state.initial_members = cluster_id, tuple(members)
    state.next_broker_id = max(brokers) + 1
    state.brokers, state.removed = {}, {}
    state.controller_epoch += 1
    # Skip a range of ids, which the old cluster may have allocated after this state was saved.
    state.next_producer_id += PRODUCER_ID_BLOCK_MAX
    load: Counter[int] = Counter(dict.fromkeys(brokers, 0))
    leads: Counter[int] = Counter(load)
    topics: list[Topic] = []
    for topic in before.topics.values():
        partitions = []
        for partition in topic.partitions:
            count = min(max(topic.replication or 3, len(partition.replicas)), len(brokers))
            chosen = sorted(brokers, key=lambda each: (load[each], leads[each], each))[:count]
            chosen.sort(key=lambda each: (leads[each], each))
            load.update(chosen)
            leads[chosen[0]] += 1
            first = state.next_replica_id
            replicas: tuple[Member, ...] = tuple(
                (first + number, broker_id) for number, broker_id in enumerate(chosen)
            )
            state.next_replica_id += count
            partitions.append(Partition.founded(replicas))
        topics.append(msgspec.structs.replace(topic, partitions=tuple(partitions)))
    state.topics = {topic.name: topic for topic in topics}
    return MetadataState.restore(state.snapshot())
