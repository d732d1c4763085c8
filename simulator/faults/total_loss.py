"""Destroys all brokers and their disks at an arbitrary moment, and restores a cluster with a different number
of brokers from the archive. This happens several times in a row. A *cut* is a snapshot of the cluster in the
archive.

Feeders write transactions to the topic ``in``. Workers process them exactly once into ``out``. Copiers do the
same without transactions: they first write to ``copies``, and then commit their offsets. The topic ``short``
retains only its newest records. In half of the runs, some feeders are Kafka clients, and other Kafka clients
process ``in`` exactly once into ``kafka-out``.

=============== ========================================================================================
invariant       how it is checked
=============== ========================================================================================
whole cuts      no cut contains part of a transaction (``whole_cuts``). After each loss, every transaction
                is complete or absent; the copiers' committed offsets are not ahead of their output; and once
                the workers have caught up, ``out`` and ``kafka-out`` contain each input once
nothing is lost every record acknowledged before a cut began survives a restore from that cut
one owner       an old cluster that is still running when a new one takes over takes no further cuts
named stays     every tail (archived log file) and volume file that a recent cut refers to exists
=============== ========================================================================================
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Final

from raftlog import aio
from raftlog.archive import cut_retention
from raftlog.archive.cuts import CUTS, RUNNING, TAKEOVER, Cut, CutIndex, read_cut
from raftlog.archive.ownership import find_cut, take
from raftlog.archive.volumes import volume_name
from raftlog.broker.archiving.cuts import cut_maker
from raftlog.broker.archiving.cuts.cut_participant import CutParticipant
from raftlog.broker.broker import Broker
from raftlog.broker.hosting import housekeeping
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.recovery.from_archive.archive_restore import read_metadata
from raftlog.config import BrokerConfig
from raftlog.errors import ConfigError, DamagedData, NotLeader, RaftlogError
from raftlog.net.rpc_archive import ArchiveRequest
from raftlog.record.gap import offsets_between
from raftlog.state.metadata import MetadataState
from raftlog.state.partition import PartitionState
from raftlog.state.restored import restored_state
from simulator.checks.bundles import with_small_bundles
from simulator.checks.observed_state import Violation
from simulator.checks.whole_cuts import Transactions
from simulator.environment.bucket import SimBucket
from simulator.environment.loop import ConditionTimeout
from simulator.environment.short_intervals import hurried
from simulator.environment.sim_cluster import KAFKA_PORT, SimCluster
from simulator.faults.archive import ARCHIVE
from simulator.workloads.next_cluster import restore

if TYPE_CHECKING:
    from simulator.kafka.loss_clients import LossClients

IN: Final = "in"
OUT: Final = "out"
COPIES: Final = "copies"
KAFKA_OUT: Final = "kafka-out"
SHORT: Final = "short"
PARTITIONS: Final = 3
FOLDER: Final = f"{ARCHIVE.partition('://')[2]}/sim"
FEEDERS: Final = 4
WORKERS: Final = 2
LOSSES: Final = 2
TIMES: Final[dict[str, Any]] = {"linger_ms": 0, "transaction_timeout_ms": 5_000}
KEPT_MS: Final = 8_000
"""How long the archive keeps each cut (cluster snapshot)."""
LATE_S: Final = 0.05
"""The longest delay that is added to each request for an archive cut (cluster snapshot), to simulate a busy
broker.
"""
PATIENCE_S: Final = 300.0
_HASTE: Final = (
    (cut_retention, "KEPT_MS", KEPT_MS),
    (cut_maker, "SCAN_INTERVAL_S", 1.0),
    (cut_maker, "_RUN_TO_PAUSE_RATIO", 0),
    (housekeeping, "_INTERVAL_S", 1.0),
)
"""Overrides of raftlog's constants, so that cluster snapshots are frequent and the archive is cleaned up
within seconds.
"""


@dataclass
class _Feed:
    """A transaction of a feeder."""

    values: list[bytes]
    committed_ms: int = 0
    """The wall-clock time at which the commit was acknowledged, or 0 if it was not."""
    is_lost: bool = False


class TotalLoss:
    """One run of the total-loss scenario.

    Args:
        seed: everything random derives from it.
        counts: the event counters, which this run adds to.
    """

    def __init__(self, seed: int, counts: Counter[str]) -> None:
        self.random = random.Random(f"total loss {seed}")
        self._seed = seed
        self._counts = counts
        self._feeds: list[_Feed] = []
        self._generation = 0
        self._has_kafka = random.Random(f"Kafka clients of total loss {seed}").random() < 0.5
        self._kafka: LossClients | None = None
        self._begun: tuple[SimCluster, Cut] | None = None
        """The next cluster, and the archive cut (cluster snapshot) from which it was restored."""

    def run(self) -> None:
        """Destroy and restore the cluster ``LOSSES`` times.

        Raises:
            Violation: records are missing or duplicated, or a transaction is incomplete.
            SimulationError: a cluster made no progress.
        """
        with hurried(_HASTE):
            for self._generation in range(LOSSES + 1):
                cluster = self._start()
                try:
                    if self._generation == LOSSES:
                        self._finish(cluster)
                    else:
                        self._work(cluster)
                    _kill_clients(cluster)
                finally:
                    cluster.close()

    # -- clusters --------------------------------------------------------------------------------------------

    def _start(self) -> SimCluster:
        """Bootstrap the first cluster, or start and check the next one, which was restored from the
        archive."""
        if self._begun is None:
            cluster = self._new_cluster()
            cluster.start()
            cluster.run(self._create(cluster), node="admin")
            self._be_late(cluster)
            return cluster
        cluster, cut = self._begun
        self._begun = None
        self._counts["clusters restored"] += 1
        self._counts["tails in restored cuts"] += len(cut.tails)
        cluster.start_all()
        # A snapshot of a running cluster must contain everything acknowledged before its timestamp. For other
        # kinds of snapshot, 0 turns that check off.
        cut_ms = cut.wall_ms if cut.kind == RUNNING else 0
        self._be_late(cluster)
        # Wait until markers have been written and abandoned transactions have timed out.
        _wait(cluster, lambda: _nothing_is_open(cluster))
        cluster.run(self._check(cluster, cut_ms), node="auditor", seconds=PATIENCE_S)
        return cluster

    def _be_late(self, cluster: SimCluster) -> None:
        """Delay each request that the metadata leader sends to a broker while it takes a cluster snapshot."""
        for broker in cluster.brokers.values():
            part, serve = broker.cut_participant, type(broker.cut_participant).serve

            async def serve_late(
                request: ArchiveRequest, part: CutParticipant = part, serve: Any = serve
            ) -> Any:
                await asyncio.sleep(self.random.uniform(0.0, LATE_S))
                return await serve(part, request)

            part.serve = serve_late  # type: ignore[method-assign]

    def _new_cluster(self) -> SimCluster:
        rng = self.random
        config = BrokerConfig(
            archive=ARCHIVE,
            kafka_port=KAFKA_PORT if self._has_kafka else None,
            internal_partitions=rng.randint(1, 3),
            election_timeout_ms=1000,
            heartbeat_ms=100,
        ).model_copy(update={"archive_interval_ms": rng.choice([100, 100, 1_000])})
        latency = rng.choice([0.001, 0.01])
        brokers = rng.choice([1, 2, 3, 3, 4])
        cluster = SimCluster(rng.getrandbits(32), brokers, config=config, latency=(latency / 20, latency))
        cluster.storage = with_small_bundles(cluster.storage)
        cluster.loop.on_step = None  # skip the per-event invariant checks, which other runs cover
        return cluster

    def _go_on(self, before: SimCluster) -> None:
        """Restore the archive onto the disks of the next cluster. The previous cluster may still be
        running."""
        rng, cluster = self.random, self._new_cluster()
        bucket, cluster_id = SimBucket(before.store, FOLDER), cluster.plan.cluster_id
        lives, take_over = bool(before.brokers), bool(before.brokers) or rng.random() < 0.5
        cut = before.run(
            find_cut(bucket, cluster_id, has_data=False, take_over=take_over), seconds=PATIENCE_S
        )
        taking = take(bucket, cluster_id, cut, before.loop.wall_ms("store"), take_over=take_over)
        cut = before.run(taking, seconds=PATIENCE_S)
        assert cut is not None, "the archive has no cut (cluster snapshot), although the run waited for one"
        if lives:
            self._counts["taken over alive"] += 1
            number, brokers = _newest(before), before.brokers.values()
            _wait(before, lambda: _newest(before) > number or all(map(_knows_successor, brokers)))
            if _newest(before) > number:
                raise Violation(
                    f"one owner: the old cluster made another cut after cluster {cluster_id} took over at "
                    f"cut {number}"
                )
        before.store.move(partial(cluster.loop.wall_ms, "store"))
        restore(cluster, before.store, bucket, cut, rng)
        self._begun = cluster, cut

    async def _create(self, cluster: SimCluster) -> None:
        log = _log(cluster, "admin")
        for topic in (IN, OUT, COPIES, KAFKA_OUT):
            await log.create_topic(topic, PARTITIONS, config={"segment_bytes": 64 << 10})
        limits = {"segment_bytes": 64 << 10, "retention_bytes": 128 << 10, "local_retention_bytes": 0}
        await log.create_topic(SHORT, 1, config=limits)
        await log.close()

    def _work(self, cluster: SimCluster) -> None:
        """Run the clients and inject faults, then destroy or abandon the cluster and restore the next one."""
        rng, loop = self.random, cluster.loop
        for number in range(FEEDERS):
            feeds = self._feed_by_kafka if self._has_kafka and number % 2 else self._feed
            loop.run_as(f"feeder-{number}", feeds(cluster, number))
        loop.run_as("filler", self._fill(cluster))
        self._start_workers(cluster)
        before = _newest(cluster)
        if not self._generation or rng.random() < 0.8:
            _wait(cluster, lambda: _newest(cluster) > before + 1)
        for _ in range(rng.randint(1, 8)):
            loop.run_for(rng.uniform(0.0, 1.0))
            trouble = [
                self._transfer,
                self._transfer_while_held,
                self._depose,
                self._restart,
                self._leave,
                self._nothing,
            ]
            rng.choice(trouble)(cluster)
        loop.run_for(rng.uniform(0.0, 1.5))
        cluster.run(_check_named(cluster), seconds=PATIENCE_S)
        self._counts["cuts checked"] += cluster.run(_check_whole(cluster), seconds=PATIENCE_S)
        if self._kafka is not None:
            self._kafka.check()
        if rng.random() < 0.7:
            for broker_id in list(cluster.brokers):
                cluster.kill_broker(broker_id)
        self._go_on(cluster)

    def _start_workers(self, cluster: SimCluster) -> None:
        for number in range(WORKERS):
            cluster.loop.run_as(f"worker-{number}", self._process(cluster, number))
            cluster.loop.run_as(f"copier-{number}", self._copy(cluster, number))
        if self._has_kafka:
            work = self._kafka_clients(cluster).copy("kafka-worker-0", IN, KAFKA_OUT)
            cluster.loop.run_as("kafka-worker-0", work)

    # -- faults ----------------------------------------------------------------------------------------------

    def _nothing(self, cluster: SimCluster) -> None:
        """Inject no fault."""

    def _transfer(self, cluster: SimCluster) -> None:
        """Transfer the leadership of random groups."""
        for broker in cluster.brokers.values():
            for replica in broker.replicas:
                others = [each for each in replica.node.conf.voters if each != replica.replica_id]
                if replica.staged is not None and others and self.random.random() < 0.6:
                    with suppress(NotLeader, ConfigError):
                        replica.node.transfer_leadership(self.random.choice(others), broker.now_ms())
                        broker.mark(replica)

    def _transfer_while_held(self, cluster: SimCluster) -> None:
        """Transfer the leadership of random groups while a cluster snapshot is being taken."""
        brokers = cluster.brokers.values()
        with suppress(ConditionTimeout):
            cluster.loop.run_until(lambda: any(each.cut_participant.is_held for each in brokers), 2.0)
        self._transfer(cluster)

    def _depose(self, cluster: SimCluster) -> None:
        """Transfer the leadership of transaction coordinators in the middle of a cluster snapshot, when only
        some brokers have recorded their log positions for it.
        """
        parts = {broker_id: broker.cut_participant for broker_id, broker in cluster.brokers.items()}

        def marked() -> list[int]:
            return [broker_id for broker_id, part in parts.items() if part.is_held and part._marks]

        with suppress(ConditionTimeout):
            cluster.loop.run_until(lambda: 1 < len(marked()) < len(parts), 3.0)
        for broker_id in marked():
            broker = cluster.brokers[broker_id]
            for replica in broker.replicas:
                others = [
                    each for each, host in replica.hosts.items() if host in marked() and host != broker_id
                ]
                if replica.staged is not None and replica.log.spec.topic == "__transactions" and others:
                    with suppress(NotLeader, ConfigError):
                        replica.node.transfer_leadership(self.random.choice(others), broker.now_ms())
                        broker.mark(replica)

    def _restart(self, cluster: SimCluster) -> None:
        """Cut the power of a random broker, and restart it."""
        broker_id = self.random.choice(sorted(cluster.brokers))
        cluster.cut_power(broker_id)
        cluster.loop.run_for(self.random.uniform(0.0, 3.0))
        cluster.start_broker(broker_id)
        self._be_late(cluster)

    def _leave(self, cluster: SimCluster) -> None:
        """Make the object store unavailable for up to three seconds."""
        cluster.store.is_away = True
        cluster.loop.run_for(self.random.uniform(0.0, 3.0))
        cluster.store.is_away = False

    # -- clients ---------------------------------------------------------------------------------------------

    def _kafka_clients(self, cluster: SimCluster) -> LossClients:
        """Return the Kafka clients of this cluster, and create them on first use."""
        if self._kafka is None or self._kafka.cluster is not cluster:
            from simulator.kafka.loss_clients import LossClients  # loads Kafka's schemas

            self._kafka = LossClients(cluster, self.random)
        return self._kafka

    def _new_feed(self, number: int, count: int) -> _Feed:
        """Create and record the next transaction of a feeder."""
        rng, name = self.random, f"{self._generation}.{number}.{count}"
        pad = "." * rng.choice([1, 1, 1, 3000])
        feed = _Feed([f"{name}.{each}{pad}".encode() for each in range(rng.randint(2, PARTITIONS))])
        self._feeds.append(feed)
        return feed

    async def _feed_by_kafka(self, cluster: SimCluster, number: int) -> None:
        numbers = itertools.count()

        def committed(feed: _Feed) -> None:
            feed.committed_ms = cluster.loop.wall_ms("store")
            self._counts["Kafka transactions committed"] += 1

        clients = self._kafka_clients(cluster)
        await clients.feed(f"feeder-{number}", IN, lambda: self._new_feed(number, next(numbers)), committed)

    async def _feed(self, cluster: SimCluster, number: int) -> None:
        rng, log, count = self.random, _log(cluster, f"feeder-{number}"), 0
        while True:
            with suppress(RaftlogError):
                async with log.producer(transactional_id=f"feed-{number}", **TIMES) as producer:
                    while True:
                        count += 1
                        feed = self._new_feed(number, count)
                        async with producer.transaction() as transaction:
                            for to, value in enumerate(feed.values, count):
                                await transaction.send(IN, value, partition=to % PARTITIONS)
                        feed.committed_ms = cluster.loop.wall_ms("store")
                        await asyncio.sleep(rng.choice([0.01, 0.1, 0.2]))
            await asyncio.sleep(0.05)

    async def _fill(self, cluster: SimCluster) -> None:
        log = _log(cluster, "filler")
        while True:
            with suppress(RaftlogError):
                async with log.producer(linger_ms=0) as producer:
                    while True:
                        await (await producer.send(SHORT, self.random.randbytes(8000)))
                        await asyncio.sleep(0.05)
            await asyncio.sleep(0.05)

    async def _process(self, cluster: SimCluster, number: int) -> None:
        rng, log = self.random, _log(cluster, f"worker-{number}")
        while True:
            with suppress(RaftlogError):
                async with (
                    log.producer(transactional_id=f"work-{number}", **TIMES) as producer,
                    log.consumer(IN, group="workers", session_timeout_ms=3_000) as consumer,
                ):
                    while True:
                        records = await consumer.poll(0.2, rng.randint(1, 20))
                        if records:
                            async with producer.transaction() as transaction:
                                for record in records:
                                    to = rng.randrange(PARTITIONS)
                                    await transaction.send(OUT, record.value, partition=to)
                                await transaction.send_offsets(consumer)
            await asyncio.sleep(0.05)

    async def _copy(self, cluster: SimCluster, number: int) -> None:
        rng, log = self.random, _log(cluster, f"copier-{number}")
        while True:
            with suppress(RaftlogError):
                async with (
                    log.producer(linger_ms=0) as producer,
                    log.consumer(IN, group="copiers", session_timeout_ms=3_000) as consumer,
                ):
                    while True:
                        for record in await consumer.poll(0.2, rng.randint(1, 20)):
                            await producer.send(COPIES, record.value, partition=rng.randrange(PARTITIONS))
                        await producer.flush()
                        await consumer.commit()
            await asyncio.sleep(0.05)

    # -- checks ----------------------------------------------------------------------------------------------

    async def _check(self, cluster: SimCluster, cut_ms: int) -> None:
        """Check the data of a cluster that was just restored.

        Args:
            cut_ms: every transaction that was acknowledged before this time must be present.
        """
        log = _log(cluster, "auditor")
        there = {value for _, _, value in await _read(log, IN)}
        for feed in self._feeds:
            found = [value in there for value in feed.values]
            if any(found) and not all(found):
                raise Violation(f"torn transaction: only some records of {feed} were restored: {found}")
            if feed.committed_ms and not feed.is_lost and not all(found) and feed.committed_ms < cut_ms:
                raise Violation(f"lost transaction: {feed} was acknowledged before the cut at {cut_ms}")
            feed.is_lost = not all(found)
        copies = {value for _, _, value in await _read(log, COPIES)}
        positions = {
            each.partition: each.committed or 0 for each in (await log.describe_group("copiers")).offsets
        }
        for partition, offset, value in await _read(log, IN):
            if offset < positions.get(partition, 0) and value not in copies:
                raise Violation(
                    f"position without result: the copiers committed offset {positions[partition]} of "
                    f"{IN}/{partition}, but did not copy {value!r}"
                )
        offsets = [offset for _, offset, _ in await _read(log, SHORT)]
        if any(offsets_between(*pair) != 1 for pair in pairwise(offsets)):
            raise Violation(f"lost records: the offsets of {SHORT} are not consecutive: {offsets}")
        await log.close()
        self._counts["transactions restored"] += sum(not feed.is_lost for feed in self._feeds)
        self._counts["transactions lost"] += sum(feed.is_lost for feed in self._feeds)

    def _finish(self, cluster: SimCluster) -> None:
        """Let the workers catch up, and check that each input was processed once."""
        self._start_workers(cluster)

        async def audit() -> None:
            log = _log(cluster, "auditor")
            inputs = Counter(value for _, _, value in await _read(log, IN))
            while True:
                await asyncio.sleep(1.0)
                is_done = True
                for topic in (OUT, KAFKA_OUT) if self._has_kafka else (OUT,):
                    outputs = Counter(value for _, _, value in await _read(log, topic))
                    if twice := outputs - inputs:
                        raise Violation(
                            f"{topic} has records that are duplicated or match no input: {sorted(twice)[:5]}"
                        )
                    is_done = is_done and outputs == inputs
                if is_done:
                    break
            self._counts["inputs processed"] += len(inputs)
            await log.close()

        cluster.run(audit(), node="auditor", seconds=PATIENCE_S)


def _log(cluster: SimCluster, node: str) -> aio.Log:
    return aio.Log(cluster.bootstrap, lambda _: cluster.client(node))


def _nothing_is_open(cluster: SimCluster) -> bool:
    """Whether every partition has a leader, and none an open transaction."""
    replicas = [
        replica
        for broker in cluster.brokers.values()
        for replica in broker.replicas
        if isinstance(replica, PartitionReplica) and replica.staged is not None
    ]
    return len(replicas) == 4 * PARTITIONS + 1 and not any(replica.machine.open for replica in replicas)


def _knows_successor(broker: Broker) -> bool:
    return broker.archive is not None and bool(broker.archive.taken_by)


def _newest(cluster: SimCluster) -> int:
    """Return the number of the newest archive cut (cluster snapshot), or 0 if there is none."""
    names = [name for name in cluster.store.objects if "/cuts/" in name]
    return max((int(name.rpartition("/")[2], 16) for name in names), default=0)


def _wait(cluster: SimCluster, condition: Any) -> None:
    cluster.loop.run_until(condition, PATIENCE_S)


async def _read(log: aio.Log, topic: str) -> list[tuple[int, int, bytes]]:
    """Return the (partition, offset, value) of all committed records."""
    async with log.consumer(topic) as consumer:
        return [
            (record.partition, record.offset, bytes(record.value))
            async for record in consumer.records(until="end")
        ]


def _kill_clients(cluster: SimCluster) -> None:
    for number in range(max(FEEDERS, WORKERS)):
        for kind in ("feeder", "worker", "copier"):
            cluster.loop.kill(f"{kind}-{number}")
    cluster.loop.kill("filler")
    cluster.loop.kill("kafka-worker-0")


async def _check_whole(cluster: SimCluster) -> int:
    """Check that none of this cluster's snapshots in the archive contains a partial transaction. Return the
    number of snapshots checked.
    """
    bucket, count = SimBucket(cluster.store, FOLDER), 0
    known = await Transactions.read(cluster)
    cuts = [each async for part in bucket.list(CUTS) for each in part]
    for each in cuts:
        try:
            cut = await read_cut(bucket, each.name)
        except FileNotFoundError:
            continue  # retention removed the cut after it was listed
        if cut.kind == RUNNING and cut.cluster_id == cluster.plan.cluster_id:
            try:
                pieces, count = await CutIndex.read(bucket, cut), count + 1
            except DamagedData:
                if bucket.has(each.name):
                    raise
                continue  # retention removed the cut and its files after the cut was read
            torn = known.torn_in({group: pieces.end(*group)[0] for group in pieces.groups})
            if torn:
                raise Violation(f"whole cuts: {each.name}: {torn}")
    return count


async def _check_named(cluster: SimCluster) -> None:
    """Check that the archive has every object that its cuts (cluster snapshots) refer to."""
    bucket = SimBucket(cluster.store, FOLDER)
    for each in [each async for part in bucket.list(CUTS) for each in part]:
        try:
            lacking = await _lacks(bucket, await read_cut(bucket, each.name))
        except FileNotFoundError:
            continue
        except DamagedData as error:
            lacking = str(error)
        if lacking and bucket.has(each.name):  # retention may have removed the cut itself meanwhile
            raise Violation(f"named stays: {each.name} refers to an object that was removed: {lacking}")


async def _lacks(bucket: SimBucket, cut: Cut) -> str:
    """Return the name of a volume (a file of records) that this snapshot refers to but the archive lacks, or
    "" if there is none.

    Raises:
        DamagedData: a tail is missing or damaged.
    """
    if cut.kind == TAKEOVER:
        # The snapshot that a restore writes is kept forever, but the log files that it refers to may be
        # removed.
        return ""
    pieces = await CutIndex.read(bucket, cut)
    metadata = MetadataState.restore((await read_metadata(pieces)).data)
    (short,) = [topic for topic in metadata.topics.values() if topic.name == SHORT]
    if pieces.has(short.topic_id, 0):
        state = restored_state(PartitionState, *await pieces.contents(short.topic_id, 0))
        for volume in state.volumes:
            name = volume_name(short.topic_id, 0, volume)
            if not bucket.has(name):
                return name
    return ""
