"""Tests that a schedule enqueues exactly one task per occurrence, whatever happens to the brokers and their
clocks.
"""

from datetime import timedelta

import pytest

from raftlog.errors import (
    ConfigError,
    InvalidRecord,
    RecordTooLarge,
    UnknownTopic,
)
from raftlog.net.rpc_schedules import DescribeSchedulesRequest
from raftlog.security.acls import Operation, Resource
from raftlog.state.schedules import AnnounceOccurrence
from simulator.environment.sim_cluster import broker_name
from tests.broker.archiving.archive_kit import Site, close_clusters  # noqa: F401
from tests.broker.users_kit import acl, dial_as, set_acls
from tests.queues.queue_world import TOPIC, QueueWorld, work

MINUTE = 60_000
HOUR = 60 * MINUTE


def repeat(world, name="tick", value=b"v", **options):
    return world.use(lambda log: log.set_schedule(TOPIC, name, value, **options))


def described(world):
    return world.use(lambda log: log.describe_schedules())


def times(records, name="tick"):
    return [int(dict(each.headers)["task.scheduled"]) for each in records if each.key == name.encode()]


def assert_one_each(world, first_ms, every_ms, at_least):
    found = times(world.read(TOPIC))
    assert len(found) >= at_least
    assert found == list(range(first_ms, first_ms + len(found) * every_ms, every_ms))


def set_clocks(world, jump_ms):
    for broker_id in world.cluster.disks:
        world.loop.adjust_clock(broker_name(broker_id), jump_ms=jump_ms)


@pytest.mark.slow
def test_workers_get_tasks_on_time_without_a_process_that_puts_them():
    with QueueWorld(3, partitions=2) as world:
        first_ms = repeat(world, every=timedelta(seconds=5), headers={"by": b"me"}).next_ms
        world.kill("user")
        done = []
        world.start("worker", work(world.log("worker"), done))
        world.until(lambda: len(done) == 3)
        assert 0 <= world.loop.wall_ms() - (first_ms + 10_000) < 200
        last = world.read(TOPIC)[-1]
        assert (last.key, last.value) == (b"tick", b"v")
        assert last.headers == (
            ("by", b"me"),
            ("task.schedule", b"tick"),
            ("task.scheduled", b"%d" % (first_ms + 10_000)),
        )
        (schedule,) = described(world)
        assert (schedule.last_ms, schedule.next_ms) == (first_ms + 10_000, first_ms + 15_000)
        assert schedule.last_task.startswith(f"0-{last.offset}-{last.timestamp_ms}-")
        assert world.use(lambda log: log.describe_task(TOPIC, schedule.last_task), "reader").value == b"v"


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2])
def test_one_task_per_occurrence_while_leaders_are_killed_partitioned_and_restarted(seed):
    with QueueWorld(3, seed=seed) as world:
        first_ms = repeat(world, every=1, missed="skip").next_ms
        # Cut the power at different moments while the entries of an occurrence are being committed.
        for steps in range(4):
            leader = world.leader()
            replica = world.replica(leader)
            world.until(lambda replica=replica: replica.staged.next_offset > replica.machine.next_offset)
            world.loop.run_for(steps * 0.0007)
            world.cluster.cut_power(leader)
            world.leader(but=leader)
            world.restart_all()
            world.loop.run_for(1.5)
        for broker_id in range(3):
            world.cluster.kill_broker(broker_id)
        world.loop.run_for(5)
        world.restart_all()
        world.loop.run_for(3)
        world.isolate(world.leader())
        world.loop.run_for(6)
        assert_one_each(world, first_ms, 1000, (world.loop.wall_ms() - first_ms) // 1000)


@pytest.mark.slow
def test_new_leader_enqueues_an_occurrence_that_its_predecessor_only_announced():
    with QueueWorld(3) as world:
        first_ms = repeat(world, every=10).next_ms
        leader = world.leader()

        async def announce():
            world.replica(leader).queue_command(AnnounceOccurrence("tick", first_ms, 1), lambda *_: None)

        world.run(announce(), broker_name(leader))
        world.until(lambda: all(world.replica(each).machine.schedules.announced for each in range(3)))
        world.cluster.kill_broker(leader)
        world.loop.run_for(11)
        assert_one_each(world, first_ms, 10_000, 1)


def test_missed_occurrences_are_caught_up_as_each_schedule_specifies():
    with QueueWorld(1) as world:
        repeat(world, "skip", cron="0 * * * *", missed="skip")
        repeat(world, "once", cron="0 * * * *")
        first_ms = repeat(world, "all", cron="0 * * * *", missed="all", missed_max=150).next_ms
        world.cluster.kill_broker(0)
        set_clocks(world, first_ms + 199 * HOUR + 5 * MINUTE - world.loop.wall_ms())
        for _ in range(2):
            world.restart_all()
            world.loop.run_for(3)
            records = world.read(TOPIC)
            assert times(records, "skip") == []
            assert times(records, "once") == [first_ms + 199 * HOUR]
            assert times(records, "all") == [first_ms + hours * HOUR for hours in range(50, 200)]
            world.cluster.kill_broker(0)


@pytest.mark.slow
def test_skewed_or_rewound_clocks_enqueue_nothing_twice():
    with QueueWorld(3) as world:
        first_ms = repeat(world, every=1).next_ms
        world.loop.run_for(3)
        behind = (world.leader() + 1) % 3
        world.loop.adjust_clock(broker_name(behind), jump_ms=-2500)
        world.hand_over(behind)
        world.loop.run_for(4)
        set_clocks(world, -2000)
        world.loop.run_for(5)
        assert_one_each(world, first_ms, 1000, 7)


def test_a_clock_that_was_a_year_ahead_does_not_silence_a_schedule():
    with QueueWorld(1) as world:
        repeat(world, every=2)
        set_clocks(world, 8760 * HOUR)
        world.loop.run_for(3)
        set_clocks(world, -8760 * HOUR)
        now_ms = world.loop.wall_ms()
        world.loop.run_for(9)
        found = times(world.read(TOPIC))
        assert len(found) == len(set(found))
        assert 3 <= len([each for each in found if now_ms <= each < now_ms + HOUR]) <= 5


def test_a_clock_that_is_a_year_behind_for_a_moment_repeats_nothing():
    with QueueWorld(1) as world:
        first_ms = repeat(world, every=3600).next_ms
        set_clocks(world, first_ms + 5 * MINUTE - world.loop.wall_ms())
        for jump_ms in (0, -8760 * HOUR, 8760 * HOUR):
            set_clocks(world, jump_ms)
            world.loop.run_for(6)
        assert times(world.read(TOPIC)) == [first_ms]


def test_setting_a_schedule_is_idempotent_and_a_new_value_keeps_its_times():
    with QueueWorld(1) as world:
        first = repeat(world, cron="0  3 * * *", timezone="Asia/Tokyo")
        index = world.replica(0).machine.applied_index
        assert repeat(world, cron="0 3 * * *", timezone="Asia/Tokyo") == first
        assert world.replica(0).machine.applied_index == index
        first_ms = repeat(world, every=1).next_ms
        for number in range(8):
            world.loop.run_for(0.499)
            repeat(world, value=b"%d" % number, every=1)
        world.loop.run_for(1)
        assert world.use(lambda log: log.delete_schedule(TOPIC, "tick"))
        assert not world.use(lambda log: log.delete_schedule(TOPIC, "tick"))
        records = world.read(TOPIC)
        world.loop.run_for(3)
        assert world.read(TOPIC) == records
        assert records[-1].value == b"7"
        assert_one_each(world, first_ms, 1000, 4)


def test_schedules_survive_added_partitions_and_end_with_their_topic():
    config = {"cleanup_policy": "compact", "message_timestamp_type": "LogAppendTime"}
    with QueueWorld(1, topic_config=config) as world:
        first_ms = repeat(world, every=1).next_ms
        world.use(lambda log: log.add_partitions(TOPIC, 3, allow_key_reorder=True))
        world.loop.run_for(3)
        assert_one_each(world, first_ms, 1000, 3)

        async def make_anew(log):
            assert len(await log.describe_schedules(TOPIC)) == 1
            await log.delete_topic(TOPIC)
            with pytest.raises(UnknownTopic):
                await log.set_schedule(TOPIC, "tick", every=1)
            await log.create_topic(TOPIC)
            assert await log.describe_schedules(TOPIC) == []

        world.use(make_anew)
        world.loop.run_for(3)
        assert world.read(TOPIC) == []


def test_scheduled_task_that_the_topic_rejects_waits_and_reports_why():
    with QueueWorld(1) as world:
        first_ms = repeat(world, value=bytes(5000), every=2).next_ms
        world.use(lambda log: log.alter_topic(TOPIC, {"max_message_bytes": 2000}))
        world.loop.run_for(3)
        index = world.replica(0).machine.applied_index
        world.loop.run_for(6)
        assert world.replica(0).machine.applied_index == index
        assert "max_message_bytes is 2000" in described(world)[0].problem
        with pytest.raises(RecordTooLarge):
            repeat(world, "other", bytes(5000), every=2)
        world.use(lambda log: log.alter_topic(TOPIC, {"max_message_bytes": 9000}))
        world.loop.run_for(6)
        assert described(world)[0].problem is None
        assert_one_each(world, first_ms, 2000, 7)


@pytest.mark.usefixtures("close_clusters")
def test_schedules_resume_after_a_restore_from_the_archive():
    site = Site(1)
    site.create(TOPIC)
    first_ms = site.ask(lambda log: log.set_schedule(TOPIC, "tick", every=1)).next_ms
    site.cluster.loop.run_for(3)
    site.save()
    now_ms = site.cluster.loop.wall_ms()
    site = site.next()
    site.cluster.loop.adjust_clock(broker_name(0), jump_ms=now_ms + 10_000 - site.cluster.loop.wall_ms())
    site.restore()
    site.cluster.loop.run_for(3)

    async def read(log):
        async with log.consumer(TOPIC) as consumer:
            return times([each async for each in consumer.records(until="end")])

    found = site.ask(read)
    assert found[-1] > now_ms + 10_000
    assert found == list(range(first_ms, found[-1] + 1, 1000))


def test_wrong_schedules_are_refused():
    wrong = [
        (ConfigError, {}),
        (ConfigError, {"every": 5, "cron": "* * * * *"}),
        *((ConfigError, {"every": each}) for each in (0, 0.5, True, "often", float("nan"), 1e300, 10**400)),
        *((ConfigError, {"cron": each}) for each in ("", 5, "every day", "\ud800")),
        *((ConfigError, {"every": 5, "name": each}) for each in ("", "a\nb", "x" * 201, 7, "\ud800")),
        (ConfigError, {"every": 5, "missed": "never"}),
        (ConfigError, {"every": 5, "missed_max": 3}),
        *((ConfigError, {"every": 5, "missed": "all", "missed_max": each}) for each in (0, 1001, 2**70)),
        (ConfigError, {"every": 5, "headers": {"task.id": b"same"}}),
        *((InvalidRecord, {"every": 5, "headers": each}) for each in (5, {"a": 1}, ["ab"])),
        (InvalidRecord, {"every": 5, "value": 7}),
        (RecordTooLarge, {"every": 5, "value": bytes(5 << 20)}),
    ]

    async def try_all(log):
        for error, options in wrong:
            with pytest.raises(error):
                await log.set_schedule(TOPIC, **{"name": "tick", **options})
        assert await log.describe_schedules() == []

    with QueueWorld(1) as world:
        world.use(try_all)


def test_schedule_values_are_visible_only_with_read_permission():
    with QueueWorld(1) as world:
        repeat(world, value=b"secret", every=3600, headers={"a": b"b"})
        connection, request = dial_as(world), DescribeSchedulesRequest(world.topic_id, 0)
        for operation, shown in (Operation.WRITE, (None, ())), (Operation.READ, (b"secret", (("a", b"b"),))):
            set_acls(world.cluster, acl(operation, Resource.TOPIC, TOPIC))
            (row,) = world.call(connection, request)[0].schedules
            assert (row.schedule.value, row.schedule.headers) == shown
