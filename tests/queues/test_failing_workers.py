"""Tests in virtual time that ``raftlog health`` names a queue's task that keeps failing."""

import asyncio

import pytest

from raftlog.client.admin.health.queues import failing_tasks
from tests.client.admin.health_kit import found_by
from tests.queues.queue_world import TOPIC, QueueWorld


class World(QueueWorld):
    """A queue whose workers raise ``error`` until that is None."""

    def __init__(self, error, count, brokers=1):
        super().__init__(brokers, partitions=brokers)
        self.loop.on_step = None
        self.error, self.call_s = error, 0.01
        self.put(*[b"a"] * count)

    def start_worker(self, node="worker", threads=8, **settings):
        async def call(_):
            await asyncio.sleep(self.call_s)
            if self.error is not None:
                raise self.error()

        async def run():
            async with self.log(node) as log, log.queue(TOPIC, **settings) as queue:
                await queue.work(call, threads)

        self.start(node, run())

    def problems_after(self, seconds):
        self.loop.run_for(seconds)
        return found_by(failing_tasks, queues=self.use(lambda log: log.describe_queues()))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "count", "settings"),
    [
        (KeyError, 10, {}),
        (ConnectionRefusedError, 10, {}),
        (ConnectionRefusedError, 1, {}),
        (KeyError, 10, {"retries": 100}),
    ],
    ids=["broken code", "outage", "quiet queue", "counted failures"],
)
def test_a_worker_is_reported_after_a_minute_until_a_call_succeeds(error, count, settings):
    with World(error, count) as world:
        world.put(b"next week", delay="7d")
        world.start_worker(**settings)
        assert not world.problems_after(55)
        (problem,) = world.problems_after(45)
        assert f"{TOPIC}[0] offset " in problem.what
        assert error.__name__ in problem.what
        assert f"pass dead_letter_on={error.__name__}" in problem.do

        world.error = None
        assert not world.problems_after(75)


def test_a_worker_reports_its_failures_to_the_broker():
    with World(ConnectionRefusedError, 1) as world:
        world.start_worker()
        world.loop.run_for(4)
        (queue,) = world.use(lambda log: log.describe_queues())
        assert list(queue.failing_s) == list(queue.workers)


@pytest.mark.slow
def test_the_advice_ends_the_problem():
    with World(ConnectionRefusedError, 10) as world:
        world.start_worker()
        (problem,) = world.problems_after(100)
        assert "dead_letter_on=ConnectionRefusedError" in problem.do

        world.kill("worker")
        world.start_worker("skipping", dead_letter_on=ConnectionRefusedError)
        assert not world.problems_after(100)
        assert len(world.read(f"{TOPIC}.dead")) == 10


@pytest.mark.slow
def test_a_schedule_that_a_failing_task_blocks_is_named():
    with World(KeyError, 0) as world:
        world.use(lambda log: log.set_schedule(TOPIC, "report", every="10s"))
        world.start_worker(order="key")
        _, blocked = world.problems_after(100)
        assert "schedule report is blocked" in blocked.what
        assert "dead_letter_on=KeyError" in blocked.do


@pytest.mark.slow
def test_a_recovered_worker_is_not_reported_by_a_broker_that_it_no_longer_asks():
    with World(ConnectionRefusedError, 12, brokers=3) as world:
        world.start_worker(threads=1)
        assert "all calls of" in world.problems_after(100)[0].what

        world.error = None
        for _ in range(10_000):
            if world.finished():
                break
            world.loop.run_for(0.005)
        world.call_s = 600
        assert not any("all calls of" in problem.what for problem in world.problems_after(75))
