"""Takes a record's event time from a field of its value, as ``EventTime(timestamp="at")`` does."""

import re
from datetime import UTC, datetime, timedelta
from math import floor
from typing import Any, Final

from raftlog.errors import InvalidField
from raftlog.record.fields import Field, FieldReader, path_of
from raftlog.record.types import Record

_SECONDS_MIN: Final = 10**8
_MILLISECONDS_MIN: Final = 10**11
_MICROSECONDS_MIN: Final = 10**14
"""A timestamp of at least this value is assumed to be in microseconds. The thresholds for seconds,
milliseconds and microseconds all denote the same day in 1973, so the unit of any later timestamp can be told
from its magnitude.
"""
_DATES_MIN: Final = 19700101
"""The lowest number that could be a date written as YYYYMMDD. Timestamps below this number are accepted as
milliseconds, because example programs often use small timestamps that start at 0.
"""
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MS: Final = timedelta(milliseconds=1)


def are_milliseconds(lowest: float, highest: float) -> bool:
    """Return whether all numbers in this range are plausible as milliseconds since the epoch."""
    return highest < _DATES_MIN or (lowest >= _MILLISECONDS_MIN and highest < _MICROSECONDS_MIN)


class TimeField:
    """A callable that reads a record's event time from a field of its value.

    The field must hold milliseconds since the epoch, or an ISO 8601 string.
    """

    def __init__(self, name: str) -> None:
        self.field: Final = Field(path_of(name, "timestamp"), frozenset({int, float, str}))
        self._name = name
        self._reader = FieldReader([self.field])

    def __call__(self, record: Record[Any]) -> int:
        """Return the record's time in milliseconds since the epoch, or raise InvalidField."""
        return self.to_ms(self._reader.read(record.value)[0])

    def to_ms(self, value: float | str) -> int:
        """Convert the field's value to milliseconds since the epoch, or raise InvalidField."""
        if not isinstance(value, str):
            # The unit of a number is guessed from its magnitude, so that seconds or a date such as 20240131
            # are not silently taken as milliseconds.
            # ``are_milliseconds`` checks a range from its lowest to its highest value, here a single number.
            if are_milliseconds(value, value):
                return floor(value)
            if value < _SECONDS_MIN:
                raise self._error(value, "seems to be a date")
            unit = "seconds" if value < _MILLISECONDS_MIN else "microseconds or nanoseconds"
            raise self._error(value, f"seems to be in {unit}")

        try:
            moment = datetime.fromisoformat(value)
        except ValueError:
            # The error's message begins by naming the two accepted formats, to which "neither" refers.
            raise self._error(value, "is neither") from None
        if moment.tzinfo is None:
            raise self._error(value, "has no time zone")

        # Reject fractional hours and minutes. ISO 8601 defines "T12.5" as 12:30, but Python parses it as half
        # a second after noon.
        if moment.microsecond and not moment.second and not re.search(r"\d\d:?\d\d:?\d\d[.,]", value):
            raise self._error(value, "has a fraction of an hour or a minute")
        return (moment - _EPOCH) // _MS

    def _error(self, value: float | str, problem: str) -> InvalidField:
        return InvalidField(
            f"the field {self._name!r} must be a number of milliseconds since the epoch, or an ISO 8601 time "
            f"such as '2026-03-01T12:00:00Z', but {value!r:.60} {problem}",
            hint="for other formats, pass a function that returns milliseconds as EventTime(timestamp=...)",
        )
