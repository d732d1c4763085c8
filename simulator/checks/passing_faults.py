"""Checks that read errors which end by themselves leave no damage.

The check runs on the healed cluster, with a topic of its own that has either one replica or several. Reads of
that topic's files fail on one disk or on all, while clients work, brokers restart and compaction is due. No
stored byte changes. Once the fault has ended, every acknowledged record must be readable, also after a
restart of all brokers and a compaction.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final

from raftlog import aio
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.errors import RaftlogError
from raftlog.storage.segments.segment import replica_folder
from simulator.checks.observed_state import Violation
from simulator.environment.loop import ConditionTimeout, NoProgress
from simulator.environment.sim_cluster import SimCluster, broker_name
from simulator.faults.half_working import begin_read_errors, empty_caches, end_read_errors

TOPIC: Final = "passing-faults"
_NODE: Final = "passing-faults"
_FILLER: Final = b"unreadable page "
_COMPACTED: Final = {"cleanup_policy": "compact", "segment_ms": 1000, "min_cleanable_dirty_ratio": 0.0}
_PROGRESS_SECONDS: Final = 120.0


class PassingFaults:
    """Runs the check.

    Args:
        wait_until: Runs the cluster until a condition holds.
    """

    def __init__(
        self, cluster: SimCluster, rng: random.Random, wait_until: Callable[[Callable[[], bool]], None]
    ) -> None:
        self._cluster = cluster
        self._random = rng
        self._wait_until = wait_until
        self._log = aio.Log(cluster.bootstrap, lambda _: cluster.client(_NODE))
        self._acknowledged: dict[bytes, bytes] = {}
        self._sent = 0

    def run(self, heal: Callable[[], None], is_settled: Callable[[], bool]) -> None:
        """Inject the fault, and check the records.

        Args:
            heal: Restarts the brokers that have ended.
            is_settled: Returns whether all replicas are equal and none is being moved.
        """
        cluster, rng = self._cluster, self._random
        replication = rng.choice([1, min(3, len(cluster.brokers))])
        self._demand(self._log.create_topic(TOPIC, 1, replication, config={"segment_bytes": 64 << 10}))
        self._demand(self._write(30))
        if rng.random() < 0.3:
            self._compact()
            self._demand(self._write(10))
        self._wait_until(is_settled)
        self._fail_reads()
        end_read_errors(cluster)
        heal()
        self._demand(self._write(3))
        if rng.random() < 0.5:
            self._demand(self._check_records())
        self._wait_until(is_settled)
        for broker_id in sorted(cluster.brokers):
            self._restart(broker_id)
        self._compact()
        self._demand(self._check_records())
        self._wait_until(
            lambda: not any(each.host.store.damage.has_damage(each.replica_id) for each in self._replicas())
        )
        self._check_files()
        self._demand(self._log.delete_topic(TOPIC))
        cluster.loop.kill(_NODE)
        cluster.invariants.counts["records kept through read errors"] += len(self._acknowledged)

    def _fail_reads(self) -> None:
        cluster, rng, replicas = self._cluster, self._random, self._replicas()
        victims = replicas if rng.random() < 0.7 else [rng.choice(replicas)]
        for replica in victims:
            broker_id = replica.host.broker_id
            cluster.run(replica.host.store.seal(replica.log), node=broker_name(broker_id))
            folder = replica_folder(replica.replica_id)
            cluster.invariants.note(begin_read_errors(cluster, broker_id, rng, f"{folder}/"))
        clients = [cluster.loop.run_as(_NODE, each) for each in (self._read_once(), self._write_slowly())]
        if rng.random() < 0.5:
            self._demand(self._log.alter_topic(TOPIC, _COMPACTED))
        seconds = rng.choice([3.0, 12.0, 45.0])
        cluster.loop.run_for(rng.uniform(0, seconds))
        for replica in victims if rng.random() < 0.4 else ():
            self._restart(replica.host.broker_id)
        cluster.loop.run_for(seconds / 2)
        end_read_errors(cluster)
        self._wait_until(lambda: all(each.done() for each in clients))
        for each in clients:
            each.result()

    def _restart(self, broker_id: int) -> None:
        if broker_id in self._cluster.brokers:
            self._random.choice([self._cluster.stop_broker, self._cluster.kill_broker])(broker_id)
            self._cluster.start_broker(broker_id)

    def _compact(self) -> None:
        """Convert all records to volumes. Every key is different, so compaction may remove none."""
        self._demand(self._log.alter_topic(TOPIC, _COMPACTED))

        def is_compacted() -> bool:
            replicas = self._replicas()
            return bool(replicas) and all(
                each.log.start_offset >= max(len(self._acknowledged), each.log.end_offset)
                for each in replicas
            )

        self._wait_until(is_compacted)

    def _replicas(self) -> list[PartitionReplica]:
        return [
            replica
            for _, broker in sorted(self._cluster.brokers.items())
            for replica in broker.replicas
            if isinstance(replica, PartitionReplica) and replica.log.spec.topic == TOPIC
        ]

    def _demand(self, work: Coroutine[Any, Any, object]) -> None:
        try:
            self._cluster.run(work, node=_NODE, seconds=_PROGRESS_SECONDS)
        except ConditionTimeout:
            raise NoProgress(
                f"passing faults: a client did not finish within {_PROGRESS_SECONDS:.0f} s"
            ) from None

    async def _write(self, count: int, pause_s: float = 0.0) -> None:
        async with self._log.producer(
            linger_ms=0, compression="none", delivery_timeout_ms=600_000
        ) as producer:
            for _ in range(count):
                self._sent += 1
                key, size = b"%d" % self._sent, self._random.choice([100, 1500, 3000, 12_000])
                value = self._random.randbytes(size)
                await (await producer.send(TOPIC, value, key=key))
                self._acknowledged[key] = value
                await asyncio.sleep(pause_s)

    async def _write_slowly(self) -> None:
        await self._write(25, self._random.choice([0.0, 0.1, 0.5]))

    async def _read_once(self) -> None:
        with suppress(RaftlogError):  # Reading may fail during the fault. Its purpose is to meet the fault.
            await self._read()

    async def _read(self) -> dict[bytes | None, bytes | None]:
        async with self._log.consumer(TOPIC) as consumer:
            return {record.key: record.value async for record in consumer.records(until="end")}

    async def _check_records(self) -> None:
        for broker_id in self._cluster.brokers:
            empty_caches(self._cluster, broker_id)
        try:
            found = await self._read()
        except RaftlogError as error:
            raise Violation(f"passing faults: intact records cannot be read: {error}") from error
        if lost := [key for key, value in self._acknowledged.items() if found.get(key) != value]:
            raise Violation(f"passing faults: {len(lost)} acknowledged records are gone")

    def _check_files(self) -> None:
        for replica in self._replicas():
            if replica.log.missing_ranges():
                raise Violation(f"passing faults: {replica.log.missing_ranges()} are reported as lost")
        for broker_id, disk in self._cluster.disks.items():
            if spoiled := [path for path in disk.paths() if _FILLER in disk.content(path)]:
                raise Violation(f"passing faults: broker {broker_id} has written filler to {spoiled}")
