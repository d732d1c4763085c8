"""Tests for the blocking clients on real sockets, and for the guarantees about threads, processes and
imports.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import os
import pickle
import socket
import sys
import threading
import time
from annotationlib import Format
from collections.abc import Callable, Iterator
from math import inf
from typing import Any

import msgspec
import pytest
from ray import cloudpickle
from waiting import PATIENCE_S

import raftlog
from raftlog import aio
from raftlog.api import log as log_module
from raftlog.client.consumer.sync_consumer import Consumer
from raftlog.client.producer.delivery import Delivery
from raftlog.client.producer.sync_producer import Producer, Transaction
from raftlog.client.runs.sync_run import Run
from raftlog.errors import (
    AuthenticationFailed,
    BufferFull,
    Closed,
    ConcurrentUse,
    ConnectionLost,
    CorruptBatch,
    DeliveryFailed,
    NotPicklable,
    NotRunning,
    RaftlogError,
    RequestTimeout,
    TiedToProcess,
    UnknownTopic,
    UseAfterFork,
)
from raftlog.queues.sync_queue import Queue
from tests.client.fake_cluster import Answer, FakeBroker, ignore, lose_answer, refuse
from tests.client.fake_partition import FakePartition
from tests.client.real_world import TOPIC, RealWorld, run_python, wait_until


@pytest.fixture
def world() -> Iterator[RealWorld]:
    made = RealWorld()
    yield made
    made.close()


# -- producing and consuming ---------------------------------------------------------------------------------


def test_a_topic_can_be_created_written_and_read(world: RealWorld) -> None:
    log = world.log
    log.create_topic(TOPIC, partitions=2)
    assert log.topics() == [TOPIC]
    with log.producer(linger_ms=0) as producer:
        meta = producer.send(TOPIC, b"first", key=b"k").result(PATIENCE_S)
        assert (meta.topic, meta.offset) == (TOPIC, 0)
        ranges = producer.send_batch(TOPIC, [b"%d" % n for n in range(100)]).result(PATIENCE_S)
        assert sum(each.count for each in ranges) == 100
    with log.consumer(TOPIC) as consumer:
        assert len(list(consumer.records(until="end"))) == 101
        assert consumer.lag() == {(TOPIC, 0): 0, (TOPIC, 1): 0}
        consumer.seek((TOPIC, meta.partition), 0)
        assert consumer.poll(timeout=PATIENCE_S, max_records=1)[0].value == b"first"
        consumer.seek_to_end()
        assert consumer.poll(timeout=0.05) == []


def test_many_threads_share_a_producer(world: RealWorld) -> None:
    (partition,) = world.do(world.cluster.create, TOPIC)
    deliveries: dict[int, list[Delivery]] = {}

    with world.log.producer(linger_ms=1, batch_bytes=4096) as producer:

        def work(number: int) -> None:
            deliveries[number] = [producer.send(TOPIC, b"%d/%04d" % (number, n)) for n in range(300)]

        threads = [threading.Thread(target=work, args=(number,)) for number in range(6)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        placed = {n: [d.result(PATIENCE_S).offset for d in row] for n, row in deliveries.items()}
    values = partition.values()
    for number, offsets in placed.items():
        assert offsets == sorted(offsets), "each thread's records should be in the order it sent them"
        assert [values[offset] for offset in offsets] == [b"%d/%04d" % (number, n) for n in range(300)]
    assert len(values) == 1800


def test_a_wait_can_time_out_and_be_repeated(world: RealWorld) -> None:
    world.do(world.cluster.create, TOPIC)
    world.cluster.every_fault = ignore
    with world.log.producer(linger_ms=0, request_timeout_ms=700) as producer:
        delivery = producer.send(TOPIC, b"v")
        with pytest.raises(TimeoutError, match=r"in flight .* orders\[0\]") as caught:
            delivery.result(timeout=0.05)
        assert isinstance(caught.value, RequestTimeout)
        assert not delivery.done()
        batch = producer.send_batch(TOPIC, [b"w"])
        with pytest.raises(RequestTimeout):
            batch.result(timeout=0.05)
        world.cluster.every_fault = None
        assert delivery.result(PATIENCE_S).offset == 0
        assert batch.result(PATIENCE_S)[0].base_offset == 1
        assert delivery.exception() is None


def test_a_timeout_may_be_infinite(world: RealWorld) -> None:
    world.do(world.cluster.create, TOPIC)
    with world.log.producer() as producer:
        assert producer.send(TOPIC, b"v").result(timeout=inf).offset == 0
        assert producer.send(TOPIC, b"v").exception(timeout=inf) is None
        assert producer.send_batch(TOPIC, [b"v"]).result(timeout=inf)[0].base_offset == 2
        producer.send(TOPIC, b"v")
        producer.flush(timeout=inf)


def test_empty_batch_completes_immediately(world: RealWorld) -> None:
    world.do(world.cluster.create, TOPIC)
    heard: list[Any] = []
    with world.log.producer() as producer:
        delivery = producer.send_batch(TOPIC, [])
        delivery.add_done_callback(heard.append)
    assert heard == [delivery]


def test_lost_response_is_invisible_to_the_caller(world: RealWorld) -> None:
    (partition,) = world.do(world.cluster.create, TOPIC)
    world.cluster.faults.extend([None, lose_answer])
    with world.log.producer(linger_ms=0) as producer:
        offsets = [producer.send(TOPIC, b"%d" % n).result(PATIENCE_S).offset for n in range(4)]
    assert offsets == [0, 1, 2, 3]
    assert partition.values() == [b"0", b"1", b"2", b"3"]


def test_a_full_buffer_blocks_the_sender_until_there_is_room(world: RealWorld) -> None:
    log = world.log
    log.create_topic(TOPIC)  # cache the topic, so that the producer only waits for buffer space
    world.cluster.every_fault = ignore
    settings: dict[str, Any] = {"buffer_bytes": 64 * 1024, "linger_ms": 0, "request_timeout_ms": 500}
    with log.producer(max_block_ms=100, **settings) as producer:
        with pytest.raises(BufferFull):
            send_for_ever(producer)
        with pytest.raises(BufferFull):
            producer.send_batch(TOPIC, [b"x" * 30_000] * 9)
        world.cluster.every_fault = None
        wait_until(lambda: producer._core.accumulator.used < 30_000)
        producer.send(TOPIC, b"x").result(PATIENCE_S)


def send_for_ever(producer: Producer) -> None:
    while True:
        producer.send(TOPIC, b"x" * 1000)


def test_with_block_raises_delivery_failures_without_masking_another_error(
    world: RealWorld, caplog: pytest.LogCaptureFixture
) -> None:
    world.do(world.cluster.create, TOPIC)
    world.cluster.every_fault = refuse(CorruptBatch("bad luck"))
    with pytest.raises(DeliveryFailed, match="bad luck"), world.log.producer() as producer:
        producer.send(TOPIC, b"v")
    with pytest.raises(ZeroDivisionError):
        send_and_fail(world.log)
    assert "bad luck" in caplog.text
    producer.close()
    with pytest.raises(Closed):
        producer.send(TOPIC, b"v")


def send_and_fail(log: raftlog.Log) -> None:
    with log.producer() as producer:
        producer.send(TOPIC, b"v")
        raise ZeroDivisionError


def test_awaiting_a_delivery_on_the_users_own_loop(world: RealWorld) -> None:
    world.do(world.cluster.create, TOPIC)
    with world.log.producer() as producer:

        async def work() -> int:
            deliveries = [producer.send(TOPIC, b"%d" % n) for n in range(10)]
            return sum([(await delivery).offset for delivery in deliveries])

        assert asyncio.run(work()) == sum(range(10))


def test_callbacks_run_on_the_io_thread_and_cannot_block_on_it(world: RealWorld) -> None:
    world.do(world.cluster.create, TOPIC)
    heard: list[Any] = []
    done = threading.Event()
    # The record waits for the flush. If it were acknowledged first, its callback would run on this thread.
    with world.log.producer(linger_ms=60_000) as producer:

        def callback(delivery: Delivery) -> None:
            heard.append(delivery.result().offset)
            heard.append(threading.current_thread().name)
            producer.send(TOPIC, b"from a callback").add_done_callback(lambda _: done.set())
            try:
                producer.send(TOPIC, b"next").result()
            except RuntimeError as error:
                heard.append(str(error))

        producer.send(TOPIC, b"v").add_done_callback(callback)
        producer.flush()
        producer.flush()  # This sends the callback's records.
        assert done.wait(PATIENCE_S)
    assert heard[:2] == [0, "raftlog-io"]
    assert "await it" in heard[2]


def test_callback_can_reuse_its_records_buffer_space_and_never_blocks(world: RealWorld) -> None:
    world.do(world.cluster.create, TOPIC)
    value = bytes(40_000)
    outcomes: list[type[Exception] | None] = []
    took: list[float] = []
    done = threading.Event()
    settings: dict[str, Any] = {"buffer_bytes": 64 * 1024, "compression": "none"}
    producer = world.log.producer(linger_ms=0, **settings)

    def callback(_: Delivery) -> None:
        calls = [lambda: producer.send(TOPIC, value)] * 2
        for call in (*calls, lambda: producer.send_batch(TOPIC, [value]), producer.close):
            began = time.monotonic()
            try:
                call()
            except (BufferFull, RuntimeError) as error:
                outcomes.append(type(error))
            else:
                outcomes.append(None)
            took.append(time.monotonic() - began)
        done.set()

    producer.send(TOPIC, b"loads the topic").result(PATIENCE_S)
    # This thread could add the callback after the acknowledgement, and would then run it itself.
    producer._io.call_soon(lambda: producer.send(TOPIC, value).add_done_callback(callback))
    assert done.wait(PATIENCE_S)
    assert outcomes == [None, BufferFull, BufferFull, RuntimeError]
    assert max(took) < 30, "a callback must not block the I/O thread for max_block_ms (a minute)"


def test_a_poll_is_woken_by_a_record_and_by_close_from_another_thread(world: RealWorld) -> None:
    world.do(world.cluster.create, TOPIC)
    consumer = world.log.consumer(TOPIC)
    outcomes: list[Any] = []

    def work() -> None:
        outcomes.append([record.value for record in consumer.poll(timeout=PATIENCE_S)])
        try:
            consumer.poll(timeout=PATIENCE_S)
        except Closed as error:
            outcomes.append(error)

    thread = threading.Thread(target=work)
    thread.start()
    with world.log.producer(linger_ms=0) as producer:
        producer.send(TOPIC, b"v").result(PATIENCE_S)
    wait_until(lambda: len(outcomes) == 1)
    wait_until(lambda: consumer._use.user is not None)
    with pytest.raises(ConcurrentUse):
        consumer.poll(timeout=0)
    with pytest.raises(ConcurrentUse):
        next(iter(consumer))
    consumer.close()
    thread.join(PATIENCE_S)
    assert not thread.is_alive()
    assert outcomes[0] == [b"v"]
    assert isinstance(outcomes[1], Closed)
    consumer.close()


def test_an_iteration_ends_when_another_thread_closes(world: RealWorld) -> None:
    world.do(world.cluster.create, TOPIC)
    consumer = world.log.consumer(TOPIC)
    got: list[Any] = []
    thread = threading.Thread(target=lambda: got.append(list(consumer)))
    thread.start()
    wait_until(lambda: consumer._use.user is not None)
    consumer.close()
    thread.join(PATIENCE_S)
    assert got == [[]]


def test_asyncio_api_works_over_real_sockets(world: RealWorld) -> None:
    async def work() -> list[bytes]:
        async with aio.Log(world.bootstrap) as log:
            await log.create_topic(TOPIC)
            async with log.producer() as producer:
                deliveries = [await producer.send(TOPIC, b"%d" % n) for n in range(20)]
                assert [(await delivery).offset for delivery in deliveries] == list(range(20))
            async with log.consumer(TOPIC) as consumer:
                return [record.value async for record in consumer.records(until="end")]

    assert asyncio.run(work()) == [b"%d" % n for n in range(20)]


# -- error reporting -----------------------------------------------------------------------------------------


def test_a_wrong_secret_is_refused_at_once(world: RealWorld, caplog: pytest.LogCaptureFixture) -> None:
    with (
        raftlog.Log(msgspec.structs.replace(world.bootstrap, secret=b"guess")) as log,
        pytest.raises(AuthenticationFailed),
    ):
        log.topics()
    assert world.log.topics() == []


def test_unreachable_cluster_is_reported_within_max_block(world: RealWorld) -> None:
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))  # the port is taken, and refuses connections
        nowhere = msgspec.structs.replace(world.bootstrap, addresses=(silent.getsockname(),))
        with raftlog.Log(nowhere) as log, log.producer(max_block_ms=300) as producer:
            began = time.monotonic()
            with pytest.raises((ConnectionLost, RequestTimeout), match=f":{silent.getsockname()[1]}"):
                producer.send(TOPIC, b"v")
            assert time.monotonic() - began < 30, (
                "send should give up long before the default max_block_ms of a minute"
            )


def test_unknown_topic_fails_quickly_and_works_once_created(world: RealWorld) -> None:
    with world.log.producer() as producer:
        began = time.monotonic()
        with pytest.raises(UnknownTopic, match="create_topic"):
            producer.send("nosuch", b"v")
        assert time.monotonic() - began < 30, "send should fail long before max_block_ms (a minute)"
        world.log.create_topic("nosuch")
        assert producer.send("nosuch", b"v").result(PATIENCE_S).offset == 0


def test_object_ref_without_ray_raises(world: RealWorld) -> None:
    world.do(world.cluster.create, TOPIC)
    with world.log.producer() as producer:
        delivery = producer.send(TOPIC, b"v")
        if "ray" not in sys.modules:
            with pytest.raises(NotRunning, match="Ray"):
                delivery.ref  # noqa: B018


def test_closed_log_raises(world: RealWorld) -> None:
    log = raftlog.Log(world.bootstrap)
    producer = log.producer()
    log.close()
    log.close()
    for use in (log.topics, log.producer, lambda: producer.send(TOPIC, b"v"), producer.flush):
        with pytest.raises(Closed):
            use()


@pytest.mark.parametrize("own", [None, KeyError("mine")], ids=["nothing", "an error"])
def test_logs_with_block_raises_its_own_error_or_else_delivery_failures(
    world: RealWorld, own: Exception | None
) -> None:
    world.do(world.cluster.create, TOPIC)
    world.cluster.faults.append(refuse(CorruptBatch("bad luck")))

    def work() -> None:
        with raftlog.Log(world.bootstrap) as log:
            producer = log.producer(linger_ms=60_000)
            producer.send(TOPIC, b"v")
            if own is not None:
                raise own

    with pytest.raises(DeliveryFailed if own is None else KeyError):
        work()


def test_closing_the_log_flushes_every_producer_though_one_fails(world: RealWorld) -> None:
    (partition,) = world.do(world.cluster.create, TOPIC)
    world.cluster.faults.append(refuse(CorruptBatch("bad luck")))
    log = raftlog.Log(world.bootstrap)
    producers = [log.producer(linger_ms=60_000) for _ in range(3)]
    for producer in producers:
        producer.send(TOPIC, b"v")
    with pytest.raises(DeliveryFailed, match="bad luck"):
        log.close()
    assert partition.values() == [b"v"] * 2
    assert all(producer.closed for producer in producers)


# -- processes -----------------------------------------------------------------------------------------------


def test_a_log_can_be_pickled_and_handles_explain_what_to_pass_instead(world: RealWorld) -> None:
    world.do(world.cluster.create, TOPIC)
    copy = pickle.loads(pickle.dumps(world.log))
    assert copy.topics() == [TOPIC]
    copy.close()
    with world.log.producer() as producer, world.log.consumer(TOPIC) as consumer:
        delivery = producer.send(TOPIC, b"v")
        for handle in (producer, consumer, delivery, producer.send_batch(TOPIC, [b"v"])):
            with pytest.raises(NotPicklable, match=r"log\.|result"):
                pickle.dumps(handle)
            with pytest.raises(TiedToProcess, match=r"log\.|result") as raised:
                cloudpickle.dumps({"as an argument of a task": handle})
            assert not isinstance(raised.value, TypeError), "Ray would hide the message of a TypeError"
    again = pickle.loads(pickle.dumps(aio.Log(world.bootstrap)))
    assert again.cluster_id == world.bootstrap.cluster_id
    assert b"the secret" not in repr(world.bootstrap).encode(), (
        "the secret must not appear in the repr, which may be logged"
    )


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_after_a_fork_the_log_works_and_the_parents_handles_raise(world: RealWorld) -> None:
    world.do(world.cluster.create, TOPIC)
    producer = world.log.producer(linger_ms=0, request_timeout_ms=2000, compression="none")
    consumer = world.log.consumer(TOPIC)
    producer.send(TOPIC, b"parent").result(PATIENCE_S)
    reading, writing = os.pipe()

    def ignore_parent(
        broker: FakeBroker, partition: FakePartition, payload: memoryview, reply: Answer
    ) -> None:
        if b"under way" not in bytes(payload):
            broker.append_and_answer(partition, payload, reply)

    world.cluster.every_fault = ignore_parent
    under_way = producer.send(TOPIC, b"under way")
    child = os.fork()
    if child == 0:
        os.write(writing, b"|".join(in_child(world.log, producer, consumer, under_way)))
        os._exit(0)
    os.close(writing)
    told = os.read(reading, 10_000).split(b"|")
    os.close(reading)
    os.waitpid(child, 0)
    assert told == [b"UseAfterFork"] * 3 + [b"offset 1", b"parent child"]
    world.cluster.every_fault = None
    assert under_way.result(PATIENCE_S).offset == 2
    assert producer.send(TOPIC, b"parent again").result(PATIENCE_S).offset == 3
    producer.close()
    consumer.close()


def in_child(log: raftlog.Log, producer: Producer, consumer: Consumer, under_way: Delivery) -> list[bytes]:
    told: list[bytes] = []
    uses: list[Callable[[], Any]] = [
        lambda: producer.send(TOPIC, b"v"),
        lambda: consumer.poll(0),
        under_way.result,
    ]
    for use in uses:
        try:
            use()
        except UseAfterFork as error:
            told.append(type(error).__name__.encode())
    try:
        with log.producer(linger_ms=0) as own:
            told.append(b"offset %d" % own.send(TOPIC, b"child").result(PATIENCE_S).offset)
        with log.consumer(TOPIC) as reader:
            told.append(b" ".join(record.value for record in reader.records(until="end")))
    except RaftlogError as error:
        told.append(repr(error).encode())
    return told


@pytest.mark.slow
def test_a_producer_dropped_with_records_in_it_warns(world: RealWorld) -> None:
    world.do(world.cluster.create, TOPIC)
    world.cluster.every_fault = ignore

    def drop() -> None:
        world.log.producer(request_timeout_ms=500).send(TOPIC, b"v")
        gc.collect()

    with pytest.warns(ResourceWarning, match="not acknowledged"):
        drop()
    world.cluster.every_fault = None
    world.log.producer()  # a producer without records is dropped without a warning
    gc.collect()


EXITS = """
import logging, sys
logging.basicConfig(level=logging.WARNING)
import msgspec, raftlog
from raftlog.client.cluster.cluster_client import Bootstrap
bootstrap = msgspec.json.decode(sys.argv[1], type=Bootstrap)
producer = raftlog.Log(bootstrap).producer(linger_ms=60_000)
for number in range(10):
    producer.send("orders", b"%d" % number)
"""


@pytest.mark.slow
def test_what_is_buffered_at_exit_is_flushed(world: RealWorld) -> None:
    (partition,) = world.do(world.cluster.create, TOPIC)
    ended = run_python(EXITS, msgspec.json.encode(world.bootstrap).decode())
    assert (ended.returncode, ended.stderr) == (0, "")
    assert partition.values() == [b"%d" % n for n in range(10)]


def test_handle_reprs_show_their_topics(world: RealWorld) -> None:
    world.do(world.cluster.create, TOPIC, 9)
    log = world.log
    with log.producer() as producer, log.consumer(TOPIC) as consumer:
        assert repr(producer) == "<raftlog.Producer>"
        producer.send(TOPIC, b"")
        assert repr(producer) == "<raftlog.Producer to orders>"
        assert repr(consumer) == "<raftlog.Consumer of orders>"
    assert repr(consumer) == "<raftlog.Consumer of orders (closed)>"
    with log.consumer(assign=[(TOPIC, each) for each in range(7)]) as assigned:
        assert "orders[4] and 2 more" in repr(assigned)


def test_importing_raftlog_imports_no_heavy_modules() -> None:
    program = """
import sys, raftlog
heavy = {"ray", "pandas", "pyarrow", "aiokafka", "numpy", "uvloop", "pydantic"} & set(sys.modules)
assert not heavy, heavy
assert "start" in dir(raftlog)
import raftlog.aio, raftlog.api.log
heavy = {"ray", "pandas", "pyarrow"} & set(sys.modules)
assert not heavy, heavy
for name in raftlog.__all__:
    getattr(raftlog, name)
heavy = {"ray", "pandas", "pyarrow"} & set(sys.modules)
assert not heavy, heavy
"""
    ended = run_python(program)
    assert ended.returncode == 0, ended.stderr
    with pytest.raises(AttributeError, match="nosuch"):
        raftlog.nosuch  # noqa: B018


# -- the blocking and asyncio APIs match ---------------------------------------------------------------------


def surface(cls: type) -> dict[str, Any]:
    """Return the public names of a class, with the parameters of its methods."""
    found: dict[str, Any] = {}
    for name, member in inspect.getmembers(cls):
        if name.startswith("_"):
            continue
        if isinstance(member, property):
            found[name] = "property"
        elif callable(member):
            found[name] = [
                (each.name, each.kind, each.default, each.annotation)
                for each in inspect.signature(member, annotation_format=Format.STRING).parameters.values()
            ]
    return found


ASKING_PROPERTIES = {"kafka_servers"}
"""Properties of the blocking API that send a request. A property cannot be awaited, so they are methods in
the asyncio API.
"""


@pytest.mark.parametrize(
    ("blocking", "asynchronous"),
    [
        (log_module.Log, aio.Log),
        (Producer, aio.Producer),
        (Transaction, aio.Transaction),
        (Consumer, aio.Consumer),
        (Queue, aio.Queue),
        (Run, aio.Run),
    ],
)
def test_blocking_and_asyncio_classes_have_the_same_methods(blocking: type, asynchronous: type) -> None:
    offered, awaited = surface(blocking), surface(asynchronous)
    for name in ASKING_PROPERTIES & offered.keys():
        assert offered[name] == "property"
        offered[name] = awaited[name]
    assert offered == awaited


@pytest.mark.parametrize("name", ["start", "connect", "shutdown"])
def test_raftlog_and_raftlog_aio_export_the_same_names(name: str) -> None:
    parameters = [
        inspect.signature(getattr(module, name), annotation_format=Format.STRING).parameters
        for module in (raftlog, aio)
    ]
    assert [str(each) for each in parameters[0].values()] == [str(each) for each in parameters[1].values()]


def test_only_blocking_methods_are_coroutines_in_the_asyncio_api() -> None:
    """Methods that block in the blocking API are awaited in the asyncio API. Creating handles and reading
    properties is never awaited.
    """
    plain = {
        "once",
        "producer",
        "consumer",
        "records",
        "closed",
        "name",
        "cluster_id",
        "bootstrap",
        "transaction",
        "table",
        "state",
        "queue",
    }
    plain |= {"process", "transport", "run", "finished"}
    plain |= {"stop", "is_stopped", "stale"}
    for cls in (aio.Log, aio.Producer, aio.Transaction, aio.Consumer, aio.Queue, aio.Run):
        for name in surface(cls):
            assert inspect.iscoroutinefunction(getattr(cls, name)) == (name not in plain), (cls, name)
