"""Builds batches from which some records have been removed, as compaction requires.

The remaining records keep their bytes, because their offsets and timestamps are relative to header fields
that do not change. The batch still covers the same offsets, with the same producer, epoch and sequence
number. Kafka's log cleaner does the same.
"""

import struct
from typing import Final

from msgspec.structs import replace

from raftlog.record.batch import (
    BATCH_HEADER_BYTES,
    COMPRESSION_MASK,
    LENGTH_END,
    MAGIC,
    NO_PRODUCER,
    NO_SEQUENCE,
    TIMESTAMP_TYPE,
    BatchHeader,
    Compression,
)
from raftlog.record.checksum import crc32c
from raftlog.record.compression import compress, decompress
from raftlog.record.frame import Buffer
from raftlog.record.layout import read_varint, varint

_HEADER_UNTIL_CRC: Final = struct.Struct(">qiibI")
_HEADER_AFTER_CRC: Final = struct.Struct(">hiqqqhii")
NO_TIMESTAMP: Final = -1
"""The value of the timestamp fields in a batch without records."""


def keep_records(batch: Buffer, header: BatchHeader, keep: int) -> bytes:
    """Return a copy of a batch that has only the selected records, with the same compression.

    Args:
        batch: exactly one batch, whose records are valid.
        header: the batch's parsed header.
        keep: a bit mask in which bit n is set if the n-th record is kept. At least one bit must be set.
    """
    section: Buffer = memoryview(batch)[BATCH_HEADER_BYTES:]
    if header.compression != Compression.NONE:
        section = decompress(header.compression, section)
    view = memoryview(section)

    pieces: list[Buffer] = []
    max_timestamp = NO_TIMESTAMP
    at = 0
    has_gaps = header.has_gaps
    # Convert the mask to digits once, lowest bit first. Shifting a huge integer for each record would be
    # slow.
    mask_digits = reversed(f"{keep:0{header.record_count}b}")
    for number, digit in enumerate(mask_digits):
        # A record has its length, a byte of attributes, the timestamp delta, the offset delta, and then the
        # rest.
        length, body = read_varint(view, at)
        if digit == "1":
            timestamp_delta, delta_at = read_varint(view, body + 1)
            offset_delta, rest = read_varint(view, delta_at)
            # A batch with gaps was compacted before, so its offset deltas are already correct. In any other
            # batch, the correct delta is the record's position.
            if has_gaps or offset_delta == number:
                pieces.append(view[at : body + length])
            else:
                # The producer wrote a wrong offset delta. That was harmless so far, because consumers number
                # the records of an uncompacted batch by position. After compaction they rely on the delta, so
                # correct it.
                record = b"".join((view[body:delta_at], varint(number), view[rest : body + length]))
                pieces.append(varint(len(record)) + record)
            max_timestamp = max(max_timestamp, header.first_timestamp + timestamp_delta)
        at = body + length

    records = b"".join(pieces)
    if header.compression != Compression.NONE:
        records = compress(Compression(header.compression), records)
    if header.is_log_append_time:
        max_timestamp = header.max_timestamp
    return _encode(header, records, len(pieces), max_timestamp)


def renumbered(batch: Buffer, header: BatchHeader, base_offset: int) -> bytes:
    """Return a copy of a batch whose records have consecutive offsets from ``base_offset``, and that has no
    producer id. Such copies are written to restored topics.
    """
    records: Buffer = memoryview(batch)[BATCH_HEADER_BYTES:]
    # Compaction has left gaps in the offsets, so rewrite each record's offset delta. It follows the length, a
    # byte of attributes and the timestamp delta.
    if header.has_gaps:
        is_compressed = header.compression != Compression.NONE
        view = memoryview(decompress(header.compression, records) if is_compressed else records)
        at = 0
        records = bytearray()
        for number in range(header.record_count):
            length, body = read_varint(view, at)
            _, delta_at = read_varint(view, body + 1)
            _, rest = read_varint(view, delta_at)
            at = body + length
            record = b"".join((view[body:delta_at], varint(number), view[rest:at]))
            records += varint(len(record)) + record
        if is_compressed:
            records = compress(Compression(header.compression), records)

    plain = replace(
        header,
        base_offset=base_offset,
        attributes=header.attributes & (COMPRESSION_MASK | TIMESTAMP_TYPE),
        last_offset_delta=header.record_count - 1,
        producer_id=NO_PRODUCER,
        producer_epoch=NO_PRODUCER,
        base_sequence=NO_SEQUENCE,
    )
    return _encode(plain, records, header.record_count, header.max_timestamp)


def empty_batch(header: BatchHeader) -> bytes:
    """Return a batch without records that covers the same offsets as ``header``, so that readers can advance
    past them.
    """
    return batch_without_records(header.base_offset, header.next_offset, header.leader_epoch)


def batch_without_records(start: int, end: int, leader_epoch: int = 0) -> bytes:
    """Return a batch without records that covers the offsets from ``start`` to ``end - 1``."""
    header = BatchHeader(
        base_offset=start,
        batch_length=0,  # ``_encode`` computes the length and the CRC.
        leader_epoch=leader_epoch,
        magic=MAGIC,
        crc=0,
        attributes=Compression.NONE,
        last_offset_delta=end - start - 1,
        first_timestamp=NO_TIMESTAMP,
        max_timestamp=NO_TIMESTAMP,
        producer_id=NO_PRODUCER,
        producer_epoch=NO_PRODUCER,
        base_sequence=NO_SEQUENCE,
        record_count=0,
    )
    return _encode(header, records=b"", count=0, max_timestamp=NO_TIMESTAMP)


def _encode(header: BatchHeader, records: Buffer, count: int, max_timestamp: int) -> bytes:
    after = _HEADER_AFTER_CRC.pack(
        header.attributes,
        header.last_offset_delta,
        header.first_timestamp,
        max_timestamp,
        header.producer_id,
        header.producer_epoch,
        header.base_sequence,
        count,
    )
    length = BATCH_HEADER_BYTES + len(records) - LENGTH_END
    crc = crc32c(records, crc32c(after))
    until_crc = _HEADER_UNTIL_CRC.pack(header.base_offset, length, header.leader_epoch, MAGIC, crc)
    return b"".join((until_crc, after, records))
