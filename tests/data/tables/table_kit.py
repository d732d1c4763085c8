"""Helpers shared by the tests of all table formats."""

from __future__ import annotations

import json
from typing import Any

import pyarrow as pa

import raftlog
from raftlog.data.tables.attempts import Attempts
from raftlog.data.tables.changes import Changes
from raftlog.data.tables.positions import Place, Step

TOPIC_ID = "0a" * 16


class Clock:
    """A fake clock that advances only when ``wait`` is called."""

    def __init__(self) -> None:
        self.now = 0.0

    def wait(self, seconds: float) -> None:
        self.now += seconds


def patient() -> Attempts:
    """Return a retry policy whose backoff takes no real time."""
    clock = Clock()
    return Attempts(lambda: clock.now, clock.wait)


def changes(kept: list[int], deleted: list[int]) -> Changes:
    """Return the changes that upsert ``kept`` and delete ``deleted``. A row's only column is its key."""
    return Changes(*(pa.table({"number": pa.array(each, pa.int64())}) for each in (kept, deleted)))


def step(start: int | None, end: int, group: str = "lake", topic_id: str = TOPIC_ID) -> Step:
    """Return a Step that advances the topic's only partition from ``start`` to ``end``."""
    place = Place(topic_id, 0)
    return Step(group, {topic_id: "orders"}, {} if start is None else {place: start}, {place: end})


def send(log: raftlog.Log, topic: str, *records: tuple[Any, Any]) -> None:
    """Send (key, value) pairs as JSON. A value of None is sent as a tombstone."""
    log.create_topic(topic, partitions=2, exist_ok=True)
    with log.producer() as producer:
        for key, value in records:
            producer.send(topic, value and json.dumps(value).encode(), key=json.dumps(key).encode())
