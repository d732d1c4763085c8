"""Pure functions that compute the initial state of a new cluster from the saved state of a previous
cluster.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Protocol, Self

import msgspec

from raftlog.raft.types import Entry, Snapshot
from raftlog.record.frame import Buffer
from raftlog.state.image import REPLICATION_AUTO, Member, Partition, Topic
from raftlog.state.metadata import PRODUCER_ID_BLOCK_MAX, MetadataState


class _State(Protocol):
    def apply(self, entry: Entry) -> object: ...

    @classmethod
    def restore(cls, data: Buffer) -> Self: ...


def restored_state[S: _State](kind: type[S], snapshot: Snapshot | None, entries: Iterable[Entry]) -> S:
    """Return the state that results from applying ``entries`` to ``snapshot``.

    If ``snapshot`` is None, the entries must begin at the start of the log.
    """
    state = kind() if snapshot is None else kind.restore(snapshot.data)
    for entry in entries:
        state.apply(entry)
    return state


def restored_metadata(
    previous: MetadataState, cluster_id: str, members: Sequence[tuple[int, int]]
) -> MetadataState:
    """Return the initial metadata of a restored cluster.

    The topics, settings, users, permissions, quotas and deployments are kept, and the replicas are placed on
    the new cluster's brokers.

    Args:
        previous: The metadata of the previous cluster.
        cluster_id: The id of the new cluster.
        members: The (broker id, replica id) pairs of the new cluster's metadata group.
    """
    state = previous.copy()
    brokers = [broker_id for broker_id, _ in members]
    state.cluster_id = cluster_id
    state.initial_members = tuple(members)
    state.next_broker_id = max(brokers) + 1
    state.brokers = {}
    state.removed = {}
    state.controller_epoch += 1
    # Skip a range of ids, which the old cluster may have allocated after this state was saved.
    state.next_producer_id += PRODUCER_ID_BLOCK_MAX

    replica_counts: Counter[int] = Counter()
    leader_counts: Counter[int] = Counter()
    topics: list[Topic] = []
    for topic in previous.topics.values():
        partitions = []
        for partition in topic.partitions:
            # Keep at least as many replicas as the partition had, if there are enough brokers.
            replica_count = max(topic.replication or REPLICATION_AUTO, len(partition.replicas))
            chosen = _choose_brokers(brokers, replica_count, replica_counts, leader_counts)
            preferred_leader = chosen[0]
            replica_counts.update(chosen)
            leader_counts[preferred_leader] += 1

            replicas: tuple[Member, ...] = tuple(enumerate(chosen, state.next_replica_id))
            state.next_replica_id += len(chosen)
            partitions.append(Partition.founded(replicas))
        topics.append(msgspec.structs.replace(topic, partitions=tuple(partitions)))

    state.topics = {topic.name: topic for topic in topics}
    # Restoring a snapshot rebuilds the derived fields, such as the index of topics by id.
    return MetadataState.restore(state.snapshot())


def _choose_brokers(
    brokers: Sequence[int], count: int, replica_counts: Counter[int], leader_counts: Counter[int]
) -> list[int]:
    """Return up to ``count`` of the least loaded brokers, with the preferred leader first."""

    def fewest_replicas_first(broker_id: int) -> tuple[int, int, int]:
        return replica_counts[broker_id], leader_counts[broker_id], broker_id

    def fewest_leaders_first(broker_id: int) -> tuple[int, int]:
        return leader_counts[broker_id], broker_id

    chosen = sorted(brokers, key=fewest_replicas_first)[:count]
    return sorted(chosen, key=fewest_leaders_first)
