"""Tests what each kind of program does with a record of which one part fits no column."""

from __future__ import annotations

import json
from typing import Any, NamedTuple
from uuid import uuid4

import pyarrow as pa
import pytest

from raftlog.data.typed import TypedValues, values_of
from raftlog.errors import InvalidRecord
from raftlog.record.columns import SCHEMA
from raftlog.schemas.partial_rows import Loss
from raftlog.schemas.schema_arguments import schema_of
from tests.client.transaction_kit import TOPIC
from tests.processing.calling.column_kit import DEAD, ColumnWorld
from tests.schemas.generated.cases import register
from tests.schemas.schema_kit import PRICE, Fixture, Person, object_of, record, written

pytestmark = pytest.mark.filterwarnings("ignore:::ray")


class Case(NamedTuple):
    schema: Any
    partial: bytes
    """A value with the id 1, of which the columns lack a part."""
    whole: bytes
    """A value with the id 2."""
    named: str


def avro_decimal() -> Case:
    subject = Fixture(str(uuid4()))
    number = subject.register(record(id="long", price=PRICE, score="double"))
    plain = record(id="long", price="bytes", score="double")
    values = [
        written(number, plain, {"id": at, "price": cents.to_bytes(4, "big"), "score": float("nan")})
        for at, cents in ((1, 12345678), (2, 5))
    ]
    return Case(subject.of_topic(), *values, "price")


def protobuf_date() -> Case:
    people = [Person(id=at, born={"year": year, "month": 1, "day": 1}) for at, year in ((1, 0), (2, 1970))]
    return Case(schema_of(Person, TOPIC), *(person.SerializeToString() for person in people), "born")


def json_case(declared: Any, partial: Any, named: str) -> Case:
    registry, prefix = register(json.dumps(declared), "JSON")
    values = [prefix + json.dumps(value).encode() for value in (partial, {"id": 2})]
    return Case(schema_of(registry, TOPIC), *values, named)


def json_alternative() -> Case:
    declared = object_of(id="integer") | {"if": {"required": ["paid"]}, "then": object_of(sum="integer")}
    return json_case(declared, {"id": 1, "sum": "unknown"}, "sum")


def json_pattern() -> Case:
    declared = object_of(id="integer", note="string") | {"patternProperties": {"^x-": {"type": "string"}}}
    return json_case(declared, {"id": 1, "x-trace": "a"}, "x-trace")


@pytest.fixture(params=[avro_decimal, protobuf_date, json_alternative, json_pattern])
def case(request) -> Case:
    return request.param()


def read(case: Case) -> pa.Table:
    raw = {"value": [case.partial, case.whole], "topic": ["t"] * 2, "partition": [0, 0], "offset": [0, 1]}
    raw["headers"] = pa.array([[], []], SCHEMA.field("headers").type)
    return TypedValues(case.schema, None, "column").convert(pa.table(raw))


def test_an_unchanged_row_is_written_as_its_original_bytes(case) -> None:
    assert values_of(read(case), case.schema, [])[0].as_py() == case.partial


def test_a_changed_row_is_rejected_until_the_program_gives_up_the_part(case) -> None:
    rows = read(case)
    changed = rows.set_column(rows.column_names.index("id"), "id", pa.array([0, 0]))
    with pytest.raises(InvalidRecord, match=f"only be written unchanged.*{case.named}"):
        values_of(changed, case.schema, [])

    without_part = changed.drop_columns(["_error", "_value"])
    assert [json.loads(text)["id"] for text in values_of(without_part, None, []).to_pylist()] == [0, 0]


@pytest.mark.parametrize("make_case", [avro_decimal, protobuf_date, json_alternative])
def test_a_write_of_the_other_fields_succeeds(make_case) -> None:
    rows = read(make_case()).select(["id", "_error", "_value"])
    assert values_of(rows, None, []).to_pylist() == [b'{"id":1}', b'{"id":2}']


def test_a_dropped_column_is_not_brought_back_by_the_original_bytes() -> None:
    case = json_alternative()
    values = values_of(read(case).drop_columns(["sum"]), case.schema, [])
    assert json.loads(values[0].as_py()[5:]) == {"id": 1}


def process(case: Case, function, monkeypatch, **settings) -> tuple[dict[int, Any], list[Any]]:
    monkeypatch.setattr("raftlog.data.column_batches.schema_of_topics", lambda *_: case.schema)
    with ColumnWorld() as world:
        world.send([b"\xff", case.partial, case.whole])
        world.call(function, batch_format="pyarrow", dead_letter_on=InvalidRecord, **settings)
        return world.results(), world.records(DEAD)


def test_an_incomplete_row_does_not_fit(case, monkeypatch) -> None:
    results, dead = process(case, lambda batch: batch.select(["id"]), monkeypatch)
    assert (results, [each.key for each in dead]) == ({2: {"id": 2}}, [b"0", b"1"])


def test_a_processor_that_asks_for_it_gets_the_other_fields(case, monkeypatch) -> None:
    results, dead = process(
        case, lambda batch: batch.select(["id", "_error"]), monkeypatch, on_error="column"
    )
    assert (results, [each.key for each in dead]) == ({1: {"id": 1}, 2: {"id": 2}}, [b"0"])


def test_a_processor_that_copies_the_record_makes_a_dead_letter(case, monkeypatch) -> None:
    results, dead = process(case, lambda batch: batch, monkeypatch, on_error="column")
    assert ([*results], [each.key for each in dead]) == ([2], [b"0", b"1"])
    assert case.named.encode() in b"".join(value for _, value in dead[1].headers)


@pytest.mark.parametrize("fields", [[], ["a"], ['a"]) (incomplete fields: ["b', "é\n"]])
def test_a_loss_survives_the_error_column(fields) -> None:
    loss = Loss.of("why", fields)
    assert Loss.from_cell(loss.as_cell()).fields == loss.fields
    assert Loss.from_cell("why") is None
