"""Tests functions with ``batch_format`` that filter, split or yield their rows."""

from __future__ import annotations

import asyncio
import json

import numpy as np
import pyarrow.compute as pc
import pytest

from raftlog import Output
from raftlog.errors import InvalidRecord
from tests.client.transaction_kit import OTHER, TOPIC
from tests.processing.calling.column_kit import DEAD, ColumnWorld

pytestmark = [pytest.mark.filterwarnings("ignore:::ray"), pytest.mark.slow]

PLACE = ["partition", "offset"]
TEXTS = ["first second", "", "third"] * 4
"""Every three records have three words, so the counts of rows and records match by chance."""
WORDS = {at: [{"word": word} for word in text.split()] for at, text in enumerate(TEXTS) if text}


@pytest.fixture
def world():
    with ColumnWorld() as world:
        world.send([{"text": text, "likes": at} for at, text in enumerate(TEXTS)])
        yield world


def counted(function, sizes):
    return lambda batch: sizes.append(len(batch["text"])) or function(batch)


def split_numpy(batch):
    words = [text.split() for text in batch["text"]]
    kept = {name: np.repeat(batch[name], list(map(len, words))) for name in batch if name.startswith("_")}
    return kept | {"word": [word for each in words for word in each]}


def split_pandas(rows):
    words = rows.assign(word=[text.split() for text in rows["text"]]).explode("word")
    return words.dropna(subset="word").drop(columns=["text", "likes", "at"])


def split_arrow(rows):
    words = pc.utf8_split_whitespace(rows["text"])
    split = rows.take(pc.list_parent_indices(words)).append_column("word", pc.list_flatten(words))
    return split.filter(pc.field("word") != "").drop_columns(["text", "likes", "at"])


@pytest.mark.parametrize(
    ("batch_format", "split", "settings"),
    [
        ("numpy", split_numpy, {}),
        ("numpy", split_numpy, {"semantics": "at-most-once"}),
        ("pandas", split_pandas, {"order": "none"}),
        ("pyarrow", split_arrow, {"order": "key"}),
    ],
)
def test_the_reserved_columns_pair_rows_in_whole_batches(world, batch_format, split, settings):
    sizes = []
    world.call(
        counted(split, sizes), batch_format=batch_format, record_columns=PLACE, batch_size=6, **settings
    )
    assert (world.rows(), sum(sizes)) == (WORDS, 12)
    assert max(sizes) > 1


def test_a_filter_may_sort_its_rows_and_drop_whole_batches(world):
    sizes = []
    keep = counted(lambda rows: rows[rows["likes"] > 8].sort_values("likes", ascending=False), sizes)
    world.call(keep, batch_format="pandas", record_columns=PLACE, batch_size=6)
    assert ({at: row["likes"] for at, row in world.results().items()}, sizes) == (
        {9: 9, 10: 10, 11: 11},
        [6, 6],
    )


@pytest.mark.parametrize("record_columns", [PLACE, ["topic", *PLACE]])
def test_records_of_two_topics_with_the_same_offset_are_told_apart(world, record_columns):
    async def send():
        async with world.log() as log, log.producer() as producer:
            await log.create_topic("more", partitions=1)
            for at in (100, 101):
                await producer.send("more", {"text": f"a{at} b{at}"}, key=at, partition=0)

    world.run(send())
    world.call(
        split_numpy, source=[TOPIC, "more"], record_columns=record_columns, batch_size=14, batch_ms=500
    )
    assert world.rows() == WORDS | {at: [{"word": f"a{at}"}, {"word": f"b{at}"}] for at in (100, 101)}


def split_keeping_likes(batch):
    pairs = [
        (n, word) for n, text in zip(batch["likes"], batch["text"], strict=True) for word in text.split()
    ]
    return {"likes": [n for n, _ in pairs], "word": [word for _, word in pairs]}


@pytest.mark.parametrize(
    ("batch_format", "split", "batch_size"),
    [
        ("numpy", split_keeping_likes, 4),
        ("numpy", split_numpy, 4),
        ("pandas", lambda rows: split_pandas(rows)[["word"]], 3),
    ],
)
def test_without_them_the_function_gets_one_record_at_a_time(world, batch_format, split, batch_size, caplog):
    sizes = []
    world.call(counted(split, sizes), batch_format=batch_format, batch_size=batch_size)
    assert {at: [{"word": row["word"]} for row in rows] for at, rows in world.rows().items()} == WORDS
    assert sizes == [batch_size] + [1] * 12
    (message,) = (each for each in caplog.messages if "one record at a time" in each)
    assert 'record_columns=["partition", "offset"]' in message


def test_at_most_once_does_not_call_the_function_again(world):
    sizes = []
    with pytest.raises(InvalidRecord, match="keep the columns _partition and _offset"):
        world.call(counted(split_keeping_likes, sizes), batch_size=4, semantics="at-most-once")
    assert (sizes, world.rows()) == ([4], {})


def test_a_chunker_whose_counts_match_by_chance_is_repeated_for_each_batch(world):
    sizes = []
    world.call(counted(split_keeping_likes, sizes), batch_size=3)
    assert {at: [{"word": row["word"]} for row in rows] for at, rows in world.rows().items()} == WORDS
    assert sizes == [3, 1, 1, 1] * 4


@pytest.mark.parametrize(("semantics", "repeated"), [("exactly-once", [1] * 4), ("at-most-once", [])])
def test_clipped_values_affect_only_their_batch(world, semantics, repeated, caplog):
    sizes = []
    clip = counted(lambda batch: {"likes": batch["likes"].clip(1)}, sizes)
    world.call(clip, batch_size=4, semantics=semantics)
    assert world.results() == {at: {"likes": max(at, 1)} for at in range(12)}
    assert sizes == [4, *repeated, 4, 4]
    (message,) = (logged for logged in caplog.messages if "np.clip" in logged)
    assert "A chunker needs _partition and _offset" in message


@pytest.mark.parametrize("semantics", ["exactly-once", "at-most-once"])
@pytest.mark.parametrize(
    ("batch_format", "keep"),
    [
        ("pandas", lambda rows: rows.drop_duplicates("text")),
        ("pyarrow", lambda rows: rows.take([2, 1, 0])),
        ("numpy", lambda batch: {name: column[:3] for name, column in batch.items()}),
    ],
)
def test_a_filter_is_paired_by_the_default_columns(world, batch_format, keep, semantics):
    sizes = []
    world.call(counted(keep, sizes), batch_format=batch_format, batch_size=12, semantics=semantics)
    assert {at: row["likes"] for at, row in world.results().items()} == {0: 0, 1: 1, 2: 2}
    assert sizes == [12]


def test_a_chunkers_own_offsets_are_not_taken_for_those_of_the_records():
    def split(rows):
        words = split_pandas(rows)
        return words.assign(offset=words.groupby(level=0).cumcount())

    with ColumnWorld() as world:

        async def send():
            async with world.log() as log, log.producer() as producer:
                await producer.send_batch(TOPIC, [{"text": "a b"}, {"text": "c d"}], [0, 0], partition=0)

        world.run(send())
        world.call(split, batch_format="pandas")
        assert [row.get("offset") for row in world.rows()[0]] == [0, 1, 0, 1]


@pytest.mark.parametrize(
    ("function", "count", "warned_at"),
    [
        (lambda rows: rows.dropna(), 12, 12),
        (lambda rows: rows.dropna(), 300, 100),
        (lambda rows: rows.dropna(subset=["text"]), 12, None),
        (lambda rows: rows[["text"]].head(0), 12, None),
        (lambda rows: rows[rows["likes"] == 70], 300, None),
    ],
)
def test_a_function_that_drops_every_row_gets_one_warning(function, count, warned_at, caplog):
    with ColumnWorld() as world:
        world.send([{"text": "a", "likes": at} for at in range(count)])
        world.call(function, batch_format="pandas", batch_size=50)
    warnings = [logged for logged in caplog.messages if "subset=" in logged]
    assert [f"first {warned_at} records" in warning for warning in warnings] == [True] * bool(warned_at)


def test_repeated_results_keep_their_batches_if_another_column_confirms_the_order(world):
    sizes = []
    world.call(counted(lambda batch: batch | {"likes": batch["likes"].clip(1)}, sizes), batch_size=6)
    assert sizes == [6, 6]


def test_a_changed_reserved_column_stops_the_worker(world):
    with pytest.raises(InvalidRecord, match="other values in the column '_offset'"):
        world.call(lambda batch: batch | {"_offset": batch["_offset"] + 100}, record_columns=PLACE)
    assert world.rows() == {}


def test_a_record_with_one_bad_row_writes_none_of_its_rows(world):
    def split(batch):
        rows = split_numpy(batch)
        is_bad = [(at, word) == (3, "second") for at, word in zip(rows["_offset"], rows["word"], strict=True)]
        return rows | {
            "word": [object() if bad else word for bad, word in zip(is_bad, rows["word"], strict=True)]
        }

    world.call(split, record_columns=PLACE, dead_letter_on=InvalidRecord)
    assert world.rows() == {at: rows for at, rows in WORDS.items() if at != 3}
    assert [each.key for each in world.records(DEAD)] == [b"3"]


@pytest.mark.parametrize("threads", [1, 3])
def test_an_async_class_may_yield_its_rows_in_any_order_from_one_buffer(world, threads):
    class Stage:
        async def __call__(self, batch):
            row = {"_partition": [0], "_offset": np.zeros(1, int)}
            for offset, text in reversed(list(zip(batch["_offset"], batch["text"], strict=True))):
                for word in text.split():
                    await asyncio.sleep(0)
                    row["_offset"][0], row["word"] = offset, [word]
                    yield row

    world.call(Stage, record_columns=PLACE, batch_size=4, threads=threads)
    assert world.rows() == WORDS


def test_an_async_generator_of_single_records_works_like_a_plain_one(world):
    async def split(record):
        row = {}
        for row["word"] in record.json()["text"].split():
            await asyncio.sleep(0)
            yield Output(row, record.key)

    world.call(split, batch_size=None, batch_format=None, schema=None)
    assert world.rows() == WORDS


def test_an_async_generator_that_fails_writes_nothing_for_that_record(world):
    async def echo(batch):
        for likes in batch["likes"]:
            yield {"n": [likes]}
            assert likes != 5

    world.call(echo, dead_letter_on=AssertionError)
    assert sorted(json.loads(each)["n"] for each in world.read(OTHER)) == [*range(5), *range(6, 12)]


def test_a_result_that_happens_to_equal_the_offsets_does_not_hide_repeated_keys(world):
    def split(rows):
        return split_pandas(rows).reset_index(drop=True).assign(offset=lambda words: words.index)

    world.call(split, batch_format="pandas", batch_size=3)
    assert {at: [{"word": row["word"]} for row in rows] for at, rows in world.rows().items()} == WORDS
