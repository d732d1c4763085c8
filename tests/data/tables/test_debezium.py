"""Debezium's events keep a table equal to its source, and no placeholder is stored."""

from __future__ import annotations

import json
from base64 import b64encode
from typing import Any
from uuid import UUID

import pyarrow as pa
import pytest

from raftlog import WriteResult
from raftlog.data.tables.unchanged_values import PLACEHOLDER, has_placeholders
from raftlog.errors import InvalidRecord
from tests.data.tables.local_kit import Feed, LocalDataset, kinds

CHANGES = {"key": "id", "changes": "debezium"}
BYTES = PLACEHOLDER.encode()


def event(op: str, **after: Any) -> dict[str, Any]:
    return {"op": op, "before": after if op == "d" else None, "after": None if op == "d" else after}


def one_block_each(batch: LocalDataset) -> LocalDataset:
    blocks = [rows.slice(row, 1) for rows in batch._blocks() for row in range(len(rows))]
    return LocalDataset(lambda: blocks, batch.context)


@pytest.mark.slow
@kinds("iceberg", "delta")
@pytest.mark.parametrize("through", [None, one_block_each])
def test_placeholder_keeps_the_previous_value(feed: Feed, through: Any) -> None:
    feed.step(
        *(event("c", id=each, story=each, tags=[1], words=[each], likes=0) for each in ("a", "b'", "c")),
        **CHANGES,
    )
    same = {"story": PLACEHOLDER, "tags": [*BYTES], "words": [PLACEHOLDER]}
    feed.step(
        event("u", id="a", **same, likes=1),
        event("u", id="b'", story="new", tags=[*BYTES], words=["new"], likes=1),
        event("c", id="d", story="d", tags=None, likes=0),
        event("u", id="b'", **same, likes=2),
        event("u", id="c", **same, likes=1),
        event("d", id="c"),
        event("u", id="d", story=PLACEHOLDER, tags=[2], words=[], likes=1),
        through=through,
        **CHANGES,
    )
    assert feed.lake.rows("id", "story", "tags", "likes") == [
        ("a", "a", [1], 1),
        ("b'", "new", [1], 2),
        ("d", "d", [2], 1),
    ]
    assert feed.lake.rows("id", "words") == [("a", ["a"]), ("b'", ["new"]), ("d", [])]


@pytest.mark.slow
@kinds("delta")
@pytest.mark.parametrize(
    "events",
    [
        [event("u", id=2, story=PLACEHOLDER)],
        [event("d", id=1), event("u", id=1, story=PLACEHOLDER)],
        [event("c", id=1, story=PLACEHOLDER)],
    ],
)
def test_placeholder_without_a_previous_value_is_rejected(feed: Feed, events: list[Any]) -> None:
    feed.step(event("c", id=1, story="old"), **CHANGES)
    with pytest.raises(InvalidRecord, match=r"column 'story'.*REPLICA IDENTITY FULL"):
        feed.step(*events, **CHANGES)
    assert feed.lake.rows("id", "story") == [(1, "old")]


@pytest.mark.slow
@kinds("iceberg")
def test_events_that_cannot_be_applied_become_dead_letters(feed: Feed, letters: list[bytes]) -> None:
    feed.step(event("c", id=1, story="old", likes=0), reading={"on_error": "dead-letters"}, **CHANGES)
    odd = [event("u", id=2, story=PLACEHOLDER, likes=each) for each in (1, 2)]
    odd += [event("c", story="no key"), event("?", id=3), {"stray": 1}]
    healed = [event("u", id=4, story=PLACEHOLDER), event("r", id=4, story="again", likes=4)]
    feed.step(*odd, None, *healed, event("u", id=1, story=PLACEHOLDER, likes=1), **CHANGES)
    assert feed.lake.rows("id", "story", "likes") == [(1, "old", 1), (4, "again", 4)]
    assert [*map(json.loads, letters)] == odd


@pytest.mark.parametrize(
    "value",
    [
        BYTES,
        b64encode(BYTES).decode(),
        json.dumps({PLACEHOLDER: PLACEHOLDER}, separators=(",", ":")),
        {PLACEHOLDER: PLACEHOLDER},
        [PLACEHOLDER],
        json.dumps([PLACEHOLDER]),
        [str(UUID("b68a35a7-17ad-35b3-af2a-ae46edb4545a"))],
        [float(each) for each in BYTES],
        [f"{each}.00" for each in BYTES],
        [b64encode((each * 100).to_bytes(2)).decode() for each in BYTES],
        [{"scale": 0, "value": b64encode(bytes([each])).decode()} for each in BYTES],
    ],
)
def test_placeholder_is_recognized_in_each_type(value: Any) -> None:
    assert has_placeholders(pa.table({"it": [None, value]}))


@pytest.mark.parametrize(
    "value", [f"a {PLACEHOLDER}", [PLACEHOLDER, "b"], [0] * len(BYTES), ["a"] * len(BYTES)]
)
def test_similar_values_are_not_placeholders(value: Any) -> None:
    assert not has_placeholders(pa.table({"it": [value]}))


@pytest.mark.slow
@kinds("iceberg", "delta")
def test_nan_and_infinity_are_doubles(feed: Feed) -> None:
    feed.step(event("c", id=1, x=1.5), event("c", id=2, x="NaN"), **CHANGES)
    feed.step(event("c", id=3, x="Infinity"), event("u", id=1, x="-Infinity"), **CHANGES)
    assert [repr(x) for _, x in feed.lake.rows("id", "x")] == ["-inf", "nan", "inf"]


@pytest.mark.slow
@kinds("delta")
def test_changed_column_types_do_not_block_events(feed: Feed) -> None:
    for number, value in enumerate([10, "new", 10.5]):
        schema = {"fields": [{"field": "x", "default": value}]}
        feed.step({"schema": schema, "payload": event("c", id=number, x=value)}, **CHANGES, accept="siblings")
    assert feed.lake.table().column_names == ["id", "x", "x__text", "x__double"]
    assert feed.lake.rows("id", "x", "x__text", "x__double") == [
        (0, 10, None, None),
        (1, None, "new", None),
        (2, None, None, 10.5),
    ]


@pytest.mark.slow
@kinds("delta")
@pytest.mark.parametrize("key", ['{"id": %d}', '{"schema": {"type": "struct"}, "payload": {"id": %d}}'])
def test_delete_without_before_has_the_key_of_its_record(feed: Feed, key: str) -> None:
    reading = {"key_schema": "json", "record_columns": ["key"]}
    for number in (1, 2):
        feed.send(json.dumps(event("c", id=number)), key=(key % number).encode())
    feed.run(reading, **CHANGES)
    feed.send('{"op": "d", "before": null, "after": null}', key=(key % 1).encode())
    feed.run(reading, **CHANGES)
    assert feed.lake.rows("id") == [(2,)]


@pytest.mark.slow
@kinds("delta")
def test_placeholder_in_unwrapped_events_keeps_only_its_own_column(feed: Feed) -> None:
    feed.step({"id": 1, "body": "big", "body__text": "old"}, key="id")
    feed.step({"id": 1, "body": PLACEHOLDER, "body__text": "new"}, key="id")
    assert feed.lake.rows("id", "body", "body__text") == [(1, "big", "new")]


@pytest.mark.slow
@kinds("delta")
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_source_table_may_have_more_columns_than_a_map_has_names(feed: Feed, is_wrapped: bool) -> None:
    row = {"id": 1} | {f"c{number}": "x" for number in range(205)}
    feed.step({"payload": event("c", **row)} if is_wrapped else event("c", **row), **CHANGES)
    assert feed.lake.table().to_pylist() == [row]


@pytest.mark.slow
@kinds("delta")
def test_transformation_of_events_gets_no_extra_columns(feed: Feed) -> None:
    def check(events: pa.Table) -> pa.Table:
        assert events.column_names == ["op", "before", "after"]
        return events

    feed.step(event("c", id=1), through=lambda batch: batch.map_batches(check, "pyarrow"), **CHANGES)
    assert feed.lake.rows("id") == [(1,)]


@pytest.mark.slow
@kinds("delta")
def test_delete_with_an_odd_record_key_is_a_dead_letter(feed: Feed, letters: list[bytes]) -> None:
    reading = {"key_schema": "json", "record_columns": ["key"], "on_error": "dead-letters"}
    feed.step(event("c", id=1), event("c", id=2), **CHANGES, reading=reading)
    for key in (b'{"id": "abc"}', b'{"id": 1}'):
        feed.send('{"op": "d"}', key=key)
    feed.step(**CHANGES)
    assert (feed.lake.rows("id"), letters) == ([(2,)], [b'{"op": "d"}'])


@pytest.mark.slow
@kinds("iceberg", "delta")
def test_null_that_may_be_an_unchanged_value_is_reported(feed: Feed) -> None:
    values = {"vector": [0.5], "flags": [True], "shape": {"wkb": "AA=="}, "price": {"scale": 1}, "name": "a"}
    nulls = dict.fromkeys(values)
    assert feed.step(event("c", id=1, **values), event("c", id=2, **nulls), **CHANGES) == WriteResult()
    full = event("u", id=2, **nulls) | {"before": {"id": 2, **nulls}}
    assert feed.step(event("u", id=1, **values), full, **CHANGES) == WriteResult()
    result = feed.step(
        event("u", id=1, **nulls),
        event("u", id=2, **nulls | {"flags": []}),
        **CHANGES,
        accept="debezium-nulls",
    )
    assert result.possibly_erased == {"vector": 2, "flags": 1, "shape": 2}


@kinds("delta")
def test_embedded_schema_shows_which_arrays_have_real_nulls(feed: Feed) -> None:
    items = {
        "counts": {"type": "int64"},
        "times": {"type": "int64", "name": "io.debezium.time.MicroTimestamp"},
    }
    columns = [{"field": name, "type": "array", "items": each} for name, each in items.items()]
    schema = {"type": "struct", "fields": [{"field": "after", "type": "struct", "fields": columns}]}
    events = [event("c", id=1, counts=[1], times=[1]), event("u", id=1, counts=None, times=None)]
    result = feed.step(
        *({"schema": schema, "payload": each} for each in events), **CHANGES, accept="debezium-nulls"
    )
    assert result.possibly_erased == {"times": 1}
