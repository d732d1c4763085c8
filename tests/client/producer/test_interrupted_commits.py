"""A committed transaction is never reported as aborted, and no interruption disables a producer."""

import asyncio
import gc
import itertools
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from raftlog import aio
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.errors import (
    AlreadyCommitted,
    CommitInDoubt,
    ConnectionLost,
    InvalidTransaction,
    ProducerFenced,
    RequestTimeout,
    TransactionAborted,
)
from raftlog.net.rpc_transactions import EndTransactionRequest, InitTransactionsRequest
from raftlog.testing import LocalCluster
from simulator.environment.sim_cluster import broker_name
from tests.client.cancellations import TimeoutAt
from tests.client.interrupts import Interrupted, Steps
from tests.client.transaction_kit import TOPIC, TXN, TransactionWorld


@pytest.fixture
def world() -> Iterator[TransactionWorld]:
    with TransactionWorld(brokers=1) as world:
        yield world


async def send(txn: aio.Transaction, value: bytes) -> None:
    await txn.send(TOPIC, value + b"a", partition=0)
    await txn.send_batch(TOPIC, [value + b"b"], partition=1)


async def in_block(txn: aio.Transaction, value: bytes) -> None:
    async with txn:
        await send(txn, value)


async def repeat_block(log, producer, value, timeout):
    try:
        await timeout.run(in_block(producer.transaction(), value))
    except TimeoutError:
        try:
            await in_block(producer.transaction(), value)
        except AlreadyCommitted:
            return "told"


async def abort_and_repeat(log, producer, value, timeout):
    txn = await producer.transaction().begin()
    try:
        await timeout.run(send(txn, value))
        await timeout.run(txn.commit())
    except TimeoutError:
        try:
            await txn.abort()
        except AlreadyCommitted:
            return "told"
        await in_block(producer.transaction(), value)


async def commit_again(log, producer, value, timeout):
    txn = await producer.transaction().begin()
    await send(txn, value)
    try:
        await timeout.run(txn.commit())
    except TimeoutError:
        try:
            await txn.commit()
        except TransactionAborted:
            await in_block(producer.transaction(), value)
        else:
            return "told"


async def repeat_nothing(producer):
    async with producer.transaction():
        pass


async def repeat_once(log, producer, value, timeout):
    try:
        await timeout.run(in_block(log.once(value.decode()), value))
    except TimeoutError:
        await in_block(txn := log.once(value.decode()), value)
        return "told" if txn.is_repeat else None


def every_timeout(suspensions: int) -> list[TimeoutAt]:
    points = itertools.product(range(1, suspensions + 1), (False, True))
    return [TimeoutAt(number, is_late=is_late) for number, is_late in points]


@pytest.mark.parametrize("program", [repeat_block, abort_and_repeat, commit_again, repeat_once])
def test_a_timeout_at_every_await_leaves_one_copy(world, program):
    values = []
    outcomes = set()

    async def write(log, producer, timeout):
        values.append(b"%d" % len(values))
        outcomes.add(await program(log, producer, values[-1], timeout))
        await repeat_nothing(producer)  # No further AlreadyCommitted may follow.

    async def work():
        async with world.log() as log:
            plain = TimeoutAt()
            async with log.producer(transactional_id=TXN) as producer:
                await write(log, producer, plain)
            for timeout in every_timeout(plain.count):
                async with log.producer(transactional_id=TXN) as producer:
                    await write(log, producer, timeout)

    world.run(work())
    assert sorted(world.read()) == sorted(value + part for value in values for part in (b"a", b"b"))
    assert outcomes == {"told", None}, "some timeouts should come before the commit request, and some after"


@pytest.mark.parametrize("is_once", [False, True])
def test_a_cancelled_transaction_holds_up_neither_its_caller_nor_its_readers(world, is_once):
    async def work():
        loop = asyncio.get_running_loop()
        async with world.log() as log, log.producer(transactional_id=TXN) as producer:

            def block(name):
                return in_block(log.once(name) if is_once else producer.transaction(), name.encode())

            await block("first")
            plain = TimeoutAt()
            await asyncio.sleep(2)
            await plain.run(block("second"))

            for number, timeout in enumerate(every_timeout(plain.count)):
                await asyncio.sleep(2)
                with pytest.raises(TimeoutError):
                    await timeout.run(block(str(number)))
                assert loop.time() - timeout.expired_at < 0.0001

                await asyncio.sleep(2)
                assert [each for each in await log.transactions() if each.state == "ongoing"] == []
                try:
                    await repeat_nothing(producer)
                except AlreadyCommitted:
                    await repeat_nothing(producer)

    world.run(work())


@pytest.mark.parametrize("is_once", [False, True])
def test_a_timeout_does_not_wait_for_the_abort_during_an_outage(world, is_once):
    async def work():
        loop = asyncio.get_running_loop()
        async with world.log() as log, log.producer(transactional_id=TXN) as producer:

            def new_transaction():
                return log.once("order") if is_once else producer.transaction()

            async def stalled():
                async with new_transaction() as txn:
                    await (await txn.send(TOPIC, b"cancelled", partition=0))
                    world.cluster.network.cut("app", broker_name(0))
                    await txn.send(TOPIC, b"cancelled", partition=0)

            began = loop.time()
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(stalled(), 2)
            assert loop.time() - began < 2.01

            loop.call_later(3, world.cluster.network.heal)
            await in_block(new_transaction(), b"next ")
            await asyncio.sleep(30)

    world.run(work())
    assert world.read() == [b"next a", b"next b"]


def test_a_timeout_around_a_commit_inside_the_block_is_passed_on(world):
    async def work():
        async with world.log() as log, log.producer(transactional_id=TXN) as producer:

            async def block():
                async with producer.transaction() as txn:
                    await send(txn, b"1")
                    await producer.flush()
                    await TimeoutAt(1, is_late=True).run(txn.commit())

            with pytest.raises(TimeoutError):
                await block()
            with pytest.raises(AlreadyCommitted):
                await repeat_nothing(producer)

    world.run(work())
    assert world.read() == [b"1a", b"1b"]


# -- CommitInDoubt -------------------------------------------------------------------------------------------


class LostMessages:
    """Loses the requests that end a transaction, or their responses."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.loses: str | None = None
        call = ClusterClient.call

        async def lossy(client: ClusterClient, where: Any, request: Any, *args: Any, **options: Any) -> Any:
            if self.loses is None or not isinstance(request, EndTransactionRequest):
                return await call(client, where, request, *args, **options)
            if self.loses == "responses":
                await call(client, where, request, *args, **options)
            raise ConnectionLost("the connection broke", indeterminate=True)

        monkeypatch.setattr(ClusterClient, "call", lossy)

    async def leave_in_doubt(self, producer: aio.Producer, loses: str) -> aio.Transaction:
        txn = await producer.transaction().begin()
        await send(txn, b"1")
        self.loses = loses
        with pytest.raises(CommitInDoubt):
            await txn.commit(timeout=0.5)
        self.loses = None
        return txn


@pytest.mark.parametrize("wait_s", [0, 100], ids=["at once", "after the timeout"])
@pytest.mark.parametrize("loses", ["requests", "responses"])
@pytest.mark.parametrize("call", ["begin", "abort", "commit"])
def test_the_next_call_reports_the_outcome_of_a_commit_in_doubt(world, monkeypatch, call, loses, wait_s):
    network = LostMessages(monkeypatch)
    has_committed = loses == "responses" or wait_s == 0

    async def work():
        async with world.log() as log, log.producer(transactional_id=TXN) as producer:
            for _ in range(2):  # The commit in doubt then also begins another transaction.
                await in_block(producer.transaction(), b"0")
            txn = await network.leave_in_doubt(producer, loses)
            await asyncio.sleep(wait_s)

            calls = {"begin": lambda: repeat_nothing(producer), "abort": txn.abort, "commit": txn.commit}
            if has_committed and call != "commit":
                with pytest.raises(AlreadyCommitted) as caught:
                    await calls[call]()
                assert not any([caught.value.retriable, caught.value.abortable, caught.value.fatal])
                await txn.commit()
            elif not has_committed and call == "commit":
                with pytest.raises(TransactionAborted):
                    await txn.commit()
            else:
                await calls[call]()
            await in_block(producer.transaction(), b"2")

    world.run(work(), seconds=300)
    values = world.read()
    assert values.count(b"1a") == has_committed
    assert values.count(b"2a") == 1


def test_begin_does_not_pass_off_the_previous_doubt_as_its_own(world, monkeypatch):
    network = LostMessages(monkeypatch)

    async def work():
        settings = {"transactional_id": TXN, "delivery_timeout_ms": 2000, "request_timeout_ms": 1000}
        async with world.log() as log, log.producer(**settings) as producer:
            txn = await network.leave_in_doubt(producer, "responses")
            network.loses = "responses"
            with pytest.raises(RequestTimeout, match="outcome of the previous one") as caught:
                await producer.transaction().begin()
            assert not caught.value.indeterminate
            with pytest.raises(CommitInDoubt):
                await txn.abort()

            network.loses = None
            with pytest.raises(AlreadyCommitted, match=r"has not run.*seek_to_committed"):
                await producer.transaction().begin()

    world.run(work())


def test_a_fenced_producer_never_calls_its_commit_in_doubt_aborted(world, monkeypatch):
    network = LostMessages(monkeypatch)

    async def work():
        async with world.log() as log, log.producer(transactional_id=TXN) as producer:
            txn = await network.leave_in_doubt(producer, "responses")
            async with log.producer(transactional_id=TXN) as successor:
                await in_block(successor.transaction(), b"2")
            for call in (txn.commit, txn.abort, txn.commit):
                with pytest.raises(ProducerFenced) as caught:
                    await call()
                assert caught.value.indeterminate

    world.run(work())


def test_a_transaction_that_ended_normally_rejects_further_calls(world):
    async def work():
        async with world.log() as log, log.producer(transactional_id=TXN) as producer:
            await in_block(txn := producer.transaction(), b"1")
            for call in (txn.commit, txn.abort):
                with pytest.raises(InvalidTransaction):
                    await call()

    world.run(work())


# -- signals -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("reaction", ["abort", "commit", "begin"])
@pytest.mark.quick_cases("abort")
def test_a_signal_at_any_point_of_a_commit_is_reported_truthfully(reaction):
    believed = []

    def has_committed(producer, txn):
        if reaction == "commit":
            txn.commit()
            return True
        if reaction == "begin":
            try:
                producer.transaction().begin().abort()
            except AlreadyCommitted:
                producer.transaction().begin().abort()  # The error comes only once.
                return True
            except InvalidTransaction:  # The signal came before the first line of ``commit``.
                txn.abort()
            return False
        try:
            txn.abort()
        except AlreadyCommitted:
            return True
        return False

    with LocalCluster() as cluster:
        cluster.log.create_topic(TOPIC)
        producer = cluster.log.producer(transactional_id=TXN)

        def write(value, steps):
            txn = producer.transaction().begin()
            txn.send(TOPIC, value)
            try:
                with steps:
                    txn.commit()
            except Interrupted:
                if not has_committed(producer, txn):
                    return
            believed.append(value)

        counted = Steps()
        write(b"plain", counted)
        for step in range(1, counted.count + 1):
            write(b"%d" % step, Steps(step))

        with cluster.log.consumer(TOPIC) as consumer:
            assert [record.value for record in consumer.records(until="end")] == believed
    assert len(believed) > 1, "some interrupted commits should have succeeded"
    gc.collect()  # A coroutine that an interrupt has kept from starting would warn now, and fail the test.


def test_a_signal_after_commit_has_returned_in_a_block_does_not_report_the_commit_again():
    with LocalCluster() as cluster:
        cluster.log.create_topic(TOPIC)
        producer = cluster.log.producer(transactional_id=TXN)

        def write(steps):
            with ExitStack() as after_commit, producer.transaction() as txn:
                txn.send(TOPIC, b"order")
                txn.commit()
                after_commit.enter_context(steps)

        write(counted := Steps())
        interruptions = 0
        for step in range(1, counted.count + 1):
            try:
                write(Steps(step))
            except Interrupted:
                interruptions += 1
            producer.transaction().begin().abort()  # AlreadyCommitted would make a program skip this one.
        assert interruptions > 2


def test_concurrent_first_transactions_do_not_fence_their_producer(
    world: TransactionWorld, monkeypatch
) -> None:
    call_leader = ClusterClient.call_leader
    takeovers = []

    def note_takeovers(self, view, request, **options):
        if isinstance(request, InitTransactionsRequest):
            takeovers.append(request.transactional_id)
        return call_leader(self, view, request, **options)

    async def work():
        async with world.log() as log:
            for number in range(10):
                async with log.producer(transactional_id=f"{TXN}-{number}") as producer:
                    blocks = [in_block(producer.transaction(), b"x") for _ in range(3)]
                    outcomes = await asyncio.gather(*blocks, return_exceptions=True)
                    assert {type(outcome) for outcome in outcomes} <= {type(None), InvalidTransaction}
                    await in_block(producer.transaction(), b"later")

    monkeypatch.setattr(ClusterClient, "call_leader", note_takeovers)
    world.run(work())
    assert len(takeovers) == 10


def test_a_block_whose_commit_never_starts_is_aborted(monkeypatch) -> None:
    def interrupted(txn):
        raise KeyboardInterrupt

    with LocalCluster() as cluster:
        cluster.log.create_topic(TOPIC, 1)
        producer = cluster.log.producer(transactional_id=TXN, transaction_timeout_ms=600_000)
        txn = producer.transaction()
        monkeypatch.setattr(type(txn), "commit", interrupted)
        with pytest.raises(KeyboardInterrupt), txn:
            txn.send(TOPIC, b"aborted").result()

        with cluster.log.producer() as plain:
            plain.send(TOPIC, b"behind it")
        with cluster.log.consumer(TOPIC) as consumer:
            assert next(iter(consumer)).value == b"behind it"
