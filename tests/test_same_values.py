"""A value comes out as it went in, on every path, or an error names its field.

The only differences allowed are a declared schema's own conversions, 1.0 for 1, and null for an absent field
that is declared or at the top level. This file also produces the manual's table of types.
"""

from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from random import Random
from typing import Any, NamedTuple
from uuid import UUID

import numpy as np
import pandas as pd
import pyarrow as pa
import pydantic
import pytest

from raftlog import serde
from raftlog.data.column_batches import ColumnBatches
from raftlog.errors import InvalidRecord, SerializationError
from raftlog.record.encoding import encode_result, encode_value
from raftlog.record.types import Record
from tests.client.transaction_kit import OTHER, TOPIC
from tests.processing.calling.column_kit import DEAD, FORMATS, ColumnWorld

pytestmark = pytest.mark.filterwarnings("ignore:::ray")

NAMES = ["a", "b", "timestamp", "topic", "key", "value", 'é "x"']
LEAVES = {
    int: (pa.int64(), [0, -1, 7, 2**53 + 1, -(2**63)]),
    float: (pa.float64(), [0.1, -2.5, 1.0, 1e-7, 1e300]),
    str: (pa.string(), ["", "7", "NaN", "null", '{"a":1}', "2027-01-01", "\\ud8 é😀\n\b"]),
    bool: (pa.bool_(), [False, True]),
}


class Kind(NamedTuple):
    """A random type, described for pydantic and for Arrow, and a function that draws its values."""

    annotation: Any
    arrow: pa.DataType | None
    draw: Any


def any_json(random, depth=2):
    choice = random.randrange(8 if depth else 6)
    if choice < 6:
        return random.choice([None, [], {}, 2**70, *(each for _, some in LEAVES.values() for each in some)])
    items = [any_json(random, depth - 1) for _ in range(random.randrange(4))]
    return items if choice == 6 else dict(zip(random.sample(NAMES, 3), items, strict=False))


def random_kind(random, depth, *, has_any):
    choice = random.randrange(5 if depth else 2)
    if choice == 0 and has_any:
        return Kind(Any, None, lambda: any_json(random))
    if choice < 2:
        leaf = random.choice(list(LEAVES))
        return Kind(leaf, LEAVES[leaf][0], lambda: random.choice(LEAVES[leaf][1]))
    if choice == 2:
        return random_object(random, depth - 1, has_any=has_any)
    item = random_kind(random, depth - 1, has_any=has_any)

    def items():
        return [item.draw() if random.random() < 0.9 else None for _ in range(random.randrange(4))]

    if choice == 3:
        return Kind(list[item.annotation | None], item.arrow and pa.list_(item.arrow), items)
    return Kind(
        dict[str, item.annotation | None],
        item.arrow and pa.map_(pa.string(), item.arrow),
        lambda: dict(zip(random.sample(NAMES, 3), items(), strict=False)),
    )


def random_object(random, depth, *, has_any):
    fields = {name: random_kind(random, depth, has_any=has_any) for name in random.sample(NAMES, 3)}
    optional = {name: (each.annotation | None, None) for name, each in fields.items()}

    def draw():
        present = [name for name in fields if random.random() < 0.85]
        return {name: fields[name].draw() if random.random() < 0.9 else None for name in present}

    arrow = None if has_any else pa.struct({name: each.arrow for name, each in fields.items()})
    return Kind(pydantic.create_model("Model", **optional), arrow, draw)


def random_case(seed, schema_kind):
    """Return a schema, some values, and what each should be after a round trip."""
    kind = random_object(Random(seed), 2, has_any=schema_kind != "arrow")
    values = [kind.draw() for _ in range(6)]
    if schema_kind == "json":
        return "json", values, values
    expected = [kind.annotation.model_validate(each).model_dump() for each in values]
    return (kind.annotation if schema_kind == "model" else pa.schema(kind.arrow)), values, expected


def comparable(value, is_top=True):
    """Drop the nulls at the top level, and keep Python from taking True for 1."""
    if isinstance(value, dict):
        return {
            name: comparable(each, False) for name, each in value.items() if not is_top or each is not None
        }
    if isinstance(value, list):
        return [comparable(each, False) for each in value]
    return (value,) if isinstance(value, bool) else value


def through_columns(values, function, batch_format, schema, record_columns=None):
    """Return the rows that are written for each value, or the reason why it does not match the schema."""
    columns, found = ColumnBatches([TOPIC], batch_format, schema, record_columns), []
    records = [
        Record(
            topic=TOPIC,
            partition=0,
            offset=at,
            timestamp_ms=0,
            key=None,
            value=encode_value(each),
            headers=(),
        )
        for at, each in enumerate(values)
    ]
    while left := records[len(found) :]:
        plan = columns.inference and columns.plan(left, ([], []))
        left = left[: plan.size] if plan else left
        batch = columns.decode(left, plan, has_sink=True)
        written = iter(columns.encode([function(batch.argument)], batch) if batch.records else ())
        found += [batch.left_out.get(at) or [*map(json.loads, next(written))] for at in range(len(left))]
    return found


def twice_in_reverse(batch):
    count = len(batch["_offset"])
    rows = [*reversed(range(count))] * 2
    return {name: column[rows] for name, column in batch.items()} if type(batch) is dict else batch.take(rows)


@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 120), marks=pytest.mark.slow)], ids=len)
@pytest.mark.parametrize("schema_kind", ["json", "model", "arrow"])
@pytest.mark.parametrize("batch_format", FORMATS)
def test_a_function_that_returns_its_columns_changes_nothing(batch_format, schema_kind, seeds):
    kept = 0
    for seed in seeds:
        schema, values, expected = random_case(seed, schema_kind)
        arguments = (
            (twice_in_reverse, ["partition", "offset"], 2) if seed % 2 else (lambda batch: batch, None, 1)
        )
        function, record_columns, copies = arguments
        found = through_columns(values, function, batch_format, schema, record_columns)
        for rows, value in zip(found, expected, strict=True):
            if isinstance(rows, str):
                assert schema_kind == "json", seed
                assert "declare the types" in rows, seed
                assert rows.startswith(tuple(value)), seed
            else:
                assert list(map(comparable, rows)) == [comparable(value)] * copies, seed
                kept += 1
    # Many of the random values have a field of several types, which no inferred column holds.
    assert kept >= (1 if schema_kind == "json" else 4) * len(seeds)


@pytest.mark.parametrize("batch_format", FORMATS)
def test_new_cells_do_not_depend_on_each_other(batch_format):
    for seed in range(10):
        random = Random(seed)
        cells = [any_json(random, 3) for _ in range(8)]
        column = {"x": pd.Series(cells, dtype=object)}
        returned = pd.DataFrame(column) if batch_format == "pandas" else {"x": cells}
        found = through_columns([{}] * 8, lambda _, same=returned: same, batch_format, None)
        assert comparable(found, False) == comparable([[{"x": each}] for each in cells], False), seed


def test_producers_serdes_and_results_change_nothing():
    for seed in range(300):
        value = [any_json(Random(seed), 3)]
        for encode in (encode_value, encode_result, serde.json.serialize):
            assert comparable(json.loads(encode(value))) == comparable(value), seed


@pytest.mark.slow
@pytest.mark.parametrize("schema_kind", ["json", "model", "arrow"])
@pytest.mark.parametrize("batch_format", FORMATS)
def test_values_pass_through_a_cluster_as_columns(batch_format, schema_kind):
    schema, values, expected = random_case(1000 + FORMATS.index(batch_format), schema_kind)
    with ColumnWorld() as world:
        world.send(list(map(encode_value, values)))
        world.call(
            lambda batch: batch,
            batch_format=batch_format,
            schema=schema,
            batch_size=4,
            dead_letter_on=InvalidRecord,
        )
        written = world.results()
        letters = world.records(DEAD) if len(written) < len(values) else []
    # Only a record with a field of several types may fail, and only if the columns are inferred.
    assert all(b"declare the types" in dict(letter.headers)["dead.error"] for letter in letters)
    dead = [int(letter.key) for letter in letters]
    assert {at: comparable(row) for at, row in written.items()} == {
        at: comparable(each) for at, each in enumerate(expected) if at not in dead
    }


@pytest.mark.slow
def test_values_pass_through_a_cluster_as_outputs_and_results():
    values = [{"x": any_json(Random(seed), 3)} for seed in range(40)]

    def echo(task):
        task.result = task.json()["x"], True
        return task.json()

    async def put():
        async with world.log() as log, log.queue(TOPIC, group="workers") as queue:
            return [await queue.put(each, key=at) for at, each in enumerate(values)]

    async def results():
        async with world.log() as log, log.queue(TOPIC, group="workers") as queue:
            return [json.loads(await queue.result(each)) for each in ids]

    with ColumnWorld() as world:
        ids = world.run(put())
        world.call(echo, batch_size=None, batch_format=None, schema=None, order="none")
        outputs = sorted(world.records(OTHER), key=lambda each: int(each.key))
        assert comparable([json.loads(each.value) for each in outputs]) == comparable(values)
        assert comparable(world.run(results())) == comparable([[each["x"], True] for each in values])


MOMENT = datetime(2027, 1, 2, 3, 4, 5, tzinfo=UTC)
TYPES = {
    "a tuple, set, array or tensor": [(1, 2), {1, 2}, np.array([1, 2])],
    "`datetime` or `Timestamp` in UTC": [MOMENT, pd.Timestamp(MOMENT)],
    "`datetime64` or a time without a zone": [
        MOMENT.replace(tzinfo=None),
        np.datetime64("2027-01-02T03:04:05"),
    ],
    "`timedelta`, `Timedelta` or `timedelta64`": [
        timedelta(0, 5),
        pd.Timedelta(5, "s"),
        np.timedelta64(5, "s"),
    ],
    "`Decimal`, and likewise `UUID`": [Decimal("1.50")],
    "`None`, `NA` or `NaT`": [None, pd.NA, pd.NaT, np.datetime64("NaT", "ns")],
    "NaN": [float("nan"), np.float32("nan")],
    "infinity": [float("inf")],
    '`b"hi"`': [b"hi"],
    "bytes that are not UTF-8": [b"\xff"],
}


def shown(write):
    try:
        return f"`{json.dumps(write())}`"
    except (InvalidRecord, SerializationError) as error:
        return "an error" if "'x'" in str(error) else str(error)


def test_the_manuals_table_shows_what_is_written():
    schema = pa.schema({"n": pa.int64()})
    lines = ["| a field holds | JSON | in a NumPy column of `log.process` |", "| --- | --- | --- |"]
    for name, examples in TYPES.items():
        (sent,) = {shown(lambda x=x: json.loads(encode_value({"x": x}))["x"]) for x in examples}
        (cell,) = {
            shown(lambda x=x: through_columns([{}], lambda _: {"x": [x]}, "numpy", schema)[0][0]["x"])
            for x in examples
        }
        lines.append(f"| {name} | {sent} | {'the same' if cell == sent else cell} |")
    assert json.loads(encode_value([UUID(int=1)])) == [str(UUID(int=1))]
    table = "\n".join(lines)
    assert table in (Path(__file__).parents[1] / "docs/use/records.md").read_text(), table
