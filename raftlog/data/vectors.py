"""Encodes arrays of numbers, such as a model's vectors, as JSON or as raw bytes."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from raftlog.record.arrow import np

_POWERS_OF_TEN: Final = np.array([float(10**power) for power in range(23)])
"""The powers that a double holds exactly."""
_SMALLEST: Final = 1e-13
_LARGEST: Final = 1e5
"""Between these limits, one of those powers scales a number to an integer of six to nine digits."""


def is_matrix_of_numbers(column: Any) -> bool:
    """Return whether a column is a NumPy array with a vector of ordinary numbers in each row."""
    return type(column) is np.ndarray and column.ndim == 2 and column.dtype.char in "bBhHiIlLqQfd"


def json_rows(matrix: Any) -> list[msgspec.Raw] | None:
    """Return each row as JSON, several times faster than Arrow does, or None if Arrow must encode them."""
    if not np.isfinite(matrix).all():  # msgspec would write NaN and infinity as null.
        return None
    if matrix.dtype.char == "f":
        matrix = _with_fewest_digits(matrix)
    return None if matrix is None else [msgspec.Raw(msgspec.json.encode(row.tolist())) for row in matrix]


def _with_fewest_digits(singles: Any) -> Any:
    """Return for each 32-bit float the double with the fewest decimal digits that converts back to it, or
    None if a number is too large or too small for this method.

    The float32 0.1 would otherwise be printed as 0.10000000149011612.
    """
    exact = singles.astype(np.float64)
    sizes = np.abs(exact)
    sizes[sizes == 0] = 1
    if not sizes.size or sizes.min() < _SMALLEST or sizes.max() >= _LARGEST:
        return None

    # Nine digits always suffice. Rounding to six also finds the shorter forms, followed by zeros.
    scales = _POWERS_OF_TEN[5 - np.floor(np.log10(sizes)).astype(np.intp)]
    shortest = np.rint(exact * (scales * 1000)) / (scales * 1000)
    for factor in (100, 10, 1):
        scale = scales * factor
        rounded = np.rint(exact * scale) / scale
        shortest = np.where(rounded.astype(np.float32) == singles, rounded, shortest)
    return shortest


def little_endian(array: Any) -> Any:
    """Return the array in the byte order of raw values."""
    return array.astype(array.dtype.newbyteorder("<"), copy=False)
