"""A write raises an error before it commits rows that would make its table wrong, and the advice works."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest

import raftlog
from raftlog import WriteResult
from raftlog.errors import ConfigError, InvalidRecord
from tests.data.tables.lake_kit import Lake
from tests.data.tables.local_kit import Feed, LocalDataset, kinds

THROUGH = {
    "directly": None,
    "transformed": lambda batch: batch.map_batches(lambda rows: rows, "pyarrow"),
    "materialized": LocalDataset.materialize,
}


def send(feed: Feed, *values: Any, key: bytes | None = None) -> None:
    feed.send(*map(json.dumps, values), key=key)


def start_again(feed: Feed, folder: Path) -> None:
    """Let the feed write to a new table, with a new group."""
    feed.lake = Lake(feed.lake.kind, folder, "reloaded")
    feed.group += "-reloaded"


def advised_schema(error: pytest.ExceptionInfo[InvalidRecord]) -> pa.Schema:
    return eval(re.search(r"create=(pa\.schema\(.*?\}\))\. ", str(error.value))[1], {"pa": pa})


@kinds("parquet")
def test_an_unknown_problem_is_rejected(feed: Feed) -> None:
    for wrong in ("sibling", ["siblings", "all"], True, None):
        with pytest.raises(ConfigError, match="accept must be one or a list of 'siblings'"):
            feed.lake.write(LocalDataset.of(), accept=wrong)


# -- inferred columns ----------------------------------------------------------------------------------------


@pytest.mark.quick_cases("directly-parquet")
@kinds("iceberg", "delta", "parquet")
@pytest.mark.parametrize("through", THROUGH)
def test_a_table_gets_no_new_sibling_and_can_be_reloaded(feed: Feed, through: str, tmp_path: Path) -> None:
    send(feed, {"id": 1, "price": 10, "items": [{"n": 1, "name": "a"}], "scores": [1]})
    feed.run(through=THROUGH[through])
    send(feed, {"id": 2, "price": 10.5, "items": [{"n": 0.5, "name": "b"}], "scores": [2.5]})
    for _ in range(2):
        with pytest.raises(InvalidRecord, match=r"'items\.n', 'price', 'scores' do not fit") as error:
            feed.run(through=THROUGH[through])
    assert feed.lake.rows("id", "price") == [(1, 10)]
    assert not [name for name in feed.lake.table().column_names if "__" in name]

    start_again(feed, tmp_path)
    feed.run(through=THROUGH[through], create=advised_schema(error))
    assert feed.lake.rows("id", "price", "items", "scores") == [
        (1, 10.0, [{"n": 1.0, "name": "a"}], [1.0]),
        (2, 10.5, [{"n": 0.5, "name": "b"}], [2.5]),
    ]


@pytest.mark.quick_cases("directly-parquet")
@kinds("iceberg", "delta", "parquet")
@pytest.mark.parametrize("through", THROUGH)
def test_a_table_that_has_a_sibling_keeps_using_it(feed: Feed, through: str) -> None:
    send(feed, {"id": 1, "price": 10})
    feed.run(through=THROUGH[through])
    send(feed, {"id": 2, "price": 10.5})
    feed.run(through=THROUGH[through], accept="siblings")
    send(feed, {"id": 3, "price": 11.5})
    feed.run(through=THROUGH[through])
    assert feed.lake.rows("id", "price", "price__double") == [(1, 10, None), (2, None, 10.5), (3, None, 11.5)]

    send(feed, {"id": 4, "price": "free"})
    with pytest.raises(InvalidRecord, match="price__text"):
        feed.run(through=THROUGH[through])


@pytest.mark.quick_cases("transformed-parquet")
@kinds("delta", "parquet")
@pytest.mark.parametrize("through", ["directly", "transformed"])
def test_a_declared_column_takes_fractions_while_the_stream_keeps_running(feed: Feed, through: str) -> None:
    for price in (10, 10.5):
        feed.step({"price": price}, through=THROUGH[through], create=pa.schema({"price": pa.float64()}))
    assert feed.lake.rows("price") == [(10.0,), (10.5,)]


@kinds("parquet")
def test_values_that_fit_and_fields_that_are_named_like_siblings_are_written(feed: Feed) -> None:
    send(feed, {"id": 1, "price": 1.5, "status": 1})
    feed.run()
    send(feed, {"id": 2, "price": 2, "status": 2, "status__text": "paid"})
    feed.run()
    assert feed.lake.rows("id", "price", "status__text") == [(1, 1.5, None), (2, 2.0, "paid")]


@pytest.mark.quick_cases("directly-parquet")
@kinds("delta", "parquet")
@pytest.mark.parametrize("through", THROUGH)
def test_numbers_become_strings_only_in_a_declared_column(feed: Feed, through: str) -> None:
    send(feed, {"id": 1, "to": {"zip": "LS1"}})
    feed.run(through=THROUGH[through])
    send(feed, {"id": 2, "to": {"zip": 1067}})
    with pytest.raises(InvalidRecord, match=r"numbers in 'to\.zip' would become strings") as error:
        feed.run(through=THROUGH[through])
    assert feed.lake.rows("id") == [(1,)]

    feed.run(through=THROUGH[through], create=advised_schema(error))
    assert feed.lake.rows("id", "to") == [(1, {"zip": "LS1"}), (2, {"zip": "1067"})]


# -- upserts -------------------------------------------------------------------------------------------------


@pytest.mark.quick_cases("7-delta")
@kinds("iceberg", "delta")
@pytest.mark.parametrize("number", [7, "7"], ids=["7", "text"])
def test_a_record_key_must_match_the_key_column(feed: Feed, number: Any, tmp_path: Path) -> None:
    send(feed, {"id": number}, key=b"customer-7")
    with pytest.raises(InvalidRecord, match=r"in 1 rows, the record's key differs .* key='_key'"):
        feed.run(key="id")

    start_again(feed, tmp_path)
    feed.run(key="_key")
    assert feed.lake.rows("id") == [(number,)]
    send(feed, {"id": number}, key=b"customer-8")
    feed.send(None, key=b"customer-7")
    feed.run(key="_key")
    assert feed.lake.rows("_key") == [(b"customer-8",)]


@pytest.mark.slow
@kinds("delta")
def test_the_fields_of_a_record_key_must_match_too(feed: Feed) -> None:
    reading = {"key_schema": "json", "record_columns": ["key"]}
    send(feed, {"id": 1}, key=b'{"id": 1}')
    feed.run(reading, key="id")
    send(feed, {"id": 2}, key=b'{"id": 3}')
    with pytest.raises(InvalidRecord, match="the record's key differs"):
        feed.run(reading, key="id")
    feed.run(reading, key="id", accept="unmatched-keys")
    assert feed.lake.rows("id") == [(1,), (2,)]
    assert not [each for each in raftlog.health(feed.log).problems if f"group {feed.name} " in each.what]


@pytest.mark.quick_cases("directly-delta")
@kinds("delta")
@pytest.mark.parametrize("way", ["directly", "without deletes", "without the keys"])
def test_records_in_several_partitions_need_keys(feed: Feed, way: str) -> None:
    options: dict[str, Any] = {"key": "id"} if way == "directly" else {"key": "id", "delete": None}
    if way == "without the keys":
        options["through"] = lambda batch: batch.map_batches(lambda rows: rows.select(["id"]), "pyarrow")
    feed.name += "-wide"
    feed.log.create_topic(feed.name, partitions=2)

    send(feed, {"id": 1}, key=b"1")
    feed.run(**options)
    send(feed, {"id": 2}, {"id": 3})
    with pytest.raises(InvalidRecord, match="2 records have no key"):
        feed.run(**options)
    assert feed.lake.rows("id") == [(1,)]
    assert "_key" not in feed.lake.table().column_names
    feed.run(**options, accept=["missing-keys"])
    assert feed.lake.rows("id") == [(1,), (2,), (3,)]


@kinds("delta")
def test_records_in_one_partition_need_no_keys(feed: Feed) -> None:
    assert feed.step({"id": 1, "n": 1}, {"id": 1, "n": 2}, key="id") == WriteResult()
    assert feed.lake.rows("id", "n") == [(1, 2)]


@kinds("delta")
def test_a_doubtful_null_of_debezium_erases_nothing_until_it_is_accepted(feed: Feed) -> None:
    options = {"key": "id", "changes": "debezium"}
    row = {"id": 1, "title": "draft", "vector": [0.5]}
    send(feed, {"op": "c", "after": row})
    feed.run(**options)
    send(feed, {"op": "u", "before": None, "after": row | {"title": "final", "vector": None}})
    with pytest.raises(InvalidRecord, match=r"null in 'vector'.*REPLICA IDENTITY FULL"):
        feed.run(**options)
    assert feed.lake.rows("title", "vector") == [("draft", [0.5])]

    send(feed, {"op": "r", "after": row | {"title": "final"}})
    feed.run(**options, accept="debezium-nulls")
    assert feed.lake.rows("title", "vector") == [("final", [0.5])]

    # With REPLICA IDENTITY FULL, an update has the old row, and its nulls are real.
    send(feed, {"op": "u", "before": row, "after": row | {"vector": None}})
    feed.run(**options)
    assert feed.lake.rows("id", "vector") == [(1, None)]


# -- new tables ----------------------------------------------------------------------------------------------


def load(feed: Feed, lakes: list[Lake], *, start: Any = "earliest", **options: Any) -> None:
    reading = {"schema": "json", "record_columns": [], "start": start, "until": "end", "log": feed.log}
    for batch in raftlog.stream(feed.name, group=feed.group, **reading):
        for lake in lakes:
            lake.write(batch, commit=(feed.group, raftlog.offsets_of(batch)), log=feed.log, **options)


@kinds("parquet")
def test_an_added_table_does_not_start_without_the_earlier_records(feed: Feed, tmp_path: Path) -> None:
    first, added, daily = feed.lake, Lake("parquet", tmp_path, "added"), Lake("parquet", tmp_path, "daily")
    send(feed, {"id": 1}, {"id": 2})
    load(feed, [first])
    send(feed, {"id": 3})
    for _ in range(2):
        with pytest.raises(ConfigError, match=r"would lack up to \d earlier records"):
            load(feed, [first, added])

    send(feed, {"id": 4})
    load(feed, [first, daily], accept="late-start")
    feed.group += "-added"
    load(feed, [added])
    assert first.rows("id") == added.rows("id") == [(1,), (2,), (3,), (4,)]
    assert daily.rows("id") == [(4,)]


@kinds("parquet")
def test_tables_may_start_where_the_program_says(feed: Feed, tmp_path: Path) -> None:
    lakes = [feed.lake, Lake("parquet", tmp_path, "second")]
    send(feed, {"id": 1}, {"id": 2})
    load(feed, lakes, start=1)
    assert [lake.rows("id") for lake in lakes] == [[(2,)], [(2,)]]


# -- values without fields -----------------------------------------------------------------------------------


@pytest.mark.quick_cases("parquet")
@kinds("iceberg", "delta", "parquet")
def test_a_struct_without_fields_is_not_omitted(feed: Feed) -> None:
    def as_flag(rows: pa.Table) -> pa.Table:
        return pa.table({"id": rows["id"], "locked": rows["locked"].is_valid()})

    rows = pa.table({"id": [1, 2], "locked": pa.array([{}, None], pa.struct([]))})
    options = {} if feed.lake.kind == "parquet" else {"create": True}
    with pytest.raises(InvalidRecord, match="cannot store 'locked'"):
        feed.lake.write(LocalDataset.of(rows), **options)
    feed.lake.write(LocalDataset.of(as_flag(rows)), **options)
    assert feed.lake.rows("id", "locked") == [(1, True), (2, False)]
