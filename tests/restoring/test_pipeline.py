"""A pipeline goes back to a point as a whole: its state, its offsets and the records between its stages."""

import asyncio
from itertools import count

import pytest

import raftlog
from raftlog.errors import (
    ConfigError,
    GroupNotEmpty,
    OffsetOutOfRange,
    ProcessingFailed,
    UnknownGroup,
    UnknownTopic,
)
from raftlog.processing.growth.mover import Mover
from tests.restoring.restore_kit import (
    add,
    create_topics,
    is_killed_before,
    numbers,
    records,
    simulate,
    spoil,
    total,
    write,
)

REGROUPED = raftlog.regroup("in", lambda record: raftlog.Output(record.value, b"all"))


async def make_mistake(log):
    """Mark the point "good" at a sum of 3, and let a bad version process the number 4."""
    await create_topics(log)
    await write(log, "in", [1, 2])
    await total(log)
    await log.mark_point("good")
    await write(log, "in", [4])
    await total(log, spoil)


@pytest.mark.slow
def test_state_and_offsets_go_back_together_and_the_rewind_can_be_undone():
    async def scenario(log, site):
        await make_mistake(log)
        assert (await log.rewind_group("sum", "good", dry_run=True)).undo is None
        assert await total(log) == []
        result = await log.rewind_group("sum", "good")
        first, last = result.outputs["out", 0]
        assert [each.value for each in await records(log, "out") if first <= each.offset <= last] == [b"-1"]
        assert await total(log) == [7]
        await log.rewind_group("sum", result.undo)
        await write(log, "in", [1])
        assert await total(log) == [-999]

    simulate(scenario)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings", [{}, {"event_time": raftlog.EventTime("1h")}], ids=["plain", "event-time"]
)
def test_stages_go_back_with_the_records_between_them_even_if_killed_at_any_step(settings):
    async def scenario(log, site):
        await create_topics(log, 2)
        await write(log, "in", [1, 2])
        await total(log, add, REGROUPED, **settings)
        await write(log, "in", [4, 8])
        with pytest.raises(ProcessingFailed):
            await total(log, lambda *_: 1 / 0, REGROUPED, on_error="raise", **settings)
        between = await records(log, "raftlog.stage.sum.in.regrouped")
        assert [each.value for each in between if each.value][-2:] == [b"4", b"8"]
        await log.mark_point("good")
        await write(log, "in", [16])
        await total(log, spoil, REGROUPED, **settings)
        for step in count():
            if is_killed := await is_killed_before(step, log.rewind_group("sum", "good")):
                await log.describe_group("sum")
                await log.rewind_group("sum", "good")
            described = await log.describe_topic("raftlog.stage.sum.in.regrouped")
            assert any(each.start_offset for each in described.partitions), "it must still count as trimmed"
            assert await total(log, add, REGROUPED, **settings) == [7, 15, 31]
            if not is_killed:
                break
        assert step > 10
        with pytest.raises(ConfigError, match="as a whole"):
            await log.rewind_group("raftlog.stage.sum.in", "good")

    simulate(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("is_during_move", [False, True])
def test_a_pipeline_goes_back_to_a_point_from_before_it_has_grown(is_during_move, monkeypatch):
    def by_value(partitions):
        return raftlog.regroup("in", key=lambda record: record.value, partitions=partitions)

    async def mark_and_move(mover, parent, move=Mover._move_entries):
        if is_during_move and parent == 1 and not marks:
            marks.append(await logs[0].mark_point("good"))
        await move(mover, parent)

    async def scenario(log, site):
        logs.append(log)
        await create_topics(log, 2)
        await write(log, "in", range(1, 13))
        await total(log, add, by_value(None))
        await write(log, "in", range(1, 13))
        with pytest.raises(ProcessingFailed):
            await total(log, lambda *_: 1 / 0, by_value(None), on_error="raise")
        if not is_during_move:
            await log.mark_point("good")
        await total(log, spoil, by_value(6))
        for partitions in (None, 4):
            await log.rewind_group("sum", "good")
            assert sorted(await total(log, add, by_value(partitions))) == list(range(2, 25, 2))
            size = len((await log.describe_topic("sum.state")).partitions)
            assert size == (6 if is_during_move else partitions or 2)

    logs, marks = [], []
    monkeypatch.setattr(Mover, "_move_entries", mark_and_move)
    simulate(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("step", range(3, 8))
def test_a_worker_that_starts_during_a_rewind_processes_nothing(step):
    async def scenario(log, site):
        await make_mistake(log)
        await write(log, "in", [8])
        assert await is_killed_before(step, log.rewind_group("sum", "good"))
        async with log.process("in", "out", "sum", add, state=raftlog.State()):
            await asyncio.sleep(5)
            with pytest.raises(GroupNotEmpty):
                await log.rewind_group("sum", "good")
        assert await numbers(log, "out") == [1, 3, -1]
        result = await log.rewind_group("sum", "good")
        assert await total(log) == [7, 15]
        await log.rewind_group("sum", result.undo)
        assert await total(log) == [-992]

    simulate(scenario)


@pytest.mark.slow
def test_a_stage_that_was_added_since_the_point_is_removed():
    async def scenario(log, site):
        await make_mistake(log)
        await log.delete_group("sum")
        await log.delete_topic("sum.state")
        await total(log, spoil, REGROUPED)
        result = await log.rewind_group("sum", "good")
        assert await log.topics() == ["in", "out", "sum.state"]
        assert await total(log) == [7]
        await log.rewind_group("sum", result.undo)
        await write(log, "in", [1])
        assert await total(log, add, REGROUPED) == [-999]

    simulate(scenario)


@pytest.mark.slow
def test_offsets_are_followed_through_several_restores_of_the_source():
    async def scenario(log, site):
        await make_mistake(log)
        for _ in range(2):
            await log.delete_topic("in")
            with pytest.raises(UnknownTopic, match="topics restore in"):
                await log.rewind_group("sum", "good")
            await log.restore_topic("in")
            await log.delete_records("in", {("in", 0): 1})
        await log.rewind_group("sum", "good")
        assert await total(log) == [7]

    simulate(scenario)


def test_nothing_changes_if_the_source_lacks_the_records():
    async def scenario(log, site):
        await make_mistake(log)
        state = site.topic_id("sum.state")
        with pytest.raises(UnknownGroup, match="did you mean 'sum'"):
            await log.rewind_group("summ", "good")
        await log.delete_records("in", "latest")
        with pytest.raises(OffsetOutOfRange, match="now has only offsets"):
            await log.rewind_group("sum", "good")
        await log.delete_topic("in")
        await log.create_topic("in")
        with pytest.raises(OffsetOutOfRange, match="created again"):
            await log.rewind_group("sum", "good")
        assert site.topic_id("sum.state") == state
        assert list((await log.describe_points()).marks) == ["good"]

    simulate(scenario)


def test_a_deleted_consumer_group_gets_its_offsets_back():
    async def scenario(log, site):
        await log.create_topic("in")
        await write(log, "in", [1, 2])
        await log.commit_offsets("a group", {("in", 0): 1})
        await log.mark_point("p")
        await log.delete_group("a group")
        await log.rewind_group("a group", "p")
        assert await numbers(log, "in", group="a group") == [2]

    simulate(scenario)
