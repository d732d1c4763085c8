"""``regroup(partitions=...)`` gives a running pipeline more partitions, and its state moves with the keys."""

import asyncio
import json
import random
from collections.abc import Iterator
from typing import Any

import pytest
from msgspec.structs import replace

from raftlog import EventTime, KeyState, Record, State, agg, aio, joins, regroup, windows
from raftlog.client.admin.health.groups import stalled_groups
from raftlog.errors import ConfigError, GroupNotEmpty, StateMismatch
from raftlog.processing.growth import growing, mover
from raftlog.processing.growth.growing import Grower
from raftlog.processing.planning.stages import plan_stages
from raftlog.processing.sources.task_source import source_for
from raftlog.processing.state_lookup import StateFormat
from raftlog.processing.stored_state.layout import KEY_PREFIX, SLOT_PREFIX
from raftlog.processing.workers import process_loop
from raftlog.record.partitioner import murmur2
from simulator.environment.loop import current_node
from tests.client.admin.health_kit import found_by
from tests.processing.growth.growth_kit import INTERNAL, KEYS, GrowthWorld, Interruption, collect

pytestmark = pytest.mark.slow


def home(key: bytes, partitions: int) -> int:
    return (murmur2(key) & 0x7FFFFFFF) % partitions


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> Iterator[GrowthWorld]:
    monkeypatch.setattr(mover, "RECORDS_MAX", 10)
    with GrowthWorld() as world:
        yield world


def run_until(world: GrowthWorld, condition: Any) -> None:
    for _ in range(1200):
        if condition():
            return
        world.loop.run_for(0.05)
    pytest.fail("the condition was not met within a minute of virtual time")


# -- how many partitions -------------------------------------------------------------------------------------


def test_a_stage_starts_with_the_exact_number_grows_to_a_multiple_and_never_shrinks(
    world: GrowthWorld,
) -> None:
    for wanted, expected in ((3, 3), (7, 9), (9, 9), (2, 9), (None, 9), (10, 18)):
        world.feed()
        world.collect(wanted)
        assert world.sizes() == [expected, expected]
        world.check()


def test_a_key_that_begins_like_the_address_of_a_slot_takes_its_state_along(world: GrowthWorld) -> None:
    keys = [SLOT_PREFIX.removeprefix(KEY_PREFIX) + key for key in KEYS]
    for number, partitions in enumerate((2, 8)):
        world.write((key, b"%d" % number, 1000) for key in keys)
        world.collect(partitions)
    assert world.state() == {key: [0, 1] for key in keys}


@pytest.mark.parametrize("partitions", [0, -1, 10_001, 2.0, "8", True])
def test_an_invalid_number_is_rejected(partitions: Any) -> None:
    with pytest.raises(ConfigError, match="partitions must be an integer from 1 to 10000"):
        regroup("in", partitions=partitions)


def test_a_move_that_cannot_add_partitions_is_given_up(world: GrowthWorld) -> None:
    world.feed()
    world.collect(3)
    with pytest.raises(ConfigError, match="to 10002 partitions"):
        world.collect(10_000)
    world.feed()
    world.collect(3)
    world.check()


def test_a_plain_side_of_a_join_must_be_regrouped_too(world: GrowthWorld) -> None:
    world.ask(lambda log: log.create_topic("prices", 2))
    join = joins.as_of(lambda left, right: right.value)

    def run(*sources: Any) -> None:
        world.process(join, "drain", (list(sources), "out", "g"), event_time=EventTime(0))

    with pytest.raises(ConfigError, match=r'regroup that topic too: pass raftlog.regroup\("prices"\)'):
        run(regroup("in", partitions=4), "prices")
    world.write([(key, b"$", 0) for key in KEYS], "prices")
    world.feed()
    run(regroup("in", partitions=4), regroup("prices"))
    assert world.values() == ["$"] * len(KEYS)


@pytest.mark.parametrize("until", ["end", None])
def test_a_program_that_does_not_fit_the_state_adds_no_partitions(world: GrowthWorld, until: Any) -> None:
    def run(size: str, partitions: int | None, until: Any) -> None:
        names = regroup("in", partitions=partitions), "out", "g"
        world.process(windows.tumbling(size, agg.count()), until, names, event_time=EventTime(0))

    world.feed()
    run("1m", None, "end")
    with pytest.raises(StateMismatch, match="tumbling"):
        run("2m", 8, until)
    assert world.sizes() == [2, 2]


def test_a_log_that_knew_fewer_partitions_loads_a_whole_table(world: GrowthWorld) -> None:
    async def grow() -> None:
        async with world.log("other") as log, log.producer() as producer:
            await log.add_partitions("in", 2, allow_key_reorder=True)
            await producer.send("in", b"new", b"key", partition=3)

    async def look_before_and_after(log: aio.Log) -> dict[bytes, Any]:
        async with log.table("in"):
            pass
        await world.loop.run_as("other", grow())
        async with log.table("in") as table:
            return dict(table.items())

    assert world.ask(look_before_and_after) == {b"key": b"new"}


def test_a_pipeline_without_regroup_ends_with_more_partitions_after_one_rewind(world: GrowthWorld) -> None:
    world.feed()
    world.process(collect, state=State())
    with pytest.raises(StateMismatch, match="groups rewind g"):
        world.collect(8)
    world.rewind("earliest")
    world.feed()
    world.collect(8)
    assert world.sizes() == [8, 8]
    assert world.state() == {key: [0, 1] for key in KEYS}


def test_a_worker_without_a_partition_names_the_remedy(world: GrowthWorld, caplog: Any) -> None:
    for number in range(3):
        world.launch(None, f"worker-{number}")
    run_until(world, lambda: "more workers than partitions" in caplog.text)
    assert "pass partitions=N to the regroup" in caplog.text


# -- what moves ----------------------------------------------------------------------------------------------


def test_entries_and_waiting_records_reach_the_partitions_of_their_keys(
    world: GrowthWorld, caplog: Any
) -> None:
    world.with_backlog().collect(8)
    world.check()
    latest = {
        (each.key[1:], each.partition): each.value for each in world.records("g.state") if each.key != b"p"
    }
    assert {place for place, value in latest.items() if value} == {(key, home(key, 8)) for key in KEYS}
    assert [each.message for each in caplog.records if each.levelname == "WARNING"] == [
        "group g has grown from 2 to 8 partitions"
    ]


def test_keys_move_by_the_partitioner_of_the_pipeline(world: GrowthWorld) -> None:
    for partitions in (2, 6):
        world.feed()
        world.collect(partitions, producer={"partitioner": "consistent_random"})
    world.check()


def test_a_stage_without_state_keeps_the_order_of_each_key(world: GrowthWorld) -> None:
    def run(partitions: int, until: str = "end") -> Any:
        return plan_stages(
            regroup("in", partitions=partitions), "out", "g", lambda each: each.value, until, {}
        )

    for _ in range(3):
        world.feed()
    world.ask(lambda log: aio.Processing(log._connected(), *run(2)[0], source_for).wait())
    world.feed()
    world.process(lambda each: each.value, names=(regroup("in", partitions=6), "out", "g"))
    assert len(world.ask(lambda log: log.describe_topic(INTERNAL)).partitions) == 6
    for key in KEYS:
        assert [int(each.value) for each in world.records() if each.key == key] == [0, 1, 2, 3]


def test_a_stage_that_has_never_run_reads_each_record_once(world: GrowthWorld, caplog: Any) -> None:
    world.feed()
    world.regroup_only()
    world.collect(4)
    world.check()
    assert "holds no state" not in caplog.text


def test_waiting_watermarks_close_the_windows_of_all_partitions(world: GrowthWorld) -> None:
    window, time = windows.tumbling("1s", agg.count()), EventTime(0)
    world.feed()
    world.process(window, names=(regroup("in"), "out", "g"), event_time=time)
    world.feed()
    world.write((key, b"", 5000) for key in KEYS)
    stages = plan_stages(regroup("in"), "out", "g", window, "end", {"event_time": time})
    world.ask(lambda log: aio.Processing(log._connected(), *stages[0], source_for).wait())
    # Only the last stage runs, so every watermark that it sees has been moved.
    stages = plan_stages(regroup("in", partitions=8), "out", "g", window, "end", {"event_time": time})
    assert world.ask(lambda log: aio.Processing(log._connected(), *stages[1], source_for).wait()).late == 0
    assert sorted(world.windows()) == sorted((key, 1000, 2000, 2) for key in KEYS)


@pytest.mark.parametrize("is_retried_first", [False, True])
def test_a_retried_dead_letter_reaches_the_new_partition(world: GrowthWorld, is_retried_first: bool) -> None:
    def fail_once(record: Record, state: KeyState) -> bytes:
        if record.value == b"1":
            raise ValueError("not yet")
        return collect(record, state)

    def retry() -> None:
        outcomes = world.ask(lambda log: log.retry_dead_letters(INTERNAL, "all"))
        assert len(outcomes) == len(KEYS)

    world.feed()
    world.feed()
    assert world.collect(None, fail_once, retries=0, failures_max=1000).dead_letters == len(KEYS)
    if is_retried_first:
        retry()
    world.collect(4)
    if not is_retried_first:
        world.collect(12)
        retry()
    world.collect(None)
    world.check()


# -- interruptions -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("at", range(1, 15))
def test_a_rollback_finishes_a_move_that_was_killed(world: GrowthWorld, monkeypatch: Any, at: int) -> None:
    world.with_backlog()
    before, interruption = world.state(), Interruption(monkeypatch, at)
    world.launch(8, "new")
    run_until(world, lambda: interruption.is_held)
    world.loop.kill("new")
    assert world.state() == before
    has_begun = world.sizes() == [8, 8] or world.has_marker()
    assert has_begun or at <= 3
    world.collect(None)
    assert world.sizes() == ([8, 8] if has_begun else [2, 2])
    world.check()


@pytest.mark.parametrize("method", ["_load", "_write_boundaries", "_copy", "_move_entries", "_send_progress"])
def test_a_slow_mover_changes_nothing_after_another_has_finished(
    world: GrowthWorld, monkeypatch: Any, method: str
) -> None:
    world.with_backlog()
    interruption = Interruption(monkeypatch, 1, method)
    world.launch(8, "slow")
    run_until(world, lambda: interruption.is_held)
    world.loop.run_for(30)  # the worker of the other stage takes over
    world.feed()
    world.loop.run_for(5)
    interruption.is_held = False
    world.loop.run_for(20)
    world.feed()
    world.loop.run_for(5)
    world.check()


def test_a_move_that_was_planned_long_ago_is_not_repeated(
    world: GrowthWorld, monkeypatch: Any, caplog: Any
) -> None:
    async def hesitate(*arguments: Any, take_over: Any = Grower._take_over) -> None:
        if current_node.get().name == "slow":
            await asyncio.sleep(60)
        await take_over(*arguments)

    world.with_backlog()
    monkeypatch.setattr(Grower, "_take_over", hesitate)
    world.launch(8, "slow", until="end")
    world.loop.run_for(1)
    world.collect(8)
    world.feed()
    world.regroup_only()
    world.loop.run_for(80)
    assert caplog.text.count("has grown") == 1
    world.check()


def test_a_frozen_worker_does_not_send_moved_keys_to_their_old_partitions(world: GrowthWorld) -> None:
    world.feed()
    world.launch(None, "old")
    world.loop.run_for(5)
    world.loop.pause("old")
    world.loop.run_for(15)
    world.feed()
    world.collect(8)
    world.feed()
    world.loop.resume("old")
    world.loop.run_for(20)
    world.check()


def test_a_worker_that_wakes_during_a_move_steps_out_of_its_group(
    world: GrowthWorld, monkeypatch: Any
) -> None:
    world.feed()
    world.launch(None, "old")
    world.loop.run_for(5)
    world.loop.pause("old")
    world.loop.run_for(15)
    interruption = Interruption(monkeypatch, 1, "_move_entries")
    world.launch(8, "new")
    run_until(world, lambda: interruption.is_held)
    world.loop.kill("new")
    world.feed()
    world.loop.resume("old")
    world.loop.run_for(40)
    assert world.sizes() == [8, 8]
    world.check()


def test_a_frozen_worker_does_not_send_a_retried_record_to_an_old_partition(
    world: GrowthWorld, monkeypatch: Any
) -> None:
    is_fixed = False

    def copy(record: Record) -> bytes:
        if record.value == b"1" and home(record.key, 8) >= 2 and not is_fixed:
            raise ValueError("not yet")
        return record.value

    async def freeze_once(
        producer: Any, sink: Any, items: Any, send: Any = process_loop.send_outputs, **options: Any
    ) -> Any:
        if sink == INTERNAL and not frozen:
            frozen.append(True)
            world.loop.pause("old")
            await asyncio.sleep(0)
        return await send(producer, sink, items, **options)

    def names(partitions: int | None) -> Any:
        return regroup("in", copy, partitions=partitions), "out", "g"

    frozen: list[bool] = []
    settings = world.settings(retries=0, failures_max=1000)
    world.feed()
    world.feed()
    assert world.process(collect, names=names(None), **settings).dead_letters > 0
    is_fixed = True
    monkeypatch.setattr(process_loop, "send_outputs", freeze_once)
    world.start(collect, "old", names(None), **settings)
    world.ask(lambda log: log.retry_dead_letters("in", "all"))
    run_until(world, lambda: frozen)
    world.loop.run_for(5)
    work = plan_stages(*names(8), collect, "end", settings)[1]
    world.ask(lambda log: aio.Processing(log._connected(), *work, source_for).wait())
    world.loop.resume("old")
    world.loop.run_for(60)
    world.check()


def test_no_move_begins_while_the_previous_program_runs(world: GrowthWorld, caplog: Any) -> None:
    world.launch(None, "old")
    world.loop.run_for(5)
    world.launch(8, "new")
    world.feed()
    run_until(world, lambda: world.loop.run_for(1) or "waiting to add partitions" in caplog.text)
    assert "stop the program that still runs" in caplog.text
    assert world.sizes() == [2, 2]
    world.check()
    world.loop.kill("old")
    world.feed()
    world.loop.run_for(30)
    assert world.sizes() == [8, 8]
    world.check()


def test_a_rewind_waits_for_no_move_and_replaces_one_that_has_stopped(
    world: GrowthWorld, monkeypatch: Any
) -> None:
    async def slowly(*arguments: Any, copy: Any = mover.Mover._copy) -> None:
        await asyncio.sleep(2)
        await copy(*arguments)

    world.with_backlog()
    monkeypatch.setattr(mover.Mover, "_copy", slowly)
    world.launch(8, "new")
    world.loop.run_for(3)
    with pytest.raises(GroupNotEmpty, match="a worker is moving group g from 2 to 8 partitions"):
        world.rewind("earliest")
    world.loop.kill("new")
    with pytest.raises(ConfigError, match="no current position"):
        world.rewind("current")
    world.rewind("earliest")
    assert not world.has_marker()
    world.collect(None)
    assert world.sizes() == [8, 8]
    assert world.state() == {key: list(range(world.rounds)) for key in KEYS}


def test_half_moved_state_is_not_used_after_its_marker_was_overwritten(
    world: GrowthWorld, monkeypatch: Any
) -> None:
    world.with_backlog()
    interruption = Interruption(monkeypatch, 2, "_move_entries")
    world.launch(8, "new")
    run_until(world, lambda: interruption.is_held)
    world.loop.kill("new")
    world.ask(lambda log: log.reset_offsets("g", INTERNAL, "latest"))
    with pytest.raises(StateMismatch, match="changed while its state was being moved"):
        world.collect(None)


# -- log.state -----------------------------------------------------------------------------------------------


def test_an_open_table_never_lacks_a_key_and_follows_the_new_partitions(world: GrowthWorld) -> None:
    world.with_backlog()

    async def watch() -> None:
        async with world.log("reader") as log, log.state("g") as table:
            while dict(table.items()) != {key: list(range(world.rounds)) for key in KEYS}:
                assert len(table) == len(KEYS)
                await asyncio.sleep(0.005)

    watcher = world.loop.run_as("reader", watch())
    world.loop.run_for(1)
    world.collect(8)
    run_until(world, watcher.done)
    watcher.result()


@pytest.mark.parametrize("is_compacted", [False, True])
def test_a_table_is_right_in_whatever_order_it_reads_the_partitions(
    world: GrowthWorld, is_compacted: bool
) -> None:
    def forget_some(record: Record, state: KeyState) -> None:
        state.value = None if record.key in KEYS[:6] else [*state.value, int(record.value)]

    world.feed()
    world.collect(None)
    world.feed()
    world.collect(4)
    world.feed()
    world.collect(8, forget_some)
    stored = world.records("g.state")
    partitions = [[each for each in stored if each.partition == index] for index in range(8)]
    if is_compacted:  # only the new partitions are, so the old ones still have values that were deleted since
        partitions[2:] = [
            [each for each in some if each.value and each is [it for it in some if it.key == each.key][-1]]
            for some in partitions[2:]
        ]
    for seed in range(200):
        rng, table_format = random.Random(seed), StateFormat("g", False, None, None)
        builder, left = table_format.new_builder(), [list(each) for each in partitions]
        while left := [each for each in left if each]:
            some, count = rng.choice(left), rng.choice([1, 5, 100])
            builder.apply(some[:count])
            del some[:count]
        assert builder.rows == dict.fromkeys(KEYS[6:], b"[0,1,2]")
        assert not builder._homes, "the table keeps nothing for a move that it has read"


def test_moved_state_has_format_4(world: GrowthWorld) -> None:
    world.with_backlog().collect(4)
    versions = {
        each.partition: json.loads(each.value) for each in world.records("g.state") if each.key == b"p"
    }
    assert [(each["version"], each["partitions"]) for each in versions.values()] == [(4, 4)] * 4


@pytest.mark.parametrize("is_killed", [False, True])
def test_health_reports_a_stalled_move_as_a_move(monkeypatch: pytest.MonkeyPatch, is_killed: bool) -> None:
    with GrowthWorld().with_backlog() as world:
        held = Interruption(monkeypatch, 1, "_copy")
        monkeypatch.setattr(growing, "PATIENCE_S", 100.0)
        world.launch(4, "mover")
        world.loop.run_until(lambda: held.is_held, 30)
        if is_killed:
            world.loop.kill("mover")
        world.loop.run_for(40)
        described = [world.ask(lambda log, n=n: log.describe_group(n)) for n in ("g", "raftlog.stage.g.in")]
        problems = found_by(stalled_groups, groups=[replace(each, stalled_s=1e6) for each in described])
        assert len(problems) == 2
        assert all(
            "the move of group g to more partitions has not finished" in each.what for each in problems
        )
