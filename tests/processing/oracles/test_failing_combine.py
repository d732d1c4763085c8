"""A join's function fails at each position of a backlog, and only that record is affected."""

from random import Random

import pytest

from raftlog.errors import ProcessingFailed
from tests.processing.oracles.events import Traits
from tests.processing.oracles.join_oracle import LEFT, RIGHT, Join, id_of
from tests.processing.oracles.pipeline import Pipeline, Program
from tests.processing.oracles.scenario import PAST_MS

JOINS = {
    "inner": Join((200, 200)),
    "left": Join((100, 100), "left", "dicts"),
    "as_of": Join(None, "left", "mixed"),
}
LEFT_RECORDS = 70
"""With as many right records, both topics have a backlog."""
POSITIONS = range(LEFT_RECORDS)


def filled(join):
    """Return a pipeline whose topics have a backlog, and the ids of its left records."""
    world = Pipeline(Program(join, (LEFT, RIGHT)), partitions=1)
    stream = world.stream(Random(1), Traits(pages=5))
    for topic in (LEFT, RIGHT):
        world.send(stream.take(LEFT_RECORDS, PAST_MS, PAST_MS + 10_000, places=[(topic, 0)]))
    return world, [event.fields["id"] for event in world.events if event.topic == LEFT]


@pytest.mark.quick_cases("inner-35", "left-0", "as_of-69")
@pytest.mark.parametrize("position", POSITIONS)
@pytest.mark.parametrize("kind", JOINS)
def test_a_pair_that_always_fails_costs_no_other_result(kind, position):
    world, ids = filled(JOINS[kind])
    with world:
        is_called = any(left.fields["id"] == ids[position] for left, _ in JOINS[kind].pairs(world.events))
        world.program = world.program.changed(bad_ids=frozenset([ids[position]]))
        world.finish("drain")
        assert bool(world.check()["dead"]) == is_called


@pytest.mark.quick_cases("left-23")
@pytest.mark.parametrize("position", [0, 1, 23, 60])
@pytest.mark.parametrize("kind", JOINS)
def test_a_call_that_fails_for_a_while_loses_and_repeats_no_result(kind, position):
    join, calls = JOINS[kind], []

    def combine(left, right):
        calls.append(id_of(left))
        if position < len(calls) <= position + 3:
            raise ConnectionError("the database is restarting")
        return join.combine(left, right)

    world, _ = filled(join)
    with world:
        world.finish("drain", operator=join.operator(combine))
        assert len(calls) > position + 3
        assert not world.check()["dead"]


@pytest.mark.quick_cases("as_of-46")
@pytest.mark.parametrize("position", POSITIONS[::23])
@pytest.mark.parametrize("kind", ["left", "as_of"])
def test_a_corrected_function_continues_where_the_run_has_stopped(kind, position):
    world, ids = filled(JOINS[kind])
    with world:
        broken = world.program.changed(bad_ids=frozenset([ids[position]]))
        with pytest.raises(ProcessingFailed):
            world.finish("drain", broken, dead_letter_on=(), on_error="raise", retries=0)
        world.finish("drain")
        assert not world.check()["dead"]
