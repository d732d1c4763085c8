"""Compares the shortcuts of sessions and of joins with one call for each record and timer."""

import json
import random

import pytest

from raftlog import EventTime, Output, Record, agg, joins, serde, windows
from tests.processing.aggregates.aggregates_kit import ALL, compare, random_rows, seeds


@pytest.mark.parametrize("seed", seeds(2, 30))
def test_sessions_with_named_aggregates(seed):
    rng = random.Random(seed)
    named = [ALL, ALL["sum"], agg.last("user"), agg.approx_distinct("user")][seed % 4]
    window = windows.session(rng.choice(["30ms", "300ms", "3s"]), named)
    rows = random_rows(rng, 300, is_extreme=seed % 3 == 2)
    time = EventTime(rng.choice([0, "300ms", "5s"]), rng.choice(["at", None]))
    _, shortcuts = compare(rng, window, rows, rng.choice([6000, 1 << 20]), event_time=time)
    assert "record" in shortcuts or seed > 1


@pytest.mark.parametrize("seed", seeds(2, 12))
def test_sessions_with_outliers_and_fast_clocks(seed):
    rng = random.Random(seed)
    rows = random_rows(rng, 300, start_ms=2 * 10**12 - 2000)  # the times pass the engine's clock
    if seed % 2:
        rows = [(key, value, at + 10**9 * (rng.random() < 0.02)) for key, value, at in random_rows(rng, 300)]
    compare(rng, windows.session("300ms", ALL["sum"]), rows, event_time=EventTime(rng.choice([0, "300ms"])))


def combine(left: Record, right: Record):
    if (choice := (left.offset + (right.offset if right else 0)) % 61) == 0:
        raise ValueError("this pair fails")
    value = repr((left, right)).encode()
    return None if choice == 2 else {4: [value, Output(b"", b"other")], 6: {"n": 1}}.get(choice, value)


@pytest.mark.quick_cases(0, 1, 2)
@pytest.mark.parametrize("seed", seeds(3, 60))
def test_joins(seed):
    rng = random.Random(seed)
    bounds = {"before": rng.choice([0, "50ms"]), "after": rng.choice([0, "200ms"])}
    join = [
        joins.interval(combine, **bounds),
        joins.interval(combine, how="left", **bounds),
        joins.as_of(combine, how=rng.choice(["inner", "left"])),
    ][seed % 3]
    rows = random_rows(rng, 300, is_extreme=True)
    if seed % 4 == 3:
        rows = [(key, value, at + 10**9 * (rng.random() < 0.02)) for key, value, at in rows]
    time = EventTime(rng.choice([0, "300ms", "5s"]), rng.choice(["at", None]))
    settings = rng.choice([{}, {"value_deserializer": serde.json}, {"value_deserializer": json.loads}])
    _, shortcuts = compare(rng, join, rows, 6000, sources=["in", "right"], event_time=time, **settings)
    assert "record" in shortcuts
