"""Tests that all workers of a queue share its stored settings, and that task outcomes are kept apart.

An outcome is visible only to the group that produced it, and only until the queue is reset or deleted.
"""

import asyncio

import pytest
from msgspec.structs import replace

from raftlog import serde
from raftlog.broker.partitions.record_replica import ignore_result
from raftlog.errors import ConfigError, InvalidTopic, RequestTimeout, TaskCancelled, TaskFailed, UnknownTask
from raftlog.model.queue_settings import StoredSettings
from raftlog.model.task_records import DONE, STATE_HEADER, TOPIC_HEADER
from raftlog.net.rpc_queues import OPEN, AlterQueueRequest
from raftlog.queues.outcomes import SMALL_RESULT_BYTES
from raftlog.state.partition import PartitionState
from raftlog.state.queues import QueueState, SettleTasks
from tests.queues.queue_kit import restart
from tests.queues.queue_world import TOPIC, QueueWorld, take_all

RESULTS = f"{TOPIC}.results"


@pytest.fixture
def world():
    with QueueWorld(3) as world:
        yield world


@pytest.fixture
def wide():
    with QueueWorld(3, partitions=3) as world:
        yield world


async def end_next(queue, how="done", *arguments):
    (task,) = await queue.take(timeout=10)
    getattr(task, how)(*arguments)
    await queue.flush()
    return task


def stored(world):
    """Return the settings of the default group in each partition."""
    count = len(world.image.topics[TOPIC].partitions)
    machines = [world.replica(world.leader(each), each).machine for each in range(count)]
    return [each.queues.by_group["workers"].settings for each in machines if each.queues]


# -- settings ------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_worker_replaces_only_the_settings_that_it_passes(wide, caplog):
    async def use(log):
        assert await log.queue(TOPIC, order="key", retries=9).take(timeout=0) == []
        first = (await log.describe_queue(TOPIC)).settings
        await log.queue(TOPIC, rate_limit=5).take(timeout=0)
        return first, (await log.describe_queue(TOPIC)).settings

    first, second = wide.use(use)
    assert (first["order"], first["retries"], first["rate_limit"]) == ("key", 9, None)
    assert (second["order"], second["retries"], second["rate_limit"]) == ("key", 9, 5.0)
    assert "this worker has changed the settings" in caplog.text
    assert "rate_limit from None to 5.0" in caplog.text
    assert "retries from 9" not in caplog.text
    restart(wide)
    assert [each.values() for each in stored(wide)] == [second] * 3


@pytest.mark.parametrize("stored_by", ["worker", "create"])
def test_the_stored_order_changes_only_when_a_worker_names_it(stored_by):
    async def use(log):
        async with log.queue(TOPIC, order="key") as first:
            await (first.take(timeout=0) if stored_by == "worker" else first.create())
            for value in (b"1", b"2", b"3"):
                await first.put(value, key=b"k")
        async with log.queue(TOPIC, time_limit="1h") as second:
            assert [task.value for task in await take_all(second)] == [b"1"]
            assert (await log.describe_queue(TOPIC)).settings["order"] == "key"
        async with log.queue(TOPIC, order="none") as third:
            assert len(await take_all(third)) == 3

    with QueueWorld(1) as world:
        world.use(use)


@pytest.mark.parametrize("head_start_s", [-0.002, 0, 0.002])
def test_a_worker_keeps_the_order_that_another_stores_at_the_same_time(head_start_s):
    async def start(log, delay_s, **settings):
        await asyncio.sleep(max(delay_s, 0))
        await log.queue(TOPIC, **settings).take(timeout=0)

    async def use(log):
        await asyncio.gather(
            start(log, -head_start_s, order="key"), start(log, head_start_s, time_limit="1h")
        )
        return (await log.describe_queue(TOPIC)).settings["order"]

    with QueueWorld(1) as world:
        assert world.use(use) == "key"


@pytest.mark.slow
@pytest.mark.parametrize("stored_by", ["worker", "create"])
def test_a_worker_that_names_no_settings_uses_the_stored_ones(wide, stored_by):
    async def use(log):
        async with log.queue(TOPIC, order="key", rate_limit=5, retries=9) as first:
            await (first.take(timeout=0) if stored_by == "worker" else first.create())
            await first.put_many([b"a", b"b"], keys=[b"ann"] * 2)
        tasks = await take_all(log.queue(TOPIC, group="workers", serde=serde.string))
        assert [task.value for task in tasks] == ["a"], (
            "the second task should wait for the first, which has the same key"
        )

    wide.use(use)
    assert [(each.order, each.rate_limit, each.retries) for each in stored(wide)] == [("key", 5, 9)] * 3


@pytest.mark.slow
def test_a_worker_that_names_no_settings_adopts_later_ones_and_none_clears_one(world):
    async def use(log):
        plain, seen = log.queue(TOPIC), []
        await plain.take(timeout=0)
        for settings in ({"retries": 9}, {"rate_limit": None}, {"retries": None}):
            await log.queue(TOPIC, **settings).take(timeout=0)
            await plain.take(timeout=1)
            seen.append(plain._core.context.config.retries)
        return seen

    assert world.use(use) == [9, 9, None]


@pytest.mark.slow
def test_callers_change_no_settings_and_are_warned_of_unused_ones(world, caplog):
    async def use(log):
        await log.queue(TOPIC, retries=9).take(timeout=0)
        caller = log.queue(TOPIC, retries=1)
        await caller.inspect(await caller.put(b"x"))
        await caller.create()
        return (await log.describe_queue(TOPIC)).settings["retries"]

    assert world.use(use) == 9
    assert "retries=1 has no effect until this process takes tasks" in caplog.text


def test_a_caller_may_use_priorities_because_the_workers_do(world):
    async def use(log):
        await log.queue(TOPIC, order="priority").create()
        caller = log.queue(TOPIC)
        await caller.put(b"low")
        await caller.put_many([b"high"], priority=5)
        return (await end_next(log.queue(TOPIC, order="priority"))).value

    assert world.use(use) == b"high"


@pytest.mark.slow
def test_a_running_worker_adopts_the_settings_of_a_newer_one(world, caplog):
    async def use(log):
        old, new = log.queue(TOPIC, retries=5, order="key"), log.queue(TOPIC, retries=0, order="none")
        await old.take(timeout=0)
        await new.take(timeout=0)
        await new.close()
        ids = await old.put_many([b"a", b"b"], keys=[b"ann"] * 2)
        tasks = await take_all(old)
        assert len(tasks) == 2, "the newer settings should have turned off ordering by key"
        for task in tasks:
            task.retry()
        await old.flush()
        return [(await old.inspect(each)).state for each in ids]

    assert world.use(use) == ["failed", "failed"]
    assert "another worker has changed the settings" in caplog.text


@pytest.mark.slow
def test_workers_that_start_together_agree_in_all_partitions_and_in_added_ones(wide):
    async def use(log):
        workers = [log.queue(TOPIC, retries=each) for each in range(4)]
        await asyncio.gather(*(each.take(timeout=1) for each in workers))
        await log.add_partitions(TOPIC, 2, allow_key_reorder=True)
        await asyncio.gather(*(each.take(timeout=15) for each in workers))
        return {each._core.context.config.retries for each in workers}

    (retries,) = wide.use(use)
    assert [each.retries for each in stored(wide)] == [retries] * 5


def test_key_order_ends_with_the_workers_that_requested_it(world):
    async def use(log):
        async with log.queue(TOPIC, order="key") as old:
            await old.put_many([b"news"] * 3, keys=[b"ann"] * 3)
            assert len(await take_all(old)) == 1
        async with log.queue(TOPIC, order="priority") as new:
            assert len(await take_all(new)) == 3
        async with log.queue(TOPIC, order="priority") as new:
            await new.put(b"urgent", key=b"ann", priority=10)
            return [task.value for task in await take_all(new)]

    assert world.use(use) == [b"urgent", b"news", b"news", b"news"]


@pytest.mark.quick_cases("1.0")
@pytest.mark.parametrize("rate", [None, 1.0])
def test_waiting_tasks_follow_a_changed_key_rate(world, rate):
    async def use(log):
        async with log.queue(TOPIC, key_rate_limit=1 / 3600) as old:
            await old.put_many([b"x"] * 3, keys=[b"ann"] * 3)
            await end_next(old)
            assert await old.take(timeout=5) == []
        return len(await take_all(log.queue(TOPIC, key_rate_limit=rate)))

    assert world.use(use) == 2


@pytest.mark.slow_cases("change2-InvalidTopic")
@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({"order": "random"}, ConfigError),
        ({"revision": -1}, ConfigError),
        ({"dead_letters": "a b"}, InvalidTopic),
    ],
)
def test_brokers_store_no_settings_that_workers_could_not_adopt(world, change, error):
    settings = replace(StoredSettings(3, 1.0, None, None, "none", None, None, "keep"), **change)
    request = AlterQueueRequest(world.topic_id, 0, "workers", OPEN, settings=settings)
    with pytest.raises(error):
        world.call(world.dial(world.leader()), request)


# -- outcomes ------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("size", [5, SMALL_RESULT_BYTES + 1], ids=["by the leader", "in a transaction"])
def test_each_group_gets_its_own_outcome(world, size):
    async def use(log):
        thumbs, scan, plain = (log.queue(TOPIC, group=each) for each in ("thumbs", "scan", "plain"))
        first = await thumbs.put(b"cat")
        await end_next(thumbs, "done", bytes(size))
        await end_next(scan, "fail", "no scanner")
        await end_next(plain)
        second = await thumbs.put(b"dog")
        await scan.cancel(second)
        assert (await thumbs.result(first), await plain.result(first)) == (bytes(size), None)
        with pytest.raises(TaskFailed):
            await scan.result(first)
        with pytest.raises(TaskCancelled):
            await scan.result(second)
        with pytest.raises(RequestTimeout):
            await thumbs.result(second, timeout=3)

    world.use(use)
    assert [each.key for each in world.read(RESULTS)[:2]] == [b"0-0"] * 2
    assert "compact" not in world.image.topics[RESULTS].config.get("cleanup_policy", "")


@pytest.mark.slow
@pytest.mark.parametrize("how", ["reset", "delete"])
def test_an_outcome_is_forgotten_when_its_queue_is_reset_or_deleted(world, how):
    async def use(log):
        caller = log.queue(TOPIC)
        task_id = await caller.put(b"x")
        async with log.queue(TOPIC) as worker:
            await end_next(worker, "fail", "no disk")
        with pytest.raises(TaskFailed):
            await caller.result(task_id)
        await (log.reset_queue(TOPIC, "earliest") if how == "reset" else log.delete_queue(TOPIC))
        with pytest.raises(RequestTimeout):
            await caller.result(task_id, timeout=3)
        await end_next(log.queue(TOPIC))
        return (await caller.inspect(task_id)).state, await caller.result(task_id)

    assert world.use(use) == ("done", None)


@pytest.mark.slow
def test_a_task_that_a_reset_has_skipped_is_not_reported_as_done(world):
    async def use(log):
        queue = log.queue(TOPIC, retries=8)
        await queue.create()
        task_id = await queue.put(b"x")
        await log.reset_queue(TOPIC, "latest")
        with pytest.raises(UnknownTask, match="was not recorded"):
            await queue.result(task_id)
        return (await queue.inspect(task_id)).state, (await log.describe_queue(TOPIC)).settings["retries"]

    assert world.use(use) == ("finished", 8)


@pytest.mark.slow
def test_a_dead_letter_is_never_done_even_if_results_are_kept_later(world):
    async def use(log):
        caller = log.queue(TOPIC)
        dead = await caller.put(b"12 euros")
        await end_next(log.queue(TOPIC, results="none"), "fail", "card refused")
        assert (await caller.inspect(dead)).state == "finished"
        with pytest.raises(ConfigError, match='results="none"'):
            await caller.result(dead)
        fine = await caller.put(b"13 euros")
        await end_next(log.queue(TOPIC, results="keep"))
        with pytest.raises(UnknownTask, match="was not recorded"):
            await caller.result(dead)
        return [(await caller.inspect(each)).state for each in (dead, fine)]

    assert world.use(use) == ["finished", "done"]


@pytest.mark.quick_cases("True")
@pytest.mark.parametrize("new_leader", [False, True])
def test_a_task_in_flight_is_not_done_when_results_begin_to_be_kept(world, new_leader):
    async def take():
        (task,) = await world.log("old").queue(TOPIC, results="none").take(timeout=5)
        return task

    async def use(log):
        await log.queue(TOPIC, results="keep").take(timeout=0)
        # The old worker has discarded the task's result, and only its acknowledgement is still in flight.
        world.replica(world.leader()).queue_command(SettleTasks("workers", (0, 1)), ignore_result)
        await asyncio.sleep(1)
        with pytest.raises(UnknownTask, match="was not recorded"):
            await log.queue(TOPIC).result(task_id)
        return (await log.queue(TOPIC).inspect(task_id)).state

    (task_id,) = world.put(b"x")
    held = world.run(take(), "old")
    if new_leader:
        world.hand_over((world.leader() + 1) % 3)
    assert (held.value, world.use(use)) == (b"x", "finished")


@pytest.mark.slow
@pytest.mark.parametrize("is_first", [True, False])
def test_a_queue_does_not_report_tasks_before_its_start_as_done(world, is_first):
    async def use(log):
        return (await log.queue(TOPIC, group="late").inspect(f"0-0-{record.timestamp_ms}")).state

    async def write(log):
        async with log.producer() as producer:
            await producer.send(TOPIC, b"x")
        if not is_first:
            await log.queue(TOPIC).create()

    world.use(write)
    (record,) = world.read(TOPIC)
    world.call(world.dial(world.leader()), AlterQueueRequest(world.topic_id, 0, "late", OPEN, start=1))
    assert world.use(use) == "finished"


def test_a_task_whose_record_was_removed_before_it_ran_is_not_done():
    queue, before_level_8 = QueueState(0, keeps=False), QueueState(0, keeps=False)
    queue.configure(StoredSettings(3, 1.0, None, None, "none", None, None, "keep"), 0)
    for each in (queue, before_level_8):
        each.drop_below(5)
    assert (queue.is_recorded(4), queue.is_recorded(5)) == (False, True)
    assert not before_level_8.unrecorded, "a log from before level 8 must be replayed to the same state"


@pytest.mark.slow
def test_results_of_release_1_0_are_read_but_not_by_a_later_group(world):
    async def use(log):
        await log.create_topic(RESULTS, config={"cleanup_policy": "compact,delete"})
        queue = log.queue(TOPIC)
        task_id = await queue.put(b"x")
        await end_next(queue)
        async with log.producer() as producer:
            headers = [(STATE_HEADER, DONE), (TOPIC_HEADER, world.topic_id)]
            await producer.send(RESULTS, b"old", b"0-0", headers)
        await asyncio.sleep(1)
        assert await queue.result(task_id) == b"old"
        with pytest.raises(RequestTimeout):
            await log.queue(TOPIC, group="later").result(task_id, timeout=3)

    world.use(use)


def test_a_result_that_compaction_may_have_replaced_is_not_reported_as_success(world):
    async def use(log):
        await log.create_topic(RESULTS, config={"cleanup_policy": "compact,delete"})
        first, second = log.queue(TOPIC, group="first"), log.queue(TOPIC, group="second")
        task_id = await first.put(b"x")
        await end_next(first)
        await end_next(second, "done", b"second")
        with pytest.raises(UnknownTask, match="cleanup_policy"):
            await first.result(task_id)
        return await second.result(task_id)

    assert world.use(use) == b"second"


def test_results_can_have_their_own_serde(world):
    async def use(log):
        queue = log.queue(TOPIC, serde=serde.string, result_serde=serde.json)
        task_id = await queue.put("tea")
        assert (await end_next(queue, "done", {"paid": 3})).value == "tea"
        return await queue.result(task_id)

    assert world.use(use) == {"paid": 3}


def test_a_snapshot_keeps_settings_queue_generations_and_result_labels(world):
    async def use(log):
        await log.queue(TOPIC, group="first").put(b"x")
        await log.queue(TOPIC, results="none").create()
        await log.reset_queue(TOPIC, "latest")

    world.use(use)
    machine = world.replica(world.leader()).machine.copy()
    machine.queues.outbox.add([(0, b"a")], b"1:workers")
    machine.queues.outbox.add([(0, b"b")])
    restored = PartitionState.restore(machine.snapshot())
    queue = restored.queues.queue("workers")
    assert (queue.settings.results, list(queue.unrecorded)) == ("none", [(0, 1)])
    assert queue.life == restored.queues.next_life > restored.queues.queue("first").life
    assert restored.queues.outbox.labels == [b"1:workers", b""]
    assert restored == machine
