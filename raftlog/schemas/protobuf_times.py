"""Converts Protobuf's well-known types for times and dates between their fields and their columns.

The valid ranges are those that ``timestamp.proto``, ``duration.proto``, ``date.proto`` and
``timeofday.proto`` state, except that times and durations may be as large as their columns allow.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any, Final, NamedTuple

import pyarrow.compute as pc

from raftlog.record.arrow import np, pa
from raftlog.schemas.far_times import far_times
from raftlog.schemas.nested import Check, Conversion

_US_PER_S: Final = 1_000_000
_NS_PER_US: Final = 1_000
_SECONDS_MAX: Final = 9_223_372_000_000
"""The most seconds that fit into 64 bits as microseconds, with room for any value of ``nanos``."""
_US_PER_DAY: Final = 86_400 * _US_PER_S

Faults = Iterator[tuple[pa.BooleanArray, str]]


class WellKnown(NamedTuple):
    """Describes how a message type becomes a column of a type other than a struct."""

    to_column: Conversion
    to_fields: Conversion
    check_fields: Check | None = None
    """Finds the messages that the column cannot hold."""
    check_column: Check | None = None
    """Finds the values that the message cannot hold."""


def _numbers_in(messages: pa.StructArray) -> list[Any]:
    """Return each field as 64-bit integers, with 0 for a null message."""
    return [part.fill_null(0).to_numpy().astype(np.int64, copy=False) for part in messages.flatten()]


def _integers_of(column: pa.Array) -> Any:
    width = pa.int32() if column.type.bit_width == 32 else pa.int64()
    return column.view(width).fill_null(0).to_numpy()


def _column_like(messages: pa.StructArray, numbers: Any, kind: pa.DataType) -> pa.Array:
    mask = messages.is_null().to_numpy(zero_copy_only=False) if messages.null_count else None
    return pa.array(numbers, mask=mask).view(kind)


def _messages_like(column: pa.Array, **fields: Any) -> pa.StructArray:
    mask = column.is_null() if column.null_count else None
    return pa.StructArray.from_arrays([pa.array(field) for field in fields.values()], [*fields], mask=mask)


# -- Timestamp and Duration ----------------------------------------------------------------------------------


def _check_seconds(messages: pa.StructArray) -> Faults:
    seconds = pc.struct_field(messages, "seconds")
    # The bounds are quicker to compute than a mask, which is rarely needed.
    if any(abs(bound or 0) > _SECONDS_MAX for bound in pc.min_max(seconds).as_py().values()):
        is_too_large = pc.or_(pc.greater(seconds, _SECONDS_MAX), pc.less(seconds, -_SECONDS_MAX))
        yield is_too_large, "has more seconds than a column of microseconds can hold"


def _to_microseconds(kind: pa.DataType, messages: pa.StructArray) -> pa.Array:
    seconds, nanos = messages.flatten()
    # Arrow divides towards zero. That suits a negative duration, both of whose fields are negative.
    return pc.add(pc.multiply(seconds, _US_PER_S), pc.divide(nanos, pa.scalar(_NS_PER_US, pa.int32()))).view(
        kind
    )


def _from_timestamps(column: pa.Array) -> pa.StructArray:
    microseconds = _integers_of(column)
    seconds = microseconds // _US_PER_S
    nanos = (microseconds - seconds * _US_PER_S).astype(np.int32) * _NS_PER_US
    return _messages_like(column, seconds=seconds, nanos=nanos)


def _from_durations(column: pa.Array) -> pa.StructArray:
    microseconds = _integers_of(column)
    fraction = np.fmod(microseconds, _US_PER_S)  # Unlike the operator %, fmod keeps the sign.
    seconds = (microseconds - fraction) // _US_PER_S
    return _messages_like(column, seconds=seconds, nanos=(fraction * _NS_PER_US).astype(np.int32))


# -- Date ----------------------------------------------------------------------------------------------------


def _days_of(year: Any, month: Any, day: Any) -> Any:
    months = ((year - 1970) * 12 + month - 1).astype("datetime64[M]")
    return months.astype("datetime64[D]").astype(np.int64) + day - 1


def _check_date_fields(messages: pa.StructArray) -> Faults:
    year, month, day = _numbers_in(messages)
    is_before_next_month = _days_of(year, month, day) < _days_of(year, month + 1, 1)
    is_whole = (year >= 1) & (year <= 9999) & (month >= 1) & (month <= 12) & (day >= 1) & is_before_next_month
    is_faulty = pc.and_(pa.array(~is_whole), messages.is_valid())
    yield is_faulty, "is a Date without a valid year, month and day, which a date column cannot hold"


def _to_dates(messages: pa.StructArray) -> pa.Array:
    return _column_like(messages, _days_of(*_numbers_in(messages)).astype(np.int32), pa.date32())


def _check_dates(column: pa.Array) -> Faults:
    if (is_far := far_times(column)) is not None:
        yield is_far, "is outside the years 1 to 9999"


def _from_dates(column: pa.Array) -> pa.StructArray:
    year, month, day = (part(column).cast(pa.int32()) for part in (pc.year, pc.month, pc.day))
    return _messages_like(column, year=year, month=month, day=day)


# -- TimeOfDay -----------------------------------------------------------------------------------------------


def _check_time_fields(messages: pa.StructArray) -> Faults:
    is_faulty = np.zeros(len(messages), bool)
    for numbers, limit in zip(_numbers_in(messages), (24, 60, 60, _US_PER_S * _NS_PER_US), strict=True):
        is_faulty |= (numbers < 0) | (numbers >= limit)
    yield pa.array(is_faulty), "is a TimeOfDay that a time column cannot hold, such as 24:00 or a leap second"


def _to_times(messages: pa.StructArray) -> pa.Array:
    hours, minutes, seconds, nanos = _numbers_in(messages)
    microseconds = (hours * 3600 + minutes * 60 + seconds) * _US_PER_S + nanos // _NS_PER_US
    return _column_like(messages, microseconds, pa.time64("us"))


def _check_times(column: pa.Array) -> Faults:
    microseconds = _integers_of(column)
    yield pa.array((microseconds < 0) | (microseconds >= _US_PER_DAY)), "is not a valid time of day"


def _from_times(column: pa.Array) -> pa.StructArray:
    seconds, microseconds = np.divmod(_integers_of(column), _US_PER_S)
    fields = {
        "hours": seconds // 3600,
        "minutes": seconds // 60 % 60,
        "seconds": seconds % 60,
        "nanos": microseconds * _NS_PER_US,
    }
    return _messages_like(column, **{name: numbers.astype(np.int32) for name, numbers in fields.items()})


TIME_TYPES: Final = {
    "google.protobuf.Timestamp": WellKnown(
        partial(_to_microseconds, pa.timestamp("us", "UTC")), _from_timestamps, _check_seconds
    ),
    "google.protobuf.Duration": WellKnown(
        partial(_to_microseconds, pa.duration("us")), _from_durations, _check_seconds
    ),
    "google.type.Date": WellKnown(_to_dates, _from_dates, _check_date_fields, _check_dates),
    "google.type.TimeOfDay": WellKnown(_to_times, _from_times, _check_time_fields, _check_times),
}
