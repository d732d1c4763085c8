"""Tests ``raftlog.testing.ProcessDriver``, which the tests of joins also use."""

import pytest

from raftlog import EventTime, Output, State, serde, windows
from raftlog.errors import ConfigError, InvalidRecord, RecordTooLarge, StateMismatch
from raftlog.testing import ProcessDriver

COUNT = windows.tumbling("1s", lambda n, _: n + 1, 0)


def keep(value):
    def store(record, state):
        state.value = value

    return store


def test_timers_fire_punctually_and_only_when_the_clock_is_moved():
    def start(record, state):
        state.timer_ms = state.watermark_ms + 999

    def tick(key, state):
        start(None, state)
        return b"%d" % state.watermark_ms

    driver = ProcessDriver(start, state=State(tick), now_ms=5000)
    assert driver.send(b"", b"k") == driver.advance_clock("999ms") == []
    ticks = [(each.topic, each.offset, each.key, each.value) for each in driver.advance_clock("2500ms")]
    assert ticks == [("out", 0, b"k", b"6000"), ("out", 1, b"k", b"7000"), ("out", 2, b"k", b"8000")]
    assert driver.now_ms == driver.watermark_ms == 8499


@pytest.mark.parametrize(
    ("state", "value", "restored"),
    [(State(), (1, {2: {b"x"}}), (1, {2: {b"x"}})), (State(serde=serde.Serde(str.encode, bytes)), "a", b"a")],
)
def test_state_passes_through_its_serializer(state, value, restored):
    driver = ProcessDriver(keep(value), state=state)
    driver.send(b"", b"k")
    assert driver.state == {b"k": restored}


@pytest.mark.parametrize(
    ("function", "key", "error"),
    [
        (keep(object()), b"k", TypeError),
        (keep("x" * (9 << 20)), b"k", RecordTooLarge),
        (keep(1), None, InvalidRecord),
        (keep(1), 0.5, InvalidRecord),
        (lambda record, state: keep(1)(record, state) or 7, b"k", TypeError),
        (lambda record, state: keep(1)(record, state) or Output(7), b"k", InvalidRecord),
    ],
)
def test_what_a_worker_would_reject_raises_and_changes_nothing(function, key, error):
    driver = ProcessDriver(function, state=State())
    with pytest.raises(error):
        driver.send(b"", key)
    assert (driver.state, driver.outputs) == ({}, [])


def test_the_driver_continues_after_a_failed_record_and_a_failed_timer():
    class Divide:
        def __init__(self, number):
            self.number = number

        def __call__(self, record, state):
            state.value, state.timer_ms = self.number // int(record.value), 10

    state = State(lambda key, state: b"%d" % (1 // (state.value - 6)))
    driver = ProcessDriver(Divide, state=state, fn_constructor_args=(12,), now_ms=0)
    with pytest.raises(ZeroDivisionError):
        driver.send(b"0", b"a")
    driver.send(b"2", b"a")
    driver.send(b"1", b"b")
    with pytest.raises(ZeroDivisionError):
        driver.advance_clock("1s")
    assert driver.advance_clock("1s") == []
    assert ([each.key for each in driver.outputs], driver.state) == ([b"b"], {b"a": 6, b"b": 12})


def test_windows_close_by_records_by_idleness_and_by_a_drain():
    driver = ProcessDriver(COUNT, event_time=EventTime(0, idle="10s"))
    driver.send(b"", b"k", timestamp_ms=500)
    assert driver.state == {b"k": [{"start": 0, "end": 1000, "value": 1}]}
    assert [each.timestamp_ms for each in driver.send(b"", b"k", timestamp_ms=1500)] == [999]
    driver.send(b"late", b"k", timestamp_ms=999)
    assert driver.advance_clock("9s") == []
    assert [each.timestamp_ms for each in driver.advance_clock("1s")] == [1999]
    driver.send(b"", b"k", timestamp_ms=60_000)
    assert [each.value for each in driver.drain()] == [b'{"start":60000,"end":61000,"value":1}']
    assert ([each.value for each in driver.late], driver.state) == ([b"late"], {})
    with pytest.raises(StateMismatch, match="drained"):
        driver.send(b"", b"k")


def test_the_test_can_act_as_the_earlier_stage():
    driver = ProcessDriver(COUNT, event_time=EventTime("upstream"))
    assert driver.send(b"", b"k", timestamp_ms=0) == driver.send(b"", b"k", timestamp_ms=5000) == []
    assert [each.timestamp_ms for each in driver.advance_watermark(1000)] == [999]


def test_invalid_uses_of_the_driver_are_rejected():
    with pytest.raises(ConfigError, match="neither state nor event_time"):
        ProcessDriver(lambda record: None).state  # noqa: B018
    driver = ProcessDriver(keep(1), ["a", "b"], state=State())
    with pytest.raises(ConfigError, match=r"one of \['a', 'b'\], got None"):
        driver.send(b"", b"k")
    with pytest.raises(ConfigError, match="drain requires event_time"):
        driver.drain()
    with pytest.raises(InvalidRecord, match="ahead of"):
        ProcessDriver(COUNT, event_time=EventTime(0), now_ms=0).send(b"", b"k", timestamp_ms=61_000)
