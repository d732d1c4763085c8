"""Tests in virtual time for functions of ``log.process`` that take and return columns."""

from __future__ import annotations

import base64

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
import pytest
from pydantic import Base64Bytes, BaseModel

from raftlog import regroup
from raftlog.data.cells import cells_of
from raftlog.errors import ConfigError, InvalidRecord, ProcessingFailed
from raftlog.serde import json as json_serde
from tests.client.transaction_kit import TOPIC
from tests.processing.calling.column_kit import DEAD, FORMATS, ColumnWorld

pytestmark = pytest.mark.filterwarnings("ignore:::ray")


@pytest.fixture
def world():
    with ColumnWorld() as world:
        yield world


def texts(count):
    return [{"text": "x" * number} for number in range(count)]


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
        (lambda batch: {"key": batch["key"]}, "only the record's own columns"),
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
        ({"schema": None, "record_columns": ["key"]}, "requires schema"),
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
@pytest.mark.parametrize(
    ("batch_format", "function"),
    [
        ("pandas", lambda rows: rows.sort_values("likes").assign(y=lambda each: each.likes * 10)[["y"]]),
        ("pandas", lambda rows: pd.DataFrame({"likes": [1, 2, 3], "y": [10, 20, 30]}).merge(rows[["likes"]])),
        ("pyarrow", lambda rows: rows.append_column("y", pc.multiply(rows["likes"], 10)).sort_by("likes")),
    ],
)
def test_reordered_rows_are_not_written_under_other_keys(world, batch_format, function):
    world.send([{"text": "", "likes": likes} for likes in (3, 1, 2)])
    world.call(function, batch_format=batch_format)
    assert {at: row["y"] for at, row in world.results().items()} == {0: 30, 1: 10, 2: 20}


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
def test_a_renamed_field_gets_its_name_back(world, batch_format, caplog):
    event = {"timestamp": 2024, "key": "a", "value": 1.5, "_error": "none"}
    world.send([event] * 3)
    world.call(lambda batch: batch, schema="json", batch_format=batch_format, batch_size=1)
    assert world.results() == dict.fromkeys(range(3), event)
    warnings = [each for each in caplog.messages if "'value_timestamp'" in each]
    assert len(warnings) == 1
    assert "record_columns=[]" in warnings[0]
    assert " columns=" not in warnings[0]


@pytest.mark.slow
@pytest.mark.parametrize("label", ["sport", TOPIC])
@pytest.mark.parametrize("keeps_batch", [False, True])
def test_a_result_named_topic_is_written(world, label, keeps_batch):
    world.send(texts(3))
    world.call(lambda batch: (batch if keeps_batch else {}) | {"topic": [label] * len(batch["text"])})
    assert [row["topic"] for row in world.results().values()] == [label] * 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("batch_format", "classify"),
    [
        ("pandas", lambda rows: rows.assign(topic=TOPIC)),
        ("pandas", lambda rows: rows.assign(topic=rows["text"])),
        ("pyarrow", lambda rows: pa.table({"topic": rows["text"]})),
        ("pyarrow", lambda rows: rows.drop_columns("topic").append_column("topic", rows["text"])),
    ],
)
def test_a_result_named_topic_that_equals_the_sources_name_is_written(world, batch_format, classify):
    world.send([{"text": TOPIC}] * 2)
    world.call(classify, batch_format=batch_format)
    assert [row["topic"] for row in world.results().values()] == [TOPIC] * 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("batch_format", "keep"),
    [
        ("pandas", lambda rows: rows[["topic", "text"]]),
        ("pandas", lambda rows: rows[rows["text"] == "a"]),
        ("pyarrow", lambda rows: rows.select(["topic", "text"])),
        ("pyarrow", lambda rows: rows.take([0])),
    ],
)
def test_the_records_own_topic_is_not_written(world, batch_format, keep):
    world.send([{"text": "a"}])
    world.call(keep, schema="json", batch_format=batch_format)
    assert world.results() == {0: {"text": "a"}}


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
def test_a_result_does_not_replace_a_renamed_field(world):
    world.send([{"topic": "given"}])
    world.call(lambda rows: rows.assign(topic="found"), schema="json", batch_format="pandas")
    assert world.results() == {0: {"topic": "found", "value_topic": "given"}}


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
        copies = [png if key == b"0" else base64.b64encode(png).decode() for key in batch["key"]]
        return batch | {"copy": copies}

    world.call(copy, schema=Photo, dead_letter_on=InvalidRecord)
    assert world.results() == {1: dict.fromkeys(["image", "copy"], base64.b64encode(png).decode())}
    (dead,) = world.records(DEAD)
    assert b"b64encode" in b"".join(value for _, value in dead.headers)
