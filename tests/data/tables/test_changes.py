"""Tests rows that replace or delete the existing row with the same key."""

from __future__ import annotations

from random import Random
from typing import Any

import pyarrow as pa
import pytest

from raftlog.data.tables.blocks import Block
from raftlog.data.tables.changes import Changes, combined, parse_key_options
from raftlog.errors import ConfigError, InvalidRecord

TABLE = pa.schema({"id": pa.int64(), "name": pa.large_string()})


def changes_of(rows: list[dict[str, Any]], kind: str = "rows", key: Any = "id") -> Changes:
    keyed = parse_key_options(key, "_tombstone", kind)
    assert keyed is not None
    block = Block.of(pa.Table.from_struct_array(pa.array(rows)))
    return keyed.changes(keyed.split(block, ["_key"], TABLE), TABLE)


def plain(changes: Changes) -> tuple[dict[int, str], list[int]]:
    return {row["id"]: row["name"] for row in changes.rows.to_pylist()}, sorted(
        changes.deleted["id"].to_pylist()
    )


@pytest.mark.quick_cases("1")
@pytest.mark.parametrize("seed", range(5))
def test_last_row_of_a_key_wins(seed: int) -> None:
    random = Random(seed)
    rows = [
        {"id": random.randrange(12), "name": str(n), "_tombstone": random.random() < 0.4} for n in range(40)
    ]
    last = {row["id"]: row for row in rows}
    kept = {key: row["name"] for key, row in last.items() if not row["_tombstone"]}
    blocks = [changes_of(rows[start : start + 3]) for start in range(0, 40, 3)]
    assert plain(combined(blocks)) == (kept, sorted(last.keys() - kept.keys()))


@pytest.mark.parametrize("key", [lambda n: b"%d" % n, lambda n: {"id": n}, int])
def test_a_tombstone_has_the_key_of_its_record(key: Any) -> None:
    row, tombstone = {"_key": key(1), "id": 1, "name": "a"}, {"_key": key(2), "_tombstone": True}
    assert plain(changes_of([row, tombstone])) == ({1: "a"}, [2])
    assert plain(changes_of([tombstone])) == ({}, [2])


@pytest.mark.parametrize(
    ("rows", "error", "text"),
    [
        ([{"id": 1}], ConfigError, "no boolean column '_tombstone'"),
        ([{"name": "a", "_tombstone": False}], ConfigError, "names the column 'id'"),
        ([{"id": None, "_tombstone": False}], InvalidRecord, "is null in some rows"),
        ([{"id": None, "_tombstone": False, "_error": "no JSON"}], InvalidRecord, "no JSON"),
        ([{"id": 1, "_key": b"7"}, {"_key": b"8", "_tombstone": True}], InvalidRecord, "differ in other"),
        (
            [{"id": 1, "_key": b"a"}, {"_key": b"b", "_tombstone": True}],
            InvalidRecord,
            "do not match column 'id'",
        ),
    ],
)
def test_invalid_change_rows_are_rejected(rows: Any, error: Any, text: str) -> None:
    with pytest.raises(error, match=text):
        changes_of(rows)


@pytest.mark.parametrize(
    ("tombstone", "error"), [({"id": None}, ConfigError), ({"id": None, "_tombstone": True}, InvalidRecord)]
)
def test_a_tombstone_without_its_record_columns_names_them(tombstone: Any, error: Any) -> None:
    with pytest.raises(error, match=r'record_columns=\["key", "tombstone"\]'):
        changes_of([tombstone])
    assert plain(changes_of([{**tombstone, "_key": b"2", "_tombstone": True}])) == ({}, [2])


@pytest.mark.parametrize("wrap", [lambda event: event, lambda event: {"payload": event}])
def test_debezium_events_become_changes(wrap: Any) -> None:
    def of(*events: Any) -> Any:
        return plain(changes_of([wrap(each) if each else {} for each in events], "debezium"))

    made = {"op": "c", "before": None, "after": {"id": 1, "name": "a"}}
    changed = {"op": "u", "before": made["after"], "after": {"id": 1, "name": "b"}}
    deleted = {"op": "d", "before": {"id": 2, "name": None}, "after": None}
    assert of(made) == ({1: "a"}, [])
    assert of(deleted, None) == ({}, [2])
    assert of(made, changed, deleted, None) == ({1: "b"}, [2])
    with pytest.raises(InvalidRecord, match="operation 't'"):
        of({"op": "t"})


@pytest.mark.parametrize(
    "wrong", [(None, "gone", "rows"), (None, None, "debezium"), ([], None, "rows"), ("id", None, "cdc")]
)
def test_invalid_arguments_are_rejected(wrong: Any) -> None:
    with pytest.raises(ConfigError):
        parse_key_options(*wrong)
