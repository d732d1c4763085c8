"""Helpers that test_dead_letters.py shares with other tests."""

from __future__ import annotations

from raftlog.kafka.batches import batches_in
from raftlog.record.codec import decode_batch
from raftlog.record.types import Record
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import World

LETTERS = "dlq.orders"


def letters(world: World, topic: str = LETTERS) -> list[Record]:
    """Return the records in partition 0 of the dead-letter topic."""
    topic_id = world.broker(world.leader()).image.topics[topic].topic_id
    replicas = [each.replicas.by_partition.get((topic_id, 0)) for each in world.cluster.brokers.values()]
    leader = next(each for each in replicas if each is not None and each.staged is not None)
    if leader.committed_offset <= leader.machine.log_start:
        return []
    frames = world.cluster.run(leader.read(0, 1 << 20), node=broker_name(leader.host.broker_id))
    return [record for each in batches_in(frames) for record in decode_batch(each, topic, 0)]
