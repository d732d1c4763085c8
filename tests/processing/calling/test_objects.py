"""Tests for serializers, inherited metadata, reordered batches and a model's lifetime in ``log.process``."""

import asyncio
import json
import weakref
from datetime import timedelta

import numpy as np
import pydantic
import pytest

import raftlog
from raftlog import EventTime, Output, State, serde, windows
from raftlog.errors import ConfigError, InvalidRecord
from raftlog.processing.planning.arguments import describe_work
from tests.processing.stateful_stage.state_kit import StateWorld


class Order(pydantic.BaseModel):
    amount: int


JSON = {"value_deserializer": serde.json, "value_serializer": serde.json}


@pytest.fixture
def world():
    with StateWorld() as world:
        world.write((b"k", b'{"amount":%d}' % n, 1000 + n) for n in range(3))
        yield world


def double(record, state=None):
    return Order(amount=2 * record.value.amount)


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"order": "none"}, {"batch_size": 2}, {"state": State()}])
def test_a_function_takes_and_returns_objects(world, settings):
    world.write([(b"k", b"not JSON", 0), (b"k", b'{"amount":3}', 0), (b"k", b'{"amount":4}', 0)])
    function = (lambda records: list(map(double, records))) if "batch_size" in settings else double
    orders = serde.pydantic(Order)
    world.process(
        function, value_deserializer=orders, value_serializer=orders, dead_letter_on=InvalidRecord, **settings
    )
    assert sorted(json.loads(each)["amount"] for each in world.values()) == [0, 2, 4, 6, 8]
    (letter,) = world.records("in.dead")
    assert letter.value == b"not JSON"
    assert dict(letter.headers)["dead.error"].startswith(b"DeserializationError")


def test_the_dead_letter_of_a_deserialized_task_has_the_original_bytes(world):
    world.process(lambda record: 1 // 0, order="none", retries=1, **JSON)
    assert sorted(world.values("in.dead")) == [f'{{"amount":{n}}}' for n in range(3)]


def test_with_a_serializer_a_list_is_one_value_and_a_generator_several(world):
    def function(record):
        several = (each for each in (1, Output({"a": 2}, b"own")))
        return ([], np.array([1.5, 2.5]), several)[record.value["amount"]]

    world.process(function, **JSON)
    found = [(each.key, each.value) for each in world.records()]
    assert found == [(b"k", b"[]"), (b"k", b"[1.5,2.5]"), (b"k", b"1"), (b"own", b'{"a":2}')]
    with pytest.raises(InvalidRecord, match="yield the outputs"):
        world.process(lambda record: [Output(1)], names=("in", "out", "other"), **JSON)


@pytest.mark.slow
def test_a_window_and_its_timestamp_function_receive_objects(world):
    total = windows.tumbling("1s", lambda total, record: total + record.value["amount"], 0)
    time = EventTime(0, timestamp=lambda record: record.value["amount"] * 600)
    world.process(total, until="drain", event_time=time, value_deserializer=serde.json)
    assert [json.loads(each)["value"] for each in world.values()] == [1, 2]


@pytest.mark.parametrize(("made", "name"), [({"text"}, "set"), (np.ones(2), "ndarray")])
def test_the_error_for_an_object_names_its_own_type(world, made, name):
    with pytest.raises(InvalidRecord, match=f"a value of type {name},.*value_serializer"):
        world.process(lambda record: made)


@pytest.mark.quick_cases("False")
@pytest.mark.parametrize("inherits", [True, False])
def test_outputs_inherit_headers_only_on_request(inherits):
    async def write(log):
        async with log.producer() as producer:
            headers = [("trace", b"1"), ("model", b"old"), ("task.id", b"7")]
            await producer.send("in", b"v", headers=headers, timestamp_ms=1234)

    with StateWorld() as world:
        world.ask(write)
        own = Output(b"own", headers={"model": b"new"}, timestamp_ms=99)
        world.process(lambda record: [b"plain", own], inherit_metadata=inherits)
        plain, other = world.records()
    assert plain.timestamp_ms == 1234
    assert plain.headers == ((("trace", b"1"), ("model", b"old")) if inherits else ())
    assert other.timestamp_ms == 99
    assert other.headers == ((("trace", b"1"), ("model", b"new")) if inherits else (("model", b"new"),))


def sorts_and_follows_the_new_order(records):
    records.sort(key=lambda record: -record.offset)
    return [b"%d" % record.offset for record in records]


def reverses_and_keeps_the_old_order(records):
    results = [b"%d" % record.offset for record in records]
    records.reverse()
    return results


@pytest.mark.quick_cases("reverses_and_keeps_the_old_order")
@pytest.mark.parametrize("function", [sorts_and_follows_the_new_order, reverses_and_keeps_the_old_order])
def test_a_function_that_reorders_its_list_stops_the_worker_until_it_sorts_a_copy(world, function):
    with pytest.raises(InvalidRecord, match=r"reordering its list.*sort a copy"):
        world.process(function, batch_size=3)
    world.process(lambda records: reverses_and_keeps_the_old_order(list(records)), batch_size=3)
    assert world.values() == ["0", "1", "2"]


@pytest.mark.slow
def test_a_failed_call_frees_its_memory_before_the_retry(world):
    class Tensor:
        pass

    alive = weakref.WeakSet()

    def model(records):
        assert not alive
        tensor = Tensor()
        alive.add(tensor)
        if len(records) > 1:
            try:
                (lambda kept: 1 // 0)(tensor)
            except ZeroDivisionError as error:
                raise MemoryError from error
        return [b""]

    assert world.process(model, batch_size=3, retries=0).records_out == 3


def test_large_records_do_not_cut_a_batch_short():
    assert raftlog.config.ProcessConfig(batch_size=16).batch_bytes >= 16 * 300_000


@pytest.mark.parametrize("fails", [False, True])
def test_a_model_is_closed_when_its_worker_stops(world, fails, caplog):
    events = []

    class Model:
        async def __call__(self, record):
            events.append("call")

        async def close(self):
            await asyncio.sleep(1)
            events.append("close")
            if fails:
                raise OSError("busy")

    assert world.process(Model).records_in == 3
    assert events == ["call"] * 3 + ["close"]
    assert ("closing the function has failed: OSError: busy" in caplog.text) == fails


@pytest.mark.parametrize(
    ("source", "settings", "message"),
    [
        (["a", "b"], {"order": "none"}, "exactly one source"),
        ("a", {"order": "key", "consumer": {"session_timeout_ms": 1000}}, "consumer settings"),
        ("a", {"order": "none", "retries": 5000}, "retries"),
        ("a", {"producer": {"value_serializer": serde.json}}, "pass value_serializer= to log.process"),
        ("a", {"rate_limit": 0}, "rate_limit"),
        ("a", {"time_limit": "soon"}, "time_limit"),
    ],
)
def test_conflicts_are_found_before_a_worker_starts(source, settings, message):
    with pytest.raises(ConfigError, match=message):
        describe_work(source, "out", "g", print, None, settings)


@pytest.mark.parametrize(
    ("delay", "seconds"),
    [
        ("30", 30),
        (timedelta(minutes=1), 60),
        ("Wed, 21 Oct 2015 07:28:00 GMT", 0),
        ("Wed, 21 Oct 2999 07:28:00 GMT", 86_400),
        (None, 1),
        ("tomorrow", 1),
        (float("nan"), 1),
    ],
)
def test_retry_later_takes_any_retry_after_header(delay, seconds):
    assert raftlog.RetryLater(delay).delay == seconds


@pytest.mark.quick_cases("value_serializer")
@pytest.mark.parametrize("place", ["value_deserializer", "value_serializer", "task group"])
def test_retry_later_is_obeyed_wherever_it_is_raised(world, place):
    refusals = iter([True] * 6)

    def refuse(value):
        if next(refusals, False):
            raise raftlog.RetryLater(1)
        return value

    async def ask(value):
        return refuse(value)

    async def function(record):
        async with asyncio.TaskGroup() as group:
            return await group.create_task(ask(record.value))

    if place == "task group":
        stats = world.process(function, retries=0)
    else:
        stats = world.process(lambda record: record.value, retries=0, **{place: refuse})
    assert (stats.records_out, stats.dead_letters) == (3, 0)
