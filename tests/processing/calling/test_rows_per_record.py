"""Tests functions with ``batch_format`` that filter, split or yield their rows."""

import asyncio
import json
import re

import numpy as np
import pyarrow.compute as pc
import pytest

from raftlog import Output
from raftlog.errors import InvalidRecord, UnknownTopic
from tests.client.transaction_kit import OTHER, TOPIC
from tests.processing.calling.column_kit import DEAD, ColumnWorld

pytestmark = [pytest.mark.filterwarnings("ignore:::ray"), pytest.mark.slow]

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
    world.call(counted(split, sizes), batch_format=batch_format, batch_size=6, **settings)
    assert (world.rows(), sum(sizes)) == (WORDS, 12)
    assert max(sizes) > 1


def test_a_filter_may_sort_its_rows_and_drop_whole_batches(world):
    sizes = []
    keep = counted(lambda rows: rows[rows["likes"] > 8].sort_values("likes", ascending=False), sizes)
    world.call(keep, batch_format="pandas", batch_size=6)
    assert ({at: row["likes"] for at, row in world.results().items()}, sizes) == (
        {9: 9, 10: 10, 11: 11},
        [6, 6],
    )


def test_records_of_two_topics_with_the_same_offset_are_told_apart(world):
    async def send():
        async with world.log() as log, log.producer() as producer:
            await log.create_topic("more", partitions=1)
            for at in (100, 101):
                await producer.send("more", {"text": f"a{at} b{at}"}, key=at, partition=0)

    world.run(send())
    world.call(split_numpy, source=[TOPIC, "more"], batch_size=14, batch_ms=500)
    assert world.rows() == WORDS | {at: [{"word": f"a{at}"}, {"word": f"b{at}"}] for at in (100, 101)}


@pytest.mark.parametrize("semantics", ["exactly-once", "at-most-once"])
def test_a_result_that_cannot_be_paired_stops_the_worker_after_one_call(world, semantics):
    sizes = []
    split = counted(lambda batch: {"word": split_numpy(batch)["word"]}, sizes)
    with pytest.raises(InvalidRecord, match=r"5 rows for 4 records.*keep the columns _partition and _offset"):
        world.call(split, batch_size=4, semantics=semantics, retries=0, dead_letter_on=InvalidRecord)
    assert (sizes, world.rows()) == ([4], {})
    with pytest.raises(UnknownTopic):  # The topic is created for the first dead letter.
        world.records(DEAD)


def test_a_program_that_follows_the_errors_advice_loses_nothing(world):
    def split(batch):
        pairs = [(row, word) for row, text in enumerate(batch["text"]) for word in text.split()]
        return batch, [row for row, _ in pairs], [word for _, word in pairs]

    with pytest.raises(InvalidRecord) as raised:
        world.call(lambda batch: {"result": split(batch)[2]}, batch_size=4)
    advice = re.search(r"as in (\{.*\})", str(raised.value))[1]
    follows_advice = eval(f"lambda batch, rows, results: {advice}")
    world.call(lambda batch: follows_advice(*split(batch)), batch_size=4)
    assert world.rows() == {at: [{"result": row["word"]} for row in rows] for at, rows in WORDS.items()}


def test_a_record_with_one_bad_row_writes_none_of_its_rows(world):
    def split(batch):
        rows = split_numpy(batch)
        is_bad = [(at, word) == (3, "second") for at, word in zip(rows["_offset"], rows["word"], strict=True)]
        return rows | {
            "word": [object() if bad else word for bad, word in zip(is_bad, rows["word"], strict=True)]
        }

    world.call(split, dead_letter_on=InvalidRecord)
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

    world.call(Stage, batch_size=4, threads=threads)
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
