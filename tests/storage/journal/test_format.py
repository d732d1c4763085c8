"""Searching a journal file for SYNC_MARK records."""

import pytest

from raftlog.storage.journal.format import (
    SYNC_MARK_BYTES,
    RecordKind,
    decode_sync_mark,
    encode_sync_mark,
    find_records,
)

MIB = 1024 * 1024
SIZE = 2 * MIB


@pytest.mark.parametrize("at", [0, MIB - SYNC_MARK_BYTES, MIB - 20, MIB - 1, MIB, SIZE - SYNC_MARK_BYTES])
def test_a_journal_mark_is_found_at_any_position_among_zeros(at: int) -> None:
    mark = encode_sync_mark(7, 5)
    data = bytes(at) + mark + bytes(SIZE - at - len(mark))
    ((found_at, record),) = find_records(data, 0, RecordKind.SYNC_MARK)
    assert (found_at, record.position, decode_sync_mark(record.body)) == (at, 7, 5)
    assert list(find_records(data, at + 1, RecordKind.SYNC_MARK)) == []
