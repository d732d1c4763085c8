"""Tests that the pages of a scan, forwards or backwards, contain each record exactly once."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
from waiting import PATIENCE_S

from raftlog import aio
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.console import record_scan
from raftlog.console.record_rows import Row
from raftlog.console.record_scan import Scan
from raftlog.net.rpc_metadata import PartitionRow
from raftlog.net.rpc_records import OFFSET_EARLIEST, OffsetAnswer
from raftlog.record.batch import BatchHeader, stamped
from raftlog.record.codec import encode_batch
from raftlog.record.frame import BATCH, encode_frame
from raftlog.record.subset import empty_batch, keep_records
from raftlog.testing.local_cluster import LocalCluster
from raftlog.util.record_search import Filter, Pattern

PARTITIONS = 3


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """Start a cluster with a topic that has batches of many sizes, some of them in aborted transactions."""
    random = Random(7)
    with LocalCluster() as cluster:
        log = cluster.log
        log.create_topic("mixed", partitions=PARTITIONS)
        now = 1_700_000_000_000
        with log.producer(compression="lz4") as plain, log.producer(transactional_id="t") as transactional:
            for number in range(120):
                now += 1
                partition = random.randrange(PARTITIONS)
                size = random.choice((1, 1, 10, 2000)) * random.choice((1, 100))
                values = [
                    b"%d.%d " % (number, each) + b"x" * size for each in range(random.choice((1, 3, 40)))
                ]
                if number % 10:
                    plain.send_batch("mixed", values, partition=partition, timestamp_ms=now).result(
                        PATIENCE_S
                    )
                    continue
                transaction = transactional.transaction().begin()
                transaction.send_batch("mixed", values, partition=partition, timestamp_ms=now)
                if number % 20:
                    transaction.commit()
                else:
                    transaction.abort()
        yield cluster


ALL = Filter()


async def pages(
    cluster: LocalCluster, count: int, newest: bool, wanted: Filter = ALL, hidden: bool = False
) -> list[list[Row]]:
    log = aio.Log(cluster.bootstrap)
    with ThreadPoolExecutor(1) as searcher:
        try:
            client = log._connected()
            view = await client.topic("mixed", timeout=PATIENCE_S)
            scan = Scan(client, wanted, newest, hidden, searcher)
            await scan.begin(view.partitions, None, None)
            found = []
            while not scan.is_at_end:
                found.append([row async for rows in scan.rows(count) for row in rows])
            assert scan.offsets_scanned == scan.total_offsets
            return found
        finally:
            await log.close()


@pytest.mark.slow
@pytest.mark.parametrize("newest", [False, True])
@pytest.mark.parametrize(("count", "many"), [(9, False), (1000, False), (70, True)])
def test_pages_contain_each_record_once_in_time_order(
    cluster: LocalCluster, count: int, many: bool, newest: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if many:  # take the code path for topics with many partitions
        monkeypatch.setattr(record_scan, "PREFETCH_PARTITIONS_MAX", 0)
        monkeypatch.setattr(record_scan, "_COMBINED_FETCHES_MAX", 2)
    with cluster.log.consumer("mixed") as consumer:
        expected = [(r.timestamp_ms, r.partition, r.offset) for r in consumer.records(until="end")]
    found = asyncio.run(pages(cluster, count, newest))
    assert all(len(page) == count for page in found[:-1])
    places = [(row.timestamp_ms, row.partition, row.offset) for page in found for row in page]
    assert places == sorted(expected, reverse=newest)


@pytest.mark.slow
@pytest.mark.parametrize("newest", [False, True])
def test_a_search_finds_all_matching_records(cluster: LocalCluster, newest: bool) -> None:
    with cluster.log.consumer("mixed") as consumer:
        expected = {
            (each.partition, each.offset) for each in consumer.records(until="end") if b".7 x" in each.value
        }
    assert expected
    found = asyncio.run(pages(cluster, 10, newest, Filter(None, Pattern(".7 x"))))
    assert {(row.partition, row.offset) for page in found for row in page} == expected


@pytest.mark.quick_cases("False")
@pytest.mark.parametrize("newest", [False, True])
def test_aborted_records_and_markers_are_shown_if_wanted(cluster: LocalCluster, newest: bool) -> None:
    def read_ends() -> dict[int, int]:
        return dict(enumerate(each.committed for each in cluster.log.describe_topic("mixed").partitions))

    ends, found = {}, []
    # The last transaction's marker may still arrive during a scan, which is then repeated.
    while ends != (ends := read_ends()):
        found = [row for page in asyncio.run(pages(cluster, 100, newest, hidden=True)) for row in page]
    offsets = {
        partition: sorted(row.offset for row in found if row.partition == partition) for partition in ends
    }
    assert offsets == {partition: list(range(end)) for partition, end in ends.items()}
    assert {row.kind for row in found} == {"", "aborted", "abort", "commit"}
    assert all(row.value is not None for row in found if row.kind in ("", "aborted"))


class FakeCompactedLog:
    """A fake OffsetFinder that serves a compacted partition.

    The log has offset gaps within and between batches, and the batches vary widely in size.
    """

    def __init__(self, random: Random) -> None:
        self.frames: list[tuple[int, bytes]] = []
        """The log's batches, as (offset after the batch, encoded frame)."""
        self.offsets: list[int] = []
        self.fetches = 0
        offset = random.randrange(3)
        for _ in range(random.randrange(1, 60)):
            count = random.choice((1, 5, 60))
            values = [b"x" * random.choice((1, 1, 300))] * count
            batch = stamped(encode_batch(values, None, offset), offset, 1)
            kept = random.getrandbits(count) if random.random() < 0.5 else (1 << count) - 1
            header = BatchHeader.parse(batch)
            batch = keep_records(batch, header, kept) if kept else empty_batch(header)
            self.offsets += [offset + each for each in range(count) if kept >> each & 1]
            if kept or random.random() < 0.3:
                self.frames.append((offset + count, encode_frame(0, BATCH, 1, offset, 0, batch)))
            offset += count + random.choice((0, 0, 0, 10_000))
        self.end = offset

    async def find_available(self, views: list[PartitionView], timestamp_ms: int) -> dict[Any, OffsetAnswer]:
        return dict.fromkeys(
            views, OffsetAnswer(None, 0 if timestamp_ms == OFFSET_EARLIEST else self.end, -1)
        )

    async def read_at(self, view: PartitionView, offset: int, bytes_max: int) -> tuple[memoryview, Any]:
        self.fetches += 1
        found = b""
        for end, frame in self.frames:
            if found and len(found) + len(frame) > bytes_max:
                break
            if end > offset:
                found += frame
        return memoryview(found), []


@pytest.mark.slow
@pytest.mark.parametrize("newest", [False, True])
def test_offset_gaps_are_skipped_in_few_fetches(newest: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(record_scan, "SEARCH_BYTES", 4_000)
    view = PartitionView("t", b"", 0, PartitionRow([]))
    client = SimpleNamespace(runtime=SimpleNamespace(wall_ms=lambda: 0))

    async def scan_all(log: FakeCompactedLog, wanted: Filter) -> list[int]:
        with ThreadPoolExecutor(1) as searcher:
            scan = Scan(client, wanted, newest, False, searcher)  # type: ignore[arg-type]
            scan._committed_offset_finder = scan._uncommitted_offset_finder = log  # type: ignore[assignment]
            await scan.begin([view], None, None)
            found = []
            while not scan.is_at_end:
                found += [row.offset async for rows in scan.rows(50) for row in rows]
            return found

    for seed in range(20):
        log = FakeCompactedLog(Random(seed))
        for wanted in (ALL, Filter(None, Pattern("x"))):
            log.fetches = 0
            found = asyncio.run(scan_all(log, wanted))
            assert found == sorted(log.offsets, reverse=newest), seed
            assert log.fetches < 10 * (len(log.frames) + len(found) / 50 + 10), seed
