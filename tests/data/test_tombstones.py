"""``write_topic`` writes a tombstone for each row that the column ``_tombstone`` marks."""

from __future__ import annotations

import pyarrow as pa
import pytest

from raftlog.data.encoding import encode
from raftlog.data.lineage import Origin
from raftlog.data.naming import Naming
from raftlog.data.table_rows import Layout
from raftlog.errors import InvalidRecord
from raftlog.record.codec import decode_batch
from raftlog.schemas.json_schema import JsonSchema

USERS = {"id": ["a", "b", "c"], "email": ["x", "y", "z"], "_tombstone": [True, False, None]}
REQUIRED = JsonSchema.of_arrow(pa.schema([pa.field("email", pa.string(), nullable=False)]))


def read_with(*record_columns: str) -> Origin:
    return Origin(naming=Naming.of(["id", "email"], None, record_columns))


def written(columns, value=None, **options) -> list[bytes | None]:
    layout = Layout("t", 1, 8 << 20, value, "id", None, **options)
    return [
        each.value for *_, batch in encode(pa.table(columns), layout) for each in decode_batch(batch, "t", 0)
    ]


@pytest.mark.parametrize("origin", [None, Origin(), read_with(), read_with("tombstone")])
@pytest.mark.parametrize("schema", [None, REQUIRED])
def test_marked_rows_become_tombstones(origin, schema) -> None:
    assert written(USERS, origin=origin, schema=schema) == [None, b'{"email":"y"}', b'{"email":"z"}']


def test_marked_rows_need_no_other_columns() -> None:
    assert written({"id": ["a"], "_tombstone": [True]}, schema=REQUIRED) == [None]
    assert written({"id": ["a", "b"], "_tombstone": [True, False]}) == [None, b"{}"]


def test_marked_row_of_an_invalid_record_does_not_keep_its_bytes() -> None:
    invalid = {"_error": ["bad", "bad", None], "_value": [b"1", b"2", None]}
    assert written(USERS | invalid, origin=read_with("tombstone")) == [None, b"2", b'{"email":"z"}']


def test_mark_overrides_a_value_column_unless_it_comes_from_the_read() -> None:
    assert written(USERS, "email") == [None, b"y", b"z"]
    assert written(USERS, "email", origin=read_with("tombstone")) == [b"x", b"y", b"z"]


def test_schema_may_declare_a_field_of_that_name() -> None:
    schema = JsonSchema.of_arrow(pa.schema({"_tombstone": pa.bool_()}))
    assert written(USERS, schema=schema)[0] == b'{"_tombstone":true}'


def test_marks_must_be_boolean() -> None:
    assert written(USERS | {"_tombstone": [None] * 3}, "email") == [b"x", b"y", b"z"]
    with pytest.raises(InvalidRecord, match="must be boolean, but has type int64"):
        written(USERS | {"_tombstone": [1, 0, 0]})
