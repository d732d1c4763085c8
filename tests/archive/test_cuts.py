"""Tests reading a Raft group's log from a cut (cluster snapshot in the archive). The log may be spread over
several archived files, which are called tails.
"""

import asyncio
from collections.abc import Sequence
from pathlib import Path

import pytest

from raftlog.archive.bucket import Bucket
from raftlog.archive.cuts import RUNNING, Cut, CutIndex, GroupContents, GroupToArchive, Tail, write_tail
from raftlog.archive.open_bucket import open_bucket
from raftlog.errors import DamagedData
from raftlog.raft.types import ConfState, Entry
from raftlog.record.frame import FrameKind
from raftlog.storage.snapshot_file import LogSnapshot

TOPIC, OTHER = b"t" * 16, b"o" * 16


@pytest.fixture
def bucket(tmp_path: Path) -> Bucket:
    return open_bucket(tmp_path.as_uri())


def make_log(count: int) -> list[Entry]:
    entries: list[Entry] = []
    for index in range(1, count + 1):
        crc = entries[-1].crc if entries else 4711
        entries.append(Entry.create(crc, FrameKind.COMMAND, 1, index, 0, b"%d" % index))
    return entries


LOG = make_log(100)


def snapshot_at(index: int) -> LogSnapshot:
    return LogSnapshot(index, 1, LOG[index - 1].crc, ConfState((1,)), b"state after %d" % index)


def part(first: int, last: int, snapshot: int = 0, topic: bytes = TOPIC) -> GroupToArchive:
    return GroupToArchive(topic, 0, snapshot_at(snapshot) if snapshot else None, LOG[first - 1 : last])


def write(bucket: Bucket, pieces: CutIndex, *parts: GroupToArchive) -> Tail:
    tail, found = asyncio.run(write_tail(bucket, parts))
    pieces.add(tail, found)
    return tail


def contents(pieces: CutIndex) -> tuple[int, list[int]]:
    """Return the index of the snapshot, and the indexes of the entries after it."""
    snapshot, entries = asyncio.run(pieces.contents(TOPIC, 0))
    return 0 if snapshot is None else snapshot.index, [entry.index for entry in entries]


def cut_of(tails: Sequence[Tail]) -> Cut:
    return Cut(1, bytes(16), "cluster", 5, RUNNING, 0, tuple(tails))


def test_a_log_can_span_several_tails(bucket: Bucket) -> None:
    pieces = CutIndex(bucket)
    tails = [write(bucket, pieces, part(*each)) for each in ((1, 10), (11, 12), (13, 40))]
    assert pieces.tails == tuple(tails)
    assert contents(pieces) == (0, list(range(1, 41)))
    assert pieces.end(TOPIC, 0) == (40, LOG[39].crc)


def test_a_tail_can_merge_earlier_tails(bucket: Bucket) -> None:
    pieces = CutIndex(bucket)
    first = write(bucket, pieces, part(1, 10))
    recent = [write(bucket, pieces, part(*each)) for each in ((11, 12), (13, 20))]
    assert pieces.without(recent).end(TOPIC, 0) == (10, LOG[9].crc)
    joined = write(bucket, pieces, part(11, 22))
    assert pieces.tails == (first, joined)
    again = asyncio.run(CutIndex.read(bucket, cut_of((first, *recent, joined))))
    assert again.tails == pieces.tails, (
        "an index that is read back from the archive should also omit the files that the merge replaced"
    )
    assert contents(again) == (0, list(range(1, 23)))


def test_a_log_whose_start_is_lost_without_the_newest_tails_is_rewritten(bucket: Bucket) -> None:
    pieces = CutIndex(bucket)
    write(bucket, pieces, part(1, 15))
    write(bucket, pieces, part(16, 30))
    newest = write(bucket, pieces, part(31, 35, snapshot=18))
    assert pieces.without([newest]).end(TOPIC, 0) == (0, 0)


def test_a_newer_snapshot_makes_earlier_tails_unnecessary(bucket: Bucket) -> None:
    pieces = CutIndex(bucket)
    write(bucket, pieces, part(1, 10))
    second = write(bucket, pieces, part(11, 30))
    third = write(bucket, pieces, part(31, 35, snapshot=20))
    assert pieces.tails == (second, third)
    assert contents(pieces) == (20, list(range(21, 36)))
    assert pieces.snapshot_index(TOPIC, 0) == 20
    last = write(bucket, pieces, part(51, 60, snapshot=50))
    assert pieces.tails == (last,)
    assert contents(pieces) == (50, list(range(51, 61)))


def test_a_tail_stays_while_one_group_needs_it(bucket: Bucket) -> None:
    pieces = CutIndex(bucket)
    first = write(bucket, pieces, part(1, 10), part(1, 5, topic=OTHER))
    second = write(bucket, pieces, part(21, 30, snapshot=20))
    assert pieces.tails == (first, second)
    assert set(pieces.groups_in({first})) == {(OTHER, 0)}
    pieces.forget(lambda group: group[0] == TOPIC)
    assert pieces.tails == (second,)
    assert pieces.topics == {TOPIC}


def test_a_rewritten_log_replaces_all_earlier_pieces(bucket: Bucket) -> None:
    pieces = CutIndex(bucket)
    write(bucket, pieces, part(1, 10))
    write(bucket, pieces, part(11, 20))
    copy = pieces.copy()
    again = write(bucket, copy, part(1, 25))
    assert copy.tails == (again,)
    assert len(pieces.tails) == 2
    assert contents(pieces) == (0, list(range(1, 21)))


def test_reading_a_cut_returns_the_same_logs(bucket: Bucket) -> None:
    pieces = CutIndex(bucket)
    write(bucket, pieces, part(1, 10))
    write(bucket, pieces, part(11, 30))
    write(bucket, pieces, part(31, 35, snapshot=20))
    found = asyncio.run(CutIndex.read(bucket, cut_of(pieces.tails)))
    assert found.tails == pieces.tails
    assert contents(found) == contents(pieces)


def test_a_log_can_be_restored_from_a_snapshot_alone(bucket: Bucket) -> None:
    pieces = CutIndex(bucket)
    write(bucket, pieces, GroupToArchive(TOPIC, 0, snapshot_at(30)))
    assert asyncio.run(pieces.contents(TOPIC, 0)) == GroupContents(snapshot_at(30), [])
    assert pieces.end(TOPIC, 0) == (30, LOG[29].crc)
    write(bucket, pieces, part(31, 33))
    assert contents(pieces) == (30, [31, 32, 33])


def test_a_missing_or_damaged_tail_is_detected(bucket: Bucket, tmp_path: Path) -> None:
    pieces = CutIndex(bucket)
    first = write(bucket, pieces, part(1, 10))
    second = write(bucket, pieces, part(11, 20))
    path = tmp_path / second.name
    data = bytearray(path.read_bytes())
    data[60] ^= 1
    path.write_bytes(data)
    with pytest.raises(DamagedData):
        contents(pieces)
    (tmp_path / first.name).unlink()
    with pytest.raises(DamagedData, match="missing"):
        asyncio.run(CutIndex.read(bucket, cut_of(pieces.tails)))


def test_non_consecutive_entries_are_detected(bucket: Bucket) -> None:
    pieces = CutIndex(bucket)
    write(bucket, pieces, part(1, 10))
    write(bucket, pieces, part(12, 20))
    with pytest.raises(DamagedData, match="before index 12"):
        contents(pieces)
