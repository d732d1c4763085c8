"""Demands progress while one broker half works and the others are healthy.

The nemesis ends its faults after a few seconds, so a client that merely waits for them would pass. This check
runs on the healed cluster, and keeps one fault on a partition's leader until the clients have finished.
"""

import asyncio
import random
from collections.abc import Callable, Coroutine
from typing import Any, Final

from raftlog import aio
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.client.admin.health import judge
from raftlog.net.rpc_peers import RELUCTANCE_RELAPSE
from raftlog.storage.disk_watchdog import RELAPSE_S
from simulator.checks.observed_state import Violation
from simulator.environment.loop import ConditionTimeout, NoProgress
from simulator.environment.sim_cluster import SimCluster, broker_name
from simulator.faults.half_working import empty_caches

TOPIC: Final = "one-bad-replica"
_NODE: Final = "one-bad-replica"
_PARTITIONS: Final = 3
_RECORDS: Final = 12
_KEYLESS_RECORDS: Final = 60
_PROGRESS_SECONDS: Final = 40.0


class OneBadReplica:
    """Runs the check on a topic of its own."""

    def __init__(self, cluster: SimCluster, rng: random.Random) -> None:
        self._cluster = cluster
        self._random = rng
        self._log = aio.Log(cluster.bootstrap, lambda _: cluster.client(_NODE))
        self._values = [rng.randbytes(8000) for _ in range(_RECORDS)]

    def run(self, fault: str, settle: Callable[[], None]) -> None:
        """Inject the fault with this name, and check the clients' progress.

        Args:
            settle: Waits until all replicas are equal and none is being moved.
        """
        cluster = self._cluster
        self._demand(self._fill(), "writing without a fault")
        settle()
        leader = self._leaders()[0]
        broker_id = leader.host.broker_id
        disk, name = cluster.disks[broker_id], broker_name(broker_id)
        cluster.run(leader.host.store.flush(), node=name)
        empty_caches(cluster, broker_id)
        cluster.invariants.note(f"lasting fault on broker {broker_id}: {fault}")
        if fault == "unreachable broker":
            cluster.network.cut(_NODE, name)
            self._demand(self._write_around(broker_id), f"writing without broker {broker_id}")
            cluster.network.heal(_NODE)
        else:
            if fault == "unreadable sector":
                segment = self._random.choice([each for each in leader.log.segments if each.header_written])
                disk.make_unreadable(segment.path, self._random.randrange(segment.end_position))
            disk.reads_hang, disk.lacks_descriptors = fault == "hanging reads", fault == "descriptor shortage"
            self._demand(self._read_and_write(), f"reading despite the fault {fault!r} on broker {broker_id}")
            disk.reads_hang = disk.lacks_descriptors = False
            if cluster.brokers[broker_id].failed.done() or (
                fault != "unreadable sector" and leader.host.store.damage.has_damage(leader.replica_id)
            ):
                raise Violation(f"one bad replica: {fault!r} was taken for a worse fault")
        self._demand(self._log.delete_topic(TOPIC), "deleting a topic")
        cluster.loop.kill(_NODE)
        if any(each.reluctance(broker_id) == RELUCTANCE_RELAPSE for each in cluster.brokers.values()):
            # After its second disk problem, the broker declines the leadership for a while. A later check
            # would time out while it waits for the preferred leaders.
            cluster.loop.run_for(RELAPSE_S)
        cluster.invariants.counts["progress with one bad replica"] += 1

    def _leaders(self) -> dict[int, PartitionReplica]:
        return {
            replica.log.spec.partition: replica
            for broker in self._cluster.brokers.values()
            for replica in broker.replicas
            if isinstance(replica, PartitionReplica)
            and replica.log.spec.topic == TOPIC
            and replica.staged is not None
        }

    def _demand(self, work: Coroutine[Any, Any, object], what: str) -> None:
        try:
            self._cluster.run(work, node=_NODE, seconds=_PROGRESS_SECONDS)
        except ConditionTimeout:
            raise NoProgress(f"{what} did not finish within {_PROGRESS_SECONDS:.0f} s") from None

    async def _fill(self) -> None:
        await self._log.create_topic(TOPIC, _PARTITIONS, config={"segment_bytes": 64 << 10})
        async with self._log.producer(linger_ms=0) as producer:
            for value in self._values:
                await (await producer.send(TOPIC, value, partition=0))

    async def _read_and_write(self) -> None:
        async with self._log.consumer(TOPIC) as consumer:
            values = [record.value async for record in consumer.records(until="end")]
        if values != self._values:
            raise Violation(f"one bad replica: read {len(values)} records that differ from the written ones")
        async with self._log.producer() as producer:
            await producer.send(TOPIC, b"after", partition=0)

    async def _write_around(self, broker_id: int) -> None:
        producer, deliveries = self._log.producer(), []
        for _ in range(_KEYLESS_RECORDS):
            deliveries.append(await producer.send(TOPIC, b"keyless"))
            await asyncio.sleep(0.3)
        delivered = sum(each.done() for each in deliveries)
        has_choice = any(each.host.broker_id != broker_id for each in self._leaders().values())
        if has_choice and delivered < _KEYLESS_RECORDS * 2 // 3:
            raise NoProgress(f"only {delivered} of {_KEYLESS_RECORDS} records without a key were delivered")
        problems = judge(await self._log.describe_cluster(), [await self._log.describe_topic(TOPIC)]).problems
        if "unreachable" not in [each.kind for each in problems] or "raftlog recover" in str(
            [*map(str, problems)]
        ):
            raise Violation(f"one bad replica: health does not blame this client's network: {problems}")
