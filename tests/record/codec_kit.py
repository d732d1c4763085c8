"""Helpers that test_codec.py shares with other tests."""

from __future__ import annotations

import struct

from crc32c import crc32c


def batch_of(records: bytes, count: int, *, attributes: int = 0, last_delta: int | None = None) -> bytes:
    """Wrap arbitrary bytes in a batch with a valid CRC, as a malicious producer could."""
    last = count - 1 if last_delta is None else last_delta
    after = struct.pack(">hiqqqhii", attributes, last, 0, 0, -1, -1, -1, count)
    crc = crc32c(records, crc32c(after))
    return struct.pack(">qiibI", 0, 49 + len(records), -1, 2, crc) + after + records
