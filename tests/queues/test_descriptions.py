"""Tests that a queue's description means what it says."""

import threading
from collections.abc import Iterator
from contextlib import suppress

import pytest
from waiting import PATIENCE_S, until

from raftlog.errors import RequestTimeout
from raftlog.queues import receiver
from raftlog.testing import LocalCluster
from tests.queues.queue_world import TOPIC, QueueWorld


@pytest.fixture
def world() -> Iterator[QueueWorld]:
    with QueueWorld(3) as world:
        yield world


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster() as cluster:
        yield cluster


@pytest.mark.slow
def test_a_task_that_is_fetched_but_not_started_is_waiting(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Make the worker fetch ahead and keep what it has fetched, as it does after quick tasks.
    monkeypatch.setattr(receiver.TaskReceiver, "chunk_size", property(lambda self: self.wanted))
    monkeypatch.setattr(receiver, "PREFETCH_S", PATIENCE_S)
    has_started = threading.Event()
    may_end = threading.Event()

    def run(task) -> None:
        if task.value == b"long":
            has_started.set()
            may_end.wait(PATIENCE_S)

    log = cluster.log
    log.create_topic(TOPIC)
    with log.queue(TOPIC) as queue:
        queue.put_many([b"quick"] * 1000)
        ids = queue.put_many([b"long"] + [b"quick"] * 5)
        worker = threading.Thread(target=lambda: queue.work(run, threads=1, until="end"))
        worker.start()
        try:
            assert has_started.wait(PATIENCE_S)
            until("the quick tasks have finished", lambda: log.describe_queue(TOPIC).size == 6)
            until("the worker has reported the start", lambda: log.describe_queue(TOPIC).running)
            described = cluster.log.describe_queue(TOPIC)
            assert (described.running, described.waiting) == (1, 5)
            assert [queue.status(task_id) for task_id in ids] == ["running"] + ["waiting"] * 5
        finally:
            may_end.set()
            worker.join()


def test_the_age_of_the_oldest_task_includes_the_time_before_a_restart(world: QueueWorld) -> None:
    world.put(b"old")
    world.loop.run_for(20)
    brokers = list(world.cluster.brokers)
    for broker_id in brokers:
        world.cluster.kill_broker(broker_id)
    world.loop.run_for(100)
    for broker_id in brokers:
        world.cluster.start_broker(broker_id)
    world.cluster.exchange_addresses()
    assert world.use(lambda log: log.describe_queue(TOPIC)).oldest_s == pytest.approx(125, abs=5)


@pytest.mark.parametrize("unfinished", [0, 2])
def test_a_new_leader_does_not_count_a_marker_as_a_task(world: QueueWorld, unfinished: int) -> None:
    async def fail_one(log) -> None:
        async with log.queue(TOPIC, retries=0) as queue:
            (task,) = await queue.take(timeout=10)
            with suppress(ValueError):
                async with task:
                    raise ValueError("becomes a dead letter, in a transaction")

    world.put(b"bad")
    world.use(fail_one)
    for _ in range(unfinished):
        world.put(b"waiting")
    world.loop.run_for(5)
    world.cluster.kill_broker(world.leader())
    assert world.use(lambda log: log.describe_queue(TOPIC)).size == unfinished


def test_a_new_leader_does_not_count_delayed_tasks_as_waiting(world: QueueWorld) -> None:
    async def postpone(log) -> None:
        async with log.queue(TOPIC) as queue:
            (task,) = await queue.take(timeout=10)
            task.retry(3600)

    async def states(log) -> tuple:
        described = await log.describe_queue(TOPIC)
        async with log.queue(TOPIC) as queue:
            return described.waiting, described.delayed, [await queue.status(each) for each in ids]

    ids = world.put(b"retried")
    world.use(postpone)
    ids += world.put(b"late", delay=3600) + world.put(b"due meanwhile", delay=1) + world.put(b"due")
    world.loop.run_for(5)
    world.cluster.kill_broker(world.leader())
    for _ in ("while the tasks are withheld", "afterwards"):
        assert world.use(states) == (2, 2, ["delayed", "delayed", "waiting", "waiting"])
        world.loop.run_for(5)


def test_the_size_of_a_queue_with_an_offline_partition_is_an_error() -> None:
    async def size(log) -> None:
        async with log.queue(TOPIC, group="workers") as queue:
            await queue.put(b"task")
            assert await queue.size() == 1
            world.cluster.kill_broker(lost)
            with pytest.raises(RequestTimeout, match="leader"):
                await queue.size()

    with QueueWorld(3, partitions=3, replication=1) as world:
        lost = world.leader(1)
        world.use(size)
