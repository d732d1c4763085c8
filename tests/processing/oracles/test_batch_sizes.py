"""A backlog gives the same results as the same records in tiny batches, even for approximate aggregates."""

import json
from dataclasses import replace
from random import Random

import pytest

from tests.processing.oracles.aggregate_oracle import ORDINARY
from tests.processing.oracles.events import Traits
from tests.processing.oracles.join_oracle import Join
from tests.processing.oracles.pipeline import Pipeline, Program
from tests.processing.oracles.scenario import PAST_MS
from tests.processing.oracles.window_oracle import Window

NAMED = (*ORDINARY, "bits")
PROGRAMS = {
    "tumbling": Program(Window(5000, 5000, NAMED)),
    "time field": Program(Window(5000, 5000, NAMED), timestamp="at"),
    "hopping": Program(Window(6000, 2000, NAMED)),
    "many steps": Program(Window(32_000, 1000, tuple(name for name in NAMED if name != "distinct"))),
    "session": Program(Window(400, None, NAMED)),
    "interval": Program(Join((100, 200), "left", "mixed"), ("in", "right")),
    "as_of": Program(Join(None, "left", "dicts"), ("in", "right")),
}
ROUNDED = ("sum", "mean")
"""The order of additions may change the last digits of these. The oracle checks them in both runs."""


def outputs_of(program, traits):
    with Pipeline(program, partitions=1) as world:
        world.send(world.stream(Random(1), traits).take(200, PAST_MS, PAST_MS + 15_000))
        world.finish("end")
        world.finish("drain")
        assert world.check()["results"]
        outputs = world.outputs()

    results = []
    for record in outputs["out"]:
        result = json.loads(record.value)
        if isinstance(program.operation, Window) and program.operation.step_ms != program.operation.size_ms:
            result["value"] = {name: each for name, each in result["value"].items() if name not in ROUNDED}
        results.append((record.key, json.dumps(result)))
    return sorted(results), *([record.value for record in outputs[topic]] for topic in ("g.late", "dead"))


@pytest.mark.quick_cases("tumbling-page")
@pytest.mark.parametrize("regroup_by", [None, "page"])
@pytest.mark.parametrize("kind", PROGRAMS)
def test_large_and_tiny_batches_give_equal_outputs(kind, regroup_by):
    program = replace(PROGRAMS[kind], regroup_by=regroup_by)
    is_window = isinstance(program.operation, Window)
    # In joins and after a regroup, it depends on timing which stragglers are late.
    stragglers = 0.1 if is_window and not regroup_by else 0
    traits = Traits(pages=3, is_mixed=True, stragglers=stragglers, faults=0.05 * is_window)

    results, late, dead = outputs_of(program, traits)
    tiny_results, tiny_late, tiny_dead = outputs_of(replace(program, batch_records=5), traits)
    assert results == tiny_results
    assert late == tiny_late
    assert set(dead) == set(tiny_dead)  # Each stage writes its own dead letters.
