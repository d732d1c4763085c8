"""Tests ``schema="json"``, which infers the columns from the values."""

import json

import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftlog.errors import ConfigError
from raftlog.schemas.inferring import disambiguating_type, infer_schema, schema_for
from raftlog.schemas.shapes import Objects
from raftlog.schemas.table_rules import TableRules
from tests.random_inputs import inputs


def test_fields_are_those_of_the_values() -> None:
    sample = [
        b'{"id":1,"size":1,"when":"2026-01-01","tags":[],"where":{"a":1}}',
        b'{"id":2,"size":1.5,"tags":["x"],"where":{"b":true},"late":null}',
        b"{",
        b"3",
    ]
    schema = infer_schema(sample)
    assert {each.name: each.type for each in schema.kind} == {
        "id": pa.int64(),
        "size": pa.float64(),
        "when": pa.string(),
        "tags": pa.list_(pa.string()),
        "where": pa.struct({"a": pa.int64(), "b": pa.bool_()}),
        "late": pa.null(),
    }
    found = schema.decode(pa.array([*sample, b'{"id":3,"more":1}'], pa.binary()))
    assert [*found.reasons] == [2, 3, 4]
    assert found.reasons[4] == "more is not in the schema"


def test_mixed_types_become_json_and_dynamic_keys_become_a_map() -> None:
    ids = ",".join(f'"{number}":{number}' for number in range(300))
    sample = [b'{"id":1,"x":[1,"a"]}', b'{"id":"1","by":{%s}}' % ids.encode()]
    schema = infer_schema(sample)
    assert {each.name: each.type for each in schema.kind} == {
        "id": pa.string(),
        "x": pa.string(),
        "by": pa.map_(pa.string(), pa.int64()),
    }
    rows = schema.decode(pa.array(sample, pa.binary())).columns.to_pylist()
    assert [(row["id"], row["x"]) for row in rows] == [("1", '[1,"a"]'), ("1", None)]
    assert len(rows[1]["by"]) == 300


def test_values_that_are_not_objects() -> None:
    assert infer_schema([]).kind == pa.struct([])
    with pytest.raises(ConfigError, match="no record contains a JSON object"):
        infer_schema([b"\x00\x01", b"7"])


def texts(*values):
    return [json.dumps(each).encode() for each in values]


def column(values, present=None, **options):
    """Decode a field with these values, and return its type, its items, and its sibling values by row.

    A sibling is an extra column for values that do not fit the type of the field's own column.
    """
    return decoded(texts(*({"x": each} for each in values)), present, **options)


def decoded(given, present, **options):
    seen = Objects()
    seen.learn(given)
    columns, reasons = schema_for(seen, present and {"x": present}, **options).decode(pa.array(given))
    columns.validate(full=True)
    assert not reasons
    rows = columns.to_pylist()
    moved = {
        number: (name, value)
        for number, row in enumerate(rows)
        for name, value in row.items()
        if name != "x" and value is not None
    }
    return columns.type.field("x").type, [row["x"] for row in rows], moved


@pytest.mark.parametrize(
    ("values", "kind", "items"),
    [
        ([None], pa.null(), [None]),
        ([[], [None], None], pa.list_(pa.null()), [[], [None], None]),
        ([None, 10], pa.int64(), [None, 10]),
        ([[], [{"a": None}], [{"a": True}]], pa.list_(pa.struct({"a": pa.bool_()})), None),
        ([[], {"a": 1}], pa.struct({"a": pa.int64()}), [None, {"a": 1}]),
        ([{}, [1]], pa.list_(pa.int64()), [None, [1]]),
        ([[], {}, "a"], pa.string(), ["[]", "{}", "a"]),
        ([1, "Infinity"], pa.float64(), [1.0, float("inf")]),
        (["a\ud83d"], pa.string(), ["a\\ud83d"]),
        ([{"\ud83d": 1}], pa.string(), ['{"\\ud83d":1}']),
        (["NaN", "a"], pa.string(), None),
        (["Infinity"], pa.float64(), [float("inf")]),
        ([-(2**63), 2**63 - 1], pa.int64(), None),
        ([1, 2**63], pa.string(), ["1", str(2**63)]),
        ([10, 10.5], pa.float64(), [10.0, 10.5]),
        (["A0", 7, {"a": 1}], pa.string(), ["A0", "7", '{"a":1}']),
        ([0.5, 20241223000000017], pa.string(), ["0.5", "20241223000000017"]),
    ],
)
def test_narrowest_lossless_type_is_chosen(values, kind, items) -> None:
    assert column(values) == (kind, items or values, {})


def test_existing_table_determines_the_types() -> None:
    money = pa.decimal128(10, 2)
    kind, items, reasons = column([10, 10.5, 1.005, "x"], money)
    assert (kind, [*map(str, items[:2])], [*reasons]) == (money, ["10.00", "10.50"], [2, 3])
    assert column([10, True, "a"], pa.string()) == (pa.string(), ["10", "true", "a"], {})
    assert column([None], pa.int32()) == (pa.int32(), [None], {})


@pytest.mark.parametrize(
    ("present", "value", "sibling", "stored"),
    [
        (pa.int64(), 1.5, "x__double", 1.5),
        (pa.int64(), "LS1", "x__text", "LS1"),
        (pa.int64(), "01067", "x__text", "01067"),
        (pa.int64(), "+49228", "x__text", "+49228"),
        (pa.int64(), "12e3", "x__text", "12e3"),
        (pa.int64(), True, "x__text", "true"),
        (pa.int64(), 2**63, "x__text", str(2**63)),
        (pa.int32(), 2**40, "x__double", 2.0**40),
        (pa.float64(), 2**53 + 1, "x__text", str(2**53 + 1)),
        (pa.date32(), "soon", "x__text", "soon"),
        (pa.uuid(), "none", "x__text", "none"),
        (pa.list_(pa.int64()), [1, 1.5], "x__double", [1.0, 1.5]),
        (pa.list_(pa.int64()), [2**60 + 1, 1.5], "x__text", f"[{2**60 + 1},1.5]"),
        (pa.struct({"a": pa.string()}), "no", "x__text", "no"),
    ],
)
def test_value_that_does_not_fit_goes_to_a_sibling_column(present, value, sibling, stored) -> None:
    assert column([None, value], present)[1:] == ([None, None], {1: (sibling, stored)})


def test_siblings_are_nested_next_to_their_field_and_take_no_name_of_the_records() -> None:
    present = pa.list_(pa.struct({"n": pa.int64()}))
    _, items, _ = column([[{"n": 1, "n__text": "own"}, {"n": "a"}]], present)
    assert items == [
        [{"n": 1, "n__text": "own", "n__text_": None}, {"n": None, "n__text": None, "n__text_": "a"}]
    ]


def test_object_with_too_many_names_for_a_struct_is_kept_as_text() -> None:
    many = [{f"n{number}": 1} for number in range(300)]
    _, items, moved = column(many, pa.struct({"n0": pa.int64()}))
    assert (items[0], len(moved), moved[299]) == ({"n0": 1}, 299, ("x__text", '{"n299":1}'))


def test_string_goes_to_the_double_sibling_only_if_it_stays_the_same() -> None:
    moved = column(["1.5", "1.10"], pa.int64(), rules=TableRules(omits_empty_siblings=True))[2]
    assert moved == {0: ("x__double", 1.5), 1: ("x__text", "1.10")}


def test_table_columns_may_be_widened() -> None:
    rules = TableRules(widenings=((pa.int32(), pa.int64()),))
    assert column([1], pa.int32(), rules=rules)[0] == pa.int32()
    assert column([2**40], pa.int32(), rules=rules) == (pa.int64(), [2**40], {})


def shape_of(*values):
    seen = Objects()
    seen.learn(texts(*({"x": each} for each in values)))
    return seen.fields["x"], schema_for(seen).kind.field("x").type


def test_table_resolves_mixed_types_within_a_field() -> None:
    shape, _ = shape_of({"zip": 1, "day": "1 May", "n": [2**60]}, {"zip": "n/a"})
    table = {"zip": pa.float64(), "day": pa.date32(), "n": pa.list_(pa.float64())}
    assert disambiguating_type(shape, pa.struct(table)) == pa.struct({"zip": table["zip"], "n": table["n"]})


NAMES = st.sampled_from(["a", "b", 'q"', "é"])
LEAVES = st.sampled_from([None, True, 1, 2**31, 2**53 + 1, 0.5, 1e300, 2**64, "x", "7", "", "NaN"])
ANY = st.recursive(
    LEAVES, lambda inner: st.lists(inner, max_size=2) | st.dictionaries(NAMES, inner), max_leaves=4
)


def sorted_type(kind):
    if pa.types.is_struct(kind):
        return {each.name: sorted_type(each.type) for each in kind}
    return [sorted_type(kind.value_type)] if pa.types.is_list(kind) else kind


@pytest.mark.slow
@settings(max_examples=inputs(40))
@given(st.lists(st.dictionaries(NAMES, ANY, max_size=2), max_size=6))
def test_inference_is_independent_of_order_and_batching(values) -> None:
    given = texts(*values)
    apart = Objects()
    for value in reversed(given):
        one = Objects()
        one.learn([value])
        apart.merge(one)
    schema = infer_schema(given)
    assert sorted_type(schema_for(apart).kind) == sorted_type(schema.kind)
    assert not schema.decode(pa.array(given, pa.binary())).reasons


@pytest.mark.slow
@settings(max_examples=inputs(40))
@given(*[st.lists(st.dictionaries(NAMES, ANY, max_size=2), max_size=4)] * 2)
def test_every_later_value_has_a_column(first, later) -> None:
    before, seen = infer_schema(texts(*first)).kind, Objects()
    seen.learn(texts(*later))
    for schema in (
        schema_for(seen, before=before),
        schema_for(seen, {each.name: each.type for each in before}),
    ):
        assert not schema.decode(pa.array(texts(*later), pa.binary())).reasons


def test_empty_values_are_reported_as_empty(monkeypatch) -> None:
    monkeypatch.delattr("raftlog.schemas.json_parsing.mark_rejected_rows")
    given = [b'{"id":1}', b"", b'{"id":2}']
    assert infer_schema(given).decode(pa.array(given)).reasons == {1: "the value is empty"}


def test_the_columns_of_earlier_batches_only_widen() -> None:
    first = texts({"n": 1, "b": True, "by": {"a": 1}, "late": None})
    later = texts(
        {"n": 1.5, "late": [1]}, {"n": "n/a"}, {"b": 0}, *({"by": {f"n{each}": 1}} for each in range(300))
    )
    seen = Objects()
    seen.learn(first + later)
    schema = schema_for(seen, before=infer_schema(first).kind)
    assert {each.name: each.type for each in schema.kind} == {
        "n": pa.float64(),
        "n__text": pa.string(),
        "b": pa.bool_(),
        "b__text": pa.string(),
        "by": pa.map_(pa.string(), pa.int64()),
        "late": pa.list_(pa.int64()),
    }
    rows = schema.decode(pa.array(later)).columns.to_pylist()
    assert (rows[0]["n"], rows[1]["n__text"], rows[2]["b__text"]) == (1.5, "n/a", "0")


def written(numbers, present=None):
    """Decode a field from these JSON literals. Return its items, and the rows whose value went to a sibling
    column.
    """
    _, items, moved = decoded([b'{"x":%s}' % each.encode() for each in numbers], present)
    return items, [*moved]


def test_numbers_keep_their_digits_in_a_string_column() -> None:
    numbers = ["12345678901234567.89", '{"é":[1e-400,0.5,"a",null]}', "0.0", "true"]
    assert written(numbers) == written(numbers, pa.string()) == (numbers, [])


def test_integers_with_a_point_keep_their_digits() -> None:
    numbers = ["9007199254740993.0", "1.23456789e18", "2.0", "9007199254740992.5", "1.00000000000000001"]
    assert written(numbers, pa.int64()) == ([2**53 + 1, 123456789 * 10**10, 2, None, None], [3, 4])


@pytest.mark.parametrize("number", ["16777217", "123456790", "0.123456789012", "1e-60"])
def test_floats_that_cannot_be_widened_round_nothing(number) -> None:
    fitting = ["0.1", "0.10000000149011612", "19.99", "16777218", "null"]
    assert written(fitting, pa.float32())[1] == []
    assert written([*fitting, number], pa.float32())[1] == [5]
