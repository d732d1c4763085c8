"""Tests for the client's transactions, against production brokers in virtual time."""

import asyncio
from typing import Any

import pytest

from raftlog import aio
from raftlog.client.cluster.producer_id_pool import Identity
from raftlog.client.producer.delivery import Delivery
from raftlog.client.producer.transaction_manager import TRANSITIONS, State
from raftlog.config import BrokerConfig
from raftlog.errors import (
    CommitInDoubt,
    ConfigError,
    InvalidTopic,
    InvalidTransaction,
    NotPicklable,
    ProducerFenced,
    StaleMember,
    TransactionAborted,
    TransactionTimedOut,
    UnknownProducer,
)
from raftlog.net.rpc_transactions import EndTransactionRequest, EnlistRequest
from raftlog.state.partition import PartitionState
from raftlog.state.transactions import Phase
from tests.client.transaction_kit import (
    OTHER,
    PARTITIONS,
    TOPIC,
    TXN,
    TransactionWorld,
    spy_on_calls,
    transact,
)


class GivenUp(Exception):
    """The exception that tests raise inside a transaction."""


async def give_up(producer: aio.Producer, deliveries: list[Delivery]) -> None:
    """Run a transaction that ends with an exception, after one record was delivered and another was not."""
    async with producer.transaction() as txn:
        deliveries.append(await txn.send(TOPIC, b"a", partition=0))
        await deliveries[0]
        deliveries.append(await txn.send(TOPIC, b"b", partition=1))
        raise GivenUp


@pytest.mark.slow
def test_a_transaction_commits_at_the_end_of_with() -> None:
    with TransactionWorld() as world:

        async def work() -> None:
            async with world.log() as log, log.producer(transactional_id=TXN) as producer:
                for number in range(3):
                    async with producer.transaction() as txn:
                        for each in range(9):
                            await txn.send(TOPIC, b"%d-%d" % (number, each), partition=each % 3)
                        await txn.send_batch(OTHER, [b"%d" % number])

        world.run(work())
        assert sorted(world.read()) == [b"%d-%d" % (number, each) for number in range(3) for each in range(9)]
        assert world.read(OTHER) == [b"0", b"1", b"2"]


@pytest.mark.slow
def test_exception_aborts_the_transaction_and_propagates() -> None:
    with TransactionWorld() as world:

        async def work() -> None:
            async with world.log() as log, log.producer(transactional_id=TXN) as producer:
                deliveries: list[Delivery] = []
                with pytest.raises(GivenUp):
                    await give_up(producer, deliveries)
                await deliveries[0]
                with pytest.raises(TransactionAborted):
                    await deliveries[1]
                await transact(producer, 1)

        world.run(work())
        assert world.read() == [b"1"] * PARTITIONS
        assert b"a" in world.read(isolation="read_uncommitted")


def test_invalid_uses_of_transactions_are_rejected() -> None:
    with TransactionWorld() as world:

        async def work() -> None:
            async with world.log() as log, log.producer(transactional_id=TXN) as producer:
                with pytest.raises(InvalidTransaction, match="no transaction open"):
                    await producer.send(TOPIC, b"outside")
                txn = producer.transaction()
                with pytest.raises(InvalidTransaction, match="not begun"):
                    await txn.send(TOPIC, b"before")
                async with txn:
                    with pytest.raises(InvalidTransaction, match="open"):
                        await producer.transaction().begin()
                    with pytest.raises(InvalidTopic, match="internal"):
                        await txn.send("__transactions", b"x")
                    await producer.send(TOPIC, b"inside", partition=0)
                    with pytest.raises(NotPicklable):
                        txn.__reduce__()
                with pytest.raises(InvalidTransaction, match="already ended"):
                    await txn.send(TOPIC, b"after")
                with pytest.raises(InvalidTransaction, match="already ended"):
                    await txn.commit()
                async with producer.transaction() as ended_inside:
                    await ended_inside.send(TOPIC, b"given up", partition=0)
                    await ended_inside.abort()
                with pytest.raises(ConfigError, match="900001"):
                    await (
                        log.producer(transactional_id="slow", transaction_timeout_ms=900_001)
                        .transaction()
                        .begin()
                    )

        world.run(work())
        assert world.read() == [b"inside"]


def test_every_transaction_state_can_be_reached_and_left() -> None:
    reached = {State.NEW} | {to for targets in TRANSITIONS.values() for to in targets}
    assert reached == set(State) == set(TRANSITIONS)
    assert [state for state, targets in TRANSITIONS.items() if not targets] == [State.DEAD]


# -- enlisting -----------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_several_partitions_are_enlisted_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    with TransactionWorld() as world:
        asked = spy_on_calls(world, monkeypatch)

        async def work() -> None:
            async with world.log() as log, log.producer(transactional_id=TXN, linger_ms=0) as producer:
                for number in range(3):
                    await transact(producer, number)

        world.run(work())
        enlisted = [len(each.partitions) for each in asked if isinstance(each, EnlistRequest)]
        assert sum(enlisted[:-1]) == PARTITIONS
        assert len(enlisted) <= 3, (
            "partitions added while an enlist request is in flight should share the next"
        )
        assert enlisted[-1] == PARTITIONS, (
            "the second transaction should enlist all partitions at once, and the third none"
        )


@pytest.mark.slow
def test_deleting_a_previously_used_topic_does_not_slow_the_next_transaction(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with TransactionWorld() as world:

        async def work() -> None:
            async with world.log() as log, log.producer(transactional_id=TXN, linger_ms=0) as producer:
                await transact(producer, 0)
                async with producer.transaction() as txn:
                    await txn.send(OTHER, b"a")
                async with world.log() as admin:
                    await admin.delete_topic(OTHER)
                    await asyncio.sleep(1.0)
                started = asyncio.get_running_loop().time()
                await transact(producer, 1)
                assert asyncio.get_running_loop().time() - started < 1.0

        world.run(work())
        assert world.read() == [b"0", b"1"] * PARTITIONS


@pytest.mark.slow
def test_mistake_12_nothing_is_sent_to_a_partition_that_is_not_enlisted_durably() -> None:
    """Redpanda issue 6019: the coordinator forgot which partitions were enlisted.

    Nothing is sent before the enlistment arrives, or while only the coordinator has it. Even if the
    coordinator dies, markers reach every partition.
    """
    with TransactionWorld() as world:
        world.run(world.commit_once())
        coordinator = world.coordinator()
        log = world.log()

        async def begin() -> Any:
            return await log.producer(transactional_id=TXN, linger_ms=0).transaction().begin()

        txn = world.run(begin())
        # Disconnect the coordinator, so that it never receives the enlist request.
        world.cluster.network.cut("app", f"broker-{coordinator}")

        async def send() -> None:
            for partition in range(PARTITIONS):
                await txn.send(TOPIC, b"t", partition=partition)

        world.run(send())
        world.loop.run_for(0.4)
        assert b"t" not in world.read(isolation="read_uncommitted")
        world.cluster.network.heal()
        for other in set(world.cluster.brokers) - {coordinator}:
            world.cluster.network.cut(f"broker-{coordinator}", f"broker-{other}")
        world.loop.run_for(0.4)
        world.cluster.kill_broker(coordinator)
        world.run(txn.commit())
        assert world.read().count(b"t") == PARTITIONS


# -- offsets of a group --------------------------------------------------------------------------------------


@pytest.mark.slow
def test_offsets_are_committed_with_the_transaction_or_not_at_all() -> None:
    with TransactionWorld() as world:
        world.run(world.produce(OTHER, 10))

        async def work() -> list[Any]:
            found: list[Any] = []
            async with (
                world.log() as log,
                log.producer(transactional_id=TXN) as producer,
                log.consumer(OTHER, group="g", max_poll_records=4) as consumer,
            ):
                for number in range(2):
                    records = await consumer.poll(timeout=10.0)
                    try:
                        async with producer.transaction() as txn:
                            for record in records:
                                await txn.send(TOPIC, record.value, partition=0)
                            await txn.send_offsets(consumer)
                            assert number == 0
                    except AssertionError:
                        pass
                    found.append(await consumer.committed((OTHER, 0)))
            return found

        assert world.run(work()) == [4, 4]
        assert world.read() == [b"%d" % number for number in range(4)]


def test_consumer_expelled_from_its_group_commits_nothing() -> None:
    with TransactionWorld() as world:
        world.run(world.produce(OTHER, 3))

        async def work() -> None:
            async with (
                world.log() as log,
                log.producer(transactional_id=TXN) as producer,
                log.consumer(OTHER, group="g", session_timeout_ms=2000) as consumer,
            ):
                await consumer.poll(timeout=10.0)
                txn = await producer.transaction().begin()
                await txn.send(TOPIC, b"a", partition=0)
                await consumer._member.membership._send_leave(consumer._member.member_id)
                with pytest.raises((StaleMember, TransactionAborted)):
                    await txn.send_offsets(consumer)
                with pytest.raises(TransactionAborted) as caught:
                    await txn.commit()
                assert isinstance(caught.value.__cause__, StaleMember)
                await txn.abort()
                await transact(producer, 7)

        world.run(work())
        assert world.read() == [b"7"] * PARTITIONS


# -- fencing and timeouts ------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("touched", [False, True])
def test_new_producer_with_the_same_transactional_id_fences_the_previous_one(touched: bool) -> None:
    with TransactionWorld() as world:

        async def work() -> None:
            async with world.log() as log, log.producer(transactional_id=TXN) as zombie:
                txn = await zombie.transaction().begin()
                if touched:
                    await (await txn.send(TOPIC, b"zombie", partition=0))
                async with log.producer(transactional_id=TXN) as successor:
                    await txn.send(TOPIC, b"zombie", partition=1)
                    with pytest.raises((ProducerFenced, TransactionAborted)):
                        await txn.commit()
                    await transact(successor, 1)
                    with pytest.raises(ProducerFenced):
                        await txn.abort()
                    for _ in range(2):
                        with pytest.raises(ProducerFenced) as caught:
                            await zombie.transaction().begin()
                        assert caught.value.fatal
                    with pytest.raises(ProducerFenced):
                        await zombie.send(TOPIC, b"zombie")
                    await transact(successor, 2)

        world.run(work())
        assert world.read() == [b"1", b"2"] * PARTITIONS


@pytest.mark.slow
def test_a_transaction_that_is_open_for_too_long_is_aborted() -> None:
    with TransactionWorld() as world:

        async def work() -> None:
            settings = {"transactional_id": TXN, "transaction_timeout_ms": 5_000}
            async with world.log() as log, log.producer(**settings) as producer:
                txn = await producer.transaction().begin()
                await (await txn.send(TOPIC, b"late", partition=0))
                await asyncio.sleep(30)
                with pytest.raises(TransactionTimedOut) as caught:
                    await txn.commit()
                assert caught.value.abortable
                assert not caught.value.indeterminate
                await transact(producer, 1)
                txn = await producer.transaction().begin()
                await (await txn.send(TOPIC, b"late", partition=0))
                await asyncio.sleep(30)
                await txn.send(TOPIC, b"later", partition=0)
                with pytest.raises(TransactionAborted):
                    await txn.commit()
                await transact(producer, 2)

        world.run(work(), seconds=300)
        assert world.read() == [b"1", b"2"] * PARTITIONS


@pytest.mark.slow
def test_each_transaction_is_aborted_within_a_second_of_its_timeout() -> None:
    """This also holds for a short timeout that begins after a long one. Afterwards the coordinator is
    idle.
    """
    timeouts_s = {"long": 13.0, "short": 2.0, "middle": 2.2}
    with TransactionWorld(config=BrokerConfig(internal_partitions=1)) as world:

        async def begin(name: str) -> None:
            settings = {"transactional_id": name, "transaction_timeout_ms": int(timeouts_s[name] * 1000)}
            txn = await world.log(name).producer(**settings).transaction().begin()
            await (await txn.send(TOPIC, b"a", partition=0))

        due = {}
        for name in timeouts_s:
            world.run(begin(name), node=name)
            world.loop.kill(name)
            due[name] = world.loop.time() + world.until_timeout(name)
        for name in sorted(due, key=due.get):
            world.loop.run_until(lambda name=name: world.phase(name) is not Phase.ONGOING, 60.0)
            assert -0.01 < world.loop.time() - due[name] < 1.0, name
        world.loop.run_for(1.0)
        assert world.until_scan("long") > 5.0


@pytest.mark.slow
@pytest.mark.parametrize("early_ms", [-40, -10, 0, 10, 40])
def test_race_between_timeout_and_commit_has_one_outcome(early_ms: int) -> None:
    """The timeout scan runs either just before or just after the commit."""
    with TransactionWorld(seed=100 + early_ms) as world:

        async def work() -> bool:
            settings = {"transactional_id": TXN, "transaction_timeout_ms": 5_000}
            async with world.log() as log, log.producer(**settings) as producer:
                txn = await producer.transaction().begin()
                for partition in range(PARTITIONS):
                    await (await txn.send(TOPIC, b"a", partition=partition))
                await asyncio.sleep(world.until_timeout() - early_ms / 1000)
                try:
                    await txn.commit()
                except TransactionTimedOut:
                    committed = False
                else:
                    committed = True
                await transact(producer, 1)
                return committed

        committed = world.run(work(), seconds=300)
        assert committed == (early_ms > 0) or abs(early_ms) <= 10
        assert world.read() == ([b"a", b"1"] if committed else [b"1"]) * PARTITIONS


# -- crashes -------------------------------------------------------------------------------------------------

DELAYS_MS = (0, 2, 4, 6, 8, 11, 15, 20, 30)
"""Delays after the start of the first transaction, chosen to hit each of its steps and the time after it."""


@pytest.mark.slow
@pytest.mark.parametrize("delay_ms", DELAYS_MS)
def test_a_successor_continues_after_the_client_dies_at_any_step(delay_ms: int) -> None:
    with TransactionWorld(seed=delay_ms + 1) as world:
        world.run(world.commit_once())

        async def work() -> None:
            producer = world.log("victim").producer(transactional_id=TXN, linger_ms=0)
            async with producer:
                for number in range(1, 100):
                    await transact(producer, number)

        world.loop.run_as("victim", work())
        world.loop.run_for(0.1 + delay_ms / 1000)
        world.loop.kill("victim")

        async def successor() -> None:
            async with world.log() as log, log.producer(transactional_id=TXN) as producer:
                await transact(producer, 100)

        world.run(successor())
        values = world.read()
        assert len(values) % PARTITIONS == 0
        one = values[: len(values) // PARTITIONS]
        assert values == one * PARTITIONS, "each transaction should be complete or absent, and in order"
        numbers = [int(value) for value in one]
        assert numbers == [*range(len(numbers) - 1), 100]


@pytest.mark.slow
@pytest.mark.parametrize("delay_ms", DELAYS_MS)
def test_coordinator_crash_at_any_step_is_invisible_to_the_producer(delay_ms: int) -> None:
    with TransactionWorld(seed=delay_ms + 50) as world:
        world.run(world.commit_once())

        async def work() -> None:
            async with (
                world.log() as log,
                log.producer(transactional_id=TXN, linger_ms=0) as producer,
            ):
                for number in range(1, 40):
                    await transact(producer, number)

        task = world.loop.run_as("app", work())
        world.loop.run_for(0.1 + delay_ms / 1000)
        victim = world.coordinator()
        world.cluster.kill_broker(victim)
        world.loop.run_until(task.done, 120.0)
        task.result()
        assert world.read() == [b"%d" % number for number in range(40)] * PARTITIONS


# -- outcomes in doubt ---------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("heard", [True, False], ids=["answer lost", "request lost"])
def test_commit_without_a_response_is_in_doubt_until_it_is_retried(heard: bool) -> None:
    """Pulsar issue 19744 (mistake 15): a completed transaction must be remembered, so that a retry of its
    commit succeeds.
    """
    with TransactionWorld() as world:
        world.run(world.commit_once())
        brokers = [f"broker-{each}" for each in world.cluster.brokers]

        async def work() -> None:
            async with world.log() as log, log.producer(transactional_id=TXN) as producer:
                txn = await producer.transaction().begin()
                for partition in range(PARTITIONS):
                    await txn.send(TOPIC, b"a", partition=partition)
                await producer.flush()
                for broker in brokers:
                    if heard:
                        world.cluster.network.cut(broker, "app", both=False)
                    else:
                        world.cluster.network.cut("app", broker, both=False)
                with pytest.raises(CommitInDoubt) as caught:
                    await txn.commit(timeout=15.0)
                assert caught.value.indeterminate
                assert "commit() again" in caught.value.hint
                with pytest.raises(CommitInDoubt):
                    await txn.abort(timeout=3.0)
                for broker in brokers:
                    world.cluster.network.cut("app", broker)
                    world.cluster.network.break_connections("app", broker)
                # the coordinator is unreachable now (simulator seed 70075)
                with pytest.raises(CommitInDoubt):
                    await txn.commit(timeout=3.0)
                world.cluster.network.heal()
                await txn.commit()
                await transact(producer, 1)

        world.run(work(), seconds=300)
        assert world.read() == [b"0", b"a", b"1"] * PARTITIONS


@pytest.mark.slow
def test_mistake_14_a_late_end_does_not_affect_the_next_transaction(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Jepsen found this bug in Bufstream 0.1."""
    with TransactionWorld() as world:
        asked = spy_on_calls(world, monkeypatch)

        async def work() -> None:
            async with world.log() as log, log.producer(transactional_id=TXN) as producer:
                with pytest.raises(GivenUp):
                    await give_up(producer, [])
                (abort,) = [each for each in asked if isinstance(each, EndTransactionRequest)]
                async with producer.transaction() as txn:
                    await (await txn.send(TOPIC, b"next", partition=0))
                    cluster = log._connected()
                    view = (await cluster.topic("__transactions", timeout=5.0)).partitions[abort.partition]
                    await cluster.call_leader(view, abort, timeout=5.0)

        world.run(work())
        assert world.read() == [b"next"]


# -- what fails a transaction --------------------------------------------------------------------------------


@pytest.mark.slow
def test_mistake_8_a_batch_in_doubt_is_not_sent_again_under_another_epoch(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Redpanda issue 3039: the partition reports an unknown producer. A client that bumps its epoch and
    resends a possibly written batch duplicates it. raftlog aborts the transaction instead.
    """
    with TransactionWorld() as world:
        original = PartitionState.check
        forgetful = True

        def check(self: PartitionState, header: Any) -> Any:
            if forgetful and header.is_transactional and header.base_sequence > 0:
                raise UnknownProducer("forgotten")
            return original(self, header)

        monkeypatch.setattr(PartitionState, "check", check)

        async def work() -> None:
            nonlocal forgetful
            async with world.log() as log, log.producer(transactional_id=TXN, linger_ms=0) as producer:
                txn = await producer.transaction().begin()
                await (await txn.send(TOPIC, b"a", partition=0))
                second = await txn.send(TOPIC, b"b", partition=0)
                with pytest.raises(UnknownProducer):
                    await second
                with pytest.raises(TransactionAborted) as caught:
                    await txn.commit()
                assert isinstance(caught.value.__cause__, UnknownProducer)
                forgetful = False
                await transact(producer, 1)

        world.run(work())
        assert world.read() == [b"1"] * PARTITIONS
        assert world.read(isolation="read_uncommitted").count(b"b") == 0


@pytest.mark.slow
def test_mistake_18_an_expired_batch_does_not_have_its_buffer_reused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Kafka issue 21065: an expired batch's buffer was reused while in flight, and a record appeared in
    another topic.

    In raftlog, an expired batch is sent late but unchanged, and is rejected or hidden.
    """
    with TransactionWorld() as world:
        world.run(world.commit_once())

        async def work() -> None:
            settings: dict[str, Any] = {"transactional_id": TXN, "linger_ms": 0, "delivery_timeout_ms": 1000}
            async with world.log() as log, log.producer(**settings) as producer:
                txn = await producer.transaction().begin()
                await (await txn.send(TOPIC, b"first", partition=0))
                for broker in world.cluster.brokers:
                    world.cluster.network.clog("app", f"broker-{broker}", 2.0)
                stuck = [await txn.send(TOPIC, b"stuck-%d" % each, partition=0) for each in range(3)]
                with pytest.raises(TransactionAborted):
                    await txn.commit()
                for delivery in stuck:
                    assert delivery.done()
                while True:
                    try:
                        async with producer.transaction() as txn:
                            for each in range(3):
                                await txn.send(OTHER, b"other-%d" % each)
                        break
                    except TransactionAborted:
                        continue

        world.run(work())
        assert world.read() == [b"0"] * PARTITIONS
        assert world.read(OTHER) == [b"other-0", b"other-1", b"other-2"]
        assert not [each for each in world.read(OTHER, "read_uncommitted") if not each.startswith(b"other")]
        assert not [each for each in world.read(TOPIC, "read_uncommitted") if each.startswith(b"other")]


@pytest.mark.slow
def test_a_cancelled_commit_is_resolved_by_the_next_transaction() -> None:
    with TransactionWorld() as world:
        world.run(world.commit_once())
        brokers = [f"broker-{each}" for each in world.cluster.brokers]

        async def work() -> None:
            async with world.log() as log, log.producer(transactional_id=TXN) as producer:
                await transact(producer, 1)
                txn = await producer.transaction().begin()
                for broker in brokers:
                    world.cluster.network.cut("app", broker)
                await txn.send(TOPIC, b"a", partition=0)
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(1.0):
                        await txn.commit()
                world.cluster.network.heal()
                await transact(producer, 2)

        world.run(work())
        assert world.read() == [b"0", b"1", b"2"] * PARTITIONS


@pytest.mark.slow
def test_closing_a_producer_aborts_its_open_transaction() -> None:
    with TransactionWorld() as world:

        async def work() -> None:
            async with world.log() as log:
                async with log.producer(transactional_id=TXN) as producer:
                    txn = await producer.transaction().begin()
                    await (await txn.send(TOPIC, b"open", partition=0))
                assert producer.closed
                started = asyncio.get_running_loop().time()
                async with log.producer(transactional_id=TXN) as producer:
                    await transact(producer, 1)
                assert asyncio.get_running_loop().time() - started < 1.0, (
                    "the next producer should not have to wait for a transaction timeout"
                )

        world.run(work())
        assert world.read() == [b"1"] * PARTITIONS


@pytest.mark.slow
def test_each_transaction_keeps_the_producer_id_and_bumps_the_epoch(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each transaction has its own epoch (KIP-890), and its sequence numbers start at 0."""
    with TransactionWorld() as world:
        asked = spy_on_calls(world, monkeypatch)

        async def work() -> None:
            async with world.log() as log, log.producer(transactional_id=TXN) as producer:
                for number in range(3):
                    await transact(producer, number)

        world.run(work())
        ends = [
            Identity(each.producer_id, each.epoch)
            for each in asked
            if isinstance(each, EndTransactionRequest) and each.commit
        ]
        assert [each.epoch for each in ends] == [0, 1, 2]
        assert len({each.producer_id for each in ends}) == 1
