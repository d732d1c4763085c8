"""A call belongs to the transaction in which it began, also if it is still running when that ends."""

import asyncio
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from waiting import PATIENCE_S

from raftlog.client.producer.transaction_states import State
from raftlog.errors import (
    InvalidRecord,
    InvalidTransaction,
    SerializationError,
    TransactionAborted,
    UnknownTopic,
)
from raftlog.testing.local_cluster import LocalCluster
from tests.client.real_world import wait_until
from tests.client.transaction_kit import OTHER, TOPIC, TXN, TransactionWorld

SMALL_BUFFER = {"buffer_bytes": 64 << 10, "batch_bytes": 1 << 10, "compression": "none"}
LATE = b"late" + bytes(40 << 10)


class GivenUp(Exception):
    """The exception that tests raise inside a transaction."""


# -- asyncio -------------------------------------------------------------------------------------------------

CALLS = {
    "send": (lambda producer, txn: txn.send(OTHER, LATE), 1),
    "send of the producer": (lambda producer, txn: producer.send(OTHER, LATE), 1),
    "send_batch": (lambda producer, txn: txn.send_batch(OTHER, [LATE] * 5), 5),
    "send_batch of a generator": (lambda producer, txn: txn.send_batch(OTHER, iter([LATE] * 5)), 5),
}
"""Each kind of call, and the number of records that it writes."""


@pytest.mark.parametrize("ending", ["abort", "commit"])
@pytest.mark.parametrize("waits_for", ["topic", "room"])
@pytest.mark.parametrize("kind", CALLS)
@pytest.mark.quick_cases("send-topic-abort", "send_batch-room-commit")
def test_a_waiting_call_shares_the_fate_of_its_transaction(kind: str, waits_for: str, ending: str) -> None:
    call, count = CALLS[kind]
    with TransactionWorld() as world:

        async def work() -> None:
            async with world.log() as log, log.producer(transactional_id=TXN, **SMALL_BUFFER) as producer:
                if waits_for == "room":
                    await producer._core.load_topic(OTHER, 10)

                with suppress(GivenUp):
                    async with producer.transaction() as txn:
                        if waits_for == "room":
                            await txn.send(TOPIC, bytes(40 << 10))
                        late = asyncio.create_task(call(producer, txn))
                        await asyncio.sleep(0)
                        assert not late.done()
                        if ending == "abort":
                            raise GivenUp

                async with producer.transaction() as txn:
                    await asyncio.wait([late])
                    await txn.send(OTHER, b"next")
                assert isinstance(late.exception(), InvalidTransaction) == (ending == "abort")

        world.run(work())
        assert world.read(OTHER) == [LATE] * count * (ending == "commit") + [b"next"]


@pytest.mark.slow
@pytest.mark.parametrize(("ending", "status"), [("abort", False), ("commit", True)])
def test_a_waiting_finish_shares_the_fate_of_its_transaction(ending: str, status: bool) -> None:
    with TransactionWorld() as world:

        async def work() -> str:
            async with world.log() as log, log.producer(transactional_id=TXN) as producer:
                queue = log.queue(OTHER, results="keep")
                await queue.put(b"job", id="job")
                [task] = await queue.take(1, timeout=10)
                task.result = b"done"

                with suppress(GivenUp):
                    async with producer.transaction() as txn:
                        late = asyncio.create_task(txn.finish(task))
                        await asyncio.sleep(0)
                        if ending == "abort":
                            raise GivenUp

                async with producer.transaction():
                    await asyncio.wait([late])
                assert isinstance(late.exception(), InvalidTransaction) == (ending == "abort")
                return await queue.status("job")

        assert (world.run(work()) == "finished") == status


@pytest.mark.slow
def test_send_offsets_does_not_report_success_after_an_abort() -> None:
    with TransactionWorld() as world:
        world.run(world.produce(OTHER, 1))

        async def work() -> None:
            async with world.log() as log, log.producer(transactional_id=TXN) as producer:
                consumer = log.consumer(OTHER, group="g", auto_commit=False)
                await consumer.poll(10)
                txn = await producer.transaction().begin()
                late = asyncio.create_task(txn.send_offsets(consumer))
                await asyncio.sleep(0)
                await txn.abort()

                async with producer.transaction():
                    with pytest.raises(InvalidTransaction):
                        await late
                assert await consumer.committed((OTHER, 0)) is None

        world.run(work())


@pytest.mark.slow
def test_a_task_that_has_not_started_at_the_abort_does_not_join_the_next_transaction() -> None:
    with TransactionWorld() as world:

        async def work() -> None:
            async with world.log() as log, log.producer(transactional_id=TXN) as producer:
                txn = await producer.transaction().begin()
                late = asyncio.create_task(producer.send(OTHER, b"aborted"))
                await txn.abort()
                async with producer.transaction():
                    with pytest.raises(InvalidTransaction):
                        await late

        world.run(work())
        assert world.read(OTHER) == []


@pytest.mark.slow
@pytest.mark.parametrize("trouble", ["fails", "is cancelled", "takes too long"])
def test_a_commit_fails_if_a_call_that_it_waits_for_does_not_succeed(trouble: str) -> None:
    with TransactionWorld() as world:

        async def hang(*arguments) -> None:
            await asyncio.Event().wait()

        async def work() -> None:
            async with world.log() as log, log.producer(transactional_id=TXN, max_block_ms=5000) as producer:
                txn = await producer.transaction().begin()
                await txn.send(TOPIC, b"debit")
                if trouble != "fails":
                    producer._core.load_topic = hang
                late = asyncio.create_task(txn.send("missing", b"credit"))
                await asyncio.sleep(0)
                if trouble == "is cancelled":
                    world.loop.call_later(1, late.cancel)

                began = world.loop.time()
                reason = {"fails": "UnknownTopic", "is cancelled": "Cancelled"}.get(trouble, "max_block_ms")
                with pytest.raises(TransactionAborted, match=reason):
                    await txn.commit()
                assert (world.loop.time() - began == pytest.approx(5)) == (trouble == "takes too long")

                async with producer.transaction() as txn:
                    await txn.send(TOPIC, b"next")
                late.cancel()
                await asyncio.gather(late, return_exceptions=True)

        world.run(work())
        assert world.read() == [b"next"]


@pytest.mark.slow
def test_a_call_that_begins_while_the_commit_waits_is_rejected() -> None:
    with TransactionWorld() as world:

        async def work() -> None:
            async with world.log() as log, log.producer(transactional_id=TXN) as producer:
                txn = await producer.transaction().begin()
                early = asyncio.create_task(txn.send(OTHER, b"early"))
                commit = asyncio.create_task(txn.commit())
                await asyncio.sleep(0)
                for sender in txn, producer:
                    with pytest.raises(InvalidTransaction, match=r"is committing.*continues without it"):
                        await sender.send(TOPIC, b"too late")
                    with pytest.raises(InvalidTransaction, match="is committing"):
                        await sender.send_batch(TOPIC, [b"too late"])
                await asyncio.gather(early, commit)

        world.run(work())
        assert world.read(OTHER) == [b"early"]
        assert world.read() == []


@pytest.mark.slow
@pytest.mark.parametrize("method", ["send", "send_batch"])
def test_a_send_from_outside_joins_the_transaction_that_is_open_after_its_lookup(method: str) -> None:
    with TransactionWorld() as world:

        async def work() -> None:
            async with world.log() as log, log.producer(transactional_id=TXN) as producer:
                send = getattr(producer, method)
                argument = b"early" if method == "send" else [b"early"]
                early = asyncio.create_task(send(OTHER, argument))
                await asyncio.sleep(0)
                async with producer.transaction():
                    await early
                for topic in OTHER, TOPIC:
                    with pytest.raises(InvalidTransaction, match="has no transaction open"):
                        await send(topic, argument)

        world.run(work())
        assert world.read(OTHER) == [b"early"]


@pytest.mark.slow
def test_an_error_that_the_program_has_caught_does_not_prevent_the_commit() -> None:
    with TransactionWorld() as world:

        async def work() -> None:
            async with world.log() as log, log.producer(transactional_id=TXN) as producer:
                txn = await producer.transaction().begin()
                with pytest.raises(SerializationError):
                    await txn.send(TOPIC, {"price": float("nan")})
                with pytest.raises(UnknownTopic):
                    await txn.send("missing", b"")
                with pytest.raises(InvalidRecord):
                    await txn.send_batch(TOPIC, [b"a"], keys=[])
                await txn.send(TOPIC, b"valid")
                await txn.commit()

        world.run(work())
        assert world.read() == [b"valid"]


@pytest.mark.slow
@pytest.mark.parametrize("pause_s", [0, 2])
def test_a_commit_fails_if_a_topic_was_deleted_with_its_records(pause_s: float) -> None:
    with TransactionWorld() as world:

        async def work() -> None:
            async with world.log() as log, log.producer(transactional_id=TXN) as producer:
                txn = await producer.transaction().begin()
                await (await txn.send(OTHER, b"debit"))
                await (await txn.send(TOPIC, b"credit"))
                await log.delete_topic(OTHER)
                await log.create_topic(OTHER)
                await asyncio.sleep(pause_s)
                with pytest.raises(TransactionAborted, match="deleted"):
                    await txn.commit()

        world.run(work())
        assert world.read() == []


# -- threads and callbacks -----------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(brokers=1, config={"internal_partitions": 1}) as started:
        yield started


class Pause:
    """Holds a call at a point that the test chooses, until the test lets it continue."""

    def __init__(self) -> None:
        self.reached = threading.Event()
        self.released = threading.Event()

    def __call__(self, value=None):
        self.reached.set()
        assert self.released.wait(PATIENCE_S)
        return value

    def serialize(self, value: bytes) -> bytes:
        return self(value) if value == b"late" else value

    def rows(self) -> Iterator[bytes]:
        yield from [bytes(40 << 10)] * 3  # Two fill a chunk, which is buffered before the pause.
        yield self(b"last")

    def delay_lookup(self, core, topic: str) -> None:
        load_topic = core.load_topic

        async def load_slowly(name, *arguments, **options) -> None:
            if name == topic:
                await asyncio.to_thread(self)
            await load_topic(name, *arguments, **options)

        core.load_topic = load_slowly


def start_call(kind: str, pause: Pause, pool, producer, txn, topic: str) -> int:
    """Start a call that runs into the pause, and return how many records it writes."""
    match kind:
        case "send in its serializer":
            pool.submit(txn.send, topic, b"late")
        case "send of the producer in its serializer":
            pool.submit(producer.send, topic, b"late")
        case "send in its lookup":
            pause.delay_lookup(producer._core, topic)
            pool.submit(txn.send, topic, b"x")
        case "send_batch in its generator":
            pool.submit(txn.send_batch, topic, pause.rows())
            return 4
        case "send of a callback":
            pause.delay_lookup(producer._core, topic)
            producer._io.call_soon(txn.send, topic, b"x")
        case "send_batch of a callback":
            pause.delay_lookup(producer._core, topic)
            producer._io.call_soon(txn.send_batch, topic, [b"x"])
    return 1


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["abort", "commit"])
@pytest.mark.parametrize(
    "kind",
    [
        "send in its serializer",
        "send of the producer in its serializer",
        "send in its lookup",
        "send_batch in its generator",
        "send of a callback",
        "send_batch of a callback",
    ],
)
def test_a_call_of_another_thread_shares_the_fate_of_its_transaction(cluster, kind: str, ending: str) -> None:
    log = cluster.log
    topic = f"{kind} {ending}".replace(" ", "-")
    log.create_topic(topic)
    pause = Pause()
    producer = log.producer(transactional_id=topic, value_serializer=pause.serialize, **SMALL_BUFFER)

    with producer, ThreadPoolExecutor(2) as pool:
        txn = producer.transaction().begin()
        count = start_call(kind, pause, pool, producer, txn, topic)
        assert pause.reached.wait(PATIENCE_S)
        if ending == "abort":
            txn.abort()
            count = 0
        else:
            commit = pool.submit(txn.commit)
            wait_until(lambda: producer._manager.state is State.COMMITTING)
            pause.released.set()
            commit.result(PATIENCE_S)

        with producer.transaction():
            pause.released.set()
            pool.shutdown()
            producer.flush(PATIENCE_S)

    with log.consumer(topic) as consumer:
        assert len(list(consumer.records(until="end"))) == count


@pytest.mark.slow
@pytest.mark.parametrize(("ending", "offset"), [("abort", None), ("commit", 1)])
def test_send_offsets_of_another_thread_shares_the_fate_of_its_transaction(cluster, ending, offset) -> None:
    log = cluster.log
    topic = f"offsets-{ending}"
    log.create_topic(topic)
    with log.producer() as producer:
        producer.send(topic, b"")
    pause = Pause()
    consumer = log.consumer(topic, group=topic, auto_commit=False)

    with consumer, log.producer(transactional_id=topic) as producer, ThreadPoolExecutor(2) as pool:
        assert consumer.poll(PATIENCE_S)
        positions = consumer._positions_for_commit
        consumer._positions_for_commit = lambda: pause(positions())
        txn = producer.transaction().begin()
        late = pool.submit(txn.send_offsets, consumer)
        assert pause.reached.wait(PATIENCE_S)
        if ending == "abort":
            txn.abort()
        else:
            commit = pool.submit(txn.commit)
            wait_until(lambda: producer._manager.state is State.COMMITTING)
            pause.released.set()
            commit.result(PATIENCE_S)

        with producer.transaction():
            pause.released.set()
            assert isinstance(late.exception(PATIENCE_S), InvalidTransaction) == (ending == "abort")
        assert consumer.committed((topic, 0)) == offset


@pytest.mark.slow
@pytest.mark.parametrize(("topic", "error"), [("missing", "UnknownTopic"), ("present", "ZeroDivisionError")])
def test_a_batch_of_a_callback_that_cannot_be_buffered_fails_the_transaction(cluster, topic, error) -> None:
    cluster.log.create_topic("present", exist_ok=True)
    with cluster.log.producer(transactional_id="callback") as producer:
        txn = producer.transaction().begin()
        producer._io.call_soon(txn.send_batch, topic, (b"%d" % (1 // number) for number in (1, 0)))
        with pytest.raises(TransactionAborted, match=error):
            txn.commit()
        with producer.transaction():
            producer.flush()  # The failure belongs to the earlier transaction.


@pytest.mark.slow
def test_ctrl_c_aborts_a_commit_that_is_waiting_for_a_call(cluster) -> None:
    log = cluster.log
    log.create_topic("ctrl-c")
    pause = Pause()

    with log.producer(transactional_id="ctrl-c", **SMALL_BUFFER) as producer, ThreadPoolExecutor(2) as pool:

        def press_ctrl_c() -> None:
            wait_until(lambda: producer._manager.state is State.COMMITTING)
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

        txn = producer.transaction().begin()
        late = pool.submit(txn.send_batch, "ctrl-c", pause.rows())
        assert pause.reached.wait(PATIENCE_S)
        previous = signal.signal(signal.SIGINT, signal.default_int_handler)
        pool.submit(press_ctrl_c)
        try:
            with pytest.raises(KeyboardInterrupt):
                txn.commit()
        finally:
            signal.signal(signal.SIGINT, previous)
            pause.released.set()
        txn.abort()
        late.exception(PATIENCE_S)

    with log.consumer("ctrl-c") as consumer:
        assert list(consumer.records(until="end")) == []


@pytest.mark.slow
def test_a_commit_does_not_wait_for_the_call_that_it_has_interrupted(cluster) -> None:
    """A signal handler commits in this way. The serializer stands for the point at which the signal comes."""
    log = cluster.log
    log.create_topic("interrupted")

    def serialize(value: bytes) -> bytes:
        if value == b"interrupted":
            txn.commit()
        return value

    with log.producer(transactional_id="interrupted", value_serializer=serialize) as producer:
        txn = producer.transaction().begin()
        txn.send("interrupted", b"before")
        with pytest.raises(InvalidTransaction):
            txn.send("interrupted", b"interrupted")

    with log.consumer("interrupted") as consumer:
        assert [record.value for record in consumer.records(until="end")] == [b"before"]
