"""The rows of a micro-batch are cast to the columns of a table, or rejected with a reason."""

from __future__ import annotations

from decimal import Decimal
from typing import Any

import pyarrow as pa
import pytest

from raftlog.data.tables.fitting import additional_fields, extended, fit, lacking
from raftlog.errors import InvalidRecord

TABLE = pa.schema(
    [
        ("id", pa.int32()),
        ("large", pa.int64()),
        ("day", pa.date32()),
        ("price", pa.float64()),
        ("rough", pa.float32()),
        ("name", pa.large_string()),
        ("at", pa.timestamp("us", "UTC")),
        ("tags", pa.large_list(pa.large_string())),
        ("home", pa.struct([("city", pa.large_string()), ("zip", pa.int32())])),
    ]
)


@pytest.mark.parametrize(
    ("column", "values"),
    [
        ("id", pa.array([1, 2], pa.int64())),
        ("price", pa.array([1, 2])),
        ("day", pa.array([-86_400, None], pa.timestamp("s"))),
        ("name", pa.array(["a", None])),
        ("name", pa.array(["a", "b"]).dictionary_encode()),
        ("name", pa.nulls(2)),
        ("at", pa.array([1_000, 2_000], pa.timestamp("ns"))),
        ("at", pa.array([1, 2], pa.timestamp("ms", "UTC"))),
        ("tags", pa.array([[], None])),
        ("home", pa.array([{"city": "Bonn", "zip": None}, {"city": None, "zip": None}])),
    ],
)
def test_lossless_casts_are_accepted(column: str, values: pa.Array) -> None:
    fitted = fit(pa.table({column: values}), TABLE)
    assert fitted[column].to_pylist() == values.cast(TABLE.field(column).type).to_pylist()
    assert fitted[column].cast(TABLE.field(column).type)


@pytest.mark.parametrize(
    ("column", "values"),
    [
        ("id", [2**40]),
        ("price", [2**60 + 1]),
        ("large", [2.0**53, 1.0]),
        ("day", pa.array([1], pa.timestamp("s"))),
        ("price", ["cheap"]),
        ("at", pa.array([1], pa.timestamp("ns"))),
        ("name", [b"\xff"]),
    ],
)
def test_lossy_casts_are_rejected(column: str, values: Any) -> None:
    if column == "name":  # Binary data must not be cast to a string, even if it is valid UTF-8.
        values = pa.array(values, pa.binary())
    with pytest.raises(InvalidRecord, match=f"column '{column}' has type"):
        fit(pa.table({column: values}), TABLE)


@pytest.mark.parametrize(
    ("values", "kind"),
    [
        # epoch milliseconds, as is common in JSON
        (pa.array([1_700_000_000_000]), pa.timestamp("us", "UTC")),
        (pa.array([1_700_000_000_000], pa.timestamp("ms")), pa.int64()),
        (pa.array([5]), pa.bool_()),
        (pa.array(["007"]), pa.int64()),
        (pa.array([[("a", 5)]], pa.map_(pa.string(), pa.int64())), pa.map_(pa.string(), pa.timestamp("s"))),
        (pa.array([{"at": [5]}]), pa.struct([("at", pa.list_(pa.timestamp("us")))])),
    ],
)
def test_casting_never_changes_a_value(values: pa.Array, kind: Any) -> None:
    with pytest.raises(InvalidRecord, match="would change"):
        fit(pa.table({"it": values}), pa.schema([("it", kind)]))


@pytest.mark.parametrize(
    ("column", "kind", "added"),
    [
        ("size", pa.int64(), pa.int64()),
        ("rough", pa.float64(), pa.float64()),
        ("when", pa.timestamp("ns"), pa.timestamp("us")),
        ("opens", pa.time32("ms"), pa.time64("us")),
        ("word", pa.dictionary(pa.int32(), pa.string()), pa.string()),
        ("home", pa.struct([("street", pa.string())]), pa.struct([("street", pa.string())])),
        (
            "seen",
            pa.list_(pa.struct([("x", pa.int64()), ("y", pa.null())])),
            pa.list_(pa.struct([("x", pa.int64())])),
        ),
    ],
)
def test_columns_that_the_table_lacks(column: str, kind: Any, added: Any) -> None:
    schema = pa.schema([("id", pa.int64()), (column, kind)])
    assert additional_fields(schema, TABLE) == [pa.field(column, added)]
    assert lacking(schema.empty_table(), TABLE) == [pa.field(column, added)]


def test_integer_columns_widen_only_if_values_need_it() -> None:
    assert lacking(pa.table({"id": [1]}), TABLE, widens=True) == []
    assert lacking(pa.table({"id": [2**40]}), TABLE, widens=True) == [pa.field("id", pa.int64())]
    assert lacking(pa.table({"id": [2**40]}), TABLE) == []


def test_decimals_are_not_rounded() -> None:
    money = pa.decimal128(10, 2)
    table = pa.schema({"due": money, "items": pa.list_(pa.struct({"due": money}))})
    for values in ([1.1, 19.99, None], [10, 7, None]):
        fitted = fit(pa.table({"due": values}), table)["due"].to_pylist()
        assert fitted == [each and Decimal(str(each)) for each in values]
    for rows in ({"due": [1.005]}, {"items": [[{"due": 1.005}]]}):
        with pytest.raises(InvalidRecord, match=r"1\.005 would lose digits"):
            fit(pa.table(rows), table)
    with pytest.raises(InvalidRecord):
        fit(pa.table({"due": [10**9]}), table)


def test_columns_of_files_keep_their_types() -> None:
    files = pa.schema({"n": pa.int64(), "home": pa.struct({"zip": pa.int32()})})
    rows = pa.schema({"n": pa.float64(), "home": pa.struct({"city": pa.string()}), "void": pa.null()})
    home = pa.struct({"zip": pa.int32(), "city": pa.string()})
    assert extended(files, rows) == pa.schema({"n": pa.int64(), "home": home})


def test_nulls_among_integers_from_numpy_are_restored() -> None:
    assert fit(pa.table({"id": [1.0, float("nan")]}), TABLE)["id"].to_pylist() == [1, None]


def test_columns_without_values_are_left_out() -> None:
    rows = pa.table(
        {"id": [1], "nothing": pa.nulls(1), "empty": pa.array([[]]), "void": pa.array([{"a": None}])}
    )
    assert fit(rows, TABLE).column_names == ["id"]


@pytest.mark.parametrize("rows", [{"id": [1, None]}, {"id": pa.nulls(2)}, {"size": [1, 2]}])
def test_required_columns_have_values(rows: Any) -> None:
    table = pa.schema([pa.field("id", pa.int64(), nullable=False), ("size", pa.int64())])
    assert fit(pa.table({"id": [1]}), table)
    with pytest.raises(InvalidRecord, match="column 'id' of the table is required"):
        fit(pa.table(rows), table)


def in_map(item: Any, kind: pa.DataType) -> pa.Table:
    return pa.table({"m": pa.array([[("k", item)], None], pa.map_(pa.string(), kind))})


def test_items_of_maps_lose_neither_fields_nor_digits() -> None:
    rows = in_map({"a": 1, "b": 2}, pa.struct({"a": pa.int64(), "b": pa.int64()}))
    before = in_map({"a": 1}, pa.struct({"a": pa.int64()})).schema
    assert fit(rows, extended(before, rows.schema)).to_pylist() == rows.to_pylist()
    money = in_map(Decimal("1.25"), pa.decimal128(10, 2))
    assert fit(in_map(1.25, pa.float64()), money.schema) == money
    with pytest.raises(InvalidRecord, match="would lose digits"):
        fit(in_map(1.005, pa.float64()), money.schema)


def test_a_new_field_does_not_change_its_neighbours() -> None:
    table = pa.schema({"s": pa.struct({"a": pa.float64()})})
    (field,) = additional_fields(pa.schema({"s": pa.struct({"a": pa.int64(), "b": pa.string()})}), table)
    assert field.type == pa.struct({"a": pa.float64(), "b": pa.string()})


@pytest.mark.parametrize("wrap", [lambda it: it, lambda it: [{"due": it}]])
def test_decimals_become_floats_with_the_same_digits(wrap: Any) -> None:
    texts = [f"0.{cents:02}" for cents in range(100)] + ["0.00000001", "1" + "0" * 22]
    wanted = pa.table({"it": [wrap(float(each)) for each in texts]})
    for some in (slice(100), slice(None)):
        assert (
            fit(pa.table({"it": [wrap(Decimal(each)) for each in texts[some]]}), wanted.schema)
            == wanted[some]
        )
    with pytest.raises(InvalidRecord, match="would lose digits"):
        fit(pa.table({"it": [wrap(Decimal("12345678901234567.89"))]}), wanted.schema)
