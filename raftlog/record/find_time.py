"""Finds the first record in a batch whose timestamp is at or after a given time.

The timestamps in a batch need not be ascending, because producers set them.
"""

from raftlog.record.batch import BatchHeader
from raftlog.record.codec import parse_records
from raftlog.record.frame import Buffer


def find_time(batch: Buffer, timestamp_ms: int, start: int = 0) -> tuple[int, int] | None:
    """Find the first record at or after offset ``start`` whose timestamp is at least ``timestamp_ms``.

    Args:
        batch: exactly one batch, with its base offset set.

    Returns:
        (offset, timestamp), or None if the batch has no such record.

    Raises:
        CorruptBatch: the records cannot be decoded.
    """
    for offset, record in parse_records(batch, BatchHeader.parse(batch)):
        if offset >= start and record.timestamp >= timestamp_ms:
            return offset, record.timestamp
    return None
