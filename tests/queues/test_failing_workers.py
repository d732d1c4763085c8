"""Tests in virtual time that ``raftlog health`` reports a queue's worker whose calls all fail."""

from __future__ import annotations

import asyncio

import pytest

from raftlog import RetryLater
from raftlog.client.admin.health.queues import failing_workers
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
        return found_by(failing_workers, queues=self.use(lambda log: log.describe_queues()))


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
        assert (
            f"queue {TOPIC} of group workers has 1 worker whose calls have all failed for 1" in problem.what
        )
        assert ("retries=3" in problem.do) == ("retries" not in settings)

        world.error = None
        assert not world.problems_after(45)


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
        assert "retries=3" in problem.do

        world.kill("worker")
        world.start_worker("counting", retries=3)
        assert not world.problems_after(100)
        assert len(world.read(f"{TOPIC}.dead")) == 10


@pytest.mark.slow
def test_postponed_tasks_and_rare_bad_tasks_are_not_reported():
    with World(lambda: RetryLater(20), 1) as world:
        world.start_worker()
        assert not world.problems_after(100)

        world.error = KeyError
        world.put(b"next week", delay="7d")
        assert not world.problems_after(400)
        world.put(b"another bad task")
        assert not world.problems_after(30)


@pytest.mark.slow
def test_a_recovered_worker_is_not_reported_by_a_broker_that_it_no_longer_asks():
    with World(ConnectionRefusedError, 12, brokers=3) as world:
        world.start_worker(threads=1)
        assert world.problems_after(100)

        world.error = None
        for _ in range(10_000):
            if world.finished():
                break
            world.loop.run_for(0.005)
        world.call_s = 600
        assert not world.problems_after(75)
