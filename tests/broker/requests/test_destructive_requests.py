"""With an archive, each destructive request has a restore point just before it."""

import asyncio
from contextlib import suppress

import pytest

from raftlog.broker.archiving.cuts.cut_maker import CutMaker
from raftlog.broker.archiving.cuts.cut_participant import CutParticipant
from raftlog.client.admin.groups import GroupAdmin
from raftlog.client.admin.topics import Admin
from raftlog.errors import GroupNotEmpty, NoRestorePoint, UnknownTopic
from simulator.environment.short_intervals import KEPT_S, UPKEEP, hurried
from tests.broker.archiving.archive_kit import Site
from tests.restoring.restore_kit import numbers, simulate, write

MISTAKES = {
    "topic": lambda log, **more: log.delete_topic("in", **more),
    "records": lambda log, **more: log.delete_records("in", "latest", **more),
    "retention": lambda log, **more: log.alter_topic("in", {"retention_ms": 1000}, **more),
    "compaction": lambda log, **more: log.alter_topic("in", {"cleanup_policy": "compact"}, **more),
    "group": lambda log, **more: log.delete_group("g", **more),
    "reset": lambda log, **more: log.reset_offsets("g", "in", "earliest", **more),
}


async def prepare(log):
    await log.create_topic("in")
    await write(log, "in", range(3))
    await log.commit_offsets("g", {("in", 0): 2})


async def requested_points(log):
    return [each for each in await log.points() if each.precedes]


@pytest.mark.quick_cases("group")
@pytest.mark.parametrize("mistake", MISTAKES)
def test_keeping_points_after_a_mistake_preserves_everything(mistake):
    async def scenario(log, site):
        await prepare(log)
        await MISTAKES[mistake](log)
        await log.keep_points("7d")
        await asyncio.sleep(2 * KEPT_S)
        (point,) = await requested_points(log)
        with suppress(UnknownTopic):
            await log.delete_topic("in")
        restored = await log.restore_topic("in", point.cut)
        assert (restored.records, restored.groups, restored.config) == (3, {"g": {0: 1}}, {})

    with hurried(UPKEEP):
        simulate(scenario)


@pytest.mark.parametrize("verb", ["deleting", "resetting"])
@pytest.mark.slow_cases("resetting")
def test_a_cluster_restore_brings_back_the_state_of_a_queue(verb):
    async def make_mistake(log):
        def change():
            return log.delete_queue("in") if verb == "deleting" else log.reset_queue("in", "latest")

        await log.create_topic("in", 3)
        await write(log, "in", [0], partition=0)
        async with log.queue("in") as queue:
            (task,) = await queue.take(timeout=10)
            with task, pytest.raises(GroupNotEmpty):
                await change()
        for index in range(3):
            await write(log, "in", [1 + index], partition=index)
        await change()
        return await requested_points(log)

    async def run_tasks(log):
        found = []
        async with log.queue("in") as queue:
            while tasks := await queue.take(timeout=5):
                with tasks[0] as task:
                    found.append(int(task.value))
        return sorted(found)

    site = Site(1)
    try:
        site.save()
        (point,) = site.ask(make_mistake)
        assert list(point.precedes) == [f"{verb} queue 'in' of group 'workers'"]
        site = site.next()
        site.restore(point.cut)
        assert site.ask(run_tasks) == [1, 2, 3]
    finally:
        site.cluster.close()


def test_commits_housekeeping_and_harmless_requests_take_no_point():
    async def scenario(log, site):
        await prepare(log)
        await log.commit_offsets("g", {("in", 0): 0})
        await log.alter_topic("in", {"max_message_bytes": 10_000})
        await log.delete_records("in", {("in", 0): 0})
        async with log.consumer("in", group="g") as consumer:
            await anext(aiter(consumer))
            with pytest.raises(GroupNotEmpty):
                await log.delete_group("g")
        await Admin(log._cluster).delete_records("in", "latest")
        await GroupAdmin(log._cluster).delete_group("g")
        await Admin(log._cluster).delete_topic("in")
        assert not await requested_points(log)

    simulate(scenario)


@pytest.mark.slow
def test_repeated_trims_take_one_point_an_hour_unless_one_is_required(caplog):
    async def scenario(log, site):
        async def trim(**more):
            for index in range(3):
                await write(log, "in", [1], partition=index)
            await log.delete_records("in", "latest", **more)
            return len(await requested_points(log))

        await log.keep_points("7d")
        await log.create_topic("in", 3)
        assert (await trim(), "restore point" in caplog.text) == (1, False)
        assert [await trim(), await trim()] == [1, 1]
        assert caplog.text.count("take one restore point an hour") == 1
        assert await numbers(log, "in") == []
        await asyncio.sleep(2 * KEPT_S)
        assert await trim() == 2
        assert await trim(require_point=True) == 3

    with hurried(UPKEEP):
        simulate(scenario, brokers=3)


def test_all_partitions_of_a_trim_share_one_point():
    async def scenario(log, site):
        await log.create_topic("in", 6)
        for index in range(6):
            await write(log, "in", [index], partition=index)
        await asyncio.sleep(2)  # After its minimum pause, the leader begins a requested cut at once.
        await log.delete_records("in", "latest", require_point=True)
        points = await requested_points(log)
        plans = [await log.restore_topic("in", each.cut, new_name="copy", dry_run=True) for each in points]
        assert [each.records for each in plans] == [6]

    simulate(scenario, brokers=3)


@pytest.mark.slow
@pytest.mark.parametrize("case", ["healthy", "transactions", "dead-0", "dead-2"])
def test_the_point_of_a_deleted_topic_has_every_acknowledged_record(case):
    async def scenario(log, site):
        async def produce():
            async with log.producer(linger_ms=0) as producer:
                while True:
                    if case == "transactions":
                        await write(log, "in", [len(acknowledged)])
                    else:
                        await (await producer.send("in", b"%d" % len(acknowledged)))
                    acknowledged.append(len(acknowledged))

        await log.create_topic("in", 3)
        await log.create_topic("unrelated", 3, 1)
        acknowledged, producing = [], asyncio.create_task(produce())
        await asyncio.sleep(0.5)
        if case.startswith("dead"):
            site.cluster.kill_broker(int(case[-1]))
        await log.delete_topic("in", require_point=True)
        await asyncio.gather(producing, return_exceptions=True)
        assert not (await log.restore_topic("in")).warnings
        assert set(await numbers(log, "in")) >= set(acknowledged) != set()

    simulate(scenario, brokers=3)


@pytest.mark.parametrize("mistake", MISTAKES)
@pytest.mark.slow_cases(*list(MISTAKES)[1:])
def test_without_a_point_a_call_stops_or_warns(mistake, caplog):
    async def scenario(log, site):
        await prepare(log)
        await log.mark_point("saved")
        site.store.is_away = True
        with pytest.raises(NoRestorePoint):
            await MISTAKES[mistake](log, require_point=True)
        await write(log, "in", [3])
        assert await numbers(log, "in", group="g") == [1, 2, 3]
        await MISTAKES[mistake](log, timeout=4)
        assert "Continuing without one" in caplog.text
        site.store.is_away = False
        if mistake == "topic":
            (warning,) = (await log.restore_topic("in")).warnings
            assert "lacks any records that were acknowledged after" in warning

    simulate(scenario)


@pytest.mark.slow
def test_brokers_that_respond_slowly_still_take_a_point_in_time(monkeypatch):
    async def serve_slowly(participant, request):
        await asyncio.sleep(0.3)
        return await serve(participant, request)

    async def scenario(log, site):
        await prepare(log)
        monkeypatch.setattr(CutParticipant, "serve", serve_slowly)
        for mistake in ("group", "topic"):
            await MISTAKES[mistake](log, require_point=True)
        assert len(await requested_points(log)) == 2

    serve = CutParticipant.serve
    simulate(scenario)


@pytest.mark.slow
def test_a_topic_reopens_if_the_broker_that_was_deleting_it_dies(monkeypatch):
    async def scenario(log, site):
        async def hang(maker, *_):
            closer.set_result(maker._host.broker_id)
            await asyncio.Event().wait()

        await log.create_topic("in", 3)
        closer = asyncio.get_running_loop().create_future()
        monkeypatch.setattr(CutMaker, "take_point", hang)
        deleting = asyncio.create_task(log.delete_topic("in"))
        site.cluster.kill_broker(await closer)
        deleting.cancel()
        for index in range(3):
            await write(log, "in", [index], partition=index)
        assert await numbers(log, "in") == [0, 1, 2]

    simulate(scenario, brokers=3)
