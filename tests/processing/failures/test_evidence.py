"""Tests in virtual time of which successes count as witnesses, on data that is awkward but ordinary."""

from __future__ import annotations

import json
import re

import pytest

from raftlog import EventTime, Output, State, joins, windows
from raftlog.client.work.patience import LONE_RECORDS_MAX, NETWORK_WAIT_S
from tests.client.group_kit import TOPIC
from tests.processing.failures.failures_kit import MODES, World
from tests.processing.workers.workers_kit import StatusWorld

JSON = {"value_deserializer": json.loads}
JOINED = ["in", "right"], "out", "g"
ON_TIME = EventTime(0)


@pytest.fixture
def world():
    with World() as world:
        yield world


def echo(record, state=None):
    return record.key


def parse(record, state=None):
    return b"%d" % json.loads(record.value)


# -- bursts of bad records -----------------------------------------------------------------------------------

BURSTS = {
    "deserializer": (echo, JSON),
    "deserializer with state": (echo, {**JSON, "state": State()}),
    "deserializer with batches": (lambda records: list(map(echo, records)), {**JSON, "batch_size": 50}),
    "timestamp": (echo, {"event_time": EventTime("1h", timestamp=lambda record: int(record.value))}),
    "function": (parse, {}),
    "function with state": (parse, {"state": State()}),
}


@pytest.mark.slow
@pytest.mark.parametrize("first", [1, 0])
@pytest.mark.parametrize("name", BURSTS)
def test_a_burst_of_malformed_records_causes_no_long_wait(world, name, first):
    function, settings = BURSTS[name]
    world.numbers(range(1003), bad=range(first, first + 1000))
    began = world.loop.time()
    stats = world.process(function, **settings)
    assert (stats.dead_letters, stats.records_out) == (1000, 3)
    assert world.loop.time() - began < 3


@pytest.mark.slow
def test_malformed_records_need_no_later_record_if_an_earlier_one_was_readable(world):
    world.numbers(range(21), bad=range(1, 21))
    world.start(echo, **JSON)
    world.loop.run_for(2)
    assert world.keys("in.dead") == list(range(1, 21))


def test_tombstones_do_not_show_that_a_deserializer_works(world):
    world.write((b"%d" % n, None if n % 2 else b"<html>", 0) for n in range(40))
    world.start(echo, **JSON)
    world.loop.run_for(20)
    assert world.keys("in.dead") == []


@pytest.mark.slow
@pytest.mark.parametrize("bad_value", [b"<html>", b"{}"])
@pytest.mark.parametrize("make", [lambda f: joins.interval(f, before="1m", after="1m"), joins.as_of])
def test_a_join_continues_after_six_bad_records(world, make, bad_value):
    world.ask(lambda log: log.create_topic("right", 1))
    world.start(make(lambda left, _: b"%d" % left.value), names=JOINED, event_time=ON_TIME, **JSON)
    for numbers in (range(6), range(6, 9), range(9, 12), [12]):
        world.numbers(numbers, "right")
        world.numbers(numbers, bad=range(6), bad_value=bad_value)
        world.loop.run_for(4)
    assert world.keys("in.dead") == list(range(6))
    assert world.keys()[:6] == list(range(6, 12))


@pytest.mark.slow
def test_a_trial_that_lacks_state_does_not_restart_the_search(world):
    """The record "use" fails until a later trial has set the state. That is not the end of an outage."""

    def function(record, state):
        if record.value == b"set":
            state.value = 1
        return b"%d" % (state.value if record.value != b"bad" else None)

    world.write((b"k", value, 0) for value in [b"bad", b"use", b"set", b"use", b"use"])
    began = world.loop.time()
    assert world.process(function, state=State()).dead_letters == 2
    assert world.values() == ["1"] * 3
    assert world.loop.time() - began < 3


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["plain", "threads", "state", "no order", "key order"])
def test_health_gives_advice_that_gets_past_a_run_of_bad_records(mode):
    async def reject(record):
        raise ValueError("a bad record")

    settings = MODES[mode]
    function = reject if "threads" in settings else lambda record, state=None: 1 // 0
    with StatusWorld() as world:

        async def write():
            async with world.admin.producer() as producer:
                for _ in range(30):
                    await producer.send(TOPIC, b"bad", b"k")

        world.run(write())
        processing = world.start(function, **settings)
        world.loop.run_for(70)
        advice = str(world.health())
        assert "the records themselves may be bad" in advice
        assert "resumes by itself" not in advice
        world.run(processing.stop(), "driver")
        name, value = re.search(r"restart the processor with (\w+)=(\w+)", advice).groups()
        assert world.process_all(function, **settings, **{name: int(value)}).dead_letters == 30


# -- timers and windows --------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("error", [ConnectionRefusedError, RuntimeError])
def test_records_are_no_witnesses_for_timers(world, error):
    def watch(record, state):
        state.timer_ms = world.loop.wall_ms() + 3000
        return Output(b"", record.key, "seen")

    world.ask(lambda log: log.create_topic("seen", 1))
    world.start(watch, state=State(world.down_for(25, error)))
    for number in range(30):
        world.numbers([number])
        world.loop.run_for(1)
    world.loop.run_for(10)
    assert (world.keys(), world.keys("in.dead")) == (list(range(30)), [])


@pytest.mark.slow
@pytest.mark.parametrize("keys", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_windows_are_kept_while_their_key_function_is_broken(world, keys):
    def count(key_of):
        return windows.tumbling("10s", lambda n, _: n + 1, 0, key=key_of)

    world.start(count(lambda *_: 1 // 0), event_time=ON_TIME, consumer={"session_timeout_ms": 6000})
    for _ in range(6):
        world.numbers(range(keys))
        world.loop.run_for(10)
    world.loop.kill("worker")
    assert world.keys("in.dead") == []
    world.process(count(None), "drain", event_time=ON_TIME)
    assert sum(each[3] for each in world.windows()) == 6 * keys


@pytest.mark.slow
def test_a_broken_function_on_a_quiet_topic_costs_only_a_few_dead_letters(world):
    world.start(world.down_for(100, RuntimeError))
    for number in range(12):
        world.numbers([number])
        world.loop.run_for(10)
    assert world.keys("in.dead") == list(range(LONE_RECORDS_MAX))
    assert world.keys() == list(range(LONE_RECORDS_MAX, 12))


@pytest.mark.slow
def test_skipped_records_do_not_show_that_outputs_can_be_written(world):
    world.numbers(range(40))
    world.start(lambda record: Output(b"", partition=99) if int(record.value) % 2 else None)
    world.loop.run_for(20)
    assert world.keys("in.dead") == []


# -- network failures ----------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("batches", [False, True])
def test_skipped_records_do_not_show_that_a_service_is_up(world, batches):
    serve = world.down_for(30)

    def one(record):
        try:
            return None if int(record.value) % 20 else serve()
        except OSError as error:
            return error

    world.numbers(range(200))
    if batches:
        world.start(lambda records: list(map(one, records)), batch_size=20)
    else:
        world.start(one)
    world.loop.run_for(40)
    assert (world.keys(), world.keys("in.dead")) == (list(range(0, 200, 20)), [])


def calls_url(dead, output):
    def function(record, state=None):
        if int(record.value) in dead:
            raise ConnectionRefusedError
        return output

    return function


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings", [{}, {"state": State()}, {"order": "key"}], ids=["plain", "state", "key"]
)
@pytest.mark.parametrize("sink", ["out", None])
def test_dead_urls_hold_up_other_records_only_once(world, sink, settings):
    dead = range(3, 150, 10)
    world.numbers(range(200))
    world.start(calls_url(dead, sink and b""), names=("in", sink, "g"), until="end", **settings)
    world.loop.run_for(NETWORK_WAIT_S - 5)
    assert world.keys("in.dead") == []
    world.loop.run_for(20)
    assert world.keys("in.dead") == list(dead)


@pytest.mark.slow
def test_a_function_that_never_uses_its_sink_gets_past_dead_urls(world):
    dead = range(3, 150, 10)
    world.numbers(range(200))
    world.start(calls_url(dead, None))
    for number in range(200, 800, 15):
        world.numbers(range(number, number + 15))
        world.loop.run_for(5)
    assert world.keys("in.dead") == list(dead)


@pytest.mark.slow
def test_a_lone_dead_url_becomes_a_dead_letter_after_minutes(world):
    world.numbers([0])
    world.start(calls_url([0], b""))
    world.loop.run_for(
        2 * NETWORK_WAIT_S - 5
    )  # the grace period of refusals, and then the wait for a witness
    assert world.keys("in.dead") == []
    world.loop.run_for(10)
    assert world.keys("in.dead") == [0]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["value_deserializer", "value_serializer"])
def test_cached_schemas_do_not_show_that_a_registry_is_up(world, name):
    look_up = world.down_for(30)

    def convert(value):
        if value == b"7":  # the only record with a new schema
            look_up()
        return value

    world.numbers(range(60))
    world.start(lambda record: record.value, **{name: convert})
    world.loop.run_for(40)
    assert (world.keys(), world.keys("in.dead")) == (list(range(60)), [])
