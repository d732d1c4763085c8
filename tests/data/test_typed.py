"""Tests typed columns of topics: what read tasks return, and how the columns are written back."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Literal

import numpy as np
import pyarrow as pa
import pytest
from pydantic import BaseModel
from ray.data.block import BlockAccessor

import raftlog
from raftlog import aio
from raftlog.data.encoding import encode
from raftlog.data.source import TopicDatasource, check_columns
from raftlog.data.table_rows import Layout
from raftlog.data.typed import OnError
from raftlog.data.unfit import DeadLetters
from raftlog.data.value_types import SchemaResolver
from raftlog.errors import ConfigError, DeserializationError, InvalidRecord
from raftlog.record.codec import decode_batch
from raftlog.record.columns import SCHEMA
from raftlog.schemas.schema_arguments import schema_of
from tests.data.archive_kit import leave_archive, spans_in
from tests.data.data_kit import spans_of


class Order(BaseModel):
    id: int
    amount: float = 0.0
    timestamp: str | None = None


VALUES = [b'{"id":1,"amount":1.5,"timestamp":"now"}', None, b'{"id":"x"}', b'{"id":2}']


def read(
    log: raftlog.Log, topic: str, schema: Any, columns: list[str] | None = None, on_error: OnError = "column"
) -> pa.Table:
    """Run a topic's read tasks in this process, and return their output as one table."""
    spans = spans_of(log, topic)
    wanted = check_columns(columns, typed=True)
    typed = SchemaResolver(schema, [topic], wanted, on_error).of(log, spans, "read_committed")
    source = TopicDatasource(log.bootstrap, spans, wanted, "read_committed", typed)
    tables = [table for task in source.get_read_tasks(2) for table in task()]
    assert all(table.schema == task.schema for table in tables for task in source.get_read_tasks(2))
    return pa.concat_tables(tables)


def write(table: pa.Table, schema: Any, **columns: str) -> list[tuple[bytes | None, bytes | None]]:
    """Encode a table, and return the key and value of each record."""
    given: dict[str, Any] = {"key": None, "partition": None} | columns
    layout = Layout("t", 1, 8 << 20, None, **given, schema=schema_of(schema, "t"))
    return [
        (each.key, each.value)
        for _, _, batch in encode(table, layout)
        for each in decode_batch(batch, "t", 0)
    ]


@pytest.fixture(scope="module")
def topic(log: raftlog.Log) -> str:
    log.create_topic("typed", partitions=1)
    with log.producer() as producer:
        for number, value in enumerate(VALUES):
            producer.send("typed", value, key=b"%d" % number)
    return "typed"


def test_decoded_fields_replace_the_value_column(log: raftlog.Log, topic: str) -> None:
    table = read(log, topic, Order)
    others = ["key", "topic", "partition", "offset", "timestamp", "headers"]
    assert table.column_names == [*others, "id", "amount", "value_timestamp", "_error", "_value"]
    assert table["offset"].to_pylist() == [0, 1, 2, 3]
    assert table["id"].to_pylist() == [1, None, None, 2]
    assert table["value_timestamp"].to_pylist() == ["now", None, None, None]
    assert table["_value"].to_pylist() == [None, None, VALUES[2], None]
    errors = table["_error"].to_pylist()
    assert (errors[2][:3], errors[:2] + errors[3:]) == ("id:", [None] * 3)


def test_other_columns_may_be_chosen_and_the_value_kept(log: raftlog.Log, topic: str) -> None:
    table = read(log, topic, pa.schema({"id": pa.int64()}), ["value", "key"])
    assert table.column_names == ["value", "key", "id", "_error", "_value"]
    assert table["value"].to_pylist() == VALUES


def test_record_that_does_not_match_the_schema_can_raise_an_error(log: raftlog.Log, topic: str) -> None:
    with pytest.raises(
        DeserializationError, match=r"typed\[0\] offset 2 does not match the schema: id:"
    ) as raised:
        read(log, topic, Order, on_error="raise")
    assert (raised.value.topic, raised.value.partition, raised.value.offset) == ("typed", 0, 2)


def test_dead_letters_say_where_a_record_was_and_why(log: raftlog.Log, topic: str) -> None:
    spans = spans_of(log, topic)
    schema = schema_of(Order, topic)
    assert schema is not None
    letters = DeadLetters(schema, tuple(SCHEMA.names), "column", "billing")
    (task,) = TopicDatasource(log.bootstrap, spans, [], "read_committed", letters).get_read_tasks(1)
    (row,) = [row for table in task() for row in table.to_pylist()]
    assert (row["key"], row["value"]) == (b"2", VALUES[2])
    about = {each["key"]: each["value"] for each in row["headers"]}
    assert about.pop("dead.error").startswith(b"Unfit: id: Input should be a valid integer")
    assert about == {
        "dead.topic": topic.encode(),
        "dead.partition": b"0",
        "dead.offset": b"2",
        "dead.group": b"billing",
        "dead.attempts": b"1",
    }
    rest = read(log, topic, Order, ["offset"], "dead-letters")
    assert rest.column_names == ["offset", "id", "amount", "value_timestamp"]
    assert rest["offset"].to_pylist() == [0, 1, 3]


def test_typed_rows_round_trip(log: raftlog.Log, topic: str) -> None:
    written = write(read(log, topic, Order), Order, key="key")
    assert [key for key, _ in written] == [b"0", b"1", b"2", b"3"]
    first, tombstone, unfit, last = (value for _, value in written)
    assert json.loads(first or b"") == json.loads(VALUES[0] or b"")
    assert (tombstone, unfit) == (None, VALUES[2])
    assert json.loads(last or b"") == {"id": 2, "amount": 0.0, "timestamp": None}


def test_json_columns_are_inferred_from_the_records(log: raftlog.Log, topic: str) -> None:
    log.create_topic("there")
    typing = SchemaResolver("json", ["there"], ["offset"], "column")
    assert typing.of(log, spans_of(log, "there"), "read_committed").schema.kind.num_fields == 0
    with log.producer() as producer:
        for number in range(1200):
            producer.send(
                "there", b'{"id":%d,%s"x":[1]}' % (number, b'"late":true,' if number == 600 else b"")
            )
    first = typing.of(log, spans_of(log, "there"), "read_committed")
    assert first.arrow_schema.names == ["offset", "id", "x", "late", "_error", "_value"]
    later = typing.of(log, spans_of(log, topic), "read_committed").arrow_schema
    assert later.names == [
        "offset",
        "id",
        "id__text",
        "x",
        "late",
        "amount",
        "value_timestamp",
        "_error",
        "_value",
    ]
    assert later.field("id").type == pa.int64(), (
        "a stray string should not change the type of an integer column"
    )
    table = read(log, "there", "json", ["offset"])
    assert table["_error"].null_count == 1200
    assert table["id"].to_pylist() == [*range(1200)]


def test_json_columns_are_inferred_from_an_archive(tmp_path: Path) -> None:
    async def write(log: aio.Log) -> None:
        await log.create_topic("old")
        async with log.producer() as producer:
            for number in range(20):
                await producer.send("old", b'{"id":%d}' % number)

    spans = spans_in(leave_archive(tmp_path, write), "old")
    typed = SchemaResolver("json", ["old"], ["offset"], "column").of(None, spans, "read_committed")
    (task,) = TopicDatasource(None, spans, ["offset"], "read_committed", typed).get_read_tasks(1)
    assert [row["id"] for table in task() for row in table.to_pylist()] == [*range(20)]


def test_columns_of_any_table_as_json() -> None:
    table = pa.table({"id": [1, 2], "k": ["a", "b"], "timestamp": ["x", None], "_error": pa.nulls(2)})
    assert write(table, "json", key="k") == [
        (b"a", b'{"id":1,"timestamp":"x"}'),
        (b"b", b'{"id":2,"timestamp":null}'),
    ]


def test_rows_without_any_field_are_tombstones() -> None:
    assert write(pa.table({"id": pa.nulls(2)}), Order) == [(None, None)] * 2
    assert write(pa.table({"id": pa.nulls(2)}), pa.schema({"id": pa.int64()})) == [(None, b'{"id":null}')] * 2


def test_columns_are_cast_to_the_schema_or_rejected() -> None:
    assert write(pa.table({"id": pa.array([1], pa.int8())}), Order) == [
        (None, b'{"id":1,"amount":0.0,"timestamp":null}')
    ]
    with pytest.raises(ConfigError, match=r"requires the field 'id', but .*; the columns are x"):
        write(pa.table({"x": [1]}), Order)
    with pytest.raises(InvalidRecord, match="cannot cast column 'id' from string to int64"):
        write(pa.table({"id": ["x"]}), Order)
    with pytest.raises(InvalidRecord, match="rows have an '_error', but there is no '_value'"):
        write(pa.table({"id": [1], "_error": ["x"]}), Order)


def test_lists_of_numbers_from_numpy_are_written() -> None:
    class Lists(BaseModel):
        same: list[int]
        any: list[float]
        deep: list[list[int]]

    given = {"same": [[1, 2], [3, 4]], "any": [[0.5], [1.0, 2.0]], "deep": [[[1], [2]], [[3], [4]]]}
    ragged = np.empty(2, object)
    ragged[:] = [np.array(each) for each in given["any"]]
    batch = {"same": np.array(given["same"]), "any": ragged, "deep": np.array(given["deep"])}
    table = BlockAccessor.batch_to_arrow_block(batch)
    assert all(isinstance(each.type, pa.BaseExtensionType) for each in table.columns)
    for schema in (Lists, "json"):
        assert [json.loads(value or b"") for _, value in write(table, schema)] == [
            {name: some[row] for name, some in given.items()} for row in (0, 1)
        ]


def test_nulls_among_integers_from_numpy_are_written() -> None:
    batch = BlockAccessor.for_block(pa.table({"id": [1, None]})).to_batch_format("numpy")
    assert write(BlockAccessor.batch_to_arrow_block(batch), Order) == [
        (None, b'{"id":1,"amount":0.0,"timestamp":null}'),
        (None, None),
    ]
    with pytest.raises(
        InvalidRecord, match=r"lose digits in a double; use map_batches\(…, batch_format='pyarrow'"
    ):
        write(pa.table({"id": [2.0**53, float("nan")]}), Order)


def test_columns_without_any_value_and_with_objects() -> None:
    assert write(pa.table({"a": pa.nulls(1)}), "json") == [(None, b'{"a":null}')]
    table = BlockAccessor.batch_to_arrow_block({"a": np.array([{1, 2}, object], object)})
    with pytest.raises(InvalidRecord, match=r"column 'a' has type .*, which cannot be encoded"):
        write(table, "json")


@pytest.mark.parametrize("wrong", [7, "avro", Order(id=1), dict])
def test_invalid_schema_arguments_are_rejected(wrong: Any) -> None:
    with pytest.raises(ConfigError, match="must be a pydantic model"):
        schema_of(wrong, "t")
    way: Literal["column"] = "skip"  # type: ignore[assignment]
    with pytest.raises(
        ConfigError, match="on_error must be one of 'column', 'raise', 'dead-letters', got 'skip'"
    ):
        SchemaResolver(Order, ["t"], [], way)


class Clashing(BaseModel):
    key: str
    value_key: str


def test_two_fields_with_the_same_column_name_are_rejected() -> None:
    with pytest.raises(
        ConfigError, match="two fields of the schema would both get the column name 'value_key'"
    ):
        SchemaResolver(Clashing, ["t"], [], "column")


@pytest.mark.ray
@pytest.mark.usefixtures("ray_data")
def test_typed_rows_are_copied_between_topics_on_ray(log: raftlog.Log, topic: str) -> None:
    log.create_topic("typed-copy")

    def double(batch: dict[str, Any]) -> dict[str, Any]:
        return batch | {"amount": batch["amount"] * 2}

    for batch in raftlog.stream(
        topic, group="typed", schema=Order, on_error="column", record_columns=["key"], until="end", log=log
    ):
        good = batch.filter(lambda row: row["_error"] is None and row["id"] is not None).map_batches(double)
        raftlog.write_topic(
            good, "typed-copy", schema=Order, key="_key", commit=("typed", raftlog.offsets_of(batch)), log=log
        )
    with pytest.raises(ConfigError, match=r"works only with raftlog\.stream"):
        raftlog.read_topic(topic, schema=Order, on_error="dead-letters", log=log)
    rest = raftlog.stream(topic, group="rest", schema=Order, on_error="dead-letters", until="end", log=log)
    assert [row["_offset"] for batch in rest for row in batch.sort("_offset").take_all()] == [0, 1, 3]
    with log.consumer("typed.dead") as consumer:
        (letter,) = consumer.records(until="end")
    about = dict(letter.headers)
    assert (letter.key, letter.value, about["dead.offset"], about["dead.group"]) == (
        b"2",
        VALUES[2],
        b"2",
        b"rest",
    )
    assert about["dead.error"].startswith(b"Unfit: id: ")
    copy = raftlog.read_topic("typed-copy", schema=Order, log=log).sort("id").take_all()
    assert [(row["id"], row["amount"]) for row in copy] == [(1, 3.0), (2, 0.0)]
