"""A batch that a machine resends after a long suspension is not stored twice, and hangs no transaction."""

import pytest

from raftlog.errors import DeliveryTimeout, TransactionAborted
from simulator.environment.sim_cluster import broker_name
from tests.client.idle_world import DAY, HOUR, IdleWorld


@pytest.fixture
def world():
    with IdleWorld() as made:
        made.topics("t")
        yield made


def suspend_in_flight(world, work):
    """Start the work, and suspend its machine for two days as soon as its batch has reached the leader."""
    task, broker = world.start(work), world.cluster.brokers[0]
    (replica,) = (each for each in broker.replicas if each.log.spec.topic == "t")
    world.loop.run_until(lambda: replica.staged.next_offset > 0, 30)
    with world.suspended():
        world.cluster.network.break_connections("app", broker_name(0))
        # The simulator has one monotonic clock, which the client must not see advance.
        for step_ms in (120_000, 2000 * DAY):
            for name in {"app", *world.loop.running()}:
                world.loop.adjust_clock(name, jump_ms=step_ms)
            for each in broker.replicas:
                each.node._node.log_time._time_ms += step_ms
            world.wait(12)
    assert not replica.machine.producers
    world.loop.run_until(task.done, 60)
    return task.exception()


def test_a_plain_batch_is_stored_once(world):
    producer = world.call(world.log_of("app").producer)

    async def send(value):
        await (await producer.send("t", value))

    error = suspend_in_flight(world, send(b"late"))
    assert isinstance(error, DeliveryTimeout)
    assert error.indeterminate
    world.run(send(b"next"), "app")
    assert world.values("t") == [b"late", b"next"]


async def transact(producer, value):
    async with producer.transaction() as txn:
        await txn.send("t", value)


def test_a_transaction_is_not_reopened(world):
    producer = world.call(lambda: world.log_of("app").producer(transactional_id="x"))
    assert isinstance(suspend_in_flight(world, transact(producer, b"late")), TransactionAborted)
    world.run(transact(producer, b"next"), "app")
    assert world.values("t") == [b"next"]


def test_flush_ignores_a_renewal_that_has_met_an_outage(world):
    producer = world.call(lambda: world.log_of("app").producer(transactional_id="x"))
    world.run(transact(producer, b"before"), "app")
    world.cluster.kill_broker(0)
    for _ in range(2):
        world.loop.leap(HOUR)
        world.wait(20)
    world.cluster.start_all()
    world.run(producer.flush(), "app")
    world.run(transact(producer, b"after"), "app")
    assert world.values("t") == [b"before", b"after"]
