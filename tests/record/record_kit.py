"""Helpers that build batches as other clients would, including invalid ones."""

import gzip
import struct

import cramjam
from aiokafka.codec import gzip_encode, snappy_encode
from crc32c import crc32c

from raftlog.record.batch import BATCH_HEADER_BYTES, Compression, UnsealedBatch
from raftlog.record.codec import encode_batch


def batch_of(records: bytes, count: int, *, attributes: int = 0, last_delta: int | None = None) -> bytes:
    """Wrap arbitrary bytes in a batch with a valid CRC, as a malicious producer could."""
    last = count - 1 if last_delta is None else last_delta
    after = struct.pack(">hiqqqhii", attributes, last, 0, 0, -1, -1, -1, count)
    crc = crc32c(records, crc32c(after))
    return struct.pack(">qiibI", 0, 49 + len(records), -1, 2, crc) + after + records


VALUES = [b"value %d" % number * 20 for number in range(3_000)]
"""The values are large enough to need several blocks in xerial's snappy framing."""
FOREIGN = {
    "gzip": (Compression.GZIP, gzip_encode),
    "gzip with a file name": (Compression.GZIP, lambda plain: gzip.compress(plain, mtime=5)),
    "snappy, framed": (Compression.SNAPPY, snappy_encode),
    "snappy": (Compression.SNAPPY, lambda plain: bytes(cramjam.snappy.compress_raw(plain))),
}


def foreign(name: str, values: list[bytes] = VALUES) -> bytes:
    """Return a batch that is compressed as another client would compress it."""
    kind, encode = FOREIGN[name]
    plain = encode_batch(values, None, 1_000)
    return b"".join(
        UnsealedBatch((encode(plain[BATCH_HEADER_BYTES:]),), kind, len(values), 1_000, 1_000).seal()
    )
