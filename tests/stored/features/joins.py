"""Joins with buffered records on both sides: inner and left interval joins, and a join with a table."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest

import raftlog
from tests.stored.fixture import FOREVER, NOON_MS, Manifest, values

LEVEL = 9
FAILURES_LEVEL = 13
"""The first level at which a join's dead letter has the time until which it can be retried."""
type Rows = list[tuple[str, bytes, int, bytes | None]]
"""The topic, the key, the second and the value of each record."""

# With a lateness of 60 s, these records leave the watermarks of both topics at second 70 or 75.
PROCESSED: Rows = [
    ("left", b"cyd", 0, b"expired"),
    ("right", b"ann", 1, b"silver"),
    ("right", b"bob", 2, b"bronze"),
    ("left", b"ann", 10, b"tea"),
    ("left", b"ann", 90, b"jam"),
    ("left", b"bob", 95, b"rye"),
    ("right", b"ann", 100, b"gold"),
    ("right", b"dan", 120, b"iron"),
    ("right", b"bob", 125, None),
    ("left", b"cyd", 130, b"oat"),
    ("right", b"eve", 135, b"tin"),
]
CONTINUED: Rows = [
    ("left", b"dan", 110, b"fig"),
    ("right", b"bob", 112, b"steel"),
    ("left", b"ann", 104, b"nut"),
    ("left", b"bob", 160, b"egg"),
]
PAIRS = [b"jam+gold", b"nut+gold", b"rye+steel", b"fig+iron"]
EXPECTED = {
    "inner-join": PAIRS,
    "left-join": [*PAIRS, b"expired alone", b"tea alone", b"oat alone", b"egg alone"],
    "table-join": [
        *(b"tea+silver", b"jam+silver", b"nut+gold", b"rye+bronze"),
        *(b"expired alone", b"oat alone", b"fig alone", b"egg alone"),
    ],
}


def combine(left: raftlog.Record, right: raftlog.Record | None) -> bytes:
    """Return both values. A record that has lost its headers or its time in the state fails the call."""
    for record in filter(None, (left, right)):
        assert record.headers == (("time", b"%d" % record.timestamp_ms),)
    return left.value + (b" alone" if right is None else b"+" + right.value)


def send_rows(log: raftlog.Log, rows: Rows) -> None:
    with log.producer() as producer:
        for topic, key, second, value in rows:
            time_ms = NOON_MS + second * 1000
            producer.send(topic, value, key=key, headers=[("time", b"%d" % time_ms)], timestamp_ms=time_ms)


def joins_by_group() -> dict[str, raftlog.joins.Join]:
    return {
        "inner-join": raftlog.joins.interval(combine, before="5s", after="20s"),
        "left-join": raftlog.joins.interval(combine, before="5s", after="20s", how="left"),
        "table-join": raftlog.joins.as_of(combine, how="left"),
    }


def send_and_run(log: raftlog.Log, rows: Rows, until: str) -> None:
    send_rows(log, rows)
    event_time = raftlog.EventTime("60s")
    running = [
        log.process(["left", "right"], name, name, join, event_time=event_time, until=until)
        for name, join in joins_by_group().items()
    ]
    for each in running:
        each.wait()


def combine_unless(value: bytes, left: raftlog.Record, right: raftlog.Record | None) -> bytes:
    if left.value == value:
        raise ValueError("the call fails")
    return combine(left, right)


def run_interval(log: raftlog.Log, group: str, function: Any, how: str, until: str, **settings: Any) -> None:
    join = raftlog.joins.interval(function, before="5s", after="20s", how=how)
    event_time = raftlog.EventTime("60s")
    log.process(["left", "right"], group, group, join, event_time=event_time, until=until, **settings).wait()


def write(log: raftlog.Log, manifest: Manifest) -> None:
    for topic in ("left", "right", *EXPECTED):
        log.create_topic(topic, config=FOREVER)
    send_and_run(log, PROCESSED, "end")
    if manifest.level >= FAILURES_LEVEL:
        write_failures(log)


def check(log: raftlog.Log, manifest: Manifest) -> None:
    send_and_run(log, CONTINUED, "drain")
    for name, expected in EXPECTED.items():
        assert sorted(values(log, name)) == sorted(expected), name
    if manifest.level >= FAILURES_LEVEL:
        check_failures(log)


def write_failures(log: raftlog.Log) -> None:
    """Stop one join at a left record that is due, and let another one make a dead letter of "gold"."""
    for topic in ("stopped-join", "skipping-join"):
        log.create_topic(topic, config=FOREVER)
    function = partial(combine_unless, b"tea")
    with pytest.raises(raftlog.errors.ProcessingFailed):
        run_interval(log, "stopped-join", function, "left", "end", retries=0, on_error="raise")
    function = partial(combine_unless, b"jam")
    run_interval(log, "skipping-join", function, "inner", "end", dead_letter_on=ValueError)


def check_failures(log: raftlog.Log) -> None:
    run_interval(log, "stopped-join", combine, "left", "drain")
    assert sorted(values(log, "stopped-join")) == sorted(EXPECTED["left-join"])

    run_interval(log, "skipping-join", combine, "inner", "drain")
    assert sorted(values(log, "skipping-join")) == [b"fig+iron", b"rye+steel"]
    assert [letter.value for letter in log.dead_letters("right")] == [b"gold"]
    (outcome,) = log.retry_dead_letters("right", "all")
    assert "has passed its time" in outcome.refusal
