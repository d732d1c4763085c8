"""Computes the keyed checksum that keeps a task's id from being guessed.

The key is the topic's id: 16 random bytes that every client of the topic knows, and that survive a restore of
the cluster. The callers to whom a program hands task ids do not know it. A checksum has 64 bits, which is
enough because each guess costs a lookup.

One hash yields the checksums of several consecutive offsets, which makes the ids of a batch cheap.
"""

from hashlib import shake_128
from typing import Final

CHECKSUM_PATTERN: Final = "k[0-9a-f]{16}"
_CHARS: Final = 16
_OFFSETS_PER_HASH: Final = 16


def checksum_of(topic_id: bytes, partition: int, offset: int, time_ms: int) -> str:
    """Return the checksum for the task with this position and timestamp."""
    block, place = divmod(offset, _OFFSETS_PER_HASH)
    return "k" + _hash(topic_id, partition, block, time_ms)[place * _CHARS : (place + 1) * _CHARS]


def ids_of_range(topic_id: bytes, partition: int, offsets: range, time_ms: int) -> list[str]:
    """Return the complete ids of consecutive tasks that have the same timestamp."""
    first_block, skipped = divmod(offsets.start, _OFFSETS_PER_HASH)
    blocks = range(first_block, (offsets.stop - 1) // _OFFSETS_PER_HASH + 1)
    digits = "".join([_hash(topic_id, partition, block, time_ms) for block in blocks])
    starts = range(skipped * _CHARS, len(digits), _CHARS)
    prefix = f"{partition}-"
    middle = f"-{time_ms}-k"
    return [
        f"{prefix}{offset}{middle}{digits[at : at + _CHARS]}"
        for offset, at in zip(offsets, starts, strict=False)
    ]


def _hash(topic_id: bytes, partition: int, block: int, time_ms: int) -> str:
    # SHAKE is a secure keyed hash if the key precedes the message (FIPS 202).
    message = b"%b%d-%d-%d" % (topic_id, partition, block, time_ms)
    return shake_128(message).hexdigest(_OFFSETS_PER_HASH * _CHARS // 2)
