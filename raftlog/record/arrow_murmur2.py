"""A vectorised version of Kafka's murmur2 hash. Each group of numpy operations hashes one word of all keys
that have the same length.

The scalar version is in ``partitioner``.
"""

from __future__ import annotations

from typing import Final, TypeAlias

from raftlog.record.arrow import Bytes, Integers, np, npt
from raftlog.record.partitioner import MURMUR2_M, MURMUR2_SEED, murmur2

Hashes: TypeAlias = npt.NDArray[np.uint32]

_VECTORIZE_KEYS_MIN: Final = 32
"""Keys of one length are hashed with numpy if there are at least this many. For fewer keys, a Python loop is
faster.
"""


def murmur2_of(data: Bytes, begins: Integers, lengths: Integers) -> Hashes:
    """Return the murmur2 hash of each key, given the keys' start positions and lengths in ``data``."""
    hashes = np.empty(len(lengths), np.uint32)
    for length in np.unique(lengths).tolist():
        rows = np.flatnonzero(lengths == length)
        at = begins[rows]
        if len(rows) < _VECTORIZE_KEYS_MIN:
            hashes[rows] = [murmur2(data[place : place + length].tobytes()) for place in at.tolist()]
        else:
            hashes[rows] = _hash_equal_length_keys(data, at, length)
    return hashes


def _hash_equal_length_keys(data: Bytes, key_starts: Integers, length: int) -> Hashes:
    """Return the murmur2 hash of each key. The keys all have ``length`` bytes, and begin at the positions
    ``key_starts`` in ``data``.
    """
    # The names h and k, and the shifts, are those of the reference implementation.
    mix = np.uint32(MURMUR2_M)
    h = np.full(len(key_starts), MURMUR2_SEED ^ length, np.uint32)

    whole_word_bytes = length & ~3  # The number of bytes in whole words of four bytes.
    word = np.arange(4)
    for word_start in range(0, whole_word_bytes, 4):
        k = data[key_starts[:, np.newaxis] + (word + word_start)].view("<u4")[:, 0] * mix
        k ^= k >> np.uint32(24)
        k *= mix
        h *= mix
        h ^= k

    # Mix in the last one to three bytes.
    if whole_word_bytes != length:
        for byte in range(length - whole_word_bytes):
            h ^= data[key_starts + (whole_word_bytes + byte)].astype(np.uint32) << np.uint32(8 * byte)
        h *= mix

    h ^= h >> np.uint32(13)
    h *= mix
    return h ^ (h >> np.uint32(15))
