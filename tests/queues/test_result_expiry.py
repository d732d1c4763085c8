"""Tests that a result expires a day after its task has ended, and is then never mistaken for None."""

import pytest

from raftlog.config import DAY_MS
from raftlog.errors import TaskFailed, UnknownTask
from raftlog.state.partition import PartitionState
from tests.client.idle_world import HOUR, IdleWorld


async def handle(task):
    if task.value == b"fail":
        task.fail("wrong")
    return b"value" if task.value == b"value" else None


@pytest.fixture
def world():
    """Provide a queue whose results topic has a result that will expire."""
    with IdleWorld() as made:
        made.topics("q")
        made.queue = made.call(lambda: made.log.queue("q"), "admin")
        made.run(made.queue.create())
        first = put(made, b"value")
        work_off(made)
        assert result(made, first) == b"value"
        yield made


def put(world, value, **options):
    return world.run(world.queue.put(value, **options))


def result(world, task_id):
    return world.run(world.queue.result(task_id, timeout=20))


def fresh_result(world, task_id):
    """Look up a result without the cache of earlier lookups."""

    async def look_up():
        async with world.log.queue("q") as queue:
            return await queue.result(task_id, timeout=20)

    return world.run(look_up())


def work_off(world, in_transaction=False):
    async def work():
        async with world.log.queue("q") as queue, world.log.producer(transactional_id="t") as producer:
            for task in await queue.take(10):
                task.result = await handle(task)
                if in_transaction:
                    async with producer.transaction() as txn:
                        await txn.finish(task)
                else:
                    task.done()
            await queue.flush()

    world.run(work())


def pass_hours(world, hours):
    world.pass_days(hours / 24, step=4 * HOUR)


@pytest.mark.slow
@pytest.mark.parametrize("in_transaction", [False, True])
@pytest.mark.parametrize("why", ["delay", "no worker", "retry"])
def test_none_is_returned_for_a_day_after_a_late_end(world, why, in_transaction):
    task_id = put(world, b"none", **({"delay": "2d"} if why == "delay" else {}))

    async def retry():
        async with world.log.queue("q") as queue:
            (await queue.take())[0].retry("2d")

    if why == "retry":
        world.run(retry())
    world.pass_days(3)
    work_off(world, in_transaction)
    pass_hours(world, 20)
    assert result(world, task_id) is None
    assert world.run(world.queue.inspect(task_id)).state == "done"
    pass_hours(world, 8)
    with pytest.raises(UnknownTask, match="expired"):
        result(world, task_id)


@pytest.mark.slow
def test_end_is_remembered_in_snapshots_and_after_a_restart(world):
    task_id = put(world, b"none")
    world.pass_days(3)
    work_off(world)
    broker = world.cluster.brokers[0]
    state = broker.replicas.partition(broker.metadata.image.topics["q"].topic_id, 0).machine
    assert PartitionState.restore(state.snapshot()).queues.periods() == state.queues.periods() != ()
    world.cluster.kill_broker(0)
    world.cluster.start_broker(0)
    pass_hours(world, 4)
    assert result(world, task_id) is None


@pytest.mark.slow
def test_late_failure_expires_and_does_not_become_none(world):
    task_id = put(world, b"fail")
    world.pass_days(3)
    work_off(world)
    pass_hours(world, 20)
    with pytest.raises(TaskFailed):
        fresh_result(world, task_id)
    world.pass_days(2)
    with pytest.raises(UnknownTask, match="expired"):
        fresh_result(world, task_id)
    world.run(world.log.alter_topic("q.results", config={"retention_ms": 30 * DAY_MS}))
    world.wait(30)
    with pytest.raises(UnknownTask, match="expired"):
        fresh_result(world, task_id)


@pytest.mark.slow
def test_longer_retention_also_keeps_none(world):
    world.run(world.log.alter_topic("q.results", config={"retention_ms": 4 * DAY_MS}))
    for _ in range(6):
        put(world, b"value")
        work_off(world)
        world.pass_days(1)
    put(world, b"value")
    work_off(world)
    pass_hours(world, 4)
    task_id = put(world, b"none")
    work_off(world)
    world.pass_days(3)
    assert fresh_result(world, task_id) is None


def test_caller_that_was_suspended_does_not_take_an_expired_failure_for_none(world):
    task_id = put(world, b"fail")

    async def wait():
        return await world.log_of("app").queue("q").result(task_id)

    waiting = world.start(wait())
    world.wait(5)
    with world.suspended():
        world.wait(5)  # the caller's fetch returns empty
        work_off(world)
        world.pass_days(3)
    world.wait(60)
    with pytest.raises((UnknownTask, TaskFailed)):
        waiting.result()


@pytest.mark.slow
def test_custom_id_lasts_as_long_as_the_result(world):
    put(world, b"value", id="prompt")
    work_off(world)
    put(world, b"value", id="late")
    pass_hours(world, 20)
    work_off(world)
    pass_hours(world, 20)
    assert fresh_result(world, "late") == b"value"
    with pytest.raises(UnknownTask):
        fresh_result(world, "prompt")
    pass_hours(world, 32)
    with pytest.raises(UnknownTask):
        world.run(world.queue.status("late"))
