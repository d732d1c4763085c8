"""Finds the first record in a batch whose timestamp is at or after a given time, without decoding keys and
values.

The timestamps in a batch need not be ascending, because producers set them.
"""

from __future__ import annotations

from raftlog.errors import CorruptBatch
from raftlog.record.batch import BATCH_HEADER_BYTES, BatchHeader, Compression
from raftlog.record.compression import decompress
from raftlog.record.frame import Buffer
from raftlog.record.layout import read_varint


def find_time(batch: Buffer, timestamp_ms: int, start: int = 0) -> tuple[int, int] | None:
    """Find the first record at or after offset ``start`` whose timestamp is at least ``timestamp_ms``.

    Args:
        batch: exactly one batch, with its base offset set.

    Returns:
        (offset, timestamp), or None if the batch has no such record.

    Raises:
        CorruptBatch: the records cannot be decoded.
    """
    header = BatchHeader.parse(batch)
    if header.is_log_append_time and not header.has_gaps:
        offset = max(header.base_offset, start)
        has_reached = header.max_timestamp >= timestamp_ms and offset <= header.last_offset
        return (offset, header.max_timestamp) if has_reached else None
    records: Buffer = memoryview(batch)[BATCH_HEADER_BYTES:]
    if header.compression != Compression.NONE:
        records = decompress(header.compression, records)
    at = 0
    try:
        for _ in range(header.record_count):
            length, at = read_varint(records, at)
            delta, behind = read_varint(records, at + 1)  # Skip the attributes byte.
            timestamp = header.max_timestamp if header.is_log_append_time else header.first_timestamp + delta
            if not -(2**63) <= timestamp < 2**63:  # Wrap around like the 64-bit arithmetic of other clients.
                timestamp = (timestamp + 2**63) % 2**64 - 2**63
            if timestamp >= timestamp_ms:
                offset = header.base_offset + read_varint(records, behind)[0]
                if offset >= start:
                    return offset, timestamp
            at += length
    except IndexError:
        raise CorruptBatch(f"cannot decode the records of the batch at offset {header.base_offset}") from None
    return None
