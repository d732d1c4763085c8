"""Tests that a worker does not hoard tasks. Tasks that it has not started go to other workers, both when it
is paused and when it feeds a pool.
"""

import asyncio
import random
from collections import Counter

import pytest

from raftlog.queues.open_tasks import BACKLOG_MIN
from tests.broker.broker_kit import batch
from tests.queues.queue_world import TOPIC, QueueWorld, work


@pytest.fixture
def world():
    with QueueWorld(3) as world:
        yield world


def fill(world, count):
    async def put():
        async with world.log("putter") as log, log.queue(TOPIC) as queue:
            await queue.put_many([b"%d" % each for each in range(count)])

    world.run(put(), "putter")


def start(world, name, done, **options):
    async def run():
        async with world.log(name) as log:
            await work(log, done, **options)

    return world.start(name, run())


def deliveries(world):
    return world.replica(world.leader()).queues["workers"]


def attempts(world):
    return world.replica(world.leader()).machine.queues.queue("workers").returned


@pytest.mark.quick_cases("0.001")
@pytest.mark.parametrize("seconds", [0.006, 0.001])
def test_a_paused_worker_keeps_only_its_started_tasks(world, seconds):
    fill(world, 300)
    done = []
    start(world, "ann", done, seconds=seconds)
    world.until(lambda: len(done) >= 60 and deliveries(world).held > 0.06 / seconds)
    world.loop.pause("ann")
    ahead = deliveries(world).held
    start(world, "bob", done)
    world.loop.run_for(4)
    assert 300 - len(done) <= max(0.01 / seconds, 1) < ahead / 4, (
        "a paused worker should keep at most 10 ms worth of tasks"
    )
    world.loop.resume("ann")
    world.until(world.is_over)
    assert Counter(Counter(done).values()) == {1: 300}
    assert not attempts(world)


@pytest.mark.slow
def test_a_worker_that_is_paused_while_it_waits_keeps_nothing(world):
    ann, bob = [], []
    start(world, "ann", ann)
    world.loop.run_for(1)
    world.loop.pause("ann")
    world.put(b"only")
    assert deliveries(world).held == 1
    start(world, "bob", bob, seconds=10)
    world.loop.run_for(5)
    world.loop.resume("ann")
    world.until(world.is_over)
    assert (ann, bob) == ([], [b"only"])


@pytest.mark.slow
def test_resumed_worker_continues_with_tasks_that_no_other_worker_took(world):
    done = []
    start(world, "ann", done, seconds=10)
    world.loop.run_for(1)
    world.loop.pause("ann")
    world.put(b"only")
    world.loop.run_for(5)
    assert deliveries(world).held == 0
    world.loop.resume("ann")
    world.loop.run_for(0.5)
    start(world, "bob", done)
    world.until(world.is_over)
    world.loop.run_for(15)
    assert done == [b"only"]


@pytest.mark.slow
def test_paused_brokers_do_not_revoke_a_started_task(world):
    done, leader = [], f"broker-{world.leader()}"
    start(world, "ann", done, seconds=20)
    world.loop.run_for(1)
    start(world, "bob", done, seconds=20)
    world.loop.run_for(1)
    world.start("putter", put_one(world))
    world.until(lambda: deliveries(world).held == 1)
    for number in range(3):
        world.loop.pause(f"broker-{number}")
    world.loop.run_for(4)
    for name in sorted((f"broker-{number}" for number in range(3)), key=leader.__ne__):
        world.loop.resume(name)
    world.loop.run_for(45)
    assert done == [b"only"]


async def put_one(world):
    async with world.log("putter") as log, log.queue(TOPIC) as queue:
        await queue.put(b"only")


@pytest.mark.slow
def test_prefetched_tasks_of_a_killed_worker_do_not_lose_an_attempt(world):
    fill(world, 300)
    done = []
    start(world, "ann", done, seconds=0.006)
    world.until(lambda: len(done) >= 60 and deliveries(world).held > 12)
    world.kill("ann")
    world.loop.run_for(2)
    assert 1 <= len(attempts(world)) <= 6, (
        "only the running task and those finished in the last 20 ms should use up an attempt"
    )


def start_pool(world, size, seconds):
    done = []

    async def handle(places, task):
        async with places, task:
            await asyncio.sleep(seconds)
            done.append(task.value)

    async def run():
        places = asyncio.Semaphore(size)
        async with world.log("pool") as log, log.queue(TOPIC) as queue, asyncio.TaskGroup() as group:
            async for task in queue:
                group.create_task(handle(places, task))

    world.start("pool", run())
    return done


@pytest.mark.quick_cases(4)
@pytest.mark.parametrize("size", [4, 100])
def test_pool_holds_only_its_running_tasks_and_a_small_backlog(world, size):
    fill(world, 2_000)
    done = start_pool(world, size, 5.0)
    for _ in range(4):
        world.loop.run_for(4)
        # The upper bound allows for a doubled backlog. All running tasks end at the same instant, which
        # empties the backlog. If the worker checks the backlog right then, it doubles the backlog's limit.
        assert size <= deliveries(world).held <= 3 * size + 2 * BACKLOG_MIN
    assert len(done) == 3 * size, "no slot of the pool should have been idle"


@pytest.mark.slow
def test_a_pool_with_short_tasks_is_not_slowed_down(world):
    fill(world, 2_000)
    done = start_pool(world, 8, 0.002)
    world.until(lambda: len(done) == 2_000, 1.0)


@pytest.mark.quick_cases(5000)
@pytest.mark.parametrize("enters", [0, 1, 5_000])
def test_a_program_can_take_thousands_of_tasks_before_settling_them(world, enters):
    fill(world, 3_000)

    async def collect():
        tasks = []
        async with world.log("ann") as log, log.queue(TOPIC) as queue:
            async for task in queue:
                tasks.append(task.__enter__() if len(tasks) < enters else task)
                if len(tasks) == 3_000:
                    break
            for task in tasks:
                task.done()

    world.run(collect(), "ann", seconds=2.0)
    assert world.is_over()


def test_a_program_can_collect_tasks_while_another_task_runs_elsewhere(world):
    fill(world, 300)
    got = []

    async def hold(task):
        async with task:
            await asyncio.sleep(3_600)

    async def collect():
        async with world.log("ann") as log, log.queue(TOPIC) as queue, asyncio.TaskGroup() as group:
            async for task in queue:
                got.append(task if got else group.create_task(hold(task)))

    world.start("ann", collect())
    world.until(lambda: len(got) == 300, 10)


@pytest.mark.slow
def test_short_tasks_are_done_once_while_leaders_change(world):
    fill(world, 900)
    done = []
    for name in ("ann", "bob"):
        start(world, name, done, seconds=0.008)
    for number in range(1, 6):
        world.until(lambda number=number: len(done) >= 130 * number)
        world.hand_over((world.leader() + 1) % 3)
    world.until(world.is_over)
    assert Counter(Counter(done).values()) == {1: 900}


@pytest.mark.slow
def test_task_from_a_newly_elected_leader_is_done_once():
    with QueueWorld(3, partitions=3, latency=(0.0001, 0.0002)) as world:
        done = []
        for name in ("ann", "bob"):
            start(world, name, done, seconds=20)
        world.loop.run_for(2)
        world.hand_over((world.leader() + 1) % 3)
        world.loop.run_for(0.3)
        world.written(world.dial(world.leader()), batch(b"once"))
        world.loop.run_for(45)
        assert done == [b"once"]


@pytest.mark.slow
def test_task_that_is_slow_to_transfer_still_starts(world):
    done = []
    for name in ("ann", "bob"):
        start(world, name, done)
    world.loop.run_for(2)
    for name in ("ann", "bob"):
        world.cluster.network.read_slowly(name, 200_000)
    world.put(random.Random(1).randbytes(900_000))
    world.until(world.is_over, 60)
    assert len(done) == 1
