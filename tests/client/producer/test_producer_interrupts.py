"""Tests that interrupt a thread at any point while it uses a producer.

Each record must be sent once or not at all, and the producer must remain usable. By default a sample of the
points is tested. Set ``INTERRUPTS=all`` to test every one.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import pytest
from waiting import PATIENCE_S

from raftlog import Log
from raftlog.client.producer.sync_producer import Producer
from raftlog.errors import AlreadyCommitted, Closed
from raftlog.testing.local_cluster import LocalCluster
from tests.client.interrupts import Interrupted, Steps, steps_of
from tests.client.real_world import TOPIC, RealWorld

pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited:RuntimeWarning")
"""An interrupt can arrive before a coroutine has started, which makes Python warn that it was never
awaited.
"""


class Run:
    """Sends records through every API, and tracks what is known about each record."""

    def __init__(self, world: RealWorld, number: int) -> None:
        self.world = world
        self.number = number
        self.sent: set[bytes] = set()
        """The records that the producer has accepted."""
        self.producer = world.log.producer(linger_ms=1, compression="none")

    def value(self, name: str) -> bytes:
        return b"%d %s" % (self.number, name.encode())

    def send(self, name: str, **how: Any) -> Any:
        value = self.value(name)
        delivery = self.producer.send(TOPIC, value, **how)
        self.sent.add(value)
        return delivery

    def __call__(self) -> None:
        self.send("first")
        self.send("keyed", key=b"k", headers=[("a", b"b")])
        self.send("waited for", partition=0).result(PATIENCE_S)
        values = [self.value("in a batch"), self.value("behind it")]
        self.producer.send_batch(TOPIC, values)
        self.sent.update(values)
        self.send("last").add_done_callback(lambda _: None)
        self.producer.flush(PATIENCE_S)
        self.producer.close(PATIENCE_S)


@pytest.fixture
def world() -> Iterator[RealWorld]:
    made = RealWorld()
    made.do(made.cluster.create, TOPIC)
    yield made
    made.close()


@pytest.mark.slow
def test_exception_at_any_step_leaves_the_producer_usable(world: RealWorld) -> None:
    (partition,) = world.cluster.topics[TOPIC]
    Run(world, -1)()
    promised: set[bytes] = set()
    for number in steps_of(Run(world, 0), about=250):
        run = Run(world, number)
        with Steps(number) as steps, suppress(Interrupted):
            run()
        try:
            run.send("after it").result(PATIENCE_S)
        except Closed:
            assert "close" in steps.where or run.producer.closed, steps.where
        run.producer.close(PATIENCE_S)
        assert run.producer._core.accumulator.used == 0, steps.where
        promised |= run.sent
    found = Counter(partition.values())
    assert max(found.values()) == 1, "no record may be written twice"
    assert promised <= found.keys(), "every accepted record should be delivered"


@pytest.mark.slow
@pytest.mark.parametrize("call", ["send", "flush", "close"])
def test_signal_handler_can_use_the_producer_that_it_interrupted(world: RealWorld, call: str) -> None:
    (partition,) = world.cluster.topics[TOPIC]
    Run(world, -1)()
    promised: set[bytes] = set()
    for number in steps_of(Run(world, 0), about=80):
        run = Run(world, number)
        with Steps(number, handler(run, call)):
            try:
                run()
            except Closed:
                assert call == "close" or run.producer.closed
        run.producer.close(PATIENCE_S)
        promised |= run.sent
    found = Counter(partition.values())
    assert max(found.values()) == 1
    assert promised <= found.keys()


@pytest.mark.slow
def test_exception_at_any_step_keeps_a_transaction_atomic() -> None:
    """The producer can run the next transaction, and every committed record is in the log."""
    with LocalCluster(brokers=1) as cluster:
        log = cluster.log
        log.create_topic(TOPIC)
        committed: set[int] = set()

        def transact(producer: Producer, number: int, abort: bool = False) -> None:
            with suppress(ZeroDivisionError):
                with producer.transaction() as txn:
                    for part in range(2):
                        txn.send(TOPIC, b"%d %d" % (number, part))
                    if abort:
                        raise ZeroDivisionError
                committed.add(number)

        with log.producer(transactional_id="t") as producer:
            transact(producer, 0)
            for abort in (False, True):
                for step in steps_of(lambda: transact(producer, 0, abort), about=60):  # noqa: B023
                    number = 2 * step + abort
                    with Steps(step), suppress(Interrupted):
                        transact(producer, number, abort)
                    with suppress(AlreadyCommitted):
                        producer.transaction().begin().abort()
                    transact(producer, -number)
        with log.consumer(TOPIC) as consumer:
            found = Counter(tuple(map(int, record.value.split())) for record in consumer.records(until="end"))
    numbers = {number for number, _ in found if number}
    assert all(found[number, part] == 1 for number in numbers for part in range(2))
    assert committed - {0} <= numbers


@pytest.mark.slow
def test_signal_handler_can_use_a_log_whose_first_use_it_interrupted(world: RealWorld) -> None:
    """A thread that is interrupted during its first use of a Log can also use that Log again."""

    def use(log: Log) -> None:
        assert log.topics() == [TOPIC]
        log.close()

    for number in steps_of(lambda: use(Log(world.bootstrap)), about=60):
        log = Log(world.bootstrap)
        with Steps(number) as steps, suppress(Interrupted):
            use(log)
        if not log.closed:
            assert log.topics() == [TOPIC], steps.where
        log.close()

        log = Log(world.bootstrap)
        with Steps(number, lambda: use(log)), suppress(Closed):  # noqa: B023
            use(log)
        assert log.closed


def handler(run: Run, call: str) -> Callable[[], None]:
    """Return a signal handler that does what a program would do when told to stop."""

    def handle() -> None:
        try:
            if call == "send":
                run.send("from the handler").result(PATIENCE_S)
            elif call == "flush":
                run.producer.flush(PATIENCE_S)
            else:
                run.producer.close(PATIENCE_S)
        except Closed:
            assert run.producer.closed

    return handle
