"""Parses the times that users write, for all commands.

A time without a zone is UTC, as in Kafka's tools. Deletions and restores require the zone, because a mistake
of a few hours would destroy data there.
"""

import re
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo

from raftlog.errors import ConfigError
from raftlog.util.units import parse_span

_CLOCK_SKEW_MS: Final = 60_000
_CHARS_MAX: Final = 100
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MS: Final = timedelta(milliseconds=1)
_TIME: Final = re.compile(
    r"""
    (?P<day> \d{4}[-/]\d\d?[-/]\d\d? (?!\d) | today | yesterday )? (?: T | ,?\ (?:at\ )? )?
    (?: (?P<hour>\d\d?) (?= : | \ ?[ap]m ) (?: :(?P<minute>\d\d) (?: :(?P<second>\d\d (?:[.,]\d+)?) )? )?
        (?: \ ?(?P<half>[ap]m)(?=\b|Z) )? )?
    \ ?(?P<zone> Z | UTC | GMT | (?:UTC|GMT)?[-+]\d\d?(?::?[0-5]\d)? | [a-z]+(?:/[a-z_-]+)+ )?
    """,
    re.VERBOSE | re.IGNORECASE | re.ASCII,
)


def format_time(ms: int) -> str:
    """Format a timestamp for messages, in a form that :func:`parse_past_time` accepts."""
    return f"{_EPOCH + ms * _MS:%Y-%m-%d %H:%M:%S} UTC"


def parse_time(text: str, now_ms: int, *, needs_zone: bool = False) -> int | None:
    """Parse a time into milliseconds since 1970, rounded up. Return None if the string is not a valid time.

    Args:
        now_ms: The current time. Relative times such as "30m" count back from it, but not beyond 1970.
        needs_zone: If True, a date or a time of day without a zone counts as ambiguous.

    Raises:
        ConfigError: The time is ambiguous.
    """
    parsed = _parse(text, now_ms)
    if parsed is None:
        return None
    if needs_zone and parsed.lacks_zone:
        raise _missing_zone_error(text)
    return -(-parsed.microseconds // 1000)  # Negating twice makes the division round up.


def parse_past_time(given: str | datetime, now_ms: int) -> int:
    """Parse the time by which a user selects a restore point. Return milliseconds since 1970, rounded down.

    Raises:
        ConfigError: The time is invalid, ambiguous or in the future, or lacks its zone.
    """
    if isinstance(given, datetime):
        if given.utcoffset() is None:
            raise ConfigError(f"the time {given} has no zone: pass a datetime with tzinfo, such as UTC")
        ms = (given - _EPOCH) // _MS
    else:
        if (parsed := _parse(str(given), now_ms)) is None:
            raise ConfigError(
                f"{str(given)[:_CHARS_MAX]!r} is not a valid time: write '2026-12-28 09:00Z', "
                "'2026-12-28 10:00+01:00', 'yesterday 14:30 Europe/Berlin' or '2h ago'"
            )
        ms = parsed.microseconds // 1000
        if parsed.lacks_zone:
            raise _missing_zone_error(str(given))

    if ms > now_ms + _CLOCK_SKEW_MS:
        raise ConfigError(
            f"the time {str(given)!r} is in the future, because it is now {format_time(now_ms)}",
            hint="check its date and its zone",
        )
    return max(ms, 0)


def _missing_zone_error(text: str) -> ConfigError:
    return ConfigError(
        f"the time {text[:_CHARS_MAX]!r} has no zone",
        hint="append Z for UTC, an offset such as +01:00, or a name such as Europe/Berlin",
    )


class _Parsed(NamedTuple):
    microseconds: int
    """The time since 1970."""
    lacks_zone: bool = False


def _parse(text: str, now_ms: int) -> _Parsed | None:
    """Parse a time such as "now", "@MS", "2h ago", "yesterday 14:30" or an ISO 8601 date and time.

    Return None if the string is not a valid time. A time without a zone is read as UTC.
    """
    text = " ".join(text.split())
    if text.lower() == "now":
        return _Parsed(now_ms * 1000)
    if re.fullmatch(r"@-?\d{1,18}", text):
        return _Parsed(int(text[1:]) * 1000)
    if (ago_ms := parse_span(text.removesuffix(" ago"))) is not None:
        return _Parsed(max(now_ms - ago_ms, 0) * 1000)

    try:
        moment = _parse_everyday_form(text, now_ms) or datetime.fromisoformat(text)
    except ValueError, LookupError, OverflowError, OSError:
        return None
    # ``fold`` changes the offset only for a local time that the zone repeats or skips.
    if moment.utcoffset() != moment.replace(fold=1).utcoffset():
        raise ConfigError(
            f"the time {text!r} is ambiguous, because the clocks were changed then",
            hint="write its offset from UTC, such as +01:00, instead of the zone's name",
        )
    since_1970 = moment.replace(tzinfo=moment.tzinfo or UTC) - _EPOCH
    return _Parsed(since_1970 // timedelta(microseconds=1), lacks_zone=moment.tzinfo is None)


def _parse_everyday_form(text: str, now_ms: int) -> datetime | None:
    match = _TIME.fullmatch(text)
    if match is None or not (match["day"] or match["hour"]):
        return None

    zone = _zone(match["zone"] or "Z")
    today = (_EPOCH + now_ms * _MS).astimezone(zone).date()
    day = _day((match["day"] or "today").lower(), today)
    moment = datetime.combine(day, _time_of_day(match))
    return moment.replace(tzinfo=zone) if match["zone"] else moment


def _day(text: str, today: date) -> date:
    if text == "today":
        return today
    if text == "yesterday":
        return today - timedelta(days=1)
    return date(*map(int, re.split("[-/]", text)))


def _time_of_day(match: re.Match[str]) -> time:
    hour = int(match["hour"] or 0)
    if match["half"]:
        if not 1 <= hour <= 12:
            raise ValueError(hour)
        hour = hour % 12 + 12 * (match["half"].lower() == "pm")
    return time.fromisoformat(f"{hour:02}:{match['minute'] or '00'}:{match['second'] or '00'}")


def _zone(text: str) -> tzinfo:
    if "/" in text:
        return ZoneInfo(text)
    match = re.search(r"([-+])(\d\d??)(?::?(\d\d))?$", text)
    if match is None:
        return UTC
    sign, hours, minutes = match.groups()
    offset = timedelta(hours=int(hours), minutes=int(minutes or 0))
    return timezone(-offset if sign == "-" else offset)
