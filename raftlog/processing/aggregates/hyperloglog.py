"""The HyperLogLog sketch behind ``agg.approx_distinct``.

Each value is first hashed to a *code*: its string form, read as one large integer, modulo a prime. A small
sketch is simply a list of the distinct codes, and is almost always exact. A large sketch is a HyperLogLog. A
second hash of each code selects a register, and has a *rank*, which is the position of its first set bit. The
sketch is then a string with one character for each register, which encodes the highest rank seen there.

The constants and the hash functions are part of the stored format.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import log
from typing import Final, TypeAlias

Sketch: TypeAlias = list[int] | str

_REGISTERS: Final = 12_000
"""The number of HyperLogLog registers. The estimate's standard error is 1.04 / sqrt(registers), or 0.95%."""
_PRIME: Final = 2_783_377_641_436_387
"""An arbitrary 52-bit prime. Values are hashed by taking them modulo this number, which is several times as
fast as ``hashlib``.
"""
_MASK: Final = (1 << 64) - 1
_CODES_MAX: Final = 512
_RANK_BITS: Final = 40
_ZERO: Final = ord("0")
"""The character code that represents a HyperLogLog register with the value 0.

A register with the value n is stored as the character ``_ZERO + n``. None of these 42 characters needs
escaping in JSON.
"""


def codes_of(values: Iterable[str | int]) -> list[int]:
    """Return a 52-bit hash code for each value."""
    # Prepend ".", or strings that differ only in leading NUL characters would convert to the same integer.
    # Encoding all values in one call is faster, but works only if none of them contains the separator.
    values = tuple(values)
    encoded = (".%s\0" * len(values) % values).encode("utf-8", "surrogatepass").split(b"\0")[:-1]
    if len(encoded) > len(values):
        encoded = [f".{value}".encode("utf-8", "surrogatepass") for value in values]
    return [number % _PRIME for number in map(int.from_bytes, encoded)]


def with_codes(sketch: Sketch, codes: list[int]) -> Sketch:
    """Return the sketch with these hash codes added.

    A small sketch is a list of the distinct codes. Beyond ``_CODES_MAX`` codes, it becomes a HyperLogLog,
    which is a string with one character for each register.
    """
    if isinstance(sketch, list):
        codes = list(dict.fromkeys(sketch + codes))
        if len(codes) <= _CODES_MAX:
            return codes
        sketch = "0" * _REGISTERS

    registers = bytearray(sketch, "ascii")
    for code in set(codes):
        # HyperLogLog needs uniformly distributed hashes, but similar strings have similar codes. Mix the bits
        # with the finaliser of SplitMix64.
        mixed = (code ^ code >> 30) * 0xBF58476D1CE4E5B9 & _MASK
        mixed = (mixed ^ mixed >> 27) * 0x94D049BB133111EB & _MASK
        mixed ^= mixed >> 31

        # The rank is the position of the first set bit among the top ``_RANK_BITS`` bits, counting from 1.
        # Adding ``_ZERO`` turns it into the register's character.
        rank = _ZERO + _RANK_BITS + 1 - (mixed >> 64 - _RANK_BITS).bit_length()
        index = mixed % _REGISTERS
        if rank > registers[index]:
            registers[index] = rank
    return registers.decode()


def union(first: Sketch, second: Sketch) -> Sketch:
    """Return the sketch of the values of both sketches."""
    if isinstance(second, list):
        return with_codes(first, second)
    if isinstance(first, list):
        return with_codes(second, first)
    return "".join(map(max, first, second, strict=False))


def estimate(sketch: Sketch) -> int:
    """Estimate the number of distinct values. This uses Otmar Ertl's estimator, which needs no bias table."""
    if isinstance(sketch, list):
        return len(sketch)
    total = sum(sketch.count(chr(_ZERO + rank)) * 0.5**rank for rank in range(1, _RANK_BITS + 2))
    empty = sketch.count("0") / _REGISTERS
    total += _REGISTERS * (empty + sum(empty ** (2 << step) * (1 << step) for step in range(20)))
    return round(_REGISTERS**2 / (2 * log(2) * total))
