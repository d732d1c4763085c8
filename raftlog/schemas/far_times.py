"""Finds dates and timestamps outside the years 1 to 9999, which Python and RFC 3339 cannot represent.

Such times are ordinary mistakes or placeholders: microseconds in a field of milliseconds, or
``9999-12-31T23:59:59-05:00`` for "forever".
"""

from typing import Final

import pyarrow.compute as pc

from raftlog.record.arrow import pa

_FIRST_DAY: Final = -719_162
_END_DAY: Final = 2_932_897
"""The days from 1970-01-01 to 0001-01-01 and to 10000-01-01."""
_UNITS_PER_DAY: Final = {"s": 86_400, "ms": 86_400 * 10**3, "us": 86_400 * 10**6}


def far_times(column: pa.Array | pa.ChunkedArray) -> pa.BooleanArray | None:
    """Return a mask of the times outside the years 1 to 9999, or None if a column of any type has none."""
    kind = column.type
    if pa.types.is_date(kind):
        units_per_day = 1 if kind == pa.date32() else _UNITS_PER_DAY["ms"]
    elif pa.types.is_timestamp(kind) and kind.unit in _UNITS_PER_DAY:  # Nanoseconds end in the year 2262.
        units_per_day = _UNITS_PER_DAY[kind.unit]
    else:
        return None

    numbers = column.cast(pa.int32() if kind == pa.date32() else pa.int64())
    is_early = pc.less(numbers, _FIRST_DAY * units_per_day)
    is_far = pc.or_(is_early, pc.greater_equal(numbers, _END_DAY * units_per_day))
    if not pc.any(is_far).as_py():
        return None
    is_far = is_far.fill_null(False)
    return is_far.combine_chunks() if isinstance(is_far, pa.ChunkedArray) else is_far
