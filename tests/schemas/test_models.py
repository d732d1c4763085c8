"""Tests decoding values into columns with a Pydantic model as the schema."""

import enum
import json
import pickle
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any, Literal
from uuid import UUID, uuid4

import pyarrow as pa
import pydantic
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import BaseModel, ConfigDict, Field

from raftlog.errors import ConfigError, InvalidRecord
from raftlog.schemas.json_schema import JsonSchema
from raftlog.schemas.models import schema_of_model
from tests.random_inputs import inputs


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Address(BaseModel):
    city: str = Field(min_length=1)
    number: int | None = None


class Order(BaseModel):
    id: int = Field(gt=0)
    amount: Decimal = Field(max_digits=12, decimal_places=2)
    at: datetime
    note: str = "none"
    colour: Colour = Colour.RED
    way: Literal["post", "van"] | None = None
    tags: list[Annotated[str, Field(pattern="^[a-z]+$")]] = Field(default_factory=list)
    address: Address | None = None
    customer: UUID | None = None
    weight: float | None = Field(None, ge=0, le=100)
    due: date | None = None


ORDERS = schema_of_model(Order)
GOOD = {"id": 1, "amount": "1.20", "at": "2026-01-01T10:00:00Z"}


def decode(schema: JsonSchema, *objects: Any) -> tuple[list[Any], dict[int, str]]:
    values = [each if isinstance(each, bytes) else json.dumps(each).encode() for each in objects]
    found = schema.decode(pa.array(values, pa.binary()))
    return found.columns.to_pylist(), found.reasons


def alone(monkeypatch: pytest.MonkeyPatch, schema: JsonSchema) -> list[bytes]:
    """Return a list that records each value that is decoded individually by Pydantic."""
    seen: list[bytes] = []
    decode_one = schema._decode_one
    monkeypatch.setattr(schema, "_decode_one", lambda value: (seen.append(value), decode_one(value))[1])
    return seen


def test_the_columns_of_a_model() -> None:
    assert {each.name: each.type for each in ORDERS.kind} == {
        "id": pa.int64(),
        "amount": pa.decimal128(12, 2),
        "at": pa.timestamp("us", "UTC"),
        "note": pa.string(),
        "colour": pa.string(),
        "way": pa.string(),
        "tags": pa.list_(pa.string()),
        "address": pa.struct({"city": pa.string(), "number": pa.int64()}),
        "customer": pa.string(),
        "weight": pa.float64(),
        "due": pa.date32(),
    }
    assert ORDERS.required == {"id", "amount", "at"}


some = {
    "id": st.integers(-3, 10**6) | st.sampled_from(["12", 1.0, 2**70, None]),
    "amount": st.sampled_from(["1.20", 1, 0.5, "1.234", "x"]),
    "at": st.sampled_from(["2026-01-01T10:00:00+02:00", "2026-01-01", 1_700_000_000, "soon"]),
    "note": st.text(max_size=3) | st.none(),
    "colour": st.sampled_from(["red", "blue", "green", None]),
    "way": st.sampled_from(["post", "van", "foot", None]),
    "tags": st.lists(st.sampled_from(["a", "b", "A", ""]), max_size=2),
    "address": st.none()
    | st.fixed_dictionaries({}, optional={"city": st.text(max_size=1), "number": st.integers()}),
    "customer": st.sampled_from([str(UUID(int=7)), str(UUID(int=2**127 + 10)).upper(), "7", None]),
    "weight": st.floats(-1, 101) | st.none(),
    "due": st.sampled_from(["2026-01-01", "2026-1-1", None]),
    "more": st.integers(),
}


@pytest.mark.slow
@pytest.mark.parser
@settings(max_examples=inputs(60))
@given(st.lists(st.fixed_dictionaries({}, optional=some).map(lambda more: GOOD | more), max_size=25))
def test_columns_hold_the_values_that_pydantic_produces(objects: list[dict[str, Any]]) -> None:
    rows, reasons = decode(ORDERS, *objects)
    for number, (each, row) in enumerate(zip(objects, rows, strict=True)):
        try:
            order = Order.model_validate_json(json.dumps(each))
        except pydantic.ValidationError:
            assert (row, number in reasons) == (None, True)
            continue
        if abs(order.id) >= 2**63 or (order.address and abs(order.address.number or 0) >= 2**63):
            assert "does not fit into" in reasons[number]
            continue
        expected = order.model_dump()
        expected |= {"colour": order.colour.value, "customer": order.customer and str(order.customer)}
        if order.at.tzinfo is None:
            expected["at"] = order.at.replace(tzinfo=UTC)
        assert row == expected


def test_valid_values_are_validated_in_bulk(monkeypatch: pytest.MonkeyPatch) -> None:
    schema = schema_of_model(Order)
    seen = alone(monkeypatch, schema)
    whole = GOOD | {
        "note": "x",
        "colour": "blue",
        "tags": ["a"],
        "address": {"city": "B"},
        "customer": str(uuid4()),
    }
    rows, reasons = decode(schema, *[whole, GOOD] * 100)
    assert (seen, reasons) == ([], {})
    assert (rows[0]["colour"], rows[1]["colour"], rows[1]["note"], rows[1]["tags"]) == (
        "blue",
        "red",
        "none",
        [],
    )


def test_default_does_not_replace_an_explicit_null() -> None:
    rows, reasons = decode(
        ORDERS, GOOD, GOOD | {"note": None}, b'{"n\\u006fte":null,' + json.dumps(GOOD).encode()[1:]
    )
    assert (rows[0]["note"], [*reasons]) == ("none", [1, 2])


def test_error_reasons_come_from_pydantic() -> None:
    _, reasons = decode(ORDERS, {"id": 0}, b"\xff", b"")
    assert reasons[0] == "id: Input should be greater than 0 (and 2 more)"
    assert reasons[1].startswith("Invalid JSON")
    assert reasons[2] == "the value is empty"


def test_user_validators_see_every_value() -> None:
    class Even(BaseModel):
        id: int

        @pydantic.field_validator("id")
        @classmethod
        def is_even(cls, value: int) -> int:
            if value % 2:
                raise ValueError("odd")
            return value * 10

    rows, reasons = decode(schema_of_model(Even), {"id": 1}, {"id": 2})
    assert (rows, reasons) == ([None, {"id": 20}], {0: "id: Value error, odd"})


def test_supported_field_types_round_trip() -> None:
    class Inner(BaseModel):
        model_config = ConfigDict(extra="forbid")
        name: str = Field(alias="firstName")

    class Many(BaseModel):
        labels: dict[str, int]
        any: Any
        either: int | str
        free: dict[str, Any] = {}
        took: timedelta
        inner: Inner
        pair: tuple[int, str]
        unique: set[int]
        url: pydantic.HttpUrl

    schema = schema_of_model(Many)
    value = {
        "labels": {"a": 1},
        "any": [1, {"b": None}],
        "either": "x",
        "took": "PT1M",
        "inner": {"firstName": "Ada"},
        "pair": [1, "a"],
        "unique": [3, 3],
        "url": "http://example.org",
    }
    (row, wrong), reasons = decode(schema, value, value | {"inner": {"firstName": "Ada", "x": 1}})
    assert row == {
        "labels": [("a", 1)],
        "any": '[1,{"b":null}]',
        "either": '"x"',
        "free": "{}",
        "took": timedelta(minutes=1),
        "inner": {"name": "Ada"},
        "pair": '[1,"a"]',
        "unique": [3],
        "url": "http://example.org/",
    }
    assert (wrong, [*reasons]) == (None, [1])
    columns = pa.array([row], schema.kind)
    written = schema.encode(columns)
    assert json.loads(written[0].as_py())["inner"] == {"firstName": "Ada"}
    assert schema.decode(written.cast(pa.binary())).columns.equals(columns)


class Tree(BaseModel):
    left: Tree | None = None


def test_models_without_columns() -> None:
    with pytest.raises(ConfigError, match="Tree contains itself"):
        schema_of_model(Tree)
    with pytest.raises(ConfigError, match="must have named fields"):
        schema_of_model(pydantic.RootModel[int])


def test_rows_that_do_not_match_the_model_are_not_written() -> None:
    rows, _ = decode(ORDERS, GOOD)
    with pytest.raises(InvalidRecord, match="id: Input should be greater than 0"):
        ORDERS.encode(pa.array([rows[0] | {"id": 0}], ORDERS.kind))
    with pytest.raises(InvalidRecord, match="note: Input should be a valid string"):
        ORDERS.encode(pa.array([rows[0] | {"note": None}], ORDERS.kind))


def test_tasks_get_the_same_model() -> None:
    assert decode(pickle.loads(pickle.dumps(ORDERS)), GOOD) == decode(ORDERS, GOOD)


@pytest.mark.parametrize("extra", ["ignore", "forbid"])
@pytest.mark.parametrize("by_alias", [False, True])
def test_fields_are_read_by_name_and_by_alias(by_alias, extra):
    class Inner(BaseModel):
        größe: int | None = Field(None, alias="size")

    class Click(BaseModel, extra=extra):
        was_clicked: bool = Field(False, alias="wasClicked")
        page_id: int | None = Field(None, alias="pageId")
        inner: Inner | None = None

    clicks = [Click(wasClicked=True), Click(pageId=7), Click(inner=Inner(size=1)), Click()]
    texts = [each.model_dump_json(by_alias=by_alias, exclude_unset=True) for each in clicks]
    texts += [json.dumps(json.loads(each)) for each in texts]
    columns, reasons = schema_of_model(Click).decode(pa.array(texts).cast(pa.binary()))
    assert (columns.to_pylist(), reasons) == ([each.model_dump() for each in clicks] * 2, {})


def test_a_masked_secret_is_not_read_as_if_it_were_the_secret():
    class Login(BaseModel):
        password: pydantic.SecretStr

    _, reasons = schema_of_model(Login).decode(pa.array([Login(password="a").model_dump_json().encode()]))
    assert "password" in reasons[0]


def test_a_decimal_with_too_many_digits_is_rejected_without_decimal_places() -> None:
    class Price(BaseModel):
        amount: Decimal = Field(max_digits=5)

    rows, reasons = decode(schema_of_model(Price), {"amount": "123.45"}, {"amount": "1234567"})
    assert rows[0] == {"amount": Decimal("123.45")}
    assert list(reasons) == [1]
