"""Creates batches as compaction leaves them: some records are removed, and the others keep their offsets."""

import struct
from collections.abc import Collection

from crc32c import crc32c

from raftlog.record.batch import ATTRIBUTES_AT, BATCH_HEADER_BYTES, COMPRESSION_MASK, BatchHeader
from raftlog.record.compression import UNCOMPRESSED_BYTES_MAX, decompress
from raftlog.record.frame import Buffer
from raftlog.record.layout import read_varint


def without_records(batch: Buffer, gone: Collection[int]) -> bytes:
    """Return an uncompressed copy of the batch without the records at the offsets in ``gone``."""
    header = BatchHeader.parse(batch)
    records: Buffer = memoryview(batch)[BATCH_HEADER_BYTES:]
    if header.compression:
        records = decompress(header.compression, records, UNCOMPRESSED_BYTES_MAX)
    view = memoryview(records)
    kept: list[memoryview] = []
    at = 0
    while at < len(view):
        length, body = read_varint(view, at)
        _, place = read_varint(view, body + 1)  # Skip the attributes and the timestamp delta.
        delta, _ = read_varint(view, place)
        if header.base_offset + delta not in gone:
            kept.append(view[at : body + length])
        at = body + length
    head = bytearray(memoryview(batch)[:BATCH_HEADER_BYTES])
    head[ATTRIBUTES_AT + 1] &= ~COMPRESSION_MASK
    struct.pack_into(">i", head, 57, len(kept))
    struct.pack_into(">i", head, 8, BATCH_HEADER_BYTES - 12 + sum(map(len, kept)))
    struct.pack_into(">I", head, 17, crc32c(b"".join((head[ATTRIBUTES_AT:], *kept))))
    return b"".join((head, *kept))
