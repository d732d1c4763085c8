"""A topic with one partition, for checks that must know exactly which records have reached its readers."""

import asyncio
import random
from collections.abc import Callable, Collection, Coroutine
from contextlib import suppress
from typing import Any, Final, TypeVar

from raftlog import aio
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.errors import CorruptBatch, RaftlogError
from simulator.checks.observed_state import Violation
from simulator.environment.loop import ConditionTimeout, NoProgress
from simulator.environment.sim_cluster import SimCluster

T = TypeVar("T")

_PROGRESS_SECONDS: Final = 120.0
_PRODUCER: Final[dict[str, Any]] = {"linger_ms": 0, "compression": "none", "delivery_timeout_ms": 600_000}
_ABORTED: Final = b"aborted "


class AuditedTopic:
    """Writes committed and aborted records, each with a key of its own, and checks what readers receive.

    Args:
        name: The name of the topic, and of the process in which its clients run.
        wait_until: Runs the cluster until a condition holds.

    Attributes:
        acknowledged: The offset and the value of each committed record, by key.
    """

    def __init__(
        self,
        cluster: SimCluster,
        name: str,
        rng: random.Random,
        wait_until: Callable[[Callable[[], bool]], None],
    ) -> None:
        self.name = name
        self.log = aio.Log(cluster.bootstrap, lambda _: cluster.client(name))
        self.acknowledged: dict[bytes, tuple[int, bytes]] = {}
        self._cluster = cluster
        self._random = rng
        self._wait_until = wait_until
        self._sent = 0
        self._received: dict[str, set[bytes | None]] = {"group": set(), "queue": set()}
        self._readers: list[asyncio.Future[None]] = []

    def replicas(self) -> list[PartitionReplica]:
        """Return the topic's running replicas."""
        return [
            replica
            for _, broker in sorted(self._cluster.brokers.items())
            for replica in broker.replicas
            if isinstance(replica, PartitionReplica) and replica.log.spec.topic == self.name
        ]

    def demand(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a client's call, which must finish."""
        try:
            return self._cluster.run(work, node=self.name, seconds=_PROGRESS_SECONDS)
        except ConditionTimeout:
            raise NoProgress(
                f"{self.name}: a client did not finish within {_PROGRESS_SECONDS:.0f} s"
            ) from None

    def delete(self) -> None:
        """Delete the topic, and end its clients."""
        for each in self._readers:
            each.cancel()
        self.demand(self.log.delete_topic(self.name))
        self._cluster.loop.kill(self.name)

    # -- writing ---------------------------------------------------------------------------------------------

    def _next_record(self, prefix: bytes = b"") -> tuple[bytes, bytes]:
        self._sent += 1
        size = self._random.choice([100, 1500, 3000, 12_000])
        return b"%s%d" % (prefix, self._sent), self._random.randbytes(size)

    async def write(self, count: int, pause_s: float = 0.0) -> None:
        """Write committed records, one batch each."""
        async with self.log.producer(**_PRODUCER) as producer:
            for _ in range(count):
                key, value = self._next_record()
                written = await (await producer.send(self.name, value, key=key))
                self.acknowledged[key] = written.offset, value
                await asyncio.sleep(pause_s)

    async def write_aborted(self, count: int) -> None:
        """Write a transaction with one batch for each record, and abort it."""
        async with self.log.producer(transactional_id=self.name, linger_ms=0, compression="none") as producer:
            transaction = await producer.transaction().begin()
            for _ in range(count):
                key, value = self._next_record(_ABORTED)
                await (await transaction.send(self.name, value, key=key))
            await transaction.abort()

    # -- reading ---------------------------------------------------------------------------------------------

    def start_readers(self) -> None:
        """Start a member of a group and a worker of a queue, which read until the topic is deleted."""
        self._readers = [
            self._cluster.loop.run_as(self.name, each) for each in (self._consume(), self._work())
        ]

    async def _consume(self) -> None:
        async with self.log.consumer(self.name, group=self.name) as consumer:
            while True:
                try:
                    async for record in consumer.records():
                        self._received["group"].add(record.key)
                except CorruptBatch:  # This reader does not skip by itself, but waits for the operator.
                    await asyncio.sleep(1.0)

    async def _work(self) -> None:
        async with self.log.queue(self.name) as queue:
            async for task in queue:
                with suppress(RaftlogError):  # If a restart has ended its lease, the task returns.
                    async with task:
                        self._received["queue"].add(task.key)

    async def read(self) -> dict[bytes | None, bytes | None]:
        """Return all records, as a new consumer gets them."""
        async with self.log.consumer(self.name) as consumer:
            return {record.key: record.value async for record in consumer.records(until="end")}

    def check(self, lost: Collection[int] = ()) -> None:
        """Check that every reader has the committed records outside the ``lost`` offsets, and no others."""
        self.demand(self.write(1))
        newest = next(reversed(self.acknowledged))
        try:
            found = self.demand(self.read())
        except RaftlogError as error:
            raise Violation(f"{self.name}: intact records cannot be read: {error}") from error
        kept = {key: value for key, (offset, value) in self.acknowledged.items() if offset not in lost}
        if gone := [key for key, value in kept.items() if found.get(key) != value]:
            raise Violation(f"{self.name}: {len(gone)} acknowledged records are gone")
        self._wait_until(
            lambda: (
                any(each.done() for each in self._readers)
                or all(newest in keys for keys in self._received.values())
            )
        )
        for each in [each for each in self._readers if each.done()]:
            each.result()
        # A queue delivers a task late if an earlier delivery was lost in a restart.
        with suppress(ConditionTimeout):
            self._cluster.loop.run_until(lambda: self._received["queue"] >= kept.keys(), _PROGRESS_SECONDS)
        for reader, keys in {**self._received, "consumer": set(found)}.items():
            if missed := kept.keys() - keys:
                raise Violation(f"{self.name}: the {reader} has passed over {len(missed)} intact records")
            if aborted := [key for key in keys if key is not None and key.startswith(_ABORTED)]:
                raise Violation(f"{self.name}: the {reader} has received {len(aborted)} aborted records")
