"""Tests for adding, removing, renaming and changing aggregates while windows are open."""

import json
import random
from dataclasses import dataclass

import pytest

from raftlog import EventTime, agg, windows
from raftlog.errors import ProcessingFailed
from raftlog.processing.aggregates.aggregate_set import definitions_in
from raftlog.processing.state_lookup import StateFormat
from tests.processing.aggregates.aggregates_kit import TIME, encoded, rows, seeds, values_of, world
from tests.processing.stateful_stage.state_kit import StateWorld

__all__ = ["world"]

REFERENCES = {
    agg.count(): len,
    agg.sum("x"): sum,
    agg.min("x"): min,
    agg.max("x"): max,
    agg.mean("x"): lambda values: sum(values) / len(values),
    agg.quantile("x", 1): max,
    agg.distinct("x"): lambda values: len(set(values)),
    agg.approx_distinct("x"): lambda values: len(set(values)),
}


def run(world, until="end", **aggregates):
    world.process(windows.tumbling("1s", aggregates), until, event_time=TIME)


def test_a_change_is_logged_and_reaches_windows_without_new_records(world, caplog):
    world.write([*rows([1, 2]), (b"quiet", encoded(1, 5), 0)])
    run(world, n=agg.count(), low=agg.min("x"))
    world.write(rows([3]))
    run(world, records=agg.count(), top=agg.max("x"))
    assert [each for each in caplog.messages if "the run has left" not in each] == [
        'group g: windows that are already open will have null for top=max("x")',
        'group g: open windows drop low=min("x")',
        "group g: a record that lacks 'x' is now invalid, and so is missing from the other aggregates too, "
        "unless you pass optional=True to the new aggregate",
    ]
    table = StateFormat("g", True, None, None)
    (builder := table.new_builder()).apply(world.records("g.state"))
    assert {key: table.decode_value(key, row)[0]["value"] for key, row in builder.rows.items()} == {
        b"k": {"records": 3, "top": None},
        b"quiet": {"records": 1, "top": None},
    }


@pytest.mark.parametrize(
    ("added", "required"),
    [(agg.sum("tip"), True), (agg.sum("tip", optional=True), False), (agg.max("x"), False)],
)
def test_the_notice_says_if_an_added_aggregate_requires_another_field(added, required):
    before, after = (windows.tumbling("1s", {"total": agg.sum("x")} | more) for more in ({}, {"new": added}))
    notice = "; ".join(after.changes_since(before.identity))
    assert ("a record that lacks 'tip' is now invalid" in notice) == required
    assert ("optional=True" in notice) == required


def test_a_version_with_a_misspelt_field_drops_nothing(world):
    world.write(rows([1, 2]))
    run(world, total=agg.sum("x"))
    world.write(rows([3]))
    with pytest.raises(ProcessingFailed, match="'y' is missing"):
        run(world, total=agg.sum("y"))
    run(world, "drain", total=agg.sum("x"))
    assert values_of(world.records()) == [{"total": 6}]


@pytest.mark.parametrize("name", ["", 'a": sum("b"), "c', "é) of \\", "count()"])
def test_any_name_is_recovered_from_the_stored_identity(name):
    old = windows.session("1s", {name: agg.quantile(f"`{name}.`", 1e-7), "n": agg.count()})
    assert definitions_in(old.identity) == old.aggregates.definitions


@dataclass(eq=False)
class OpenWindow:
    key: bytes
    start: int
    end: int
    values: list
    complete: set
    """The aggregates that have seen every record of the window."""
    intact: set
    """Those of them that the program has had all the time. The others may have been dropped."""


class Model:
    """Computes the results of one partition from all of each window's values."""

    def __init__(self, kind):
        self.kind, self.open, self.results = kind, [], {}

    def add(self, key, at, x, named):
        current = set(named.values())
        for each in self.open:
            each.intact &= current
        step = 125 if self.kind == "hopping" else 1000
        fixed = [(start, start + 1000) for start in range(at - at % step, at - 1000, -step)]
        for start, end in [(at, at + 150)] if self.kind == "session" else fixed:
            new = OpenWindow(key, start, end, [x], set(current), set(current))
            for old in [each for each in self.open if each.key == key]:
                if (old.start <= end and start <= old.end) if self.kind == "session" else old.start == start:
                    self.open.remove(old)
                    bounds = min(old.start, new.start), max(old.end, new.end)
                    new = OpenWindow(
                        key,
                        *bounds,
                        old.values + new.values,
                        old.complete & new.complete,
                        old.intact & new.intact,
                    )
            self.open.append(new)
        self.close(at - 1000, named)

    def close(self, watermark, named):
        for window in [each for each in self.open if each.end <= watermark]:
            self.open.remove(window)
            values = {
                name: [REFERENCES[each](window.values)] * (each in window.complete)
                + [None] * (each not in window.intact)
                for name, each in named.items()
            }
            self.results[window.key, window.start, window.end] = values


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(3, 30))
def test_aggregates_change_at_random_moments(seed):
    rng, versions, now = random.Random(seed), [], 10_000
    kind, *shape = [("tumbling", "1s"), ("hopping", "1s", "125ms"), ("session", "150ms")][seed % 3]
    models, time = [Model(kind), Model(kind)], EventTime("1s")
    with StateWorld(len(models)) as world:
        for number in range(6):
            names = [None] if rng.random() < 0.15 else rng.sample("abcdef", rng.randint(2, 6))
            fresh = {name: rng.choice(list(REFERENCES)) for name in names}
            versions.append(named := rng.choice(versions) if versions and rng.random() < 0.3 else fresh)
            window = getattr(windows, kind)(*shape, named.get(None, named))
            for index, model in enumerate(models):
                events = [
                    (b"%d-%d" % (index, rng.randrange(3)), now + rng.randrange(900), rng.randrange(20))
                    for _ in range(rng.randint(1, 15))
                ]
                # This record opens a window, so that every version changes the state of every partition.
                events.append((b"%d-v%d" % (index, number), now, 0))
                world.write([(key, encoded(at, x), at) for key, at, x in events], partition=index)
                for event in events:
                    model.add(*event, named)
            settings = rng.choice([{}, {"batch_records": 4}, {"value_deserializer": json.loads}])
            if seed >= 3 and rng.random() < 0.4:
                crash_once(world, rng, f"worker-{number}", window, event_time=time, **settings)
            world.process(window, "drain" if number == 5 else "end", event_time=time, **settings)
            now += rng.choice([0, 300, 900])
        for model in models:
            model.close(10**9, named)
        expected = {place: allowed for model in models for place, allowed in model.results.items()}
        assert sorted(each[:3] for each in world.windows()) == sorted(expected)
        for key, start, end, value in world.windows():
            values = value if type(value) is dict else {None: value}
            assert values.keys() == expected[key, start, end].keys()
            assert all(values[name] in allowed for name, allowed in expected[key, start, end].items())


def crash_once(world, rng, node, window, **settings):
    def crash(step):
        if step == fatal_step:
            world.loop.call_soon(world.loop.kill, node)

    fatal_step = rng.choice(["transformed", "sent", "committed"])
    timeouts = {"transaction_timeout_ms": 2000, "consumer": {"session_timeout_ms": 3000}}
    world.start(window, node, on_step=crash, **timeouts, **settings)
    world.loop.run_for(6.0)
