"""Tests for task outcomes: results, which are sent together with the settlement, task status, and custom task
ids.
"""

import asyncio
import pickle
from collections import Counter
from contextlib import asynccontextmanager

import pytest

from raftlog import TaskStatus
from raftlog.broker.queues import custom_task_ids, result_writer
from raftlog.broker.requests.queue_permissions import QueueRights
from raftlog.config import BrokerConfig
from raftlog.errors import Busy, ConfigError, InvalidRecord, PermissionDenied, TaskFailed, UnknownTask
from raftlog.queues.outcomes import SMALL_RESULT_BYTES, TransactionalFinisher
from raftlog.state.partition import PartitionState
from tests.queues.queue_world import TOPIC, QueueWorld

RESULTS = f"{TOPIC}.results"


@pytest.fixture
def world():
    with QueueWorld(3) as world:
        yield world


@asynccontextmanager
async def opened(world, name="main", **settings):
    async with world.log(name) as log, log.queue(TOPIC, **settings) as queue:
        yield queue


def on_queue(world, use, **settings):
    async def run():
        async with opened(world, **settings) as queue:
            return await use(queue)

    return world.run(run(), seconds=3 * 86_400)


def on_log(world, use):
    async def run():
        async with world.log("main") as log:
            return await use(log)

    return world.run(run())


def start_doubling(world, seconds=0.0, **settings):
    async def double():
        async with opened(world, "ann", **settings) as queue:
            async for task in queue:
                await asyncio.sleep(seconds)
                task.done(task.value * 2)

    world.start("ann", double())


def results_of(world, ids):
    return on_queue(world, lambda queue: asyncio.gather(*map(queue.result, ids)))


def outbox(world):
    return world.replica(world.leader()).machine.queues.outbox


@pytest.fixture
def transactions(monkeypatch):
    added, add = [], TransactionalFinisher.add
    monkeypatch.setattr(
        TransactionalFinisher, "add", lambda self, written: added.append(1) or add(self, written)
    )
    return added


@pytest.mark.slow
def test_only_a_large_result_needs_a_transaction(world, transactions):
    values = [b"", b"small", *[bytes(SMALL_RESULT_BYTES // 2)] * 40, bytes(SMALL_RESULT_BYTES)]
    ids = world.put(*values)
    start_doubling(world)
    assert results_of(world, ids) == [each * 2 for each in values]
    assert len(transactions) == 1
    world.until(lambda: not outbox(world).results)
    assert outbox(world).size == 0


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["hand over", "kill", "restart all"])
def test_each_result_is_in_the_topic_once_whatever_happens_to_leaders(world, fault):
    ids = on_queue(world, lambda queue: queue.put_many([b"%d" % each for each in range(200)]))
    start_doubling(world, 0.004)
    for _ in range(3):
        before = world.finished()
        world.until(lambda before=before: world.finished() > before + 30 and len(outbox(world).results) > 5)
        leader = world.leader()
        if fault == "hand over":
            world.hand_over((leader + 1) % 3)
        elif fault == "kill":
            world.cluster.kill_broker(leader)
            world.cluster.start_broker(leader)
        else:
            world.flush_all()
            world.restart_all()
        if world.finished() > 160:
            break
    assert results_of(world, ids) == [b"%d" % each * 2 for each in range(200)]
    world.until(lambda: not outbox(world).results)
    assert Counter(Counter(each.key for each in world.read(RESULTS)).values()) == {1: 200}


def test_task_counts_as_running_until_its_result_is_readable(world, monkeypatch):
    async def refuse(*_):
        raise Busy("not now")

    monkeypatch.setattr(result_writer.ResultWriter, "_write", refuse)
    monkeypatch.setattr(result_writer, "OUTBOX_BYTES_MAX", 50)
    start_doubling(world)
    first, second = world.put(b"a") + (world.loop.run_for(1) or world.put(b"b"))
    world.loop.run_for(1)
    assert world.finished() == 1, (
        "the second task should not finish while the buffer of unwritten results is full"
    )
    assert on_queue(world, lambda queue: queue.status(first)) == "running"
    machine = world.replica(world.leader()).machine
    assert PartitionState.restore(machine.snapshot()).queues.outbox.results == [(0, b"aa")]
    monkeypatch.undo()
    assert results_of(world, [first, second]) == [b"aa", b"bb"]


@pytest.mark.slow
def test_results_are_still_written_after_their_topic_is_deleted(world):
    start_doubling(world)
    for value in (b"a", b"b", b"c"):
        ids = world.put(value)
        world.until(world.is_over)
        assert results_of(world, ids) == [value * 2]
        on_log(world, lambda log: log.delete_topic(RESULTS))
        if value == b"a":
            on_queue(world, lambda queue: queue.create())


def test_rejected_result_fails_only_its_own_task(world):
    on_log(world, lambda log: log.create_topic(RESULTS, 1, config={"max_message_bytes": 2_000}))
    small, large = on_queue(world, lambda queue: queue.put_many([b"a", bytes(5_000)]))
    start_doubling(world, dead_letter_on=InvalidRecord)
    assert results_of(world, [small]) == [b"aa"]
    with pytest.raises(TaskFailed, match="RecordTooLarge"):
        results_of(world, [large])


@pytest.mark.slow
def test_status_distinguishes_all_outcomes(world):
    async def use(queue):
        ids = [await queue.put(value) for value in (b"done", b"nothing", b"failed", b"running")]
        ids += [
            await queue.put(b"cancelled"),
            await queue.put(b"waiting"),
            await queue.put(b"later", delay=90),
        ]
        done, nothing, failed, running = [(await queue.take())[0] for _ in range(4)]
        nothing.done()
        await queue.flush()
        assert await queue.inspect(ids[1]) == TaskStatus("done"), (
            "the status should be known before the results topic exists"
        )
        done.done(b"result")
        failed.fail("no such film")
        running.progress(0.25, "frame 10")
        running.progress(0.5, "frame 20")
        await queue.cancel(ids[4])
        await queue.flush()
        return [await queue.inspect(each) for each in ids], [await queue.status(each) for each in ids[:3]]

    found, released = on_queue(world, use)
    assert [each.state for each in found] == [
        "done",
        "done",
        "failed",
        "running",
        "cancelled",
        "waiting",
        "delayed",
    ]
    assert "no such film" in found[2].note
    assert (found[3].progress, found[3].note) == (0.5, "frame 20")
    assert 80 < found[6].due_in < 90
    assert released == ["finished"] * 3


def test_progress_reaches_a_new_leader(world):
    async def work():
        async with opened(world, "ann") as queue:
            (task,) = await queue.take()
            for wrong in ((1.5,), (float("nan"),), (0.5, 7)):
                with pytest.raises(ConfigError):
                    task.progress(*wrong)
            task.progress(0.75, "\udc80" + "x" * 500)
            await asyncio.sleep(100)

    (task_id,) = world.put(b"film")
    world.start("ann", work())
    world.loop.run_for(2)
    world.hand_over((world.leader() + 1) % 3)
    world.loop.run_for(2)
    assert on_queue(world, lambda queue: queue.inspect(task_id)) == TaskStatus(
        "running", 0, 0, 0.75, "?" + "x" * 199
    )


@pytest.mark.slow
def test_a_result_that_has_expired_is_an_error(world):
    on_log(world, lambda log: log.create_topic(RESULTS, 1, config={"retention_ms": 20_000}))

    async def use(queue):
        old, late = await queue.put(b"old"), await queue.put(b"late", delay=80)
        (await queue.take())[0].fail("wrong")
        waiting = asyncio.create_task(queue.result(late))
        (await queue.take())[0].done()
        assert await waiting is None, "a caller that was waiting when the task finished should get its result"
        young = await queue.put(b"young")
        (await queue.take())[0].done()
        assert await queue.result(young) is None
        return old

    old = on_queue(world, use)
    with pytest.raises(UnknownTask, match="expired"):
        results_of(world, [old])
    assert on_queue(world, lambda queue: queue.inspect(old)).state == "finished"


@pytest.mark.slow
def test_no_results_topic_is_created_if_results_are_not_kept(world):
    async def use(queue):
        await queue.create()
        ids = [await queue.put(b"x") for _ in range(3)]
        (await queue.take())[0].done(b"dropped")
        (await queue.take())[0].fail("wrong")
        assert await queue.cancel(ids[2])
        await queue.flush()
        with pytest.raises(ConfigError, match='results="none"'):
            await queue.result(ids[0])
        return [(await queue.inspect(each)).state for each in ids]

    assert on_queue(world, use, results="none") == ["finished"] * 3
    assert RESULTS not in world.image.topics
    assert len(world.read(f"{TOPIC}.dead")) == 1


def test_task_with_a_custom_id_is_enqueued_only_once(world):
    async def put_all(queue):
        return await asyncio.gather(*(queue.put(b"%d" % n, id=name) for n, name in enumerate(names * 2)))

    names = ["2026-12-26", "order 17", "ünï"]
    assert on_queue(world, put_all) == names * 2
    world.cluster.kill_broker(world.leader())
    on_queue(world, put_all)
    assert len(world.read(TOPIC)) == 3

    async def use(queue):
        assert await queue.cancel("order 17")
        for task in [(await queue.take())[0] for _ in range(2)]:
            task.done(task.id.encode())
        assert [await queue.result(each) for each in names[::2]] == [each.encode() for each in names[::2]]
        await queue.put(b"again", id="order 17")
        with pytest.raises(UnknownTask) as unknown:
            await queue.status("order 18")
        assert isinstance(pickle.loads(pickle.dumps(unknown.value)), ConfigError)
        for wrong in ("", "x" * 201, 17, "a\nb", "0-5-1798243200000"):
            with pytest.raises(ConfigError):
                await queue.put(b"x", id=wrong)
        return await queue.size()

    assert on_queue(world, use) == 0


@pytest.mark.slow
def test_custom_id_is_deduplicated_despite_added_partitions_or_another_key(world):
    for number in range(6):
        world.put(b"first", id=f"id-{number}")
    on_log(world, lambda log: log.add_partitions(TOPIC, 4, allow_key_reorder=True))
    for number in range(6):
        world.put(b"second", id=f"id-{number}", key=b"%d" % number if number % 2 else None)
    assert [each.value for each in world.read(TOPIC)] == [b"first"] * 6


@pytest.mark.slow
def test_custom_id_is_remembered_while_its_task_waits():
    with QueueWorld(1, config=BrokerConfig(producer_expiry_ms=60_000)) as world:
        world.put(b"reminder", id="reminder", delay=86_400)
        world.put(b"done", id="done")

        async def finish(queue):
            (await queue.take())[0].done()

        on_queue(world, finish)
        world.loop.run_for(400)
        world.put(b"done again", id="done")
        world.put(b"reminder again", id="reminder")
        assert [each.value for each in world.read(TOPIC)] == [b"reminder", b"done", b"done again"]


def test_new_ids_do_not_evict_the_id_of_a_waiting_task(world, monkeypatch):
    monkeypatch.setattr(PartitionState, "PRODUCERS_MAX", 5)
    monkeypatch.setattr(custom_task_ids, "_IN_FLIGHT_HEADROOM", 1)
    for number in range(5):
        world.put(b"x", id=f"id-{number}")
    with pytest.raises(ConfigError, match="cannot track another task id"):
        world.put(b"x", id="id-5")
    world.put(b"x", id="id-0")
    assert on_queue(world, lambda queue: queue.cancel("id-0"))
    assert len(world.read(TOPIC)) == 5


@pytest.mark.quick_cases("False")
@pytest.mark.parametrize("own_ids_only", [True, False])
def test_waiting_task_keeps_its_id_without_blocking_the_eviction_of_others(monkeypatch, own_ids_only):
    monkeypatch.setattr(PartitionState, "PRODUCERS_MAX", 6)
    monkeypatch.setattr(custom_task_ids, "_IN_FLIGHT_HEADROOM", 1)
    monkeypatch.setattr(custom_task_ids, "_EVICTION_LOOKAHEAD", 3)
    with QueueWorld(1) as world:
        world.put(b"reminder", id="reminder", delay=86_400)
        start_doubling(world)
        for number in range(8):
            world.put(b"x", id=f"id-{number}" if own_ids_only else None)
            world.loop.run_for(6)
        world.put(b"reminder again", id="reminder")
        assert [each.value for each in world.read(TOPIC)] == [b"reminder", *[b"x"] * 8]


def test_rejected_results_do_not_block_other_tasks(monkeypatch):
    def refuse(*_):
        raise PermissionDenied("you may not write results")

    async def use(queue):
        await queue.create()
        await queue.put_many([b"x"] * 8, keys=[b"%d" % each for each in range(8)])
        tasks = []
        while len(tasks) < 8:
            tasks += await queue.take(8)
        for task in tasks:
            task.done(b"r" if task.partition == 0 else None)
        await queue.flush()
        return await queue.size()

    monkeypatch.setattr(QueueRights, "check_write", refuse)
    with QueueWorld(1, partitions=2) as world:
        assert on_queue(world, use) == 0


@pytest.mark.slow
def test_results_are_found_in_partitions_that_were_added(world):
    async def use():
        async with world.log("main") as log, log.queue(TOPIC) as queue:
            await queue.create()
            for topic in (TOPIC, RESULTS):
                await log.add_partitions(topic, 3, allow_key_reorder=True)
            ids = await queue.put_many([b"x"] * 8, keys=[b"%d" % each for each in range(8)])
            for _ in ids:
                (await queue.take())[0].done(b"r")
            return [await queue.result(each) for each in ids]

    assert world.run(use()) == [b"r"] * 8
