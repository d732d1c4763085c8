"""Raft's in-memory log releases entries when storage evicts them from its cache."""

from raftlog.config import BrokerConfig
from raftlog.storage.config import StorageConfig
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import World, batch


def test_entries_evicted_from_the_storage_cache_are_dropped_from_the_raft_log() -> None:
    storage = StorageConfig(cache_bytes=20_000, flush_bytes=20_000, reserve_bytes=0)
    with World(3, storage=storage, config=BrokerConfig(quiet_after_ms=0)) as world:
        leader = world.leader()
        connection = world.dial(leader)
        for _ in range(150):
            world.written(connection, batch(bytes(20)))
        world.until(lambda: world.committed((leader + 1) % 3) == 150)
        for broker_id, broker in world.cluster.brokers.items():
            world.cluster.run(broker.store.flush(), node=broker_name(broker_id))
            replica = world.replica(broker_id)
            log, known = replica.log, replica.node._node.log
            assert log.tail.first_index > 50, "the full cache should have evicted entries"
            assert known.offset >= log.tail.first_index
            assert known.memory_bytes <= broker.store.entries_memory_bytes <= 20_000
