"""Tests JSON as columns. Bulk decoding with pyarrow must give the same result as decoding each value
separately.
"""

import json
import pickle
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import BaseModel

from raftlog.errors import ConfigError, InvalidRecord
from raftlog.schemas import invalid_rows
from raftlog.schemas.json_parsing import JsonParser
from raftlog.schemas.json_schema import JsonSchema
from raftlog.schemas.models import schema_of_model
from tests.random_inputs import inputs

KIND = pa.schema(
    [
        pa.field("id", pa.int64(), nullable=False),
        pa.field("name", pa.string()),
        pa.field("price", pa.decimal128(12, 2)),
        pa.field("size", pa.float64()),
        pa.field("paid", pa.bool_()),
        pa.field("at", pa.timestamp("us", "UTC")),
        pa.field("day", pa.date32()),
        pa.field("hour", pa.time64("us")),
        pa.field("tags", pa.list_(pa.string())),
        pa.field(
            "where", pa.struct([pa.field("city", pa.string(), nullable=False), pa.field("no", pa.int8())])
        ),
    ]
)
SCHEMA = JsonSchema.of_arrow(KIND)
GOOD = b'{"id":1}'


def decode(schema: JsonSchema, *values: bytes) -> tuple[list[Any], dict[int, str]]:
    found = schema.decode(pa.array(values, pa.binary()))
    assert found.columns.type == schema.kind
    found.columns.validate(full=True)
    return found.columns.to_pylist(), found.reasons


def one_by_one(schema: JsonSchema, values: list[bytes]) -> tuple[list[Any], dict[int, str]]:
    """Decode each value separately, without pyarrow's parser. Return the rows and the reasons for
    failures.
    """
    some = pa.array(values, pa.binary())
    found = schema._one_by_one(some, pa.nulls(len(some), schema.kind), np.arange(len(some)))
    return found.columns.to_pylist(), found.reasons


text = st.text(max_size=8) | st.sampled_from(["", '"', "\\", "\n", "a]}", "\x00", "ü", "😀"])
moments = st.datetimes(datetime(1700, 1, 1), datetime(2200, 1, 1)).map(
    lambda when: when.replace(tzinfo=timezone(timedelta(minutes=when.microsecond % 1400 - 700))).isoformat()
)
fields = {
    "id": st.integers(-(2**63), 2**63 - 1) | st.sampled_from([2**63, 1.0, 1.5, "1", True]),
    "name": text | st.integers(),
    "price": st.decimals(-(10**9), 10**9, places=2).map(str) | st.sampled_from([1, "0.001", "x", 10**11]),
    "size": st.floats(allow_nan=False, allow_infinity=False) | st.integers(-(2**80), 2**80),
    "paid": st.booleans() | st.just(0),
    "at": moments | st.sampled_from(["2026-01-01T10:00:00", "2026-01-01", "yesterday", 5]),
    "day": st.dates(date(1, 1, 1)).map(str) | st.just("2026-02-30"),
    "hour": st.times().map(str) | st.just("25:00"),
    "tags": st.lists(text | st.none(), max_size=3) | st.just("a"),
    "where": st.fixed_dictionaries({}, optional={"city": text, "no": st.integers(-200, 200), "more": text}),
    "more": st.recursive(st.none() | st.integers() | text, st.lists),
}
objects = st.fixed_dictionaries(
    {"id": fields["id"]}, optional={name: st.none() | each for name, each in fields.items() if name != "id"}
)
forms = st.sampled_from(
    [
        lambda value: json.dumps(value).encode(),
        lambda value: json.dumps(value, ensure_ascii=False, indent=2).encode(),
        lambda value: b"\xef\xbb\xbf" + json.dumps(value).encode(),
        lambda value: json.dumps(value).encode()[:-1],
        lambda value: json.dumps(value).encode() + b"\r\n",
        lambda value: json.dumps(value).encode() * 2,
        lambda value: json.dumps(value).encode() + b",",
        lambda value: json.dumps([value]).encode(),
        lambda value: b'{"id":2,' + json.dumps(value).encode()[1:],
        lambda value: b"",
        lambda value: b" ",
        lambda value: b"null",
        lambda value: b'{"id":1,"name":"\xff"}',
    ]
)
values = st.builds(lambda form, value: form(value), forms, objects)
usual = st.builds(lambda value: json.dumps(value).encode(), objects)


@pytest.mark.slow
@pytest.mark.parser
@settings(max_examples=inputs(60))
@given(st.lists(usual | values, max_size=25))
def test_bulk_decoding_equals_decoding_one_by_one(some: list[bytes]) -> None:
    assert decode(SCHEMA, *some) == one_by_one(SCHEMA, some)


@pytest.mark.slow
@settings(max_examples=inputs(25))
@given(st.lists(objects, min_size=1, max_size=20))
def test_columns_round_trip(some: list[dict[str, Any]]) -> None:
    found = SCHEMA.decode(pa.array([json.dumps(each).encode() for each in some], pa.binary()))
    fit = found.columns.filter(found.columns.is_valid())
    written = SCHEMA.encode(fit)
    again = SCHEMA.decode(written.cast(pa.binary()))
    assert again.reasons == {}
    assert again.columns.equals(fit)


def test_row_is_decoded_independently_of_other_rows() -> None:
    wrong = [b'{"id":1}{"id":2}', b"", b'{"id":3},{"id":4}', b"[]", b'{"id":1}]}\n{"":[{"id":2}', b"}", b"\n"]
    some = []
    for number in range(3000):
        some.append(wrong[number // 100 % 7] if number % 100 == 50 else b'{"id":%d}' % number)
    rows, reasons = decode(SCHEMA, *some)
    assert [*reasons] == [*range(50, 3000, 100)]
    assert [row and row["id"] for row in rows] == [None if n in reasons else n for n in range(3000)]


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (b"", "the value is empty"),
        (b"{", "not JSON: "),
        (b'{"id":1,"name":"\xff"}', "not UTF-8 at byte 16"),
        (b"null", "the value is null, not an object"),
        (b"{}", "id is missing"),
        (b'{"id":null}', "id is null"),
        (b'{"id":""}', "id is empty"),
        (b'{"id":"1_0"}', "id is text, not int64"),
        (b'{"id":9223372036854775808}', "id does not fit into int64"),
        (b'{"id":1,"size":-1e999}', "-1e999 does not fit into a double"),
        (b'{"id":1,"price":"1.234"}', "price does not fit into decimal128(12, 2)"),
        (b'{"id":1,"where":{"no":1}}', "where.city is missing"),
        (b'{"id":1,"where":{"city":"x","no":300}}', "where.no does not fit into int8"),
        (b'{"id":1,"tags":["a",1]}', "tags[1] is a number, not string"),
        (b'{"id":1,"at":"soon"}', "at is not a valid timestamp[us, tz=UTC] in ISO 8601 format"),
        (b'{"id":1,"name":"\\ud800"}', "name contains an unpaired surrogate"),
    ],
)
def test_the_reason_names_the_field(value: bytes, reason: str) -> None:
    rows, reasons = decode(SCHEMA, GOOD, value, GOOD)
    assert reasons[1].startswith(reason)
    assert [row and row["id"] for row in rows] == [1, None, 1]


def test_very_deep_nesting_in_an_unknown_field_affects_no_other_row() -> None:
    rows, reasons = decode(SCHEMA, GOOD, b'{"id":1,"more":' + b"[" * 100_000 + b"]" * 100_000 + b"}", GOOD)
    # The field is skipped with pyarrow 26, whereas the value is rejected with pyarrow 27.
    assert reasons in ({}, {1: "nested too deeply"})
    assert [row and row["id"] for row in rows] == [1, None if reasons else 1, 1]


def test_serializers_for_json_schema_prefix_the_schema_id() -> None:
    assert decode(SCHEMA, GOOD, b"\0\0\0\0\7" + GOOD, b"\0") == (
        [*decode(SCHEMA, GOOD, GOOD)[0], None],
        {2: "the value is empty"},
    )


def test_times_of_any_zone_and_precision_give_the_same_instant() -> None:
    moment = datetime(2026, 1, 1, 10, 0, 0, 123456, UTC)
    forms = [
        "2026-01-01T10:00:00.123456Z",
        "2026-01-01T12:00:00.123456+02:00",
        "2026-01-01T10:00:00.123456789Z",  # nanoseconds, as Go writes them
        "2026-01-01 10:00:00.123456",  # a time without a zone is read as UTC
    ]
    rows, reasons = decode(SCHEMA, *(json.dumps({"id": 1, "at": each}).encode() for each in forms))
    assert reasons == {}
    assert [row["at"] for row in rows] == [moment] * 4


def test_types_that_pyarrow_does_not_parse() -> None:
    schema = JsonSchema.of_arrow(
        pa.schema(
            {
                "labels": pa.map_(pa.string(), pa.list_(pa.int32())),
                "took": pa.duration("ms"),
                "kind": pa.dictionary(pa.int8(), pa.string()),
                "data": pa.large_binary(),
                "pair": pa.list_(pa.float32(), 2),
                "fine": pa.timestamp("ns", "UTC"),
            }
        )
    )
    value = {"labels": {"a": [1]}, "took": "PT1.5S", "kind": "x", "data": "ü", "pair": [0.5, 1]}
    (row,), reasons = decode(schema, json.dumps(value | {"fine": "2026-01-01T00:00:00.000000001Z"}).encode())
    assert reasons == {}
    assert row["labels"] == [("a", [1])]
    assert (row["took"], row["kind"], row["data"]) == (timedelta(seconds=1.5), "x", "ü".encode())
    assert (row["pair"], row["fine"].value % 1000) == ([0.5, 1.0], 1)
    columns = pa.array([row], schema.kind)
    assert schema.decode(schema.encode(columns).cast(pa.binary())).columns.equals(columns)
    _, reasons = decode(schema, b'{"pair":[1]}', b'{"pair":[1,1e60]}', b'{"took":"long"}')
    assert [*reasons] == [0, 1, 2]


@pytest.mark.slow
def test_bad_value_affects_only_its_own_row(monkeypatch: pytest.MonkeyPatch) -> None:
    some = [b'{"id":%d}' % number for number in range(20_000)]
    for row, value in [(7, b"{"), (9_000, b'{"id":1.5}'), (19_999, b'{"id":"x"}')]:
        some[row] = value
    schema, alone = JsonSchema.of_arrow(KIND), []
    decode_one = schema._decode_one
    monkeypatch.setattr(schema, "_decode_one", lambda value: (alone.append(value), decode_one(value))[1])
    _, reasons = decode(schema, *some)
    assert [*reasons] == [7, 9_000, 19_999]
    assert len(alone) <= 3 * invalid_rows.SMALL_RANGE_ROWS


def test_unencodable_values_are_rejected() -> None:
    def encode(**row: Any) -> Any:
        return SCHEMA.encode(pa.array([{"id": 1} | row], SCHEMA.kind)).to_pylist()

    whole = {
        "price": Decimal("0.10"),
        "hour": time(1, 2, 3),
        "day": date(2026, 1, 2),
        "tags": ['"\\\n\x01ü', None],
    }
    assert json.loads(encode(**whole)[0]) == {
        **dict.fromkeys(KIND.names),
        "id": 1,
        "price": "0.10",
        "hour": "01:02:03.000000",
        "day": "2026-01-02",
        "tags": ['"\\\n\x01ü', None],
    }
    with pytest.raises(InvalidRecord, match="row 0 does not match the schema: id is null"):
        encode(id=None)


@pytest.mark.parametrize("text", ["NaN", "Infinity", "-Infinity"])
def test_doubles_that_json_cannot_represent_become_strings(text: str) -> None:
    columns, _ = SCHEMA.decode(pa.array([json.dumps({"id": 1, "size": text}).encode()]))
    assert str(columns[0]["size"].as_py()) == str(float(text))
    assert json.loads(SCHEMA.encode(columns)[0].as_py())["size"] == text


def test_cells_of_a_csv_file_fit_numeric_columns() -> None:
    class Row(BaseModel):
        id: int
        size: float | None
        price: Decimal | None
        name: str

    values = [
        b'{"id":"007","size":" 1.5e1","price":"2.50","name":"3"}',
        b'{"id":"-2","size":"","price":"","name":""}',
        b'{"id":"","size":"","price":"","name":""}',
        b'{"id":"1.5","size":"1","price":"1","name":""}',
    ]
    for schema in (SCHEMA, schema_of_model(Row)):
        rows, reasons = decode(schema, *values)
        found = [tuple(row[name] for name in Row.model_fields) for row in rows[:2]]
        assert (found, [*reasons]) == ([(7, 15.0, Decimal("2.5"), "3"), (-2, None, None, "")], [2, 3])


def test_schema_that_json_cannot_represent_is_rejected() -> None:
    for kind in (pa.map_(pa.int64(), pa.string()), pa.month_day_nano_interval()):
        with pytest.raises(ConfigError, match="field 'x' has type "):
            JsonSchema.of_arrow(pa.schema({"x": kind}))
    with pytest.raises(ConfigError, match="two fields named 'x'"):
        JsonSchema.of_arrow(pa.schema([pa.field("x", pa.int8())] * 2))


def test_tasks_get_the_same_schema() -> None:
    again = pickle.loads(pickle.dumps(SCHEMA))
    assert again.kind == SCHEMA.kind
    assert decode(again, b'{"id":1}', b"{}") == decode(SCHEMA, b'{"id":1}', b"{}")


def test_a_decimal_keeps_its_digits_when_values_are_decoded_one_by_one() -> None:
    schema = JsonSchema.of_arrow(
        pa.schema({"x": pa.decimal128(38, 2), "m": pa.map_(pa.string(), pa.float64())})
    )
    values = [b'{"x":12345678901234567.89,"m":{"a":0.5}}', b'{"x":1.500}', b'{"x":0.10000000000000000001}']
    columns, reasons = schema.decode(pa.array(values))
    assert columns[0].as_py() == {"x": Decimal("12345678901234567.89"), "m": [("a", 0.5)]}
    assert (columns[1]["x"].as_py(), [*reasons]) == (Decimal("1.50"), [2])


def test_the_work_for_invalid_values_grows_with_their_number_and_not_with_its_square(monkeypatch) -> None:
    parsed_rows = []
    try_parse = JsonParser._try_parse_rows

    def counting(parser, lines, start, end):
        parsed_rows.append(end - start)
        return try_parse(parser, lines, start, end)

    monkeypatch.setattr(JsonParser, "_try_parse_rows", counting)
    invalid = [b'{"id":"?"}', b'{"id":', b"[]", b'{"id":1}{"id":2}']
    values = [invalid[at // 100 % 4] if at % 100 == 50 else b'{"id":%d}' % at for at in range(10_000)]
    columns, reasons = JsonSchema.of_arrow(pa.schema({"id": pa.int64()})).decode(pa.array(values))
    assert sorted(reasons) == list(range(50, 10_000, 100))
    assert columns.flatten()[0].to_pylist() == [None if at in reasons else at for at in range(10_000)]
    assert sum(parsed_rows) < 2 * len(values)
