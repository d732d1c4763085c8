"""The clients that run throughout a lifecycle run, and the audit that reads everything after each step.

============ ================================================================================================
topic        what it is for
============ ================================================================================================
``orders``   has transactions and large records. A *table* reads it, and stores its offsets outside the log
``scratch``  is deleted and recreated
``events``   gets more partitions. A group that started at the latest record reads it
``metrics``  uses ``flush="interval"`` in some runs. The table also reads it
``payments`` uses ``flush="archive"`` once there is an archive
============ ================================================================================================
"""

import asyncio
import random
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftlog import aio
from raftlog.errors import CorruptBatch, LogTruncated, OffsetOutOfRange, RaftlogError
from raftlog.record.types import Record
from simulator.checks.observed_state import Violation
from simulator.environment.loop import NoProgress
from simulator.life.ledger import Ledger, Place
from simulator.life.site import Site

ORDERS: Final = "orders"
SCRATCH: Final = "scratch"
EVENTS: Final = "events"
METRICS: Final = "metrics"
PAYMENTS: Final = "payments"
MEMBER: Final = "member"
PARTITIONS: Final = 2
REPLICATION: Final = 3
FLUSH_INTERVAL_S: Final = 2.0
SEGMENTS: Final = {"segment_bytes": 64 << 10}
_SETTINGS: Final[dict[str, dict[str, Any]]] = {
    ORDERS: SEGMENTS,
    METRICS: {
        "flush": "interval",
        "flush_interval_ms": int(FLUSH_INTERVAL_S * 1000),
        "unclean_leader_election": True,
    },
    PAYMENTS: {"flush": "archive"},
}
_PRODUCER: Final[dict[str, Any]] = {"linger_ms": 0, "request_timeout_ms": 2_000, "compression": "none"}
_GROUP: Final[dict[str, Any]] = {"group": "late", "auto_offset_reset": "latest", "session_timeout_ms": 3_000}
_VALUE_BYTES_MAX: Final = 16_000
_PAUSE_S: Final = 0.2
_CATCH_UP_S: Final = 30.0


class Programs:
    """The client programs of one lifecycle run.

    Args:
        site: the cluster that they use.
        rng: decides what they do.

    Attributes:
        topics: the topics that have been created.
    """

    def __init__(self, site: Site, rng: random.Random) -> None:
        self._site = site
        self._random = rng
        self.ledger = Ledger(site.time)
        self.topics: list[str] = []
        self._programs: dict[str, Callable[[aio.Log], Coroutine[Any, Any, None]]] = {}
        self._running: dict[str, asyncio.Task[None]] = {}
        self._positions: dict[tuple[str, int], int] = {}
        """The next offset to read in each partition, for the consumer that stores its offsets outside the
        log.
        """
        self._in_table: set[bytes] = set()
        self._processed: set[bytes] = set()
        """The keys of the records that the group has processed."""

    def begin(self) -> None:
        """Create the topics, and start all programs."""
        for topic in (ORDERS, SCRATCH, EVENTS, *([METRICS] if self._site.profile.has_interval else [])):
            self.add_topic(topic)
        self._site.ask(_begin_group)
        tables = [topic for topic in (ORDERS, METRICS) if topic in self.topics]
        self._positions = {(topic, partition): 0 for topic in tables for partition in range(PARTITIONS)}
        self._programs |= {"feeder": self._transact, "table": self._fill_table, MEMBER: self._process}
        self.start()

    def add_topic(self, topic: str) -> None:
        """Create a topic, which gets a writer when the programs are started."""
        settings = _SETTINGS.get(topic)
        self._site.ask(lambda log: log.create_topic(topic, PARTITIONS, config=settings, exist_ok=True))
        self.topics.append(topic)
        self._programs[f"writer of {topic}"] = partial(self._write, topic)

    def replicate(self, brokers: int) -> None:
        """Set the replication factor of all topics to suit a cluster of this many brokers."""

        async def replicate(log: aio.Log) -> None:
            for topic in self.topics:
                await log.set_replication(topic, min(brokers, REPLICATION))

        self._site.ask(replicate)

    @property
    def nodes(self) -> list[str]:
        """The nodes of the running programs."""
        return list(self._running)

    def start(self, nodes: Iterable[str] | None = None) -> None:
        """Start these programs, or all by default. Skip those that are already running."""
        for node in self._programs if nodes is None else nodes:
            if node not in self._running:
                self._running[node] = self._site.cluster.loop.run_as(node, self._keep_running(node))

    def kill(self, nodes: Iterable[str] | None = None) -> None:
        """Kill these programs, or all by default."""
        self._raise_failures()
        for node in self.nodes if nodes is None else nodes:
            self._site.cluster.loop.kill(node)
            del self._running[node]

    def _raise_failures(self) -> None:
        for task in self._running.values():
            if task.done():
                task.result()

    async def _keep_running(self, node: str) -> None:
        log = self._site.connect(node)
        while True:
            with suppress(RaftlogError):
                await self._programs[node](log)
            await asyncio.sleep(_PAUSE_S)

    # -- the programs ----------------------------------------------------------------------------------------

    async def write(self, producer: aio.Producer, topic: str, partition: int | None = None) -> None:
        """Write a record, and enter its outcome in the ledger."""
        entry = self.ledger.send(topic)
        value = bytes(self._random.randrange(_VALUE_BYTES_MAX) if topic == ORDERS else 1)
        with suppress(RaftlogError):
            written = await (await producer.send(topic, value, key=entry.name, partition=partition))
            self.ledger.acknowledge(entry, Place(written.partition, written.offset))

    async def _write(self, topic: str, log: aio.Log) -> None:
        async with log.producer(**_PRODUCER) as producer:
            while True:
                await asyncio.gather(
                    *(self.write(producer, topic) for _ in range(self._random.randint(1, 2)))
                )
                await asyncio.sleep(self._random.uniform(0.0, 0.8))

    async def _transact(self, log: aio.Log) -> None:
        async with log.producer(
            transactional_id="feeder", transaction_timeout_ms=5_000, **_PRODUCER
        ) as producer:
            while True:
                name = b"%x" % self._random.getrandbits(64)
                entries = [self.ledger.send(ORDERS, name) for _ in range(PARTITIONS)]
                async with producer.transaction() as transaction:
                    sent = [
                        await transaction.send(ORDERS, b"", key=entry.name, partition=partition)
                        for partition, entry in enumerate(entries)
                    ]
                for entry, delivery in zip(entries, sent, strict=True):
                    written = await delivery
                    self.ledger.acknowledge(entry, Place(written.partition, written.offset))
                await asyncio.sleep(self._random.uniform(0.0, 2.0))

    async def _fill_table(self, log: aio.Log) -> None:
        """Consume like a program that stores its offsets in its own database table. It resumes from bare
        offsets, without the leader epochs that would reveal a truncated log.
        """
        async with log.consumer(assign=list(self._positions), auto_offset_reset="none") as consumer:
            for place, offset in self._positions.items():
                await consumer.seek(place, offset)
            while True:
                try:
                    records = await consumer.poll(5.0)
                except LogTruncated:
                    return  # the program restarts from its stored offsets
                except OffsetOutOfRange as error:
                    raise Violation(
                        f"stored offset: the table cannot resume at its stored offset: {error}"
                    ) from error
                for record in records:
                    self.ledger.seen(record.topic, Place(record.partition, record.offset), _name(record))
                    self._in_table.add(_name(record))
                    self._positions[record.topic, record.partition] = record.offset + 1

    async def _process(self, log: aio.Log) -> None:
        async with log.consumer(EVENTS, **_GROUP) as consumer:
            while True:
                if records := await consumer.poll(5.0):
                    await asyncio.sleep(self._random.uniform(0.0, 0.5))
                    self._processed.update(_name(record) for record in records)
                    await consumer.commit()

    # -- the audit -------------------------------------------------------------------------------------------

    def audit(self) -> None:
        """Check that all writers make progress, that the topics contain every record that they must, and that
        the table and the group receive all of those.

        Raises:
            Violation: one of the ledger's anomalies, or a reader has skipped a record.
            NoProgress: a topic accepts no records.
        """
        site, since_s = self._site, self._site.time()

        def idle() -> list[str]:
            self._raise_failures()
            return [each for each in self.topics if self.ledger.acknowledged_s.get(each, 0.0) <= since_s]

        if not site.comes(lambda: not idle()):
            raise NoProgress(f"these topics no longer acknowledge records: {', '.join(idle())}")
        names = {}
        for topic in self.topics:
            began_s, found = site.time(), site.ask(partial(_read, topic))
            if self.ledger.misses(topic, found, began_s):
                everything = site.ask(partial(_read_remains, topic))
                found += self.ledger.held_back(topic, found, everything, began_s)
            self.ledger.check(topic, found, began_s)
            names[topic] = {name for _, name in found}
        self._catch_up("the table", self._in_table, names[ORDERS] | names.get(METRICS, set()))
        self._catch_up("the group", self._processed, names[EVENTS])

    def audit_remains(self) -> None:
        """Write to each partition after a restore from a damaged archive, and check the records that are
        still readable. This includes uncommitted records, because some transactions may never end.

        Raises:
            Violation: one of the ledger's anomalies.
        """

        async def audit(topic: str, log: aio.Log) -> None:
            async with log.producer(**_PRODUCER) as producer:
                for each in (await log.describe_topic(topic)).partitions:
                    await self.write(producer, topic, each.index)
            began_s = self._site.time()
            self.ledger.check(topic, await _read_remains(topic, log), began_s)

        self.ledger.allow_torn_transactions()
        for topic in self.topics:
            self._site.ask(partial(audit, topic))

    def _catch_up(self, reader: str, has: set[bytes], wanted: set[bytes]) -> None:
        has_all = self._site.comes(lambda: wanted <= has, _CATCH_UP_S)
        self._raise_failures()
        if not has_all:
            raise Violation(f"skipped: {reader} never received {sorted(wanted - has)[:5]}")


def _name(record: Record) -> bytes:
    return bytes(record.key or b"")


async def _begin_group(log: aio.Log) -> None:
    """Start the group while its topic is empty, so that it must receive every record."""
    async with log.consumer(EVENTS, **_GROUP) as consumer:
        for partition in range(PARTITIONS):
            await consumer.position((EVENTS, partition))


async def _read(topic: str, log: aio.Log) -> list[tuple[Place, bytes]]:
    """Return the place and key of every committed record."""
    async with log.consumer(topic) as consumer:
        return [
            (Place(record.partition, record.offset), _name(record))
            async for record in consumer.records(until="end")
        ]


async def _read_remains(topic: str, log: aio.Log) -> list[tuple[Place, bytes]]:
    """Return the place and key of every record, committed or not. Skip ranges that the broker reports as
    damaged."""
    found = []
    async with log.consumer(topic, isolation="read_uncommitted") as consumer:
        while True:
            try:
                async for record in consumer.records(until="end"):
                    found.append((Place(record.partition, record.offset), _name(record)))
            except CorruptBatch as error:
                await consumer.seek((topic, error.details["partition"]), error.details["next_offset"])
            else:
                return found
