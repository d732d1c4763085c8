"""Tests for ``early="batch"``, which writes each changed window once for each transaction."""

import json
import random
from dataclasses import replace

import pytest

from raftlog import EventTime, Record, State, agg, serde, windows
from raftlog.errors import ConfigError
from raftlog.processing.engine.call import StateCall
from raftlog.processing.engine.early_results import early_items
from raftlog.testing import ProcessDriver
from tests.processing.aggregates.aggregates_kit import (
    ALL,
    SHAPES,
    Engine,
    random_rows,
    seeds,
    window_of,
    without_shortcuts,
)
from tests.processing.stateful_stage.state_kit import StateWorld

KINDS = {
    "aggregates": ([ALL], {}),
    "one key for all": ([agg.count()], {"key": lambda key, start, end: b"all"}),
    "no key": ([agg.count()], {"key": lambda key, start, end: None}),
    "a key that fails": ([agg.count()], {"key": lambda key, start, end: b"%d" % (9 // (start % 3))}),
    "a function": ([lambda total, record: total + json.loads(record.value)["x"], 0], {}),
    "a serde": ([lambda text, record: text + "x", ""], {"serde": serde.string}),
}


def results_of(items):
    return [each for item in items if not item.is_dead for each in item.all_outputs() if each.topic is None]


def rounded(output):
    """Hide the order in which a hopping window has added its panes."""
    value = json.loads(output.value, parse_float=lambda text: float(f"{float(text):.11g}") or 0)
    return replace(output, value=value)


@pytest.mark.quick_cases("a serde-0", "no key-0", "one key for all-0")
@pytest.mark.parametrize("seed", seeds(1, 8))
@pytest.mark.parametrize("kind", KINDS)
def test_a_transaction_writes_the_last_result_that_early_true_writes_for_each_window(kind, seed):
    rng, (arguments, options) = random.Random(seed), KINDS[kind]
    settings = {"event_time": EventTime("300ms")} | rng.choice([{}, {"batch_records": 37}])
    batched, each_record = (
        Engine(call, window_of(SHAPES[seed % 4], *arguments, early=early, **options), 1 << 20, settings)
        for call, early in ((StateCall, "batch"), (without_shortcuts, True))
    )
    left = [Record("in", 0, n, at, key, value) for n, (key, value, at) in enumerate(random_rows(rng, 300))]
    size_ms, step_ms, _ = SHAPES[seed % 4]
    is_hopping = size_ms > step_ms
    dropped = 0
    while left:
        batch, left = left[: (count := rng.choice([10, 100]))], left[count:]
        items, expected_items = batched.process(batch, rng), each_record.process(batch, rng)
        items += early_items(batched.part)
        batched.part.note_committed(batched.part.progress())
        latest = {
            (item.record.key, json.loads(each.value)["start"]): each
            for item in expected_items
            for each in results_of([item])
        }
        comparable = rounded if kind == "aggregates" and is_hopping else repr
        assert sorted(map(comparable, results_of(items)), key=repr) == sorted(
            map(comparable, latest.values()), key=repr
        )
        assert [each.record for each in items if each.is_dead] == [
            each.record for each in expected_items if each.is_dead
        ]
        dropped += len(results_of(expected_items)) - len(latest)
    assert dropped


@pytest.mark.slow
@pytest.mark.parametrize("add", [[agg.count()], [lambda total, _: total + 1, 0]], ids=["named", "function"])
def test_a_straggler_updates_its_window_after_a_restart(add):
    window, time = windows.tumbling("1s", *add, early="batch"), EventTime("1h")
    with StateWorld() as world:
        world.write([(b"a", b"", 1), (b"a", b"", 2), (b"b", b"", 3), (b"a", b"", 5000)])
        stats = world.process(window, event_time=time)
        assert (stats.records_in, stats.records_out, stats.timers_fired) == (4, 3, 0)
        world.write([(b"a", b"", 3), (b"a", b"", 4)])
        world.process(window, event_time=time)
        world.process(window, "drain", event_time=time)
        assert [each[3:] for each in world.windows() if each[:2] == (b"a", 0)] == [
            (2, False),
            (4, False),
            (4, True),
        ]


@pytest.mark.slow
def test_batches_that_share_a_transaction_share_their_results():
    steps = []
    with StateWorld() as world:
        world.write((b"a", b"", at) for at in range(6000))
        window = windows.tumbling("1m", lambda total, _: total + 1, 0, early="batch")
        world.process(window, event_time=EventTime(0), on_step=steps.append)
        assert len(world.windows()) <= steps.count("committed") < 6000 // 500
        assert world.windows()[-1] == (b"a", 0, 60_000, 6000, False)


def test_a_result_inherits_the_headers_of_its_latest_record():
    window = windows.tumbling("1s", agg.count(), early="batch")
    driver = ProcessDriver(window, event_time=EventTime(0), inherit_metadata=True)
    for trace in (b"1", b"2", b"3"):
        (result,) = driver.send(b"", b"k", timestamp_ms=1, headers={"trace": trace})
        assert result.headers == (("trace", trace),)


@pytest.mark.parametrize("arguments", [[agg.count()], [lambda total, _: total + 1, 0, max]])
def test_sessions_reject_it(arguments):
    with pytest.raises(ConfigError, match=r"a session cannot have early='batch'.*early=True"):
        windows.session("1s", *arguments, early="batch")


def test_a_function_cannot_call_such_a_window():
    window = windows.tumbling("1s", agg.count(), early="batch")
    driver = ProcessDriver(
        lambda record, state: window(record, state), state=State(), event_time=EventTime(0)
    )
    with pytest.raises(ConfigError, match="pass the window itself"):
        driver.send(b"", b"k", timestamp_ms=1)
