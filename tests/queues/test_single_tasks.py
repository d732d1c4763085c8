"""Tests the admin operations on individual tasks: listing, describing, retrying and removing them."""

import asyncio

import pytest

from raftlog.errors import ConfigError, TaskCancelled, UnknownQueue, UnknownTask
from tests.queues.queue_world import TOPIC, QueueWorld


@pytest.mark.slow
def test_tasks_are_listed_and_described_in_each_state():
    async def use(log):
        async with log.queue(TOPIC, retries=1) as queue:
            ids = {}
            for name in ("done", "failed", "paused", "running"):
                ids[name] = await queue.put(name.encode(), headers=[("by", b"me")])
                (task,) = await queue.take(timeout=30)
                if name == "running":
                    task.progress(0.5, "half")
                else:
                    {"done": task.done, "failed": task.fail, "paused": task.retry}[name](
                        {"done": b"result", "failed": "no disk", "paused": 600}[name]
                    )
                await queue.flush()
            ids["delayed"] = await queue.put(b"delayed", delay=3600, id="mine")
            await asyncio.sleep(2)
            seen = {name: await log.describe_task(TOPIC, each) for name, each in ids.items()}
            assert all((each.id, each.value) == (ids[name], name.encode()) for name, each in seen.items())
            assert (seen["done"].state, seen["done"].result) == ("done", b"result")
            assert seen["done"].headers == (("by", b"me"),)
            assert (seen["failed"].state, seen["failed"].failed, seen["failed"].letter) == (
                "failed",
                1,
                "0:0",
            )
            assert seen["failed"].reason.endswith("no disk")
            assert (seen["paused"].state, seen["paused"].failed) == ("delayed", 1)
            assert 590_000 < seen["paused"].due_ms - world.loop.wall_ms() < 600_000
            assert (seen["running"].state, seen["running"].progress, seen["running"].note) == (
                "running",
                0.5,
                "half",
            )

            async def listed(**options):
                return [each.id for each in await log.tasks(TOPIC, **options)]

            assert await listed() == [ids["paused"], ids["running"], "mine"]
            assert await listed(state="delayed") == [ids["paused"], "mine"]
            assert await listed(limit=1, after=ids["paused"]) == [ids["running"]]
            assert await listed(after="mine") == []
            task.done()

    with QueueWorld(1) as world:
        world.use(use)


@pytest.mark.slow
def test_tasks_show_as_delayed_before_any_worker_connects_even_in_new_partitions():
    async def use(log):
        async with log.queue(TOPIC) as queue:
            first = await queue.put(b"later", delay=60)
        await log.add_partitions(TOPIC, 1, allow_key_reorder=True)
        async with log.producer() as producer:
            await producer.send(TOPIC, b"now", partition=1)
        later, now = await log.tasks(TOPIC)
        assert [(each.state, each.value) for each in (later, now)] == [
            ("delayed", b"later"),
            ("waiting", b"now"),
        ]
        assert await log.tasks(TOPIC, after=first) == [await log.describe_task(TOPIC, now.id)] == [now]
        assert await log.remove_task(TOPIC, now.id)
        assert await log.tasks(TOPIC) == [later]

    with QueueWorld(3) as world:
        world.use(use)


@pytest.mark.quick_cases("none")
@pytest.mark.parametrize("results", ["keep", "none"])
def test_a_failed_task_is_retried_once_or_removed(results):
    async def use(log):
        async with log.queue(TOPIC, results=results) as queue:
            for name in ("one", "two"):
                await queue.put(name.encode(), id=name)
                (await queue.take(timeout=30))[0].fail("no disk")
                await queue.flush()
            assert [each.task for each in await log.dead_letters(TOPIC)] == ["one", "two"]
            assert (await log.describe_task(TOPIC, "one")).state == "failed"
            assert [await log.remove_task(TOPIC, "two") for _ in range(2)] == [True, False]
            new_id = await log.retry_task(TOPIC, "one")
            (task,) = await queue.take(timeout=30)
            assert (task.id, task.value, task.attempt) == (new_id, b"one", 1)
            task.done()
            assert await log.dead_letters(TOPIC) == []
            if results == "keep":
                with pytest.raises(UnknownTask, match="already retried"):
                    await log.retry_task(TOPIC, "one")
            else:
                assert f"{TOPIC}.results" not in await log.topics()

    with QueueWorld(1) as world:
        world.use(use)


def test_unfinished_task_is_cancelled_before_it_is_retried():
    async def use(log):
        async with log.queue(TOPIC) as queue:
            task_id = await queue.put(b"a", key=b"k", delay=3600)
            with pytest.raises(ConfigError, match="it is delayed"):
                await log.retry_task(TOPIC, task_id)
            assert [await log.remove_task(TOPIC, task_id) for _ in range(2)] == [True, False]
            with pytest.raises(TaskCancelled):
                await queue.result(task_id)
            new_id = await log.retry_task(TOPIC, task_id)
            (task,) = await queue.take(timeout=5)
            assert (task.id, task.key, task.value) == (new_id, b"k", b"a")
            task.done()

    with QueueWorld(1) as world:
        world.use(use)


def test_missing_task_or_queue_is_rejected_and_not_created():
    async def use(log):
        async with log.queue(TOPIC) as queue:
            task_id = await queue.put(b"a")
        with pytest.raises(UnknownQueue):
            await log.describe_task(TOPIC, task_id, "typo")
        with pytest.raises(ConfigError, match="dead letters"):
            await log.tasks(TOPIC, state="failed")
        time_ms = task_id.split("-")[2]
        for wrong in ("typo", f"0-9-{time_ms}", f"5-0-{time_ms}", "0-0-1000000000000"):
            with pytest.raises(UnknownTask):
                await log.remove_task(TOPIC, wrong)
        assert [each.group for each in await log.describe_queues()] == ["workers"]
        assert await log.topics() == [TOPIC]

    with QueueWorld(1) as world:
        world.use(use)
