"""A simulated cluster with one topic, and helpers that fill it and inspect its replicas."""

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pytest

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.recovery.repair.replica_repair import ReplicaRepair
from raftlog.broker.recovery.repair.segment_salvage import SegmentSalvage
from raftlog.client.admin.topics import Admin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.consumer.core import ConsumerCore
from raftlog.client.producer.core import ProducerCore
from raftlog.config import BrokerConfig, ConsumerConfig, ProducerConfig
from raftlog.errors import Busy
from raftlog.record.gap import offsets_between
from raftlog.record.types import Record, TopicPartition
from simulator.environment.sim_cluster import SimCluster, broker_name

TOPIC = "t"
SEGMENT_BYTES = 64 << 10
VALUE_BYTES = 4000


def prevent_repairs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make all brokers reject requests for the entries that a damaged replica needs.

    An empty response would not keep the replica damaged: it would conclude that the entries are lost
    everywhere, and continue without them.
    """

    async def reject(*_: object) -> None:
        raise Busy("the test prevents repairs")

    monkeypatch.setattr(ReplicaRepair, "serve_log_frames", reject)
    monkeypatch.setattr(SegmentSalvage, "serve_segment", reject)


class Host:
    """A cluster with one topic, which has one partition and small segments."""

    def __init__(
        self,
        seed: int = 1,
        brokers: int = 3,
        *,
        topic: Mapping[str, Any] | None = None,
        storage: Mapping[str, Any] | None = None,
        **broker: Any,
    ) -> None:
        self.cluster = SimCluster(seed, brokers, config=BrokerConfig(**broker))
        self.cluster.storage = replace(self.cluster.storage, **(storage or {}))
        self.loop = self.cluster.loop
        self.cluster.start()
        self._settings = {"segment_bytes": SEGMENT_BYTES, **(topic or {})}
        self.cluster.run(self._create(), node="admin")
        self.count = 0
        self.wait(lambda: self.leader_id is not None)

    def client(self, name: str) -> ClusterClient:
        return ClusterClient(self.cluster.runtime(name, name), self.cluster.bootstrap, name)

    async def _create(self) -> None:
        client = self.client("admin")
        replication = min(3, len(self.cluster.disks))
        await Admin(client).create_topic(TOPIC, 1, replication, self._settings, False, 60.0)
        await client.close()

    async def replace_topic(self) -> None:
        """Delete the topic and recreate it."""
        client = self.client("admin")
        await Admin(client).delete_topic(TOPIC, 60.0)
        await client.close()
        await self._create()

    # -- inspection ------------------------------------------------------------------------------------------

    def replica(self, broker_id: int) -> PartitionReplica:
        """Return the topic's replica on a running broker."""
        found = self.find(broker_id)
        assert found is not None
        return found

    def find(self, broker_id: int) -> PartitionReplica | None:
        broker = self.cluster.brokers.get(broker_id)
        for replica in broker.replicas if broker is not None else ():
            if isinstance(replica, PartitionReplica):
                return replica
        return None

    @property
    def leader_id(self) -> int | None:
        """The id of the broker that serves the partition, or None if there is none."""
        for broker_id in self.cluster.brokers:
            replica = self.find(broker_id)
            if replica is not None and replica.staged is not None and replica.node.serving:
                return broker_id
        return None

    @property
    def leader(self) -> PartitionReplica:
        assert self.leader_id is not None
        return self.replica(self.leader_id)

    def followers(self) -> list[int]:
        """Return the ids of the running brokers that do not lead the partition."""
        return [broker_id for broker_id in self.cluster.brokers if broker_id != self.leader_id]

    def wait(self, condition: Any, seconds: float = 60.0) -> None:
        self.loop.run_until(condition, seconds)

    def is_equal(self) -> bool:
        """Return whether all replicas are running, have the same log and have applied all of it."""
        found = [self.find(broker_id) for broker_id in self.cluster.disks]
        replicas = [replica for replica in found if replica is not None and replica.fault is None]
        if len(replicas) < len(self.cluster.disks):
            return False
        first = replicas[0]
        return all(
            replica.node.applied == replica.node.last_index == first.node.last_index
            and replica.node.last_crc == first.node.last_crc
            and replica.machine == first.machine
            for replica in replicas
        )

    # -- actions ---------------------------------------------------------------------------------------------

    def produce(self, count: int, *, size: int = VALUE_BYTES) -> None:
        """Write records one batch at a time, and wait for each acknowledgement.

        Each value begins with the record's number, counted from 0.
        """
        self.count += self.cluster.run(
            self._produce(count, size), node=f"producer-{self.count}", seconds=300.0
        )

    async def _produce(self, count: int, size: int) -> int:
        client = self.client(f"producer-{self.count}")
        producer = ProducerCore(
            client, ProducerConfig(linger_ms=0, compression="none"), self.loop, self.loop.call_soon
        )
        await producer.load_topic(TOPIC, 60.0)
        for number in range(self.count, self.count + count):
            value = b"%d:" % number
            sent = producer.send(
                producer.accumulator.gate, TOPIC, value + b"x" * (size - len(value)), None, (), 0, None
            )
            assert offsets_between(0, (await sent).offset) == number
        producer.sender.stop()
        await client.close()
        return count

    def consume(self, reset: str = "earliest", *, start: int | None = None) -> list[Record]:
        """Read to the end of the log with a new consumer, beginning at ``start`` if it is given."""
        return self.cluster.run(self._consume(reset, start), node="consumer")

    async def _consume(self, reset: str, start: int | None) -> list[Record]:
        client = self.client("consumer")
        config = ConsumerConfig(auto_offset_reset=reset)
        consumer = ConsumerCore(client, config, (TOPIC,), self.loop, self.loop.call_soon)
        await consumer.start()
        if start is not None:
            consumer.seek(TopicPartition(TOPIC, 0), start)
        consumer.assignment.begin_reading(None, await consumer.assignment.end_offsets())
        records: list[Record] = []
        while not consumer.assignment.all_stopped():
            records += consumer.take(1000)
            await asyncio.sleep(0.01)
        await consumer.close()
        await client.close()
        return records

    def drop_prefix(self, broker_id: int, keep: int = 1) -> None:
        """Drop all but the newest ``keep`` complete segments of a replica's log."""
        replica = self.replica(broker_id)
        broker = self.cluster.brokers[broker_id]
        node = broker_name(broker_id)
        spec = replica.log.spec
        # Retention did not request this, so tell the simulator's invariant checks to allow it.
        self.cluster.invariants.groups[spec.topic_id, spec.partition].starts.append(1 << 62)
        self.cluster.run(broker.store.flush(), node=node)
        before = replica.log.first_index
        self.cluster.run(replica.drop_prefix(replica.log.segments[-1 - keep].base_index - 1), node=node)
        assert replica.log.first_index > before

    def close(self) -> None:
        self.cluster.close()
