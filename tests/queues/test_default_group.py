"""Tests that a caller that names no group gets no other group's outcomes, and creates no unused queue."""

import asyncio

import pytest

from raftlog.errors import ConfigError, TaskCancelled
from tests.queues.queue_world import TOPIC, QueueWorld, take_all


@pytest.fixture
def world():
    with QueueWorld(3, partitions=2) as world:
        yield world


async def finish_all(queue, result=None):
    tasks = await take_all(queue)
    for task in tasks:
        task.done(result)
    await queue.flush()
    return sorted(task.value for task in tasks)


async def partitions_by_group(log):
    return {each.group: len(each.partitions) for each in await log.describe_queues(TOPIC)}


@pytest.mark.slow
@pytest.mark.parametrize("first", ["caller", "worker"])
def test_a_caller_that_only_puts_leaves_no_second_queue(world, first):
    async def use(log):
        worker = log.queue(TOPIC, group="render")
        if first == "worker":
            await worker.take(timeout=0)
        await log.queue(TOPIC).put(b"x")
        assert [each.keeps for each in await log.describe_queues(TOPIC)] == [True]
        assert await finish_all(worker) == [b"x"]
        await log.add_partitions(TOPIC, 1, allow_key_reorder=True)
        await worker.take(timeout=15)
        await log.queue(TOPIC).put(b"y")
        return await partitions_by_group(log)

    assert world.use(use) == {"render": 3}


@pytest.mark.slow
def test_a_queue_that_was_named_or_used_stays_beside_another(world):
    async def use(log):
        await log.queue(TOPIC).put(b"x")
        await finish_all(log.queue(TOPIC))
        await log.queue(TOPIC, group="later").put(b"y")
        await finish_all(log.queue(TOPIC, group="scan"))
        return await partitions_by_group(log)

    assert world.use(use) == {"later": 2, "scan": 2, "workers": 2}


@pytest.mark.slow
def test_a_caller_uses_the_default_group_once_it_exists(world):
    async def use(log):
        caller, audit = log.queue(TOPIC), log.queue(TOPIC, group="audit")
        await caller.create()
        first = await caller.put(b"x")
        await finish_all(audit, b"audited")
        second = await caller.put(b"y")
        waiting = asyncio.create_task(caller.result(first))
        assert (await caller.inspect(first)).state == "waiting"
        assert await caller.size() == 2
        assert await caller.cancel(second)
        assert await finish_all(audit) == [b"y"]
        assert await finish_all(log.queue(TOPIC), b"made") == [b"x"]
        return await waiting

    assert world.use(use) == b"made"


@pytest.mark.quick_cases("worker")
@pytest.mark.parametrize("first", ["caller", "worker"])
def test_a_caller_must_name_the_only_group_that_has_had_workers(world, first):
    advice = r"log.queue\(.*, group='render'\)"

    async def use(log):
        caller, worker = log.queue(TOPIC), log.queue(TOPIC, group="render")
        if first == "worker":
            await worker.take(timeout=0)
        made = await caller.put(b"x")
        waiting = asyncio.create_task(caller.result(made, timeout=30))
        await asyncio.sleep(1)
        await finish_all(worker, b"made")
        with pytest.raises(ConfigError, match=advice):
            await waiting

        task_id = await caller.put(b"y")
        for call in (caller.size(), caller.inspect(task_id), caller.cancel(task_id)):
            with pytest.raises(ConfigError, match=advice):
                await call
        assert await log.queue(TOPIC, group="render").result(made) == b"made"
        return await finish_all(worker), await partitions_by_group(log)

    assert world.use(use) == ([b"y"], {"render": 2})


def test_a_caller_must_name_one_of_several_groups_to_get_an_outcome(world):
    async def use(log):
        for group in ("scan", "thumbs"):
            await log.queue(TOPIC, group=group).create()
        caller = log.queue(TOPIC)
        with pytest.raises(ConfigError, match=r"other groups \(scan, thumbs\)"):
            await caller.result(await caller.put(b"x"))

    world.use(use)


@pytest.mark.slow
def test_a_cancellation_outlasts_the_arrival_of_another_group(world):
    async def use(log):
        caller = log.queue(TOPIC)
        cancelled, _ = await caller.put_many([b"x", b"y"], keys=[b"ann"] * 2)
        assert await caller.cancel(cancelled)
        await finish_all(log.queue(TOPIC, group="audit"))
        with pytest.raises(TaskCancelled):
            await log.queue(TOPIC, group="workers").result(cancelled)
        return await finish_all(log.queue(TOPIC))

    assert world.use(use) == [b"y"]


@pytest.mark.quick_cases("nothing")
@pytest.mark.parametrize("before", ["nothing", "a cancellation", "a caller that names it"])
def test_an_unused_default_queue_does_not_make_a_caller_wait_forever(world, before):
    async def use(log):
        caller = log.queue(TOPIC, group="workers") if "names" in before else log.queue(TOPIC)
        first, second = await caller.put_many([b"x", b"y"], keys=[b"ann"] * 2)
        if before == "a cancellation":
            assert await caller.cancel(first)
        await finish_all(log.queue(TOPIC, group="render"), b"made")
        with pytest.raises(ConfigError, match="group='workers' to wait for the default group"):
            await log.queue(TOPIC).result(second, timeout=30)

        waiting = asyncio.create_task(log.queue(TOPIC, group="workers").result(second, timeout=30))
        await finish_all(log.queue(TOPIC), b"late")
        return await waiting

    assert world.use(use) == b"late"


@pytest.mark.slow
@pytest.mark.parametrize("first", ["caller", "audit"])
def test_an_established_default_group_gets_a_queue_in_added_partitions(world, first):
    async def use(log):
        async with log.queue(TOPIC) as worker:
            await worker.take(timeout=0)
        await log.queue(TOPIC, group="audit").create()
        await log.add_partitions(TOPIC, 2, allow_key_reorder=True)
        if first == "audit":
            await log.queue(TOPIC, group="audit").take(timeout=1)
        caller = log.queue(TOPIC)
        ids = await caller.put_many([b"x"] * 12, keys=[b"%d" % each for each in range(12)])
        await finish_all(log.queue(TOPIC, group="audit"))
        assert await partitions_by_group(log) == {"audit": 4, "workers": 4}
        return {(await caller.inspect(each)).state for each in ids}

    assert world.use(use) == {"waiting"}
