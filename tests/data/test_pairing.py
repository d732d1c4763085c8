"""Tests how the rows of a batch function are paired with its records, and which values they are written with.

A seeded generator builds batch functions in all three formats, and compares each with a plain loop.
"""

from __future__ import annotations

import json
from random import Random

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
import pytest
from pydantic import BaseModel, field_validator

from raftlog.data.column_batches import ColumnBatches
from raftlog.errors import ConfigError
from raftlog.record.types import Record
from tests.processing.calling.column_kit import FORMATS, ColumnWorld

PLACE = ["_partition", "_offset"]
BIG = 1_790_000_000_000_000_001


def written(values, function, batch_format="numpy", schema="json", record_columns=None, topics=("a",)):
    """Call the function once, and return the rows of each record as JSON text."""
    columns = ColumnBatches(topics, batch_format, schema, record_columns, source_count=len(topics))
    # Every partition of every topic has the same offsets.
    places = [(topic, partition) for topic in topics for partition in (0, 1)]
    records = [
        Record(*places[at % len(places)], at // len(places), 0, b"%d" % at, texts([value])[0].encode(), ())
        for at, value in enumerate(values)
    ]
    batch = columns.decode(records, columns.inference and columns.plan(records, ([], [])), has_sink=True)
    assert not batch.left_out
    return [[row.decode() for row in rows] for rows in columns.encode([function(batch.argument)], batch)]


def texts(rows):
    """Return rows as JSON text, in which 3 differs from 3.0."""
    return [json.dumps(row, separators=(",", ":")) for row in rows]


# -- single cases --------------------------------------------------------------------------------------------

SCORES = [{"user": user, "n": n} for user, n in zip("cadb", (3, 1, 4, 2), strict=True)]


def repeated(rows):
    return rows.assign(word=[["x", "y"], [], ["z"], ["w"]]).explode("word").dropna()


@pytest.mark.parametrize(
    ("batch_format", "function", "message"),
    [
        ("numpy", lambda batch: {"y": [1]}, "1 rows for 4 records"),
        ("numpy", lambda batch: {"y": []}, "0 rows for 4 records"),
        ("numpy", lambda batch: batch | {"y": [1] * 5}, "columns of different lengths"),
        ("numpy", lambda batch: {"n": np.sort(batch["n"])}, "as the column 'n' shows"),
        ("numpy", lambda batch: {"_offset": batch["_offset"][::-1], "y": [1] * 4}, "column '_offset' shows"),
        ("numpy", lambda batch: {"_offset": [0] * 4, "y": [1] * 4}, "other values in the column '_offset'"),
        ("numpy", lambda batch: batch | {"_offset": batch["_offset"] + 100}, "belong to no record"),
        ("numpy", lambda batch: batch | {"_key": [b"new"] * 4}, "other values in the column '_key'"),
        ("pandas", lambda rows: rows[rows["n"] > 1][["n"]], "3 rows for 4 records"),
        ("pandas", lambda rows: rows.assign(y=1).sort_values("n")[["y"]], "as the DataFrame's index shows"),
        ("pandas", lambda rows: repeated(rows)[["word"]], "as the DataFrame's index shows"),
        ("pandas", lambda rows: rows.groupby("user").agg(total=("n", "sum")), "as the column 'user' shows"),
        ("pandas", lambda rows: rows.groupby(PLACE).agg(total=("n", "sum")), r"call reset_index\(\)"),
        ("pyarrow", lambda rows: rows.sort_by("n").select(["user"]), "as the column 'user' shows"),
    ],
)
def test_rows_that_cannot_be_paired_are_rejected(batch_format, function, message):
    with pytest.raises(ConfigError, match=message):
        written(SCORES, function, batch_format, record_columns=["key"])


def test_a_batch_of_one_record_follows_the_same_rules():
    with pytest.raises(ConfigError, match="2 rows for 1 records"):
        written(SCORES[:1], lambda batch: {"y": [1, 2]})


def test_several_sources_need_their_topic_too():
    with pytest.raises(ConfigError, match="keep the columns _topic and _partition and _offset"):
        written(SCORES, lambda rows: rows.head(3).drop(columns="_topic"), "pandas", topics=("a", "b"))


def test_the_remedy_for_a_groupby_works():
    def total(rows):
        return rows.groupby(PLACE).agg(total=("n", "sum")).reset_index()

    assert written(SCORES, total, "pandas") == [texts([{"total": row["n"]}]) for row in SCORES]


@pytest.mark.parametrize("empty", [{}, pd.DataFrame(), {"_partition": [], "_offset": [], "y": []}])
def test_an_empty_result_drops_the_records(empty):
    assert written(SCORES, lambda _: empty) == [[]] * 4


@pytest.mark.parametrize(
    ("inputs", "function", "outputs"),
    [
        ([True, False], np.logical_not, [False, True]),
        ([-1, 0, 1], np.negative, [1, 0, -1]),
        ([0.25, 0.75], lambda x: 1 - x, [0.75, 0.25]),
        ([0, 1, 2, 3], lambda x: x.clip(1), [1, 1, 2, 3]),
        (["A", "a"], lambda x: [text.lower() for text in x], ["a", "a"]),
    ],
)
def test_a_result_that_only_resembles_another_order_is_paired_by_position(inputs, function, outputs):
    found = written([{"x": x} for x in inputs], lambda batch: {"x": function(batch["x"])})
    assert found == [texts([{"x": x}]) for x in outputs]


def test_an_unchanged_column_of_distinct_values_confirms_the_order():
    found = written(SCORES, lambda batch: {"user": batch["user"], "n": 5 - batch["n"]})
    assert found == [texts([row | {"n": 5 - row["n"]}]) for row in SCORES]


class Flight(BaseModel):
    delay: float
    legs: list[float]


@pytest.mark.parametrize("schema", [Flight, "json"])
@pytest.mark.parametrize("batch_format", FORMATS)
def test_whole_numbers_among_floats_come_out_as_they_went_in(batch_format, schema):
    values = [{"delay": delay, "legs": [delay, 0.5]} for delay in (-3.0, 2.5, 4, 1e15)]
    assert written(values, lambda rows: rows, batch_format, schema) == [texts([value]) for value in values]


def test_a_computed_float_stays_a_float():
    assert written(SCORES[:2], lambda batch: {"y": batch["n"] * 2.0}) == [['{"y":6.0}'], ['{"y":2.0}']]


def test_a_computed_integer_stays_an_integer_beside_a_null():
    found = written([{"n": 3}, {"n": None}], lambda batch: {"y": batch["n"] * 2})
    assert found == [['{"y":6}'], ['{"y":null}']]


def test_an_integer_stays_an_integer_after_its_nulls_are_filtered_out():
    found = written([{"n": 3}, {"n": None}], lambda batch: take(batch | {"n": batch["n"] * 2}, [0]))
    assert found == [['{"n":6}'], []]


def test_the_source_of_an_untouched_field_does_not_bring_back_what_the_schema_has_removed():
    class Position(BaseModel):
        latitude: float

        @field_validator("latitude")
        @classmethod
        def blur(cls, latitude):
            return round(latitude, 0)

    class Visit(BaseModel):
        at: Position

    values = [{"at": {"latitude": 51.25}}, {"at": {"latitude": 51, "street": "secret"}}]
    assert written(values, lambda rows: rows, schema=Visit) == [['{"at":{"latitude":51.0}}']] * 2


@pytest.mark.parametrize(
    ("wrap", "unwrap"),
    [
        (lambda id: id, lambda cell: cell),
        (lambda id: {"id": id}, lambda cell: cell["id"]),
        (lambda id: [id], lambda cell: cell[0]),
    ],
)
def test_large_integers_beside_a_null_keep_their_digits_in_numpy(wrap, unwrap):
    ids = [None, BIG, -BIG - 2]
    found = written([{"x": wrap(id)} for id in ids], lambda batch: {"y": [*map(unwrap, batch["x"])]})
    assert found == [texts([{"y": id}]) for id in ids]


# -- generated functions -------------------------------------------------------------------------------------


class Review(BaseModel):
    id: int
    text: str | None
    stars: int | None
    reply_to: int | None
    price: float | None


def random_values(random):
    def maybe(value):
        return None if random.random() < 0.12 else value

    def review(id):
        return {
            "id": id,
            "text": " ".join(random.choices(["a", "bb", "ccc"], k=random.randrange(4))),
            "stars": random.randrange(5),
            "reply_to": BIG + random.randrange(1000),
            "price": random.choice([-3.0, 2.5, 7.0, 0.125]),
        }

    ids = random.sample(range(1000), random.randrange(2, 20))
    # The first record has no null, so that every field has a type.
    return [review(ids[0])] + [
        {name: value if name == "id" else maybe(value) for name, value in review(id).items()}
        for id in ids[1:]
    ]


def take(batch, rows):
    return {name: column[rows] for name, column in batch.items()}


def words_of(text):
    return text.split() if isinstance(text, str) else []


def filter_step(random):
    limit = random.randrange(1000)
    return {
        "loop": lambda row: [row] if row["id"] >= limit else [],
        "numpy": lambda batch: take(batch, batch["id"] >= limit),
        "pandas": lambda rows: rows[rows["id"] >= limit],
        "pyarrow": lambda rows: rows.filter(pc.field("id") >= limit),
    }


def sort_step(random):
    sign, order = random.choice([(1, "ascending"), (-1, "descending")])
    ignores_index = random.random() < 0.5
    # The sorts are stable, so that the rows of one record keep their order.
    return {
        "loop": lambda row: [row],
        "numpy": lambda batch: take(batch, np.argsort(sign * batch["id"], kind="stable")),
        "pandas": lambda rows: rows.sort_values(
            "id", ascending=sign > 0, kind="stable", ignore_index=ignores_index
        ),
        "pyarrow": lambda rows: rows.sort_by([("id", order)]),
    }


def split_step(random):
    def split_numpy(batch):
        words = [words_of(text) for text in batch["text"]]
        rows = np.repeat(np.arange(len(words)), np.array([*map(len, words)], int))
        return take(batch, rows) | {"word": np.array([word for some in words for word in some], object)}

    def split_pandas(rows):
        words = pd.Series([words_of(text) for text in rows["text"]], rows.index, dtype=object)
        return rows.assign(word=words).explode("word").dropna(subset="word")

    def split_arrow(rows):
        words = pa.array([words_of(text) for text in rows["text"].to_pylist()], pa.list_(pa.string()))
        return rows.take(pc.list_parent_indices(words)).append_column("word", words.flatten())

    return {
        "loop": lambda row: [row | {"word": word} for word in words_of(row["text"])],
        "numpy": split_numpy,
        "pandas": split_pandas,
        "pyarrow": split_arrow,
    }


def rename_step(random):
    old = random.choice(["stars", "reply_to", "price"])
    new = random.choice(["result", "topic", "key", "offset", "timestamp"])

    def renamed(columns):
        return {new if name == old else name: column for name, column in columns.items()}

    return {
        "loop": lambda row: [renamed(row)],
        "numpy": renamed,
        "pandas": lambda rows: rows.rename(columns={old: new}),
        "pyarrow": lambda rows: rows.rename_columns({old: new}),
    }


def drop_nulls_step(random):
    return {
        "loop": lambda row: [] if None in row.values() else [row],
        "numpy": lambda batch: take(batch, ~np.any([*map(pd.isna, batch.values())], axis=0)),
        "pandas": lambda rows: rows.dropna(),
        "pyarrow": lambda rows: rows.drop_null(),
    }


def random_case(seed, batch_format):
    """Return values, a batch function, and the rows that a plain loop gives for each value."""
    random = Random(seed)
    values = random_values(random)
    makers = [filter_step, sort_step, split_step, rename_step, drop_nulls_step]
    steps = [make(random) for make in random.sample(makers, random.randrange(1, 5))]

    def function(batch):
        for step in steps:
            batch = step[batch_format](batch)
        return batch

    expected = [[value] for value in values]
    for step in steps:
        expected = [[result for row in rows for result in step["loop"](row)] for rows in expected]
    return values, function, expected


def without_place(batch):
    if isinstance(batch, pa.Table):
        return batch.drop_columns(PLACE)
    return (
        batch.drop(columns=PLACE)
        if isinstance(batch, pd.DataFrame)
        else {n: batch[n] for n in batch if n not in PLACE}
    )


SEEDS = pytest.mark.parametrize(
    "seeds", [range(10), pytest.param(range(10, 300), marks=pytest.mark.slow)], ids=len
)


@SEEDS
@pytest.mark.parametrize("batch_format", FORMATS)
def test_a_generated_function_equals_a_plain_loop(batch_format, seeds):
    for seed in seeds:
        values, function, expected = random_case(seed, batch_format)
        schema = Review if seed % 2 else "json"
        topics = ("a",) if seed % 3 else ("a", "b")
        assert written(values, function, batch_format, schema, topics=topics) == [*map(texts, expected)], seed


@SEEDS
@pytest.mark.parametrize("batch_format", FORMATS)
def test_without_its_place_a_generated_function_is_right_or_rejected(batch_format, seeds):
    rejected_count = 0
    for seed in seeds:
        values, function, expected = random_case(seed, batch_format)
        counts = [*map(len, expected)]
        if sum(counts) == len(values) and {*counts} != {1}:
            continue  # A split whose counts match by chance is the documented limit of pairing by position.
        try:
            found = written(values, lambda batch, inner=function: without_place(inner(batch)), batch_format)
        except ConfigError:
            rejected_count += 1
        else:
            assert found == [*map(texts, expected)], seed
    assert rejected_count


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("batch_format", FORMATS)
def test_a_generated_function_writes_each_row_under_the_key_of_its_record(batch_format, seed):
    values, function, expected = random_case(seed, batch_format)
    with ColumnWorld() as world:
        world.send(values)
        world.call(function, batch_format=batch_format, schema=Review, batch_size=seed + 1)
        found = {at: texts(rows) for at, rows in world.rows().items()}
    assert found == {at: texts(rows) for at, rows in enumerate(expected) if rows}
