"""Tests that a queue delivers each task to one worker, and records the outcome that the worker reports."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import pytest

from raftlog import serde
from raftlog.broker.queues import result_writer
from raftlog.broker.requests.queue_permissions import QueueRights
from raftlog.errors import (
    ConfigError,
    InvalidRecord,
    InvalidTopic,
    PermissionDenied,
    ProcessingFailed,
    RequestTimeout,
    TaskCancelled,
    TaskFailed,
    TaskLost,
    UnknownTask,
    UnknownTopic,
)
from raftlog.model.runs import Runs
from raftlog.queues import outcome_records, outcomes
from raftlog.queues.task import Task
from simulator.environment.sim_cluster import broker_name
from tests.queues.queue_world import TOPIC, QueueWorld, work


@pytest.fixture
def world() -> Iterator[QueueWorld]:
    with QueueWorld(3, partitions=3) as world:
        yield world


def now(world: QueueWorld) -> float:
    return world.loop.time()


@pytest.mark.slow
def test_many_tasks_are_done_once_by_several_workers(world: QueueWorld) -> None:
    values = [b"%d" % number for number in range(2_000)]

    async def put() -> list[str]:
        async with world.log("main") as log, log.queue(TOPIC) as queue:
            return await queue.put_many(values)

    done: list[bytes] = []
    names = ["ann", "bob", "eve"]
    for name in names:
        world.start(name, work(world.log(name), done, seconds=0.001))
    assert len(set(world.run(put()))) == len(values)
    world.until(lambda: len(done) >= len(values), 60)
    assert sorted(done) == sorted(values)
    world.until(lambda: world.finished() >= len(values))


@pytest.mark.slow
def test_long_task_does_not_block_other_tasks(world: QueueWorld) -> None:
    world.put(b"long", *(b"%d" % each for each in range(20)))
    done: list[bytes] = []

    async def slow() -> None:
        async with world.log("slow") as log, log.queue(TOPIC) as queue:
            async for task in queue:
                async with task:
                    await asyncio.sleep(300)
                    done.append(b"slow: " + task.value)

    world.start("slow", slow())
    world.loop.run_for(1)
    world.start("quick", work(world.log("quick"), done))
    world.until(lambda: len(done) == 20, 10)
    world.until(lambda: len(done) == 21, 400)
    assert done[-1].startswith(b"slow: ")
    assert len(set(done)) == 21, "no task should be run twice, even the one that takes five minutes"


@pytest.mark.slow
def test_short_tasks_do_not_wait_behind_a_long_one(world: QueueWorld) -> None:
    """The worker prefetches many tasks, and cannot know in advance that one of them is long."""
    done: list[bytes] = []

    async def serve(name: str) -> None:
        async with world.log(name) as log, log.queue(TOPIC) as queue:
            async for task in queue:
                async with task:
                    if task.value == b"long":
                        await asyncio.sleep(300)
                    done.append(task.value)

    async def put(count: int, last: bytes) -> None:
        async with world.log("main") as log, log.queue(TOPIC) as queue:
            await queue.put_many([b"%d" % each for each in range(count)] + [last] + [b"behind"] * count)

    for number in range(3):
        world.start(f"worker-{number}", serve(f"worker-{number}"))
    world.run(put(1_000, b"short"))
    world.until(lambda: len(done) == 2_001, 10)
    world.run(put(1_000, b"long"))
    world.until(lambda: len(done) == 4_001, 2)
    world.until(lambda: done[-1] == b"long", 400)
    assert done.count(b"long") == 1


@pytest.mark.slow
def test_idle_worker_reports_its_last_outcome_immediately(world: QueueWorld) -> None:
    """If the worker delayed the acknowledgement until its next task arrived, that task would have to wait for
    the acknowledgement's disk write.
    """
    done: list[float] = []

    async def slowly() -> None:
        async with world.log("ann") as log, log.queue(TOPIC) as queue:
            async for task in queue:
                task.done()
                done.append(now(world))
                # Let the event loop collect the outcome before the worker requests the next task.
                await asyncio.sleep(0.001)

    world.start("ann", slowly())
    for count in range(1, 6):
        world.put(b"task")
        world.until(lambda count=count: world.finished() == count, 5)  # type: ignore[misc]
        assert now(world) - done[-1] < outcomes.ACK_LINGER_S


@pytest.mark.slow
def test_task_of_a_killed_worker_is_redelivered_after_a_second(world: QueueWorld) -> None:
    world.put(b"a")
    begun: list[tuple[str, int, float]] = []

    async def hang(name: str) -> None:
        async with world.log(name) as log, log.queue(TOPIC) as queue:
            async for task in queue:
                begun.append((name, task.attempt, now(world)))
                await asyncio.sleep(9999)

    world.start("ann", hang("ann"))
    world.until(lambda: bool(begun))
    world.start("bob", hang("bob"))
    world.loop.run_for(60)
    assert len(begun) == 1
    killed = now(world)
    world.kill("ann")
    world.until(lambda: len(begun) == 2, 10)
    assert begun[1][:2] == ("bob", 2)
    assert begun[1][2] - killed < 1.5


@pytest.mark.slow
def test_a_task_that_fails_is_tried_again_and_becomes_a_dead_letter(world: QueueWorld) -> None:
    (task_id,) = world.put(b"bad", key=b"k", headers=[("h", b"1")])
    tried: list[tuple[int, float]] = []

    async def fail() -> None:
        async with world.log("ann") as log, log.queue(TOPIC, retries=2, retry_delay=1) as queue:
            async for task in queue:
                async with task:
                    tried.append((task.attempt, now(world)))
                    raise ValueError("no such video")

    async def ask() -> Any:
        async with world.log("main") as log, log.queue(TOPIC) as queue:
            return await queue.result(task_id)

    world.start("ann", fail())
    with pytest.raises(TaskFailed, match="no such video"):
        world.run(ask())
    assert [attempt for attempt, _ in tried] == [1, 2, 3]
    pauses = [after[1] - before[1] for before, after in itertools.pairwise(tried)]
    assert [round(each) for each in pauses] == [1, 2]
    (letter,) = world.read(f"{TOPIC}.dead")
    headers = dict(letter.headers)
    assert (letter.value, letter.key, headers["h"]) == (b"bad", b"k", b"1")
    assert headers["dead.error"] == b"ValueError: no such video"
    assert headers["dead.attempts"] == b"3"
    assert world.finished() == 1


@pytest.mark.slow
def test_a_task_that_kills_its_workers_ends_as_a_dead_letter(world: QueueWorld) -> None:
    world.put(b"deadly", b"fine", b"too")
    done: list[bytes] = []
    deaths: list[str] = []

    async def risky(name: str) -> None:
        async with world.log(name) as log, log.queue(TOPIC, retries=2) as queue:
            async for task in queue:
                if task.value == b"deadly":
                    deaths.append(name)
                    await asyncio.sleep(9999)
                async with task:
                    done.append(task.value)

    for number in range(4):
        name = f"worker-{number}"
        world.start(name, risky(name))
        if number < 3:
            world.until(lambda count=number + 1: len(deaths) == count, 10)  # type: ignore[misc]
            world.loop.run_for(0.01)  # the report of the task's start reaches the leader
            world.kill(name)
    world.until(world.is_over, 20)
    assert len(deaths) == 3
    assert sorted(set(done)) == [b"fine", b"too"]
    (letter,) = world.read(f"{TOPIC}.dead")
    assert (letter.value, dict(letter.headers)["dead.attempts"]) == (b"deadly", b"3")


@pytest.mark.slow
def test_a_task_that_may_have_killed_its_worker_is_marked_as_a_suspect(world: QueueWorld) -> None:
    world.put(b"risky")
    seen: list[tuple[int, bool]] = []

    async def take(name: str, then: Callable[[Task], Awaitable[None]]) -> None:
        async with world.log(name) as log, log.queue(TOPIC, retry_delay=0) as queue:
            (task,) = await queue.take()
            seen.append((task.attempt, task.is_suspect))
            await then(task)

    async def hang(_: Task) -> None:
        await asyncio.sleep(9999)

    async def give_back(task: Task) -> None:
        task.retry()

    async def finish(task: Task) -> None:
        task.done()

    world.start("ann", take("ann", hang))
    world.until(lambda: len(seen) == 1)
    # A kill may reset the connection, which discards the data in transit. Let the report of the task's start
    # arrive first, because the broker counts no attempt for a task that it believes has not started.
    world.loop.run_for(0.1)
    world.kill("ann")
    world.run(take("main", give_back))
    world.run(take("main", finish))
    assert seen == [(1, False), (2, True), (3, False)]


@pytest.mark.slow
def test_task_can_be_released_with_a_delay_or_sent_to_another_dead_letter_topic(world: QueueWorld) -> None:
    (task_id,) = world.put(b"a")

    async def use() -> None:
        async with world.log("main") as log, log.queue(TOPIC) as queue:
            (task,) = await queue.take()
            released = now(world)
            task.release(delay=30)
            await queue.flush()
            assert await queue.describe(task_id) == ("delayed", 0)
            (task,) = await queue.take()
            assert 30 <= now(world) - released < 31
            assert task.attempt == 1
            with pytest.raises(InvalidTopic):
                task.fail("why", dead_letters="no topic")
            task.fail("why", dead_letters="elsewhere")
            await queue.flush()
            assert (await queue.describe(task_id)).state == "finished"

    world.run(use())
    assert [letter.value for letter in world.read("elsewhere")] == [b"a"]


@pytest.mark.slow
def test_results_can_be_read_by_any_client(world: QueueWorld) -> None:
    ids = world.put(*(b"%d" % each for each in range(30)))

    async def double() -> None:
        async with world.log("ann") as log, log.queue(TOPIC) as queue:
            async for task in queue:
                async with task:
                    if task.value != b"7":
                        task.result = task.value * 2

    async def ask() -> list[Any]:
        async with world.log("main") as log, log.queue(TOPIC) as queue:
            return [await queue.result(each, timeout=60) for each in ids]

    world.start("ann", double())
    results = world.run(ask())
    assert results == [None if each == 7 else b"%d" % each * 2 for each in range(30)]
    assert world.run(ask()) == results, "the results should still be readable later"


@pytest.mark.slow
def test_a_result_behind_an_open_transaction_is_waited_for(world: QueueWorld) -> None:
    """A worker that is killed while writing results leaves an open transaction until that times out."""
    ids = world.put(*(b"%d" % each for each in range(9)))

    async def use() -> None:
        async with (
            world.log("main") as log,
            log.queue(TOPIC) as queue,
            log.producer(transactional_id="killed", transaction_timeout_ms=60_000) as producer,
        ):
            (first,) = await queue.take()
            first.done(b"first")
            await queue.flush()
            async with producer.transaction():
                for partition in range(3):
                    await producer.send(f"{TOPIC}.results", b"", b"key", partition=partition)
                await producer.flush()
                ended = 1
                while ended < len(ids):
                    for task in await queue.take(9):
                        task.done(b"result")
                        ended += 1
                await queue.flush()
                asked = [asyncio.create_task(queue.result(each)) for each in ids]
                await asyncio.sleep(10)
            results = await asyncio.gather(*asked)
            assert sorted(results) == [b"first"] + [b"result"] * 8

    world.run(use())


@pytest.mark.slow
def test_worker_that_dies_in_a_transaction_does_not_block_the_queue(
    world: QueueWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids = world.put(*(b"%d" % each for each in range(20)))
    send, hung = outcomes._send, list[float]()

    async def send_and_hang(producer: Any, batch: Any) -> Any:
        sent = await send(producer, batch)
        if not hung and len(batch) > 2:
            await producer.flush()
            hung.append(now(world))
            await asyncio.sleep(9999)
        return sent

    async def double(name: str) -> None:
        async with world.log(name) as log, log.queue(TOPIC) as queue:
            async for task in queue:
                task.done(task.value * 2)

    async def ask() -> list[Any]:
        async with world.log("main") as log, log.queue(TOPIC) as queue:
            return [await queue.result(each) for each in ids]

    monkeypatch.setattr(outcomes, "_send", send_and_hang)
    monkeypatch.setattr(outcome_records, "SMALL_RESULT_BYTES", 0)
    world.start("ann", double("ann"))
    world.until(lambda: bool(hung))
    world.start("bob", double("bob"))
    world.kill("ann")
    assert world.run(ask()) == [b"%d" % each * 2 for each in range(20)]
    assert now(world) - hung[0] < 5, (
        "the queue should not wait 15 s for the dead worker's transaction to time out"
    )


def test_values_and_results_are_objects_with_a_serde(world: QueueWorld) -> None:
    async def serve() -> None:
        async with world.log("ann") as log, log.queue(TOPIC, serde=serde.json, retries=0) as queue:
            async for task in queue:
                async with task:
                    task.result = {"sum": sum(task.value["numbers"])} if task.value["numbers"] else object()

    async def use() -> None:
        async with world.log("main") as log, log.queue(TOPIC, serde=serde.json) as queue:
            first = await queue.put({"numbers": [1, 2, 3]})
            second = await queue.put({"numbers": []})
            assert await queue.result(first, timeout=30) == {"sum": 6}
            with pytest.raises(TaskFailed, match="cannot serialise the result"):
                await queue.result(second, timeout=30)

    world.start("ann", serve())
    world.run(use())
    (letter,) = world.read(f"{TOPIC}.dead")
    assert letter.value == b'{"numbers":[]}'


def test_batch_with_an_invalid_value_enqueues_nothing(world: QueueWorld) -> None:
    async def use() -> None:
        async with world.log("main") as log, log.queue(TOPIC) as queue:
            with pytest.raises(InvalidRecord, match=r"a task must be bytes, .* got int"):
                await queue.put_many([b"first", 2])
            with pytest.raises(InvalidRecord, match="got 2 tasks and 1 keys"):
                await queue.put_many([b"first", b"second"], keys=[b"k"])

    world.run(use())
    assert world.read(TOPIC) == []


@pytest.mark.slow
def test_a_delayed_task_begins_later(world: QueueWorld) -> None:
    done: list[tuple[bytes, float]] = []

    async def serve() -> None:
        async with world.log("ann") as log, log.queue(TOPIC) as queue:
            async for task in queue:
                async with task:
                    assert task.attempt == 1
                    done.append((task.value, now(world)))

    world.start("ann", serve())
    begin = now(world)
    world.put(b"late", delay=60)
    world.put(b"soon")
    world.until(lambda: len(done) == 2, 100)
    assert [value for value, _ in done] == [b"soon", b"late"]
    assert 59.5 < done[1][1] - begin < 61


@pytest.mark.slow
def test_a_cancelled_task_is_not_started(world: QueueWorld) -> None:
    first, second = world.put(b"a", b"b")
    held: list[Task] = []

    async def hold() -> None:
        async with world.log("ann") as log, log.queue(TOPIC) as queue:
            held.extend(await queue.take(1))
            await asyncio.sleep(9999)

    world.start("ann", hold())
    world.until(lambda: bool(held))
    running = held[0].id
    waiting = second if running == first else first

    async def cancel() -> None:
        async with world.log("main") as log, log.queue(TOPIC) as queue:
            assert await queue.status(running) == "running"
            assert await queue.status(waiting) == "waiting"
            assert await queue.size() == 2
            assert await queue.cancel(running)
            assert await queue.cancel(waiting)
            assert not await queue.cancel(waiting), (
                "a task that is already cancelled cannot be cancelled again"
            )
            assert await queue.status(waiting) == "finished"
            with pytest.raises(TaskCancelled):
                await queue.result(waiting, timeout=10)
            assert await queue.take(1, timeout=0.5) == []

    world.run(cancel())
    world.until(lambda: held[0].is_lost, 5)


@pytest.mark.slow
def test_a_transaction_finishes_a_task_and_writes_its_outputs(world: QueueWorld) -> None:
    world.create("thumbs")
    world.put(b"a", b"b")

    async def serve() -> None:
        async with (
            world.log("ann") as log,
            log.queue(TOPIC) as queue,
            log.producer(transactional_id="ann") as producer,
        ):
            for number in range(3):
                (task,) = await queue.take(1, timeout=30)
                async with task, producer.transaction() as txn:
                    await txn.send("thumbs", task.value)
                    await txn.finish(task)
                    if number == 0:
                        raise ValueError("not yet")
            with pytest.raises(TaskLost):
                async with producer.transaction() as txn:
                    await txn.finish(task)

    world.run(serve(), "ann")
    assert sorted(record.value for record in world.read("thumbs")) == [b"a", b"b"]
    assert world.finished() == 2


@pytest.mark.slow
def test_a_transaction_that_finishes_a_task_writes_its_result(world: QueueWorld) -> None:
    """The result is written as bytes, although the producer serializes its own records as JSON."""
    ids = world.put(b"a", b"b")

    async def use() -> None:
        async with (
            world.log("main") as log,
            log.queue(TOPIC) as queue,
            log.producer(transactional_id="main", value_serializer=serde.json) as producer,
        ):
            tasks: list[Task] = []
            while len(tasks) < 2:
                tasks += await queue.take(2)
            for task in tasks:
                task.result = b"of " + task.value
            txn = await producer.transaction().begin()
            await txn.finish(*tasks)
            await txn.abort()
            with pytest.raises(RequestTimeout):
                await queue.result(ids[0], timeout=5)
            async with producer.transaction() as txn:
                await txn.finish(*tasks)
            assert [await queue.result(each, timeout=5) for each in ids] == [b"of a", b"of b"]

    world.run(use())


@pytest.mark.slow
def test_tasks_of_a_key_are_done_in_their_order(world: QueueWorld) -> None:
    running: dict[bytes, int] = {}
    done: dict[bytes, list[bytes]] = {}

    async def serve(name: str) -> None:
        async with world.log(name) as log, log.queue(TOPIC, order="key", retry_delay=0.1) as queue:
            async for task in queue:
                async with task:
                    assert not running.get(task.key), "two tasks with the same key are running at once"
                    running[task.key] = 1
                    try:
                        await asyncio.sleep(0.01)
                        if task.attempt == 1 and int(task.value) % 7 == 0:
                            raise ValueError("again")
                        done.setdefault(task.key, []).append(task.value)
                    finally:
                        running[task.key] = 0

    async def put() -> None:
        async with world.log("main") as log, log.queue(TOPIC) as queue:
            numbers = range(120)
            await queue.put_many(
                [b"%d" % each for each in numbers], [b"k%d" % (each % 5) for each in numbers]
            )

    for name in ("ann", "bob", "eve"):
        world.start(name, serve(name))
    world.run(put())
    world.until(lambda: sum(map(len, done.values())) == 120, 100)
    for key, values in done.items():
        assert [int(each) for each in values] == list(range(int(key[1:]), 120, 5))


@pytest.mark.slow
def test_work_continues_when_leaders_change(world: QueueWorld) -> None:
    done: list[bytes] = []
    for name in ("ann", "bob"):
        world.start(name, work(world.log(name), done, seconds=0.05))
    for number in range(6):
        world.put(*(b"%d-%d" % (number, each) for each in range(10)))
        world.hand_over((world.leader() + 1) % 3)
    world.until(lambda: len(set(done)) == 60, 60)
    world.until(lambda: world.finished() == 60, 60)
    assert len(done) == 60, "each task should be processed exactly once"


@pytest.mark.slow
def test_worker_does_not_claim_a_task_that_it_has_released(world: QueueWorld) -> None:
    """A worker must leave a released task out when it tells the leader which tasks it holds.

    Otherwise the leader could assume that this list is newer than the release, and undo the release.
    """
    world.put(*(b"%d" % each for each in range(9)))

    async def use() -> None:
        async with world.log("main") as log, log.queue(TOPIC) as queue:
            tasks: list[Task] = []
            while len(tasks) < 9:
                tasks += await queue.take(9)
            task, *others = [each for each in tasks if each.partition == tasks[0].partition]
            worker = await queue._core.worker()
            task.release(delay=60)
            queue._core.settler.collect()
            claimed = [Runs.unpack(packed) for _, packed in worker.leases.describe(task.partition).tasks]
            assert claimed == [Runs.of(each.offset for each in others)]
            await queue.flush()
            assert not worker.leases.pending_returns

    world.run(use())


@pytest.mark.slow
def test_a_broker_that_hangs_holds_up_its_own_tasks_only(world: QueueWorld) -> None:
    done: list[float] = []

    async def serve() -> None:
        async with world.log("ann") as log, log.queue(TOPIC) as queue:
            async for task in queue:
                async with task:
                    await asyncio.sleep(0.05)
                    done.append(now(world))

    world.put(*(b"%d" % each for each in range(300)))
    world.start("ann", serve())
    world.until(lambda: len(done) == 10)
    paused = now(world)
    world.loop.pause(broker_name(world.leader(1)))
    world.until(lambda: done[-1] - paused > 30 or len(done) == 300, 60)
    assert len(done) == 300, "another broker should have taken over the paused leader's tasks by now"
    pauses = [after - before for before, after in itertools.pairwise(done) if after > paused]
    assert max(pauses) < 5


@pytest.mark.slow
def test_invalid_queue_operations_are_rejected(world: QueueWorld) -> None:
    (task_id,) = world.put(b"a")

    async def misuse() -> None:
        async with world.log("main") as log:
            with pytest.raises(UnknownTopic):
                await log.queue("nowhere").put(b"x")
            queue = log.queue(TOPIC)
            for wrong in ("", "1", "0-0", None, "0-0-0-0", "a-b-c"):
                with pytest.raises(ConfigError):
                    await queue.result(wrong)  # type: ignore[arg-type]
            for missing in ("0-99-0", "77-0-0"):
                with pytest.raises(
                    (UnknownTask, ConfigError, Exception), match=r"does not exist in topic|no partition"
                ):
                    await queue.status(missing)
            (task,) = await queue.take(1)
            with pytest.raises(ConfigError, match="delay must be"):
                task.retry(-1)
            for delay in (float("nan"), float("inf"), 1e300, "soon", True):
                with pytest.raises(ConfigError, match=r"delay must be|delay="):
                    await queue.put(b"x", delay=delay)  # type: ignore[arg-type]
                with pytest.raises(ConfigError, match=r"delay must be|delay="):
                    task.retry(delay)  # type: ignore[arg-type]
            task.release()
            with pytest.raises(RequestTimeout, match="has not ended"):
                await queue.result(task_id, timeout=0.5)
            with pytest.raises(ConfigError, match="serde"):
                log.queue(TOPIC, serde=str)
            with pytest.raises(ConfigError):
                await queue.take(0)

    world.run(misuse())


@pytest.mark.slow
def test_task_dropped_without_being_settled_is_retried(world: QueueWorld) -> None:
    world.put(b"a")
    seen: list[int] = []

    async def drop(queue: Any) -> None:
        async for task in queue:
            seen.append(task.attempt)
            del task

    async def forget() -> None:
        async with world.log("ann") as log, log.queue(TOPIC, retries=1) as queue:
            for _ in range(2):
                with pytest.raises(ProcessingFailed, match="with task:"):
                    await drop(queue)
            assert await queue.take(timeout=10) == []

    world.run(forget(), "ann")
    world.until(world.is_over, 30)
    assert seen == [1, 2]
    assert len(world.read(f"{TOPIC}.dead")) == 1


@pytest.mark.slow
def test_task_redelivered_to_the_same_worker_stays_with_that_worker(world: QueueWorld) -> None:
    world.put(b"a")
    begun: list[tuple[str, int]] = []

    async def serve(name: str) -> None:
        async with world.log(name) as log, log.queue(TOPIC, retry_delay=0) as queue:
            async for task in queue:
                async with task:
                    begun.append((name, task.attempt))
                    if task.attempt == 1:
                        raise ValueError("again")
                    await asyncio.sleep(100)

    world.start("ann", serve("ann"))
    world.until(lambda: len(begun) == 2)
    world.start("bob", serve("bob"))
    world.until(lambda: world.finished() == 1, 200)
    assert begun == [("ann", 1), ("ann", 2)]


@pytest.mark.slow
def test_without_retries_a_killed_worker_loses_only_its_started_task(world: QueueWorld) -> None:
    done: list[bytes] = []

    async def serve(name: str, last: int) -> None:
        async with world.log(name) as log, log.queue(TOPIC, retries=0) as queue:
            async for task in queue:
                async with task:
                    done.append(task.value)
                    if len(done) == last:
                        await asyncio.sleep(9999)

    async def put() -> None:
        async with world.log("main") as log, log.queue(TOPIC) as queue:
            await queue.put_many([b"%d" % each for each in range(100)])

    world.run(put())
    world.start("ann", serve("ann", 50))
    world.until(lambda: world.finished() == 49 and len(done) == 50)
    world.loop.run_for(0.1)  # The report that the task has started must reach the leader.
    world.kill("ann")
    world.start("bob", serve("bob", -1))
    world.until(lambda: world.finished() >= 100)
    assert sorted(map(int, done)) == list(range(100))
    assert [record.value for record in world.read(f"{TOPIC}.dead")] == [done[49]]


@pytest.mark.slow
def test_a_task_whose_result_may_not_be_written_is_tried_again(
    world: QueueWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.put(b"a")
    attempts: list[int] = []

    def forbid(*_: Any) -> None:
        raise PermissionDenied("you may not write results")

    async def refuse(*_: Any) -> None:
        forbid()

    async def serve() -> None:
        async with world.log("ann") as log, log.queue(TOPIC) as queue:
            async for task in queue:
                async with task:
                    attempts.append(task.attempt)
                    task.result = b"r"

    with monkeypatch.context() as patched:
        patched.setattr(outcomes, "_send", refuse)
        patched.setattr(QueueRights, "check_write", forbid)
        world.start("ann", serve())
        world.until(lambda: len(attempts) == 2, 10)
    world.until(lambda: world.finished() == 1, 30)
    assert attempts == [1, 2, 3][: len(attempts)]


@pytest.mark.slow
@pytest.mark.parametrize("small_bytes", [0, 10_000], ids=["in transactions", "with their ends"])
def test_results_that_cannot_be_written_now_do_not_pile_up(
    world: QueueWorld, monkeypatch: pytest.MonkeyPatch, small_bytes: int
) -> None:
    monkeypatch.setattr(outcome_records, "SMALL_RESULT_BYTES", small_bytes)
    monkeypatch.setattr(result_writer, "OUTBOX_BYTES_MAX", -1)
    monkeypatch.setattr(outcome_records, "RESULT_BYTES_MAX", 10_000)
    may_send, send = asyncio.Event(), outcomes._send

    async def wait_and_send(*given: Any) -> Any:
        await may_send.wait()
        return await send(*given)

    monkeypatch.setattr(outcomes, "_send", wait_and_send)
    begun: list[bytes] = []

    async def serve() -> None:
        async with world.log("ann") as log, log.queue(TOPIC) as queue:
            async for task in queue:
                async with task:
                    begun.append(task.value)
                    await asyncio.sleep(0.001)
                    task.result = bytes(1_000)

    async def put() -> None:
        async with world.log("main") as log, log.queue(TOPIC) as queue:
            await queue.put_many([b"%d" % each for each in range(500)])

    world.run(put())
    world.start("ann", serve())
    world.loop.run_for(20)
    assert 10 <= len(begun) < 100
    may_send.set()
    monkeypatch.setattr(result_writer, "OUTBOX_BYTES_MAX", 1 << 20)
    world.until(world.is_over, 20)
    assert len(begun) == 500


@pytest.mark.slow
def test_deleted_topics_of_results_and_dead_letters_are_created_again(world: QueueWorld) -> None:
    async def serve() -> None:
        async with world.log("ann") as log, log.queue(TOPIC, retries=0) as queue:
            async for task in queue:
                async with task:
                    task.result = task.value
                    if task.value.startswith(b"bad"):
                        raise ValueError("bad")

    async def use() -> None:
        async with world.log("main") as log, log.queue(TOPIC) as queue:
            first = [await queue.put(each) for each in (b"a", b"bad")]
            assert await queue.result(first[0], timeout=30) == b"a"
            with pytest.raises(TaskFailed):
                await queue.result(first[1], timeout=30)
            for ending in ("results", "dead"):
                await log.delete_topic(f"{TOPIC}.{ending}")
            await queue.put_many([b"b", b"bad again"])

    world.start("ann", serve())
    world.run(use())
    world.until(lambda: f"{TOPIC}.dead" in world.image.topics and world.is_over(), 300)
    assert [record.value for record in world.read(f"{TOPIC}.dead")] == [b"bad again"]
    assert sorted(record.value for record in world.read(f"{TOPIC}.results")) == [b"", b"b"]


@pytest.mark.slow
def test_take_without_a_timeout_returns_the_available_tasks(world: QueueWorld) -> None:
    world.put(b"a")

    async def take() -> list[bytes]:
        async with world.log("ann") as log, log.queue(TOPIC) as queue:
            found = await queue.take(5, timeout=0)
            assert await queue.take(5, timeout=0) == []
            return [task.value for task in found]

    assert world.run(take(), "ann") == [b"a"]


@pytest.mark.slow
@pytest.mark.parametrize(("replication", "wanted"), [(5, 5), (1, 3), ("auto", 3)])
def test_results_and_dead_letters_have_as_many_replicas_as_their_queue(
    replication: int | str, wanted: int
) -> None:
    with QueueWorld(5, replication=replication) as world:
        (task_id,) = world.put(b"bad")

        async def fail() -> None:
            async with world.log("worker") as log, log.queue(TOPIC) as queue:
                (task,) = await queue.take()
                task.fail("why")
                with pytest.raises(TaskFailed):
                    await queue.result(task_id)

        world.run(fail(), "worker")
        for ending in ("results", "dead"):
            (partition,) = world.image.topics[f"{TOPIC}.{ending}"].partitions
            assert len(partition.replicas) == wanted


@pytest.mark.slow
def test_the_queue_size_is_correct_while_leaders_change(world: QueueWorld) -> None:
    world.put(*(b"%d" % each for each in range(30)))
    leader = world.leader(0)

    async def watch() -> set[int]:
        """Request the queue's size continuously, so that some requests are in flight when the leader dies."""
        async with world.log("watcher") as log, log.queue(TOPIC) as queue:
            await queue.size()
            asked = []
            for number in range(40):
                asked.append(asyncio.create_task(queue.size()))
                if number == 20:
                    world.cluster.kill_broker(leader)
                await asyncio.sleep(0.0001)
            return set(await asyncio.gather(*asked))

    assert world.run(watch(), "watcher") == {30}


def test_many_tasks_are_released_in_several_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outcomes, "RANGES_MAX", 7)
    monkeypatch.setattr(outcomes, "ITEMS_MAX", 20)
    count, told = 120, list[int]()
    tell = outcomes.Acknowledgements._send_request

    def look(self: Any, connection: Any, ended: Any) -> None:
        told.append(sum(1 + len(each.returned) for each in ended.values()))
        tell(self, connection, ended)

    monkeypatch.setattr(outcomes.Acknowledgements, "_send_request", look)

    async def give_back() -> None:
        async with world.log("ann") as log, log.queue(TOPIC) as queue:
            await queue.put_many([b"x"] * count, keys=[b"%d" % each for each in range(count)])
            for attempt in (1, 2):
                tasks: list[Task] = []
                while len(tasks) < count:
                    tasks += await queue.take(count)
                assert {task.attempt for task in tasks} == {attempt}
                for task in tasks:
                    task.retry(0)
                await queue.flush()

    with QueueWorld(1, partitions=4) as world:
        world.run(give_back(), "ann")
    assert 8 < max(told) <= 20


@pytest.mark.slow
def test_many_gaps_are_closed_in_several_requests(world: QueueWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outcomes, "RANGES_MAX", 7)
    count, told = 300, list[int]()
    tell = outcomes.Acknowledgements._send_request

    def look(self: Any, connection: Any, ended: Any) -> None:
        told.extend(len(each.done) for each in ended.values())
        tell(self, connection, ended)

    monkeypatch.setattr(outcomes.Acknowledgements, "_send_request", look)

    async def work_in_two_rounds() -> None:
        async with world.log("ann") as log, log.queue(TOPIC) as queue:
            await queue.put_many([b"%d" % each for each in range(count)])
            tasks: list[Task] = []
            while len(tasks) < count:
                tasks += await queue.take(count)
            for parity in (1, 0):
                for task in tasks:
                    if task.offset % 2 == parity:
                        task.done()
                await queue.flush()
            assert await queue.size() == 0

    world.run(work_in_two_rounds(), "ann")
    assert world.finished() == count
    assert max(told) == 7


@pytest.mark.slow
def test_a_delay_may_have_a_unit(world):
    (task_id,) = world.put(b"later", delay="2h")
    status = world.use(lambda log: log.queue(TOPIC).inspect(task_id))
    assert status.due_in == pytest.approx(7200, abs=10)


@pytest.mark.quick_cases("given0")
@pytest.mark.parametrize("given", [("abc",), ({"a": 1},), (["a", "b"], "xy")])
def test_single_string_is_not_treated_as_many_tasks(world, given):
    with pytest.raises(InvalidRecord, match="must be a list"):
        world.use(lambda log: log.queue(TOPIC, serde=serde.json).put_many(*given))
