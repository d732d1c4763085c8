"""Tests that every kind of invalid record makes a worker wait, until ``dead_letter_on`` names its class."""

import json

import pytest

import raftlog
from raftlog import EventTime, Output, State, agg, windows
from raftlog.errors import InvalidRecord, ProcessingFailed
from tests.processing.stateful_stage.state_kit import StateWorld

GOOD = b'{"n": 1, "t": 1700000000000}'
SUM = windows.tumbling("1h", {"total": agg.sum("n")})


def keep_large(record, state):
    state.value = "x" * (20_000_000 if record.value == b"large" else 1)
    return b"kept"


KINDS = {
    "bad JSON": (lambda record: str(record.value), b"{", {"value_deserializer": raftlog.serde.json}),
    "record.json()": (lambda record: str(record.json()), b"{", {}),
    "rejected output": (
        lambda record: Output(b"x" * (20_000_000 if record.value == b"large" else 1)),
        b"large",
        {},
    ),
    "oversized state": (keep_large, b"large", {"state": State()}),
    "no key": (keep_large, None, {"state": State()}),
    "missing field": (SUM, b"{}", {"event_time": EventTime("1s")}),
    "value of another type": (SUM, b'{"n": "one"}', {"event_time": EventTime("1s")}),
    "missing time": (SUM, b'{"n": 1}', {"event_time": EventTime("1s", timestamp="t")}),
}


@pytest.mark.quick_cases("missing field")
@pytest.mark.parametrize("kind", KINDS)
def test_an_invalid_record_waits_until_the_program_names_it(kind):
    function, bad_value, settings = KINDS[kind]
    until = "drain" if "event_time" in settings else "end"
    with StateWorld() as world:
        now = world.loop.wall_ms()
        bad = (None, b"keyless", now) if bad_value is None else (b"k", bad_value, now)
        world.write([(b"k", GOOD, now), bad, (b"k", GOOD, now)])

        async def run(**skipping):
            async with world.log() as log:
                await log.process("in", "out", "g", function, until=until, **settings, **skipping).wait()

        with pytest.raises(ProcessingFailed, match=r"at in\[0\] offset 1") as caught:
            world.run(run(), seconds=300)
        assert "pass dead_letter_on=raftlog.errors.InvalidRecord" in caught.value.hint
        assert ("spelling" in caught.value.hint) == (function is SUM)
        assert "in.dead" not in world.ask(lambda log: log.topics())

        world.run(run(dead_letter_on=InvalidRecord))
        assert [letter.value for letter in world.records("in.dead")] == [bad[1]]
        if function is SUM:
            assert [json.loads(value)["value"] for value in world.values()] == [{"total": 2}]
        else:
            assert len(world.values()) == 2


@pytest.mark.slow
def test_a_waiting_stage_is_not_idle_for_the_window_behind_it():
    with StateWorld(partitions=2) as world:
        began = world.loop.wall_ms()
        up_at = world.loop.time() + 120

        def key(record):
            if record.value == b"5" and world.loop.time() < up_at:
                raise OSError("down")
            return "all"

        world.write(((b"a", b"%d" % n, began) for n in range(10)), partition=0)
        world.write([(b"b", b"other", began)], partition=1)
        counting = windows.tumbling("10s", {"count": agg.count()})
        world.start(
            counting,
            names=(raftlog.regroup("in", key=key), "out", "g"),
            event_time=EventTime("1s", idle="5s"),
        )
        world.loop.run_for(110)
        assert world.values() == []

        world.loop.run_for(110)
        assert [json.loads(value)["value"] for value in world.values()] == [{"count": 11}]


@pytest.mark.slow
def test_a_timer_that_fails_is_repeated():
    with StateWorld() as world:
        up_at = world.loop.time() + 100

        def set_timer(_record, state):
            state.value = 1
            state.timer_ms = 0

        def on_timer(_key, _state):
            if world.loop.time() < up_at:
                raise OSError("down")
            return b"fired"

        world.add("ab", at=world.loop.wall_ms())
        world.start(set_timer, state=State(on_timer=on_timer))
        world.loop.run_for(200)
        assert world.values() == ["fired", "fired"]
