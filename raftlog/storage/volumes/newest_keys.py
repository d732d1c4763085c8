"""Finds the newest record of each key in bounded memory, regardless of the size of keys and values.

A key is represented by a 128-bit hash from two calls of Python's built-in ``hash``. That is SipHash with a
new secret in each process, so an attacker cannot construct colliding keys.

Each record takes 24 bytes in a bucket that is chosen by its hash. When the buckets grow too large, superseded
records are removed from them. If that is not enough, the last buckets are dropped, and the caller makes
another pass over all records for those keys.

Records are numbered in the order in which they are read. The result has one bit per record.
"""

import struct
from typing import Final

BUCKETS: Final = 256

_ENTRY: Final = struct.Struct("=qqq")
"""One bucket entry: two hashes of the key, and the record's number."""
_SECOND_HASH_SUFFIX: Final = b"\0second hash"


class BitSet:
    """A growable set of non-negative integers, stored as one bit each."""

    __slots__ = ("_bits",)

    def __init__(self) -> None:
        self._bits = bytearray()

    def add(self, number: int) -> None:
        """Add a number."""
        at = number >> 3
        if at >= len(self._bits):
            # Grow by an eighth more than is needed, so that adding ascending numbers rarely extends the
            # array.
            self._bits.extend(bytes(at + 1 - len(self._bits) + (len(self._bits) >> 3)))
        self._bits[at] |= 1 << (number & 7)

    def add_range(self, start: int, count: int) -> None:
        """Add ``count`` consecutive numbers, beginning with ``start``."""
        for number in range(start, start + count):
            self.add(number)

    def mask(self, start: int, count: int) -> int:
        """Return a mask of ``count`` bits, in which bit n is set if ``start`` + n is in the set."""
        bits = int.from_bytes(self._bits[start >> 3 : (start + count + 7) >> 3], "little")
        return (bits >> (start & 7)) & ((1 << count) - 1)


class NewestKeys:
    """Tracks the newest record of each key whose hash falls into a range of buckets.

    Args:
        first: The first bucket of the range.
        bytes_max: The memory limit for the bucket entries.

    Attributes:
        end: The bucket after the range. Keys in later buckets need another pass, with a new object.
    """

    def __init__(self, first: int, bytes_max: int) -> None:
        self.end = BUCKETS
        self._first = first
        self._entries_max = bytes_max // _ENTRY.size
        self._entries = 0
        self._buckets = [bytearray() for _ in range(BUCKETS)]

    def add(self, keys: list[tuple[bytes, int]]) -> None:
        """Add (key, record number) pairs, which must be in log order.

        For an expired tombstone, pass the bitwise complement of its number (``~number``). If such a tombstone
        is the newest record of its key, no record with that key is kept.
        """
        # The loop runs once for each record, so it uses local variables.
        pack = _ENTRY.pack
        buckets = self._buckets
        first = self._first
        end = self.end
        for key, number in keys:
            first_hash = hash(key)
            bucket = first_hash & 255
            if first <= bucket < end:
                buckets[bucket] += pack(first_hash, hash(key + _SECOND_HASH_SUFFIX), number)
                self._entries += 1
        if self._entries > self._entries_max:
            self._shrink()

    def _shrink(self) -> None:
        """Reduce memory use by discarding the records that a newer record with the same key supersedes.

        If more than three quarters of the memory limit is still in use, also give up the last hash buckets.
        Their keys are left to a later pass.
        """
        for bucket in range(self._first, self.end):
            newest = self._newest_records_in(bucket)
            self._buckets[bucket] = bytearray().join(
                _ENTRY.pack(*hashes, number) for hashes, number in newest.items()
            )

        sizes = [len(entries) // _ENTRY.size for entries in self._buckets]
        self._entries = sum(sizes)
        while self._entries > self._entries_max * 3 // 4 and self.end > self._first + 1:
            self.end -= 1
            self._entries -= sizes[self.end]
            self._buckets[self.end] = bytearray()

    def _newest_records_in(self, bucket: int) -> dict[tuple[int, int], int]:
        return {
            (first, second): number for first, second, number in _ENTRY.iter_unpack(self._buckets[bucket])
        }

    def finish(self, kept: BitSet) -> int:
        """Add the newest record of each key to ``kept``, unless that record is an expired tombstone.

        Returns:
            The highest record number among those expired tombstones, or -1 if there are none.
        """
        last_expired = -1
        for bucket in range(self._first, self.end):
            for number in self._newest_records_in(bucket).values():
                if number >= 0:
                    kept.add(number)
                elif ~number > last_expired:
                    last_expired = ~number
            self._buckets[bucket] = bytearray()
        return last_expired
