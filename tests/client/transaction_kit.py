"""Helpers that run transactional producers against a simulated cluster of production brokers."""

from collections.abc import Coroutine
from typing import Any, Self, TypeVar

import pytest

from raftlog import aio
from raftlog.broker.coordinators.transaction_replica import TransactionReplica
from raftlog.broker.metadata.internal_topics import partition_of
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.state.transactions import Phase
from simulator.environment.sim_cluster import SimCluster

T = TypeVar("T")

TOPIC = "orders"
OTHER = "payments"
TXN = "transfer"
PARTITIONS = 3
TIMEOUT_S = 120.0


async def transact(producer: aio.Producer, number: int) -> None:
    """Run a transaction that writes the number to every partition of the topic."""
    async with producer.transaction() as txn:
        for partition in range(PARTITIONS):
            await txn.send(TOPIC, b"%d" % number, partition=partition)


class TransactionWorld:
    """Three simulated brokers, with one topic of three partitions and another of one partition.

    Args:
        seed: The simulation's random seed. ``options`` are passed to SimCluster.
    """

    def __init__(self, seed: int = 1, brokers: int = 3, **options: Any) -> None:
        self.cluster = SimCluster(seed, brokers, **options)
        self.loop = self.cluster.loop
        self.cluster.start()
        self._logs = 0

        async def create() -> None:
            async with self.log() as log:
                await log.create_topic(TOPIC, partitions=PARTITIONS)
                await log.create_topic(OTHER)

        self.run(create())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.cluster.close()

    def log(self, node: str = "app") -> aio.Log:
        """Return a Log in the simulated process ``node``."""
        return aio.Log(self.cluster.bootstrap, lambda _: self.cluster.client(node))

    def run(self, work: Coroutine[Any, Any, T], node: str = "app", seconds: float = TIMEOUT_S) -> T:
        """Run a coroutine as a process of the simulation."""
        return self.cluster.run(work, node=node, seconds=seconds)

    def read(self, topic: str = TOPIC, isolation: str = "read_committed") -> list[bytes]:
        """Return all values of a topic, partition by partition."""

        async def work() -> list[bytes]:
            async with self.log("reader") as log, log.consumer(topic, isolation=isolation) as consumer:
                records = [record async for record in consumer.records(until="end")]
            return [
                record.value or b""
                for record in sorted(records, key=lambda each: (each.partition, each.offset))
            ]

        return self.run(work(), node="reader")

    async def commit_once(self) -> None:
        """Commit transaction 0, so that everything that is created on first use exists."""
        async with self.log() as log, log.producer(transactional_id=TXN) as producer:
            await transact(producer, 0)

    async def produce(self, topic: str, count: int) -> None:
        """Write the values 0 to ``count - 1`` without a transaction."""
        async with self.log() as log, log.producer() as producer:
            for number in range(count):
                await producer.send(topic, b"%d" % number, partition=0)

    # -- the coordinator -------------------------------------------------------------------------------------

    def coordinator(self, name: str = TXN) -> int:
        """Wait until a broker coordinates the transactional id, and return the broker's id."""
        self.loop.run_until(lambda: self._replica(name) is not None, TIMEOUT_S)
        return self._found(name)[0]

    def phase(self, name: str = TXN) -> Phase:
        """Return the phase of the transactional id's transaction, according to its coordinator."""
        return self._found(name)[1].machine.transactions[name].phase

    def until_timeout(self, name: str = TXN) -> float:
        """Return the seconds until the transactional id's open transaction times out."""
        replica = self._found(name)[1]
        known = replica.machine.transactions[name]
        return (known.start_ms + known.timeout_ms - replica.leader_time_ms()) / 1000

    def until_scan(self, name: str = TXN) -> float:
        """Return the seconds until the coordinator next scans for timed-out transactions."""
        return self._found(name)[1].timers["scan"].when() - self.loop.time()

    def _found(self, name: str) -> tuple[int, TransactionReplica]:
        found = self._replica(name)
        assert found is not None, f"no broker coordinates the transactional id {name}"
        return found

    def _replica(self, name: str) -> tuple[int, TransactionReplica] | None:
        index = partition_of(name, self.cluster.config.internal_partitions)
        for broker_id, broker in self.cluster.brokers.items():
            for replica in broker.replicas.by_partition.values():
                if not isinstance(replica, TransactionReplica) or replica.staged is None:
                    continue
                if replica.log.spec.partition == index:
                    return broker_id, replica
        return None


def spy_on_calls(world: TransactionWorld, patch: pytest.MonkeyPatch) -> list[Any]:
    """Return a list that records, in order, every request that clients send to leaders."""
    asked: list[Any] = []
    original = ClusterClient.call_leader

    async def call_leader(self: ClusterClient, view: Any, request: Any, *args: Any, **options: Any) -> Any:
        asked.append(request)
        return await original(self, view, request, *args, **options)

    patch.setattr(ClusterClient, "call_leader", call_leader)
    return asked
