"""Helpers that move the replicas of a simulated cluster, write to them, and report their status."""

from typing import Any

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.client.producer.core import ProducerCore
from raftlog.config import ProducerConfig
from raftlog.net.connection import RpcConnection
from raftlog.net.handshake import LocalIdentity
from raftlog.net.rpc_status import BrokerStatusRequest, ReplicaRow
from raftlog.state.image import Partition
from raftlog.state.metadata_commands import AlterPartition, Command, TakeControl
from simulator.environment.sim_cluster import PORT, broker_name
from tests.broker.host_kit import TOPIC, Host


class Moving(Host):
    """A Host in which the test acts as the controller."""

    def __init__(self, seed: int = 1, brokers: int = 5, **settings: Any) -> None:
        super().__init__(seed, brokers, **settings)
        self.epoch = int(self.command(TakeControl()))  # type: ignore[call-overload]

    def command(self, command: Command) -> object:
        """Run a metadata command through any running broker, and return its result."""
        broker_id, broker = next(iter(self.cluster.brokers.items()))
        return self.cluster.run(broker.metadata.call(command), node=broker_name(broker_id))

    @property
    def assignment(self) -> Partition:
        """The partition's assignment, according to the broker with the newest metadata."""
        images = [broker.metadata.image for broker in self.cluster.brokers.values()]
        newest = max(images, key=lambda image: image.applied_index)
        return newest.topic(TOPIC).partitions[0]

    @property
    def holders(self) -> list[int]:
        return sorted(broker_id for _, broker_id in self.assignment.replicas)

    def alter(self, *holders: int) -> Partition:
        """Assign the partition to these brokers."""
        here = {broker_id: replica_id for replica_id, broker_id in self.assignment.members}
        topic_id = next(iter(self.cluster.brokers.values())).metadata.image.topic(TOPIC).topic_id
        replicas = [(broker_id, here.get(broker_id, 0)) for broker_id in holders]
        result = self.command(AlterPartition(self.epoch, topic_id, 0, replicas))
        assert isinstance(result, Partition)
        return result

    def followers_of(self) -> list[int]:
        """Return the brokers that are assigned the partition but do not lead it."""
        return [broker_id for broker_id in self.holders if broker_id != self.leader_id]

    def others(self) -> list[int]:
        """Return the running brokers that have no replica of the partition."""
        taken = [broker_id for _, broker_id in self.assignment.members]
        return [broker_id for broker_id in self.cluster.brokers if broker_id not in taken]

    def has_settled(self) -> bool:
        """Return whether the assigned replicas are the voters and have caught up, and no other broker has a
        replica.
        """
        partition = self.assignment
        if partition.leaving or self.leader_id is None:
            return False
        leader = self.leader
        for broker_id, broker in self.cluster.brokers.items():
            found = [each for each in broker.replicas if isinstance(each, PartitionReplica)]
            wanted = [replica_id for replica_id, holder in partition.replicas if holder == broker_id]
            if [each.replica_id for each in found] != wanted:
                return False
            if any(
                each.node.applied != leader.node.last_index or each.machine != leader.machine
                for each in found
            ):
                return False
        return sorted(leader.node.conf.members) == sorted(partition.wanted)


class Writer:
    """A producer that sends records continuously in the background."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self.sent = 0
        self.worst_s = 0.0
        self._stop = False
        self._task = host.loop.run_as("writer", self._run())

    async def _run(self) -> None:
        loop = self.host.loop
        client = self.host.client("writer")
        config = ProducerConfig(linger_ms=0, compression="none")
        producer = ProducerCore(client, config, loop, loop.call_soon)
        await producer.load_topic(TOPIC, 60.0)
        while not self._stop:
            began = loop.time()
            meta = await producer.send(
                producer.accumulator.gate, TOPIC, b"%d:" % self.sent + b"x" * 500, None, (), 0, None
            )
            assert meta.offset == self.sent
            self.sent += 1
            self.worst_s = max(self.worst_s, loop.time() - began)
        producer.sender.stop()
        await client.close()

    def stop(self) -> int:
        """Stop the producer, and return the number of acknowledged records. Raise its error if it has
        failed.
        """
        self._stop = True
        self.host.wait(self._task.done)
        self._task.result()
        return self.sent


def check_records(host: Host, count: int) -> None:
    records = host.consume()
    assert [record.offset for record in records] == list(range(count))
    assert [record.value.split(b":")[0] for record in records] == [b"%d" % number for number in range(count)]


def status(host: Host, broker_id: int) -> list[ReplicaRow]:
    """Return the topic's replicas from the broker's response to BrokerStatus."""

    async def ask() -> list[ReplicaRow]:
        client = host.client("operator")
        host_name, port = broker_name(broker_id), PORT
        local = LocalIdentity(host.cluster.plan.cluster_id, "client", client_id="operator")
        connection = await RpcConnection.open(
            client.runtime, host_name, port, local, host.cluster.plan.secret, purpose="control", timeout=5.0
        )
        answer, _ = await connection.call(BrokerStatusRequest([TOPIC]), timeout=5.0)
        connection.close()
        await client.close()
        return list(answer.replicas)

    return host.cluster.run(ask(), node="operator")
