"""Helpers that build the metadata and the observations from which the controller decides."""

from collections.abc import Collection

from msgspec.structs import replace

from raftlog.controller.reconcile import Action, AssignReplicas, Node, ObservedCluster, Policy
from raftlog.net.rpc_cluster import LedPartitionRow
from raftlog.state.image import Broker, Partition, Topic
from raftlog.state.metadata import MetadataState

TOPIC_ID = b"t" * 16
POLICY = Policy(replace_after_ms=1000)


def image(brokers: int, *holders: tuple[int, ...], replication: int = 0) -> MetadataState:
    """Build metadata with brokers 0, 1, … on nodes n0, n1, …, and one topic.

    Partition p is assigned to the brokers in ``holders[p]``, and has the replica ids 10 * p, 10 * p + 1, and
    so on.
    """
    made = MetadataState()
    for broker_id in range(brokers):
        made.brokers[broker_id] = Broker(broker_id, b"%d" % broker_id, f"n{broker_id}", "", broker_id + 1)
    partitions = tuple(
        Partition.founded(tuple(enumerate(each, 10 * index))) for index, each in enumerate(holders)
    )
    made._set_topic(Topic("t", TOPIC_ID, {}, False, partitions, replication))
    return made


def drain(state: MetadataState, broker_id: int) -> None:
    state.brokers[broker_id] = replace(state.brokers[broker_id], draining=True)


def seen(
    state: MetadataState,
    running: Collection[int] | None = None,
    *,
    size: int = 0,
    away_since_ms: int = 0,
    nodes: dict[str, Node] | None = None,
    gone: Collection[int] = (),
) -> ObservedCluster:
    """Build an observation that matches the metadata, except that brokers outside ``running`` are down."""
    running = frozenset(state.brokers if running is None else running)
    led = {}
    for topic in state.topics.values():
        for partition in topic.partitions:
            up = [replica_id for replica_id, broker_id in partition.replicas if broker_id in running]
            if 2 * len(up) > len(partition.replicas):
                led[up[0]] = LedPartitionRow(up[0], partition.wanted, size, False)
    up = {f"n{each}": Node(f"n{each}", disks=frozenset({each})) for each in sorted(running)}
    away = {each: away_since_ms for each in state.brokers if each not in running}
    return ObservedCluster(up if nodes is None else nodes, running, running, away, frozenset(gone), led)


def brokers(action: Action) -> tuple[int, ...]:
    assert isinstance(action, AssignReplicas)
    return tuple(broker_id for broker_id, _ in action.replicas)


BALANCED = ((0, 1, 2), (1, 2, 0), (2, 0, 1))
