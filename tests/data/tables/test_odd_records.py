"""Tests writing irregular JSON to tables without a schema.

A row is still written if a field has an unusable name, or with ``accept="siblings"`` an unexpected type. A
record that cannot be written at all goes to the dead-letter topic, if there is one.
"""

from __future__ import annotations

import json
import re
from random import Random
from typing import Any
from uuid import UUID

import pyarrow as pa
import pytest
from deltalake import DeltaTable

from raftlog.data.tables import iceberg_names
from raftlog.errors import InvalidRecord
from raftlog.schemas.siblings import alias_of, base_of
from tests.data.tables.local_kit import Feed, LocalDataset, kinds
from tests.random_inputs import inputs

DEAD_LETTERS = {"on_error": "dead-letters"}


def transformed(batch: LocalDataset) -> LocalDataset:
    return batch.map_batches(lambda same: same, "pyarrow")


def without_nulls(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: without_nulls(each) for name, each in value.items() if each is not None}
    return [without_nulls(each) for each in value] if isinstance(value, list) else value


def stored(feed: Feed) -> list[Any]:
    return without_nulls(feed.lake.table().sort_by("id").to_pylist(maps_as_pydicts="strict"))


@pytest.mark.quick_cases("transformed-parquet")
@kinds("iceberg", "delta", "parquet")
@pytest.mark.parametrize("through", [None, transformed])
def test_values_of_another_type_go_to_sibling_columns(feed: Feed, through: Any) -> None:
    feed.step({"id": 1, "price": 10, "to": {"zip": 53111}}, through=through)
    later = [{"id": 2, "price": 10.5, "to": {"zip": "LS1"}}, {"id": 3, "price": 11, "to": {"zip": 7}}]
    feed.step(*later, through=through, accept="siblings")
    assert feed.lake.table().schema.field("price").type == pa.int64()
    assert stored(feed) == [
        {"id": 1, "price": 10, "to": {"zip": 53111}},
        {"id": 2, "price__double": 10.5, "to": {"zip__text": "LS1"}},
        later[1],
    ]


@pytest.mark.slow
@kinds("iceberg")
def test_transformed_rows_keep_nan_and_widen_columns(feed: Feed) -> None:
    table = pa.schema({"id": pa.int64(), "n": pa.int32(), "x": pa.int64()})
    feed.step(
        {"id": 1, "n": 2**40, "x": 1},
        {"id": 2, "n": "-", "x": "NaN"},
        create=table,
        through=transformed,
        accept="siblings",
    )
    assert repr(stored(feed)) == repr(
        [{"id": 1, "n": 2**40, "x": 1}, {"id": 2, "n__text": "-", "x__double": float("nan")}]
    )


@pytest.mark.slow
@kinds("delta")
@pytest.mark.parametrize("through", [None, transformed])
def test_csv_cells_fill_numeric_columns_and_add_none(feed: Feed, through: Any) -> None:
    table = pa.schema({"id": pa.int64(), "price": pa.float64(), "_error": pa.string(), "_value": pa.binary()})
    feed.step({"id": "1", "price": "12.5"}, {"id": "2", "price": ""}, create=table, through=through)
    assert feed.lake.table().column_names == table.names
    assert feed.lake.rows("id", "price") == [(1, 12.5), (2, None)]


@pytest.mark.slow
@kinds("delta")
def test_record_that_fits_the_table_is_not_a_dead_letter(feed: Feed, letters: list[bytes]) -> None:
    table = pa.schema({"id": pa.int64(), "zip": pa.string()})
    feed.step({"id": 1, "zip": 53111}, reading=DEAD_LETTERS, create=table)
    feed.step({"id": 2, "zip": "LS1"}, "{", create=table)
    assert (stored(feed), letters) == ([{"id": 1, "zip": "53111"}, {"id": 2, "zip": "LS1"}], [b"{"])


@pytest.mark.slow
@kinds("iceberg")
@pytest.mark.parametrize("key", [None, "id"])
def test_record_without_a_required_value_is_a_dead_letter(feed: Feed, letters: list[bytes], key: Any) -> None:
    table = pa.schema([pa.field("id", pa.int64(), nullable=key is not None)])
    feed.step({"n": 1}, reading=DEAD_LETTERS, create=table, key=key)
    feed.step({"id": "a"}, {"id": 1}, key=key, accept="siblings")
    assert (stored(feed), letters) == ([{"id": 1}], [b'{"n": 1}', b'{"id": "a"}'])


@pytest.mark.slow
@kinds("delta")
def test_record_without_a_key_stops_a_pipeline_without_dead_letters(feed: Feed) -> None:
    feed.step({"id": 1}, key="id")
    with pytest.raises(InvalidRecord, match="key column 'id' must not be null"):
        feed.step({"id": "a"}, key="id")


@pytest.mark.slow
@kinds("iceberg")
def test_empty_values_do_not_determine_a_type(feed: Feed) -> None:
    feed.step({"id": 1, "a": [], "b": {}, "c": {"n": 1}})
    feed.step({"id": 2, "a": {"n": 1}, "b": "text", "c": []})
    assert stored(feed) == [{"id": 1, "c": {"n": 1}}, {"id": 2, "a": {"n": 1}, "b": "text"}]


@pytest.mark.slow
@kinds("delta")
@pytest.mark.parametrize("through", [None, transformed])
def test_struct_keeps_its_names_beyond_the_limit_for_maps(feed: Feed, through: Any) -> None:
    values = [
        {"id": 1, "owns": {"home": {"city": "Bonn"}, "car": {"colour": "red"}}},
        {"id": 2, "owns": {f"thing{number}": "yes" for number in range(205)}},
    ]
    for each in values:
        feed.step(each, through=through)
    assert stored(feed) == values
    assert feed.lake.table().schema.field("owns").type.field("home").type.names == ["city"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("feed", "first", "name"),
    [
        ("delta", {"Accept": 1}, "accept"),
        ("iceberg", {"http": {"method": 1}}, "http.method"),
        ("iceberg", {"http": {"method": 1}}, "HTTP.method"),
        ("iceberg", {"userId": 1}, "userID"),
        ("iceberg", {"a b": 1}, "a_x20b"),
        ("iceberg", {"a": 1}, ""),
    ],
    indirect=["feed"],
)
def test_name_that_the_table_cannot_have_gets_an_alias(feed: Feed, first: Any, name: str) -> None:
    feed.step({"id": 1, **first, "in": [first]})
    feed.step({"id": 2, name: 2, "in": [{name: 2}]})
    feed.step({"id": 3, name: 3.0})
    alias = alias_of(name)
    assert stored(feed)[1:] == [{"id": 2, alias: 2, "in": [{alias: 2}]}, {"id": 3, alias: 3}]


@pytest.mark.slow
@kinds("iceberg")
@pytest.mark.parametrize("key", [None, "id"])
def test_existing_names_that_differ_in_case_are_written_until_one_is_renamed(
    feed: Feed, key: Any, caplog: pytest.LogCaptureFixture
) -> None:
    """Release 1.1 could create a table with both a ``userId`` and a ``userID`` column."""
    iceberg_names._warn_once.cache_clear()
    both = {"userId": pa.int64(), "userID": pa.int64()}
    table = pa.schema({"id": pa.int64(), **both, "in": pa.struct(both)})
    values = {"userId": 1, "userID": 2}
    feed.step({"id": 1, **values, "in": values}, create=table, key=key)
    assert stored(feed) == [{"id": 1, **values, "in": values}]
    renames = re.findall(r"rename_column\('(.+?)', '(.+?)'\)", caplog.text)
    assert len(renames) == 2
    for rename in renames:
        feed.lake.catalog.load_table(feed.lake.name).update_schema().rename_column(*rename).commit()
    feed.step({"id": 2, **values, "in": values}, key=key)
    renamed = {"userId": 1, alias_of("userID"): 2}
    assert stored(feed) == [{"id": each, **renamed, "in": renamed} for each in (1, 2)]


@kinds("delta")
def test_names_that_clash_with_the_columns_of_the_record_stop_nothing(
    feed: Feed, letters: list[bytes]
) -> None:
    reading = {"record_columns": None, "columns": ["offset"], **DEAD_LETTERS}
    feed.step({"id": 1, "_error": "a", "value__error": "b", "Offset": 7}, {"\ud83d": 1}, reading=reading)
    (row,) = stored(feed)
    assert (sorted(row.values(), key=str), letters) == ([0, 1, 7, "a", "b"], [b'{"\\ud83d": 1}'])


def test_aliases_never_change() -> None:
    assert alias_of("http.method") == "http_method__0f343938"


@pytest.mark.slow
@kinds("iceberg", "delta")
@pytest.mark.parametrize("nest", ['{"a":%s}', "[%s]"])
def test_deep_value_keeps_its_row(feed: Feed, nest: str) -> None:
    value = "1"
    for _ in range(60):
        value = nest % value
    feed.step(f'{{"id": 1, "deep": {value}}}', key="id")
    (found,) = feed.lake.table()["deep"].to_pylist()
    depth = 0
    while not isinstance(found, str):
        found, depth = found["a" if isinstance(found, dict) else 0], depth + 1
    assert depth + found.count(nest[0]) == 60


@pytest.mark.slow
@kinds("delta")
@pytest.mark.parametrize("through", [None, transformed])
def test_new_field_in_a_map_does_not_block_upserts(feed: Feed, through: Any) -> None:
    feed.step({"id": 1, "stock": {f"w{number}": {"state": "full"} for number in range(210)}}, key="id")
    feed.step(
        {"id": 1, "stock": {"w1": {"state": "empty", "since": "May"}}},
        key="id",
        through=through,
        accept="siblings",
    )
    (row,) = stored(feed)
    assert json.loads(row["stock__text"]) == {"w1": {"state": "empty", "since": "May"}}


@pytest.mark.slow
@kinds("iceberg")
@pytest.mark.parametrize("schema", ["json", pa.schema({"id": pa.string(), "n": pa.int64()})])
def test_strings_fit_a_uuid_column(feed: Feed, schema: Any) -> None:
    identity, table = UUID(int=7), pa.schema({"id": pa.uuid(), "n": pa.int64()})
    feed.step({"id": str(identity), "n": 1}, reading={"schema": schema}, create=table)
    feed.step({"id": str(identity), "n": 2}, key="id")
    assert feed.lake.table().select(["id", "n"]).to_pylist() == [{"id": identity, "n": 2}]


@kinds("delta")
def test_record_with_an_odd_delete_flag_is_a_dead_letter(feed: Feed, letters: list[bytes]) -> None:
    feed.step(
        {"id": 1, "n": 1, "gone": False}, {"id": 2, "gone": 0}, reading=DEAD_LETTERS, key="id", delete="gone"
    )
    feed.step({"id": 1, "gone": "true"}, key="id", delete="gone")
    assert stored(feed) == [{"id": 1, "n": 1}]
    assert {*letters} == {b'{"id": 2, "gone": 0}', b'{"id": 1, "gone": "true"}'}


@pytest.mark.slow
@kinds("delta")
def test_odd_key_next_to_a_tombstone_is_a_dead_letter(feed: Feed, letters: list[bytes]) -> None:
    feed.step({"id": 1}, {"id": 2}, reading=DEAD_LETTERS, key="id")
    feed.send('{"id": "abc"}', key=b"abc")
    feed.send(None, key=b"1")
    feed.step(key="id")
    assert (stored(feed), letters) == ([{"id": 2}], [b'{"id": "abc"}'])


@pytest.mark.slow
@kinds("iceberg")
def test_field_with_the_name_of_a_partition_field_gets_an_alias(feed: Feed) -> None:
    for number in (1, 2):
        feed.step({"id": number, "id_bucket_4": "a"}, partition_by="bucket(4, id)")
    assert stored(feed) == [{"id": number, alias_of("id_bucket_4"): "a"} for number in (1, 2)]


@pytest.mark.slow
@kinds("delta")
def test_string_column_takes_the_siblings_of_a_transformed_batch(feed: Feed) -> None:
    table = pa.schema({"id": pa.int64(), "zip": pa.string()})
    for values in ({"id": 1, "zip": 53111}, {"id": 2, "zip": "LS1"}):
        feed.step(values, create=table, through=transformed)
    assert stored(feed) == [{"id": 1, "zip": "53111"}, {"id": 2, "zip": "LS1"}]


@pytest.mark.quick_cases("delta")
@kinds("iceberg", "delta")
def test_required_nested_field_stays_required(feed: Feed) -> None:
    table = pa.schema({"id": pa.int64(), "a": pa.struct([pa.field("x", pa.int64(), nullable=False)])})
    if feed.lake.kind == "delta":
        DeltaTable.create(feed.lake.name, table)
    else:
        feed.lake.catalog.create_namespace("shop")
        feed.lake.catalog.create_table(feed.lake.name, table)
    feed.step(
        {"id": 1, "a": {"x": 1, "y": 1}},
        {"id": 2, "a": {"y": 1}},
        {"id": 3, "a": {"x": 1.5}},
        accept="siblings",
    )
    feed.step({"id": 4}, {"id": 5, "a": {"x": 5}})
    assert [row.get("a", row.get("a__text")) for row in stored(feed)] == [
        {"x": 1, "y": 1},
        '{"y":1}',
        '{"x":1.5}',
        None,
        {"x": 5},
    ]
    assert not feed.lake.table().schema.field("a").type.field("x").nullable


NAMES = ["a", "A", "a.a", "a b", "", "element", "value", "_Error"]


def random_value(random: Random, marks: list[str], depth: int) -> Any:
    """Return a JSON value. Each of its strings and numbers is unique, and is also appended to ``marks``."""
    kind = random.randrange(7 if depth else 4)
    if kind < 3:
        number = 100_000 + len(marks)
        marks.append(str(number))
        return [number, number + 0.5, f"x{number}"][kind]
    if kind == 3:
        return random.choice([None, True, [], {}, "NaN", "", 2**70])
    if kind == 4:
        return [random_value(random, marks, depth - 1) for _ in range(2)]
    return {name: random_value(random, marks, depth - 1) for name in random.sample(NAMES, 2)}


@pytest.mark.slow
@kinds("iceberg", "delta", "parquet")
@pytest.mark.parametrize("seed", range(min(inputs(9), 90)))
def test_random_records_lose_no_value(feed: Feed, letters: list[bytes], seed: int) -> None:
    random, marks = Random(seed), []
    through = None if seed % 3 else transformed
    options = {"key": "id", "delete": None} if seed % 2 and feed.lake.kind != "parquet" else {}
    options["accept"] = "siblings"
    for batch in range(6):
        values = [
            {"id": 2 * batch + row}
            | {name: random_value(random, marks, 3) for name in random.sample(NAMES, 3)}
            for row in range(2)
        ]
        if seed % 4 < 2:
            feed.step(*values, reading=DEAD_LETTERS, through=through, **options)
        else:
            feed.send(*map(json.dumps, values))
            feed.run(DEAD_LETTERS, through, **options)
    rows = stored(feed)
    assert ([row["id"] for row in rows], letters) == ([*range(12)], [])
    assert [mark for mark in marks if repr(rows).count(mark) != 1] == []
    assert not any(base_of(base_of(name) or "") for name in feed.lake.table().column_names)
