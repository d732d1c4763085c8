"""Kafka clients that write transactions to the pipeline's topics. Feeders write to its input. Copiers are a
group that copies the input to the output, exactly once."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from random import Random
from typing import Final

from simulator.checks.history import History, Outcome, Send, Transaction
from simulator.kafka.classic_member import ClassicMember
from simulator.kafka.client import Disconnected, KafkaClient
from simulator.kafka.consumer import Fetched, KafkaConsumer
from simulator.kafka.group import Refused
from simulator.kafka.profile import KafkaProfile
from simulator.kafka.transactions import TransactionalProducer, TransactionFailed

COPIERS: Final = "kafka exactly once"
"""The copiers' group."""
_WAIT_SECONDS: Final = 1.0
"""The fetch wait time of a copier, which notices a rebalance only after its fetch returns."""
_ABORT_CHANCE: Final = 0.2


class TransactionalClients:
    """The programs of the transactional Kafka clients: feeders and copiers.

    Args:
        profile: how many transactions they write, and of what kind.
        topics: the pipeline's input and output.
        history: where they record what they do.
        rng: decides what they do.
        make_client: returns the client of a node; the second argument says whether it keeps its epoch.
        counts: the event counters for the report.
        committing: the nodes of the clients that are waiting for the response to a commit.
    """

    def __init__(
        self,
        profile: KafkaProfile,
        topics: tuple[str, ...],
        history: History,
        rng: Random,
        make_client: Callable[[str, bool], KafkaClient],
        counts: Counter[str],
        committing: set[str],
    ) -> None:
        self.counts = counts
        self.committing = committing
        self._profile = profile
        self._topics = topics
        self._history = history
        self._random = rng
        self._make_client = make_client

    def _producer(self, node: str) -> tuple[KafkaClient, TransactionalProducer]:
        rng = self._random
        client = self._make_client(node, rng.random() < self._profile.classic)
        return client, TransactionalProducer(client, node, rng.choice(self._profile.timeouts_s))

    async def feed(self, name: str, node: str) -> None:
        """Write transactions to the pipeline's input topic."""
        rng = self._random
        topic = self._topics[0]
        client, producer = self._producer(node)
        await client.load(topic)
        partitions = client.partitions(topic)
        for number in range(self._profile.transactions):
            entry = Transaction(f"{name}/{number}")

            async def write(entry: Transaction = entry) -> None:
                for partition in rng.sample(range(partitions), rng.randint(1, partitions)):
                    await self._send(producer, entry, topic, partition, [b""] * rng.randint(1, 5))
                    await asyncio.sleep(rng.choice([0, 0, 0.1, 1.0]))

            await self._transact(node, producer, entry, write)
            await asyncio.sleep(rng.choice([0, 0, 0.1, 0.5]))

    async def _send(
        self,
        producer: TransactionalProducer,
        entry: Transaction,
        topic: str,
        partition: int,
        sources: Iterable[bytes],
    ) -> None:
        """Send one unique value for each item of ``sources``, with that item as its prefix."""
        place = f"{topic}/{partition}"
        values = [
            b"%s%s/%d" % (source and source + b"|", entry.name.encode(), len(entry.sent) + number)
            for number, source in enumerate(sources)
        ]
        for value in values:
            self._history.sends[value] = Send(entry.name, place, value, transaction=entry.name)
        entry.sent += values
        await producer.send(topic, partition, values)

    async def _transact(
        self,
        node: str,
        producer: TransactionalProducer,
        entry: Transaction,
        write: Callable[[], Awaitable[None]],
    ) -> bool:
        """Run one transaction, and return whether it is known to be committed."""
        loop = asyncio.get_running_loop()
        self._history.transactions[entry.name] = entry
        try:
            await producer.begin()
            is_impatient = self._random.random() < self._profile.impatience
            with suppress(TimeoutError):
                await asyncio.wait_for(write(), self._random.choice([0.05, 0.3]) if is_impatient else None)
            if is_impatient or self._random.random() < _ABORT_CHANCE:
                entry.outcome = Outcome.FAILED
                await producer.end(commit=False)
                self.counts["Kafka transactions aborted"] += 1
                return False
            entry.end_asked, entry.outcome = loop.time(), Outcome.UNKNOWN
            self.committing.add(node)
            await producer.end(commit=True)
        except (TransactionFailed, Disconnected, Refused) as error:
            self.counts[f"Kafka transactions failed: {error}"] += 1
            if entry.end_asked is None or not (isinstance(error, TransactionFailed) and error.is_unknown):
                entry.outcome = Outcome.FAILED
            with suppress(TransactionFailed):
                await producer.end(commit=False)
            return False
        finally:
            self.committing.discard(node)
        entry.outcome, entry.committed = Outcome.OK, loop.time()
        self.counts["Kafka transactions committed"] += 1
        return True

    async def copy(self, name: str, node: str) -> None:
        """Copy records as a member of a group, each exactly once, until the client is killed."""
        rng = self._random
        topic, target = self._topics
        client, producer = self._producer(node)
        await client.load(topic, target)
        partitions = client.partitions(topic)
        session = rng.choice([6.0, 10.0])
        member = ClassicMember(
            client, COPIERS, topic, partitions, session_seconds=session, rebalance_seconds=session
        )
        number = 0
        while True:
            try:
                await producer.begin()  # this fences any earlier process with the same transactional id
            except TransactionFailed:
                continue
            places = await member.join()
            consumer = KafkaConsumer(client, places, is_committed=True, wait_seconds=_WAIT_SECONDS)
            while not member.must_join:
                records = await consumer.poll()
                if not records:
                    continue
                number += 1
                entry = Transaction(
                    f"{name}/{number}",
                    COPIERS,
                    polled=[(each.place, each.offset, each.value) for each in records],
                )
                entry.offsets = {record.place: record.offset + 1 for record in records}

                async def write(entry: Transaction = entry, records: list[Fetched] = records) -> None:
                    values = [record.value for record in records]
                    await self._send(producer, entry, target, rng.randrange(partitions), values)
                    offsets = {
                        int(place.rpartition("/")[2]): offset for place, offset in entry.offsets.items()
                    }
                    await producer.send_offsets(member, offsets)

                if not await self._transact(node, producer, entry, write):
                    member.must_join = True  # rejoin, to resume at the group's committed offsets
