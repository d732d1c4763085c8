"""Tests how ``schema="json"`` treats records whose fields have unusual types."""

import json
import re

import pyarrow as pa
import pytest

from raftlog.client.consumer.offsets import OffsetFinder
from raftlog.errors import InvalidRecord, ProcessingFailed, RequestTimeout
from raftlog.schemas.inferring import schema_for
from raftlog.schemas.strays import LiveInference
from tests.client.transaction_kit import OTHER, TOPIC
from tests.processing.calling.column_kit import DEAD, ColumnWorld

pytestmark = pytest.mark.filterwarnings("ignore:::ray")

NUMBERS = list(range(20))
WIDE = {f"name{number}": number for number in range(201)}


def types_of(amounts, batch_size, has_backlog):
    """Return the type of the column that each amount arrives in, or None for a stray."""
    inference, found = LiveInference(), []
    values = [((TOPIC, 0, at), json.dumps({"amount": each}).encode()) for at, each in enumerate(amounts)]
    while len(found) < len(values):
        end = len(found) + batch_size
        batch, after = dict(values[len(found) : end]), dict(values[end : end + 200] if has_backlog else ())
        admitted = inference.admit(batch) or inference.judge(batch, {}, after)
        kind = next((str(field.type) for field in schema_for(admitted.seen).kind), "no column")
        places = [place for place in batch if admitted.end is None or place < admitted.end]
        found += [None if place in admitted.strays else kind for place in places]
    return found


@pytest.mark.parametrize("batch_size", [1, 7, 64])
@pytest.mark.parametrize("has_backlog", [False, True])
@pytest.mark.parametrize(
    ("usual", "stray", "kind"),
    [
        (1, "n/a", "int64"),
        (1, "2", "int64"),
        (1, True, "int64"),
        (1, 2**70, "int64"),
        (0.5, 2**60, "double"),
        ("a", 7, "string"),
        ({"cents": 1}, {"cents": "n/a"}, "struct<cents: int64>"),
        ({"cents": 1}, [1], "struct<cents: int64>"),
        ([1], [1, "n/a"], "list<item: int64>"),
        ({"cents": 1}, WIDE, "struct<cents: int64>"),
        ([{"cents": 1}], [WIDE], "list<item: struct<cents: int64>>"),
    ],
)
def test_a_rare_type_does_not_change_the_column(usual, stray, kind, batch_size, has_backlog):
    amounts = [usual] * 5 + [stray] + [usual] * 20 + [stray] * 2 + [usual] * 3
    assert types_of(amounts, batch_size, has_backlog) == [kind if each is usual else None for each in amounts]


@pytest.mark.parametrize("batch_size", [1, 7, 64])
def test_objects_whose_keys_are_data_become_a_map_without_strays(batch_size, caplog):
    counts = [{f"word{at}-{number}": 1 for number in range(30)} for at in range(20)]
    kinds = types_of([*counts[:12], WIDE, *counts[12:]], batch_size, has_backlog=True)
    assert None not in kinds
    assert kinds[-1].startswith("map<")
    assert sum("becomes a map" in each for each in caplog.messages) <= 1


def test_several_wide_objects_in_a_row_change_the_column_to_a_map():
    kinds = types_of([{"cents": 1}] * 10 + [WIDE] * 6, 7, has_backlog=True)
    assert [kind.partition("<")[0] for kind in kinds] == ["struct"] * 10 + ["map"] * 6


def test_a_stray_that_arrives_first_does_not_decide_for_later_records():
    assert types_of(["n/a", *NUMBERS], 1, has_backlog=False) == ["string"] + ["int64"] * 20
    assert types_of(["n/a", *NUMBERS], 1, has_backlog=True) == [None] + ["int64"] * 20


def test_a_stray_does_not_hide_another_one_in_a_nested_field():
    amounts = [*[{"cents": 1}] * 10, "n/a", {"cents": "n/a"}, {"cents": 2}]
    assert types_of(amounts, 1, has_backlog=False)[-3:] == [None, None, "struct<cents: int64>"]


def test_a_steady_trickle_of_strays_never_makes_a_field_mixed():
    amounts = [*NUMBERS[:9], "n/a"] * 40
    assert set(types_of(amounts, 32, has_backlog=True)) == {"int64", None}


@pytest.mark.parametrize(
    "amounts", [[1, "a"] * 20, [1, 2, "a"] * 10, [1, "a", "b"] * 10, ([1] * 6 + ["a"] * 6) * 4]
)
@pytest.mark.parametrize("batch_size", [1, 64])
@pytest.mark.parametrize("has_backlog", [False, True])
def test_a_number_never_arrives_as_a_string(amounts, batch_size, has_backlog):
    found = set(zip(map(type, amounts), types_of(amounts, batch_size, has_backlog), strict=True))
    assert found <= {(int, "int64"), (str, "string"), (int, None), (str, None)}
    assert {kind for _, kind in found} != {None}


@pytest.mark.parametrize("amount", [2**70, [1, "a"]])
def test_a_value_that_no_column_holds_is_a_stray_even_if_it_is_usual(amount):
    assert types_of([amount] * 10, 4, has_backlog=True) == [None] * 10


@pytest.mark.parametrize("batch_size", [1, 7, 64])
def test_a_backlog_in_which_the_type_changes_has_no_strays(batch_size, caplog):
    assert types_of(["a"] * 30 + NUMBERS, batch_size, has_backlog=True) == ["string"] * 30 + ["int64"] * 20
    assert caplog.messages == [
        f"{TOPIC}[0] offset 30: the type of field amount has changed, so its column is inferred again"
    ]


def test_a_live_change_is_recognized_at_its_fifth_record_and_a_burst_does_not_last():
    found = types_of(NUMBERS + ["a"] * 6 + NUMBERS, 1, has_backlog=False)
    assert found == ["int64"] * 20 + [None] * 4 + ["string"] * 2 + ["int64"] * 20


@pytest.fixture
def world():
    with ColumnWorld() as world:
        yield world


async def double(batch):
    return {"y": batch["amount"] * 2}


def doubled(world):
    return sorted(json.loads(each)["y"] for each in world.read(OTHER))


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, {"order": "none"}, {"threads": 3, "batch_size": 2}])
@pytest.mark.parametrize("restart_at", [0, 5, 6, 7])
def test_a_stray_is_a_dead_letter_alone_wherever_the_worker_restarts(world, restart_at, settings):
    values = [{"amount": each} for each in (*range(5), "n/a", *range(5, 25))]
    for some in filter(None, (values[:restart_at], values[restart_at:])):
        world.send(some)
        world.call(double, schema="json", dead_letter_on=InvalidRecord, **settings)
    assert doubled(world) == list(range(0, 50, 2))
    (dead,) = world.records(DEAD)
    assert b"amount is a string, but a number in the records" in b"".join(value for _, value in dead.headers)


@pytest.mark.slow
def test_a_restarted_worker_whose_only_record_is_a_stray_looks_at_the_other_partitions(world):
    async def send():
        async with world.log() as log, log.producer() as producer:
            await producer.send(TOPIC, {"amount": "n/a"}, partition=1)

    world.send([{"amount": each} for each in range(5)])
    world.call(double, schema="json")
    world.run(send())
    world.call(double, schema="json", dead_letter_on=InvalidRecord)
    assert (doubled(world), len(world.read(DEAD))) == ([0, 2, 4, 6, 8], 1)


@pytest.mark.slow
def test_a_batch_is_divided_where_the_type_changes(world):
    amounts = [*range(10), *"abcdefghijkl"]
    world.send([{"amount": each} for each in amounts])
    world.call(double, schema="json")
    assert [json.loads(each)["y"] for each in world.read(OTHER)] == [each * 2 for each in amounts]


@pytest.mark.slow
def test_a_worker_that_cannot_read_around_its_batch_waits_and_does_not_guess(world, monkeypatch):
    read_at, failures = OffsetFinder.read_at, [RequestTimeout("no response")] * 3

    async def fail_at_first(*arguments):
        if failures:
            raise failures.pop()
        return await read_at(*arguments)

    monkeypatch.setattr(OffsetFinder, "read_at", fail_at_first)
    world.send([{"amount": each} for each in ("n/a", 1, 2, 3)])
    world.call(double, schema="json", dead_letter_on=InvalidRecord, batch_size=1)
    assert (doubled(world), failures) == ([2, 4, 6], [])


@pytest.mark.slow
def test_a_mixed_field_stops_the_run_and_the_schema_in_the_error_works(world):
    world.send([{"amount": at if at % 3 else str(at)} for at in range(30)])
    with pytest.raises(ProcessingFailed) as raised:
        world.call(double, schema="json", on_error="raise", retries=0)
    declared = re.search(r"schema=(pa\.schema\(.*?\}\))", str(raised.value))[1]
    world.call(double, schema=eval(declared, {"pa": pa}))
    assert doubled(world) == list(range(0, 60, 2))
