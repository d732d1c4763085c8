"""Tests what a table gets from a read with default settings."""

from __future__ import annotations

import pytest
from pydantic import BaseModel

from raftlog.data.naming import PLAIN_COLUMNS
from raftlog.errors import ConfigError, DeserializationError
from tests.data.tables.local_kit import kinds

DEFAULT = {"record_columns": None}


class Customer(BaseModel):
    city: str
    points: int


@kinds("delta")
def test_a_record_that_does_not_fit_does_not_replace_a_good_row(feed) -> None:
    feed.send('{"city":"London","points":7}', key=b"ada")
    feed.run({"schema": Customer}, key="_key")
    feed.send('{"city":"Turin","points":"n/a"}', key=b"ada")
    with pytest.raises(DeserializationError, match="offset 1 does not match the schema"):
        feed.run({"schema": Customer}, key="_key")
    assert feed.lake.rows("city", "points") == [("London", 7)]


@kinds("parquet")
def test_a_transformation_does_not_get_numbers_as_strings(feed) -> None:
    feed.send('{"id":1}')
    feed.run()
    feed.send('{"id":2,"price":7}', '{"id":3,"price":"n/a"}')
    with pytest.raises(DeserializationError, match="cannot infer a column for field 'price'"):
        feed.run(through=lambda batch: batch.map_batches(lambda rows: rows))
    assert feed.lake.rows("id") == [(1,)]


@kinds("parquet")
@pytest.mark.parametrize("prefix", ["", "_"])
@pytest.mark.parametrize("through", [None, lambda batch: batch.map_batches(lambda rows: rows, "pyarrow")])
def test_a_table_with_all_attributes_of_its_records_keeps_getting_them(feed, prefix, through) -> None:
    feed.send('{"id":1}', key=b"a")
    feed.run(DEFAULT | {"record_columns" if prefix else "columns": PLAIN_COLUMNS})
    names = feed.lake.table().column_names

    feed.send('{"id":2}', key=b"b")
    feed.run(DEFAULT, through)
    assert feed.lake.rows("id", f"{prefix}key", f"{prefix}offset") == [(1, b"a", 0), (2, b"b", 1)]
    assert feed.lake.table().column_names == names


@kinds("parquet")
def test_a_materialized_read_does_not_leave_those_attributes_null(feed) -> None:
    feed.send('{"id":1}', key=b"a")
    feed.run(DEFAULT | {"columns": PLAIN_COLUMNS})
    feed.send('{"id":2}', key=b"b")
    with pytest.raises(ConfigError, match=r"pass record_columns=\['key', 'topic'"):
        feed.run(DEFAULT, lambda batch: batch.materialize())
    feed.run({"record_columns": PLAIN_COLUMNS}, lambda batch: batch.materialize())
    assert feed.lake.rows("id", "key") == [(1, b"a"), (2, b"b")]
