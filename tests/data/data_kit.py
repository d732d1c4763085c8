"""Helpers for the tests of Ray Data."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

from waiting import PATIENCE_S

import raftlog
from raftlog.client.admin.groups import GroupAdmin
from raftlog.data.planning import estimate_sizes, find_spans
from raftlog.data.spans import Span


def fill(log: raftlog.Log, topic: str, values: Iterable[int], partitions: int = 1) -> None:
    """Write numbers, each keyed by its last digit. Create the topic if it does not exist."""
    log.create_topic(topic, partitions=partitions, exist_ok=True)
    with log.producer() as producer:
        for value in values:
            producer.send(topic, b"%d" % value, key=b"%d" % (value % 10))


def abort(log: raftlog.Log, topic: str, values: Iterable[int]) -> None:
    """Write numbers in a transaction that is aborted."""
    with log.producer(transactional_id=f"abort-{topic}") as producer:
        txn = producer.transaction().begin()
        for value in values:
            txn.send(topic, b"%d" % value, key=b"%d" % (value % 10)).result(PATIENCE_S)
        txn.abort()
    settle(log, topic)


def settle(log: raftlog.Log, topic: str) -> None:
    """Wait until the topic has no open transactions, which means that all markers have been written."""
    deadline = time.monotonic() + PATIENCE_S
    while log.open_transactions(topic):
        assert time.monotonic() < deadline, "a transaction is still open after the timeout"


def numbers(log: raftlog.Log, topic: str, **settings: Any) -> list[int]:
    """Return the numbers that a consumer reads from the topic, sorted."""
    with log.consumer(topic, **settings) as consumer:
        return sorted(int(record.value) for record in consumer.records(until="end"))


def rows(ds: Any) -> list[int]:
    """Return the numbers in a Dataset's ``value`` column, sorted."""
    return sorted(int(row["value"]) for row in ds.take_all())


def spans_of(log: raftlog.Log, *topics: str, **options: Any) -> list[Span]:
    """Return the offset ranges (spans) that ``read_topic`` would read with these options."""
    wanted: dict[str, Any] = {
        "start": "earliest",
        "end": "latest",
        "group": None,
        "isolation": "read_committed",
    } | options
    runtime = log._connected()
    found = find_spans(log, topics, **wanted)
    return runtime.io.call(estimate_sizes(runtime.cluster, found, wanted["isolation"]))


def dies_once(marker: Path, row: bytes) -> Callable[[Any], Any]:
    """Return an identity function for ``map_batches`` that kills its worker the first time it sees
    ``row``.
    """

    def pass_on(table: Any) -> Any:
        if row in table["value"].to_pylist() and not marker.exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return table

    return pass_on


def positions(log: raftlog.Log, group: str, places: Sequence[tuple[str, int]]) -> dict[Any, int]:
    """Return the group's committed offsets for these partitions."""
    runtime = log._connected()
    return runtime.io.call(GroupAdmin(runtime.cluster).committed(group, list(places), 30.0))
