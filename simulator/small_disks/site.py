"""The cluster of a run on small disks, with its controller and its clients."""

import asyncio
import itertools
import random
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from raftlog import aio
from raftlog.client.admin.descriptions import PartitionDescription
from raftlog.config import BrokerConfig
from raftlog.controller.reconcile import Policy
from raftlog.errors import RaftlogError
from raftlog.state.metadata import MetadataState
from raftlog.storage.config import StorageConfig
from simulator.checks.observed_state import Violation
from simulator.environment.disk import SimDisk
from simulator.environment.loop import ConditionTimeout, NoProgress
from simulator.environment.sim_cluster import SimCluster, broker_name
from simulator.faults.reassignments import Reassignments
from simulator.small_disks.profile import SmallDisksProfile

T = TypeVar("T")

TOPIC: Final = "events"
OTHER_PROGRAM: Final = "spilled-objects"
"""The file with which another program takes the free space of a disk."""
REPLACE_AFTER_S: Final = 5.0
VALUE_BYTES: Final = 12 << 10
_STORAGE: Final = StorageConfig(
    journal_bytes=32 << 10, reserve_bytes=384 << 10, direct_bytes=4 << 10, flush_bytes=16 << 10
)
_CALL_S_MAX: Final = 300.0
_SEND_TIMEOUT_MS: Final = 6_000


class _SizedCluster(SimCluster):
    """A cluster whose new brokers get disks of a given size."""

    next_disk_bytes: int | None = None

    def _new_disk(self, rng: random.Random, name: str) -> SimDisk:
        disk = super()._new_disk(rng, name)
        disk.capacity = self.next_disk_bytes
        return disk


class Site:
    """A running cluster with one topic of three replicas.

    Attributes:
        lost: The brokers whose node is gone for good.
        acknowledged: The keys of the records that the topic must have.
        log: What has happened so far, for the report of a failure.
    """

    def __init__(self, seed: int, profile: SmallDisksProfile) -> None:
        config = BrokerConfig(
            internal_partitions=1,
            append_bytes_max=8 << 10,
            inflight_bytes_max=64 << 10,
            preferred_leader_after_ms=300,
            archive="sim://small" if profile.has_archive else None,
        )
        self.profile: Final = profile
        self.cluster: Final = _SizedCluster(seed, len(profile.disk_bytes), config=config, storage=_STORAGE)
        self.loop: Final = self.cluster.loop
        self.random: Final = random.Random(f"steps on small disks {seed}")
        self.lost: set[int] = set()
        self.acknowledged: set[bytes] = set()
        self.log: list[str] = []
        policy = Policy(
            replace_after_ms=int(REPLACE_AFTER_S * 1000), bytes_max=profile.copy_bytes_max, brokers=0
        )
        self.controllers: Final = Reassignments(self.cluster, policy, lost=set())
        self._numbers = itertools.count()

    def start(self) -> None:
        """Start the brokers and the controller, and create the topic."""
        cluster = self.cluster
        self.loop.lift_limits()
        for broker_id, size in enumerate(self.profile.disk_bytes):
            cluster.disks[broker_id].capacity = size
            self._assign_zone(broker_id)
        cluster.start()
        self.controllers.run_controller()
        self.create_topic(TOPIC, self.profile.partitions)

    def _assign_zone(self, broker_id: int) -> None:
        if self.profile.zones:
            self.cluster.zones[broker_id] = f"zone-{broker_id % self.profile.zones}"

    def note(self, text: str) -> None:
        usage = {broker_id: f"{self.usage(broker_id):.0%}" for broker_id in sorted(self.cluster.brokers)}
        self.log.append(f"small disks: {text} at {usage}")
        self.cluster.invariants.note(text)

    # -- brokers and disks -----------------------------------------------------------------------------------

    @property
    def image(self) -> MetadataState:
        image = self.controllers.image
        assert image is not None, "some broker is always running"
        return image

    @property
    def staying(self) -> list[int]:
        """The running brokers that are not draining."""
        return sorted(self.cluster.brokers.keys() - set(self.controllers.drained))

    def capacity(self, broker_id: int) -> int:
        capacity = self.cluster.disks[broker_id].capacity
        assert capacity is not None, "every disk of this run has a size"
        return capacity

    def usage(self, broker_id: int) -> float:
        """Return the used fraction of the broker's disk, as ``df`` would."""
        return self.cluster.disks[broker_id].used_bytes / self.capacity(broker_id)

    def full_brokers(self) -> set[int]:
        return {broker_id for broker_id, broker in self.cluster.brokers.items() if broker.store.fault}

    def add_node(self, disk_bytes: int) -> int:
        """Add a broker with a disk of this size, and return its id."""
        self._assign_zone(self.image.next_broker_id)
        self.cluster.next_disk_bytes = disk_bytes
        return self.cluster.join_broker()

    def take_free_space(self, broker_id: int) -> None:
        """Let another program use all free space of the broker's disk."""
        disk = self.cluster.disks[broker_id]
        disk.put(OTHER_PROGRAM, bytes(max(0, self.capacity(broker_id) - disk.used_bytes)))

    def release_space(self, broker_id: int) -> None:
        self.cluster.run(self.cluster.disks[broker_id].remove(OTHER_PROGRAM), node=broker_name(broker_id))

    # -- clients ---------------------------------------------------------------------------------------------

    def spawn(self, program: Callable[[aio.Log], Awaitable[T]], name: str) -> asyncio.Task[T]:
        """Start ``program(log)`` in a new process with this name."""

        async def connect_and_run() -> T:
            log = aio.Log(self.cluster.bootstrap, lambda _: self.cluster.client(name))
            try:
                return await program(log)
            finally:
                await log.close()

        task = self.loop.run_as(name, connect_and_run())
        # The garbage collector would end a task that hangs.
        self.loop.abandon(task)
        return task

    def run(self, program: Callable[[aio.Log], Awaitable[T]]) -> T:
        """Run ``program(log)`` in a new process, and return its result."""
        task = self.spawn(program, f"client-{next(self._numbers)}")
        try:
            self.loop.run_until(task.done, _CALL_S_MAX)
        except ConditionTimeout:
            raise NoProgress(f"small disks: a call has not ended within {_CALL_S_MAX:.0f} s") from None
        return task.result()

    def create_topic(self, name: str, partitions: int) -> None:
        self.run(lambda log: log.create_topic(name, partitions, 3, config={"segment_bytes": 64 << 10}))

    def describe(self) -> list[PartitionDescription]:
        return self.run(lambda log: log.describe_topic(TOPIC)).partitions

    def write(self, should_continue: Callable[[], bool], *, topic: str = TOPIC, pause_s: float = 0.0) -> None:
        """Write records to random partitions, until ``should_continue`` returns False or a write fails."""
        partitions = range(len(self.image.topics[topic].partitions))
        # Some partitions grow three times as fast as others.
        weights = [1 + partition % 3 for partition in partitions]

        async def write(log: aio.Log) -> None:
            async with self._producer(log) as producer:
                while should_continue():
                    (partition,) = self.random.choices(partitions, weights)
                    if not await self._send(producer, topic, partition, VALUE_BYTES):
                        return
                    await asyncio.sleep(pause_s)

        self.run(write)

    def find_unwritable(self) -> list[int]:
        """Return the partitions of the topic that do not accept a small record."""
        partitions = range(self.profile.partitions)

        async def probe(log: aio.Log) -> list[int]:
            async with self._producer(log) as producer:
                results = await asyncio.gather(*(self._send(producer, TOPIC, each, 1) for each in partitions))
            return [partition for partition in partitions if not results[partition]]

        return self.run(probe)

    def _producer(self, log: aio.Log) -> aio.Producer:
        return log.producer(
            linger_ms=0,
            compression="none",
            delivery_timeout_ms=_SEND_TIMEOUT_MS,
            max_block_ms=_SEND_TIMEOUT_MS,
        )

    async def _send(self, producer: aio.Producer, topic: str, partition: int, size: int) -> bool:
        key = b"%d" % next(self._numbers)
        try:
            await (await producer.send(topic, bytes(size), key=key, partition=partition))
        except RaftlogError:
            return False
        if topic == TOPIC:
            self.acknowledged.add(key)
        return True

    def audit(self) -> None:
        """Check that the topic has every acknowledged record."""

        async def read(log: aio.Log) -> set[bytes | None]:
            async with log.consumer(TOPIC, isolation="read_uncommitted") as consumer:
                return {record.key async for record in consumer.records(until="end")}

        if missing := self.acknowledged - self.run(read):
            raise Violation(f"small disks: {len(missing)} acknowledged records are lost")
