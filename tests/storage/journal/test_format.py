"""Searching a journal file for SYNC_MARK records."""

from __future__ import annotations

import pytest

from raftlog.storage.journal.format import SYNC_MARK_BYTES, encode_sync_mark, find_sync_marks

MIB = 1024 * 1024
SIZE = 2 * MIB


@pytest.mark.parametrize("at", [0, MIB - SYNC_MARK_BYTES, MIB - 20, MIB - 1, MIB, SIZE - SYNC_MARK_BYTES])
def test_a_journal_mark_is_found_at_any_position_among_zeros(at: int) -> None:
    mark = encode_sync_mark(7, 5)
    data = bytes(at) + mark + bytes(SIZE - at - len(mark))
    assert list(find_sync_marks(data, 0)) == [(at, 7, 5)]
    assert list(find_sync_marks(data, at + 1)) == []
