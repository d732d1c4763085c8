"""The log in memory: batches, trimming and truncation. ``test_machines`` compares it with a plain model."""

from dataclasses import replace

import pytest

from raftlog.errors import CorruptFrame
from raftlog.raft.config import RecoveredLog
from raftlog.raft.log import UNKNOWN_CRC, LogDiverged, RaftLog
from raftlog.raft.types import ENTRY_BYTES, ConfState, Entry, HardState
from tests.raft.raft_cluster import MemoryDisk, chain

CONF = ConfState((1, 2, 3))


def test_an_entry_is_parsed_from_where_its_frame_begins() -> None:
    first, second = chain([1, 2])
    buffer = bytes(first.frame) + bytes(second.frame)
    found = Entry.parse(buffer, len(first.frame))
    assert found == second
    assert (found.index, found.term, found.prev_crc) == (2, 2, first.crc)
    assert bytes(found.payload) == bytes(second.payload)
    with pytest.raises(CorruptFrame):
        Entry.parse(buffer[:-1] + b"!", len(first.frame))


def log_of(terms: list[int], *, applied: int = 0, commit: int = 0, keep: int = 99) -> RaftLog:
    disk = MemoryDisk(CONF, HardState(max([0, *terms]), 0, commit), chain(terms))
    return RaftLog(disk.recovered(applied, keep))


def test_a_batch_respects_the_limit_but_has_at_least_one_entry() -> None:
    log = log_of([1] * 5)
    size = chain([1])[0].size
    for limit, count in ((0, 1), (size, 1), (2 * size, 2), (2 * size + 1, 2), (99 * size, 4)):
        entries, total = log.batch(2, limit)
        assert len(entries) == count
        assert total == count * size


def test_a_batch_beyond_the_end_and_an_append_after_a_gap_break_invariants() -> None:
    log = log_of([1, 1])
    with pytest.raises(AssertionError):
        log.batch(3, 100)
    with pytest.raises(AssertionError):
        log.append(chain([1] * 4)[3:])
    assert log.last_index == 2


def test_slices_outside_memory_are_none() -> None:
    log = log_of([1] * 5, applied=3, commit=3, keep=0)
    assert log.offset == 4
    assert log.slice(3, 5) is None
    assert log.slice(4, 7) is None
    assert [entry.index for entry in log.slice(4, 6) or ()] == [4, 5]


def test_a_prefix_can_be_dropped_long_after_it_left_memory() -> None:
    entries = chain([1, 2, 2, 3])
    log = log_of([1, 2, 2, 3], applied=4, commit=4)
    log.evict(entries[0].size + ENTRY_BYTES, 4)
    assert log.offset == 4
    assert [log.crc(index) for index in range(5)] == [
        0,
        UNKNOWN_CRC,
        UNKNOWN_CRC,
        entries[2].crc,
        entries[3].crc,
    ]
    for first in (3, 4, 5):
        log.drop_prefix(first, entries[first - 2].crc)
        log.check()
        assert (log.first_index, log.offset) == (first, max(first, 4))
        assert log.crc(first - 1) == entries[first - 2].crc
        assert log.term(first - 1) == entries[first - 2].term
    assert log.term(2) is None
    assert log.find_conflict_by_term(4, 1) == 4


def test_log_time_survives_truncation_down_to_trimmed_entries() -> None:
    log = log_of([1, 1, 1], applied=2, commit=2)
    log.evict(0, 3)
    assert log.offset == 3
    log.truncate(3)
    assert log.last_leader_time_ms == 1002
    assert log.last_crc == chain([1, 1])[-1].crc


def test_a_log_whose_tail_is_all_on_disk_needs_the_last_crc() -> None:
    entries = chain([1, 2])
    recovered = RecoveredLog(
        HardState(2, 0, 2), ((0, CONF),), terms=((1, 1), (2, 2)), last_index=2, applied=2
    )
    with pytest.raises(AssertionError, match="crc of the last entry"):
        RaftLog(recovered)
    log = RaftLog(replace(recovered, last_crc=entries[-1].crc, last_leader_time_ms=7))
    assert (log.last_crc, log.last_leader_time_ms, log.last_term) == (entries[-1].crc, 7, 2)


def test_a_tail_that_misses_unapplied_entries_is_refused() -> None:
    recovered = MemoryDisk(CONF, HardState(1, 0, 1), chain([1, 1, 1])).recovered()
    with pytest.raises(AssertionError, match="must be in memory"):
        RaftLog(replace(recovered, tail=recovered.tail[1:]))


def test_an_entry_that_breaks_the_crc_chain_is_rejected() -> None:
    log = log_of([1])
    with pytest.raises(LogDiverged):
        log.append(chain([1], first=2, prev_crc=1))
