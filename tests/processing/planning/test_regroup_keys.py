"""Tests for the arguments ``key`` and ``where`` of ``regroup``, and for its warnings of mistakes."""

import json
from uuid import UUID

import pytest

from raftlog import Output, Record, State, agg, regroup, serde, windows
from raftlog.errors import ConfigError, InvalidField, InvalidRecord, ProcessingFailed, RaftlogError
from raftlog.processing.planning.stages import plan_stages
from tests.processing.aggregates.aggregates_kit import world
from tests.processing.stateful_stage.state_kit import COUNT, ON_TIME, count

__all__ = ["world"]

SALE = b'{"shop": "a", "item": 7,  "note": null, "price": 2}'
JSON = {"value_deserializer": serde.json}


def by_shop(sale):
    return sale.value["shop"]


def by_item(sale):
    return sale.value["item"]


def to_cents(value):
    sale = json.loads(value)
    return sale | {"price": sale["price"] * 100}


def first_stage(source, **settings):
    return plan_stages(source, "out", "g", COUNT, None, {"event_time": ON_TIME, **settings})[0]


def regrouped(**arguments):
    return first_stage(regroup("in", **arguments)).function(Record("in", 0, 0, 5, b"old", SALE))


@pytest.mark.parametrize(
    ("key", "expected"),
    [
        ("shop", b"a"),
        (["shop"], b"a"),
        (["shop", "item", "note"], b'["a","7",null]'),
        (lambda _: (b"a", "7", None), b'["a","7",null]'),
        (lambda _: True, b"true"),
        (lambda _: b"\xff", b"\xff"),
        (lambda _: UUID(int=0), b"00000000-0000-0000-0000-000000000000"),
    ],
)
def test_keys(key, expected):
    assert regrouped(key=key) == Output(SALE, expected, timestamp_ms=5)


@pytest.mark.parametrize(
    ("arguments", "error", "message"),
    [
        ({"key": lambda _: None}, InvalidField, "got None.*where="),
        ({"key": lambda _: Output(b"")}, InvalidField, "type Output"),
        ({"key": by_shop}, InvalidField, "value_deserializer=raftlog.serde.json"),
        ({"key": ["shop", "itme"]}, InvalidField, "'itme' is missing.*a function as key="),
        ({"key": []}, ConfigError, "list of fields"),
        ({"key": {"shop", "item"}}, ConfigError, "list of fields"),
        ({"key": lambda: 1}, ConfigError, "takes a record"),
        ({"key": "shop", "fn": by_shop}, ConfigError, "either fn or key"),
        ({"where": "price > 1"}, ConfigError, "where must be a function"),
        ({"where": by_shop, "fn": COUNT}, ConfigError, "a stage of its own"),
    ],
)
def test_mistakes(arguments, error, message):
    with pytest.raises(error, match=message):
        regrouped(**arguments)


def test_a_second_field_in_place_of_the_name_is_rejected():
    with pytest.raises(TypeError, match="positional arguments"):
        regroup("in", "shop", "item")
    source = regroup("in", "shop", name="item")
    assert first_stage(source).work.group == "raftlog.stage.g.item-by-shop"
    assert first_stage(regroup("in", ["shop", "item"])).work.group == "raftlog.stage.g.in-by-shop-and-item"


@pytest.mark.quick_cases("field")
@pytest.mark.parametrize("fn", ["shop", lambda sale: Output(sale.value, b"a")], ids=["field", "function"])
def test_a_filter_keeps_the_state(world, caplog, fn):
    same = {"key": fn} if fn == "shop" else {"fn": fn}
    for source in (regroup("in", fn), regroup("in", **same, where=lambda sale: sale.value["price"] > 1)):
        world.write([(None, SALE, 0), (None, SALE.replace(b"2", b"1"), 0)])
        world.process(count, names=(source, "out", "g"), state=State(), **JSON)
    assert (world.values(), caplog.messages) == (["a1", "a2", "a3"], [])


def test_a_key_function_converts_once_and_its_replacement_gets_a_warning(world, caplog):
    window = windows.tumbling("1s", agg.sum("price"))
    for key, until in ((by_shop, "end"), (by_item, "drain")):
        assert "now come from" not in caplog.text
        world.write([(None, SALE, 0)])
        names = regroup("in", key=key), "out", "g"
        world.process(window, until, names, event_time=ON_TIME, value_deserializer=to_cents)
    assert sorted(world.windows()) == [(b"7", 0, 1000, 200), (b"a", 0, 1000, 200)]
    assert caplog.text.count("came from the function by_shop, and now come from by_item") == 1


@pytest.mark.quick_cases("by_shop-key")
@pytest.mark.parametrize(("fn", "meant"), [(by_shop, "key"), (lambda _: True, "where")])
def test_a_function_with_bare_results_is_rejected(world, fn, meant):
    world.write([(b"old", SALE, 0)] * 2)
    with pytest.raises(RaftlogError, match="pass the function to regroup as key= or where="):
        world.process(COUNT, "drain", (regroup("in", fn), "out", "g"), event_time=ON_TIME, **JSON)
    world.process(COUNT, "drain", (regroup("in", **{meant: fn}), "out", "g"), event_time=ON_TIME, **JSON)
    assert [each[3] for each in world.windows()] == [2]


def rekey_by_shop(sale):
    return Output(sale.value, by_shop(sale))


@pytest.mark.parametrize("own", [{}, {"value_serializer": serde.json}, {"value_deserializer": to_cents}])
def test_a_deserializer_that_would_convert_values_twice_is_rejected(own):
    source = regroup("in", rekey_by_shop, **own)
    for each in (source, regroup(source, key="shop")):
        with pytest.raises(ConfigError, match=r"to_cents would read both.*pass it to regroup"):
            first_stage(each, value_deserializer=to_cents)
        for harmless in (None, serde.json, json.loads):
            first_stage(each, value_deserializer=harmless)


def test_a_deserializer_that_is_passed_to_regroup_converts_once(world):
    world.write([(None, SALE, 0)])
    names = regroup("in", rekey_by_shop, value_deserializer=to_cents), "out", "g"
    world.process(windows.tumbling("1s", agg.sum("price")), "drain", names, event_time=ON_TIME, **JSON)
    assert [each[3] for each in world.windows()] == [200]


@pytest.mark.slow
def test_unnamed_stages_with_state_must_get_names_and_can_then_be_reordered(world):
    def adder(step, **name):
        def add(record, state):
            state.value = (state.value or 0) + step
            return Output(b"%d" % state.value, b"k")

        return regroup("in", add, state=State(), **name)

    with pytest.raises(ConfigError, match="name them 'in-add-1of2', 'in-add-2of2'"):
        first_stage([adder(1), adder(100)])
    stages = [adder(1, name="in-add-1of2"), adder(100, name="in-add-2of2")]
    for sources in (stages, stages[::-1]):
        world.add("k")
        world.process(lambda record: record.value, names=(sources, "out", "g"))
    assert sorted(map(int, world.values())) == [1, 2, 100, 200]


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"event_time": ON_TIME}])
def test_an_outage_of_the_deserializer_makes_no_dead_letters(world, settings):
    def decode(value):
        if value != SALE and world.loop.time() < back_at:
            raise ConnectionError("the registry is down, and this schema is not cached")
        return json.loads(value)

    back_at = world.loop.time() + 30
    world.write((None, SALE + b" " * (number % 10 == 5), 0) for number in range(100))
    names = regroup("in", "shop"), "out", "g"
    stats = world.process(lambda _: b"", names=names, value_deserializer=decode, **settings)
    assert (stats.records_out, stats.dead_letters) == (100, 0)


def test_headers_may_be_strings(world):
    async def send(log):
        async with log.producer() as producer:
            await producer.send("in", SALE, headers={"traceparent": "00-é"})

    world.ask(send)
    names = regroup("in", key="shop"), "out", "g"
    world.process(lambda _: Output(b"", headers={"step": "two"}), names=names, inherit_metadata=True)
    assert world.records()[0].headers == (("traceparent", "00-é".encode()), ("step", b"two"))


FREE = b'{"price": 0}'


def paid_sales(key):
    return regroup("in", key=key, where=lambda sale: sale.value["price"] > 0), "out", "g"


@pytest.mark.quick_cases("<lambda>-8-settings0")
@pytest.mark.parametrize("settings", [{}, {"event_time": ON_TIME}])
@pytest.mark.parametrize(("key", "kept"), [("shpo", 8), (["item", "shpo"], 1), (lambda _: None, 8)])
def test_a_misspelt_key_behind_a_filter_ends_a_run_and_can_be_corrected(world, settings, key, kept):
    world.write((None, value, 0) for value in [FREE, SALE, FREE] * kept)
    with pytest.raises(ProcessingFailed, match="offset 1"):
        world.process(lambda _: b"", names=paid_sales(key), on_error="raise", **JSON, **settings)
    stats = world.process(lambda _: b"", names=paid_sales("shop"), **JSON, **settings)
    assert (stats.records_out, stats.dead_letters) == (kept, 0)


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"event_time": ON_TIME}])
@pytest.mark.parametrize("key", ["shop", by_shop])
def test_a_record_without_its_key_waits_behind_a_filter_until_the_program_skips_it(
    world, caplog, settings, key
):
    world.write((None, value, 0) for value in [FREE, b'{"price": 1}', FREE] * 8)
    world.start(lambda _: b"", names=paid_sales(key), **JSON, **settings)
    world.loop.run_for(15.0)
    assert "will be repeated until it succeeds" in caplog.text
    world.write((None, value, 0) for value in [*[FREE] * 300, SALE, SALE])
    world.loop.run_for(20.0)
    assert "dead letter:" not in caplog.text
    assert world.records() == []

    world.loop.kill("worker")
    skipped = KeyError if key is by_shop else InvalidRecord
    world.process(lambda _: b"", names=paid_sales(key), dead_letter_on=skipped, **JSON, **settings)
    assert (len(world.records()), len(world.records("in.dead"))) == (2, 8)
