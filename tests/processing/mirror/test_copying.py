"""In virtual time, a mirror copies each of Kafka's records exactly once, or says why it cannot."""

import asyncio
import random
from unittest.mock import patch

import pytest

from raftlog.broker.metrics.group_lag import GroupLag
from raftlog.client.admin.health import phrases
from raftlog.errors import ConfigError, ProcessingFailed, StateMismatch
from raftlog.model.mirror_notes import decode_note
from raftlog.processing.mirror.source import MirrorSource
from raftlog.telemetry.catalogue import GROUP_LAG
from raftlog.telemetry.series_limit import SeriesLimiter
from raftlog.util.turns import TurnBudget
from simulator.environment.outside_kafka import READ_RECORDS_MAX, SETTINGS, OutsideKafka, Partition
from tests.processing.mirror.mirror_kit import GROUP, MirrorWorld, copy_to_end
from tests.restoring.restore_kit import numbers, simulate


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_the_copy_equals_the_source_under_kills_and_stalls(seed):
    rng = random.Random(seed)
    with MirrorWorld(3, seed=seed) as world, world.kafka.serving_mirrors():

        async def produce():
            while True:
                world.produce(rng.randrange(3))
                rng.choice(world.kafka.partitions).end += rng.randrange(3)  # aborted records
                await asyncio.sleep(rng.uniform(0, 1))

        world.loop.run_as("producer", produce())
        workers = {name: world.start_mirror(name) for name in "ab"}
        for _ in range(8):
            name, seconds = rng.choice("ab"), rng.choice([0.5, 8, 40])
            world.loop.run_for(rng.uniform(0, 5))
            # Strike shortly after a read, when a transaction is likely to be open.
            world.loop.run_until(lambda read=world.kafka.records_read: world.kafka.records_read > read, 120)
            world.loop.run_for(rng.uniform(0.003, 0.015))
            assert not any(task.done() for task in workers.values())
            match rng.choice(["kill", "stall", "broker", "kafka"]):
                case "kill":
                    world.loop.kill(name)
                    workers[name] = world.start_mirror(name)
                case "stall":
                    world.loop.pause(name)
                    world.loop.run_for(seconds)
                    world.loop.resume(name)
                case "broker":
                    world.cluster.kill_broker(0)
                    world.loop.run_for(seconds)
                    world.cluster.start_broker(0)
                case "kafka":
                    world.kafka.is_down = True
                    world.loop.run_for(seconds)
                    world.kafka.is_down = False
        world.loop.kill("producer")
        world.loop.run_for(60)
        assert world.copies() == world.originals()
        assert world.problems() == {}


def test_a_former_owner_cannot_commit_what_it_has_read(world, monkeypatch):
    send, released = MirrorSource.send_results, asyncio.Event()

    async def send_later(*arguments):
        monkeypatch.undo()
        await released.wait()
        return await send(*arguments)

    monkeypatch.setattr(MirrorSource, "send_results", send_later)
    world.produce(3)
    world.start_mirror("former")
    world.loop.pause("former")
    world.start_mirror("next")
    world.loop.run_for(35)
    assert world.copies() == world.originals()
    world.loop.resume("former")
    released.set()
    world.loop.run_for(3)
    assert world.copies() == world.originals()
    assert world.handles["former"].stats.rewinds == 1


@pytest.mark.slow
def test_a_worker_reads_little_ahead_while_raftlog_is_down(world):
    world.start_mirror()
    world.cluster.kill_broker(0)
    world.produce(20 * READ_RECORDS_MAX)
    world.loop.run_for(200)
    assert world.kafka.records_read <= 2 * 2 * READ_RECORDS_MAX
    world.cluster.start_broker(0)
    world.loop.run_for(40)
    assert world.copies() == world.originals()


# -- where copying begins and continues ----------------------------------------------------------------------


@pytest.mark.quick_cases("latest")
@pytest.mark.parametrize("start", ["latest", 1_500_000_000_000])
def test_start_applies_neither_after_a_restart_nor_to_added_partitions(world, start):
    world.produce(2, at=1_400_000_000_000)
    assert world.copy(start=start).records_in == 0
    world.kafka.partitions.append(Partition())
    world.produce(3, at=1_400_000_000_000)
    world.copy(start=start)
    assert world.copies() == [each[-3:] for each in world.originals()]


@pytest.mark.slow
def test_latest_is_rejected_if_a_deleted_group_had_the_only_position_of_a_partition(world, caplog):
    world.copy(start="latest")
    world.produce(2, [0])
    world.copy(start="latest")
    stopped_ms = world.loop.wall_ms()
    world.produce(2)
    world.ask(lambda log: log.delete_group(GROUP))
    with pytest.raises(ConfigError, match="could skip records"):
        world.copy(start="latest")
    world.copy(start=stopped_ms)
    assert world.copies() == world.originals()
    assert "continues at Kafka's offset 2" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(("accept", "advice"), [(None, "start='latest'"), ("topic-x", "an earlier time")])
def test_a_start_in_the_future_is_rejected(world, accept, advice):
    with pytest.raises(ConfigError, match=f"future.*{advice}"):
        world.copy(start=world.loop.wall_ms() + 3_600_000, accept=accept)


@pytest.mark.slow
def test_any_negative_retention_means_no_limit(world):
    world.ask(lambda log: log.delete_topic("in"))
    world.kafka.settings = {"retention.bytes": "-2"}
    world.copy()
    assert world.ask(lambda log: log.describe_topic("in")).config["retention_bytes"] is None


@pytest.mark.slow
def test_a_worker_without_partitions_stops_if_it_has_another_source():
    with MirrorWorld(1) as world, world.kafka.serving_mirrors():
        same = [world.start_mirror(name) for name in ("owner", "standby")]
        other = OutsideKafka(1)
        other.recreate()
        with other.serving_mirrors():
            stranger = world.start_mirror("stranger")
        world.loop.run_for(10)
        assert isinstance(stranger.result(), StateMismatch)
        assert not any(task.done() for task in same)


@pytest.mark.slow
def test_a_running_mirror_follows_added_partitions(world):
    del world.kafka.partitions[1]
    world.start_mirror(start="latest")
    assert world.group().doubt == ""
    world.kafka.partitions += [Partition(), Partition()]
    world.produce(3)
    world.loop.run_for(10)
    assert world.copies() == world.originals()


@pytest.mark.quick_cases("delete_group")
@pytest.mark.parametrize("change", ["delete_group", "reset", "old_notes", "delete_topic"])
def test_the_destination_decides_where_copying_continues(world, change):
    world.produce(3)
    world.copy()
    notes = {("in", each.partition): (each.committed, each.metadata) for each in world.group().offsets}
    world.produce(3)
    world.copy()
    world.write([(b"k", b"other", 0)] * 100, partition=0)
    changes = {
        "delete_group": lambda log: log.delete_group(GROUP),
        "reset": lambda log: log.reset_offsets(GROUP, "in", "latest"),
        "old_notes": lambda log: log.commit_offsets(GROUP, notes),
        "delete_topic": lambda log: log.delete_topic("in"),
    }
    world.ask(changes[change])
    world.produce(3)
    world.copy()
    assert [[each for each in some if each != b"other"] for some in world.copies()] == world.originals()


@pytest.mark.slow
@pytest.mark.parametrize("copied_at_point", [0, 3])
@pytest.mark.parametrize("undo", ["restore", "restore while running", "rewind"])
def test_restore_points_lose_and_repeat_nothing(undo, copied_at_point):
    kafka = OutsideKafka(1)

    def produce(start, stop):
        for number in range(start, stop):
            kafka.partitions[0].append(b"%d" % number, 1000)

    async def scenario(log, site):
        produce(-2, 0)
        await copy_to_end(log, start="latest")
        produce(0, copied_at_point)
        await copy_to_end(log)
        await log.mark_point("before")
        produce(copied_at_point, 6)
        await copy_to_end(log)
        running = await log.mirror("in", SETTINGS, start="latest") if "running" in undo else None
        await asyncio.sleep(2)
        if undo == "rewind":
            await log.rewind_group(GROUP, "before")
            produce(6, 9)
        else:
            await log.delete_topic("in")
            produce(6, 9)
            await asyncio.sleep(20)
            assert not running or "was deleted" in (await log.describe_group(GROUP)).processor.error
            await log.restore_topic("in", point="before")
        await (asyncio.sleep(20) if running else copy_to_end(log, start="latest"))
        assert await numbers(log, "in") == list(range(9))

    with kafka.serving_mirrors():
        simulate(scenario)


# -- changes in Kafka ----------------------------------------------------------------------------------------


@pytest.mark.slow
def test_retention_is_reported_only_if_it_passes_the_mirror(world):
    first, second = world.kafka.partitions
    world.produce(3)
    second.end += 5
    world.copy()
    second.delete_before(second.end)
    world.produce(4)
    first.delete_before(5)
    stats = world.copy()
    assert (stats.records_in, stats.skipped) == (6, 2)
    losses = world.ask(lambda log: log.describe_cluster()).losses
    assert [(each.group, each.records) for each in losses] == [(GROUP, 2)]


@pytest.mark.quick_cases("running-recreated")
@pytest.mark.parametrize("change", ["recreated", "truncated"])
@pytest.mark.parametrize("state", ["running", "stopped"])
def test_accept_permits_one_discontinuity(world, change, state):
    world.produce(3)
    world.copy()
    accept = None
    for _ in range(2):
        before = world.copies()
        task = world.start_mirror(accept=accept) if state == "running" else None
        world.loop.run_for(0.4)  # so that a read meets the change before the next check does
        if change == "recreated":
            world.kafka.recreate()
        else:
            for partition in world.kafka.partitions:
                partition.truncate(partition.end - 2)
        world.produce(5)
        task = task or world.start_mirror(accept=accept)
        world.loop.run_for(3)
        assert world.copies() == before
        error = task.result()
        assert isinstance(error, StateMismatch)
        assert change in str(error)
        assert f"accept={error.accept!r}" in str(error)
        world.copy(accept=(accept := error.accept))
        assert world.copies() == [old + new[-5:] for old, new in zip(before, world.originals(), strict=True)]


@pytest.mark.quick_cases("no leader")
@pytest.mark.parametrize("cause", ["no leader", "unreachable", "rejected record"])
def test_an_unclean_election_is_noticed_when_a_partition_is_read_again(world, cause):
    world.ask(lambda log: log.alter_topic("in", {"max_message_bytes": 2000}))
    world.produce(20)
    task, partition = world.start_mirror(), world.kafka.partitions[0]
    partition.has_leader, partition.is_reachable = cause != "no leader", cause != "unreachable"
    partition.append(bytes(3000), 0)
    world.loop.run_for(10)
    partition.truncate(10)
    world.produce(30)
    partition.has_leader = partition.is_reachable = True
    world.loop.run_for(10)
    assert "truncated in[0] to offset 10," in str(task.result())
    world.copy(accept=task.result().accept)
    assert world.copies()[0][20:] == world.originals()[0][10:]


@pytest.mark.slow
def test_a_start_time_says_where_to_continue_in_a_topic_that_has_moved(world):
    world.produce(3, at=1000)
    world.copy()
    history = world.kafka.partitions
    world.kafka.recreate()
    world.kafka.partitions = history
    world.produce(2, [0], at=3000)
    with pytest.raises(StateMismatch, match="unless start= is a time") as raised:
        world.copy(start=2000)
    for _ in range(2):  # the arguments may stay in the program
        world.copy(start=2000, accept=raised.value.accept)
        assert world.copies() == world.originals()
        world.produce(1, at=1000)


# -- lag and health ------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["max_message_bytes", "cleanup_policy", "no leader"])
def test_one_blocked_partition_appears_in_health_and_the_others_continue(world, cause):
    settings = {"max_message_bytes": 2000, "cleanup_policy": "compact"}
    world.ask(lambda log: log.alter_topic("in", settings))
    world.produce(2)
    blocked = world.kafka.partitions[0]
    blocked.has_leader = cause != "no leader"
    blocked.append(bytes(3000 if "bytes" in cause else 1), 0, None if "policy" in cause else b"k")
    world.start_mirror()
    world.produce(2)
    world.loop.run_for(70)
    assert list(map(len, world.copies())) == [2 * blocked.has_leader, 4]
    assert cause in world.problems()["processor"]
    if blocked.has_leader:
        world.follow(world.group().processor.error)
    blocked.has_leader = True
    world.loop.run_for(15)
    assert world.copies() == world.originals()
    assert world.problems() == {}


@pytest.mark.slow
@pytest.mark.parametrize("since", ["the start", "later"])
def test_an_unreachable_leader_does_not_delay_the_other_partitions(world, since):
    unreachable = world.kafka.partitions[0]
    unreachable.is_reachable = since == "later"
    world.start_mirror()
    unreachable.is_reachable = False
    for _ in range(20):
        world.produce(1)
        world.loop.run_for(1)
        assert world.copies()[1] == world.originals()[1]
    note = decode_note(world.group().offsets[-1].metadata)
    assert not note.is_waiting
    assert note.unobserved_ms < 2000
    assert world.loop.wall_ms() - note.complete_ms < 3000
    assert "in[0] has no leader that responds" in world.group().processor.error
    unreachable.is_reachable = True
    world.loop.run_for(10)
    assert world.copies() == world.originals()


@pytest.mark.slow
def test_health_shows_the_advice_of_an_error_either_whole_or_not_at_all(world):
    world.ask(lambda log: log.alter_topic("in", {"max_message_bytes": 2000}))
    world.kafka.partitions[0].append(bytes(3000), 0)
    with patch.object(phrases, "_ERROR_CHARS_MAX", 150):
        world.start_mirror()
        world.loop.run_for(70)
        assert world.problems()["processor"].endswith("has max_message_bytes=2000…)")


@pytest.mark.slow
def test_the_lag_is_that_in_kafka_and_is_unknown_during_an_outage(world):
    def lags():
        broker = world.cluster.brokers[0]
        metric = GroupLag(broker, broker.replicas, lambda _: True, TurnBudget())
        samples = SeriesLimiter(1000)
        world.run(metric.refresh(samples))
        return (
            world.handles["mirror"].stats.lag,
            world.group().lag,
            world.group().doubt,
            [each.values[0] for each in samples.samples() if each.metric is GROUP_LAG],
        )

    world.kafka.partitions[0].open_from = 0
    world.produce(200)
    world.start_mirror()
    world.loop.run_for(610)
    assert lags() == (200, 200, "", [200, 0])
    assert world.problems().keys() == {"lag", "stalled"}
    world.kafka.partitions[0].open_from = None
    world.loop.run_for(10)
    assert lags() == (0, 0, "", [0, 0])
    assert world.group().stalled_s == 0
    world.kafka.is_down = True
    world.loop.run_for(75)
    assert lags() == (None, 0, "lag unknown", [])
    assert "cannot reach Kafka" in world.problems()["processor"]
    world.kafka.is_down = False
    world.loop.run_for(15)
    assert world.problems() == {}
    world.loop.kill("mirror")
    world.loop.run_for(100)
    assert "has not copied from Kafka" in world.problems()["stalled"]


@pytest.mark.slow
def test_a_run_with_an_end_gives_up_while_kafka_is_down(world):
    world.copy()
    world.kafka.is_down = True
    task = world.start_mirror(until="end")
    world.loop.run_for(70)
    assert isinstance(task.result(), ProcessingFailed)
    assert "cannot reach Kafka" in str(task.result())
