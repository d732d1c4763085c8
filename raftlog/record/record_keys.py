"""Finds the keys of records: which ones have none, because compacted topics refuse those, and all of them,
for queues that give out one task of a key at a time.

A leader looks at every batch for a compacted topic. Records that have the same layout, as those of one
producer often do, are looked at together (see ``uniform``); the others are walked through, field by field.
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
from raftlog.record.uniform import WORTHWHILE, count_uniform

_NULL: Final = 1
"""The length of a key that is null, as one byte."""


def check_keys(batch: Buffer, topic: str) -> None:
    """Raise InvalidRecord if a record has no key. The arguments are a batch for a compacted topic, whose
    records were counted, and the topic's name."""
    number = next(records_without_key(batch, BatchHeader.parse(batch)), None)
    if number is not None:
        raise no_key(topic, f"record {number} of a batch")


def no_key(topic: str, which: str = "this record", **details: Any) -> InvalidRecord:
    """The error for a record without a key."""
    return InvalidRecord(
        f"topic {topic!r} is compacted, which keeps the newest record of each key, and {which} has no key",
        hint="send a key, or give the topic cleanup_policy=delete",
        **details,
    )


def records_without_key(batch: Buffer, header: BatchHeader) -> Iterator[int]:
    """Find the numbers of the records that have no key, counted from 0, in their order.

    Args:
        batch: exactly one batch of a producer, whose records were counted.
        header: its parsed header.

    Raises:
        CorruptBatch: the records do not decode.
    """
    records, at = bytes(batch), BATCH_HEADER_BYTES
    if header.attributes & COMPRESSION_MASK != Compression.NONE:
        section = memoryview(batch)[BATCH_HEADER_BYTES:]
        records, at = bytes(decompress(header.compression, section, UNCOMPRESSED_BYTES_MAX)), 0
    count, done = header.record_count, 0
    try:
        while count - done >= WORTHWHILE:
            run, end = count_uniform(records, at, done, count)
            if run and _lacks_key(records, at):
                yield from range(done, done + run)
            done, at = done + run, end
            if run < WORTHWHILE:
                break
        sizes = RECORD_SIZES
        for number in range(done, count):
            place = at + 1
            if records[at] > 0x7F:  # the record's length has more bytes
                while records[place] > 0x7F:
                    place += 1
                place += 1
            size = sizes[records[at]][records[at + 1]] or _size_of(records, at)
            place += 1  # after the attributes
            while records[place] > 0x7F:  # the timestamp delta
                place += 1
            place += 1
            while records[place] > 0x7F:  # the offset delta
                place += 1
            length = records[place + 1]
            if length == _NULL or (length > 0x7F and read_varint(records, place + 1)[0] < 0):
                yield number
            at += size
    except IndexError:
        raise CorruptBatch("a record's length points beyond the end") from None


def keys_of(batch: Buffer, header: BatchHeader) -> Iterator[tuple[int, bytes | None]]:
    """The offset and the key of each record of a batch, in their order.

    Args:
        batch: as the log has it. Compaction may have removed some of its records.
        header: its parsed header.

    Raises:
        CorruptBatch: the records do not decode.
    """
    records, at = bytes(batch), BATCH_HEADER_BYTES
    if header.attributes & COMPRESSION_MASK != Compression.NONE:
        section = memoryview(batch)[BATCH_HEADER_BYTES:]
        records, at = bytes(decompress(header.compression, section, UNCOMPRESSED_BYTES_MAX)), 0
    has_gaps = header.has_gaps
    try:
        for number in range(header.record_count):
            length, body = read_varint(records, at)
            _, place = read_varint(records, body + 1)  # the timestamp delta, after the attributes
            delta, place = read_varint(records, place)
            key_length, place = read_varint(records, place)
            if not has_gaps:  # as consumers do, whatever a producer has written there
                delta = number
            if not 0 <= delta <= header.last_offset_delta or place + key_length > len(records):
                raise CorruptBatch("a record's key or offset is outside of its batch")
            yield header.base_offset + delta, None if key_length < 0 else records[place : place + key_length]
            at = body + length
    except IndexError:
        raise CorruptBatch("a record's length points beyond the end") from None


def _lacks_key(records: bytes, at: int) -> bool:
    """Whether the record that begins here has no key."""
    _, body = read_varint(records, at)
    _, place = read_varint(records, body + 1)  # the timestamp delta, after the attributes
    _, place = read_varint(records, place)  # the offset delta
    return read_varint(records, place)[0] < 0


def _size_of(records: bytes, at: int) -> int:
    length, body = read_varint(records, at)
    return body + length - at
