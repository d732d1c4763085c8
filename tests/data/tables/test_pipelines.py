"""No record is lost, duplicated or changed on its way from a topic into a table."""

from __future__ import annotations

import shutil
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
import pytest

from raftlog.errors import ConfigError, InvalidRecord
from tests.data.tables.local_kit import Feed, LocalDataset, kinds


@pytest.mark.slow
@kinds("iceberg", "delta")
def test_rows_without_any_value_are_rows(feed: Feed) -> None:
    feed.send('{"b": null}', None)
    feed.run({"on_error": "raise"}, create=pa.schema({"a": pa.int64()}))
    assert feed.lake.rows("a") == [(None,), (None,)]


@kinds("delta")
def test_events_with_and_without_payload(feed: Feed) -> None:
    feed.send(
        '{"payload": {"op": "c", "after": {"id": 1, "city": "Bonn"}}}',
        '{"op": "c", "after": {"id": 2, "zip": 5}}',
        '{"op": "c", "after": {"id": 3}}',
        '{"payload": {"op": "d", "before": {"id": 3}}}',
        None,
    )
    feed.run(key="id", changes="debezium")
    assert feed.lake.rows("id", "city", "zip") == [(1, "Bonn", None), (2, None, 5)]


@kinds("iceberg")
def test_field_ids_from_another_table_are_ignored(feed: Feed) -> None:
    fields = [pa.field(name, pa.int64(), metadata={"PARQUET:field_id": n}) for name, n in ("b1", "a2")]
    rows = LocalDataset.of(pa.table({"b": [20], "a": [10]}, pa.schema(fields)))
    feed.lake.write(rows, create=pa.schema({"a": pa.int64(), "b": pa.int64()}))
    assert feed.lake.rows("a", "b") == [(10, 20)]


@pytest.mark.quick_cases("names1-iceberg")
@kinds("iceberg")
@pytest.mark.parametrize("names", [[""], ["a b", "a_x20b"]])
def test_a_name_that_files_cannot_have_does_not_spoil_the_table(feed: Feed, names: list[str]) -> None:
    for _ in ("a new table", "one that exists"):
        with pytest.raises(ConfigError):
            feed.lake.write(LocalDataset.of(pa.table({name: [1] for name in names})), create=True)
        feed.lake.write(LocalDataset.of(pa.table({"n": [1]})), create=True)
    assert feed.lake.table().to_pydict() == {"n": [1, 1]}


@kinds("parquet")
def test_empty_objects_inside_others(feed: Feed) -> None:
    for value in ('{"id": 1, "s": [{"x": 1, "e": {}}]}', '{"id": 2, "s": [{"e": {"a": 2}, "f": {}}]}'):
        feed.send(value)
        feed.run()
    assert feed.lake.rows("id", "s") == [(1, [{"x": 1, "e": None}]), (2, [{"x": None, "e": {"a": 2}}])]


@kinds("delta")
def test_the_first_batches_may_have_no_rows_for_the_table(feed: Feed) -> None:
    def late(batch: LocalDataset) -> LocalDataset:
        return batch.map_batches(lambda rows: rows.filter(pc.field("id") > 1), "pyarrow").materialize()

    feed.send(*(f'{{"id": {number}}}' for number in range(3)))
    feed.run({"max_rows": 1}, late)
    assert feed.lake.rows("id") == [(2,)]


@kinds("delta")
def test_rows_of_nulls_wait_for_their_table(feed: Feed) -> None:
    for value in ('{"id": null}', '{"id": 1}'):
        feed.send(value)
        feed.run({"on_error": "raise"})
    assert feed.lake.rows("id") == [(1,), (None,)]


@pytest.mark.quick_cases('True-{"ids": [%s]}-parquet')
@kinds("parquet")
@pytest.mark.parametrize("value", ['{"id": %s}', '{"s": {"id": %s}}', '{"ids": [%s]}'])
@pytest.mark.parametrize("exists", [False, True])
def test_integers_lose_no_digits_when_passed_through_numpy(feed: Feed, value: str, exists: bool) -> None:
    if exists:
        feed.send(value % 1)
        feed.run()
    feed.send(value % (2**53 + 1), value % "null")
    with pytest.raises(InvalidRecord, match="lose digits"):
        feed.run(through=lambda batch: batch.map_batches(lambda same: same))


@pytest.mark.slow
@kinds("parquet")
def test_large_doubles_may_be_made_of_integers(feed: Feed) -> None:
    feed.send('{"n": 1}', '{"n": null}')
    doubles = pa.schema({"n": pa.float64()})
    feed.run(through=lambda batch: batch.map_batches(lambda rows: {"n": rows["n"] * 1e20}), create=doubles)
    assert feed.lake.rows("n") == [(1e20,), (None,)]


@kinds("parquet")
def test_reread_record_may_become_a_dead_letter(feed: Feed, letters: list[bytes]) -> None:
    feed.send('{"id": 1, "n": "many"}', '{"id": 2}')
    feed.run({"schema": pa.schema({"id": pa.int64()}), "on_error": "dead-letters"})
    shutil.rmtree(feed.lake.name)
    feed.send('{"id": 3, "n": "few"}')
    feed.run({"schema": pa.schema({"id": pa.int64(), "n": pa.int64()}), "on_error": "dead-letters"})
    assert feed.lake.rows("id") == [(2,)]
    assert sorted(letters) == [b'{"id": 1, "n": "many"}', b'{"id": 3, "n": "few"}']


@pytest.mark.slow
@kinds("delta")
def test_new_column_causes_no_duplicate_dead_letters(feed: Feed, letters: list[bytes]) -> None:
    feed.send('{"id": "a"}', '{"id": 1, "new": 1}')
    feed.run({"on_error": "dead-letters"}, key="id", create=pa.schema({"id": pa.int64()}))
    assert (feed.lake.rows("id", "new"), letters) == ([(1, 1)], [b'{"id": "a"}'])


@kinds("delta")
def test_the_key_of_the_record_has_one_column(feed: Feed) -> None:
    feed.send('{"n": 1}', key=b"a")
    feed.run({"record_columns": None, "columns": ["key"], "on_error": "raise"}, key="_key")
    assert feed.lake.table().to_pylist() == [{"_key": b"a", "n": 1}]


@kinds("delta")
def test_empty_key_in_a_partition_column_is_rejected(feed: Feed) -> None:
    feed.send('{"id": 1, "region": ""}')
    with pytest.raises(InvalidRecord, match="is empty in some rows"):
        feed.run(key=["id", "region"], partition_by="region")


@kinds("delta")
def test_partitioning_does_not_change_bytes(feed: Feed) -> None:
    def write(region: bytes, **options: Any) -> None:
        rows = LocalDataset.of(pa.table({"id": [1], "region": [region]}))
        feed.lake.write(rows, create=True, partition_by="region", **options)

    write(b"eu")
    with pytest.raises(InvalidRecord, match="not valid UTF-8"):
        write(b"\xff")
    with pytest.raises(ConfigError, match="partitioned by the binary column"):
        write(b"eu", key="id", delete=None)
    assert feed.lake.rows("id", "region") == [(1, b"eu")]


@pytest.mark.slow
@kinds("delta")
def test_mixed_type_field_stays_a_string_when_only_numbers_follow(feed: Feed) -> None:
    feed.send('{"id": "a", "x": "n/a"}', key=b"a")
    feed.run(key="id")
    feed.send('{"id": 1, "x": 123456789012}', key=b"1")
    feed.send('{"id": 2, "x": 0.5}', key=b"2")
    feed.send(None, key=b"a")
    feed.run(
        through=lambda batch: batch.map_batches(lambda same: same, "pyarrow"), key="id", accept="siblings"
    )
    assert feed.lake.rows("id", "x") == [("1", "123456789012"), ("2", "0.5")]
