"""Tests ``queue.work`` of ``raftlog.aio`` in virtual time. The blocking version follows the same rules."""

import asyncio
import signal
from collections import Counter
from collections.abc import Iterator

import pytest

from raftlog.client.work.retry_later import RetryLater
from raftlog.errors import ConfigError, TaskFailed, UnknownTopic
from tests.queues.queue_world import TOPIC, QueueWorld


@pytest.fixture
def world() -> Iterator[QueueWorld]:
    with QueueWorld(3, partitions=2) as world:
        yield world


async def attempts_of(queue, count: int) -> dict[bytes, int]:
    """Take and finish ``count`` tasks, and return the attempt number of each by its value."""
    found = {}
    while len(found) < count:
        for task in await queue.take(count):
            found[task.value] = task.attempt
            task.done()
    return found


@pytest.mark.slow
@pytest.mark.parametrize("form", ["work", "with"])
def test_retry_later_postpones_a_task_without_counting_an_attempt(world: QueueWorld, form: str) -> None:
    times = []

    async def render(task):
        times.append(asyncio.get_running_loop().time())
        if len(times) < 3:
            raise RetryLater(7)
        return b"attempt %d" % task.attempt

    async def iterate(queue):
        async for task in queue:
            with task:
                task.result = await render(task)

    async def use(log):
        async with log.queue(TOPIC, retries=0) as queue:
            task_id = await queue.put(b"cat")
            working = asyncio.ensure_future(queue.work(render) if form == "work" else iterate(queue))
            result = await queue.result(task_id)
            queue.stop()
            await working
            return result

    assert world.use(use) == b"attempt 1"
    assert [round(each - times[0]) for each in times] == [0, 7, 14]


@pytest.mark.slow
def test_work_handles_results_failures_and_concurrency(world: QueueWorld) -> None:
    running, most = set(), 0

    async def render(task):
        nonlocal most
        running.add(task)
        most = max(most, len(running))
        await asyncio.sleep(1)
        running.remove(task)
        if task.value == b"exits":
            raise SystemExit
        if task.value == b"shaky" and task.attempt == 1:
            raise asyncio.CancelledError
        if task.value == b"refused":
            task.fail("no")
        return object() if task.value == b"odd" else task.value.upper()

    async def use() -> None:
        async with world.log("ann") as log, log.queue(TOPIC, retries=1) as queue:
            good = await queue.put_many([b"shaky", *[b"cat"] * 20])
            bad = await queue.put_many([b"exits", b"refused", b"odd"])
            working = asyncio.ensure_future(queue.work(render, threads=3))
            assert [await queue.result(each) for each in good] == [b"SHAKY", *[b"CAT"] * 20]
            for task_id, why in zip(bad, ["SystemExit", "no", "object"], strict=True):
                with pytest.raises(TaskFailed, match=why):
                    await queue.result(task_id)
            queue.stop()
            assert await working == 0

    world.run(use(), "ann")
    assert most == 3


@pytest.mark.slow
@pytest.mark.parametrize("how", ["stop", "SIGTERM", "SIGINT"])
def test_stopping_finishes_what_it_can_and_costs_no_attempt(world: QueueWorld, how: str) -> None:
    begun, cancelled = [], []

    async def render(task):
        begun.append(task.value)
        try:
            await asyncio.sleep(3600 if task.value == b"long" else 10)
        except asyncio.CancelledError:
            cancelled.append(task)
            raise
        if task.value == b"its child is killed":
            raise ChildProcessError
        return b"done"

    async def use() -> None:
        async with world.log("ann") as log, log.queue(TOPIC) as queue, log.queue(TOPIC) as other:
            short, *_ = await queue.put_many([b"short", b"long", b"its child is killed"])
            working = asyncio.ensure_future(queue.work(render, threads=3))
            await asyncio.sleep(2)
            await queue.put(b"waits")
            began = world.loop.time()
            queue.stop() if how == "stop" else signal.raise_signal(getattr(signal, how))
            assert await working == 1
            assert world.loop.time() - began == pytest.approx(25, abs=0.2)
            assert await queue.result(short) == b"done"
            assert await attempts_of(other, 3) == {b"long": 1, b"its child is killed": 1, b"waits": 1}

    # Install Python's default handler, because a shell's background job starts with SIGINT ignored.
    former = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        world.run(use(), "ann")
        assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    finally:
        signal.signal(signal.SIGINT, former)
    assert b"waits" not in begun
    assert [(task.value, task.is_lost) for task in cancelled] == [(b"long", True)]


def test_signal_handlers_are_restored_when_the_last_work_call_ends(world: QueueWorld) -> None:
    own = signal.getsignal(signal.SIGTERM)

    async def use() -> None:
        async with world.log("ann") as log:
            queues = [log.queue(TOPIC) for _ in range(3)]
            first, *others = [asyncio.ensure_future(queue.work(asyncio.sleep)) for queue in queues]
            await asyncio.sleep(1)
            await queues[0].close()
            assert await first == 0
            assert signal.getsignal(signal.SIGTERM) != own
            signal.raise_signal(signal.SIGTERM)
            assert await asyncio.gather(*others) == [0, 0]
            assert signal.getsignal(signal.SIGTERM) == own

    world.run(use(), "ann")


@pytest.mark.slow
def test_cancelling_a_task_or_the_work_call_interrupts_the_function(world: QueueWorld) -> None:
    begun = []

    async def render(task):
        begun.append(task.value)
        await asyncio.Event().wait()

    async def use() -> None:
        async with world.log("ann") as log, log.queue(TOPIC) as queue, log.queue(TOPIC) as other:
            first = await queue.put(b"first")
            working = asyncio.ensure_future(queue.work(render, threads=1))
            await asyncio.sleep(2)
            await queue.put(b"second")
            await other.cancel(first)
            await asyncio.sleep(2)
            assert begun == [b"first", b"second"]
            working.cancel()
            await asyncio.wait([working], timeout=0.5)
            assert working.cancelled()
            assert await attempts_of(other, 1) == {b"second": 1}

    world.run(use(), "ann")


@pytest.mark.slow
def test_a_task_that_kills_its_workers_does_not_fail_other_tasks(world: QueueWorld) -> None:
    others = [b"%d" % each for each in range(30)]
    world.put(b"deadly", *others)
    done, deaths = Counter(), []

    async def serve(name: str) -> None:
        async def render(task):
            await asyncio.sleep(1 if task.value == b"deadly" else 2)
            if task.value == b"deadly":
                deaths.append(name)
                await asyncio.Event().wait()
            done[task.value] += 1

        async with world.log(name) as log, log.queue(TOPIC, retries=3) as queue:
            await queue.work(render, threads=40)

    for number in range(4):
        name = f"worker-{number}"
        serving = world.start(name, serve(name))
        world.until(lambda name=name: name in deaths, 200)
        world.kill(name)
        serving.get_coro().close()
    last = world.start("last", serve("last"))
    world.until(world.is_over, 200)
    assert done == Counter(others)
    assert [letter.value for letter in world.read(f"{TOPIC}.dead")] == [b"deadly"]
    last.cancel()
    world.until(last.done)


def test_invalid_work_arguments_are_rejected(world: QueueWorld) -> None:
    def generator(task):
        yield task

    async def use() -> None:
        async with world.log("ann") as log:
            for arguments, why in [
                (("render",), "must be callable"),
                ((lambda: None,), "must take one argument"),
                ((generator,), "must not be a generator"),
                ((print, 0), "threads must be a positive integer, got 0"),
                ((print, 10**6), "threads must be at most 10000, got 1000000"),
                ((print, 1, -1), "negative"),
            ]:
                with pytest.raises(ConfigError, match=why):
                    await log.queue(TOPIC).work(*arguments)
            with pytest.raises(UnknownTopic):
                await log.queue("no-such-queue").work(print)

    world.run(use(), "ann")
