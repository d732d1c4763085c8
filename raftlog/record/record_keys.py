"""Reads the keys of records without decoding their values.

Compacted topics need this to reject records without a key, and queues need it to deliver one task per key at
a time.

The leader checks every batch for a compacted topic. Records with the same layout, which is common within one
producer, are checked together (see ``uniform``). The others are walked field by field.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from raftlog.errors import CorruptBatch, InvalidRecord
from raftlog.record.batch import BATCH_HEADER_BYTES, COMPRESSION_MASK, BatchHeader, Compression
from raftlog.record.compression import UNCOMPRESSED_BYTES_MAX, decompress
from raftlog.record.frame import Buffer
from raftlog.record.layout import read_varint
from raftlog.record.record_count import RECORD_SIZES
from raftlog.record.uniform import BULK_CHECK_RECORDS_MIN, count_uniform

_NULL: Final = 1
"""The one-byte varint encoding of -1, which is the length of a null key."""


def check_keys(batch: Buffer, topic: str) -> None:
    """Raise InvalidRecord if a batch for the compacted topic ``topic`` has a record without a key. The
    batch's record count must have been validated.
    """
    number = next(records_without_key(batch, BatchHeader.parse(batch)), None)
    if number is not None:
        raise missing_key_error(topic, f"record {number} of a batch")


def missing_key_error(topic: str, which: str = "this record", **details: Any) -> InvalidRecord:
    """Return the error for a record without a key in a compacted topic."""
    return InvalidRecord(
        f"topic {topic!r} is compacted, which keeps the newest record of each key, and {which} has no key",
        hint="send a key, or set the topic's cleanup_policy=delete",
        **details,
    )


def records_without_key(batch: Buffer, header: BatchHeader) -> Iterator[int]:
    """Yield the zero-based index of each record that has no key, in order.

    Args:
        batch: exactly one batch from a producer, whose record count has been validated.
        header: the batch's parsed header.

    Raises:
        CorruptBatch: the records cannot be decoded.
    """
    records, at = bytes(batch), BATCH_HEADER_BYTES
    if header.attributes & COMPRESSION_MASK != Compression.NONE:
        section = memoryview(batch)[BATCH_HEADER_BYTES:]
        records, at = bytes(decompress(header.compression, section, UNCOMPRESSED_BYTES_MAX)), 0
    count, done = header.record_count, 0
    try:
        while count - done >= BULK_CHECK_RECORDS_MIN:
            run, end = count_uniform(records, at, done, count)
            if run and _lacks_key(records, at):
                yield from range(done, done + run)
            done, at = done + run, end
            if run < BULK_CHECK_RECORDS_MIN:
                break
        sizes = RECORD_SIZES
        for number in range(done, count):
            place = at + 1
            if records[at] > 0x7F:  # The record's length takes more than one byte.
                while records[place] > 0x7F:
                    place += 1
                place += 1
            size = sizes[records[at]][records[at + 1]] or _record_size(records, at)
            place += 1  # Skip the attributes.
            while records[place] > 0x7F:  # Skip the timestamp delta.
                place += 1
            place += 1
            while records[place] > 0x7F:  # Skip the offset delta.
                place += 1
            length = records[place + 1]
            if length == _NULL or (length > 0x7F and read_varint(records, place + 1)[0] < 0):
                yield number
            at += size
    except IndexError:
        raise CorruptBatch("a record's length points beyond the end of its batch") from None


def keys_of(batch: Buffer, header: BatchHeader) -> Iterator[tuple[int, bytes | None]]:
    """Yield the offset and key of each record in a batch, in order.

    Args:
        batch: a batch as stored in the log. Compaction may have removed some of its records.
        header: the batch's parsed header.

    Raises:
        CorruptBatch: the records cannot be decoded.
    """
    records, at = bytes(batch), BATCH_HEADER_BYTES
    if header.attributes & COMPRESSION_MASK != Compression.NONE:
        section = memoryview(batch)[BATCH_HEADER_BYTES:]
        records, at = bytes(decompress(header.compression, section, UNCOMPRESSED_BYTES_MAX)), 0
    has_gaps = header.has_gaps
    try:
        for number in range(header.record_count):
            length, body = read_varint(records, at)
            _, place = read_varint(records, body + 1)  # Skip the attributes and the timestamp delta.
            delta, place = read_varint(records, place)
            key_length, place = read_varint(records, place)
            # In an uncompacted batch, consumers number the records by their position and ignore the offset
            # delta that the producer wrote. Do the same here.
            if not has_gaps:
                delta = number
            if not 0 <= delta <= header.last_offset_delta or place + key_length > len(records):
                raise CorruptBatch(
                    "invalid record: its key extends past the end of the batch, or its offset is "
                    "outside the batch's range"
                )
            yield header.base_offset + delta, None if key_length < 0 else records[place : place + key_length]
            at = body + length
    except IndexError:
        raise CorruptBatch("a record's length points beyond the end of its batch") from None


def _lacks_key(records: bytes, at: int) -> bool:
    """Return whether the record at position ``at`` has no key."""
    _, body = read_varint(records, at)
    _, place = read_varint(records, body + 1)  # Skip the attributes and the timestamp delta.
    _, place = read_varint(records, place)  # Skip the offset delta.
    return read_varint(records, place)[0] < 0


def _record_size(records: bytes, at: int) -> int:
    length, body = read_varint(records, at)
    return body + length - at
