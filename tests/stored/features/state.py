"""The keyed state of functions: each type of value, a serde of the user's, and both kinds of timer."""

from __future__ import annotations

import pickle
from collections import Counter, OrderedDict
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from types import SimpleNamespace
from typing import Any
from uuid import UUID

import numpy as np
from waiting import until

import raftlog
from tests.stored.fixture import FOREVER, NOON_MS, Manifest, read, send, values

LEVEL = 8
TYPES_LEVEL = 9
TUPLES_LEVEL = 13
DAY_MS = 24 * 3600 * 1000
PICKLE = SimpleNamespace(serialize=pickle.dumps, deserialize=pickle.loads)
JSON_VALUES = {
    b"bool": False,
    b"int": -(2**62),
    b"float": 0.1,
    b"str": "~ grüße",
    b"list": ["set", 1, None, [2.0]],
    b"dict": {"a": {"b": []}},
    b"\xff\x00slot\xfe like the key of a slot": 7,
}
TYPED_VALUES = {
    b"bytes": b"\x00\xff",
    b"bytearray": bytearray(b"\x01"),
    b"set": {1, 2},
    b"frozenset": frozenset({3}),
    b"other keys": {1: "a", (2, "b"): [b"c"]},
    b"Counter": Counter(a=2),
    b"OrderedDict": OrderedDict(b=1, a=2),
    b"datetime": datetime(2026, 1, 2, 3, 4, 5, 6, UTC),
    b"naive datetime": datetime(2026, 1, 2, 3, 4, 5),
    b"date": date(2026, 1, 2),
    b"time": time(3, 4, 5),
    b"timedelta": timedelta(days=1, microseconds=2),
    b"Decimal": Decimal("1.10"),
    b"UUID": UUID(int=7),
}
TUPLES_AND_NUMPY = {
    b"tuple": (1, [2, (3,)]),
    b"numpy": [np.float32(0.5), np.int64(-3), np.uint8(4), np.True_, np.str_("a")],
}
ALL_VALUES = JSON_VALUES | TYPED_VALUES | TUPLES_AND_NUMPY


def values_of(level: int) -> dict[bytes, Any]:
    if level >= TUPLES_LEVEL:
        return ALL_VALUES
    return JSON_VALUES | TYPED_VALUES if level >= TYPES_LEVEL else JSON_VALUES


def store_or_show(record: raftlog.Record, state: raftlog.KeyState) -> bytes | None:
    if record.value == b"show":
        return repr(state.value).encode()
    state.value = None if record.value == b"delete" else ALL_VALUES[record.key]
    return None


def set_timer(record: raftlog.Record, state: raftlog.KeyState) -> None:
    """Set the key's timer to the time in the record's value."""
    state.value = "set"
    state.timer_ms = int(record.value)


def ring(key: bytes, state: raftlog.KeyState) -> bytes:
    output = b"%s was %s for %d" % (key, state.value.encode(), state.fired_ms)
    state.value = None
    return output


def run_values(log: raftlog.Log) -> None:
    states = {"values": raftlog.State(), "pickled": raftlog.State(serde=PICKLE)}
    running = [
        log.process("commands", name, name, store_or_show, state=state, until="end")
        for name, state in states.items()
    ]
    for each in running:
        each.wait()


def start_alarms(log: raftlog.Log, until: str | None) -> raftlog.Processing:
    """Start the pipeline whose timers follow the clock."""
    return log.process("alarms", "rung", "alarms", set_timer, state=raftlog.State(ring), until=until)


def run_deadlines(log: raftlog.Log, until: str) -> None:
    """Run the pipeline whose timers follow the event time."""
    settings = {"state": raftlog.State(ring), "event_time": raftlog.EventTime("10s")}
    log.process("deadlines", "expired", "deadlines", set_timer, until=until, **settings).wait()


def send_deadline(log: raftlog.Log, key: bytes, at_s: int, deadline_s: int) -> None:
    send(log, "deadlines", b"%d" % (NOON_MS + deadline_s * 1000), key=key, timestamp_ms=NOON_MS + at_s * 1000)


def write(log: raftlog.Log, manifest: Manifest) -> None:
    log.create_topic("commands", partitions=2)
    for topic in ("values", "pickled", "alarms", "rung", "deadlines", "expired"):
        log.create_topic(topic, config=FOREVER)

    with log.producer() as producer:
        for key in values_of(manifest.level):
            producer.send("commands", b"store", key=key)
    run_values(log)
    send(log, "commands", b"delete", key=b"int")
    run_values(log)

    send(log, "alarms", b"%d" % manifest.due_ms, key=b"soon")
    send(log, "alarms", b"%d" % (manifest.due_ms + DAY_MS), key=b"tomorrow")
    start_alarms(log, "end").wait()

    send_deadline(log, b"first", at_s=0, deadline_s=60)
    send_deadline(log, b"second", at_s=30, deadline_s=600)
    run_deadlines(log, "end")


def check(log: raftlog.Log, manifest: Manifest) -> None:
    check_values(log, manifest.level)

    with start_alarms(log, None):
        until("the timer has fired", lambda: values(log, "rung"))
    assert values(log, "rung") == [b"soon was set for %d" % manifest.due_ms]
    with log.state("alarms") as alarms:
        assert dict(alarms) == {b"tomorrow": "set"}

    send_deadline(log, b"late", at_s=19, deadline_s=40)
    send_deadline(log, b"third", at_s=100, deadline_s=300)
    run_deadlines(log, "end")  # A drain would stop at the late record.
    run_deadlines(log, "drain")
    assert values(log, "expired") == [
        b"%s was set for %d" % (key, NOON_MS + deadline_s * 1000)
        for key, deadline_s in ((b"first", 60), (b"third", 300), (b"second", 600))
    ]
    assert [record.key for record in read(log, "deadlines.late")] == [b"late"]


def check_values(log: raftlog.Log, level: int) -> None:
    # The values are compared by their repr, because False equals 0, and a Counter equals a dict.
    expected = {key: repr(value) for key, value in values_of(level).items() if key != b"int"}
    for group, options in (("values", {}), ("pickled", {"serde": PICKLE})):
        with log.state(group, **options) as state:
            assert {key: repr(value) for key, value in state.items()} == expected, group

    with log.producer() as producer:
        for key in values_of(level):
            producer.send("commands", b"show", key=key)
    run_values(log)
    for sink in ("values", "pickled"):
        shown = [(record.key, record.value.decode()) for record in read(log, sink)]
        assert sorted(shown) == sorted({**expected, b"int": "None"}.items()), sink
