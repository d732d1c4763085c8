"""Groups and transactions under faults: a pipeline of production clients, and its final checks.

Feeders write transactions to the topic ``in``. Some share a transactional id, so that each fences the one
before. Workers are a group that processes ``in`` into ``out`` exactly once, with records and offsets in one
transaction. Other groups commit offsets without transactions. Watchers read both topics, with and without
uncommitted records, seek and pause, and one client asks for the end offsets. At the end no transaction is
open, every committed input was processed once, as the groups' offsets say, and the watchers have read all.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Final, Literal, cast

from raftlog import aio
from raftlog.broker.coordinators import transaction_coordinator
from raftlog.broker.coordinators.group_replica import GroupReplica
from raftlog.broker.coordinators.transaction_replica import TransactionReplica
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.replication.replica import Replica
from raftlog.client.consumer.aio_consumer import Consumer
from raftlog.client.consumer.offsets import OffsetFinder
from raftlog.client.producer.aio_producer import Producer, Transaction
from raftlog.config import Semantics
from raftlog.errors import CommitInDoubt, RaftlogError, TransactionAborted
from raftlog.net.rpc_records import OFFSET_LATEST, READ_COMMITTED
from raftlog.record.types import Record, TopicPartition
from raftlog.state.groups import Key
from raftlog.state.transactions import Phase
from simulator.checks.history import History, Outcome, Place, Read, Send
from simulator.checks.history import Transaction as TransactionEntry
from simulator.checks.observed_state import Violation
from simulator.environment.loop import current_node
from simulator.environment.sim_cluster import SimCluster
from simulator.faults.late_duplicates import LateDuplicates
from simulator.faults.stale_member import StaleMember
from simulator.workloads.offset_committers import GROUPS, OffsetCommitter, is_forgotten, visit
from simulator.workloads.pipeline_profile import PipelineProfile

IN: Final = "in"
OUT: Final = "out"
GROUP: Final = "workers"
COMMITS_MAX: Final = 3
"""The number of times that a producer tries a commit whose outcome is in doubt, before it gives up."""
LEAVE_CHANCE: Final = 0.01
"""The probability that a worker leaves its group after a poll, and then rejoins."""
VALUE_BYTES_MAX: Final = 12_000
AUDIT_SECONDS: Final = 120.0
SEEK_CHANCE: Final = 0.2
"""The probability that a watcher (a consumer that only reads) seeks or pauses after a poll."""
SEEKS_MAX: Final = 100
"""The maximum number of seeks per watcher. Without a limit, rereading would take most of a long run's CPU
time."""
PAUSE_CHANCE: Final = 0.5
"""The share of the actions triggered by ``SEEK_CHANCE`` that are pauses rather than seeks."""
FETCH_BYTES_MAX: Final = 1024
"""The fetch size of watchers. It is small, so that one response cannot hold all new records."""


class Pipeline:
    """The transactional producers, consumer groups and watchers of one run.

    Args:
        cluster: the cluster that they use.
        profile: how many clients there are, and of what kind.
        replication: the replication factor of their topics.
        history: where they record what they do.
        rng: decides what they do.
    """

    def __init__(
        self,
        cluster: SimCluster,
        profile: PipelineProfile,
        replication: int,
        history: History,
        rng: random.Random,
    ) -> None:
        self.cluster = cluster
        self.profile = profile
        self._replication = replication
        self.history = history
        self.random = rng
        self.clients: dict[str, asyncio.Task[None]] = {}
        """The task of each client, by node name."""
        self.committing: set[str] = set()
        """The nodes of the clients that are waiting for the response to a commit."""
        self.counts: Counter[str] = Counter()
        self.kafka_groups: tuple[str, ...] = ()
        """Groups of Kafka clients that read the same input."""
        self._incarnations: Counter[str] = Counter()
        self._is_ending = False
        self._names: Counter[str] = Counter()
        self._left: Counter[str] = Counter()
        self._sessions: dict[str, str] = {}
        """The name under which the history currently records each worker's reads."""
        self._consumers: dict[str, Consumer] = {}
        """The consumer of each worker."""
        self._watchers: dict[str, Consumer] = {}
        """The consumer of each watcher."""
        cluster.invariants.ownership.holds = self._holds
        self._late_duplicates = LateDuplicates(cluster, random.Random(rng.getrandbits(64)), self.counts)

    # -- clients ---------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Create the topics and start all clients."""
        # mypy rejects assignment to a Final
        setattr(transaction_coordinator, "EPOCH_MAX", self.profile.epoch_max)  # noqa: B010
        profile = self.profile
        self.cluster.run(self._create(), node="admin")
        if profile.offsets_retention_ms is not None:
            self.cluster.run(visit(self.log("visitor"), IN), node="visitor")
        for number in range(profile.feeders):
            self._left[f"feeder-{number}"] = profile.transactions
            self._start(f"feeder-{number}")
        for number in range(profile.workers):
            self._start(f"worker-{number}")
        for name in ("watcher-committed", "watcher-all", "surveyor"):
            self._start(name)
        for group in GROUPS:
            for number in range(profile.offset_committers):
                self._start(f"taker-{group}-{number}")
        if profile.late_duplicates:
            self._late_duplicates.start()

    def restart(self, node: str) -> None:
        """Kill a client and start another one in its place."""
        self.cluster.loop.kill(node)
        self._start(node)

    def _start(self, node: str) -> None:
        """Start the client of a node.

        A ``taker`` is an :class:`OffsetCommitter`, and the ``surveyor`` looks up end offsets. Do not rename
        nodes: faults choose from the sorted node names, so that would change the run of every seed.
        """
        self.committing.discard(node)
        self._incarnations[node] += 1
        name = f"{node}.{self._incarnations[node]}"
        kind, _, which = node.partition("-")
        if kind == "feeder":
            work = self._feed(name, node, f"feed-{0 if self.profile.shares_ids else which}")
        elif kind == "worker":
            work = self._work(name, node, f"work-{which}")
        elif kind == "taker":
            work = self._commit_offsets(name, node, cast(Semantics, which.rpartition("-")[0]))
        elif kind == "surveyor":
            work = self._look_up_ends(node)
        else:
            work = self._watch(name, node, "read_committed" if which == "committed" else "read_uncommitted")
        self.clients[node] = self.cluster.loop.run_as(node, work)

    async def _commit_offsets(self, name: str, node: str, group: Semantics) -> None:
        def joined(consumer: Consumer) -> None:
            self._consumers[name] = consumer

        committer = OffsetCommitter(
            group,
            IN,
            self.profile,
            self.history,
            self.random,
            self.counts,
            joined=joined,
            failed=self._count,
            committing=self._is_committing,
        )
        await committer.work(self.log(node))

    def log(self, node: str) -> aio.Log:
        """Return a client in the simulated process ``node``."""
        return aio.Log(self.cluster.bootstrap, lambda _: self.cluster.client(node))

    async def _create(self) -> None:
        log = self.log("admin")
        for topic in (IN, OUT):
            await log.create_topic(
                topic, self.profile.partitions, self._replication, config={"segment_bytes": 64 << 10}
            )
        await log.close()

    def _new_name(self, name: str) -> str:
        self._names[name] += 1
        return f"{name}/{self._names[name]}"

    def _settings(self) -> dict[str, Any]:
        rng = self.random
        return {
            "linger_ms": rng.choice([0, 1, 20]),
            "delivery_timeout_ms": rng.choice([2_000, 20_000]),
            "request_timeout_ms": rng.choice([300, 2_000]),
            "max_block_ms": 20_000,
            "transaction_timeout_ms": rng.choice(self.profile.timeout_ms),
            "max_in_flight": rng.choice([1, 5]),
        }

    # -- feeders ---------------------------------------------------------------------------------------------

    async def _feed(self, name: str, node: str, transactional_id: str) -> None:
        rng = self.random
        log = self.log(node)
        while self._left[node] > 0:
            try:
                async with log.producer(transactional_id=transactional_id, **self._settings()) as producer:
                    while self._left[node] > 0:
                        self._left[node] -= 1
                        await self._write(producer, self._new_name(name))
                        await asyncio.sleep(rng.choice([0, 0.05, 0.3, 1.0]))
            except RaftlogError as error:
                self._count(error)
                await asyncio.sleep(rng.uniform(0.1, 2.0))
        await log.close()

    async def _write(self, producer: Producer, name: str) -> None:
        """Write one transaction. Raise fatal errors, and those after which the outcome is unknown."""
        rng = self.random
        entry = self.history.transactions[name] = TransactionEntry(name)
        transaction = producer.transaction()
        await transaction.begin()
        try:
            for number in range(rng.randint(1, 5)):
                place = rng.randrange(self.profile.partitions)
                value = f"{name}/{number}".encode()
                if rng.random() < self.profile.large_values:
                    value += rng.randbytes(rng.randrange(VALUE_BYTES_MAX))
                await self._send(transaction, entry, IN, place, value)
                await self._perhaps_stall()
            if rng.random() < 0.2:
                entry.outcome = Outcome.FAILED
                await transaction.abort(10.0)
                self.counts["transactions aborted"] += 1
            else:
                await self._commit(transaction, entry)
        except RaftlogError as error:
            await self._give_up(transaction, entry, error)

    async def _send(
        self, transaction: Transaction, entry: TransactionEntry, topic: str, partition: int, value: bytes
    ) -> None:
        place = f"{topic}/{partition}"
        send = self.history.sends[value] = Send(entry.name, place, value, transaction=entry.name)
        delivery = await transaction.send(topic, value, partition=partition)
        entry.sent.append(value)
        asyncio.get_running_loop().create_task(_note(send, delivery))

    def _stalls(self, share: float = 1.0) -> bool:
        """Decide whether to pause. Never pause at the end of a run, because a single worker would then not
        catch up in time."""
        return not self._is_ending and self.random.random() < self.profile.stall * share

    async def _perhaps_stall(self) -> None:
        """Sometimes pause, as slow user code would."""
        if self._stalls():
            await asyncio.sleep(self.random.choice([0.1, 1.0, max(self.profile.timeout_ms) / 1000]))

    async def _commit(self, transaction: Transaction, entry: TransactionEntry) -> None:
        entry.end_asked = asyncio.get_running_loop().time()
        producer_id = transaction._producer._manager._identity.producer_id
        for attempt in range(COMMITS_MAX):
            entry.outcome = Outcome.UNKNOWN
            try:
                with self._is_committing():
                    await transaction.commit(self.random.choice([0.5, 5.0, 20.0]))
            except CommitInDoubt:
                self.counts["commits in doubt"] += 1
                if attempt == COMMITS_MAX - 1:
                    raise
            except TransactionAborted:
                entry.outcome = Outcome.FAILED
                raise
            else:
                entry.outcome, entry.committed = Outcome.OK, asyncio.get_running_loop().time()
                self.counts["transactions committed"] += 1
                if transaction._producer._manager._identity.producer_id != producer_id:
                    self.counts["producer ids replaced"] += 1
                return

    @contextmanager
    def _is_committing(self) -> Iterator[None]:
        """Mark the client as waiting for the response to a commit while this block runs."""
        node = current_node.get()
        assert node is not None, "expected to run on a client's node, but no node is current"
        self.committing.add(node.name)
        try:
            yield
        finally:
            self.committing.discard(node.name)

    async def _give_up(self, transaction: Transaction, entry: TransactionEntry, error: RaftlogError) -> None:
        """Abort a failed transaction, so that the next one can begin. Raise the error if that is
        impossible."""
        self._count(error)
        if entry.end_asked is None:
            entry.outcome = Outcome.FAILED  # no commit was requested
        if error.fatal or isinstance(error, CommitInDoubt):
            raise error
        await transaction.abort(10.0)

    def _count(self, error: RaftlogError) -> None:
        """Count an error and its causes."""
        each: BaseException | None = error
        while isinstance(each, RaftlogError):
            self.counts[type(each).__name__] += 1
            each = each.__cause__

    # -- workers ---------------------------------------------------------------------------------------------

    async def _work(self, name: str, node: str, transactional_id: str) -> None:
        rng, profile = self.random, self.profile
        log = self.log(node)
        while True:
            try:
                async with log.producer(transactional_id=transactional_id, **self._settings()) as producer:
                    consumer = log.consumer(
                        IN,
                        group=GROUP,
                        session_timeout_ms=profile.session_timeout_ms,
                        rebalance_timeout_ms=profile.rebalance_timeout_ms,
                        fetch_wait_ms=100,
                        assignor=rng.choice(["uniform", "sticky"]),
                        on_assigned=lambda _: self._new_session(name),
                    )
                    try:
                        await self._process_for_a_while(producer, consumer, name)
                    finally:
                        await consumer.close()
            except RaftlogError as error:
                self._count(error)
                await asyncio.sleep(rng.uniform(0.05, 1.0))

    async def _process_for_a_while(self, producer: Producer, consumer: Consumer, name: str) -> None:
        """Consume, transform and produce, until the worker leaves its group."""
        rng = self.random
        self._consumers[name] = consumer
        self._new_session(name)
        while rng.random() > LEAVE_CHANCE:
            records = await consumer.poll(0.5, rng.randint(1, 8))
            if records:
                self._polled(name, records)
                if self._stalls(0.5):  # other members may get these partitions meanwhile
                    await asyncio.sleep(rng.choice([0.3, 1.2 * self.profile.rebalance_timeout_ms / 1000]))
                if not await self._process(producer, consumer, records, name):
                    await consumer.seek_to_committed()
                    self._new_session(name)

    def _holds(self, member_id: str) -> list[Key]:
        """The partitions that a worker consumes under this member id."""
        return [
            (view.topic_id, view.index)
            for consumer in self._consumers.values()
            for member in [consumer._core.in_group.member]
            if member._member_id == member_id
            for view in member._owned
        ]

    def _new_session(self, name: str) -> None:
        """Give a worker a new reader name in the history, because it resumes at the group's committed
        offset."""
        session = self._sessions[name] = self._new_name(f"{name} reads")
        self.history.committed_only.add(session)

    def _polled(self, name: str, records: Iterable[Record]) -> None:
        now = asyncio.get_running_loop().time()
        for record in records:
            reader = self._sessions[name], _place(record)
            self.history.begins.setdefault(reader, record.offset)
            self.history.polled(reader, [(record.offset, bytes(record.value))], now)

    async def _process(
        self, producer: Producer, consumer: Consumer, records: list[Record], name: str
    ) -> bool:
        """Process records in one transaction, together with their offsets. Return False if the transaction
        was aborted, in which case the records must be read again."""
        rng = self.random
        name = self._new_name(name)
        entry = self.history.transactions[name] = TransactionEntry(name, GROUP)
        entry.polled = [(_place(each), each.offset, bytes(each.value)) for each in records]
        positions = consumer._positions_for_commit()
        entry.offsets = {_place(where): offset for where, (offset, _) in positions.items()}
        first, member = consumer._member, consumer._member
        if rng.random() < 0.5:
            first, member = StaleMember.of(first), StaleMember.of(member)
        transaction = producer.transaction()
        await transaction.begin()
        try:
            early, twice = rng.random() < 0.5, rng.random() < 0.5
            if twice:
                await producer._manager.send_offsets(first, _begins(records))
            if early:
                await producer._manager.send_offsets(member, positions)
            for record in records:
                value = b"%s|%s" % (record.value, name.encode())
                await self._send(transaction, entry, OUT, rng.randrange(self.profile.partitions), value)
                await self._perhaps_stall()
            if not early:
                await producer._manager.send_offsets(member, positions)
            if rng.random() < 0.05:
                entry.outcome = Outcome.FAILED
                await transaction.abort(10.0)
                return False
            await self._commit(transaction, entry)
        except RaftlogError as error:
            await self._give_up(transaction, entry, error)
            return False
        self.counts["records processed"] += len(records)
        return True

    # -- watchers --------------------------------------------------------------------------------------------

    async def _watch(
        self, name: str, node: str, isolation: Literal["read_committed", "read_uncommitted"]
    ) -> None:
        """Read both topics. Sometimes seek back or pause a partition, so that fetch sessions change while
        responses are in flight."""
        rng = random.Random(name)
        readers: dict[Place, str] = {}
        seeks = 0
        loop = asyncio.get_running_loop()
        consumer = self.log(node).consumer(
            IN, OUT, isolation=isolation, fetch_wait_ms=100, fetch_bytes_max=FETCH_BYTES_MAX
        )
        self._watchers[node] = consumer
        while True:
            for record in await consumer.poll(1.0, 50):
                reader = readers.get(_place(record)) or self._new_watcher(name, isolation)
                readers[_place(record)] = reader
                read = record.offset, bytes(record.value)
                self.history.polled((reader, _place(record)), [read], loop.time())
            await consumer.resume()
            chosen = rng.choice(await consumer.assignment())
            if self._is_ending or seeks >= SEEKS_MAX or rng.random() > SEEK_CHANCE:
                continue
            if rng.random() < PAUSE_CHANCE:
                await consumer.pause(chosen)
                continue
            start = rng.randint(0, await consumer.position(chosen))
            await consumer.seek(chosen, start)
            reader = readers[_place(chosen)] = self._new_watcher(name, isolation)
            self.history.begins[reader, _place(chosen)] = start
            self.counts["seeks"] += 1
            seeks += 1

    def _new_watcher(self, name: str, isolation: str) -> str:
        """Return a new reader name for a watcher that starts at a new position."""
        reader = self._new_name(f"{name} reads")
        if isolation == "read_committed":
            self.history.committed_only.add(reader)
        return reader

    def _watchers_are_at(self, ends: dict[Place, int]) -> bool:
        """Whether the watchers have read all of every partition."""
        return all(
            (each.position or 0) >= ends.get(_place(each.name), 0)
            for consumer in self._watchers.values()
            for each in consumer._core.assignment.partitions.values()
        )

    async def _look_up_ends(self, node: str) -> None:
        """Now and then ask for the end offsets of the topics."""
        client = self.cluster.client(node)
        finder = OffsetFinder(client, READ_COMMITTED, timeout=5.0)
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(self.random.choice([0.01, 0.1, 0.5]))
            asked = loop.time()
            topic, partition = self.random.choice([IN, OUT]), self.random.randrange(self.profile.partitions)
            try:
                view = (await client.topic(topic, timeout=5.0)).partitions[partition]
                end = await finder.find(view, OFFSET_LATEST)
            except RaftlogError as error:
                self._count(error)
            else:
                self.history.ends.append((f"{topic}/{partition}", end, asked))
                self.counts["end offsets requested"] += 1

    # -- the end ---------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Undo all patches, however the run ended."""
        self._late_duplicates.stop()
        # mypy rejects assignment to a Final
        setattr(transaction_coordinator, "EPOCH_MAX", PipelineProfile.epoch_max)  # noqa: B010

    @property
    def feeders_done(self) -> bool:
        """Whether all feeders have finished."""
        return all(task.done() for node, task in self.clients.items() if node.startswith("feeder"))

    def finish(self, wait_until: Callable[[Callable[[], bool]], None]) -> None:
        """Wait until the workers have caught up, stop all clients, and check everything.

        Raises:
            Violation: a transaction hangs.
        """
        wait_until(lambda: self.feeders_done)
        self._is_ending = True
        self._raise_what_ended()
        self._late_duplicates.stop()
        wait_until(self._nothing_is_open)
        ends = self.cluster.run(self._ends(), node="pipeline auditor", seconds=AUDIT_SECONDS)
        wait_until(lambda: all(self._are_at(group, ends) for group in self._groups()))
        wait_until(lambda: self._watchers_are_at(ends))
        self._raise_what_ended()
        for node in self.clients:
            self.cluster.loop.kill(node)
        wait_until(self._nothing_is_open)
        self._check_stable()
        self.cluster.run(self._audit(), node="pipeline auditor", seconds=AUDIT_SECONDS)
        if self.profile.offsets_retention_ms is not None:
            wait_until(self._visitors_are_forgotten)
            self.counts["groups forgotten"] += 1

    def _raise_what_ended(self) -> None:
        for task in self.clients.values():
            if task.done():
                task.result()

    def _leaders(self) -> list[Replica[Any]]:
        return [
            replica
            for broker in self.cluster.brokers.values()
            for replica in broker.replicas
            if replica.staged is not None and replica.fault is None
        ]

    def _lead_everything(self, leaders: list[Replica[Any]]) -> bool:
        """Return whether these leaders cover every partition. Without a partition's leader, its open
        transactions are unknown."""
        led = {(each.log.spec.topic_id, each.log.spec.partition) for each in leaders}
        return led.issuperset(
            (topic.topic_id, index)
            for broker in self.cluster.brokers.values()
            for topic in broker.metadata.image.topics.values()
            for index in range(len(topic.partitions))
        )

    def _nothing_is_open(self) -> bool:
        """Whether the leaders of all partitions and coordinators know of no open transaction."""
        leaders = self._leaders()
        if not self._lead_everything(leaders):
            return False
        for replica in leaders:
            if isinstance(replica, TransactionReplica):
                phases = [each.phase for each in replica.machine.transactions.values()]
                if any(phase is Phase.ONGOING or phase.is_ending for phase in phases):
                    return False
            elif isinstance(replica, PartitionReplica) and replica.log.spec.topic in (IN, OUT):
                if replica.node.applied < replica.node.last_index:
                    return False
            elif isinstance(replica, GroupReplica) and replica.machine.pending:
                return False
        return True

    def _check_stable(self) -> None:
        """Check that no partition has an open transaction, once the coordinators have none."""
        for replica in self._leaders():
            if isinstance(replica, PartitionReplica) and replica.machine.open:
                machine, spec = replica.machine, replica.log.spec
                raise Violation(
                    f"hanging transaction: {machine.open} is still open in {spec.topic}/{spec.partition}; "
                    f"the last stable offset is {machine.last_stable_offset} and the end offset is "
                    f"{machine.next_offset}"
                )

    def _groups(self) -> tuple[str, ...]:
        native = (GROUP, *GROUPS) if self.profile.offset_committers else (GROUP,)
        return native + self.kafka_groups

    def _coordinators(self) -> list[GroupReplica]:
        return [replica for replica in self._leaders() if isinstance(replica, GroupReplica)]

    def _are_at(self, group: str, ends: dict[Place, int]) -> bool:
        """Whether a group has committed the end of every partition."""
        found: dict[Place, int] = {}
        for replica in self._coordinators():
            names = {each.topic_id: each.name for each in replica.host.metadata.image.topics.values()}
            for (topic_id, partition), offset in replica.machine.offsets.get(group, {}).items():
                found[f"{names[topic_id]}/{partition}"] = offset.offset
        return all(found.get(place, 0) >= end for place, end in ends.items())

    def _visitors_are_forgotten(self) -> bool:
        return self._lead_everything(self._leaders()) and is_forgotten(self._coordinators())

    async def _read(self, topic: str) -> dict[Place, list[Read]]:
        log = self.log("pipeline auditor")
        rows: dict[Place, list[Read]] = {f"{topic}/{each}": [] for each in range(self.profile.partitions)}
        consumer = log.consumer(topic)
        async for record in consumer.records(until="end"):
            rows[_place(record)].append((record.offset, bytes(record.value)))
        await log.close()
        return rows

    async def _ends(self) -> dict[Place, int]:
        rows = await self._read(IN)
        return {place: row[-1][0] + 1 for place, row in rows.items() if row}

    async def _audit(self) -> None:
        """Get the groups' offsets before they expire, and read everything with new clients."""
        history = self.history
        log = self.log("pipeline auditor")
        for group in self._groups():
            for each in (await log.describe_group(group)).offsets:
                history.groups[group, f"{each.topic}/{each.partition}"] = each.committed or 0
        await log.close()
        history.committed_only.add("auditor of committed records")
        for topic in (IN, OUT):
            for place, row in (await self._read(topic)).items():
                history.finals["auditor of committed records", place] = row


async def _note(send: Send, delivery: Any) -> None:
    try:
        metadata = await delivery
    except RaftlogError as error:
        send.outcome = Outcome.UNKNOWN if error.indeterminate else Outcome.FAILED
    else:
        send.outcome, send.offset = Outcome.OK, metadata.offset
    send.ended = asyncio.get_running_loop().time()


def _begins(records: Iterable[Record]) -> dict[TopicPartition, tuple[int, int]]:
    """Return the lowest offset of these records in each partition."""
    begins: dict[TopicPartition, tuple[int, int]] = {}
    for record in records:
        begins.setdefault(TopicPartition(record.topic, record.partition), (record.offset, -1))
    return begins


def _place(record: Record | TopicPartition) -> Place:
    return f"{record.topic}/{record.partition}"
