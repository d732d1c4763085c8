"""Tests in virtual time for what a pipeline's stages report about themselves."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest
from msgspec.structs import replace

from raftlog import agg, joins, regroup, windows
from raftlog.client.admin.stages import by_pipeline, describe_stages
from raftlog.errors import ProcessingFailed
from raftlog.processing.calling.regroup_functions import CopyRecord, Filtered
from raftlog.processing.workers.status_reporter import name_of_function
from tests.processing.stateful_stage.state_kit import StateWorld


async def slow_model(record):
    await asyncio.sleep(0.1)
    return record.value


class World(StateWorld):
    def start(self, source, function, **settings):
        async def run():
            async with self.log("worker") as log:
                await log.process(source, "out", "g", function, **settings).wait()

        self.loop.run_as("worker", run())

    def groups(self):
        return [
            self.ask(lambda log, name=name: log.describe_group(name))
            for name in self.ask(lambda log: log.groups())
        ]

    def stages(self):
        (pipeline,) = by_pipeline(self.groups())
        return describe_stages(pipeline)


@pytest.fixture
def world():
    with World() as world:
        yield world


@pytest.mark.slow
def test_a_slow_model_holds_the_pipeline_back(world):
    world.ask(lambda log: log.create_topic("labels"))
    world.write((b"k", b"{}", at) for at in range(2000))
    world.write(((b"k", b'{"id": 1}', at) for at in range(5000)), "labels")
    world.start([regroup("in", slow_model), regroup("labels", key="id")], lambda record: record.value)
    world.loop.run_for(40)
    *first, last = world.stages()
    model, labels = sorted(first, key=lambda each: each.sources)
    assert (model.function, labels.function) == ("slow_model", "regroup by id")
    assert (last.group, last.sources, last.sink) == ("g", (model.sink, labels.sink), "out")
    assert [each.holds_back for each in (model, labels, last)] == [True, False, False]
    assert (model.workers, labels.lag, labels.records_in_per_s) == (1, 0, 0)
    assert model.lag > 1000
    assert (model.records_in_per_s, model.records_out_per_s) == pytest.approx((10, 10), rel=0.15)
    assert (model.call_s, model.batch_size) == pytest.approx((0.1, 1), rel=0.1)
    assert model.busy > 0.9 > 0.1 > labels.busy


def test_a_stage_that_keeps_up_is_not_blamed(world):
    world.start("in", slow_model)
    for _ in range(24):
        world.add("abc")
        world.loop.run_for(1)
    (stage,) = world.stages()
    assert not stage.holds_back
    assert stage.busy == pytest.approx(stage.records_in_per_s / 10, abs=0.05)
    assert stage.records_in_per_s == pytest.approx(3, abs=0.7)


def test_a_stage_that_is_mostly_idle_is_not_blamed_although_records_wait(world):
    world.write((b"k", b"{}", at) for at in range(200))
    world.start("in", slow_model, rate_limit=1.3)
    world.loop.run_for(25)
    (stage,) = world.stages()
    assert stage.lag > 100
    assert (stage.busy, stage.holds_back) == (pytest.approx(0.13, abs=0.02), False)


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{"rate_limit": 1.3}, {"threads": 8, "order": "key"}])
def test_a_limited_stage_is_blamed_after_a_minute_although_it_is_mostly_idle(world, settings):
    world.write((b"k", b"{}", at) for at in range(2000))
    world.start("in", slow_model, **settings)
    for seconds, holds_back in ((40, False), (35, True)):
        world.loop.run_for(seconds)
        (stage,) = describe_stages([world.ask(lambda log: log.describe_group("g"))])
        assert (stage.busy < 0.2, stage.holds_back) == (True, holds_back)


@pytest.mark.slow
@pytest.mark.parametrize(("seconds", "batch_size"), [(0.5, 8), (45, 8), (45, None)])
def test_calls_are_timed_even_if_they_are_longer_than_the_period_of_the_rates(world, seconds, batch_size):
    async def model(given):
        await asyncio.sleep(seconds)
        return [None] * len(given) if batch_size else None

    world.write((b"k", b"{}", at) for at in range(800))
    world.start("in", model, batch_size=batch_size)
    world.loop.run_for(seconds * 1.8 + 15)
    (stage,) = world.stages()
    assert (stage.call_s, stage.batch_size) == pytest.approx((seconds, batch_size or 1), rel=0.05)


@pytest.mark.parametrize(
    ("settings", "state"), [({}, "waiting"), ({"on_error": "raise", "retries": 0}, "failed")]
)
def test_a_failing_stage_reports_its_last_ten_frames(world, settings, state):
    def descend(depth):
        return descend(depth - 1) if depth else fail()

    def fail():
        raise ValueError("no")

    async def run():
        async with world.log("worker") as log:
            with suppress(ProcessingFailed):
                await log.process("in", "out", "g", lambda _: descend(20), **settings).wait()

    world.add("abcdefghijklmnopqrstuvwxyz")
    world.loop.run_as("worker", run())
    world.loop.run_for(15)
    processor = world.ask(lambda log: log.describe_group("g")).processor
    assert processor.state == state
    assert [function for _, _, function in processor.frames] == ["descend"] * 9 + ["fail"]
    assert processor.frames[-1] == (__file__, fail.__code__.co_firstlineno + 1, "fail")


def test_stages_are_known_from_their_offsets_if_no_worker_has_reported(world):
    world.add("abc")
    world.process(lambda record: record.value, names=(regroup("in"), "out", "g"))
    (pipeline,) = by_pipeline([replace(each, processor=None) for each in world.groups()])
    first, last = describe_stages(pipeline)
    assert (first.sources, last.sources, last.busy, last.function) == (["in"], [first.sink], None, None)
    assert describe_stages(pipeline[:1]) == []


def test_an_error_that_has_passed_is_not_current(world):
    errors = [OSError("down")]

    def function(record):
        if errors:
            raise errors.pop()

    world.start("in", function)
    world.add("a")
    for seconds, is_current in ((10, True), (40, False)):
        world.loop.run_for(seconds)
        (group,) = world.groups()
        assert (group.processor.error, group.processor.has_current_error) == ("OSError: down", is_current)
        assert world.stages()[0].error == ("OSError: down" if is_current else None)


def test_a_function_is_named_without_its_arguments():
    assert name_of_function(partial(slow_model, token="secret")) == "slow_model"
    assert name_of_function(Filtered(slow_model, bool)) == "slow_model"
    assert name_of_function(CopyRecord(len, None)) == "regroup by len"
    assert (name_of_function(World), name_of_function(object())) == ("World", "object")
    assert name_of_function(windows.tumbling("1m", {"views": agg.count()})) == "tumbling(size=1m)"
    assert name_of_function(joins.as_of(max)) == "as_of()"
