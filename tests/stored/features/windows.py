"""Open windows of every kind, with functions of the user's and with all named aggregates.

All pipelines read the same topic. The writer's last event sets the watermark to second 80. The test then
extends open windows, merges two stored sessions, and sends an event that the stored watermark makes late.
"""

from __future__ import annotations

import json
import pickle
from collections.abc import Callable, Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest

import raftlog
from tests.stored import window_model
from tests.stored.fixture import FOREVER, NOON_MS, Manifest, read
from tests.stored.window_model import Event, Windows

LEVEL = 8
LATENESS_S = 60
PROCESSED = (5, 20, 12, 61, 75, 70, 110, 140)
"""The seconds of the events that the writer processes."""
CONTINUED = (3, 88, 125, 200)
"""The seconds of the events that the test sends."""
KEYS = (b"ann", b"bob", b"cyd", b"dan")
PICKLE = SimpleNamespace(serialize=pickle.dumps, deserialize=pickle.loads)


def events_of(key: bytes, seconds: Sequence[int]) -> list[Event]:
    return [Event(second, amount=second * key[0] % 97 - 20, user=f"user {second % 4}") for second in seconds]


def send_events(log: raftlog.Log, topic: str, seconds: Sequence[int]) -> None:
    """Send each second's event for all keys, so that all partitions have the same watermark."""
    with log.producer() as producer:
        for second in seconds:
            for key in KEYS:
                (event,) = events_of(key, [second])
                value = json.dumps({**event._asdict(), "shop": key.decode()}).encode()
                producer.send(topic, value, key=key, timestamp_ms=NOON_MS + second * 1000)


def collect(amounts: list[int], record: raftlog.Record) -> list[int]:
    return merge(amounts, [json.loads(record.value)["amount"]])


def merge(earlier: list[int], later: list[int]) -> list[int]:
    return sorted(earlier + later)


def collected(events: Sequence[Event]) -> list[int]:
    """Return the expected result of a window that uses :func:`collect`."""
    return sorted(event.amount for event in events)


def in_time_order(events: Sequence[Event]) -> list[int]:
    """Return the expected result of ``agg.collect("amount")``."""
    return [event.amount for event in sorted(events, key=lambda event: event.second)]


def all_aggregates() -> dict[str, Any]:
    agg = raftlog.agg
    of_amounts = {name: getattr(agg, name)("amount") for name in ("sum", "mean", "min", "max")}
    of_users = {name: getattr(agg, name)("user") for name in ("first", "last", "distinct", "approx_distinct")}
    return {"count": agg.count(), "median": agg.quantile("amount", 0.5), **of_amounts, **of_users}


def aggregated(events: Sequence[Event]) -> dict[str, Any]:
    """Return the expected result of :func:`all_aggregates`. Only the quantile is approximate, within 1 %."""
    exact = window_model.aggregates(events)
    return exact | {"median": pytest.approx(exact["median"], rel=0.01)}


def without_distinct(named: dict[str, Any]) -> dict[str, Any]:
    """Leave out the one aggregate that keeps a hopping window from using panes."""
    return {name: each for name, each in named.items() if name != "distinct"}


class Pipeline(NamedTuple):
    level: int
    window: Callable[[], Any]
    model: Callable[[Sequence[Event], int], Windows]
    result: Callable[[Sequence[Event]], Any]


MINUTES = partial(window_model.fixed, size=60, step=60)
HOPS = partial(window_model.fixed, size=60, step=20)
SESSIONS = partial(window_model.sessions, gap=20)
PIPELINES = {
    "tumbling": Pipeline(8, lambda: raftlog.windows.tumbling("1m", collect, []), MINUTES, collected),
    "hopping": Pipeline(8, lambda: raftlog.windows.hopping("1m", "20s", collect, []), HOPS, collected),
    "session": Pipeline(8, lambda: raftlog.windows.session("20s", collect, [], merge), SESSIONS, collected),
    "own-serde": Pipeline(
        8, lambda: raftlog.windows.hopping("1m", "20s", collect, [], serde=PICKLE), HOPS, collected
    ),
    "shifted": Pipeline(
        9,
        lambda: raftlog.windows.tumbling("1m", collect, [], offset="15s"),
        partial(MINUTES, offset=15),
        collected,
    ),
    # Noon UTC is half past five in Kolkata.
    "zoned": Pipeline(
        9,
        lambda: raftlog.windows.tumbling("1h", collect, [], timezone="Asia/Kolkata"),
        partial(window_model.fixed, size=3600, step=3600, offset=1800),
        collected,
    ),
    "named-tumbling": Pipeline(
        10, lambda: raftlog.windows.tumbling("1m", all_aggregates()), MINUTES, aggregated
    ),
    "named-hopping": Pipeline(
        10, lambda: raftlog.windows.hopping("1m", "20s", all_aggregates()), HOPS, aggregated
    ),
    "named-session": Pipeline(
        10, lambda: raftlog.windows.session("20s", all_aggregates()), SESSIONS, aggregated
    ),
    # Levels 11 and 12 store a window with this many steps as panes. Level 10 stores each of the windows.
    "panes": Pipeline(
        10,
        lambda: raftlog.windows.hopping("200s", "5s", without_distinct(all_aggregates())),
        partial(window_model.fixed, size=200, step=5),
        lambda events: without_distinct(aggregated(events)),
    ),
    "collect-hopping": Pipeline(
        13, lambda: raftlog.windows.hopping("1m", "20s", raftlog.agg.collect("amount")), HOPS, in_time_order
    ),
    "collect-session": Pipeline(
        13, lambda: raftlog.windows.session("20s", raftlog.agg.collect("amount")), SESSIONS, in_time_order
    ),
}
EARLY_LEVEL = 9
CHANGED_LEVEL = 10


def pipelines_of(level: int) -> dict[str, Pipeline]:
    return {name: pipeline for name, pipeline in PIPELINES.items() if level >= pipeline.level}


def windows_of(level: int) -> dict[str, Any]:
    """Return the window of each pipeline by its group, which is also the name of its sink."""
    windows = {name: pipeline.window() for name, pipeline in pipelines_of(level).items()}
    if level >= EARLY_LEVEL:
        windows["early"] = raftlog.windows.tumbling("1m", collect, [], early=True)
    if level >= CHANGED_LEVEL:
        named = {"count": raftlog.agg.count(), "added": raftlog.agg.sum("amount")}
        windows["changed"] = raftlog.windows.tumbling("1m", named)
    return windows


def run(log: raftlog.Log, windows: dict[str, Any], until: str) -> None:
    event_time = raftlog.EventTime(LATENESS_S)
    running = [
        log.process("events", name, name, window, event_time=event_time, until=until)
        for name, window in windows.items()
    ]
    for each in running:
        each.wait()


def results(log: raftlog.Log, topic: str) -> dict[bytes, list[dict[str, Any]]]:
    """Return the results in a topic by key, in the order in which they were written."""
    found: dict[bytes, list[dict[str, Any]]] = {}
    for record in read(log, topic):
        found.setdefault(record.key, []).append(json.loads(record.value))
    return found


def result_of(window: tuple[int, int], value: Any) -> dict[str, Any]:
    start, end = window
    return {"start": NOON_MS + start * 1000, "end": NOON_MS + end * 1000, "value": value}


def expected_results(pipeline: Pipeline, seconds: Sequence[int]) -> dict[bytes, list[dict[str, Any]]]:
    """Return each key's results for the events at these seconds, once all windows have closed."""
    expected = {}
    for key in KEYS:
        windows = pipeline.model(events_of(key, seconds), LATENESS_S)
        expected[key] = [result_of(window, pipeline.result(windows[window])) for window in sorted(windows)]
    return expected


def write(log: raftlog.Log, manifest: Manifest) -> None:
    windows = windows_of(manifest.level)
    log.create_topic("events", partitions=2, config=FOREVER)
    for name in windows:
        log.create_topic(name, config=FOREVER)

    # The first run lacks an aggregate, whose value is then unknown in the windows that are open.
    send_events(log, "events", PROCESSED[:-1])
    if manifest.level >= CHANGED_LEVEL:
        run(log, {"changed": raftlog.windows.tumbling("1m", {"count": raftlog.agg.count()})}, "end")
    send_events(log, "events", PROCESSED[-1:])
    run(log, windows, "end")


def check(log: raftlog.Log, manifest: Manifest) -> None:
    pipelines = pipelines_of(manifest.level)
    for name, pipeline in pipelines.items():
        check_open_windows(log, name, pipeline)

    send_events(log, "events", CONTINUED)
    run(log, windows_of(manifest.level), "drain")
    for name, pipeline in pipelines.items():
        assert results(log, name) == expected_results(pipeline, PROCESSED + CONTINUED), name
    for name in ("tumbling", "hopping", "session"):
        late = [(record.key, json.loads(record.value)["second"]) for record in read(log, f"{name}.late")]
        assert sorted(late) == [(key, 3) for key in KEYS], name

    if manifest.level >= EARLY_LEVEL:
        check_early(log)
    if manifest.level >= CHANGED_LEVEL:
        check_changed(log)


def check_open_windows(log: raftlog.Log, name: str, pipeline: Pipeline) -> None:
    watermark_ms = NOON_MS + (max(PROCESSED) - LATENESS_S) * 1000
    expected = {
        key: [window for window in windows if window["end"] > watermark_ms]
        for key, windows in expected_results(pipeline, PROCESSED).items()
    }
    options = {"serde": PICKLE} if name == "own-serde" else {}
    with log.state(name, windows=True, **options) as state:
        assert dict(state) == expected, name


def check_early(log: raftlog.Log) -> None:
    """Check that each event that counts has one updated result, and each window one final result."""
    found = results(log, "early")
    for key in KEYS:
        expected = []
        for window, events in sorted(MINUTES(events_of(key, PROCESSED + CONTINUED), LATENESS_S).items()):
            for count in range(1, len(events) + 1):
                expected.append(result_of(window, collected(events[:count])) | {"final": False})
            expected.append(result_of(window, collected(events)) | {"final": True})
        assert sorted(found[key], key=lambda result: result["start"]) == expected


def check_changed(log: raftlog.Log) -> None:
    found = results(log, "changed")
    for key in KEYS:
        third, fourth = (sum(collected(events_of(key, seconds))) for seconds in ((140, 125), (200,)))
        assert found[key] == [
            result_of((0, 60), {"count": 3, "added": None}),
            result_of((60, 120), {"count": 5, "added": None}),
            result_of((120, 180), {"count": 2, "added": third}),
            result_of((180, 240), {"count": 1, "added": fourth}),
        ]
