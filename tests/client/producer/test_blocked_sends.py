"""A blocking call ends even if the I/O thread is blocked, or belongs to the parent of a forked process."""

import gc
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from waiting import PATIENCE_S, until

from raftlog.client.cluster import io_thread
from raftlog.client.producer import sync_producer
from raftlog.client.producer.waiting_sends import Withdrawal
from raftlog.errors import BufferFull
from raftlog.testing import LocalCluster
from tests.client.interrupts import Interrupted, Steps, steps_of
from tests.client.real_world import run_python

LARGE = bytes(40_000)
SETTINGS = {"buffer_bytes": 65_536, "batch_bytes": 32_768, "compression": "none", "max_block_ms": 50}
SENDS = {
    "send": lambda producer, topic, value: producer.send(topic, value),
    "send_batch": lambda producer, topic, value: producer.send_batch(topic, [value]),
}


@pytest.fixture(scope="module")
def log():
    with LocalCluster(config={"internal_partitions": 1}) as cluster:
        yield cluster.log


@pytest.fixture
def topic(log, request, monkeypatch):
    monkeypatch.setattr(sync_producer, "BLOCKED_GRACE_S", 0.01)
    name = "".join(filter(str.isalnum, request.node.name))
    log.create_topic(name)
    return name


@pytest.fixture
def late_cancellation(monkeypatch):
    """Let the I/O thread try to buffer a record before it notices that the caller has given up."""
    monkeypatch.setattr(io_thread._Call, "cancel", lambda call: None)


@contextmanager
def blocked_io_thread(producer) -> Iterator[threading.Event]:
    """Block the I/O thread, as a callback that waits for a lock would. Yield the event that ends this."""
    is_blocked = threading.Event()
    may_continue = threading.Event()
    producer._io.call_soon(lambda: (is_blocked.set(), may_continue.wait(PATIENCE_S)))
    assert is_blocked.wait(PATIENCE_S)
    try:
        yield may_continue
    finally:
        may_continue.set()


def patient_send(producer, topic, value):
    """Send a record, however slow the machine is."""
    producer._io.call(producer._core.load_topic(topic, PATIENCE_S))
    producer.send(topic, value).result()


def values_of(log, topic):
    with log.consumer(topic) as consumer:
        return [record.value[:5] for record in consumer.records(until="end")]


@pytest.mark.parametrize("waits_for", ["room", "topic"])
@pytest.mark.parametrize("how", SENDS)
@pytest.mark.usefixtures("late_cancellation")
def test_a_send_gives_up_and_its_record_is_never_sent(log, topic, how, waits_for):
    expected = []
    with log.producer(**SETTINGS) as producer:
        if waits_for == "room":
            patient_send(producer, topic, b"first")
            expected = [b"first", b"fills"]

        with blocked_io_thread(producer):
            if waits_for == "room":
                producer.send(topic, b"fills" + LARGE)
            with pytest.raises(BufferFull, match="I/O thread is blocked") as caught:
                SENDS[how](producer, topic, b"never" + LARGE)
            assert not caught.value.indeterminate

        producer.flush()
        patient_send(producer, topic, b"later")
    assert values_of(log, topic) == [*expected, b"later"]


@pytest.mark.parametrize("how", SENDS)
@pytest.mark.usefixtures("late_cancellation")
def test_a_send_that_the_io_thread_claims_first_returns_its_delivery(log, topic, how, monkeypatch):
    """The I/O thread buffers the record between the caller's timeout and its withdrawal."""
    withdraw = Withdrawal.withdraw
    with log.producer(**SETTINGS) as producer:
        patient_send(producer, topic, b"first")

        def withdraw_late(withdrawal):
            # The I/O thread's first attempt finds room, so that the test does not depend on its speed.
            producer._core.accumulator.buffer_bytes *= 2
            may_continue.set()
            until("the record is written", lambda: b"wins!" in values_of(log, topic))
            withdraw(withdrawal)

        monkeypatch.setattr(Withdrawal, "withdraw", withdraw_late)
        with blocked_io_thread(producer) as may_continue:
            producer.send(topic, b"fills" + LARGE)
            SENDS[how](producer, topic, b"wins!" + LARGE).result(PATIENCE_S)
    assert values_of(log, topic) == [b"first", b"fills", b"wins!"]


FORKING_PROGRAM = """
import asyncio, os, sys, warnings
from raftlog import aio
from raftlog.errors import UseAfterFork
from raftlog.testing import LocalCluster
warnings.simplefilter("ignore")
client, action = sys.argv[1:]

def in_child():
    pid = os.fork()
    if pid:
        print("child:", os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
    elif action == "exit":
        sys.exit(3)
    return pid == 0

async def with_asyncio(bootstrap):
    async with aio.Log(bootstrap) as log:
        producer = log.producer(transactional_id="parent")
        try:
            async with producer.transaction() as txn:
                await (await txn.send("orders", "before"))
                if not in_child():
                    await txn.send("orders", "after")
        except (UseAfterFork, SystemExit) as error:
            os._exit(getattr(error, "code", 4))

with LocalCluster() as cluster:
    log = cluster.log
    log.create_topic("orders")
    try:
        if client == "asyncio":
            asyncio.run(with_asyncio(cluster.bootstrap))
        else:
            txn = log.once("id") if client == "once" else log.producer(transactional_id="p").transaction()
            with txn:
                txn.send("orders", "before").result()
                if not in_child():
                    txn.send("orders", "after")
    except (UseAfterFork, SystemExit) as error:
        os._exit(getattr(error, "code", 4))
    print([record.value for record in log.consumer("orders").records(until="end")])
"""


@pytest.mark.slow
@pytest.mark.parametrize(("action", "code"), [("commit", 4), ("exit", 3)])
@pytest.mark.parametrize("client", ["blocking", "once", "asyncio"])
def test_a_forked_child_leaves_the_parents_transaction_alone(client, action, code):
    ended = run_python(FORKING_PROGRAM, client, action)
    assert ended.stdout.splitlines() == [f"child: {code}", "[b'before', b'after']"], ended.stderr
    assert ("UseAfterFork" in ended.stderr) == (action == "exit")


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited:RuntimeWarning")
def test_an_interrupted_constructor_leaves_no_member_behind(log, topic):
    errors = []  # As in a notebook, the tracebacks keep the half-built consumers alive.
    for step in steps_of(lambda: log.consumer(topic, group="counted").close(), about=10_000):
        try:
            with Steps(step):
                consumer = log.consumer(topic, group=topic)
        except Interrupted as error:
            errors.append(error)
        else:
            consumer.close()
            break

    with log.consumer(topic, group=topic) as consumer:
        until("only one member is left", lambda: len(log.describe_group(topic).members) == 1)
        until("it has the partition", lambda: consumer.poll(0.1) == [] and consumer.assignment() != [])
    assert len(errors) > 10
    errors.clear()
    gc.collect()  # The coroutines that never started must warn in this test, which ignores that.
