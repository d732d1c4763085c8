"""A transaction that is open during ``raftlog recover`` commits none of its records."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from typing import Any

import pytest

from raftlog import aio
from raftlog.broker.metadata.internal_topics import TRANSACTIONS_TOPIC
from raftlog.broker.recovery.forced.forced_recovery import examine, force_recovery
from raftlog.config import BrokerConfig
from raftlog.errors import TransactionAborted
from raftlog.state.metadata_commands import AlterPartition
from simulator.environment.sim_cluster import SimCluster, broker_name

TOPICS = ("debits", "credits")


class Interrupted(Exception):
    """Ends a recovery early."""


class Bank:
    """A cluster with a producer that pauses before and in the middle of a transfer."""

    def __init__(self, brokers: int) -> None:
        self.cluster = SimCluster(1, brokers, config=BrokerConfig(internal_partitions=1))
        self.loop = self.cluster.loop
        self.loop.on_step = None  # The simulator's invariants do not allow for lost entries.
        self.cluster.start()
        self._is_paused = False

    def use(self, work: Callable[[aio.Log], Awaitable[Any]], node: str) -> asyncio.Task[Any]:
        async def connected() -> Any:
            async with aio.Log(self.cluster.bootstrap, lambda _: self.cluster.client(node)) as log:
                return await work(log)

        return self.loop.run_as(node, connected())

    def call(self, work: Callable[[aio.Log], Awaitable[Any]]) -> Any:
        task = self.use(work, "operator")
        self.loop.run_until(task.done, 120)
        return task.result()

    def open_producer(self, then: str | None) -> None:
        """Start the producer, which writes to the topic ``then`` in the second half of its transfer."""

        async def transfer(log: aio.Log) -> bool:
            async with log.producer(transactional_id="bank", transaction_timeout_ms=600_000) as producer:
                await self._pause()
                try:
                    async with producer.transaction() as txn:
                        await (await txn.send("debits", b"first"))
                        await self._pause()
                        if then is not None:
                            await txn.send(then, b"first")
                except TransactionAborted:
                    async with producer.transaction() as txn:
                        for topic in TOPICS:
                            await txn.send(topic, b"repeated")
                    return False
                return True

        self._producer = self.use(transfer, "producer")
        self._run_to_pause()

    async def _pause(self) -> None:
        self._resumed, self._is_paused = asyncio.Event(), True
        await self._resumed.wait()

    def _run_to_pause(self) -> None:
        self.loop.run_until(lambda: self._is_paused or self._producer.done(), 300)
        self.loop.run_for(1)

    def resume(self) -> None:
        async def wake() -> None:
            self._resumed.set()

        self._is_paused = False
        self.loop.run_as("producer", wake())
        self._run_to_pause()

    def holders(self, topic: str) -> set[int]:
        brokers = self.cluster.brokers.items()
        return {
            key for key, broker in brokers if any(each.log.spec.topic == topic for each in broker.replicas)
        }

    def recover(self, lost: set[int], interrupt_after: str = "") -> None:
        """Destroy these brokers' disks, recover the others, and start them."""
        disks = self.cluster.disks
        for broker_id in list(self.cluster.brokers):
            self.cluster.kill_broker(broker_id)
        for broker_id in lost:
            del disks[broker_id]

        async def recover(last_step: str) -> None:
            def report(step: str) -> None:
                if last_step and step.startswith(last_step):
                    raise Interrupted

            stores, by_broker, loss = await examine({str(key): disk for key, disk in disks.items()})
            with suppress(Interrupted):
                await force_recovery(loss, stores, by_broker, 0, report)

        for last_step in dict.fromkeys([interrupt_after, ""]):
            self.cluster.run(recover(last_step), node="recover")
            disks.update({key: disk.kill() for key, disk in disks.items()})
        for broker_id in disks:
            self.cluster.start_broker(broker_id)

    def assert_only_the_repeated_transfer_commits(self) -> None:
        self.resume()
        assert not self._producer.result(), "the transaction that was open should be aborted"

        async def read(log: aio.Log) -> list[bytes]:
            # The manual tells operators to abort what the coordinator does not know any more.
            for each in await log.open_transactions("debits"):
                if each.transactional_id is None:
                    await log.abort_hanging_transaction("debits", 0, each.producer_id, each.epoch)
            async with log.consumer(list(TOPICS)) as consumer:
                return [record.value async for record in consumer.records(until="end")]

        assert self.call(read) == [b"repeated", b"repeated"]


@pytest.fixture
def bank(request: pytest.FixtureRequest) -> Iterator[Bank]:
    made = Bank(getattr(request, "param", 3))
    yield made
    made.cluster.close()


@pytest.mark.quick_cases("True-credits")
@pytest.mark.parametrize("then", ["credits", "debits", None])
@pytest.mark.parametrize("has_missed_the_debit", [True, False])
def test_the_transaction_is_aborted_however_it_continues(
    bank: Bank, has_missed_the_debit: bool, then: str | None
) -> None:
    for topic in TOPICS:
        bank.call(lambda log, topic=topic: log.create_topic(topic, 1, 3))
    bank.open_producer(then)
    if has_missed_the_debit:
        bank.cluster.kill_broker(0)
    bank.resume()
    bank.recover(lost={1, 2})
    bank.assert_only_the_repeated_transfer_commits()


def place_debits_away_from_the_coordinator(bank: Bank) -> set[int]:
    """Create the topics, and return the brokers that hold the debits. None of them is a coordinator."""
    bank.call(lambda log: log.create_topic("credits", 1, 3))
    bank.open_producer("credits")
    coordinators = bank.holders(TRANSACTIONS_TOPIC)
    others = sorted(bank.cluster.brokers.keys() - coordinators)
    bank.call(lambda log: log.create_topic("debits", 1, 3))
    metadata = bank.cluster.brokers[0].metadata
    bank.loop.run_until(lambda: "debits" in metadata.image.topics, 60)
    topic = metadata.image.topics["debits"]
    known = {broker_id: replica_id for replica_id, broker_id in topic.partitions[0].members}
    replicas = [(each, known.get(each, 0)) for each in others]
    move = AlterPartition(metadata.image.controller_epoch, topic.topic_id, 0, replicas)
    bank.cluster.run(metadata.call(move), node=broker_name(0))
    bank.loop.run_until(lambda: bank.holders("debits") == set(others), 60)
    return set(others)


@pytest.mark.slow
@pytest.mark.parametrize("bank", [6], indirect=True)
@pytest.mark.parametrize("interrupt_after", ["", "debits/0", TRANSACTIONS_TOPIC])
def test_the_transaction_is_aborted_although_its_coordinator_lost_no_replica(
    bank: Bank, interrupt_after: str
) -> None:
    survivor, *lost = sorted(place_debits_away_from_the_coordinator(bank))
    bank.cluster.kill_broker(survivor)
    bank.resume()
    bank.recover(set(lost), interrupt_after)
    bank.assert_only_the_repeated_transfer_commits()


@pytest.mark.slow
@pytest.mark.parametrize("bank", [6], indirect=True)
def test_a_debit_that_outlives_its_enlistment_is_never_committed(bank: Bank) -> None:
    place_debits_away_from_the_coordinator(bank)
    survivor, *lost = sorted(bank.holders(TRANSACTIONS_TOPIC))
    bank.cluster.kill_broker(survivor)
    bank.resume()
    bank.recover(set(lost))
    bank.assert_only_the_repeated_transfer_commits()
