"""Tests in virtual time for functions of ``log.process`` that take and return columns."""

from __future__ import annotations

import base64

import numpy as np
import pyarrow as pa
import pytest
from pydantic import Base64Bytes, BaseModel

from raftlog import regroup
from raftlog.data.cells import cells_of
from raftlog.errors import ConfigError, InvalidRecord, ProcessingFailed
from raftlog.serde import json as json_serde
from tests.client.transaction_kit import OTHER, TOPIC
from tests.processing.calling.column_kit import DEAD, FORMATS, ColumnWorld, Text

pytestmark = pytest.mark.filterwarnings("ignore:::ray")


@pytest.fixture
def world():
    with ColumnWorld() as world:
        yield world


def texts(count):
    return [{"text": "x" * number} for number in range(count)]


def copied(batch):
    return {name: column.copy() for name, column in batch.items()}


def lengths(batch):
    return {"length": np.array([len(text) for text in batch["text"]])}


@pytest.mark.parametrize("order", ["partition", "none", "key"])
def test_each_row_is_written_under_the_key_of_its_record(world, order):
    world.send(texts(20))
    world.call(lengths, order=order)
    assert world.results() == {number: {"length": number} for number in range(20)}


@pytest.mark.slow
@pytest.mark.parametrize("batch_size", [1, 8])
@pytest.mark.parametrize("record_columns", [None, ["key", "timestamp", "headers", "value"]])
@pytest.mark.parametrize("batch_format", FORMATS)
def test_a_returned_batch_keeps_its_fields_and_drops_the_records_columns(
    world, batch_format, record_columns, batch_size
):
    world.send([{"text": "é", "likes": 3, "at": "2027-01-01T00:00:00Z"}, {"text": "b"}])
    world.call(
        lambda batch: batch, batch_format=batch_format, record_columns=record_columns, batch_size=batch_size
    )
    assert world.results() == {
        0: {"text": "é", "likes": 3, "at": "2027-01-01T00:00:00.000000Z"},
        1: {"text": "b", "likes": None, "at": None},
    }


@pytest.mark.slow
@pytest.mark.parametrize("bad", [[0], [5], range(0, 30, 2), range(1, 30)])
def test_a_record_that_does_not_match_is_a_dead_letter_alone(world, bad):
    seen = []
    world.send([b"not json" if at in bad else each for at, each in enumerate(texts(30))])
    world.call(lambda batch: seen.extend(batch["text"]) or lengths(batch), dead_letter_on=InvalidRecord)
    assert world.results() == {at: {"length": at} for at in range(30) if at not in bad}
    dead = world.records(DEAD)
    assert sorted(int(each.key) for each in dead) == list(bad)
    assert b"does not match the schema" in b"".join(value for _, value in dead[0].headers)
    assert None not in seen


@pytest.mark.slow
def test_a_misspelt_schema_consumes_nothing(world):
    class Misspelt(BaseModel):
        txet: str

    world.send(texts(40))
    with pytest.raises(ProcessingFailed, match="txet"):
        world.call(lengths, schema=Misspelt)
    world.call(lengths)
    assert len(world.results()) == 40


@pytest.mark.slow
def test_a_row_that_json_cannot_hold_is_a_dead_letter_alone(world):
    world.send(texts(8))
    world.call(
        lambda batch: {"raw": [b"\xff" if text == "xxx" else b"ok" for text in batch["text"]]},
        dead_letter_on=InvalidRecord,
    )
    assert (sorted(world.results()), [each.key for each in world.records(DEAD)]) == (
        [0, 1, 2, 4, 5, 6, 7],
        [b"3"],
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("function", "message"),
    [
        (lambda batch: list(batch["text"]), "type list, but with batch_format it must return columns"),
        (lambda batch: None, "type NoneType"),
        (lambda batch: {"n": 1}, "type int as the column 'n'"),
        (lambda batch: {"n": [1] * 4, "model": "tiny"}, "type str as the column 'model'"),
        (lambda batch: {"_offset": batch["_offset"]}, "only the record's own columns"),
    ],
)
def test_a_wrong_result_stops_the_worker_and_consumes_nothing(world, function, message):
    world.send(texts(4))
    with pytest.raises(InvalidRecord, match=message):
        world.call(function)
    world.call(lengths)
    assert len(world.results()) == 4


@pytest.mark.slow
def test_without_a_schema_the_function_gets_the_raw_values(world):
    world.send([b"ab", b"c"])
    with pytest.raises(InvalidRecord, match="column 'value'"):
        world.call(lambda batch: {"value": [each.upper() for each in batch["value"]]}, schema=None)
    world.call(lambda batch: batch | {"size": [len(each) for each in batch["value"]]}, schema=None)
    assert world.results() == {0: {"size": 2}, 1: {"size": 1}}


@pytest.mark.slow
def test_inferred_columns_stay_for_later_batches(world):
    world.send([{"text": "a", "likes": 1}, {"text": "b"}, b"[]"])
    world.call(lambda batch: batch, schema="json", batch_size=1, dead_letter_on=InvalidRecord)
    assert world.results() == {0: {"text": "a", "likes": 1}, 1: {"text": "b", "likes": None}}
    assert world.read(DEAD) == [b"[]"]


@pytest.mark.slow
def test_a_tombstone_is_passed_on_with_its_column(world):
    world.send([{"text": "a"}, None])
    world.call(lambda batch: batch, schema=pa.schema({"text": pa.string()}), record_columns=["tombstone"])
    assert world.results() == {0: {"text": "a"}, 1: None}


@pytest.mark.slow
def test_async_classes_generators_and_regroup_work(world):
    closed = []

    class Model:
        async def __call__(self, batch):
            return ({"length": [len(text)]} for text in batch["text"])

        async def aclose(self):
            closed.append(True)

    world.loop.on_step = None  # The simulator's checks do not expect a regroup to delete records.
    world.send([*texts(5), b"{}"])
    world.call(Model, source=regroup(TOPIC), threads=2, dead_letter_on=InvalidRecord)
    assert (world.results(), closed) == ({at: {"length": at} for at in range(5)}, [True])


@pytest.mark.parametrize("columns", [{}, {"batch_format": None, "schema": None}])
def test_a_batch_function_without_a_sink_may_return_none(world, columns):
    calls = []
    world.send(texts(5))
    stats = world.call(calls.append, sink=None, **columns)
    assert (len(calls), stats.records_in, stats.dead_letters) == (1, 5, 0)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"batch_format": "polars"}, "must be 'numpy', 'pandas' or 'pyarrow'"),
        ({"batch_format": None}, "requires batch_format"),
        ({"batch_size": None}, "requires batch_size"),
        ({"schema": dict}, "must be a pydantic model"),
        ({"batch_format": None, "schema": None, "record_columns": ["key"]}, "requires batch_format"),
        ({"schema": None, "on_error": "column"}, "requires batch_format and schema"),
        ({"value_serializer": json_serde}, "cannot be passed"),
        ({"num_gpus": 1}, r'actor_options=\{"num_gpus"'),
        ({"concurrency": 2}, "pass workers="),
        ({"fn_args": [2]}, "functools.partial"),
        ({"fn_kwargs": {"a": 2}}, "functools.partial"),
        ({"zero_copy_batch": False}, "change a copy"),
    ],
)
def test_conflicting_arguments_are_rejected(world, settings, message):
    with pytest.raises(ConfigError, match=message):
        world.call(lengths, **settings)


@pytest.mark.slow
def test_a_tombstone_bypasses_a_function_that_cannot_recognize_it(world):
    world.send([{"text": "a", "likes": 2**60 + 1}, None, b"bad"])
    world.call(lambda batch: {"user": batch["likes"]}, dead_letter_on=InvalidRecord)
    assert (world.results(), world.read(DEAD)) == ({0: {"user": 2**60 + 1}, 1: None}, [b"bad"])


@pytest.mark.slow
def test_without_a_sink_the_function_gets_tombstones(world):
    seen = []
    world.send([{"text": "a"}, None])
    world.call(lambda batch: seen.extend(batch["text"]), sink=None)
    assert seen == ["a", None]


@pytest.mark.slow
@pytest.mark.parametrize("absent", [{"id": None, "email": "a"}, None])
def test_a_large_integer_beside_a_null_keeps_its_digits_in_a_changed_object(world, absent):
    users = [{"id": 2**60 + at, "email": "a"} if at % 3 else absent for at in range(6)]
    world.send([{"user": user} for user in users])

    def hide(user):
        return user and user | {"email": "***"}

    world.call(lambda batch: {"user": [hide(user) for user in batch["user"]]}, schema="json")
    assert world.results() == {at: {"user": hide(user)} for at, user in enumerate(users)}


@pytest.mark.slow
def test_the_dead_letter_of_a_record_with_a_rare_type_names_the_remedy(world):
    world.send([{"a": "007" if at == 20 else 1} for at in range(30)])
    world.call(lambda batch: {"a": batch["a"]}, schema="json", dead_letter_on=InvalidRecord)
    (dead_letter,) = world.records(DEAD)
    assert any(b"schema=" in value for _, value in dead_letter.headers)


@pytest.mark.slow
def test_nulls_in_lists_survive_numpy(world):
    world.send([{"ids": [1, None]}, {"ids": [2, 3]}])
    world.call(lambda batch: batch, schema=pa.schema({"ids": pa.list_(pa.int64())}))
    assert world.results() == {0: {"ids": [1, None]}, 1: {"ids": [2, 3]}}


@pytest.mark.slow
@pytest.mark.parametrize("batch_format", FORMATS)
def test_a_field_may_be_named_like_a_column_of_the_record(world, batch_format):
    event = {"timestamp": 2024, "key": "a", "value": 1.5, "_offset": -1, "_error": "none"}
    world.send([event] * 3)
    world.call(lambda batch: batch, schema="json", batch_format=batch_format, batch_size=1)
    assert world.results() == dict.fromkeys(range(3), event)


@pytest.mark.slow
@pytest.mark.parametrize("label", ["sport", TOPIC])
@pytest.mark.parametrize("keeps_batch", [False, True])
def test_a_result_named_topic_is_written(world, label, keeps_batch):
    world.send(texts(3))
    world.call(lambda batch: (copied(batch) if keeps_batch else {}) | {"topic": [label] * len(batch["text"])})
    assert [row["topic"] for row in world.results().values()] == [label] * 3


NESTED = [
    {"meta": {"page": 1, "note": None, "tags": [{"a": 1}]}},
    {"meta": {"lang": "en", "tags": [{"b": None}, {"b": 2}]}},
]


@pytest.mark.slow
@pytest.mark.parametrize("batch_format", FORMATS)
def test_a_changed_object_does_not_get_the_keys_of_other_records(world, batch_format):
    def stamp(batch):
        return {"meta": [cell | {"lang": "de", "seen": None} for cell in cells_of(batch["meta"])]}

    world.send(NESTED)
    world.call(stamp, schema="json", batch_format=batch_format)
    changed = [{"meta": each["meta"] | {"lang": "de", "seen": None}} for each in NESTED]
    assert list(world.results().values()) == changed


@pytest.mark.slow
@pytest.mark.parametrize("batch_format", FORMATS)
def test_an_object_comes_out_unchanged_under_another_name(world, batch_format):
    world.send(NESTED)
    world.call(lambda batch: {"about": batch["meta"]}, schema="json", batch_format=batch_format)
    assert list(world.results().values()) == [{"about": each["meta"]} for each in NESTED]


@pytest.mark.slow
def test_a_declared_dict_under_another_name_does_not_become_a_list_of_pairs(world):
    world.send([{"counts": {"a": 1}}, {"counts": {}}])
    schema = pa.schema({"counts": pa.map_(pa.string(), pa.int64())})
    world.call(lambda batch: {"tally": batch["counts"]}, schema=schema)
    assert world.results() == {0: {"tally": {"a": 1}}, 1: {"tally": {}}}


@pytest.mark.slow
def test_the_items_of_an_exploded_list_do_not_get_the_keys_of_other_records(world):
    world.send([{"items": [{"a": 1}, {"a": 2}]}, {"items": [{"b": 3}]}])
    settings = {"schema": "json", "batch_format": "pandas", "record_columns": ["partition", "offset"]}
    world.call(lambda rows: rows.explode("items"), **settings)
    assert world.rows() == {0: [{"items": {"a": 1}}, {"items": {"a": 2}}], 1: [{"items": {"b": 3}}]}


@pytest.mark.slow
@pytest.mark.parametrize("batch_format", ["numpy", "pandas"])
def test_a_dict_that_the_function_changes_in_place_is_written_with_the_change(world, batch_format):
    def stamp(batch):
        batch["meta"] = cells = list(batch["meta"])
        cells[0]["page"] = 9
        return batch

    world.send([{"meta": {"page": 1}}, {"meta": {"lang": "en"}}])
    world.call(stamp, schema="json", batch_format=batch_format)
    assert world.results() == {0: {"meta": {"page": 9}}, 1: {"meta": {"lang": "en"}}}


@pytest.mark.slow
def test_the_errors_advice_for_an_image_in_a_column_works(world):
    class Photo(BaseModel):
        image: Base64Bytes

    png = b"\x89PNG\r\n"
    world.send([{"image": base64.b64encode(png).decode()}] * 2)

    def copy(batch):
        assert list(batch["image"]) == [png] * len(batch["image"])
        copies = [base64.b64encode(png).decode() if offset else png for offset in batch["_offset"]]
        return batch | {"copy": copies}

    world.call(copy, schema=Photo, dead_letter_on=InvalidRecord)
    assert world.results() == {1: dict.fromkeys(["image", "copy"], base64.b64encode(png).decode())}
    (dead,) = world.records(DEAD)
    assert b"b64encode" in b"".join(value for _, value in dead.headers)


@pytest.mark.parametrize(
    ("settings", "names"),
    [
        ({}, ["_partition", "_offset", "text", "likes", "at"]),
        ({"schema": "json", "record_columns": ["key"]}, ["_key", "_partition", "_offset", "text"]),
        ({"schema": None}, ["value", "_partition", "_offset"]),
        ({"on_error": "column"}, ["_partition", "_offset", "text", "likes", "at", "_error", "_value"]),
    ],
)
def test_a_batch_has_no_column_that_the_program_has_not_requested(world, settings, names):
    seen = []
    world.send(texts(2))
    world.call(seen.extend, sink=None, **settings)
    assert seen == names


def test_an_output_has_the_timestamp_of_the_record_that_it_is_paired_with(world):
    async def send():
        async with world.log() as log, log.producer() as producer:
            for at, value in enumerate([*texts(3), None]):
                await producer.send(TOPIC, value, key=at, partition=0, timestamp_ms=1000 * (at + 1))

    world.run(send())
    world.call(lambda rows: rows.take([2, 0, 2]), batch_format="pyarrow")
    found = sorted((int(record.key), record.timestamp_ms) for record in world.records(OTHER))
    assert found == [(0, 1000), (2, 3000), (2, 3000), (3, 4000)]


@pytest.mark.slow
@pytest.mark.parametrize("schema", [Text, "json"])
def test_with_on_error_column_the_function_can_repair_a_record(world, schema):
    def repair(batch):
        pairs = zip(batch["text"], batch["_value"], strict=True)
        return {"text": [text if raw is None else raw.decode() for text, raw in pairs]}

    world.send([{"text": "a"}, b"bare"])
    world.call(repair, schema=schema, on_error="column")
    assert world.results() == {0: {"text": "a"}, 1: {"text": "bare"}}


@pytest.mark.slow
def test_with_on_error_column_a_row_of_nulls_is_not_written_while_it_has_its_error(world):
    world.send([{"text": "a"}, b"bare"])
    world.call(lambda batch: batch, on_error="column", dead_letter_on=InvalidRecord)
    assert ([*world.results()], world.read(DEAD)) == ([0], [b"bare"])
