"""Gaps: ranges of offsets that a partition skips when it may have lost acknowledged records.

A consumer may have read a record that was later lost, and may have stored its offset outside raftlog, such as
in a table or a database. If a new record reused that offset, the consumer would skip the new record. New
records therefore start after a gap that is larger than the number of offsets that can have been assigned and
lost::

    0 … 41 │ 42 … 137,438,953,513  │ 137,438,953,514 …
    records  gap: no record ever     the next records

A loss reaches back to the newest archive cut (cluster snapshot), which is a few seconds old, or to the last
sync. It may reach further while the archive is unreachable, which ``raftlog health`` reports. A gap is large
enough for one day of writes to one partition at 1.5 million records per second.

In the log, a gap is a run of batches without records. Brokers leave these out of their responses to Kafka's
clients. All gaps have the same size, and no partition has that many records. The distance between
two offsets modulo the gap size is therefore the number of offsets outside gaps.
"""

import struct
from typing import Final

from raftlog.record.batch import (
    BATCH_HEADER_BYTES,
    LENGTH_END,
    MAGIC,
    NO_PRODUCER,
    NO_SEQUENCE,
)
from raftlog.record.checksum import crc32c
from raftlog.record.frame import FRAME_HEADER_BYTES, Buffer

GAP_BATCHES: Final = 64
"""The number of empty batches (log entries) that make up one offset gap."""
BATCH_OFFSETS_MAX: Final = 1 << 31
"""The maximum number of offsets that one batch can cover, because its last offset delta is an int32."""
GAP_OFFSETS: Final = GAP_BATCHES * BATCH_OFFSETS_MAX

_NO_TIME: Final = -1
_NO_EPOCH: Final = -1
_UNTIL_CRC = struct.Struct(">qiibI")
_AFTER_CRC = struct.Struct(">hiqqqhii")
_RECORD_COUNT_AT: Final = BATCH_HEADER_BYTES - 4


def _empty_batch() -> bytes:
    attributes = record_count = 0
    last_offset_delta = BATCH_OFFSETS_MAX - 1
    after = _AFTER_CRC.pack(
        attributes, last_offset_delta, _NO_TIME, _NO_TIME, NO_PRODUCER, NO_PRODUCER, NO_SEQUENCE, record_count
    )
    return _UNTIL_CRC.pack(0, BATCH_HEADER_BYTES - LENGTH_END, _NO_EPOCH, MAGIC, crc32c(after)) + after


EMPTY_BATCH: Final = _empty_batch()
"""One of the empty batches that make up an offset gap. The leader sets its base offset, as for any other
batch.
"""


def is_gap(frame: Buffer, position: int = 0) -> bool:
    """Return whether the BATCH frame at ``position`` has no records, and so is part of an offset gap.
    Producers never write empty batches.
    """
    at = position + FRAME_HEADER_BYTES + _RECORD_COUNT_AT
    return frame[at : at + 4] == b"\0\0\0\0"


def offsets_between(first: int, end: int) -> int:
    """Return the number of offsets in ``[first, end)``, excluding gaps (the huge runs of unused offsets that
    a partition skips after data loss).
    """
    return max(end - first, 0) % GAP_OFFSETS
