"""Finds a worker's tasks in the record batches that a leader sends.

A leader sends a whole batch even if it leases only a few of its records. A producer of a backlog writes
thousands of records into each batch, so a worker that decoded it for every lease would do little else.
"""

from bisect import bisect_left
from operator import attrgetter
from typing import Final, NamedTuple

from raftlog.model.runs import Runs
from raftlog.record.batch import BATCH_HEADER_BYTES
from raftlog.record.codec import decode_batch
from raftlog.record.types import Record

KEPT_BYTES_MAX: Final = 32 << 20
"""The estimated memory of the batches that a worker keeps, in all partitions together."""
_RECORD_OVERHEAD_BYTES: Final = 200
_offset_of: Final = attrgetter("offset")


class _Decoded(NamedTuple):
    header: bytes
    """Identifies the batch, because it includes the base offset and the checksum."""
    records: list[Record]
    size_bytes: int


class LeasedRecords:
    """Decodes batches, and keeps the one of each partition from which further tasks may be leased."""

    def __init__(self, topic: str) -> None:
        self._topic = topic
        self._kept: dict[int, _Decoded] = {}
        """The batches by partition, with the least recently used one first."""
        self.kept_bytes = 0

    def of(self, partition: int, batch: memoryview, leased: Runs) -> list[Record]:
        """Return the records of a batch whose offsets are in ``leased``. Raise CorruptBatch if it is
        invalid.
        """
        header = bytes(batch[:BATCH_HEADER_BYTES])
        kept = self._kept.get(partition)
        if kept is not None and kept.header != header:
            kept = None
        records = kept.records if kept else decode_batch(batch, self._topic, partition, check=False)
        if not records:
            return records

        first = records[0].offset
        last = records[-1].offset
        if last not in leased:
            self._keep(partition, kept or _Decoded(header, records, _memory_of(records)))
        elif kept:
            self._drop(partition)

        found: list[Record] = []
        for start, end in leased.within(first, last + 1):
            low = bisect_left(records, start, key=_offset_of)
            found += records[low : bisect_left(records, end, low, key=_offset_of)]
        return found

    def _keep(self, partition: int, decoded: _Decoded) -> None:
        self._drop(partition)
        self._kept[partition] = decoded
        self.kept_bytes += decoded.size_bytes
        while self.kept_bytes > KEPT_BYTES_MAX:
            self._drop(next(iter(self._kept)))

    def _drop(self, partition: int) -> None:
        if dropped := self._kept.pop(partition, None):
            self.kept_bytes -= dropped.size_bytes


def _memory_of(records: list[Record]) -> int:
    size_bytes = 0
    for record in records:
        size_bytes += _RECORD_OVERHEAD_BYTES + len(record.key or b"") + len(record.value or b"")
        for _, value in record.headers:
            size_bytes += _RECORD_OVERHEAD_BYTES + len(value or b"")
    return size_bytes
