"""Helpers that run group consumers, each in its own simulated process, against simulated production
brokers.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, TypeVar

from raftlog import aio
from raftlog.broker.coordinators.group_replica import GroupReplica
from raftlog.client.cluster.coordinators import GROUPS_TOPIC
from raftlog.errors import RaftlogError
from raftlog.record.partitioner import murmur2
from raftlog.record.types import Record, TopicPartition
from simulator.environment.sim_cluster import SimCluster

T = TypeVar("T")

TOPIC = "orders"
GROUP = "readers"
SECONDS_MAX = 120.0


class GroupWorld:
    """A simulated cluster with one topic, an admin client for the test, and any number of group members.

    Args:
        partitions: The topic's number of partitions.
        seed: The simulation's random seed.
        brokers: The number of brokers.
    """

    def __init__(self, partitions: int = 4, *, seed: int = 1, brokers: int = 3, **options: Any) -> None:
        self.cluster = SimCluster(seed, brokers, **options)
        self.loop = self.cluster.loop
        self.cluster.start()
        self.readers: list[Reader] = []
        self.admin = self.log("admin")
        self.run(self.admin.create_topic(TOPIC, partitions))

    def __enter__(self) -> GroupWorld:
        return self

    def __exit__(self, *_: object) -> None:
        self.cluster.close()

    def log(self, node: str) -> aio.Log:
        """Return a Log in the simulated process ``node``."""
        return aio.Log(self.cluster.bootstrap, lambda _: self.cluster.client(node))

    def run(self, work: Coroutine[Any, Any, T], node: str = "admin") -> T:
        """Run a coroutine in a process and return its result."""
        return self.cluster.run(work, node=node, seconds=SECONDS_MAX)

    def until(self, condition: Callable[[], bool], seconds: float = SECONDS_MAX) -> float:
        """Advance virtual time until the condition holds, and return the seconds that took."""
        began = self.loop.time()
        self.loop.run_until(condition, seconds)
        return self.loop.time() - began

    def produce(self, start: int, end: int, *, partitions: Sequence[int] | None = None) -> None:
        """Write the values ``start`` to ``end - 1``, round-robin across the partitions."""

        async def produce() -> None:
            count = len((await self.admin.describe_topic(TOPIC)).partitions)
            targets = range(count) if partitions is None else partitions
            async with self.admin.producer(linger_ms=1) as producer:
                for number in range(start, end):
                    await producer.send(TOPIC, b"%d" % number, partition=targets[number % len(targets)])

        self.run(produce())

    def reader(self, name: str, **settings: Any) -> Reader:
        """Start a group member that polls continuously."""
        reader = Reader(self, name, **settings)
        self.readers.append(reader)
        return reader

    def owners(self) -> dict[TopicPartition, list[str]]:
        """Return the names of the live members that read each partition."""
        found: dict[TopicPartition, list[str]] = {}
        for reader in self.readers:
            for name in reader.assigned:
                found.setdefault(name, []).append(reader.name)
        return found

    def is_shared(self, partitions: int = 4) -> bool:
        """Return whether every partition has exactly one reader, and the readers have about equal shares."""
        owners = self.owners()
        sizes = [len(each.assigned) for each in self.readers]
        return (
            len(owners) == partitions
            and all(len(each) == 1 for each in owners.values())
            and max(sizes) - min(sizes) <= 1
        )

    def is_shared_by_one(self) -> bool:
        """Return whether the first reader has been assigned any partition."""
        return bool(self.readers[0].assigned)

    # -- the coordinator -------------------------------------------------------------------------------------

    def replicas(self, group: str = GROUP) -> dict[int, GroupReplica]:
        """Return each broker's replica of the partition that stores the group, by broker id."""
        found: dict[int, GroupReplica] = {}
        for broker_id, broker in self.cluster.brokers.items():
            topic = broker.metadata.image.topics.get(GROUPS_TOPIC)
            if topic is None:
                continue
            index = (murmur2(group.encode()) & 0x7FFFFFFF) % len(topic.partitions)
            replica = broker.replicas.by_partition.get((topic.topic_id, index))
            if isinstance(replica, GroupReplica):
                found[broker_id] = replica
        return found

    def coordinator(self, group: str = GROUP) -> int:
        """Return the id of the broker that coordinates the group."""
        self.until(lambda: any(each.staged is not None for each in self.replicas(group).values()))
        return next(key for key, each in self.replicas(group).items() if each.staged is not None)

    def members(self, group: str = GROUP) -> list[str]:
        """Return the ids of the group's members, according to its coordinator."""
        machine = self.replicas(group)[self.coordinator(group)].machine
        return sorted(machine.groups[group].members) if group in machine.groups else []

    def offsets(self, group: str = GROUP) -> dict[int, int]:
        """Return the group's committed offset for each partition, according to its coordinator."""
        machine = self.replicas(group)[self.coordinator(group)].machine
        return {index: each.offset for (_, index), each in machine.offsets.get(group, {}).items()}


class Reader:
    """A simulated process with a consumer that polls until it is stopped.

    Args:
        commit: Whether to commit after every poll that returned records.
    """

    def __init__(self, world: GroupWorld, name: str, *, commit: bool = True, **settings: Any) -> None:
        self.world = world
        self.name = name
        self.records: list[Record] = []
        self.calls: list[tuple[str, list[TopicPartition]]] = []
        self.errors: list[Exception] = []
        self.assigned: set[TopicPartition] = set()
        self.work: Callable[[Reader, list[Record]], Coroutine[Any, Any, None]] | None = None
        """An optional coroutine function that processes each poll's records before the commit."""
        self.gate = asyncio.Event()
        """Clear this event to make the simulated user code hang."""
        self.gate.set()
        self.consumer: aio.Consumer
        self._commit = commit
        self._log = world.log(name)
        callbacks = {each: self._note(each) for each in ("on_assigned", "on_revoked", "on_lost")}
        self._settings = {"group": GROUP, **callbacks, **settings}
        self._stopping = False
        self.task = world.loop.run_as(name, self._run())

    def _note(self, name: str) -> Callable[[list[TopicPartition]], None]:
        def note(partitions: list[TopicPartition]) -> None:
            self.calls.append((name, partitions))
            if name == "on_assigned":
                self.assigned.update(partitions)
            else:
                self.assigned.difference_update(partitions)

        return note

    async def _run(self) -> None:
        async with self._log.consumer(TOPIC, **self._settings) as self.consumer:
            while not self._stopping:
                await self.gate.wait()
                try:
                    records = await self.consumer.poll(timeout=0.5)
                    self.records += records
                    await self.gate.wait()
                    if records and self._commit:
                        await self.consumer.commit()
                except RaftlogError as error:
                    self.errors.append(error)

    def stop(self) -> None:
        """Close the consumer cleanly after the current poll."""
        self._stopping = True
        self.world.until(self.task.done)
        self.task.result()

    def kill(self) -> None:
        """Kill the simulated process, as SIGKILL would."""
        self.world.loop.kill(self.name)
        self.world.readers.remove(self)

    @property
    def values(self) -> list[int]:
        """The values that this member has read, in order."""
        return [int(each.value) for each in self.records]

    def called(self, name: str) -> list[TopicPartition]:
        """Return the partitions that were passed to the named callback, over all of its calls."""
        return [each for kind, partitions in self.calls if kind == name for each in partitions]
