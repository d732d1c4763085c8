"""The inputs of the windows and joins in ``_jobs.py``. All are JSON records of about 100 bytes."""

import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from random import Random
from typing import Final, Literal, NamedTuple

from _clicks import PAGES, PARTITIONS, USERS, steadily

import raftlog
from raftlog.record.batch import Compression
from raftlog.record.codec import BatchBuilder
from raftlog.record.partitioner import murmur2

BATCH_BYTES_MAX: Final = 1 << 20
UNIQUE_SPAN_MS: Final = 50_000
"""Clicks with unique pages share this much event time, so that all of them fall into one window."""
CLOSING_CLICKS: Final = 100
"""This many clicks follow the unique ones two minutes later, and close their window."""


class Input(NamedTuple):
    """Describes the records that a job reads.

    Args:
        keyed_by: With "user", the records go to the partitions in turn, and need a ``regroup``. With "page",
            each page has its partition. With "pair", each key has a right record and then a left one.
        topics: The number of topics, which get the records in turn.
        pages: The number of pages. With None, each click has a page of its own.
        apart_ms: The event time between two records.
        invalid: The share of records whose user is a list, which no aggregate accepts.
        batch_records: The number of records in each batch of a backlog.
        is_skewed: Whether pages follow Zipf's law, users are strings, and records have an amount.
        partitions: The number of partitions of each topic.
    """

    keyed_by: Literal["user", "page", "pair"]
    topics: int = 1
    pages: int | None = PAGES
    apart_ms: float = 1.0
    invalid: float = 0.0
    batch_records: int = 1200
    is_skewed: bool = False
    partitions: int = PARTITIONS


class Row(NamedTuple):
    """One record, with its place and the fields that its value holds. An invalid record has no user."""

    topic: int
    partition: int
    key: bytes
    timestamp_ms: int
    value: bytes
    page: bytes
    user: int | None
    amount: float


def rows_of(shape: Input, count: int) -> list[Row]:
    """Return the records of an input, whose times begin at a full hour of yesterday."""
    rng = Random(1)
    first_ms = (int(time.time()) // 3600 - 24) * 3_600_000
    hash_of = cache(murmur2)
    rows = []
    for number, (page_number, after_ms) in enumerate(_pages_and_times(shape, count, rng)):
        page = b"/page/%d" % page_number
        user = rng.randrange(USERS)
        timestamp_ms = first_ms + after_ms
        is_invalid = rng.random() < shape.invalid
        amount = 0.0

        if shape.is_skewed:
            amount = rng.randrange(40_000) / 4  # Sums of quarters are exact in any order.
            fields = b'"user":"user-%d","amount":%a,"session":"%032x"' % (user, amount, rng.getrandbits(128))
        elif shape.keyed_by == "pair":
            fields = b'"user":%d,"at":%d,"session":"%036x"' % (user, timestamp_ms, rng.getrandbits(144))
        else:
            user_json = b"[%d]" % user if is_invalid else b"%d" % user
            fields = b'"user":%s,"session":"%056x"' % (user_json, rng.getrandbits(224))
        value = b'{"page":"%s",%s}' % (page, fields)

        if shape.keyed_by == "user":
            key = b"%d" % user
            partition = number % shape.partitions
        else:
            key = page if shape.keyed_by == "page" else b"%d" % (number // 2)
            partition = (hash_of(key) & 0x7FFFFFFF) % shape.partitions
        topic = shape.topics - 1 - number % shape.topics
        rows.append(
            Row(topic, partition, key, timestamp_ms, value, page, None if is_invalid else user, amount)
        )
    return rows


def _pages_and_times(shape: Input, count: int, rng: Random) -> Iterator[tuple[int, int]]:
    """Yield the page of each record, and its time in milliseconds after the first record."""
    if shape.pages is None:
        for number in range(count):
            is_closing = number >= count - CLOSING_CLICKS
            yield number, 120_000 if is_closing else number * UNIQUE_SPAN_MS // count
        return
    weights = [1 / rank for rank in range(1, shape.pages + 1)] if shape.is_skewed else None
    for number, page in enumerate(rng.choices(range(shape.pages), weights, k=count)):
        yield page, int(number * shape.apart_ms)


def write_backlog(log: raftlog.Log, topics: Sequence[str], rows: Iterable[Row], batch_records: int) -> None:
    """Write the records in batches of exactly this size, which would otherwise depend on the load."""
    by_place = defaultdict(list)
    for row in rows:
        by_place[topics[row.topic], row.partition].append(row)
    with log.producer() as producer:
        for (topic, partition), some in by_place.items():
            for start in range(0, len(some), batch_records):
                batch = BatchBuilder(BATCH_BYTES_MAX)
                for row in some[start : start + batch_records]:
                    batch.append(row.timestamp_ms, row.key, row.value)
                producer._send_encoded(topic, partition, batch.build(Compression.LZ4), batch.count)


def write_steadily(log: raftlog.Log, topics: Sequence[str], rows: Sequence[Row], per_s: float) -> None:
    """Write the records one at a time, at this rate."""
    with log.producer() as producer:
        for row in steadily(rows, per_s):
            producer.send(topics[row.topic], row.value, row.key, (), row.partition, row.timestamp_ms)
