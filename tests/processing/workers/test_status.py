"""Tests for how ``describe_group``, the health check and the metrics report processors and stalled groups."""

import asyncio
import re

import pytest

from raftlog.client.admin import health
from raftlog.client.admin.descriptions import DeadLetterCount
from raftlog.client.admin.readiness import why_not_ready
from raftlog.errors import UnknownGroup
from raftlog.model.worker_status import WorkerReport
from raftlog.processing.workers.process_loop import ProcessLoop
from raftlog.telemetry import catalogue
from tests.client.group_kit import GROUP, TOPIC
from tests.processing.workers.workers_kit import StatusWorld, copy

ORDERS = pytest.mark.parametrize("order", ["partition", "none", "key"])


async def reject_threes(record):
    if record.value.endswith(b"3"):
        raise ValueError(f"cannot parse {record.value}")
    return record.value


@pytest.fixture
def world():
    with StatusWorld() as world:
        yield world


@pytest.fixture
def pretend(monkeypatch, world):
    """Provide a function that overrides the activity that all workers report."""
    current = [WorkerReport]
    monkeypatch.setattr(ProcessLoop, "activity", lambda _: current[0]())

    def pretend(state, **fields):
        since = world.loop.time()
        current[0] = lambda: WorkerReport(state, world.loop.time() - since, **fields)

    return pretend


@pytest.mark.slow
@ORDERS
def test_a_waiting_or_stuck_processor_is_shown_but_does_not_affect_readiness(world, pretend, order):
    world.start(order=order)
    world.loop.run_for(3)
    processor = world.group().processor
    assert (processor.state, processor.error, len(processor.workers)) == ("working", None, 1)
    pretend("waiting", error="OSError: \x1b[2J\ud800 down", error_age_s=1.0)
    world.loop.run_for(1.5)
    assert world.group().processor.state == "waiting"
    assert world.kinds() == []
    world.loop.run_for(60)
    assert world.group().processor.for_s == pytest.approx(62, abs=1)
    found = world.health()
    assert found.state == "attention"
    assert "has been repeating a call for 1m (OSError: \\u001b[2J\\ud800 down)" in str(found)
    assert why_not_ready(*world.survey(), lambda _: True) == ""
    assert list(world.metric(catalogue.PROCESSOR_ERROR)) == [("OSError", GROUP)]
    assert world.metric(catalogue.PROCESSOR_WORKERS) == {("waiting", GROUP): 1}
    pretend("stuck", record="orders[1] offset 7")
    world.loop.run_for(61)
    assert "stuck in a call for 1m (orders[1] offset 7)" in str(world.health())
    assert world.group().processor.error.startswith("OSError")
    pretend("working")
    world.loop.run_for(2)
    assert world.kinds() == []


@pytest.mark.slow
@ORDERS
def test_a_real_outage_and_a_hung_call_are_reported(world, order):
    trouble = ["down"]

    async def call(record):
        if trouble == ["down"]:
            raise ConnectionError("the model server is down")
        if trouble == ["hangs"]:
            await asyncio.sleep(10_000)
        return record.value

    world.produce(0, 40)
    world.start(call, order=order)
    world.loop.run_for(90)
    assert re.search(r"repeating the call for orders\[\d\] offset \d+ for 1\.", str(world.health()))
    assert "ConnectionError: the model server is down" in world.group().processor.error
    trouble.clear()
    world.loop.run_for(60)
    assert (world.group().processor.state, world.group().lag, world.kinds()) == ("working", 0, [])
    trouble.append("hangs")
    world.produce(40, 41)
    world.loop.run_for(150)
    assert "stuck in a call for " in str(world.health())
    assert world.group().processor.record.startswith("orders[0]")


@pytest.mark.quick_cases("partition")
@ORDERS
def test_a_killed_driver_is_reported_once_records_wait(world, order):
    world.produce(0, 4)
    world.start(order=order)
    world.loop.run_for(5)
    world.loop.kill("driver")
    world.loop.run_for(120)
    assert world.group().processor.state == "lost"
    assert world.kinds() == []
    world.produce(4, 8)
    world.loop.run_for(61)
    assert "group readers has left records unread for 1m, because its workers were killed" in str(
        world.health()
    )
    assert [each.oldest_s for each in world.group().offsets] == pytest.approx([61, 61], abs=2)
    assert world.metric(catalogue.GROUP_STALLED) == {("lost", GROUP): pytest.approx(61, abs=2)}
    if order == "partition":
        world.cluster.invariants.expiry.deleted_groups.add(GROUP)
        world.run(world.admin.delete_group(GROUP))
    else:
        world.run(world.admin.delete_queue(TOPIC, GROUP))
    assert world.kinds() == []
    with pytest.raises(UnknownGroup):
        world.group()


@pytest.mark.slow
def test_a_new_coordinator_knows_that_the_driver_was_killed():
    with StatusWorld(3) as world:
        world.start()
        world.loop.run_for(5)
        world.loop.kill("driver")
        world.produce(0, 4)
        world.cluster.kill_broker(world.coordinator())
        world.loop.run_for(65)
        group = world.group()
        assert (group.processor.state, group.presence) == ("lost", "lost")
        assert group.stalled_s >= 60


def test_a_processor_that_raises_is_shown_as_failed(world):
    world.produce(0, 4)
    processing = world.start(reject_threes, on_error="raise", retries=0)
    with pytest.raises(Exception, match="cannot parse"):
        world.run(processing.wait(), "driver")
    world.loop.run_for(61)
    assert world.group().processor.state == "failed"
    assert "because its processor has failed (" in str(world.health())
    assert "cannot parse b'3'" in world.group().processor.error


@pytest.mark.slow
@ORDERS
def test_a_job_that_has_finished_is_not_reported(world, order):
    world.produce(0, 4)
    world.process_all(order=order)
    world.produce(4, 8)
    world.loop.run_for(700)
    assert (world.group().processor.state, world.group().lag) == ("finished", 4)
    assert world.kinds() == []


@pytest.mark.slow
def test_a_nightly_group_is_reported_only_after_it_has_missed_a_night(world, monkeypatch):
    # Shorten the allowed pause between runs, so that the simulation is faster.
    monkeypatch.setitem(health.groups._STALL_MAX_S, "stopped", 1000)
    world.run(world.admin.commit_offsets(GROUP, {(TOPIC, 0): 0}))
    world.produce(0, 4)
    world.loop.run_for(900)
    assert world.kinds() == []
    world.loop.run_for(101)
    assert "and is not running: start it again, or run `raftlog groups delete readers" in str(world.health())
    world.reader("night", commit=False)
    world.loop.run_for(5)
    assert world.kinds() == [], "a job that has just started should not be reported"
    world.loop.run_for(600)
    assert "unread for 10m, although it is running" in str(world.health())


def test_a_killed_consumer_is_distinguished_from_one_that_has_left(world):
    world.produce(0, 4)
    reader = world.reader("first")
    world.loop.run_for(5)
    reader.stop()
    world.loop.run_for(5)
    assert world.group().presence == "stopped"
    reader = world.reader("second")
    world.loop.run_for(5)
    reader.kill()
    world.produce(4, 8)
    world.loop.run_for(120)
    assert "because its consumers were killed" in str(world.health())


@pytest.mark.slow
def test_old_timestamps_markers_and_aborted_records_do_not_look_like_a_stall(world):
    async def write():
        async with world.admin.producer(transactional_id="replay") as producer:
            async with producer.transaction() as txn:
                await txn.send(TOPIC, b"old", partition=0, timestamp_ms=1)
            async with producer.transaction() as txn:
                await (await txn.send(TOPIC, b"aborted", partition=0))
                await txn.abort()

    world.run(write())
    world.run(world.admin.commit_offsets(GROUP, {(TOPIC, 0): 0}))
    world.loop.run_for(30)
    assert world.group().offsets[0].oldest_s == pytest.approx(30, abs=2)
    world.run(world.admin.commit_offsets(GROUP, {(TOPIC, 0): 1}))
    world.loop.run_for(30)
    assert world.metric(catalogue.GROUP_STALLED) == {("stopped", GROUP): 0}


@pytest.mark.slow
def test_only_a_commit_that_moves_the_offset_is_progress(world):
    world.produce(0, 6, partitions=[0])
    stalls = []
    for offset in (1, 2, 3, 3):
        world.run(world.admin.commit_offsets(GROUP, {(TOPIC, 0): offset}))
        world.loop.run_for(30)
        stalls.append(world.group().stalled_s)
    assert stalls == pytest.approx([30, 30, 30, 60], abs=1)


@pytest.mark.slow
@pytest.mark.parametrize("order", ["partition", "none"])
@pytest.mark.parametrize("custom", [None, "failures"])
def test_dead_letters_are_counted_by_group_even_after_a_restart(world, order, custom):
    letters = custom or f"{TOPIC}.dead"
    world.produce(0, 20)
    world.process_all(reject_threes, "a", order=order, retries=0, dead_letters=custom)
    world.produce(20, 30)
    world.process_all(reject_threes, "b", retries=0, dead_letters=custom)
    world.process_all(copy, "c")
    assert world.group("a").dead_letters == [DeadLetterCount("a", TOPIC, letters, 2)]
    world.restart()
    assert world.group("b").dead_letters == [DeadLetterCount("b", TOPIC, letters, 3)]
    assert world.group("c").dead_letters == []
    assert world.metric(catalogue.DEAD_LETTERS) == {(TOPIC, "a"): 2, (TOPIC, "b"): 3}
    (problem,) = world.health().problems
    assert problem.what.endswith("orders has 5 dead letters from groups a, b")
    assert ("--from failures" in problem.do) == (custom is not None)
    last = world.run(world.admin.dead_letters(TOPIC, source=custom))[-1]
    world.run(world.admin.remove_dead_letters(TOPIC, [last.id], source=custom))
    assert world.group("b").dead_letters == [DeadLetterCount("b", TOPIC, letters, 2)]
    world.run(world.admin.retry_dead_letters(TOPIC, "all", source=custom, group="a"))
    world.process_all(copy, "a", order=order, dead_letters=custom)
    assert (world.group("a").dead_letters, world.group("b").dead_letters[0].count) == ([], 2)
    world.run(world.admin.remove_dead_letters(TOPIC, "all", source=custom))
    assert world.kinds() == []


def test_a_queue_counts_the_dead_letters_in_the_topic_that_its_settings_name():
    async def fail_one():
        async with world.admin.queue(TOPIC, retries=0, dead_letters="failures") as queue:
            await queue.put(b"x")
            (task,) = await queue.take()
            assert (await world.admin.describe_queue(TOPIC)).dead == 0
            task.fail("no codec")
            await queue.flush()

    with StatusWorld(3) as world:
        world.run(fail_one())
        assert world.run(world.admin.describe_queue(TOPIC)).dead == 1
        assert "queue orders has 1 dead letter: `raftlog dead-letters list orders --from failures" in str(
            world.health()
        )


def test_a_bug_in_reporting_does_not_stop_the_worker(world, monkeypatch, caplog):
    monkeypatch.setattr(ProcessLoop, "activity", lambda _: 1 / 0)
    world.produce(0, 4)
    assert world.process_all().records_out == 4
    assert "has stopped reporting its status" in caplog.text


def test_a_slow_call_does_not_make_a_queue_look_stalled(world):
    async def slow(record):
        await asyncio.sleep(1000)

    world.produce(0, 2)
    world.start(slow, order="none")
    world.loop.run_for(30)
    group = world.group()
    assert (group.protocol, group.lag, group.stalled_s) == ("queue", 2, 0)
