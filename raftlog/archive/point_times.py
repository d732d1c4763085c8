"""Parses the times by which users select restore points."""

from __future__ import annotations

import logging
import re
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from typing import Final
from zoneinfo import ZoneInfo

from raftlog.errors import ConfigError
from raftlog.util.units import parse_span

logger = logging.getLogger("raftlog.client")

_CLOCK_SKEW_MS: Final = 60_000
_CHARS_MAX: Final = 100
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MS: Final = timedelta(milliseconds=1)
_TIME: Final = re.compile(
    r"""
    (?P<day> \d{4}[-/]\d\d?[-/]\d\d? (?!\d) | today | yesterday )? (?: T | ,?\ (?:at\ )? )?
    (?: (?P<hour>\d\d?) (?= : | \ ?[ap]m ) (?: :(?P<minute>\d\d) (?: :(?P<second>\d\d (?:[.,]\d+)?) )? )?
        (?: \ ?(?P<half>[ap]m)\b )? )?
    \ ?(?P<zone> Z | UTC | GMT | (?:UTC|GMT)?[-+]\d\d?(?::?[0-5]\d)? | [a-z]+(?:/[a-z_-]+)+ )?
    """,
    re.VERBOSE | re.IGNORECASE | re.ASCII,
)


def format_time(ms: int) -> str:
    """Format a timestamp for messages, in a form that :func:`parse_past_time` accepts."""
    return f"{_EPOCH + ms * _MS:%Y-%m-%d %H:%M:%S} UTC"


def parse_past_time(given: str | datetime, now_ms: int) -> int:
    """Return a time in milliseconds since 1970.

    A string without a zone is read as UTC, like everywhere in raftlog, and a warning says so.

    Raises:
        ConfigError: The time is invalid, ambiguous or in the future.
    """
    if isinstance(given, datetime):
        if given.utcoffset() is None:
            raise ConfigError(f"the time {given} has no zone: pass a datetime with tzinfo, such as UTC")
        ms = (given - _EPOCH) // _MS
    else:
        try:
            ms = _parse(" ".join(str(given).split()), now_ms)
        except ConfigError:
            raise
        except (ValueError, LookupError, OverflowError, OSError):
            raise ConfigError(
                f"{str(given)[:_CHARS_MAX]!r} is not a valid time: write '2026-12-28 09:00Z', "
                "'2026-12-28 10:00+01:00', 'yesterday 14:30 Europe/Berlin' or '2h ago'"
            ) from None
    if ms > now_ms + _CLOCK_SKEW_MS:
        raise ConfigError(
            f"the time {str(given)!r} is in the future, because it is now {format_time(now_ms)}",
            hint="check its date and its zone",
        )
    return max(ms, 0)


def _parse(text: str, now_ms: int) -> int:
    if text.lower() == "now":
        return now_ms
    if re.fullmatch(r"@[0-9]{1,18}", text):
        return int(text[1:])
    if (ago_ms := parse_span(text.removesuffix(" ago"))) is not None:
        return now_ms - ago_ms
    found = _TIME.fullmatch(text)
    if found is None or not (found["day"] or found["hour"]):
        raise ValueError(text)
    zone = _zone(found["zone"] or "Z")
    today = (_EPOCH + now_ms * _MS).astimezone(zone).date()
    moment = datetime.combine(_day((found["day"] or "today").lower(), today), _time_of_day(found), zone)
    if moment.utcoffset() != moment.replace(fold=1).utcoffset():
        raise ConfigError(
            f"the time {text!r} is ambiguous, because the clocks were changed then",
            hint="write its offset from UTC, such as +01:00, instead of the zone's name",
        )
    if not found["zone"]:
        logger.warning(
            "the time %r has no zone, so it is read as UTC; for another zone, append its offset or its name, "
            "such as +01:00 or Europe/Berlin",
            text,
        )
    return (moment - _EPOCH) // _MS


def _day(text: str, today: date) -> date:
    if text in ("today", "yesterday"):
        return today - timedelta(days=text == "yesterday")
    return date(*map(int, re.split("[-/]", text)))


def _time_of_day(found: re.Match[str]) -> time:
    hour = int(found["hour"] or 0)
    if found["half"]:
        if not 1 <= hour <= 12:
            raise ValueError(hour)
        hour = hour % 12 + 12 * (found["half"].lower() == "pm")
    return time.fromisoformat(f"{hour:02}:{found['minute'] or '00'}:{found['second'] or '00'}")


def _zone(text: str) -> tzinfo:
    if "/" in text:
        return ZoneInfo(text)
    found = re.search(r"([-+])(\d\d??)(?::?(\d\d))?$", text)
    if found is None:
        return UTC
    offset = timedelta(hours=int(found[2]), minutes=int(found[3] or 0))
    return timezone(-offset if found[1] == "-" else offset)
