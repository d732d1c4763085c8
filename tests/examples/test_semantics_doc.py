"""Checks the manual's statements about errors and delivery semantics, and runs its example programs."""

import re
import sqlite3
from collections.abc import Iterator
from contextlib import closing

import pytest
from waiting import PATIENCE_S

import raftlog
from raftlog import errors
from raftlog.config import ConsumerConfig, ProducerConfig
from raftlog.testing.local_cluster import LocalCluster
from tools import manual

PAGES = (
    "use/records",
    "use/groups",
    "process/basics",
    "use/transactions",
    "use/queues",
    "start/how-it-works",
)
TEXT = "".join(manual.read(manual.DOCS / f"{name}.md") for name in PAGES)
SINK = manual.recipe("stored_offsets")
CLASSES = ("retriable", "abortable", "fatal")


def error_rows() -> dict[str, list[str]]:
    """Return the error classes that the manual's table lists for each kind of error."""
    rows = re.findall(r"^\| `?(error\.\w+|none of them)`? \|.*\| (.*) \|$", TEXT, re.MULTILINE)
    return {kind: names.split(", ") for kind, names in rows}


@pytest.mark.parametrize("kind", [*(f"error.{name}" for name in CLASSES), "none of them"])
def test_errors_are_of_the_class_they_are_listed_under(kind: str) -> None:
    named = error_rows()[kind]
    assert len(named) >= 3
    for name in named:
        error = getattr(errors, name)
        flags = [flag for flag in CLASSES if getattr(error, flag)]
        assert flags == ([kind.removeprefix("error.")] if "." in kind else []), name


def test_an_error_is_of_one_class_at_most() -> None:
    found = [each for each in vars(errors).values() if isinstance(each, type) and issubclass(each, Exception)]
    assert len(found) > 40
    for error in found:
        assert sum(getattr(error, flag) for flag in CLASSES) <= 1, error.__name__


def test_documented_modes_match_the_settings() -> None:
    modes = {mode.strip('"') for mode in re.findall(r"^\| `(\"[a-z-]+\")` \|", TEXT, re.MULTILINE)}
    assert modes == set(ConsumerConfig.presets) == set(ProducerConfig.presets)


@pytest.fixture
def log() -> Iterator[raftlog.Log]:
    """A cluster with ten orders."""
    with LocalCluster() as cluster:
        for topic in ("payments", "receipts"):
            cluster.log.create_topic(topic, partitions=2)
        with cluster.log.producer() as producer:
            producer.send_batch(
                "payments", [b"order %d" % n for n in range(10)], [b"%d" % n for n in range(10)]
            )
        yield cluster.log


def test_the_transaction_moves_records_and_positions(log: raftlog.Log) -> None:
    exec(manual.example("transaction"), {"log": log})
    # ``committed`` waits until the transaction markers are written.
    with log.consumer("payments", group="copy") as consumer:
        copied = sum(consumer.committed(("payments", partition)) or 0 for partition in range(2))
    assert copied > 0
    with log.consumer("receipts") as consumer:
        seen = 0
        while seen < copied and (records := consumer.poll(timeout=PATIENCE_S)):
            seen += len(records)
        assert seen == copied


@pytest.mark.slow
def test_sink_that_stores_its_offset_gets_each_record_once(log: raftlog.Log) -> None:
    database = sqlite3.connect(":memory:")
    # The second run resumes from the offsets in the database.
    for _ in range(2):
        SINK["copy_payments"](log, database)
        bills = database.execute("select value from bills").fetchall()
        assert sorted(bills) == [(b"order %d" % n,) for n in range(10)]
    database.close()


@pytest.mark.slow
def test_sink_that_has_lost_its_partitions_stores_nothing_twice(log: raftlog.Log) -> None:
    with log.consumer("payments") as stalled, closing(sqlite3.connect(":memory:")) as database:
        polled = list(stalled.records(until="end"))
        # A second sink takes over from the stalled consumer, and stores all ten records.
        SINK["copy_payments"](log, database)
        for record in polled:
            SINK["store"](database, record)
        assert database.execute("select count(*) from bills").fetchone() == (10,)
        assert database.execute("select sum(next) from positions").fetchone() == (10,)


def test_sink_fails_if_its_stored_offset_no_longer_exists(log: raftlog.Log) -> None:
    with closing(sqlite3.connect(":memory:")) as database:
        SINK["copy_payments"](log, database)
        with log.producer() as producer:
            producer.send("payments", b"never stored", partition=0)
            last = producer.send("payments", b"kept", partition=0).result()
        log.delete_records("payments", {("payments", 0): last.offset})
        with pytest.raises(errors.OffsetOutOfRange):
            SINK["copy_payments"](log, database)
