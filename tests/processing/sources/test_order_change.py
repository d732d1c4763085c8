"""When ``order`` changes, a group resumes from its offsets, or fails with advice that fixes the problem."""

import asyncio

import pytest

from raftlog.errors import ConfigError
from tests.processing.sources.sources_kit import echo, numbers
from tests.processing.stateful_stage.state_kit import StateWorld

DIRECTIONS = pytest.mark.parametrize(("old", "new"), [("partition", "none"), ("key", "partition")])


class World(StateWorld):
    count = 0

    def feed(self, count=6):
        self.write((b"%d" % n, b"%d" % n, 0) for n in range(self.count, self.count + count))
        self.count += count

    def run_with(self, order):
        self.feed()
        self.process(echo, order=order)

    def forget(self, order):
        self.ask(lambda log: log.delete_group("g") if order == "partition" else log.delete_queue("in", "g"))


@pytest.fixture
def world():
    with World(partitions=2) as world:
        yield world


@pytest.mark.quick_cases("key-partition")
@DIRECTIONS
def test_the_group_continues_where_it_was(world, old, new):
    for order in (old, new, new):
        world.run_with(order)
    world.forget(old)
    world.run_with(new)
    assert numbers(world) == list(range(24))


@pytest.mark.quick_cases("True-key-partition")
@DIRECTIONS
@pytest.mark.parametrize("repeats", [False, True])
def test_changing_the_order_back_requires_choosing_a_position(world, old, new, repeats):
    world.run_with(old)
    world.run_with(new)
    with pytest.raises(ConfigError, match="two positions") as caught:
        world.run_with(old)
    assert "`raftlog queues delete in --group g --cluster sim`" in str(caught.value)
    assert "`raftlog groups delete g --cluster sim`" in str(caught.value)
    world.forget(new if repeats else old)
    world.process(echo, order=old)
    assert numbers(world) == sorted([*range(18), *(range(6, 12) if repeats else ())])


@pytest.mark.quick_cases("key-partition")
@DIRECTIONS
def test_ordered_and_unordered_workers_cannot_run_at_once(world, old, new):
    world.start(echo, order=old)
    world.loop.run_for(5)
    with pytest.raises(ConfigError, match="stop those workers first"):
        world.run_with(new)
    world.loop.kill("worker")
    world.run_with(new)
    assert numbers(world) == list(range(12))


@pytest.mark.slow
def test_workers_that_start_together_notice_each_other(world):
    world.feed()

    async def both(log):
        runs = [log.process("in", "out", "g", echo, order=each) for each in ("partition", "none")]
        done, _ = await asyncio.wait([asyncio.ensure_future(each.wait()) for each in runs], timeout=15)
        return [each.exception() for each in done]

    errors = world.ask(both)
    assert errors
    assert all(isinstance(each, ConfigError) for each in errors)
    assert len(set(numbers(world))) == len(numbers(world))


def test_a_queue_with_gaps_must_be_finished_first(world):
    async def hang_at_first(record):
        await asyncio.sleep(1000 if record.value == b"0" else 0)
        return record.value

    world.feed(12)
    world.start(hang_at_first, order="none", threads=4)
    world.loop.run_for(5)
    world.loop.kill("worker")
    with pytest.raises(ConfigError, match="previous order and until='end'"):
        world.process(echo)
    world.process(echo, order="none")
    world.run_with("partition")
    assert numbers(world) == list(range(18))


def test_a_group_may_use_another_order_for_another_topic(world):
    world.ask(lambda log: log.create_topic("other", 1))
    world.start(echo, names=("other", "out", "g"))
    world.loop.run_for(5)
    world.run_with("none")
    with pytest.raises(ConfigError, match="stop the group's other programs"):
        world.run_with("partition")
    world.loop.kill("worker")
    world.loop.run_for(5)
    world.process(echo)
    assert numbers(world) == list(range(12))
