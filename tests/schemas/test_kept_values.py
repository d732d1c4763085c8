"""Tests the rules for values that generated copies do not show: the text of unions, older schemas, rows that
a program has built, and the wording of rejections.
"""

import json
import pickle
from datetime import date
from decimal import Decimal
from typing import Any
from uuid import uuid4

import pyarrow as pa
import pytest
from confluent_kafka.schema_registry import Rule, RuleKind, RuleMode, RuleSet, Schema, SchemaReference
from pydantic import BaseModel, ConfigDict, Field

from raftlog.data.typed import values_of
from raftlog.errors import ConfigError, InvalidRecord
from raftlog.schemas import registered_json
from raftlog.schemas.keys import Keys
from raftlog.schemas.schema_arguments import schema_of
from tests.schemas.generated.cases import register
from tests.schemas.schema_kit import (
    ADDRESS,
    PRICE,
    Fixture,
    Order,
    Person,
    decode,
    message_class,
    object_of,
    record,
    written,
)


@pytest.fixture
def subject() -> Fixture:
    return Fixture(str(uuid4()))


def write(schema: Any, **columns: Any) -> list[bytes]:
    return values_of(pa.table(columns), schema, [], infers_tombstones=False).to_pylist()


# -- Avro ----------------------------------------------------------------------------------------------------

PLACED, CANCELLED = (record(id="long") | {"name": name} for name in ("Placed", "Cancelled"))
MILLIS = {"type": "long", "logicalType": "timestamp-millis"}
COUNTS = {"type": "map", "values": "long"}


@pytest.mark.parametrize(
    ("union", "value", "text"),
    [
        ([PLACED, CANCELLED], ("Placed", {"id": 7}), '{"-type": "Placed", "id": 7}'),
        ([PLACED, CANCELLED], ("Cancelled", {"id": 7}), '{"-type": "Cancelled", "id": 7}'),
        ([PLACED, ADDRESS], ("Address", {"city": "Bonn"}), '{"city": "Bonn"}'),
        (["bytes", "string"], ("string", "a"), '"a"'),
        (["bytes", "string"], ("bytes", b"a"), '{"-type": "bytes", "value": "a"}'),
        (["bytes", "long"], ("bytes", b"\xff"), '"ÿ"'),
        ([MILLIS, "boolean"], ("long", 1), '"1970-01-01 00:00:00.001000+00:00"'),
        (
            [MILLIS, "string"],
            ("long", 0),
            '{"-type": "timestamp-millis", "value": "1970-01-01 00:00:00+00:00"}',
        ),
        (["int", "long", "string"], ("long", 1), '{"-type": "long", "value": 1}'),
        ([PLACED, COUNTS], ("map", {"id": 7}), '{"-type": "map", "value": {"id": 7}}'),
    ],
)
def test_a_union_names_its_branch_only_if_it_must(subject, union, value, text) -> None:
    declared = record(event=union)
    sent = written(subject.register(declared), declared, {"event": value})
    assert decode(subject.of_topic(), sent).columns.to_pylist() == [{"event": text}]
    assert write(subject.of_topic(), event=[text]) == [sent]


def test_a_value_without_a_name_goes_to_the_first_branch_that_fits(subject) -> None:
    noted = record(city="string", note=["null", "string"]) | {"name": "Noted"}
    declared = record(event=[PLACED, CANCELLED, noted])
    number = subject.register(declared)
    expected = [("Placed", {"id": 7}), ("Noted", {"city": "Bonn", "note": None})]
    assert write(subject.of_topic(), event=['{"id": 7}', '{"city": "Bonn"}']) == [
        written(number, declared, {"event": value}) for value in expected
    ]


@pytest.mark.parametrize(
    ("kind", "cell", "reason"),
    [
        (
            [PLACED, CANCELLED],
            '{"-type": "Paid", "id": 7}',
            r"x must name a branch of its union \(Placed, Cancelled\)",
        ),
        ([PLACED, "long"], '"a"', "x must fit a branch"),
        ([PLACED, "string"], "a", "x is a union, so it must contain JSON text"),
        ("boolean", None, "null in the required field x"),
        ({"type": "array", "items": "boolean"}, [True, None], r"x\[\] is null"),
        ({"type": "enum", "name": "Kind", "symbols": ["A"]}, "a", "x is not a symbol of the enum Kind"),
        ({"type": "fixed", "name": "Two", "size": 2}, b"abc", "x must have 2 bytes"),
    ],
)
def test_an_invalid_avro_cell_is_rejected_by_name(subject, kind, cell, reason) -> None:
    subject.register(record(x=kind))
    with pytest.raises(InvalidRecord, match=reason):
        write(subject.of_topic(), x=[cell])


@pytest.mark.parametrize(
    ("old", "value", "new", "cell"),
    [
        (CANCELLED, {"id": 7}, [PLACED, CANCELLED], '{"-type": "Cancelled", "id": 7}'),
        ([PLACED, CANCELLED], ("Cancelled", {"id": 7}), CANCELLED, {"id": 7}),
        ([PLACED, CANCELLED], ("Placed", {"id": 7}), CANCELLED, "x was written as Placed, not Cancelled"),
        ([PLACED, "bytes"], ("bytes", b"a"), ["string", "bytes"], '{"-type": "bytes", "value": "a"}'),
        (["null", "int"], 3, ["string", "double", "null"], "3.0"),
        (["null", "int"], None, "long", "x was written as null, not long"),
        ("string", "7", ["string", "long"], '"7"'),
        ("bytes", "ü".encode(), "string", "ü"),
        (MILLIS, 5, {"type": "long", "logicalType": "timestamp-nanos"}, 5_000_000),
        (PRICE, Decimal("1.50"), PRICE | {"scale": 3}, Decimal("1.500")),
        (PRICE, Decimal("1.55"), PRICE | {"scale": 1}, "x has more than 1 decimal places"),
        ({"type": "int", "logicalType": "date"}, 1, MILLIS, "x was written as date, not timestamp-millis"),
    ],
)
def test_values_of_an_older_schema_keep_their_meaning(subject, old, value, new, cell) -> None:
    sent = written(subject.register(record(x=old)), record(x=old), {"x": value})
    subject.register(record(x=new))
    columns, reasons = decode(subject.of_topic(), sent)
    assert (reasons[0].partition(": ")[2] if reasons else columns[0].as_py()["x"]) == cell


def test_a_recursive_record_in_a_union_is_converted_at_every_depth(subject) -> None:
    old = record(next=["null", "string", "Order"])
    sent = written(subject.register(old), old, {"next": {"next": {"next": "end"}}})
    latest = record(next=["null", "string", "Order"], size="int")
    latest["fields"][1]["default"] = 3
    subject.register(latest)
    (row,) = decode(subject.of_topic(), sent).columns.to_pylist()
    assert json.loads(row["next"]) == {"next": {"next": "end", "size": 3}, "size": 3}


def test_nested_defaults_are_filled_in(subject) -> None:
    sent = written(subject.register(record(id="long")), record(id="long"), {"id": 1})
    latest = record(id="long", event=[PLACED, CANCELLED], counts=COUNTS)
    latest["fields"][1]["default"], latest["fields"][2]["default"] = {"id": 3}, {"a": 1}
    subject.register(latest)
    expected = {"id": 1, "event": '{"-type": "Placed", "id": 3}', "counts": [("a", 1)]}
    assert decode(subject.of_topic(), sent).columns.to_pylist() == [expected]


@pytest.mark.parametrize("more", [{}, {"counts": COUNTS}], ids=["in bulk", "one by one"])
def test_a_decimal_with_too_many_digits_leaves_the_other_fields(subject, more) -> None:
    number = subject.register(record(id="long", price=PRICE, **more))
    value = {"id": 1, "price": (12345678).to_bytes(4, "big"), "counts": {}}
    sent = written(number, record(id="long", price="bytes", **more), value)
    columns, reasons = decode(subject.of_topic(), sent)
    assert reasons == {0: "price has more than the 6 digits that its decimal type allows"}
    assert (columns[0].as_py()["id"], columns[0].as_py()["price"]) == (1, None)
    keys, _ = Keys(subject.of_topic()).decode(pa.array([sent]), None)
    assert keys.to_pylist() == [None], "a part of a key would equal other keys"


def test_a_reference_to_a_soft_deleted_version_is_requested(subject, monkeypatch) -> None:
    subject.register(ADDRESS, subject="address")
    subject.register(record(home="Address"), [SchemaReference("Address", "address", 1)])
    get_version = subject.client.get_version

    def only_deleted(name, version, deleted=False):
        assert deleted, "the registry returns a soft-deleted version only if it is asked to"
        return get_version(name, version)

    monkeypatch.setattr(subject.client, "get_version", only_deleted)
    assert subject.of_topic().kind.names == ["home"]


@pytest.mark.parametrize(
    ("kind", "disabled"), [("ENCRYPT", False), ("ENCRYPT_PAYLOAD", False), ("ENCRYPT", True)]
)
def test_a_subject_with_encryption_is_read_but_not_written(subject, kind, disabled) -> None:
    declared = record(card="string")
    rule = Rule(
        "pii", "", RuleKind.TRANSFORM, RuleMode.WRITEREAD, kind, ["PII"], None, None, None, None, disabled
    )
    rules = RuleSet(None, [rule]) if kind == "ENCRYPT" else RuleSet(None, None, [rule])
    number = subject.client.register_schema("t-value", Schema(json.dumps(declared), "AVRO", [], None, rules))
    sent = written(number, declared, {"card": "4111"})
    assert decode(subject.of_topic(), sent).reasons == {}
    if disabled:
        assert write(subject.of_topic(), card=["4111"]) == [sent]
    else:
        with pytest.raises(ConfigError, match="its rule 'pii' requires encryption"):
            write(subject.of_topic(), card=["4111"])


# -- Protobuf ------------------------------------------------------------------------------------------------


def test_an_enum_takes_names_and_numbers() -> None:
    schema = schema_of(Order, "t")
    values = write(schema, way=[1, 9]) + write(schema, way=["VAN", "-3"])
    assert [Order.FromString(value).way for value in values] == [1, 9, 1, -3]
    with pytest.raises(
        InvalidRecord, match=r"row 1 .* way must be a number or a name .* \(POST, VAN\), got 'van'"
    ):
        write(schema, way=["VAN", "van"])


@pytest.mark.parametrize(
    ("columns", "reason"),
    [
        ({"id": [None]}, "lacks the required field id"),
        ({"mail": ["a"], "phone": ["1"]}, "has both mail and phone"),
        ({"children": [[b"{}"]]}, r"children\[\] is not a valid serialized Person"),
        ({"children": [[None]]}, r"children\[\] is null"),
        ({"born": pa.array([10**7], pa.date32())}, "born is outside the years 1 to 9999"),
    ],
)
def test_an_invalid_protobuf_cell_is_rejected_by_name(columns, reason) -> None:
    with pytest.raises(InvalidRecord, match=reason):
        write(schema_of(Person, "t"), **{"id": [1]} | columns)


def test_a_date_without_a_year_leaves_the_other_fields() -> None:
    schema = pickle.loads(pickle.dumps(schema_of(Person, "t")))
    sent = [Person(id=1, born={"year": year, "month": 1, "day": 1}).SerializeToString() for year in (0, 1970)]
    columns, reasons = decode(schema, *sent)
    assert [(row["id"], row["born"]) for row in columns.to_pylist()] == [(1, None), (1, date(1970, 1, 1))]
    assert [*reasons] == [0]
    assert reasons[0].startswith("born is a Date without a valid year")
    assert schema.encode(columns[1:]).to_pylist() == sent[1:]


def test_a_file_with_an_edition_is_rejected() -> None:
    modern = message_class('syntax: "editions" edition: EDITION_2023 message_type { name: "Person" }')
    with pytest.raises(ConfigError, match=r"a\.proto must have the syntax proto2 or proto3"):
        schema_of(modern, "t")


# -- JSON ----------------------------------------------------------------------------------------------------


def copy_json(declared: Any, *values: Any) -> tuple[list[Any], dict[int, str], Any]:
    registry, prefix = register(json.dumps(declared), "JSON")
    schema = schema_of(registry, "t")
    columns, reasons = decode(schema, *(prefix + json.dumps(value).encode() for value in values))
    copies = None if reasons else [json.loads(text[5:]) for text in schema.encode(columns).to_pylist()]
    return columns.to_pylist(), reasons, copies


def test_properties_of_alternatives_are_optional_columns() -> None:
    variants = [object_of(card="string", code="integer"), object_of(iban="string", code="string")]
    values = [{"id": 1, "card": "4111", "code": 7}, {"id": 2, "iban": "DE", "code": "7"}]
    rows, _, copies = copy_json(object_of(id="integer") | {"anyOf": variants}, *values)
    assert rows == [
        {"id": 1, "card": "4111", "code": "7", "iban": None},
        {"id": 2, "card": None, "code": '"7"', "iban": "DE"},
    ]
    assert copies == values


def test_a_property_that_does_not_fit_its_alternative_leaves_the_other_fields() -> None:
    declared = object_of(id="integer") | {"if": {"required": ["paid"]}, "then": object_of(sum="integer")}
    rows, reasons, _ = copy_json(declared, {"id": 1, "sum": "unknown"})
    assert (rows, reasons) == ([{"id": 1, "sum": None}], {0: "sum is text, not int64"})


@pytest.mark.parametrize(
    ("column", "value"),
    [
        ({"type": "integer"}, "01067"),
        ({"type": "integer"}, ""),
        ({"type": "number"}, True),
        ({"type": "boolean"}, "yes"),
        ({"type": "string", "format": "date-time"}, "2024-01-01"),
        ({"type": "array", "items": object_of(zip="integer")}, [{"zip": 1}, {"zip": "01"}]),
    ],
)
def test_the_column_of_an_alternative_converts_no_value(column, value) -> None:
    declared = object_of(id="integer") | {"if": {"required": ["us"]}, "then": {"properties": {"zip": column}}}
    rows, reasons, _ = copy_json(declared, {"id": 1, "zip": value}, {"id": 2})
    assert rows == [{"id": 1, "zip": None}, {"id": 2, "zip": None}]
    assert [(row, reason[:3]) for row, reason in reasons.items()] == [(0, "zip")]


def test_alternatives_that_cannot_be_expanded_are_json_text(monkeypatch) -> None:
    monkeypatch.setattr(registered_json, "EXPANDED_TYPES_MAX", 500)
    references = {name: {"$ref": f"#/definitions/{name}"} for name in "abcdefg"}
    definitions = {name: {"properties": references} for name in references}
    choices = [references["a"], {"$ref": "missing.json"}, {"properties": {"z": {"$ref": "missing.json"}}}]
    registry, prefix = register(
        json.dumps(object_of(id="integer") | {"anyOf": choices, "definitions": definitions}), "JSON"
    )
    (row,) = decode(
        schema_of(registry, "t"), prefix + b'{"id": 1, "b": {"c": {}}, "z": 2}'
    ).columns.to_pylist()
    assert (row["id"], row["b"], row["z"]) == (1, '{"c":{}}', "2")


def test_an_absent_property_is_not_written_as_null_if_the_schema_forbids_that() -> None:
    declared = object_of(a=["string", "null"], b=["string", "null"])
    _, _, copies = copy_json(declared | {"oneOf": [{"required": ["a"]}, {"required": ["b"]}]}, {"b": "x"})
    assert copies == [{"b": "x"}]


def test_a_time_that_json_cannot_represent_is_rejected() -> None:
    with pytest.raises(InvalidRecord, match="at has a time outside the years 1 to 9999"):
        write(None, at=pa.array([2**62], pa.timestamp("us", "UTC")))


def test_a_string_whose_pattern_pyarrow_lacks_stays_required() -> None:
    class Login(BaseModel):
        model_config = ConfigDict(regex_engine="python-re")
        name: str = Field(pattern="^(?!root)")

    schema = schema_of(Login, "t")
    assert schema.required == {"name"}
    assert [*decode(schema, b'{"name": "ada"}', b'{"name": "root"}', b"{}").reasons] == [1, 2]
