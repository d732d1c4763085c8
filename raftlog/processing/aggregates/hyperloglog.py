"""The HyperLogLog sketch behind ``agg.approx_distinct``.

Each value is first hashed to a *code*: its string form, read as one large integer, modulo a prime. A small
sketch is simply a set of the distinct codes, and is almost always exact. A large sketch is a HyperLogLog. A
second hash of each code selects a register, and has a *rank*, which is the position of its first set bit. The
sketch is stored as a string with one character for each register, which encodes the highest rank seen there.

The constants and the hash functions are part of the stored format.
"""

from array import array
from collections.abc import Sequence
from contextlib import suppress
from math import log
from typing import Any, Final

from raftlog.util.lazy_numpy import np

CODES_MAX: Final = 512
"""The most codes that a small sketch has."""
_REGISTERS: Final = 12_000
"""The number of HyperLogLog registers. The estimate's standard error is 1.04 / sqrt(registers), or 0.95%."""
_PRIME: Final = 2_783_377_641_436_387
"""An arbitrary 52-bit prime. Values are hashed by taking them modulo this number, which is several times as
fast as ``hashlib``.
"""
_RANK_BITS: Final = 40
_ZERO: Final = ord("0")
"""A register with the value n is stored as the character ``_ZERO + n``, which needs no escaping in JSON."""
_BULK_VALUES_MIN: Final = 200


def codes_of(values: Sequence[Any]) -> Any:
    """Return a 52-bit hash code for each string or integer, as a list or an array."""
    if len(values) >= _BULK_VALUES_MIN:
        with suppress(TypeError, OverflowError):  # Some value is not an integer from 0 to 2**64 - 1.
            return _codes_of_numbers(np.frombuffer(array("Q", values), np.uint64))

    # Prepend ".", or strings that differ only in leading NUL characters would convert to the same integer.
    # Encoding all values in one call is faster, but works only if none of them contains the separator.
    encoded = (".%s\0" * len(values) % tuple(values)).encode("utf-8", "surrogatepass").split(b"\0")[:-1]
    if len(encoded) > len(values):
        encoded = [f".{value}".encode("utf-8", "surrogatepass") for value in values]
    return [number % _PRIME for number in map(int.from_bytes, encoded)]


def _codes_of_numbers(rest: Any) -> Any:
    """Compute the codes digit by digit. A number's code is that of as many zeros, plus each digit's share."""
    codes = np.zeros_like(rest)
    lengths = np.ones(len(rest), np.intp)
    length_max = len(str(rest.max()))
    for position in range(length_max):
        higher = rest // 10
        codes += (rest - higher * 10) * pow(256, position, _PRIME)
        lengths += higher > 0
        rest = higher
    codes += np.array(codes_of(["0" * length for length in range(length_max + 1)]), np.uint64)[lengths]
    return codes - codes // _PRIME * _PRIME


class LargeSketch(set[int]):
    """A HyperLogLog. As a set, it holds the codes that have not entered its registers yet."""

    def __init__(self, codes: set[int]) -> None:
        super().__init__(codes)
        self._registers = np.full(_REGISTERS, _ZERO, np.uint8)

    def settle(self) -> None:
        """Move the codes into the registers."""
        # HyperLogLog needs uniformly distributed hashes, but similar strings have similar codes. Mix the bits
        # with the finaliser of SplitMix64.
        mixed = np.fromiter(self, np.uint64, len(self))
        mixed = (mixed ^ mixed >> 30) * 0xBF58476D1CE4E5B9
        mixed = (mixed ^ mixed >> 27) * 0x94D049BB133111EB
        mixed ^= mixed >> 31

        # The rank is the position of the first set bit among the top ``_RANK_BITS`` bits, counting from 1.
        _, bit_lengths = np.frexp(mixed >> 64 - _RANK_BITS)
        ranks = (_ZERO + _RANK_BITS + 1 - bit_lengths).astype(np.uint8)
        np.maximum.at(self._registers, (mixed % _REGISTERS).astype(np.intp), ranks)
        self.clear()

    def merge(self, stored: str) -> None:
        """Add the values of a stored sketch."""
        np.maximum(self._registers, np.frombuffer(stored.encode(), np.uint8), out=self._registers)

    def stored(self) -> str:
        """Return the sketch as it is stored."""
        self.settle()
        return self._registers.tobytes().decode()

    def estimate(self) -> int:
        """Estimate the number of values. This uses Otmar Ertl's estimator, which needs no bias table."""
        self.settle()
        counts: list[int] = np.bincount(self._registers)[_ZERO:].tolist()
        total = sum(count * 0.5**rank for rank, count in enumerate(counts) if rank)
        empty = counts[0] / _REGISTERS
        total += _REGISTERS * (empty + sum(empty ** (2 << step) * (1 << step) for step in range(20)))
        return round(_REGISTERS**2 / (2 * log(2) * total))
