"""The oracles notice each kind of wrong output."""

import json
from dataclasses import replace
from random import Random
from types import SimpleNamespace

import pytest

from tests.processing.oracles.aggregate_oracle import ORDINARY
from tests.processing.oracles.events import BLOCK_HEADER, Traits
from tests.processing.oracles.join_oracle import Join
from tests.processing.oracles.pipeline import Pipeline, Program
from tests.processing.oracles.scenario import PAST_MS
from tests.processing.oracles.window_oracle import Window

NAMED = (*ORDINARY, "bits")
PROGRAMS = {
    "tumbling": Program(Window(5000, 5000, NAMED)),
    "hopping": Program(Window(4000, 2000, NAMED), regroup_by="page", batch_records=40),
    "session": Program(Window(400, None, NAMED)),
    "join": Program(Join((100, 200), "left"), ("in", "right")),
}


def altered(record, **changes):
    names = ("key", "value", "headers", "timestamp_ms")
    return SimpleNamespace(**{name: getattr(record, name) for name in names} | changes)


def wrong_outputs(outputs, is_window):
    """Yield a topic, and records for it with one fault."""
    for topic, (*others, last) in outputs.items():
        yield topic, others
        yield topic, [last, last, *others]
        yield topic, [altered(last, key=b"other"), *others]
        if topic != "out":
            yield topic, [altered(last, headers=((BLOCK_HEADER, b""), *last.headers)), *others]
    if is_window:
        *others, last = outputs["out"]
        for name in NAMED:
            row = json.loads(last.value)
            row["value"][name] = 2 * (row["value"][name] or 0) + 11
            yield "out", [altered(last, value=json.dumps(row)), *others]


@pytest.mark.quick_cases("tumbling")
@pytest.mark.parametrize("kind", PROGRAMS)
def test_a_missing_repeated_or_changed_output_is_noticed(kind):
    is_window = kind != "join"
    with Pipeline(PROGRAMS[kind], partitions=1) as world:
        stream = world.stream(Random(1), Traits(pages=2, stragglers=0.2, faults=0.1 * is_window))
        for start_ms in (PAST_MS, PAST_MS + 10_000):
            world.send(stream.take(80, start_ms, start_ms + 10_000))
            world.finish("end" if start_ms == PAST_MS else "drain")
        assert world.check()["late"]

        outputs = world.outputs()
        present = {topic: records for topic, records in outputs.items() if records}
        for topic, records in wrong_outputs(present, is_window):
            world.outputs = lambda changed=outputs | {topic: records}: changed
            with pytest.raises(AssertionError):
                world.check()


@pytest.mark.slow
@pytest.mark.parametrize("kind", PROGRAMS)
def test_a_watermark_that_advances_too_early_is_noticed(kind):
    with Pipeline(PROGRAMS[kind], partitions=1) as world:
        stream = world.stream(Random(1), Traits(pages=2, stragglers=0.5))
        hasty = replace(world.program, lateness_ms=0)
        for start_ms in (PAST_MS, PAST_MS + 6000):
            world.send(stream.take(150, start_ms, start_ms + 6000))
            world.finish("end", hasty)
        world.finish("drain", hasty)
        with pytest.raises(AssertionError, match="cannot be late"):
            world.check()
