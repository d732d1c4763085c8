"""Kafka clients for runs that lose all brokers and disks (:mod:`simulator.faults.total_loss`): feeders that
write transactions, and a group that copies each record exactly once.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from random import Random
from typing import Final, Protocol, TypeVar

from raftlog.record.frame import Buffer
from simulator.checks.history import Place
from simulator.checks.invariants import InvariantChecker
from simulator.checks.observed_state import Violation
from simulator.environment.sim_cluster import SimCluster
from simulator.kafka.classic_member import ClassicMember
from simulator.kafka.client import KINDS, Disconnected, KafkaClient
from simulator.kafka.consumer import KafkaConsumer
from simulator.kafka.group import Refused
from simulator.kafka.invariants import KafkaInvariants
from simulator.kafka.transactions import TransactionalProducer, TransactionFailed, classic

GROUP: Final = "kafka workers"
_TIMEOUT_S: Final = 5.0
_SESSION_S: Final = 6.0
_WAIT_S: Final = 0.5
_FAILURES: Final = (TransactionFailed, Disconnected, Refused)


class Feed(Protocol):
    """A transaction that is to be written."""

    values: list[bytes]


F = TypeVar("F", bound=Feed)


class _Answers(KafkaInvariants):
    """Checks responses like KafkaInvariants, but skips the checks of leaders and fetched bytes. Those need a
    record of the brokers' logs, which total-loss runs do not keep.
    """

    def __init__(self, observed: InvariantChecker) -> None:
        super().__init__(observed)
        self.problems: list[str] = []

    def named(self, place: Place, epoch: int, broker_id: int) -> None:
        pass

    def fetched(self, place: Place, batch: Buffer) -> None:
        pass

    def _fail(self, text: str) -> None:
        self.problems.append(text)


class LossClients:
    """The Kafka clients of one cluster.

    Args:
        cluster: a cluster with a Kafka listener.
        rng: decides what they do.
    """

    def __init__(self, cluster: SimCluster, rng: Random) -> None:
        self.cluster = cluster
        self._random = rng
        self._invariants = _Answers(cluster.invariants)
        kind = rng.choice(KINDS)
        self._kind = classic(kind) if rng.random() < 0.5 else kind

    def _client(self, node: str) -> KafkaClient:
        cluster = self.cluster
        return KafkaClient(
            cluster.network.for_node(node, node),
            node,
            self._kind,
            lambda: cluster.kafka_servers,
            Random(self._random.getrandbits(64)),
            self._invariants,
        )

    def check(self) -> None:
        """Raise a Violation for the first problem found in the brokers' responses, if any."""
        if self._invariants.problems:
            raise Violation(self._invariants.problems[0])

    async def feed(
        self, node: str, topic: str, begin: Callable[[], F], committed: Callable[[F], None]
    ) -> None:
        """Write transactions, until the client is killed.

        Args:
            begin: returns what to write next. Each value goes to another partition.
            committed: called with each transaction whose commit was acknowledged.
        """
        client = self._client(node)
        await client.load(topic)
        producer, partitions = TransactionalProducer(client, node, _TIMEOUT_S), client.partitions(topic)
        while True:
            feed = begin()
            first = self._random.randrange(partitions)

            async def write(feed: F = feed, first: int = first) -> None:
                for to, value in enumerate(feed.values, first):
                    await producer.send(topic, to % partitions, [value])

            if await _transact(producer, write):
                committed(feed)
            await asyncio.sleep(self._random.choice([0.01, 0.1, 0.2]))

    async def copy(self, node: str, source: str, target: str) -> None:
        """Copy records from one topic to another, until the client is killed."""
        client = self._client(node)
        await client.load(source, target)
        producer, partitions = TransactionalProducer(client, node, _TIMEOUT_S), client.partitions(source)
        member = ClassicMember(
            client, GROUP, source, partitions, session_seconds=_SESSION_S, rebalance_seconds=_SESSION_S
        )
        while True:
            try:
                await producer.begin()  # this fences any earlier process with the same transactional id
            except TransactionFailed:
                continue
            places = await member.join()
            consumer = KafkaConsumer(client, places, is_committed=True, wait_seconds=_WAIT_S)
            while not member.must_join:
                records = await consumer.poll()
                values = [record.value for record in records]
                offsets = {int(each.place.rpartition("/")[2]): each.offset + 1 for each in records}

                async def write(values: Sequence[bytes] = values, offsets: dict[int, int] = offsets) -> None:
                    await producer.send(target, self._random.randrange(partitions), values)
                    await producer.send_offsets(member, offsets)

                if records and not await _transact(producer, write):
                    member.must_join = True  # rejoin, to resume at the group's committed offsets


async def _transact(producer: TransactionalProducer, write: Callable[[], Awaitable[None]]) -> bool:
    """Run one transaction, and return whether it is known to be committed."""
    try:
        await producer.begin()
        await write()
        await producer.end(commit=True)
    except _FAILURES:
        with suppress(*_FAILURES):
            await producer.end(commit=False)
        return False
    return True
