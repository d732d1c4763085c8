"""How all commands parse and print points in time.

A date and time without a UTC offset is UTC, as in Kafka's tools and in everything that raftlog prints.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from typing import Final

from raftlog.errors import ConfigError
from raftlog.units import parse_span

TIMES_HELP: Final = (
    "a date and time (ISO 8601; UTC unless it has an offset, as in 2024-05-01T09:00+02:00), @MS since 1970, "
    "or how long ago: 90s, 30m, 2h, 1d"
)
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MS: Final = timedelta(milliseconds=1)


def parse_time(text: str, now_ms: int) -> int | None:
    """Return the milliseconds since 1970, which are negative before that, or None if this is not a time.

    Args:
        text: as ``TIMES_HELP`` describes it.
        now_ms: the present time, from which "30m" counts back, at most to 1970.
    """
    if re.fullmatch(r"@-?\d{1,18}", text):
        return int(text[1:])
    if (ago_ms := parse_span(text.removesuffix(" ago"))) is not None:
        return max(now_ms - ago_ms, 0)
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        return None
    if moment.tzinfo is None:
        moment = moment.replace(tzinfo=UTC)
    return -((_EPOCH - moment) // _MS)


def say_time(ms: int) -> str:
    """Return a time as text, with its UTC offset; outside the years 1 to 9999 as ``parse_time`` reads it."""
    try:
        return (_EPOCH + ms * _MS).isoformat(timespec="milliseconds")
    except OverflowError:
        return f"@{ms}"


def check_number(text: str, option: str) -> None:
    """Refuse a number that is too large for an offset or a time.

    Raises:
        ConfigError: it has more than 18 digits.
    """
    if re.search(r"\d{19}", text):
        raise ConfigError(f"{option} {text!r} is too large for an offset or a time")
