"""Tests reading topics from an archive, both without brokers and alongside them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from waiting import until

import raftlog
from raftlog import aio
from raftlog.archive import volumes
from raftlog.archive.cuts import ObjectRange
from raftlog.archive.open_bucket import open_bucket
from raftlog.archive.ownership import take
from raftlog.archive.topics import NewestRecords
from raftlog.client.cluster.io_thread import io_thread
from raftlog.config import BrokerConfig
from raftlog.data import archived, reading
from raftlog.data.archive_spans import attach_archived_volumes
from raftlog.data.reading import read_span
from raftlog.data.spans import split_spans
from raftlog.data.streaming import limit_spans
from raftlog.errors import (
    ArchiveRefused,
    ConfigError,
    DamagedData,
    DataNotFound,
    OffsetOutOfRange,
    UnknownTopic,
)
from raftlog.testing import LocalCluster
from tests.data.archive_kit import SMALL, leave_archive, read_archive, spans_in
from tests.data.data_kit import spans_of

EPOCH = datetime(2026, 1, 1, tzinfo=UTC)
COUNT = 300


@pytest.fixture(scope="module")
def archive(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Provide an archive with a topic of two partitions, a compacted topic and an empty topic.

    Each of the two partitions has COUNT records, with timestamps one minute apart.
    """

    async def write(log: aio.Log) -> None:
        await log.create_topic("orders", partitions=2, config=SMALL)
        await log.create_topic("prices", config={"cleanup_policy": "compact"})
        await log.create_topic("empty")
        async with log.producer(batch_bytes=8 << 10, linger_ms=0, compression="none") as producer:
            for number in range(COUNT):
                at = round((EPOCH + timedelta(minutes=number)).timestamp() * 1000)
                for partition in range(2):
                    value = b"%d:" % number + b"x" * 1000
                    await producer.send("orders", value, partition=partition, timestamp_ms=at)
                await producer.send("prices", b"%d" % number, key=b"%d" % (number % 7))
                if number % 50 == 0:
                    await asyncio.sleep(60)  # Give the broker time to archive its completed segments.

    return leave_archive(tmp_path_factory.mktemp("archive"), write)


def numbers(table: pa.Table) -> list[int]:
    return [int(value.partition(b":")[0]) for value in table["value"].to_pylist()]


@pytest.mark.slow
def test_all_records_of_a_stopped_cluster(archive: str) -> None:
    spans = spans_in(archive, "orders")
    assert [(span.start, span.end) for span in spans] == [(0, COUNT)] * 2
    assert all(len(span.volumes) > 2 for span in spans)
    table = read_archive(spans)
    assert numbers(table) == [*range(COUNT)] * 2
    assert table["partition"].to_pylist() == [0] * COUNT + [1] * COUNT
    assert table["offset"].to_pylist() == [*range(COUNT)] * 2
    assert table["timestamp"][1].as_py() == EPOCH + timedelta(minutes=1)


@pytest.mark.slow
def test_all_committed_records_of_a_lost_cluster(tmp_path: Path) -> None:
    """The cluster is lost while its newest records, some of them aborted, are only in tails. A tail is an
    archive file for recent records, which later move to per-partition files (volumes).
    """

    async def write(log: aio.Log) -> None:
        await log.create_topic("orders", config=SMALL)
        async with log.producer(linger_ms=0, compression="none", transactional_id="t") as producer:
            for number in range(100):
                async with producer.transaction() as transaction:
                    at = round((EPOCH + timedelta(minutes=number)).timestamp() * 1000)
                    value = b"%d:" % number + b"x" * 1000
                    await (await transaction.send("orders", value, timestamp_ms=at))
                    if number % 10 == 9:
                        await transaction.abort()
                if number == 70:
                    await asyncio.sleep(60)

    left = leave_archive(tmp_path, write, stops=False)
    (span,) = spans_in(left, "orders")
    assert 0 < span.archived_end < span.end
    committed = [number for number in range(100) if number % 10 != 9]
    assert numbers(read_archive([span])) == committed
    middle, end = span.archived_end, span.end
    parts = [(0, middle - 5), (middle - 5, middle + 5), (middle + 5, end)]
    assert numbers(read_archive([span.between(*part) for part in parts])) == committed
    (late,) = spans_in(left, "orders", start=EPOCH + timedelta(minutes=95))
    assert numbers(read_archive([late])) == [95, 96, 97, 98]


@pytest.mark.slow
def test_uncommitted_records_are_visible_only_until_they_move_to_a_volume(tmp_path: Path) -> None:
    """The archive keeps recent records in files called tails, and later moves the committed ones to volumes.

    With "read_uncommitted", aborted records are visible until a volume covers their offsets. With
    "read_committed", a lookup by time never finds them, even where a tail and a volume overlap.
    """

    async def write(log: aio.Log) -> None:
        await log.create_topic("orders", config=SMALL)
        async with log.producer(linger_ms=0, compression="none", transactional_id="t") as producer:
            for number in range(100):
                async with producer.transaction() as transaction:
                    at = round((EPOCH + timedelta(days=number % 2)).timestamp() * 1000)
                    value = b"%d:" % number + b"x" * 1000
                    await (await transaction.send("orders", value, timestamp_ms=at))
                    if number % 2:
                        await transaction.abort()
                if number == 70:
                    await asyncio.sleep(60)

    left = leave_archive(tmp_path, write, stops=False)
    (span,) = spans_in(left, "orders", isolation="read_uncommitted")
    table = read_archive([span], isolation="read_uncommitted")
    found = numbers(table)
    in_volumes = sum(offset < span.archived_end for offset in table["offset"].to_pylist())
    assert found[:in_volumes] == [*range(0, 2 * in_volumes, 2)]
    assert found[in_volumes:] == [*range(found[in_volumes], 100)]
    assert 10 < in_volumes < 50
    (late,) = spans_in(left, "orders", start=EPOCH + timedelta(hours=1))
    assert late.start == late.end


@pytest.mark.slow
def test_records_removed_after_dataset_creation_raise_an_error(tmp_path: Path) -> None:
    async def write(log: aio.Log) -> None:
        await log.create_topic("orders", config=SMALL | {"retention_bytes": 64 << 10})
        async with log.producer(batch_bytes=8 << 10, linger_ms=0, compression="none") as producer:
            for number in range(200):
                await producer.send("orders", b"%d:" % number + b"x" * 1000)
        await asyncio.sleep(600)

    left = leave_archive(tmp_path, write, stops=False)
    (span,) = spans_in(left, "orders")
    old = replace(span, volumes=(), newest=NewestRecords((ObjectRange("tails/gone", 0, 100),), ()))
    assert numbers(read_archive([old])) == [*range(span.start, 200)]
    with pytest.raises(OffsetOutOfRange, match=f"now has offsets {span.start} to 200, but the read needs 0"):
        read_archive([replace(old, start=0)])


@pytest.mark.slow
def test_each_task_reads_its_part(archive: str) -> None:
    tasks = split_spans(spans_in(archive, "orders"), 1)
    assert len(tasks) == 1
    (whole, _) = spans_in(archive, "orders")
    pieces = [whole.between(start, min(start + 7, COUNT)) for start in range(0, COUNT, 7)]
    assert all(1 <= len(piece.volumes) <= 2 for piece in pieces)
    found = [numbers(read_archive([piece])) for piece in pieces]
    assert found == [[*range(start, min(start + 7, COUNT))] for start in range(0, COUNT, 7)]


class Counting:
    """A bucket wrapper that records the range of each read."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.places: list[tuple[int, int | None]] = []
        self._bucket = open_bucket(url)

    async def read(self, name: str, start: int = 0, size: int | None = None) -> Any:
        self.places.append((start, size))
        return await self._bucket.read(name, start, size)


@pytest.mark.slow
@pytest.mark.parametrize(("first_bytes", "margin_bytes"), [(8 << 20, 1 << 20), (30_000, 9000), (3000, 0)])
def test_first_records_are_fetched_together_with_the_index(
    archive: str, first_bytes: int, margin_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reader can only estimate where the records are before it has the index, so its guess may be
    wrong.
    """
    monkeypatch.setattr(volumes, "_SMALL_BYTES", 0)
    monkeypatch.setattr(volumes, "_BYTES_PER_INDEX_BYTE", 100)
    monkeypatch.setattr(volumes, "_PREFETCH_BYTES_MAX", first_bytes)
    monkeypatch.setattr(volumes, "_MARGIN_BYTES", margin_bytes)
    (whole, _) = spans_in(archive, "orders")
    counting = Counting(whole.archive)
    monkeypatch.setattr(archived, "bucket_at", lambda url: counting)
    for volume in whole.volumes:
        for start in range(volume.base_offset, volume.end_offset, 5):
            counting.places.clear()
            assert numbers(read_archive([whole.between(start, volume.end_offset)])) == [
                *range(start, volume.end_offset)
            ]
            assert first_bytes < volume.length or len(counting.places) == 2


@pytest.mark.quick_cases(299, 300, 77)
@pytest.mark.parametrize("minute", [0, 1, 77, COUNT - 1, COUNT])
def test_bounds_by_time(archive: str, minute: int) -> None:
    at = EPOCH + timedelta(minutes=minute)
    for shift, expected in ((timedelta(0), minute), (timedelta(seconds=-1), minute)):
        assert [span.start for span in spans_in(archive, "orders", start=at + shift)] == [expected] * 2
    assert [span.end for span in spans_in(archive, "orders", end=at)] == [minute] * 2
    before = spans_in(archive, "orders", start=datetime(1960, 1, 1, tzinfo=UTC))
    assert [span.start for span in before] == [0, 0]


def test_bounds_by_offset(archive: str) -> None:
    spans = spans_in(archive, "orders", start=10, end={("orders", 1): 20})
    assert [(span.start, span.end) for span in spans] == [(10, COUNT), (10, 20)]
    assert numbers(read_archive(spans[1:])) == [*range(10, 20)]
    with pytest.raises(
        OffsetOutOfRange, match=f"301 is out of range: orders\\[0\\] has offsets 0 to {COUNT}"
    ):
        spans_in(archive, "orders", start=301)


def test_compacted_and_empty_topics(archive: str) -> None:
    (prices,) = spans_in(archive, "prices")
    table = read_archive([prices])
    newest = dict(zip(table["key"].to_pylist(), numbers(table), strict=True))
    assert newest == {b"%d" % (number % 7): number for number in range(COUNT)}
    assert read_archive(spans_in(archive, "empty")).num_rows == 0


@pytest.mark.ray
@pytest.mark.usefixtures("ray_data")
def test_a_dataset_without_a_cluster(archive: str) -> None:
    ds = raftlog.read_topic("orders", archive=archive, cluster="sim", end=200, override_num_blocks=4)
    assert sorted(int(row["value"].partition(b":")[0]) for row in ds.take_all()) == sorted([*range(200)] * 2)
    assert raftlog.offsets_of(ds) == {("orders", 0): 200, ("orders", 1): 200}


def test_errors_list_the_available_topics_and_clusters(archive: str, tmp_path: Path) -> None:
    with pytest.raises(UnknownTopic, match=r"no topic 'order' .*it has empty, orders, prices"):
        spans_in(archive, "order")
    with pytest.raises(
        DataNotFound, match=r"no data for cluster 'default' .*it contains sim: choose one with"
    ):
        raftlog.read_topic("orders", archive=archive)
    with pytest.raises(DataNotFound, match=r"sim is the folder of a single cluster.*its parent folder"):
        raftlog.read_topic("orders", archive=f"{archive}/sim")
    with pytest.raises(DataNotFound, match="there is no cluster in"):
        raftlog.read_topic("orders", archive=tmp_path.as_uri())
    with pytest.raises(ConfigError, match="running cluster"):
        raftlog.read_topic("orders", archive=archive, group="billing")


def test_a_cluster_that_was_never_saved_has_nothing_to_read_yet(tmp_path: Path) -> None:
    io_thread().call(take(open_bucket(f"{tmp_path.as_uri()}/sim"), "a", None, 0))
    with pytest.raises(DataNotFound, match="not saved anything"):
        spans_in(tmp_path.as_uri(), "orders")


def test_damaged_and_missing_volumes_are_named(archive: str, tmp_path: Path) -> None:
    (span, _) = spans_in(archive, "orders")
    folder = Path(archive.removeprefix("file://")) / f"sim/volumes/{span.topic_id.hex()}/00000000"
    damaged = sorted(folder.iterdir())[1]
    content = damaged.read_bytes()
    try:
        damaged.write_bytes(content[:5000] + b"!" + content[5001:])
        with pytest.raises(DamagedData, match=damaged.name):
            read_archive([span])
        damaged.unlink()
        with pytest.raises(DamagedData, match=f"{damaged.name}.* is missing"):
            read_archive([span])
    finally:
        damaged.write_bytes(content)
    assert numbers(read_archive([span])) == [*range(COUNT)]


# -- with a cluster ------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Provide a running cluster with an aborted transaction, and with most of its records in the archive."""
    folder = tmp_path_factory.mktemp("running")
    with LocalCluster(1, config=BrokerConfig(archive=folder.as_uri())) as cluster:
        log = cluster.log
        log.create_topic("orders", config=SMALL)
        with log.producer(batch_bytes=8 << 10, linger_ms=0, compression="none") as producer:
            for number in range(COUNT):
                producer.send("orders", b"%d:" % number + b"x" * 1000)
        with log.producer(transactional_id="aborts") as producer:
            txn = producer.transaction().begin()
            txn.send("orders", b"-1:").result()
            txn.abort()
        until("most records are archived", lambda: archived_end(log) > COUNT // 2)
        yield cluster


def spared(log: raftlog.Log) -> Any:
    runtime = log._connected()
    (span,) = runtime.io.call(attach_archived_volumes(runtime.cluster, spans_of(log, "orders")))
    return span


def archived_end(log: raftlog.Log) -> int:
    end: int = spared(log).archived_end
    return end


def read(log: raftlog.Log, span: Any, isolation: str = "read_committed") -> list[int]:
    return numbers(pa.concat_tables(read_span(log, span, ["value"], isolation)))


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Provide a list that records each offset that is fetched from the brokers."""
    found: list[int] = []
    fetch = reading.fetch

    async def noted(cluster: Any, view: Any, offset: int, *arguments: Any) -> Any:
        found.append(offset)
        return await fetch(cluster, view, offset, *arguments)

    monkeypatch.setattr(reading, "fetch", noted)
    return found


@pytest.mark.slow
def test_brokers_are_asked_only_for_records_that_are_not_archived(
    running: LocalCluster, asked: list[int]
) -> None:
    log = running.log
    span = spared(log)
    assert span.archived_end > COUNT // 2
    assert read(log, span) == [*range(COUNT)]
    assert asked
    assert min(asked) == span.archived_end


@pytest.mark.slow
def test_stream_also_prefers_the_archive_to_brokers(running: LocalCluster, asked: list[int]) -> None:
    log = running.log
    stream = raftlog.stream("orders", group="streams", until="end", log=log)
    (span,) = limit_spans(stream._wait_for_batch() or (), 200, 1 << 30)
    assert span.end == span.archived_end == 200
    assert read(log, span) == [*range(200)]
    assert asked == []


@pytest.mark.slow
def test_reader_without_archive_access_falls_back_to_brokers_and_logs_once(
    running: LocalCluster, asked: list[int], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    class Refusing:
        url = "s3://forbidden"

        async def read(self, name: str, start: int = 0, size: int | None = None) -> bytes:
            raise ArchiveRefused(f"s3://forbidden/{name}: access denied")

    monkeypatch.setattr(archived, "bucket_at", lambda url: Refusing())
    monkeypatch.setattr(archived, "_retry_archive_at", {})
    log = running.log
    span = spared(log)
    with caplog.at_level(logging.WARNING, "raftlog.data"):
        for isolation in ("read_committed", "read_uncommitted"):
            assert read(log, span, isolation) == [*range(COUNT)] + [-1] * (isolation == "read_uncommitted")
    assert min(asked) == 0
    (record,) = caplog.records
    assert "access denied" in record.getMessage()


@pytest.mark.slow
def test_an_archive_that_fails_half_way_loses_and_repeats_nothing(
    running: LocalCluster, asked: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    log = running.log
    span = spared(log)
    bucket, count = archived.bucket_at(span.archive), 0

    class Tired:
        url = span.archive

        async def read(self, name: str, start: int = 0, size: int | None = None) -> bytes:
            nonlocal count
            count += 1
            if count > 4:
                raise FileNotFoundError(name)
            return await bucket.read(name, start, size)

    monkeypatch.setattr(volumes, "_SMALL_BYTES", 0)
    monkeypatch.setattr(volumes, "_PREFETCH_BYTES_MAX", 32 << 10)
    monkeypatch.setattr(archived, "PART_BYTES", 32 << 10)
    monkeypatch.setattr(archived, "bucket_at", lambda url: Tired())
    monkeypatch.setattr(archived, "_retry_archive_at", {})
    assert read(log, span) == [*range(COUNT)]
    assert 0 < min(asked) < span.archived_end
