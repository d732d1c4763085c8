"""Parses, validates and stamps the header of Kafka's RecordBatch v2, without reading the records.

Layout (big endian, 61 bytes of header, then the records, which may be compressed as a whole)::

    0             8              12             16      17    21           23                  27
    | base_offset | batch_length | leader_epoch | magic | crc | attributes | last_offset_delta |
    27                35              43            51               53              57             61
    | first_timestamp | max_timestamp | producer_id | producer_epoch | base_sequence | record_count | records

``batch_length`` counts the bytes after that field, so the whole batch is 12 bytes longer. ``crc`` is the
CRC-32C of everything from ``attributes`` on. The leader can therefore *stamp* a batch, which means writing
its base offset and leader epoch, without recomputing the CRC.

Attributes: bits 0-2 compression, 3 timestamp type, 4 transactional, 5 control, 6 delete horizon. Source:
Kafka's documentation, "Record Batch"; KIP-98.
"""

import struct
from collections.abc import Iterator
from enum import IntEnum
from typing import Final

import msgspec

from raftlog.errors import ConfigError, CorruptBatch, RecordTooLarge
from raftlog.record.checksum import crc32c
from raftlog.record.frame import BATCH, FRAME_HEADER_BYTES, Buffer, FrameHeader, iter_frames

_HEADER = struct.Struct(">qiibIhiqqqhii")
_OFFSET_LENGTH_EPOCH = struct.Struct(">qii")
_LENGTH = struct.Struct(">i")
_UNTIL_CRC = struct.Struct(">qiibI")
_AFTER_CRC = struct.Struct(">hiqqqhii")

unpack_batch_header: Final = _HEADER.unpack_from
"""Unpacks the fields of a :class:`BatchHeader` from a buffer, without validation. The caller must know that
the buffer holds a complete header.
"""
BATCH_HEADER_BYTES: Final = _HEADER.size  # 61 bytes
MAGIC: Final = 2
NO_PRODUCER: Final = -1
NO_SEQUENCE: Final = -1
SEQUENCE_MODULUS: Final = 2**31
"""Sequence numbers are non-negative int32 values, which wrap from 2^31 - 1 to 0."""
BATCH_BYTES_LIMIT: Final = 32 * 1024 * 1024
"""The highest value to which a topic's batch size limit can be set, in bytes."""

_LENGTH_AT: Final = 8
LENGTH_END: Final = 12
STAMPED_BYTES: Final = 16
ATTRIBUTES_AT: Final = 21
_UNSTAMPED_EPOCH: Final = -1
_CRC = struct.Struct(">I")
_CRC_AT: Final = 17
_TIMESTAMP = struct.Struct(">q")
_MAX_TIMESTAMP_AT: Final = 35

COMPRESSION_MASK: Final = 0x07
TIMESTAMP_TYPE: Final = 0x08
TRANSACTIONAL: Final = 0x10
CONTROL: Final = 0x20


class Compression(IntEnum):
    """Kafka's compression types. raftlog reads all of them, and its producers write NONE, LZ4 and ZSTD."""

    NONE = 0
    GZIP = 1
    SNAPPY = 2
    LZ4 = 3
    ZSTD = 4


def compression_named(name: str | None) -> Compression:
    """Return the compression type named "none" (or None), "lz4" or "zstd". Raise ConfigError for any other
    name.
    """
    kind = _WRITABLE_COMPRESSIONS.get("none" if name is None else name)
    if kind is None:
        raise ConfigError(
            f"compression {name!r} is not supported: expected one of {', '.join(_WRITABLE_COMPRESSIONS)}"
        )
    return kind


_WRITABLE_COMPRESSIONS: Final = {
    kind.name.lower(): kind for kind in (Compression.NONE, Compression.LZ4, Compression.ZSTD)
}
_COMPRESSION_MAX: Final = int(Compression.ZSTD)
_ATTRIBUTES_ACCEPTED: Final = COMPRESSION_MASK | TRANSACTIONAL
"""The attribute bits that a producer may set. They exclude the control bit, because only brokers write
transaction markers, and the LogAppendTime bit, because producers send their own timestamps.
"""


class BatchHeader(msgspec.Struct, frozen=True, gc=False):
    """A parsed batch header, with its fields in wire order. Parsing does not validate the fields."""

    base_offset: int
    batch_length: int
    leader_epoch: int
    magic: int
    crc: int
    attributes: int
    last_offset_delta: int
    first_timestamp: int
    max_timestamp: int
    producer_id: int
    producer_epoch: int
    base_sequence: int
    record_count: int

    @classmethod
    def parse(cls, buffer: Buffer, position: int = 0) -> BatchHeader:
        """Parse the header at ``position``.

        Raises:
            CorruptBatch: fewer than 61 bytes are left.
        """
        try:
            return cls(*_HEADER.unpack_from(buffer, position))
        except struct.error:
            left = max(0, len(buffer) - position)
            raise CorruptBatch(
                f"{left} bytes are too few for a record batch, whose header alone has {_HEADER.size} "
                "bytes: the batch is truncated"
            ) from None

    @property
    def size(self) -> int:
        """The size of the whole batch in bytes."""
        return self.batch_length + LENGTH_END

    @property
    def last_offset(self) -> int:
        return self.base_offset + self.last_offset_delta

    @property
    def next_offset(self) -> int:
        """The offset after the batch's last record."""
        return self.base_offset + self.last_offset_delta + 1

    @property
    def has_gaps(self) -> bool:
        """Whether some offsets in the batch's range have no record, because compaction has removed those
        records. The remaining records keep their offsets.
        """
        return self.record_count <= self.last_offset_delta

    @property
    def compression(self) -> int:
        """The number of the compression type. It is a valid :class:`Compression` only once the batch has been
        validated.
        """
        return self.attributes & COMPRESSION_MASK

    @property
    def is_transactional(self) -> bool:
        return bool(self.attributes & TRANSACTIONAL)

    @property
    def is_control(self) -> bool:
        return bool(self.attributes & CONTROL)

    @property
    def is_log_append_time(self) -> bool:
        """Whether all records have ``max_timestamp`` as their timestamp."""
        return bool(self.attributes & TIMESTAMP_TYPE)

    @property
    def last_sequence(self) -> int:
        """The sequence number of the last record, which wraps after 2^31 - 1, or -1 if the batch has no
        producer id.
        """
        if self.base_sequence < 0:
            return NO_SEQUENCE
        return (self.base_sequence + self.last_offset_delta) % SEQUENCE_MODULUS


def iter_batches(
    frames: Buffer, *, check: bool = True
) -> Iterator[tuple[FrameHeader, BatchHeader, memoryview]]:
    """Yield (frame header, batch header, batch) for each log frame that holds a record batch.

    Args:
        frames: a contiguous range of log frames. Those of other kinds, such as commands, are skipped.
        check: whether to verify the CRC of each frame.

    Raises:
        CorruptFrame, CorruptBatch: at the first frame that is truncated or corrupt.
    """
    view = memoryview(frames)
    for frame, at in iter_frames(view, check=check):
        if frame.kind == BATCH:
            batch = view[at + FRAME_HEADER_BYTES : at + frame.length]
            yield frame, BatchHeader.parse(batch), batch


def parse_whole_batch(buffer: Buffer, *, check: bool) -> BatchHeader:
    """Return the header of the batch that fills ``buffer``. The CRC is verified only if ``check`` is True.

    Raises:
        CorruptBatch: the buffer is not exactly one batch of the supported format, or the CRC is wrong.
    """
    header = BatchHeader.parse(buffer)
    if header.magic != MAGIC or header.size != len(buffer):
        raise CorruptBatch(
            f"invalid record batch: expected one batch of {len(buffer)} bytes with magic {MAGIC} (the "
            f"format version), but its header says {header.size} bytes and magic {header.magic}"
        )
    if check:
        check_crc(buffer, header)
    return header


def check_crc(batch: Buffer, header: BatchHeader) -> None:
    """Raise CorruptBatch unless the CRC-32C of ``batch``, which is exactly one batch, matches its header."""
    actual = crc32c(memoryview(batch)[ATTRIBUTES_AT:])
    if actual != header.crc:
        raise CorruptBatch(
            f"checksum mismatch: the record batch crc is {actual:08x}, but its header says {header.crc:08x}"
        )


def check_batch(buffer: Buffer, bytes_max: int = BATCH_BYTES_LIMIT, more_attributes: int = 0) -> BatchHeader:
    """Validate a producer's batch as far as possible without decompressing it.

    Args:
        buffer: exactly one batch.
        bytes_max: the largest allowed size in bytes, including the header (the topic's
            ``max_message_bytes``).
        more_attributes: attribute bits to accept although a producer must not set them.

    Returns:
        The batch's parsed header.

    Raises:
        RecordTooLarge: the batch is larger than ``bytes_max``. This is checked first.
        CorruptBatch: anything else is wrong with the batch.
    """
    size = len(buffer)
    if size > bytes_max:
        raise RecordTooLarge(
            f"record batch of {size} bytes is above the limit of {bytes_max} bytes", limit=bytes_max
        )

    header = BatchHeader.parse(buffer)
    if header.magic != MAGIC:
        raise CorruptBatch(
            f"record batch has magic {header.magic} (its format version), but only version {MAGIC} is "
            "accepted"
        )
    if header.batch_length + LENGTH_END != size:
        raise CorruptBatch(
            f"record batch has {size} bytes, but its header says {header.batch_length + LENGTH_END}"
        )
    check_crc(buffer, header)

    attributes = header.attributes & ~more_attributes
    if attributes & ~_ATTRIBUTES_ACCEPTED or attributes & COMPRESSION_MASK > _COMPRESSION_MAX:
        raise _attributes_error(attributes)
    if header.record_count < 1 or header.record_count != header.last_offset_delta + 1:
        raise CorruptBatch(
            f"invalid record batch header: it has {header.record_count} records and last offset delta "
            f"{header.last_offset_delta}, but the count must be at least 1 and the delta must be the "
            "count minus 1"
        )
    if header.producer_id < 0 or header.producer_epoch < 0 or header.base_sequence < 0:
        _check_has_no_producer(header)
    return header


def _attributes_error(attributes: int) -> CorruptBatch:
    if attributes & ~_ATTRIBUTES_ACCEPTED:
        flags = {TIMESTAMP_TYPE: "log append time", CONTROL: "control"}
        names = [name for bit, name in flags.items() if attributes & bit]
        what = ", ".join(names) or "unknown bits"
        return CorruptBatch(
            f"record batch attributes {attributes & 0xFFFF:#06x} include flags that a producer must not "
            f"set: {what}"
        )
    compression = attributes & COMPRESSION_MASK
    return CorruptBatch(
        f"record batch compression {compression} is not known: expected none, gzip, snappy, lz4 or zstd"
    )


def _check_has_no_producer(header: BatchHeader) -> None:
    """Validate a batch in which the producer id, the epoch or the sequence number is negative. Raise
    CorruptBatch unless it is a non-transactional batch without a producer id.

    A batch with a producer id must have an epoch and a sequence number. Without a producer id these fields
    are ignored, because some clients write 0 there and others -1. A transactional batch must have a producer
    id.
    """
    if header.producer_id == NO_PRODUCER:
        if header.attributes & TRANSACTIONAL:
            raise CorruptBatch("record batch is transactional but has no producer id")
    else:
        raise CorruptBatch(
            f"record batch has producer id {header.producer_id}, epoch {header.producer_epoch}, sequence "
            f"{header.base_sequence}; none of these may be negative"
        )


class UnsealedBatch(msgspec.Struct, frozen=True, gc=False):
    """An encoded batch that does not have a producer id and sequence number yet.

    :meth:`seal` builds the header with these fields, without copying the records. A batch that was never sent
    can therefore be sealed again with another producer id. A batch that may have reached a broker must keep
    its id and sequence number.
    """

    records: tuple[Buffer, ...]
    """The records section, which may be compressed, as one or more buffers."""
    compression: Compression
    count: int
    first_timestamp: int
    max_timestamp: int

    @classmethod
    def parse(cls, batch: Buffer) -> UnsealedBatch:
        """Create an UnsealedBatch from a complete batch, without validating it.

        Raises:
            CorruptBatch: the batch has fewer than 61 bytes, or an unknown compression type.
        """
        header = BatchHeader.parse(batch)
        if header.compression > Compression.ZSTD:
            raise CorruptBatch(
                f"record batch compression {header.compression} is not known: expected none, gzip, "
                "snappy, lz4 or zstd"
            )
        records = memoryview(batch)[BATCH_HEADER_BYTES:]
        compression = Compression(header.compression)
        return cls((records,), compression, header.record_count, header.first_timestamp, header.max_timestamp)

    @property
    def size(self) -> int:
        """The size of the whole batch in bytes."""
        return BATCH_HEADER_BYTES + sum(map(len, self.records))

    def seal(
        self,
        producer_id: int = NO_PRODUCER,
        producer_epoch: int = NO_PRODUCER,
        base_sequence: int = NO_SEQUENCE,
        transactional: bool = False,
    ) -> tuple[Buffer, ...]:
        """Return the finished batch as the buffers (header, *records), with base offset 0 and no leader
        epoch.
        """
        attributes = self.compression | TRANSACTIONAL if transactional else self.compression
        last_offset_delta = self.count - 1
        after_crc = _AFTER_CRC.pack(
            attributes,
            last_offset_delta,
            self.first_timestamp,
            self.max_timestamp,
            producer_id,
            producer_epoch,
            base_sequence,
            self.count,
        )

        # The CRC covers the header fields that follow it, and the records.
        crc = crc32c(after_crc)
        for piece in self.records:
            crc = crc32c(piece, crc)
        head = _UNTIL_CRC.pack(0, self.size - LENGTH_END, _UNSTAMPED_EPOCH, MAGIC, crc) + after_crc
        return head, *self.records


def stamp(batch: Buffer, base_offset: int, leader_epoch: int) -> tuple[bytes, memoryview]:
    """Return the batch as two buffers, with its base offset and leader epoch (the Raft term) set. The CRC
    stays valid.

    ``batch`` itself is not modified, because the buffer of a received frame belongs to its receiver.
    """
    view = memoryview(batch)
    (batch_length,) = _LENGTH.unpack_from(view, _LENGTH_AT)
    return _OFFSET_LENGTH_EPOCH.pack(base_offset, batch_length, leader_epoch), view[STAMPED_BYTES:]


def stamped(batch: Buffer, base_offset: int, leader_epoch: int) -> bytes:
    """Return a copy of the batch with its base offset and leader epoch set. Use this instead of :func:`stamp`
    for small batches.
    """
    return b"".join(stamp(batch, base_offset, leader_epoch))


def with_max_timestamp(batch: Buffer, timestamp_ms: int, attributes: int = 0) -> bytes:
    """Return a copy of the batch with a new ``max_timestamp``, additional attribute bits, and a recomputed
    CRC.

    If the TIMESTAMP_TYPE bit is set, the new timestamp applies to all records in the batch.
    """
    view = memoryview(batch)
    head = bytearray(view[:BATCH_HEADER_BYTES])
    records = view[BATCH_HEADER_BYTES:]
    head[ATTRIBUTES_AT + 1] |= attributes  # All defined bits are in the low byte.
    _TIMESTAMP.pack_into(head, _MAX_TIMESTAMP_AT, timestamp_ms)
    _CRC.pack_into(head, _CRC_AT, crc32c(records, crc32c(head[ATTRIBUTES_AT:])))
    return b"".join((head, records))
