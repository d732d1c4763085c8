"""Tests that no argument of a queue is ignored, and that attempts and delays survive a change of leader."""

import asyncio
import gc
import weakref
from datetime import UTC, datetime, timedelta, timezone
from zoneinfo import ZoneInfo

import pytest

from raftlog.broker.queues.custom_task_ids import RESERVATION_MS, IdReservations
from raftlog.broker.queues.settler import Settler
from raftlog.errors import ConfigError, InvalidRecord, RequestTimeout, TaskLost, UnknownTask, UnknownTopic
from raftlog.state.partition import PartitionState
from tests.queues.queue_world import TOPIC, QueueWorld, take_all


@pytest.fixture
def world():
    with QueueWorld(3) as world:
        yield world


@pytest.fixture
def wide():
    with QueueWorld(3, partitions=6) as world:
        yield world


def on_queue(world, use, **settings):
    return world.use(lambda log: use(log.queue(TOPIC, **settings)))


def change_leader(world):
    world.hand_over((world.leader() + 1) % 3)


# -- put -----------------------------------------------------------------------------------------------------


def test_forwarded_headers_do_not_override_the_arguments(world):
    async def use(queue):
        await queue.put(b"first", delay=0.1, priority=1, id="poll-1", headers={"trace": b"abc"})
        (first,) = await queue.take()
        await queue.put(b"second", delay=30, priority=9, id="poll-2", headers=first.headers)
        plain = await queue.put(b"third", headers=iter(first.headers))
        (third,) = await take_all(queue)
        (second,) = await queue.take()
        assert (third.id, third.priority, tuple(third.headers)) == (plain, 0, (("trace", b"abc"),))
        assert (second.id, second.priority, second.headers[0]) == ("poll-2", 9, ("trace", b"abc"))

    on_queue(world, use, order="priority")


def test_a_delay_may_be_a_time_and_the_past_means_now(world):
    async def use(queue):
        now = datetime.fromtimestamp(queue._core.context.now_ms() / 1000, UTC)
        later = await queue.put(b"later", delay=now + timedelta(hours=1))
        await queue.put(b"past", delay=now - timedelta(hours=1))
        await queue.put_many([b"negative"], delay=-0.002)
        assert [task.value for task in await take_all(queue)] == [b"past", b"negative"]
        assert 3590 < (await queue.inspect(later)).due_in <= 3600
        with pytest.raises(ConfigError, match="ten years"):
            await queue.put(b"never", delay=now + timedelta(days=4000))

    on_queue(world, use)


def test_a_time_without_a_zone_is_rejected(world):
    async def use(queue):
        local = datetime.fromtimestamp(queue._core.context.now_ms() / 1000 + 3600, UTC).astimezone()
        naive = local.replace(tzinfo=None)
        with pytest.raises(ConfigError, match=r"must have a time zone.*delay\.astimezone\(\)"):
            await queue.put(b"later", delay=naive)
        assert await queue.size() == 0

        task_id = await queue.put(b"later", delay=naive.astimezone())
        assert await take_all(queue) == []
        assert 3590 < (await queue.inspect(task_id)).due_in <= 3600

    on_queue(world, use)


def test_a_custom_id_is_deduplicated_by_a_client_that_has_not_seen_new_partitions(world):
    ids = [f"invoice-{number}" for number in range(8)]

    async def use(log):
        async with world.log("user") as one, world.log("user") as other:
            asking, putting = one.queue(TOPIC), other.queue(TOPIC)
            await asyncio.gather(asking.size(), putting.size())
            await log.add_partitions(TOPIC, 3, allow_key_reorder=True)
            for each in ids:
                await log.queue(TOPIC).put(b"x", id=each)
            for each in ids:
                assert await asking.status(each) == "waiting"
                await putting.put(b"x", id=each)

    world.use(use)
    assert len(world.read(TOPIC)) == len(ids)


def test_a_custom_id_that_is_put_with_two_keys_at_once_creates_one_task(wide):
    async def use(queue):
        await asyncio.gather(
            *(
                queue.put(b"x", b"%d-%d" % (each, key), id=f"id-{each}")
                for each in range(10)
                for key in (0, 1)
            )
        )

    on_queue(wide, use)
    assert len(wide.read(TOPIC)) == 10


def test_the_reservation_of_an_id_expires():
    reservations = IdReservations()
    assert reservations.reserve(b"topic", 7, 1, 0)
    assert reservations.reserve(b"other", 7, 2, 0)
    assert not reservations.reserve(b"topic", 7, 2, RESERVATION_MS - 1)
    assert reservations.reserve(b"topic", 7, 2, RESERVATION_MS)


@pytest.mark.slow
def test_a_dropped_queue_is_freed_but_its_tasks_can_still_be_settled(world):
    async def use(log):
        queue = log.queue(TOPIC)
        task_id = await queue.put(b"x")
        (task,) = await queue.take()
        core = weakref.ref(queue._core)
        del queue
        await asyncio.sleep(5)
        task.done(b"late")
        del task
        assert await log.queue(TOPIC).result(task_id) == b"late"
        await asyncio.sleep(60)
        gc.collect()
        assert core() is None

    world.use(use)


def test_edge_cases_of_queue_arguments(world):
    async def use(queue):
        task_id = await queue.put(b"x")
        (task,) = await queue.take()
        task.progress(sum([1 / 9] * 9) + 1e-15)
        await asyncio.sleep(1)
        assert (await queue.inspect(task_id, timeout=0)).progress == 1.0
        began = world.loop.time()
        with pytest.raises(RequestTimeout, match="has not ended"):
            await queue.result(task_id, timeout=0)
        assert world.loop.time() - began < 1.9, "timeout=0 should check once and not wait"
        task.done(b"result")
        await queue.flush()
        assert await queue.result(task_id, timeout=0) == b"result"
        with pytest.raises(UnknownTask):
            await queue.inspect("2026-12-26")

    on_queue(world, use)


# -- attempts and delays -------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_task_that_never_started_does_not_count_against_its_keys_rate(wide):
    async def use(queue):
        done = []

        async def handle(task):
            await asyncio.sleep(0.05)
            done.append(task.key)

        working = asyncio.create_task(queue.work(handle, 2))
        await asyncio.sleep(1)
        await queue.put_many([b"x"] * 30, keys=[b"%d" % each for each in range(30)])
        await asyncio.sleep(10)
        queue.stop()
        await working
        return len(done)

    assert on_queue(wide, use, key_rate_limit=1 / 60) == 30


def test_a_task_that_started_and_was_released_counts_against_its_keys_rate(world):
    async def use(queue):
        await queue.put(b"x", b"ann")
        (await queue.take())[0].release()
        return await queue.take(timeout=30)

    assert on_queue(world, use, key_rate_limit=1 / 60) == []


@pytest.mark.slow
def test_a_new_leader_distinguishes_lost_workers_from_other_failures(world):
    world.put(b"raises", b"slow", b"kills")
    held = []

    async def fail_once(queue):
        raises, _slow, kills = await take_all(queue, 0.3)
        raises.retry(0)
        kills.release(5)
        await asyncio.sleep(3)

    async def hold():
        queue = world.log("victim").queue(TOPIC, time_limit=None)
        while len(held) < 3:
            held.extend(await queue.take(3))
        held[0].release(20)
        held[1].release(20)
        await queue.flush()
        held.append(None)
        await asyncio.sleep(999)

    on_queue(world, fail_once, time_limit=2)
    world.start("victim", hold())
    world.until(lambda: len(held) == 4)
    world.kill("victim")
    held[2]._lose()  # Mark the task as lost, or its finalizer would call into the killed process.
    world.loop.run_for(3)
    change_leader(world)
    world.loop.run_for(20)
    machine = PartitionState.restore(world.replica(world.leader()).machine.snapshot())
    assert machine.queues.queue("workers").lost_workers == {2: 1}
    tasks = on_queue(world, lambda queue: take_all(queue, 3))
    seen = {task.value: (task.failed, task.is_suspect) for task in tasks}
    assert seen == {b"raises": (1, False), b"slow": (1, False), b"kills": (1, True)}


@pytest.mark.slow
def test_the_delay_of_a_released_task_survives_a_change_of_leader(world):
    (task_id,) = world.put(b"x")

    async def release(queue):
        (await queue.take())[0].release(3600)
        await queue.flush()

    async def check(log):
        queue = log.queue(TOPIC)
        assert await queue.take(timeout=10) == []
        status = await queue.inspect(task_id)
        assert (status.state, status.failed, (await log.describe_queue(TOPIC)).failed) == ("delayed", 0, 0)
        assert 3500 < status.due_in < 3600

    on_queue(world, release)
    change_leader(world)
    world.use(check)


@pytest.mark.slow
def test_a_retry_delay_of_more_than_an_hour_is_kept(world):
    async def use(queue):
        task_id = await queue.put(b"x")
        (await queue.take())[0].retry()
        await queue.flush()
        return (await queue.inspect(task_id)).due_in

    assert on_queue(world, use, retry_delay="6h") == pytest.approx(6 * 3600, abs=5)


@pytest.mark.slow
def test_after_retries_are_lowered_the_failure_reason_names_no_worker(world):
    (task_id,) = world.put(b"x")

    async def fail_twice(queue):
        for _ in range(2):
            (await queue.take())[0].retry(0)

    async def reason(queue):
        assert await queue.take(timeout=3) == []
        return (await queue.inspect(task_id)).note

    on_queue(world, fail_twice)
    assert on_queue(world, reason, retries=1).endswith(
        "after 2 attempts (retries=1): the task failed in 2 of them"
    )


@pytest.mark.slow
def test_a_result_that_cannot_be_written_does_not_repeat_the_work_if_it_is_named(world):
    async def use(queue):
        task_id = await queue.put(b"x")
        with (await queue.take())[0] as task:
            task.result = object()
        assert await queue.take(timeout=5) == []
        return await queue.inspect(task_id)

    status = on_queue(world, use, dead_letter_on=InvalidRecord)
    assert (status.state, "pydantic model, got object" in status.note) == ("failed", True)


@pytest.mark.slow
def test_each_new_kind_of_failure_and_each_last_attempt_has_a_traceback(world, caplog):
    async def use(queue):
        await queue.put_many([b"outage"] * 25 + [b"bug"])
        while await queue.size():
            for task in await queue.take(timeout=0):
                with task:
                    if task.value == b"bug":
                        raise KeyError("id")
                    if task.attempt == 1:
                        raise ConnectionError("away")

    on_queue(world, use, retries=3, retry_delay=0)
    logged = [each.exc_info[0] for each in caplog.records if each.exc_info]
    assert logged == [ConnectionError, KeyError, KeyError]


def test_a_transaction_reports_a_deleted_result_topic_and_the_retry_recreates_it(world):
    async def use(log):
        queue, producer = log.queue(TOPIC), log.producer(transactional_id="chain")
        await queue.create()
        task_id = await queue.put(b"x")
        (task,) = await queue.take()
        task.result = b"made"
        await log.delete_topic(f"{TOPIC}.results")
        with pytest.raises(UnknownTopic):
            async with producer.transaction() as txn:
                await txn.finish(task)
        async with producer.transaction() as txn:
            await txn.finish(task)
        return await queue.result(task_id)

    assert world.use(use) == b"made"


def test_a_task_whose_last_attempt_fails_after_finish_becomes_a_dead_letter(world, monkeypatch):
    stage = Settler.stage
    rejections = []

    def stage_before_the_marker(self, worker, producer, previous_commit, tasks, respond):
        """Respond as a leader does while the marker of the user's abort is still on its way."""
        if 0 < len(rejections) < 4:
            rejections.append(producer)
            raise TaskLost("being finished by another transaction", offsets=list(tasks.packed()))
        rejections.append(producer)
        stage(self, worker, producer, previous_commit, tasks, respond)

    async def use(log):
        producer = log.producer(transactional_id="chain")

        async def fail(task):
            async with producer.transaction() as txn:
                await txn.finish(task)
                raise KeyError("after finish")

        await log.queue(TOPIC, retries=0).work(fail, until="end")

    monkeypatch.setattr(Settler, "stage", stage_before_the_marker)
    world.put(b"x")
    world.use(use)
    (letter,) = world.read(f"{TOPIC}.dead")
    assert b"after finish" in dict(letter.headers)["dead.error"]


# -- schedules -----------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_retried_and_extra_tasks_of_a_schedule_never_overlap(wide):
    async def use(log):
        queue = log.queue(TOPIC, order="key")
        await log.set_schedule(TOPIC, "sweep", b"x", cron="@yearly", headers={"trace": b"1"})
        ended = []
        for end in ("fail", "done"):
            ended.append(await log.run_schedule(TOPIC, "sweep"))
            (task,) = await queue.take()
            assert (task.id, task.key, task.value, task.headers[0]) == (
                ended[-1],
                b"sweep",
                b"x",
                ("trace", b"1"),
            )
            getattr(task, end)()
            await queue.flush()
        await log.retry_dead_letters(TOPIC, "all")
        await log.retry_task(TOPIC, ended[1])
        await log.run_schedule(TOPIC, "sweep")
        assert (len(await take_all(queue)), await queue.size()) == (1, 3)
        with pytest.raises(ConfigError, match="no schedule 'swep'"):
            await log.run_schedule(TOPIC, "swep")

    wide.use(use)
    assert {each.partition for each in wide.read(TOPIC)} == {0}


def test_schedules_accept_aliases_and_zone_objects(world):
    async def use(log):
        daily = await log.set_schedule(TOPIC, "a", cron="@daily", timezone=ZoneInfo("Europe/Berlin"))
        weekly = await log.set_schedule(TOPIC, "b", None, cron="@weekly", timezone=UTC)
        assert (daily.cron, daily.timezone) == ("0 0 * * *", "Europe/Berlin")
        assert (weekly.cron, weekly.timezone) == ("0 0 * * 0", "UTC")
        await log.run_schedule(TOPIC, "b")
        with pytest.raises(ConfigError, match="@hourly, @daily"):
            await log.set_schedule(TOPIC, "c", cron="@reboot")
        with pytest.raises(ConfigError, match="ZoneInfo"):
            await log.set_schedule(TOPIC, "c", cron="@daily", timezone=timezone(timedelta(hours=1)))

    world.use(use)
    assert [each.value for each in world.read(TOPIC)] == [None]
