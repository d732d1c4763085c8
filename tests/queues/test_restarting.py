"""Tests workers that end and start again: ``until="end"``, edited code, and cancelled attempts."""

import asyncio
import itertools
from contextlib import suppress

import pytest

from raftlog import RetryLater
from raftlog.config import QueueConfig
from raftlog.errors import ConfigError, ProcessingFailed
from tests.queues.queue_world import TOPIC, QueueWorld


def simulated(use, brokers=1, seconds=600.0):
    async def run():
        async with world.log("user") as log:
            await use(log)

    with QueueWorld(brokers) as world:
        world.run(run(), "user", seconds)


async def echo(task):
    return task.value


def test_until_end_waits_for_retries_but_not_for_delayed_or_newer_tasks(caplog):
    async def use(log):
        async def shaky(task):
            await queue.put(b"newer", delay=3600)
            if task.attempt < 3:
                raise ValueError("not yet")
            return task.value

        async with log.queue(TOPIC) as queue:
            await queue.put(b"later", delay=3600)
            task_id = await queue.put(b"a")
            assert await queue.work(shaky, until="end") == 0
            assert await queue.result(task_id, 0) == b"a"
            assert "leaves 4 unfinished tasks" in caplog.text
            await queue.put(b"b")
            (task,) = await queue.take(timeout=5)
            task.done()

    simulated(use)


@pytest.mark.slow
def test_until_end_returns_although_tasks_keep_arriving_or_wait_behind_a_delayed_one():
    async def use(log):
        async def breed(task):
            await asyncio.sleep(0.05)
            await queue.put_many([b"child"] * 2)

        async with log.queue(TOPIC, order="key") as queue:
            await queue.put(b"later", key=b"k", delay=3600)
            behind, free = await queue.put(b"behind", key=b"k"), await queue.put(b"free", key=b"other")
            await queue.work(breed, until="end")
            assert [await queue.status(each) == "finished" for each in (behind, free)] == [False, True]

    simulated(use)


@pytest.mark.slow
def test_until_end_waits_for_a_task_that_another_worker_holds_and_through_an_outage():
    async def use():
        async with world.log("user") as log, log.queue(TOPIC) as other, log.queue(TOPIC) as queue:
            await other.put(b"a")
            (task,) = await other.take(timeout=30)
            working = asyncio.ensure_future(queue.work(echo, until="end"))
            await asyncio.sleep(20)
            assert not working.done()
            task.release(30)
            await other.flush()
            await working
            assert await queue.result(task.id, 0) == b"a"

    with QueueWorld(1) as world:
        broker, using = world.leader(), world.start("user", use())
        world.run(asyncio.sleep(25))
        world.cluster.kill_broker(broker)
        world.run(asyncio.sleep(200), seconds=300)
        assert not using.done()
        world.cluster.start_broker(broker)
        world.until(using.done, 90)
        using.result()


@pytest.mark.slow
@pytest.mark.parametrize(("is_delay_requested", "least_s"), [(False, 10), (True, 180)])
def test_until_end_raises_for_code_that_has_never_worked_and_the_corrected_code_does_all(
    is_delay_requested, least_s
):
    async def broken(task):
        raise RetryLater(2) if is_delay_requested else KeyError("typo")

    async def use(log):
        clock = asyncio.get_running_loop().time
        async with log.queue(TOPIC) as queue:
            ids, began = await queue.put_many([b"a"] * 30), clock()
            with pytest.raises(ProcessingFailed, match="RetryLater" if is_delay_requested else "KeyError"):
                await queue.work(broken, until="end")
            assert least_s <= clock() - began < least_s + 10
            await queue.work(echo, until="end")
            assert [await queue.result(each, 0) for each in ids] == [b"a"] * 30

    simulated(use)


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{"dead_letter_on": KeyError}, {"retries": 3}], ids=["named", "retries"])
def test_until_end_gets_past_tasks_that_really_are_bad(settings):
    async def picky(task):
        await asyncio.sleep({b"slow": 60}[task.value])

    async def use(log):
        async with log.queue(TOPIC, **settings) as queue:
            await queue.put_many([b"slow"] * ("dead_letter_on" in settings) + [b"bad"] * 8)
            await queue.work(picky, until="end")
        assert len(await log.dead_letters(TOPIC)) == 8

    simulated(use)


def test_until_end_does_not_stop_another_call_on_the_same_handle():
    async def refused_at_first(task):
        if task.value == b"b" and next(calls) < 5:
            raise ConnectionRefusedError
        return task.value

    async def use(log):
        async with log.queue(TOPIC) as queue:
            background = asyncio.ensure_future(queue.work(refused_at_first))
            await queue.put(b"a")
            await queue.work(refused_at_first, until="end")
            assert await queue.result(await queue.put(b"b"), 100) == b"b"
            queue.stop()
            await background

    calls = itertools.count()
    simulated(use)


def test_a_handle_works_again_after_a_cancellation_but_not_after_stop(caplog):
    async def use(log):
        async with log.queue(TOPIC) as queue:
            with suppress(TimeoutError):
                await asyncio.wait_for(queue.work(echo), 1)
            await queue.put(b"a")
            await queue.work(echo, until="end")
            assert await queue.size() == 0
            queue.stop()
            await queue.put(b"b")
            await queue.work(echo, until="end")
            assert await queue.size() == 1
            assert "stopped for good" in caplog.text

    simulated(use)


@pytest.mark.quick_cases("True")
@pytest.mark.parametrize("is_same_handle", [True, False])
def test_edited_code_replaces_the_earlier_workers_of_only_that_queue(is_same_handle, caplog):
    async def edited(task):
        return b"new"

    async def use(log):
        await log.create_topic("other", partitions=1)
        first = log.queue(TOPIC)
        queues = first, log.queue(TOPIC), log.queue("other"), first if is_same_handle else log.queue(TOPIC)
        workers = []
        for queue, fn in zip(queues, (echo, echo, edited, edited), strict=True):
            assert "other code" not in caplog.text
            workers.append(asyncio.ensure_future(queue.work(fn)))
            await asyncio.sleep(1)
        for old in workers[:2]:
            with pytest.raises(ProcessingFailed, match="started again with other code"):
                await old
        assert {await first.result(each) for each in await first.put_many([b"x"] * 5)} == {b"new"}
        await log.stop_processors("workers", queue=TOPIC)
        assert [each.done() for each in workers[2:]] == [False, True]
        await log.stop_processors("workers")
        assert await asyncio.gather(*workers[2:]) == [0, 0]

    simulated(use)


@pytest.mark.slow
def test_a_timeout_around_a_task_uses_up_its_attempts():
    attempts = []

    async def use(log):
        async with log.queue(TOPIC, retries=2) as queue:
            ids = await queue.put_many([b"hangs", *[b"good"] * 20])
            while tasks := await queue.take(1, timeout=20):
                with suppress(TimeoutError):
                    async with asyncio.timeout(0.2), tasks[0] as task:
                        if task.value == b"hangs":
                            attempts.append(task.attempt)
                            await asyncio.Event().wait()
            assert attempts == [1, 2, 3]
            assert [(await queue.inspect(each)).state for each in ids] == ["failed", *["done"] * 20]
        (letter,) = await log.dead_letters(TOPIC)
        assert (letter.attempts, "timeout around" in letter.reason) == (3, True)

    simulated(use)


def test_a_shutdown_that_cancels_a_task_costs_no_attempt():
    async def loop(queue):
        async for task in queue:
            async with task:
                await asyncio.Event().wait()

    async def use(log):
        async with log.queue(TOPIC, retries=0) as queue:
            task_id = await queue.put(b"a")
            with suppress(TimeoutError):
                await asyncio.wait_for(asyncio.gather(loop(queue), loop(queue)), 2)
        async with log.queue(TOPIC) as queue:
            assert await queue.describe(task_id) == ("waiting", 0)

    simulated(use)


def test_rates_and_until_are_checked():
    assert [QueueConfig(rate_limit=each).rate_limit for each in ("30/m", "1.5/s", "36/h")] == [0.5, 1.5, 0.01]
    for wrong in ("10/x", "/m", "0/m", "-1/s", "1/m/m"):
        with pytest.raises(ConfigError, match="key_rate_limit"):
            QueueConfig(key_rate_limit=wrong)

    async def use(log):
        with pytest.raises(ConfigError, match="until must be"):
            await log.queue(TOPIC).work(echo, until="idle")

    simulated(use)
