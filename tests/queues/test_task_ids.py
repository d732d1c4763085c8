"""Tests that an id finds only its own task, that private ids need their token, and that the id of a retried
task leads to its successor.
"""

import asyncio

import pytest

import raftlog
from raftlog import aio
from raftlog.errors import PermissionDenied, TaskCancelled, TaskFailed, UnknownTask
from raftlog.model.id_checksums import checksum_of, ids_of_range
from raftlog.queues.task import TaskId
from raftlog.queues.task_ids import TaskIds
from raftlog.testing.local_cluster import LocalCluster
from tests.queues.queue_world import TOPIC, QueueWorld, take_all


def simulated(use, brokers=1):
    with QueueWorld(brokers) as world:
        world.use(use)


async def assert_unknown(log, queue, task_id):
    for ask in (queue.result, queue.inspect, queue.status, queue.cancel):
        with pytest.raises(UnknownTask):
            await ask(task_id)
    for ask in (log.describe_task, log.retry_task, log.remove_task):
        with pytest.raises(UnknownTask):
            await ask(TOPIC, task_id)


async def fail_next(queue):
    (task,) = await queue.take(timeout=30)
    task.fail("no disk")
    await queue.flush()


@pytest.mark.quick_cases("CreateTime")
@pytest.mark.parametrize("timestamps", ["CreateTime", "LogAppendTime"])
def test_an_id_with_another_timestamp_finds_nothing(timestamps):
    async def use(log):
        await log.alter_topic(TOPIC, {"message_timestamp_type": timestamps})
        await asyncio.sleep(2)
        async with log.queue(TOPIC) as putter, log.queue(TOPIC) as other:
            ids = [await putter.put(b"a"), *await putter.put_many([b"b", b"c"])]
            tasks = await take_all(putter)
            tasks[0].done(b"A")
            await putter.flush()
            for valid in (ids[0], ids[2]):
                for time_ms in (TaskId.parse(valid).time_ms - 1, 9_999_999_999_999):
                    for queue in (putter, other):
                        await assert_unknown(log, queue, str(TaskId.parse(valid)._replace(time_ms=time_ms)))
            for valid in (ids, [task.id for task in tasks]):
                assert [(await other.inspect(each)).state for each in valid] == ["done", "running", "running"]
            assert timestamps == "CreateTime" or ids[0] != tasks[0].id, "the clocks should differ"

    simulated(use)


def test_an_id_from_beyond_the_end_does_not_find_the_next_task():
    async def use(log):
        async with log.queue(TOPIC) as queue:
            await queue.put(b"a")
            with pytest.raises(UnknownTask):
                await queue._core.lookup.find("0-1-9999999999999")

    simulated(use)


def test_checks_read_nothing_for_own_tasks_and_read_ahead_for_others(monkeypatch):
    reads, read = [], TaskIds._read
    monkeypatch.setattr(TaskIds, "_read", lambda *args: reads.append(args) or read(*args))

    async def use(log):
        async with log.queue(TOPIC) as putter, log.queue(TOPIC) as other:
            ids = [await putter.put(b"a") for _ in range(20)] + await putter.put_many([b"b"] * 20)
            for queue, expected in ((putter, 0), (other, 1)):
                assert {await queue.status(each) for each in ids} == {"waiting"}
                assert len(reads) == expected

    simulated(use)


@pytest.mark.slow
@pytest.mark.parametrize("is_expired", [False, True])
def test_a_private_task_is_found_only_with_its_token(is_expired):
    async def use(log):
        async with log.queue(TOPIC, private_ids=True) as putter, log.queue(TOPIC) as worker:
            ids = [*await putter.put_many([b"a", b"b"]), await putter.put(b"c", id="mine")]
            ids.append(await worker.put(b"plain"))
            assert [each.id for each in await log.tasks(TOPIC)] == ids
            tasks = await take_all(worker)
            assert [task.id for task in tasks] == ids
            wrong = [
                str(TaskId.of(task)._replace(token=token))
                for task in tasks[:3]
                for token in ("", "t" + "0" * 32)
            ]
            for each in wrong:
                await assert_unknown(log, worker, each)
            for task in tasks:
                task.fail("no disk") if task.value == b"b" else task.done(task.value.upper())
            await worker.flush()
            assert [each.task for each in await log.dead_letters(TOPIC)] == [ids[1]]
        if is_expired:
            world.cluster.invariants.groups[world.topic_id, 0].requested_starts.add(4)
            await log.delete_records(TOPIC, {(TOPIC, 0): 4})
        async with log.queue(TOPIC) as queue:
            for each in wrong:
                for ask in (queue.result, queue.inspect, queue.cancel):
                    with pytest.raises(UnknownTask):
                        await ask(each)
            assert [await queue.result(ids[at]) for at in (0, 2, 3)] == [b"A", b"C", b"PLAIN"]
            with pytest.raises(TaskFailed):
                await queue.result(ids[1])

    with QueueWorld(1) as world:
        world.use(use)


def test_forwarded_headers_do_not_pass_the_token_on():
    async def use(log):
        async with log.queue(TOPIC, private_ids=True) as private, log.queue(TOPIC) as plain:
            first = await private.put(b"a")
            (task,) = await plain.take(timeout=30)
            tokens = [
                TaskId.parse(each).token
                for each in (first, *[await q.put(b"b", headers=task.headers) for q in (private, plain)])
            ]
            assert len(set(tokens)) == 3
            assert tokens[2] == ""
            task.done()

    simulated(use)


@pytest.mark.slow
@pytest.mark.parametrize("custom", [None, "mine"])
@pytest.mark.parametrize("private", [False, True])
def test_the_original_id_leads_through_two_retries_to_the_result(private, custom):
    async def use(log):
        async with log.queue(TOPIC, private_ids=private) as caller, log.queue(TOPIC) as worker:
            original = await caller.put(b"a", id=custom)
            for _ in range(2):
                await fail_next(worker)
                with pytest.raises(TaskFailed, match="no disk"):
                    await caller.result(original)
                (outcome,) = await log.retry_dead_letters(TOPIC, "all")
                assert bool(TaskId.parse(outcome.task).token) == private
                assert (await caller.inspect(original)).state == "waiting"
                assert (await log.describe_task(TOPIC, original)).id == outcome.task
            waiting = asyncio.ensure_future(caller.result(original))
            (await worker.take(timeout=30))[0].done(b"A")
            assert await waiting == b"A"
            with pytest.raises(UnknownTask, match=f"already retried as task '{outcome.task}'"):
                await log.retry_task(TOPIC, original)
        async with log.queue(TOPIC) as fresh:
            assert await fresh.result(original) == (await log.describe_task(TOPIC, original)).result == b"A"

    simulated(use, 3)


@pytest.mark.slow
def test_cancelling_the_original_id_cancels_the_successor():
    async def use(log):
        async with log.queue(TOPIC) as queue:
            original = await queue.put(b"a")
            await fail_next(queue)
            successor = await log.retry_task(TOPIC, original)
            assert await queue.cancel(original)
            for each in (original, successor):
                with pytest.raises(TaskCancelled):
                    await queue.result(each)
            assert not await queue.cancel(original)

    simulated(use)


@pytest.mark.slow
def test_an_old_dead_letter_does_not_hide_the_result_of_a_run_after_a_reset():
    async def use(log):
        async with log.queue(TOPIC) as queue:
            original = await queue.put(b"a")
            await fail_next(queue)
        await asyncio.sleep(5)
        await log.reset_queue(TOPIC, "earliest")
        async with log.queue(TOPIC) as queue:
            (await queue.take(timeout=30))[0].done(b"A")
            await queue.flush()
        (outcome,) = await log.retry_dead_letters(TOPIC, "all")
        assert outcome.refusal is None
        async with log.queue(TOPIC) as queue:
            assert await queue.result(original, timeout=5) == b"A"

    simulated(use)


@pytest.mark.slow
def test_a_custom_dead_letter_topic_is_found_and_its_other_queues_are_left_alone(caplog):
    async def use(log):
        await log.create_topic("other", partitions=1)
        ids = {}
        for topic in ("other", TOPIC):
            async with log.queue(topic, dead_letters="failures") as queue:
                ids[topic] = await queue.put(b"a")
                await fail_next(queue)
        assert [each.task for each in await log.dead_letters(TOPIC)] == [ids[TOPIC]]
        assert (await log.describe_task(TOPIC, ids[TOPIC])).letter == "0:2"
        assert [each.letter for each in await log.retry_dead_letters(TOPIC, "all")] == ["0:2"]
        assert [each.task for each in await log.dead_letters("other")] == [ids["other"]]
        await log.create_topic("other.dead")
        assert await log.dead_letters("other") == []
        assert "also write to failures" in caplog.text

    simulated(use)


@pytest.mark.slow
@pytest.mark.parametrize("on_results", [(), ("read",)])
def test_users_with_the_permissions_of_earlier_releases_get_results_and_retry(on_results, caplog):
    users = dict.fromkeys(("admin", "caller", "operator"), "secret")
    with LocalCluster(users=users, super_users=["admin"]) as cluster:
        log = cluster.log
        log.create_topic("videos", partitions=1)
        log.allow("caller", "write", "topic", "videos")
        log.allow("caller", "read", "topic", "videos.results")
        log.allow("caller", "describe", "group", "workers")
        for name in ("videos", "videos.dead"):
            log.allow("operator", ["read", "write"], "topic", name)
        for operation in on_results:
            log.allow("operator", operation, "topic", "videos.results")
        log.allow("operator", "read", "group", "*")
        log.allow("operator", "write", "transactional-id", "videos.revive-", prefix=True)
        with log.queue("videos", private_ids=True) as queue:
            done, failed = queue.put_many([b"a", b"b"])
            queue.take(timeout=30)[0].done(b"A")
            queue.take(timeout=30)[0].fail("no disk")
        with raftlog.connect(servers=cluster.servers, user="caller", password="secret") as caller:
            queue = caller.queue("videos", private_ids=True)
            assert queue.result(done) == b"A"
            with pytest.raises(UnknownTask):
                queue.result(done.rpartition("-")[0])
            with pytest.raises(PermissionDenied):
                queue.inspect(failed)
        with raftlog.connect(servers=cluster.servers, user="operator", password="secret") as operator:
            (outcome,) = operator.retry_dead_letters("videos", "all")
        assert [each.id for each in log.tasks("videos")] == [outcome.task]
        assert "will not lead to the new tasks" in caplog.text


async def assert_not_guessable(log, queue, task_id):
    task = TaskId.parse(task_id)
    assert task.checksum
    for guess in (task._replace(checksum=""), task._replace(checksum="k" + "0" * 16)):
        await assert_unknown(log, queue, str(guess))
    with pytest.raises(UnknownTask):
        await queue.result(str(task._replace(token="t" + "0" * 32)))


@pytest.mark.quick_cases("True")
@pytest.mark.parametrize("is_deleted", [False, True])
def test_an_id_cannot_be_derived_from_another(is_deleted):
    async def use(log):
        async with log.queue(TOPIC) as queue:
            ids = [await queue.put(b"a"), *await queue.put_many([b"b"] * 20)]
            assert [each.id for each in await log.tasks(TOPIC)] == ids
            tasks = await take_all(queue)
            assert [task.id for task in tasks] == ids[: len(tasks)]
            for task in tasks:
                task.done(b"result")
            await queue.flush()
        if is_deleted:
            world.cluster.invariants.groups[world.topic_id, 0].requested_starts.add(2)
            await log.delete_records(TOPIC, {(TOPIC, 0): 2})

        own, other = map(TaskId.parse, ids[:2])
        async with log.queue(TOPIC) as queue:
            await assert_unknown(log, queue, str(other._replace(checksum=own.checksum)))
            await assert_not_guessable(log, queue, ids[1])
            assert await queue.result(ids[1]) == b"result"
        assert len({TaskId.parse(each).checksum for each in ids}) == len(ids)

    with QueueWorld(1) as world:
        world.use(use)


def test_tasks_from_before_the_first_checksum_keep_their_plain_ids_also_after_a_restart():
    async def put_as_an_earlier_release(log):
        async with log.producer() as producer:
            written = await (await producer.send(TOPIC, b"old"))
        async with log.queue(TOPIC) as queue:
            return f"0-0-{written.timestamp_ms}", await queue.put(b"new")

    async def use(log):
        async with log.queue(TOPIC) as queue:
            tasks = await take_all(queue)
            assert [task.id for task in tasks] == [old, new]
            for task in tasks:
                task.done(task.value.upper())
            assert await queue.result(old) == b"OLD"
            await assert_not_guessable(log, queue, new)

    with QueueWorld(1) as world:
        old, new = world.use(put_as_an_earlier_release)
        world.restart_all()
        world.use(use)


def test_a_put_into_a_recreated_topic_returns_a_valid_id():
    async def use(log):
        async with (
            log.queue(TOPIC) as queue,
            aio.Log(world.cluster.bootstrap, lambda _: world.cluster.client("user")) as other,
        ):
            await queue.put(b"first")
            await other.delete_topic(TOPIC)
            await other.create_topic(TOPIC)
            task_id = await queue.put(b"second")
            assert (await other.describe_task(TOPIC, task_id)).value == b"second"

    with QueueWorld(1) as world:
        world.use(use)


@pytest.mark.parametrize("offsets", [range(1), range(15, 17), range(5, 70), range(32, 48)])
def test_the_ids_of_a_batch_are_those_of_its_single_tasks(offsets):
    singles = [
        str(TaskId(3, offset, 1000, checksum=checksum_of(bytes(16), 3, offset, 1000))) for offset in offsets
    ]
    assert ids_of_range(bytes(16), 3, offsets, 1000) == singles
    assert set(singles).isdisjoint(ids_of_range(b"another topic id", 3, offsets, 1000))
