"""The encoding of one record in a batch: its fields and their sizes (the record format of KIP-98)."""

from typing import Final

from raftlog.errors import CorruptBatch
from raftlog.record.frame import Buffer

NULL: Final = -1
"""The encoded length of a null key or value."""
FIXED_FIELD_BYTES: Final = 3
"""The combined size of the attributes, timestamp delta and header count, for a record with no headers and a
timestamp delta of 0.
"""
RECORD_BYTES_MIN: Final = 7
OFFSET_DELTA_WIDTHS: Final = ((0, 64, 1), (64, 8_192, 2), (8_192, 1_048_576, 3))
"""The varint size of offset deltas, as (first delta, end of the range, bytes). Batches built by raftlog never
exceed the last range.
"""

_SHIFT_MAX: Final = 63


def varint(number: int) -> bytes:
    """Encode ``number`` (int64) as a zigzag varint: seven bits per byte, the lowest first."""
    left = (number << 1) ^ (number >> 63)
    encoded = bytearray()
    while left > 0x7F:
        encoded.append(left & 0x7F | 0x80)
        left >>= 7
    encoded.append(left)
    return bytes(encoded)


def read_varint(data: Buffer, at: int) -> tuple[int, int]:
    """Decode the zigzag varint at position ``at``, and return its value and the position after it.

    Raises:
        CorruptBatch: the varint has more than 64 bits.
        IndexError: the varint runs past the end of the data.
    """
    raw = shift = 0
    while True:
        byte = data[at]
        at += 1
        raw |= (byte & 0x7F) << shift
        if byte < 0x80:
            return (raw >> 1) ^ -(raw & 1), at
        shift += 7
        if shift > _SHIFT_MAX:
            raise CorruptBatch("invalid record batch: a varint in one of its records has more than 64 bits")


def record_bytes(key_length: int, value_length: int, delta_bytes: int) -> tuple[int, int]:
    """Return the encoded size of a record that has no headers, as (size without its length prefix, total
    size).
    """
    key_bytes = len(varint(key_length)) + max(key_length, 0)
    body = FIXED_FIELD_BYTES + delta_bytes + key_bytes + len(varint(value_length)) + value_length
    return body, len(varint(body)) + body
