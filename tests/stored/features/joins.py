"""Joins with buffered records on both sides: inner and left interval joins, and a join with a table."""

from __future__ import annotations

import raftlog
from tests.stored.fixture import FOREVER, NOON_MS, Manifest, values

LEVEL = 9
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


def write(log: raftlog.Log, manifest: Manifest) -> None:
    for topic in ("left", "right", *EXPECTED):
        log.create_topic(topic, config=FOREVER)
    send_and_run(log, PROCESSED, "end")


def check(log: raftlog.Log, manifest: Manifest) -> None:
    send_and_run(log, CONTINUED, "drain")
    for name, expected in EXPECTED.items():
        assert sorted(values(log, name)) == sorted(expected), name
