"""A program is changed while records wait between its stages, and the change is then undone."""

import math
from dataclasses import replace
from random import Random

import pytest

from raftlog import windows
from raftlog.errors import StateMismatch
from tests.processing.oracles.aggregate_oracle import ORDINARY
from tests.processing.oracles.events import Traits
from tests.processing.oracles.join_oracle import Join
from tests.processing.oracles.pipeline import Pipeline, Program
from tests.processing.oracles.scenario import PAST_MS
from tests.processing.oracles.window_oracle import Window

NAMED = (*ORDINARY, "bits")
WINDOWS = {
    "tumbling": Window(4000, 4000, NAMED),
    "hopping": Window(4000, 2000, NAMED),
    "many steps": Window(32_000, 1000, ("records", "sum", "approx_distinct", "bits")),
    "session": Window(300, None, NAMED),
}
SPAN_MS = 5000


class Changes(Pipeline):
    """A pipeline with open windows or buffered records, and with a backlog in its internal topic."""

    def __init__(self, operation, topics=("in",)):
        super().__init__(Program(operation, topics, regroup_by="page"), partitions=1)
        self.source = self.stream(Random(1), Traits(pages=6, is_mixed=True))
        self.time_ms = PAST_MS
        self.feed()
        self.finish()
        self.feed()
        self.regroup_only()

    def feed(self):
        self.send(self.source.take(120, self.time_ms, self.time_ms + SPAN_MS))
        self.time_ms += SPAN_MS

    def undo(self):
        self.feed()
        self.finish("drain")
        counts = self.check()
        assert counts["results"]
        assert counts["late"] == counts["dead"] == 0


def doubled(program):
    window = program.operation
    return program.changed(size_ms=2 * window.size_ms, step_ms=window.step_ms and 2 * window.step_ms)


REJECTED = {
    "size": doubled,
    "step": lambda program: program.changed(step_ms=500),
    "session": lambda program: program.changed(step_ms=None if program.operation.step_ms else 300),
    "offset": lambda program: program.changed(step_ms=program.operation.step_ms or 300, offset_ms=100),
    "zone": lambda program: program.changed(step_ms=program.operation.step_ms or 300, zone="Asia/Kolkata"),
    "key": lambda program: replace(program, regroup_by="id"),
    "no regroup": lambda program: replace(program, regroup_by=None),
}


@pytest.mark.slow
@pytest.mark.parametrize("until", ["end", None])
@pytest.mark.parametrize("change", REJECTED)
@pytest.mark.parametrize("kind", WINDOWS)
def test_a_rejected_change_leaves_no_trace(kind, change, until):
    window = WINDOWS[kind]
    if kind == "session" and change == "step":
        window = replace(window, size_ms=1000)  # A step must not exceed the size.
    with Changes(window) as world:
        world.feed()
        with pytest.raises(StateMismatch):
            world.finish(until, REJECTED[change](world.program))
        world.undo()


@pytest.mark.slow
@pytest.mark.parametrize("until", ["end", None])
def test_a_rejected_switch_to_a_function_leaves_no_trace(until):
    with Changes(WINDOWS["tumbling"]) as world:
        world.feed()
        with pytest.raises(StateMismatch):
            world.finish(until, operator=windows.tumbling("4s", lambda count, _: count + 1, 0))
        world.undo()


@pytest.mark.slow
@pytest.mark.parametrize("until", ["end", None])
@pytest.mark.parametrize(
    "change", [{"bounds_ms": (100, 900)}, {"bounds_ms": None}, {"how": "inner"}], ids=str
)
def test_a_rejected_change_of_a_join_leaves_no_trace(change, until):
    with Changes(Join((100, 200), "left"), ("in", "right")) as world:
        world.feed()
        with pytest.raises(StateMismatch):
            world.finish(until, world.program.changed(**change))
        world.undo()


UNFINISHED = {
    "other aggregates": lambda program: program.changed(aggregates=("newest", "records")),
    "one aggregate": lambda program: program.changed(aggregates=("records",), is_bare=True),
    "size": doubled,
    "early": lambda program: program.changed(early=True),
}


@pytest.mark.slow
@pytest.mark.parametrize("change", UNFINISHED)
@pytest.mark.parametrize("kind", WINDOWS)
def test_a_version_whose_last_stage_never_starts_leaves_no_trace(kind, change):
    with Changes(WINDOWS[kind]) as world:
        world.feed()
        world.regroup_only(UNFINISHED[change](world.program))
        world.undo()


HARMLESS = {
    "order of aggregates": lambda program: program.changed(aggregates=program.operation.aggregates[::-1]),
    "lateness": lambda program: replace(program, lateness_ms=20_000),
    "time field": lambda program: replace(program, timestamp="at"),
    "time function": lambda program: replace(program, timestamp="function"),
    "deserializer": lambda program: replace(program, deserializer="json.loads"),
    "batch size": lambda program: replace(program, batch_records=25),
    "partitions": lambda program: replace(program, partitions=3),
}


@pytest.mark.quick_cases("tumbling-time field")
@pytest.mark.parametrize("change", HARMLESS)
@pytest.mark.parametrize("kind", WINDOWS)
def test_an_accepted_change_and_its_rollback_keep_all_results(kind, change):
    with Changes(WINDOWS[kind]) as world:
        changed = HARMLESS[change](world.program)
        world.feed()
        world.finish(program=changed)
        world.check(is_drained=False)
        world.feed()
        world.regroup_only(changed)
        world.undo()


@pytest.mark.quick_cases("tumbling")
@pytest.mark.parametrize("kind", WINDOWS)
def test_an_added_aggregate_is_null_or_complete_and_its_rollback_keeps_the_others(kind):
    with Changes(WINDOWS[kind]) as world:
        changed = world.program.changed(aggregates=(*WINDOWS[kind].aggregates, "ids"))
        world.added = "ids", world.source.count + 1
        for _ in range(2):
            world.feed()
        world.finish(program=changed)
        world.check(is_drained=False)

        world.feed()
        world.regroup_only(changed)
        world.added = "ids", math.inf
        world.undo()
