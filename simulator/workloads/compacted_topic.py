"""A compacted topic under faults: writers of keys, readers that rebuild the table, and their checks.

Each writer has its own keys, to which it writes numbered values and tombstones, with or without transactions.
A reader reads the whole topic repeatedly. Despite faults and compactions, it must end with values at least as
new as those that were acknowledged before it began. In particular, a key whose deletion was acknowledged must
not reappear. At the end, all replicas must use the same volumes, and each volume file must match its
checksum.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Container
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Any, Final

from raftlog import aio
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.client.consumer.core import ConsumerCore
from raftlog.config import DAY_MS, ConsumerConfig
from raftlog.errors import RaftlogError
from raftlog.record.types import TopicPartition
from raftlog.storage.volumes.volume_file import volume_path
from simulator.checks.history import Outcome
from simulator.checks.observed_state import Violation
from simulator.environment.sim_cluster import SimCluster

TOPIC: Final = "table"
_KEYS: Final = 4
"""The number of keys that each writer uses at a time."""
_READ_SECONDS: Final = 120.0


@dataclass(frozen=True)
class CompactedProfile:
    """The compacted topic of one run."""

    writers: int = 2
    rounds: int = 60
    """How many times each writer writes to some of its keys."""
    value_bytes: int = 4_000
    transactions: float = 0.3
    """The fraction of the writers that use transactions."""
    settings: dict[str, Any] = field(default_factory=dict)
    """The settings of the topic."""


def draw_compacted(seed: int) -> CompactedProfile | None:
    """Draw the compacted topic of a seed, or return None if it has none."""
    rng = random.Random(f"compacted {seed}")
    if rng.random() < 0.7:
        return None
    return CompactedProfile(
        writers=rng.randint(1, 3),
        rounds=rng.choice([30, 60]),
        transactions=rng.choice([0.0, 0.5]),
        settings={
            "cleanup_policy": "compact",
            "segment_bytes": 64 << 10,
            "delete_retention_ms": rng.choice([3_000, 15_000]),
            "min_cleanable_dirty_ratio": rng.choice([0.0, 0.5]),
            "min_compaction_lag_ms": rng.choice([0, 0, 2_000]),
            "max_compaction_lag_ms": rng.choice([3_000, DAY_MS]),
        },
    )


@dataclass(slots=True)
class _Write:
    value: bytes | None
    outcome: Outcome = Outcome.OPEN
    offset: int = -1

    def is_within(self, end: int) -> bool:
        """Return whether this write failed, or is known to be below the reader's end offset.

        If neither holds, the key cannot be checked: the reader may stop before this write, and compaction may
        already have removed the key's previous value.
        """
        return self.outcome is Outcome.FAILED or 0 <= self.offset < end


class CompactedTopic:
    """The clients of one run that use the compacted topic.

    Args:
        cluster: the cluster that they use.
        profile: the number of clients, and the topic's settings.
        replication: the topic's replication factor.
        rng: decides what they do.

    Attributes:
        counts: the event counters for the report.
    """

    def __init__(
        self, cluster: SimCluster, profile: CompactedProfile, replication: int, rng: random.Random
    ) -> None:
        self.counts: Counter[str] = Counter()
        self._cluster = cluster
        self._profile = profile
        self._replication = replication
        self._random = rng
        self._writes: dict[bytes, list[_Write]] = {}
        """The writes to each key, in order."""
        self._generations: Counter[str] = Counter()
        """The number of times that each writer has switched to new keys."""
        self._writers: list[asyncio.Task[None]] = []

    def start(self) -> None:
        """Create the topic and start the clients."""
        loop = self._cluster.loop
        self._cluster.run(self._create(), node="admin")
        for number in range(self._profile.writers):
            node = f"table-writer-{number}"
            self._writers.append(loop.run_as(node, self._write(node)))
        self._reader = loop.run_as("table-reader", self._read_for_ever())

    def are_writers_done(self) -> bool:
        """Whether all writers have ended."""
        return all(task.done() for task in self._writers)

    def finish(
        self, wait_until: Callable[[Callable[[], bool]], None], damaged: Container[tuple[int, str]]
    ) -> None:
        """Check the topic after all faults have ended.

        Args:
            wait_until: runs the cluster until a condition holds.
            damaged: (broker, path) of volumes that faults have damaged. Some may not have been read since.

        Raises:
            Violation: a reader saw a wrong value, or a replica has a wrong volume.
        """
        for task in self._writers:
            task.result()
        if self._reader.done():
            self._reader.result()
        self._cluster.loop.kill("table-reader")
        wait_until(self._have_equal_volumes)
        if not self._cluster.run(self._read("table-auditor"), node="table-auditor", seconds=_READ_SECONDS):
            raise Violation(
                "compaction: the compacted topic could not be read within delete_retention_ms, although "
                "all faults have ended"
            )
        self._check_names(damaged)

    async def _create(self) -> None:
        log = self._log("admin")
        await log.create_topic(TOPIC, replication_factor=self._replication, config=self._profile.settings)
        await log.close()

    def _log(self, node: str) -> aio.Log:
        return aio.Log(self._cluster.bootstrap, lambda _: self._cluster.client(node))

    # -- writers ---------------------------------------------------------------------------------------------

    async def _write(self, node: str) -> None:
        """Write to a few keys, and sometimes switch to new ones, so that some keys end with a tombstone.

        The writer also switches keys after an error, because the order of its earlier writes is then unknown.
        """
        rng, left = self._random, self._profile.rounds
        log = self._log(node)
        is_transactional = rng.random() < self._profile.transactions
        name = node if is_transactional else None
        while left > 0:
            keys = self._new_keys(node)
            try:
                async with log.producer(
                    transactional_id=name,
                    linger_ms=rng.choice([0, 20]),
                    compression=rng.choice(("none", "lz4")),
                ) as producer:
                    while left > 0:
                        left -= 1
                        if is_transactional:
                            await self._write_transaction(producer, keys)
                        else:
                            await self._write_some(producer, keys)
                        if rng.random() < 0.2:
                            keys = self._new_keys(node)
                        await asyncio.sleep(rng.choice([0, 0.05, 0.5]))
            except RaftlogError:
                await asyncio.sleep(rng.uniform(0.1, 1.0))
        await log.close()

    def _new_keys(self, node: str) -> list[bytes]:
        self._generations[node] += 1
        return [f"{node}/{self._generations[node]}/{number}".encode() for number in range(_KEYS)]

    async def _write_some(
        self, producer: aio.Producer | aio.Transaction, keys: list[bytes], *, is_final: bool = True
    ) -> list[_Write]:
        rng, writes = self._random, []
        for key in rng.choices(keys, k=rng.randint(1, 6)):
            known = self._writes.setdefault(key, [])
            value = b"%s/%d|" % (key, len(known)) + rng.randbytes(rng.randrange(self._profile.value_bytes))
            write = _Write(None if rng.random() < 0.3 else value)
            known.append(write)
            writes.append(write)
            delivery = await producer.send(TOPIC, write.value, key)
            try:
                write.offset = (await delivery).offset
            except RaftlogError as error:
                write.outcome = Outcome.UNKNOWN if error.indeterminate else Outcome.FAILED
                raise
            if is_final:
                write.outcome = Outcome.OK
        return writes

    async def _write_transaction(self, producer: aio.Producer, keys: list[bytes]) -> None:
        before = {key: len(self._writes.get(key, ())) for key in keys}
        try:
            async with producer.transaction() as transaction:
                await self._write_some(transaction, keys, is_final=False)
                if self._random.random() < 0.3:
                    raise _Abort
        except _Abort:
            outcome = Outcome.FAILED
        except RaftlogError as error:
            self._settle(before, Outcome.UNKNOWN if error.indeterminate else Outcome.FAILED)
            raise
        else:
            outcome = Outcome.OK
        self._settle(before, outcome)

    def _settle(self, before: dict[bytes, int], outcome: Outcome) -> None:
        for key, count in before.items():
            for write in self._writes.get(key, [])[count:]:
                write.outcome = outcome

    # -- readers ---------------------------------------------------------------------------------------------

    async def _read_for_ever(self) -> None:
        while True:
            try:
                await self._read("table-reader")
            except RaftlogError:
                self.counts["tables given up"] += 1
            await asyncio.sleep(self._random.choice([0.1, 1.0]))

    async def _read(self, node: str) -> bool:
        """Read the whole topic and check its contents. Return False without checking if the read took so long
        that tombstones may have expired."""
        loop = asyncio.get_running_loop()
        since = loop.time()
        acknowledged = {
            key: max((at for at, write in enumerate(writes) if write.outcome is Outcome.OK), default=-1)
            for key, writes in self._writes.items()
        }
        client = self._cluster.client(node)
        # Read slowly half of the time, so that compactions happen during the read.
        is_slow = node == "table-reader" and self._random.random() < 0.5
        # A read that is too slow may miss tombstones. It continues, and is then not judged.
        config = ConsumerConfig(
            prefetch_bytes=(64 << 10) if is_slow else (32 << 20), auto_offset_reset="earliest"
        )
        consumer = ConsumerCore(client, config, (TOPIC,), loop, loop.call_soon)
        await consumer.start()
        ends = await consumer.assignment.end_offsets()
        consumer.assignment.begin_reading(None, ends)
        found: dict[bytes, bytes | None] = {}
        while not consumer.assignment.all_stopped():
            for record in consumer.take(5 if is_slow else 1000):
                assert record.key is not None, "found a record without a key, but every writer sends keys"
                found[bytes(record.key)] = None if record.value is None else bytes(record.value)
            await asyncio.sleep(0.1 if is_slow else 0.01)
        await consumer.close()
        await client.close()
        if (loop.time() - since) * 1000 > self._profile.settings["delete_retention_ms"]:
            self.counts["tables read too slowly"] += 1
            return False
        end = ends[TopicPartition(TOPIC, 0)]
        for key, least in acknowledged.items():
            if least >= 0 and all(each.is_within(end) for each in self._writes[key][least:]):
                self._check_value(key, least, found.get(key))
        self.counts["tables read"] += 1
        return True

    def _check_value(self, key: bytes, least: int, value: bytes | None) -> None:
        """Check that the reader's final value for a key comes from the acknowledged write at index ``least``,
        or from a later write.
        """
        newer = self._writes[key][least:]
        if not any(write.value == value and write.outcome is not Outcome.FAILED for write in newer):
            least_value, offset = newer[0].value, newer[0].offset
            raise Violation(
                f"compaction: the reader has {_show(value)} for {key.decode()}, although "
                f"{_show(least_value)} was acknowledged at offset {offset}"
            )

    # -- replicas --------------------------------------------------------------------------------------------

    def _replicas(self) -> list[tuple[int, PartitionReplica]]:
        return [
            (broker_id, replica)
            for broker_id, broker in sorted(self._cluster.brokers.items())
            for replica in broker.replicas
            if isinstance(replica, PartitionReplica)
            and replica.log.spec.topic == TOPIC
            and replica.replica_id in replica.assignment.wanted
        ]

    def _have_equal_volumes(self) -> bool:
        """Return whether every replica uses the volumes that its replicated state lists."""
        return all(
            replica.log.volumes.listed == replica.machine.volumes and not replica.log.volumes.needs_volumes
            for _, replica in self._replicas()
        )

    def _check_names(self, damaged: Container[tuple[int, str]]) -> None:
        """Check that each listed volume file exists and, unless a fault has damaged it, matches its
        checksum."""
        for broker_id, replica in self._replicas():
            disk = self._cluster.disks[broker_id]
            self.counts["volumes"] += len(replica.log.volumes.listed)
            for volume in replica.log.volumes.listed:
                path = volume_path(replica.replica_id, volume)
                if path not in disk.paths():
                    raise Violation(f"compaction: broker {broker_id} lacks {path}")
                if (broker_id, path) not in damaged and sha256(disk.content(path)).digest() != volume.sha256:
                    raise Violation(f"compaction: {path} on broker {broker_id} does not match its checksum")


class _Abort(Exception):
    """Raised inside a transaction to abort it."""


def _show(value: bytes | None) -> str:
    return "nothing" if value is None else value.partition(b"|")[0].decode()
