"""Tests writing datasets to topics on a real Ray cluster. Every row is written once, whatever fails."""

from __future__ import annotations

import pickle
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
import ray
import ray.data
from waiting import PATIENCE_S

import raftlog
from raftlog.data import sink
from raftlog.data.groups import transactional_id
from raftlog.data.run_settings import all_or_nothing
from raftlog.errors import (
    ConfigError,
    GroupNotEmpty,
    InvalidRecord,
    InvalidTopic,
    RaftlogError,
    StaleOffsets,
    UnknownTopic,
)
from tests.data.data_kit import dies_once, fill, numbers, positions, rows, settle
from tests.schemas.schema_kit import Order

pytestmark = [pytest.mark.ray, pytest.mark.usefixtures("ray_data")]


def copy(ds: Any, topic: str, log: raftlog.Log, group: str | None = None, **options: Any) -> None:
    """Write a Dataset's keys and values to a topic. If ``group`` is given, commit the source offsets too."""
    commit = None if group is None else (group, raftlog.offsets_of(ds))
    raftlog.write_topic(ds, topic, value="value", key="key", commit=commit, log=log, **options)


def test_count_before_the_write_writes_nothing(log: raftlog.Log) -> None:
    fill(log, "counted", range(1000), partitions=3)
    log.create_topic("counted-out", partitions=2)
    ds = raftlog.read_topic("counted", group="counters", log=log)
    doubled = ds.map_batches(lambda table: table, batch_format="pyarrow")
    assert doubled.count() == 1000
    assert numbers(log, "counted-out") == []
    copy(doubled, "counted-out", log, "counters")
    assert doubled.count() == 1000
    assert numbers(log, "counted-out") == [*range(1000)]
    assert rows(raftlog.read_topic("counted", group="counters", log=log)) == []


def test_order_and_keys_are_kept(log: raftlog.Log) -> None:
    log.create_topic("ordered-out", partitions=3)
    ds = ray.data.range(20_000, override_num_blocks=7).map_batches(
        lambda batch: {"key": [b"%d" % (each % 11) for each in batch["id"]], "value": batch["id"].astype(str)}
    )
    copy(ds, "ordered-out", log)
    by_key: dict[bytes | None, list[int]] = {}
    with log.consumer("ordered-out") as consumer:
        for record in consumer.records(until="end"):
            by_key.setdefault(record.key, []).append(int(record.value))
    assert by_key == {b"%d" % key: [*range(key, 20_000, 11)] for key in range(11)}


@pytest.mark.parametrize("semantics", ["exactly-once", "at-least-once"])
def test_a_topic_that_is_read_and_written_is_a_copy(log: raftlog.Log, semantics: str) -> None:
    name, copied = f"original-{semantics}", f"copy-{semantics}"
    log.create_topic(name, partitions=3)
    log.create_topic(copied, partitions=3)
    with log.producer() as producer:
        for n in range(500):
            headers = [("n", b"%d" % n), ("n", None)] if n % 3 else []
            key = None if n % 5 == 0 else b"%d" % (n % 7)
            value = None if n % 11 == 0 else b"%d" % n
            producer.send(name, value, key=key, headers=headers, timestamp_ms=10**12 + n * n)
    ds = raftlog.read_topic(name, log=log)
    ds = ds.map_batches(lambda table: table, batch_format="pyarrow")
    raftlog.write_topic(
        ds,
        copied,
        value="value",
        key="key",
        partition="partition",
        headers="headers",
        timestamp="timestamp",
        semantics=semantics,  # type: ignore[arg-type]
        log=log,
    )

    def content(topic: str) -> list[Any]:
        with log.consumer(topic) as consumer:
            return sorted(
                (
                    (each.partition, each.timestamp_ms, each.key, each.value, each.headers)
                    for each in consumer.records(until="end")
                ),
                key=repr,
            )

    assert len(content(name)) == 500
    assert content(copied) == content(name)
    with pytest.raises(
        InvalidRecord, match="column 'value' holds binary, but headers must be maps, or lists"
    ):
        raftlog.write_topic(ds, copied, value="value", headers="value", log=log)


def test_a_worker_killed_in_mid_write_changes_nothing(log: raftlog.Log, tmp_path: Path) -> None:
    fill(log, "killed", range(1000), partitions=4)
    log.create_topic("killed-out")
    ds = raftlog.read_topic("killed", group="killers", log=log)
    marker = tmp_path / "died"
    copy(ds.map_batches(dies_once(marker, b"500"), batch_format="pyarrow"), "killed-out", log, "killers")
    assert marker.exists()
    assert numbers(log, "killed-out") == [*range(1000)]


def test_an_error_leaves_nothing_behind(log: raftlog.Log) -> None:
    fill(log, "failing", range(100), partitions=2)
    log.create_topic("failing-out")

    def fail(table: Any) -> Any:
        if b"77" in table["value"].to_pylist():
            raise ValueError("seventy-seven")
        return table

    ds = raftlog.read_topic("failing", group="failures", log=log)
    failing = ds.map_batches(fail, batch_format="pyarrow")
    failing.context.max_errored_blocks = -1  # With this setting, Ray would silently skip failed blocks.
    with pytest.raises(Exception, match="seventy-seven"):
        copy(failing, "failing-out", log, "failures")
    with pytest.raises(InvalidRecord, match="value must be bytes"):
        raftlog.write_topic(ds, "failing-out", value="offset", commit=None, log=log)
    assert numbers(log, "failing-out", isolation="read_uncommitted") == []
    assert positions(log, "failures", [("failing", 0)]) == {}
    copy(ds, "failing-out", log, "failures")
    assert numbers(log, "failing-out") == [*range(100)]


def test_failure_while_sending_aborts_the_transaction(
    log: raftlog.Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(log, "broken", range(100))
    log.create_topic("broken-out")
    ds = raftlog.read_topic("broken", group="breakers", log=log)

    def fail(*_: Any) -> None:
        raise OSError("no more")

    monkeypatch.setattr(sink, "send_offsets", fail)
    with pytest.raises(OSError, match="no more"):
        copy(ds, "broken-out", log, "breakers")
    settle(log, "broken-out")
    assert numbers(log, "broken-out") == []
    monkeypatch.undo()
    copy(ds, "broken-out", log, "breakers")
    assert numbers(log, "broken-out") == [*range(100)]


def test_the_same_records_are_committed_once(log: raftlog.Log) -> None:
    fill(log, "twice", range(100))
    log.create_topic("twice-out")
    first = raftlog.read_topic("twice", group="twins", log=log)
    second = raftlog.read_topic("twice", group="twins", log=log)
    copy(first, "twice-out", log, "twins")
    for again in (first, second):
        with pytest.raises(StaleOffsets, match="offset 100 of"):
            copy(again, "twice-out", log, "twins")
        # A plain dict lacks the start offsets that reveal a stale commit, so ``write_topic`` must get them
        # from the Dataset.
        plain = dict(raftlog.offsets_of(again))
        with pytest.raises(StaleOffsets, match="offset 100 of"):
            raftlog.write_topic(again, "twice-out", value="value", commit=("twins", plain), log=log)
    log.commit_offsets("twins", {("twice", 0): 50})
    with pytest.raises(StaleOffsets):
        copy(first, "twice-out", log, "twins")
    assert numbers(log, "twice-out") == [*range(100)]
    # This Dataset reads no topic, so any commit that advances the offsets is accepted.
    other = ray.data.from_items([{"value": b"100"}])
    raftlog.write_topic(other, "twice-out", value="value", commit=("twins", plain), log=log)
    assert positions(log, "twins", [("twice", 0)]) == {("twice", 0): 100}


def test_offsets_of_a_deleted_topic_are_not_committed_for_the_recreated_one(log: raftlog.Log) -> None:
    fill(log, "remade", range(10))
    log.create_topic("remade-out")
    offsets = raftlog.offsets_of(raftlog.read_topic("remade", log=log))
    log.delete_topic("remade")
    fill(log, "remade", range(20))
    made = ray.data.from_items([{"value": b"1"}])
    with pytest.raises(UnknownTopic, match="created again"):
        raftlog.write_topic(made, "remade-out", value="value", commit=("remade", offsets), log=log)
    assert numbers(log, "remade-out") == []


def test_of_two_drivers_only_one_commits(log: raftlog.Log, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first driver pauses after sending all of its records, and resumes when the second has finished."""
    fill(log, "rivals", range(100))
    log.create_topic("rivals-out")
    first = raftlog.read_topic("rivals", group="rivals", log=log)
    second = raftlog.read_topic("rivals", group="rivals", log=log)
    stands, goes_on = threading.Event(), threading.Event()
    stage = sink.send_offsets

    def stand_still(*arguments: Any) -> None:
        if not stands.is_set():
            stands.set()
            assert goes_on.wait(PATIENCE_S)
        stage(*arguments)

    monkeypatch.setattr(sink, "send_offsets", stand_still)
    outcome: list[BaseException] = []

    def write() -> None:
        try:
            copy(first, "rivals-out", log, "rivals")
        except RaftlogError as error:
            outcome.append(error)

    thread = threading.Thread(target=write)
    thread.start()
    assert stands.wait(PATIENCE_S)
    copy(second, "rivals-out", log, "rivals")
    goes_on.set()
    thread.join(PATIENCE_S)
    assert [each.fatal or each.abortable for each in outcome] == [True]  # type: ignore[attr-defined]
    assert numbers(log, "rivals-out") == [*range(100)]


DRIVER = """
import os, pickle, signal, sys
import ray, raftlog
from raftlog.client.producer.sync_producer import Transaction
from raftlog.data import sink

address, bootstrap, when = sys.argv[1], sys.argv[2], sys.argv[3]
log = pickle.loads(bytes.fromhex(bootstrap))
ray.init(address=address, log_to_driver=False, logging_level="ERROR")
ds = raftlog.read_topic("deadly-" + when, group="deadly-" + when, log=log)

def die():
    os.kill(os.getpid(), signal.SIGKILL)

stage, commit = sink.send_offsets, Transaction.commit

def staged(log, producer, *rest):
    producer.flush()
    stage(log, producer, *rest)
    if when == "before":
        die()

def committed(self, timeout=None):
    commit(self, timeout)
    die()

sink.send_offsets, Transaction.commit = staged, committed
raftlog.write_topic(ds, "deadly-out-" + when, value="value", key="key",
                    commit=("deadly-" + when, raftlog.offsets_of(ds)), log=log)
"""


@pytest.mark.parametrize("when", ["before", "after"])
def test_a_driver_crash_around_the_commit_causes_no_loss_or_duplicates(log: raftlog.Log, when: str) -> None:
    source, target = f"deadly-{when}", f"deadly-out-{when}"
    fill(log, source, range(300), partitions=2)
    log.create_topic(target)
    address = ray.get_runtime_context().gcs_address
    arguments = [sys.executable, "-c", DRIVER, address, pickle.dumps(log).hex(), when]
    ended = subprocess.run(arguments, capture_output=True, check=False)
    assert ended.returncode == -signal.SIGKILL, ended.stderr.decode()
    if when == "before":
        assert len(numbers(log, target, isolation="read_uncommitted")) == 300
        assert numbers(log, target) == []
    ds = raftlog.read_topic(source, group=source, log=log)
    if when == "after":
        assert rows(ds) == []
    copy(ds, target, log, source)
    assert numbers(log, target) == [*range(300)]
    assert rows(raftlog.read_topic(source, group=source, log=log)) == []


def test_commit_for_a_group_with_active_members_is_rejected(log: raftlog.Log) -> None:
    fill(log, "manned", range(10))
    log.create_topic("manned-out")
    with log.consumer("manned", group="crew") as member:
        member.poll(timeout=PATIENCE_S)
        ds = raftlog.read_topic("manned", group="crew", log=log)
        with pytest.raises(GroupNotEmpty):
            copy(ds, "manned-out", log, "crew")
    settle(log, "manned-out")
    assert numbers(log, "manned-out") == []


def test_offsets_alone_are_committed_too(log: raftlog.Log) -> None:
    fill(log, "none", range(10))
    log.create_topic("none-out")
    ds = raftlog.read_topic("none", group="nobody", log=log)
    copy(ds.filter(lambda row: False), "none-out", log, "nobody")
    assert numbers(log, "none-out") == []
    assert positions(log, "nobody", [("none", 0)]) == {("none", 0): 10}


def test_at_least_once_writes_come_from_the_tasks(log: raftlog.Log) -> None:
    fill(log, "direct", range(1000), partitions=2)
    log.create_topic("direct-out", partitions=2)
    ds = raftlog.read_topic("direct", group="workers", log=log)
    before = {each.transactional_id for each in log.transactions()}
    copy(ds, "direct-out", log, "workers", semantics="at-least-once")
    assert numbers(log, "direct-out") == [*range(1000)]
    assert positions(log, "workers", [("direct", 0), ("direct", 1)]) == raftlog.offsets_of(ds)
    assert {each.transactional_id for each in log.transactions()} == before


def test_writes_of_a_process_share_a_transactional_id(log: raftlog.Log) -> None:
    log.create_topic("shared-out")
    ds = ray.data.from_items([{"value": b"1"}])
    raftlog.write_topic(ds, "shared-out", value="value", log=log)
    before = {each.transactional_id for each in log.transactions()}
    raftlog.write_topic(ds, "shared-out", value="value", log=log)
    assert {each.transactional_id for each in log.transactions()} == before
    assert len(transactional_id("g" * 300)) <= 249
    assert transactional_id("g") != transactional_id("h")


def test_transaction_timeout_grows_with_the_size_of_the_write() -> None:
    assert sink.timeout_for(0) == 60_000
    assert sink.timeout_for(240_000_000) == 120_000
    assert sink.timeout_for(10**12) == 900_000


def test_invalid_arguments_are_rejected_before_anything_runs(log: raftlog.Log) -> None:
    log.create_topic("refused-out")
    ds = ray.data.from_items([{"value": b"1"}])
    with pytest.raises(UnknownTopic):
        raftlog.write_topic(ds, "nowhere", value="value", log=log)
    with pytest.raises(InvalidTopic):
        raftlog.write_topic(ds, "__groups", value="value", log=log)
    with pytest.raises(ConfigError, match="'exactly-once' or 'at-least-once'"):
        raftlog.write_topic(ds, "refused-out", value="value", semantics="at-most-once", log=log)  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="a pair"):
        raftlog.write_topic(ds, "refused-out", value="value", commit="group", log=log)  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="the columns are value"):
        raftlog.write_topic(ds, "refused-out", value="nothing", log=log)


def test_task_errors_are_raised_as_raftlog_errors() -> None:
    error = ray.exceptions.RayTaskError(
        "encode", "Traceback …", InvalidRecord("no value")
    ).as_instanceof_cause()
    with pytest.raises(InvalidRecord) as raised, all_or_nothing(ray.data.DataContext()):
        raise error
    assert type(raised.value) is InvalidRecord
    assert str(raised.value) == "no value"


def test_limit_cannot_commit_records_that_it_never_reads(log: raftlog.Log) -> None:
    fill(log, "limited", range(10))
    log.create_topic("limited-out")
    ds = raftlog.read_topic("limited", group="limiters", log=log)
    for limited in (ds.limit(3), ds.flat_map(lambda row: [row, row]).limit(10), ds.repartition(2).limit(3)):
        with pytest.raises(ConfigError, match="after the limit would be skipped"):
            copy(limited, "limited-out", log, "limiters")
    assert (numbers(log, "limited-out"), positions(log, "limiters", [("limited", 0)])) == ([], {})
    commit = ("limiters", raftlog.offsets_of(ds))
    for allowed in (ds.limit(10), ds.limit(3).materialize()):
        assert sink.check_commit(commit, allowed) == commit
    copy(ds.sort("offset", descending=True).limit(2), "limited-out", log, "limiters")
    assert numbers(log, "limited-out") == [8, 9]


def test_nan_survives_numpy_and_a_missing_commit_is_reported(log: raftlog.Log) -> None:
    values = [b'{"x":"NaN"}', b'{"x":1.5}', b'{"x":null}']
    for topic in ("nans", "nans-out"):
        log.create_topic(topic)
    with log.producer() as producer:
        producer.send_batch("nans", values)
    ds = raftlog.read_topic("nans", group="nans", schema="json", record_columns=[], log=log)
    result = raftlog.write_topic(
        ds.map_batches(lambda rows: rows), "nans-out", schema="json", commit=None, log=log
    )
    assert result == raftlog.WriteResult(uncommitted_group="nans")
    with log.consumer("nans-out") as consumer:
        assert [each.value for each in consumer.records(until="end")] == values


@pytest.mark.parametrize("semantics", ["exactly-once", "at-least-once"])
def test_a_row_that_cannot_be_encoded_becomes_a_dead_letter(log: raftlog.Log, semantics: Any) -> None:
    source, target = f"ways-{semantics}", f"ways-{semantics}-out"
    log.create_topic(source, partitions=1)
    log.create_topic(target, partitions=1)
    with log.producer() as producer:
        for number, way in enumerate(["VAN", "van", "7"]):
            producer.send(source, {"id": number, "way": way})

    columns = pa.schema({"id": pa.int64(), "way": pa.string()})
    reading = {"schema": columns, "record_columns": [], "on_error": "dead-letters"}
    for batch in raftlog.stream(source, group=source, until="end", log=log, **reading):
        commit = (source, raftlog.offsets_of(batch))
        raftlog.write_topic(batch, target, schema=Order, commit=commit, semantics=semantics, log=log)
        assert [*batch.take_all()[0]] == ["id", "way"]

    with log.consumer(target) as consumer:
        orders = [Order.FromString(record.value) for record in consumer.records(until="end")]
    assert [(order.id, order.way) for order in orders] == [(0, 1), (2, 7)]
    with log.consumer(f"{source}.dead") as consumer:
        (letter,) = consumer.records(until="end")
    assert b"way must be a number or a name of the enum" in dict(letter.headers)["dead.error"]
    assert dict(letter.headers)["dead.offset"] == b"1"
