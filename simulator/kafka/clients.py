"""The Kafka clients of one run. They use the same topics as raftlog's own clients, and the same checker
examines their history.

Writers send unique values without transactions to the workload's topic and, if the run has a pipeline, to its
input topic. Two groups process this input: one commits offsets after processing, and the other before. A
group uses either the classic protocol or server-side assignment (KIP-848). Other clients write transactions.
Readers follow the workload's topic and the committed records of the pipeline's topics. An admin client
creates its own topic, to which other clients also write, alters it, and deletes records. At the end, a new
reader reads everything.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable
from contextlib import suppress
from random import Random
from typing import Final

from raftlog.record.batch import Compression
from raftlog.state.groups import Key
from simulator.checks.delivery_rules import AT_LEAST_ONCE, AT_MOST_ONCE
from simulator.checks.history import History, Outcome, Place, Read, Send
from simulator.environment.sim_cluster import SimCluster
from simulator.kafka.admin import KafkaAdmin, WantedTopic
from simulator.kafka.classic_member import ClassicMember
from simulator.kafka.client import KINDS, Disconnected, KafkaClient
from simulator.kafka.consumer import Fetched, KafkaConsumer
from simulator.kafka.consumer_member import ConsumerMember
from simulator.kafka.group import GroupMember, Refused
from simulator.kafka.invariants import KafkaInvariants
from simulator.kafka.producer import KafkaProducer, SendFailed, Settings
from simulator.kafka.profile import KafkaProfile
from simulator.kafka.transactional_clients import COPIERS, TransactionalClients
from simulator.kafka.transactions import classic

WAVE_MAX: Final = 30
"""The maximum number of values that a producer sends to each partition before it waits for all results."""

MEMBER_WAIT_SECONDS: Final = 1.0
"""The fetch wait time of a group member, which notices a rebalance only after its fetch returns."""
ENDS_CHANCE: Final = 0.1
"""Probability that a reader asks for the ends of its partitions after a poll."""
LEAVE_CHANCE: Final = 0.05
WORK_CHANCE: Final = 0.2
"""Probability that processing a record takes time."""
CHANGED: Final = "changed"
"""The topic that the admin client creates and changes."""
_SETTINGS: Final = {
    "max.message.bytes": "100000",
    "message.timestamp.type": "LogAppendTime",
    "min.insync.replicas": "1",
}
"""The settings that the admin client changes, each at most once."""
_GROUPS: Final = {"kafka at least once": AT_LEAST_ONCE, "kafka at most once": AT_MOST_ONCE}
"""The delivery guarantee of each group."""


class KafkaClients:
    """The Kafka clients of one run.

    Args:
        cluster: the cluster that they use.
        profile: how many clients there are, and of what kind.
        topics: the topics without transactions.
        committed_topics: the topics with transactions.
        history: where they record what they do.
        rng: decides what they do.

    Attributes:
        clients: the task of each client, by node name.
        committing: the nodes of the clients that are waiting for the response to a commit.
        counts: the event counters for the report.
    """

    def __init__(
        self,
        cluster: SimCluster,
        profile: KafkaProfile,
        topics: tuple[str, ...],
        committed_topics: tuple[str, ...],
        history: History,
        rng: Random,
    ) -> None:
        self.clients: dict[str, asyncio.Task[None]] = {}
        self.committing: set[str] = set()
        self.counts: Counter[str] = Counter()
        self._cluster = cluster
        self._profile = profile
        self._topics = topics
        self._changed = WantedTopic(CHANGED)
        self._changes_left = profile.changes
        self._committed_topics = committed_topics
        self._history = history
        self._random = rng
        self._invariants = KafkaInvariants(cluster.invariants)
        self._incarnations: Counter[str] = Counter()
        self._mixed_turns: Counter[str] = Counter()
        """The number of members that each mixed group has had. New members alternate between the two
        protocols."""
        self._members: dict[str, GroupMember] = {}
        """The group member that runs on each node."""
        self._transactional = TransactionalClients(
            profile, committed_topics, history, rng, self._client, self.counts, self.committing
        )

    def start(self) -> None:
        """Start all clients."""
        ownership = self._cluster.invariants.ownership
        native = ownership.holds
        ownership.holds = lambda member_id: {*native(member_id), *self._owned(member_id)}
        self._history.promises.update((group, _GROUPS[group]) for group in self.groups if group != COPIERS)
        if self._profile.changes:
            self._start("kafka-admin-topics")
            self._start(f"kafka-writer-{CHANGED}-0")
        for topic in (*self._topics, *self._committed_topics[:1]):
            for number in range(self._profile.producers):
                self._start(f"kafka-writer-{topic}-{number}")
        for group in self.groups:
            for number in range(self._profile.members if group != COPIERS else 0):
                self._start(f"kafka-member-{group}-{number}")
        if self._committed_topics:
            for number in range(self._profile.feeders):
                self._start(f"kafka-feeder-{number}")
            for number in range(self._copiers):
                self._start(f"kafka-copier-{number}")
        for topics in ("all", "committed") if self._committed_topics else ("all",):
            self._start(f"kafka-reader-{topics}")

    def restart(self, node: str) -> None:
        """Kill a client and start another one in its place."""
        self._cluster.loop.kill(node)
        self._start(node)

    def _start(self, node: str) -> None:
        self.committing.discard(node)
        self._members.pop(node, None)
        self._incarnations[node] += 1
        name = f"{node}.{self._incarnations[node]}"
        _, role, what, *_ = node.split("-")
        if role == "writer":
            work = self._write(name, node, what)
        elif role == "member":
            work = self._process(node, what)
        elif role == "admin":
            work = self._administer(node)
        elif role == "feeder":
            work = self._transactional.feed(name, node)
        elif role == "copier":
            work = self._transactional.copy(name, node)
        else:
            work = self._read(name, node, is_committed=what == "committed")
        self.clients[node] = self._cluster.loop.run_as(node, work)

    def _client(self, node: str, is_classic: bool = False) -> KafkaClient:
        cluster, kind = self._cluster, KINDS[self._profile.kind]
        return KafkaClient(
            cluster.network.for_node(node, node),
            node,
            classic(kind) if is_classic else kind,
            lambda: cluster.kafka_servers,
            Random(self._random.getrandbits(64)),
            self._invariants,
        )

    # -- writers ---------------------------------------------------------------------------------------------

    async def _write(self, name: str, node: str, topic: str) -> None:
        rng, profile = self._random, self._profile
        client = self._client(node)
        await client.load(topic)
        partitions = client.partitions(topic)
        is_idempotent = rng.random() < profile.idempotent
        settings = Settings(
            acks=-1 if is_idempotent else rng.choice([-1, 1, 0]),
            enable_idempotence=is_idempotent,
            linger_seconds=rng.choice([0.001, 0.02]),
            batch_records=rng.choice([1, 5, 50]),
            request_seconds=rng.choice([0.3, 2.0]),
            delivery_seconds=rng.choice([3.0, 30.0]),
            compression=rng.choice([Compression.NONE, Compression.LZ4, Compression.ZSTD]),
        )
        producer = KafkaProducer(client, topic, partitions, settings)
        sender = asyncio.create_task(producer.run())
        sent = 0
        while sent < profile.values:
            wave = rng.randint(1, min(WAVE_MAX, profile.values - sent))
            # A non-idempotent producer's failed record may still be written after later records. Order is
            # thus guaranteed only within one wave (round of sends), so the history treats each wave as a
            # separate producer.
            who = name if is_idempotent else f"{name}/{sent}"
            pending = []
            for number in range(sent, sent + wave):
                for partition in range(partitions):
                    value = b"%s/%d/%d" % (name.encode(), partition, number)
                    each = f"{who}/{number}" if settings.acks == 0 else who
                    send = self._history.sends[value] = Send(each, f"{topic}/{partition}", value)
                    pending.append(asyncio.create_task(self._note(send, producer.send(partition, value))))
            await asyncio.gather(*pending)
            sent += wave
            await asyncio.sleep(rng.choice([0, 0.1, 0.5]))
            if topic == CHANGED:
                await client.refresh(topic)
                partitions = client.partitions(topic)
                producer.add_partitions(partitions)
        sender.cancel()

    async def _note(self, send: Send, result: Awaitable[int]) -> None:
        try:
            offset = await result
        except SendFailed as error:
            self.counts[f"Kafka sends failed: {error}"] += 1
            send.outcome = Outcome.UNKNOWN if error.is_unknown else Outcome.FAILED
        else:
            self.counts["Kafka sends ok"] += 1
            send.outcome, send.offset = Outcome.OK, offset
        send.ended = asyncio.get_running_loop().time()

    # -- readers ---------------------------------------------------------------------------------------------

    async def _consumer(self, node: str, *, is_committed: bool) -> KafkaConsumer:
        client = self._client(node)
        topics = self._committed_topics if is_committed else self._topics
        if self._profile.changes and not is_committed:
            topics = (*topics, CHANGED)
        return KafkaConsumer(client, await _places(client, topics), is_committed=is_committed)

    async def _read(self, name: str, node: str, *, is_committed: bool) -> None:
        history, loop = self._history, asyncio.get_running_loop()
        if is_committed:
            history.committed_only.add(name)
        consumer = await self._consumer(node, is_committed=is_committed)
        while True:
            records = await consumer.poll()
            for place, offset, value in records:
                self.counts["Kafka records polled"] += 1
                history.polled((name, place), [(offset, value)], loop.time())
            if records and self._random.random() < ENDS_CHANCE:
                asked = loop.time()
                ends = await consumer.find_ends()
                history.ends += [(place, end, asked) for place, end in ends.items()]

    # -- changes of topics -----------------------------------------------------------------------------------

    async def _administer(self, node: str) -> None:
        """Create a topic, and change it."""
        rng, client = self._random, self._client(node)
        admin = KafkaAdmin(client, self._changed)
        await admin.create()
        while self._changes_left > 0:
            self._changes_left -= 1
            await asyncio.sleep(rng.choice([0.1, 1.0]))
            kind = rng.choice(["partitions", "records", "settings"])
            names = [name for name in _SETTINGS if name not in self._changed.settings]
            if kind == "partitions":
                await admin.add_partition()
            elif kind == "records":
                await admin.delete_records(await _places(client, (*self._topics, CHANGED)))
            elif names and admin.can_alter:
                name = rng.choice(names)
                await admin.alter(name, _SETTINGS[name])
            self.counts[f"Kafka topics changed: {kind}"] += 1

    # -- groups ----------------------------------------------------------------------------------------------

    @property
    def groups(self) -> tuple[str, ...]:
        """The groups that read the first of the topics with transactions."""
        if not self._committed_topics:
            return ()
        return (*(_GROUPS if self._profile.members else ()), *([COPIERS] if self._copiers else ()))

    @property
    def _copiers(self) -> int:
        """The number of clients that copy records exactly once. Before version 3, TxnOffsetCommit cannot
        fence a stale member, so two clients could copy the same records. At most one runs in that case.
        """
        names_members = KINDS[self._profile.kind].versions["txn_offset_commit"] >= 3
        return self._profile.copiers if names_members else min(1, self._profile.copiers)

    async def _process(self, node: str, group: str) -> None:
        """Process records as a member of a group, until the client is killed."""
        rng = self._random
        member = await self._member(node, group)
        while True:
            places = await member.join()
            consumer = KafkaConsumer(
                member.client, places, is_committed=True, wait_seconds=MEMBER_WAIT_SECONDS
            )
            self.counts["Kafka members joined"] += 1
            self.counts["Kafka members were assigned partitions"] += isinstance(member, ConsumerMember)
            is_guest = isinstance(member, ClassicMember) and member.is_guest
            self.counts["Kafka members joined groups of the other protocol"] += is_guest
            with suppress(Disconnected, Refused):
                while not member.must_join:
                    records = await consumer.poll()
                    if records:
                        await self._take(node, group, member, records)
                        if rng.random() < LEAVE_CHANCE:
                            await member.leave()

    async def _member(self, node: str, group: str) -> GroupMember:
        """Create a group member that has not joined yet. Some KIP-848 members are static, with the node's
        name as their instance id, so that a restarted client takes over its predecessor's membership.
        """
        rng = self._random
        topic = self._committed_topics[0]
        client = self._client(node)
        await client.load(topic)
        index = self.groups.index(group)
        is_assigned = index in self._profile.assigned
        can_be_assigned = "consumer_group_heartbeat" in client.kind.versions
        if index in self._profile.mixed and can_be_assigned:
            self._invariants.mixed_groups.add(group)
            self._mixed_turns[group] += 1
            is_assigned = self._mixed_turns[group] % 2 == 1
        if is_assigned and can_be_assigned:
            static = node if node.endswith("0") else None
            self._members[node] = ConsumerMember(client, group, topic, static)
        else:
            session = rng.choice([6.0, 10.0])
            self._members[node] = ClassicMember(
                client,
                group,
                topic,
                client.partitions(topic),
                session_seconds=session,
                rebalance_seconds=session,
            )
        return self._members[node]

    def _owned(self, member_id: str) -> set[Key]:
        """The partitions that a member reads now."""
        return {
            (member.topic_id, partition)
            for member in self._members.values()
            if member.member_id == member_id
            for partition in member.owned
        }

    async def _take(self, node: str, group: str, member: GroupMember, records: list[Fetched]) -> None:
        """Process records. Commit before processing in an at-most-once group, and afterwards in an
        at-least-once group."""
        history, rng = self._history, self._random
        offsets = {int(record.place.rpartition("/")[2]): record.offset + 1 for record in records}
        if history.promises[group] == AT_MOST_ONCE:
            await self._commit(node, member, offsets)
        for place, offset, value in records:
            history.processed.append((group, place, offset, value))
            if rng.random() < WORK_CHANCE:
                await asyncio.sleep(rng.choice([0.01, 0.1]))
        if history.promises[group] == AT_LEAST_ONCE:
            await self._commit(node, member, offsets)

    async def _commit(self, node: str, member: GroupMember, offsets: dict[int, int]) -> None:
        self.committing.add(node)
        try:
            await member.commit(offsets)
        finally:
            self.committing.discard(node)
        self.counts["Kafka offsets committed"] += 1

    # -- the end ---------------------------------------------------------------------------------------------

    def are_writers_done(self) -> bool:
        """Whether all writers, feeders and the admin client have finished."""
        roles = "admin", "feeder", "writer"
        return all(task.done() for node, task in self.clients.items() if node.split("-")[1] in roles)

    async def audit(self) -> None:
        """Read everything from the beginning with a new client."""
        for is_committed in (False, True) if self._committed_topics else (False,):
            name = f"kafka auditor {is_committed}"
            consumer = await self._consumer("auditor", is_committed=is_committed)
            ends = await consumer.find_ends()
            rows: dict[Place, list[Read]] = {place: [] for place in ends}
            while any(consumer.positions.get(place, 0) < end for place, end in ends.items()):
                for place, offset, value in await consumer.poll():
                    rows[place].append((offset, value))
            if is_committed:
                self._history.committed_only.add(name)
            for place, row in rows.items():
                self._history.finals[name, place] = row
        if self._profile.changes:
            await KafkaAdmin(self._client("auditor"), self._changed).check()

    def stop(self) -> None:
        """Kill all clients.

        Raises:
            Exception: the error that ended one of the clients.
        """
        for node, task in self.clients.items():
            if task.done():
                task.result()
            self._cluster.loop.kill(node)


async def _places(client: KafkaClient, topics: tuple[str, ...]) -> dict[tuple[str, int], int | None]:
    """All partitions of these topics, to be read from the beginning."""
    await client.load(*topics)
    return {(topic, index): None for topic in topics for index in range(client.partitions(topic))}
