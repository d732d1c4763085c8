"""A single value that a table cannot take becomes a dead letter, and values without fields are reported."""

from __future__ import annotations

import json
from typing import Any

import pyarrow as pa
import pytest

from raftlog.errors import ConfigError, InvalidRecord
from tests.data.tables.local_kit import Feed, LocalDataset, kinds

TIMES = pa.schema({"id": pa.int64(), "at": pa.timestamp("us", "UTC"), "sent": pa.timestamp("us", "UTC")})
NOW = "2027-01-01T00:00:00Z"
FOREVER = "9999-12-31T23:59:59-05:00"


def send(feed: Feed, name: str, *cells: Any) -> None:
    feed.send(*(json.dumps({"id": number, "sent": NOW, name: cell}) for number, cell in enumerate(cells)))


def with_dead_letters(schema: pa.Schema) -> dict[str, Any]:
    return {"schema": schema, "on_error": "dead-letters"}


@kinds("iceberg")
def test_a_far_time_is_stored_and_only_its_column_loses_its_bounds(feed: Feed) -> None:
    send(feed, "at", NOW, FOREVER)
    feed.run({"schema": TIMES})
    table = feed.lake.catalog.load_table(feed.lake.name)
    (task,) = table.scan(row_filter="at > '9999-12-31T00:00:00+00:00'").plan_files()
    assert {table.schema().find_column_name(field) for field in task.file.upper_bounds} >= {"id", "sent"}
    assert table.schema().find_field("at").field_id not in task.file.upper_bounds
    assert feed.lake.table()["at"][1].value == (253_402_300_799 + 5 * 3600) * 10**6


@pytest.mark.parametrize(
    ("feed", "partition_by"),
    [("iceberg", "day(at)"), pytest.param("delta", "at", marks=pytest.mark.slow)],
    indirect=["feed"],
)
def test_a_far_time_cannot_name_a_partition(feed: Feed, letters: list[bytes], partition_by: str) -> None:
    send(feed, "at", NOW, FOREVER, NOW)
    with pytest.raises(InvalidRecord, match="partitioned by 'at', which must be within the years 1 to 9999"):
        feed.run({"schema": TIMES}, partition_by=partition_by)
    feed.run(with_dead_letters(TIMES), partition_by=partition_by)
    assert (feed.lake.rows("id"), [json.loads(letter)["id"] for letter in letters]) == ([(0,), (2,)], [1])


@pytest.mark.slow
@kinds("iceberg")
def test_nan_cannot_name_an_iceberg_partition(feed: Feed, letters: list[bytes]) -> None:
    send(feed, "size", 1.5, "NaN")
    feed.run(with_dead_letters(pa.schema({"id": pa.int64(), "size": pa.float64()})), partition_by="size")
    assert (feed.lake.rows("id"), len(letters)) == ([(0,)], 1)


@pytest.mark.slow
@kinds("iceberg", "delta")
@pytest.mark.parametrize("options", [{}, {"key": "id", "delete": None}], ids=["append", "upsert"])
def test_a_value_that_its_column_cannot_hold_is_a_dead_letter(
    feed: Feed, letters: list[bytes], options
) -> None:
    send(feed, "hashes", [1], [2, 2**63], [3], [2**64 - 1])
    feed.run(with_dead_letters(pa.schema({"id": pa.int64(), "hashes": pa.list_(pa.uint64())})), **options)
    assert feed.lake.rows("id", "hashes") == [(0, [1]), (2, [3])]
    assert [json.loads(letter)["id"] for letter in letters] == [1, 3]


@kinds("delta")
def test_a_column_of_the_wrong_type_still_stops_the_write(feed: Feed, letters: list[bytes]) -> None:
    send(feed, "at", 5)
    with pytest.raises(InvalidRecord, match="column 'at' has type int64"):
        feed.run(with_dead_letters(pa.schema({"id": pa.int64(), "at": pa.int64()})), create=TIMES)
    assert not letters


@kinds("delta")
def test_a_date_on_which_a_delta_merge_would_panic_is_rejected(feed: Feed) -> None:
    rows = pa.table({"id": [1], "days": pa.array([[2**31 - 1]], pa.list_(pa.date32()))})
    with pytest.raises(InvalidRecord, match=r"days\[\] is more than 95,000,000 days away"):
        feed.lake.write(LocalDataset.of(rows), create=True, key="id", delete=None)


@pytest.mark.quick_cases("delta")
@kinds("iceberg", "delta", "parquet")
def test_values_without_fields_may_be_omitted(feed: Feed) -> None:
    def with_flag(rows: pa.Table) -> pa.Table:
        return rows.append_column("is_locked", rows["locked"].is_valid())

    send(feed, "locked", {}, None)
    schema = pa.schema({"id": pa.int64(), "locked": pa.struct([]), "unused": pa.struct([])})
    through = lambda batch: batch.map_batches(with_flag, batch_format="pyarrow")  # noqa: E731
    with pytest.raises(InvalidRecord, match="cannot store 'locked', whose"):
        feed.run({"schema": schema}, through)
    feed.run({"schema": schema}, through, accept="empty-structs")
    assert feed.lake.rows("id", "is_locked") == [(0, True), (1, False)]


@pytest.mark.quick_cases("delta")
@kinds("iceberg", "delta")
def test_a_wide_decimal_is_rejected_with_advice_that_works(feed: Feed) -> None:
    send(feed, "price", "1.25")
    reading = {"schema": pa.schema({"id": pa.int64(), "price": pa.decimal256(64, 2)})}
    with pytest.raises(ConfigError, match=r"column 'price'.* pa\.decimal128\(38, 2\) .* create=pa\.schema"):
        feed.run(reading)
    feed.run(reading, create=pa.schema({"price": pa.decimal128(38, 2)}))
    assert str(feed.lake.table()["price"][0]) == "1.25"
