"""Formats times in UTC for command output, and describes the time formats that ``util/times.py`` accepts."""

import re
from datetime import UTC, datetime, timedelta
from typing import Final

from raftlog.errors import ConfigError
from raftlog.util.units import LIKELY_MS_MIN

_OTHER_TIMES: Final = (
    "@MS (milliseconds since 1970), 'yesterday 14:30 Europe/Berlin', or a time ago (90s, 30m, 2h, 1d)"
)
TIMES_HELP: Final = (
    f"a date and time (ISO 8601; UTC unless it has an offset, as in 2024-05-01T09:00+02:00), {_OTHER_TIMES}"
)
ZONED_TIMES_HELP: Final = (
    f"a date and time with its zone (ISO 8601, as in 2024-05-01T09:00+02:00), {_OTHER_TIMES}"
)
POINT_HELP: Final = (
    "a name, a number, or a time such as '2026-12-28 09:00Z', 'yesterday 14:30 Europe/Berlin' or '2h ago'"
)
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MS: Final = timedelta(milliseconds=1)


def say_time(ms: int) -> str:
    """Format a timestamp in ISO 8601 with its UTC offset, or as ``@MS`` if it is outside the years 1 to
    9999.
    """
    try:
        return (_EPOCH + ms * _MS).isoformat(timespec="milliseconds")
    except OverflowError:
        return f"@{ms}"


def check_number(text: str, option: str) -> None:
    """Reject a number that is too large to be an offset or a timestamp.

    Raises:
        ConfigError: The number has more than 18 digits.
    """
    if re.search(r"\d{19}", text):
        raise ConfigError(f"{option} {text!r} is too large for an offset or a time")


def as_written(text: str, ms: int) -> int | datetime:
    """Return a parsed time for a reset or a deletion. Those calls reject a small number as a likely offset,
    so an early time that the user has written as a date becomes a datetime.
    """
    is_early_date = not text.startswith("@") and 0 < ms < LIKELY_MS_MIN
    return datetime.fromtimestamp(ms / 1000, UTC) if is_early_date else ms
