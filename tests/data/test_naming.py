"""The names of record columns and value fields never collide in a Dataset, a topic or a table."""

from __future__ import annotations

import json
import logging
from datetime import UTC, datetime

import pyarrow as pa
import pytest
from confluent_kafka.schema_registry import Schema
from ray.data.block import BlockAccessor

import raftlog
from raftlog.data.encoding import encode
from raftlog.data.naming import Naming
from raftlog.data.origin import Origin, prepare_for_table
from raftlog.data.source import TopicDatasource
from raftlog.data.table_rows import Layout
from raftlog.data.typed import TypedValues, plain_column
from raftlog.data.value_types import make_schema_resolver
from raftlog.errors import ConfigError
from raftlog.record.codec import decode_batch
from raftlog.schemas import Registry
from raftlog.schemas.inferring import NO_TABLE, schema_for
from raftlog.schemas.shapes import Objects
from tests.data.data_kit import spans_of

USUAL = ["key", "topic", "partition", "offset", "timestamp", "headers"]
MARKED = [f"_{name}" for name in USUAL]
RECORDS = [
    (b'{"id":1}', b'{"timestamp":"noon","value":20.5}'),
    (b'{"id":2}', None),
    (b"3", b'{"timestamp":"night","value":1}'),
    (None, b"{"),
]


@pytest.fixture(scope="module")
def topic(log):
    log.create_topic("readings", partitions=1)
    with log.producer() as producer:
        for key, value in RECORDS:
            producer.send("readings", value, key=key)
    return "readings"


def read(log, topic, schema="json", columns=None, **options):
    spans = spans_of(log, topic)
    typed = make_schema_resolver(schema, [topic], columns, "column", **options).of(
        log, spans, "read_committed"
    )
    (task,) = TopicDatasource(log.bootstrap, spans, [], "read_committed", typed).get_read_tasks(1)
    return pa.concat_tables(task()), Origin(typed.arrow_schema, typed.naming)


def test_fields_have_their_own_names(log, topic, caplog) -> None:
    rows, _ = read(log, topic, record_columns=["_timestamp", "tombstone"])
    assert rows.column_names == ["_timestamp", "_tombstone", "timestamp", "value", "_error", "_value"]
    assert rows["value"].to_pylist() == [20.5, None, 1.0, None]
    assert rows["_tombstone"].to_pylist() == [False, True, False, False]
    (said,) = [each.getMessage() for each in caplog.records if each.name == "raftlog.data"]
    assert said.startswith("readings[0] offset 3 does not match the schema: not JSON")


def test_unprefixed_record_columns_are_kept_with_a_warning(log, topic, caplog) -> None:
    assert read(log, topic, columns=USUAL)[0].column_names == [
        *USUAL,
        "value_timestamp",
        "value_value",
        "_error",
        "_value",
    ]
    assert caplog.text.count("pass record_columns=[…]") == 2


@pytest.mark.parametrize("key_schema", ["json", pa.schema({"id": pa.int64()})])
def test_typed_keys_and_tombstones_are_written_as_they_were(log, topic, key_schema) -> None:
    rows, origin = read(
        log, topic, record_columns=["key", "offset", "tombstone", "value"], key_schema=key_schema
    )
    assert rows["_key"].to_pylist() == [{"id": 1}, {"id": 2}, None, None]
    assert rows["_error"][2].as_py() == "key: the value is a number, not an object"
    assert rows["timestamp"].to_pylist() == ["noon", None, None, None]
    layout = Layout("t", 1, 8 << 20, None, "_key", None, keys="json", origin=origin)
    written = [each for *_, batch in encode(rows, layout) for each in decode_batch(batch, "t", 0)]
    assert {(each.key, each.value) for each in written} == {*RECORDS}


@pytest.mark.parametrize(
    ("schema", "columns", "options"),
    [
        (None, None, {"record_columns": []}),
        ("json", ["key"], {"record_columns": []}),
        ("json", None, {"record_columns": "key"}),
        ("json", None, {"record_columns": ["time"]}),
        ("json", None, {"record_columns": [], "key_schema": "json"}),
    ],
)
def test_conflicting_arguments_are_rejected(schema, columns, options) -> None:
    with pytest.raises(ConfigError, match=r"record_columns(=| must be)|key_schema="):
        make_schema_resolver(schema, ["t"], columns, "column", **options)


@pytest.mark.parametrize(
    ("plain", "marked", "fields", "table", "names"),
    [
        (USUAL, [], ["id"], [], [*USUAL, "id"]),
        (USUAL, [], ["timestamp", "value"], ["timestamp", "value"], [*MARKED, "timestamp", "value"]),
        # This batch lacks the field "timestamp", which the table has.
        (USUAL, [], ["id"], [*MARKED, "timestamp"], [*MARKED, "id"]),
        (USUAL, [], ["timestamp"], [*USUAL, "value_timestamp"], [*USUAL, "value_timestamp"]),
        # The table's "timestamp" column already holds the records' timestamps.
        (USUAL, [], ["timestamp"], USUAL, [*USUAL, "value_timestamp"]),
        (["offset", "key"], [], ["value"], ["offset"], ["offset", "_key", "value"]),
        ([], [], ["timestamp"], [], ["timestamp"]),
        (None, USUAL, ["timestamp"], [*USUAL, "value_timestamp"], [*USUAL, "value_timestamp"]),
        (None, ["timestamp"], ["timestamp"], USUAL, ["timestamp", "value_timestamp"]),
        (None, ["timestamp"], ["id"], ["timestamp"], ["_timestamp", "id"]),
        (None, [], ["key", "value_key"], ["key", "value_key"], ["key", "value_key"]),
        (None, ["key"], ["_key"], [], ["_key", "value__key"]),
    ],
)
def test_names_in_tables(plain, marked, fields, table, names) -> None:
    naming = Naming.of(fields, plain, marked)
    columns = [*naming.record, *naming.fields]
    assert naming.in_table(columns, table) == names
    assert naming.in_table(columns, [*table, *names]) == names, (
        "the names should not change once the table has these columns"
    )


def test_types_lost_in_numpy_are_restored() -> None:
    pairs = [[{"key": "a", "value": b"1"}], []]
    at = pa.array([datetime(2026, 1, 1, tzinfo=UTC), None], pa.timestamp("us", "UTC"))
    rows = pa.table(
        {"price": [1.5, None], "count": [None, 2], "at": at, "headers": pairs, "sizes": [[1.5, None], []]}
    )
    made = BlockAccessor.batch_to_arrow_block(BlockAccessor.for_block(rows).to_batch_format("numpy"))
    made = pa.table({name: plain_column(made, name) for name in made.column_names})
    restored = Origin(rows.schema, through_numpy=True).restore(made)
    assert restored.to_pylist() == rows.to_pylist()
    assert restored.schema.types[:3] == rows.schema.types[:3]


def test_a_stream_asks_the_registry_for_each_batch(log, topic) -> None:
    registry = Registry("mock://growing")
    names = []

    def add(name):
        names.append({"name": name, "type": "long"})
        schema = Schema(json.dumps({"type": "record", "name": "R", "fields": names}), "AVRO")
        registry._connection()._client.register_schema("t-value", schema)

    add("id")
    typing = make_schema_resolver(registry, ["t"], None, "raise", [], is_stream=True)
    add("city")
    assert typing.of(log, [], "read_committed").arrow_schema.names == ["id", "city"]


def test_stream_continues_after_a_batch_without_json(log, topic) -> None:
    spans = [each.between(3, 4) for each in spans_of(log, topic)]
    typed = make_schema_resolver("json", [topic], None, "column", [], is_stream=True).of(
        log, spans, "read_committed"
    )
    (task,) = TopicDatasource(log.bootstrap, spans, [], "read_committed", typed).get_read_tasks(1)
    assert [row["_value"] for table in task() for row in table.to_pylist()] == [b"{"]


@pytest.mark.ray
@pytest.mark.usefixtures("ray_data")
def test_reading_for_a_table_on_ray(log, topic, monkeypatch, caplog) -> None:
    caplog.set_level(logging.ERROR)
    table = pa.schema({"timestamp": pa.string(), "value": pa.int64()})
    with monkeypatch.context() as patched:
        # This makes Ray tasks scan the records for their schema.
        patched.setattr("raftlog.data.surveying.TASK_BYTES", 1)
        batch = next(raftlog.stream(topic, group="g", schema="json", on_error="dead-letters", log=log))
    origin = prepare_for_table(batch, table, NO_TABLE, record_columns=["tombstone"])
    assert (origin.is_direct, origin.added) == (True, ("_tombstone",))
    rows = origin.for_table(pa.Table.from_pylist(batch.take_all()), table)
    assert rows.select(["_offset", "_tombstone", "value", "value__double"]).to_pydict() == {
        "_offset": [0, 1, 2],
        "_tombstone": [False, True, False],
        "value": [None, None, 1],
        "value__double": [20.5, None, None],
    }
    with log.consumer("readings.dead") as consumer:
        assert [each.value for each in consumer.records(until="end")] == [RECORDS[3][1]]

    log.create_topic("copy")
    readings = raftlog.read_topic(
        topic,
        schema="json",
        record_columns=["key", "tombstone", "headers"],
        key_schema="json",
        on_error="column",
        log=log,
    )
    same = readings.map_batches(lambda columns: columns)
    origin = prepare_for_table(same, table, NO_TABLE)
    assert (origin.is_direct, origin.through_numpy) == (False, True)
    raftlog.write_topic(same, "copy", schema="json", key="_key", key_schema="json", log=log)
    with log.consumer("copy") as consumer:
        assert {(each.key, each.value) for each in consumer.records(until="end")} == {*RECORDS}


def test_table_only_resolves_ambiguous_types_before_a_transformation() -> None:
    seen = {"value": Objects()}
    seen["value"].learn([b'{"count":1,"euros":1.5,"day":"1 May"}', b'{"count":"n/a"}'])
    typed = TypedValues(schema_for(seen["value"]), None, "raise", seen=seen)
    table = pa.schema({"count": pa.int64(), "euros": pa.int64(), "day": pa.date32()})
    direct, transformed = (
        typed.for_table(table, NO_TABLE, each, None).arrow_schema for each in (True, False)
    )
    assert [direct.field(name) for name in table.names] == list(table)
    assert [transformed.field(name).type for name in table.names] == [pa.int64(), pa.float64(), pa.string()]
    assert set(transformed.names) - set(table.names) == {"count__text"}
