"""Tests datasets of partitions that have a gap in their offsets."""

from __future__ import annotations

import asyncio
from itertools import pairwise, product
from pathlib import Path

import pytest

from raftlog.broker.recovery.new_timeline import gap_entries
from raftlog.data.gaps import split_at_gaps
from raftlog.data.spans import Span, offsets_of_spans
from raftlog.raft.types import Entry
from raftlog.record.batch import stamped
from raftlog.record.codec import encode_batch
from raftlog.record.frame import Buffer, FrameKind
from raftlog.record.gap import GAP_OFFSETS
from raftlog.record.types import TopicPartition
from raftlog.storage.segments.segment import batch_fields
from tests.broker.archiving.archive_kit import FIRST, SAVED, Restorable, lose, send, wait_for_cut
from tests.data.archive_kit import read_archive, spans_in, write_objects


class Partition:
    """A fake partition with runs of records of the given lengths, separated by offset gaps. Runs may be
    empty.
    """

    def __init__(self, *runs: int) -> None:
        entry = Entry.create(0, FrameKind.NOOP, 1, 1, 0, b"")
        self.entries: list[Entry] = []
        self.records: list[int] = []
        self.end = 0
        for number, count in enumerate(runs):
            if number:
                self.entries += gap_entries(entry, self.end, 1)
                self.end += GAP_OFFSETS
            for _ in range(count):
                batch = stamped(encode_batch([b"value"], None, 0), self.end, 1)
                self.entries.append(Entry.create(0, FrameKind.BATCH, 1, 1, 0, batch))
                self.records.append(self.end)
                self.end += 1

    async def read(self, offset: int) -> Buffer:
        """Return up to three frames, starting at ``offset``."""
        found = [each.frame for each in self.entries if batch_fields(each.frame)[0] > offset]
        return b"".join(found[:3])

    def parts(self, start: int, end: int) -> list[Span]:
        return asyncio.run(split_at_gaps(Span("orders", b"1" * 16, 0, start, end), self.read))


@pytest.mark.quick_cases("runs0", "runs2", "runs3", "runs6")
@pytest.mark.parametrize("runs", [(3,), (3, 2), (0, 2), (3, 0), (3, 0, 2), (2, 1, 1), (0, 0)])
def test_parts_have_all_records_and_no_gap(runs: tuple[int, ...]) -> None:
    partition = Partition(*runs)
    ends = {0, partition.end, *(each + 1 for each in partition.records)}
    starts = {each + far for each in ends for far in (0, 7, GAP_OFFSETS // 2, GAP_OFFSETS - 7)}
    for start, end in product(sorted(starts), sorted(ends)):
        if start > end:
            continue
        parts = partition.parts(start, end)
        assert all(each.end - each.start < 1 << 31 for each in parts)
        read = [range(each.start, each.end) for each in parts]
        assert [each for each in partition.records if any(each in some for some in read)] == [
            each for each in partition.records if start <= each < end
        ]
        assert (parts[0].begin, parts[-1].end) == (start, end)
        assert all(before.end == after.begin for before, after in pairwise(parts))
        offsets, name = offsets_of_spans(parts), TopicPartition("orders", 0)
        assert (offsets.starts[name], offsets[name]) == (start, end)


def test_reader_ahead_of_a_topic_learns_which_offsets_were_lost() -> None:
    partition = Partition(10, 2)
    assert [part.lost for part in partition.parts(30, partition.end)] == [range(10, 30)]
    assert not any(part.lost for part in partition.parts(10, partition.end))
    assert not any(part.lost for part in partition.parts(3, partition.end))


def test_archive_reads_skip_gaps(tmp_path: Path) -> None:
    """Restoring a lost cluster leaves a gap in its offsets. The test reads the restored cluster's archive
    twice: before and after a clean shutdown.
    """
    first = Restorable(1, 1)

    async def write(cluster: Restorable, number: int) -> None:
        log = cluster.log()
        await log.create_topic("orders", exist_ok=True)
        await send(log, "orders", number, SAVED)
        await log.close()

    first.run(write(first, 0))
    wait_for_cut(first)
    lose(first)
    second = Restorable(2, 1, first.cluster.store)
    second.run(write(second, SAVED))
    wait_for_cut(second)
    for stopped in (False, True):
        if stopped:
            second.stop()
        folder = tmp_path / str(stopped)
        archive = write_objects(second.cluster.store, folder, "bucket")
        spans = spans_in(archive, "orders")
        assert [(each.begin, each.start, each.end) for each in spans] == [
            (0, 0, SAVED),
            (SAVED, FIRST, FIRST + SAVED),
        ]
        assert [int(value) for value in read_archive(spans)["value"].to_pylist()] == list(range(2 * SAVED))
