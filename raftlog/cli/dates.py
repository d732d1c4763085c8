"""Parses one date, with an optional time of day, as people and spreadsheets write it.

Whether ``05/06/2024`` is in May or in June depends on the rest of the input, which ``time_column`` examines.

dateutil cannot replace this module. It fills missing parts from today's date, ignores zones such as CET,
inverts ``GMT+2``, and guesses the century.
"""

import calendar
import contextlib
import re
from datetime import UTC, datetime, timedelta
from typing import Final, Literal, NamedTuple, TypeAlias

from raftlog.errors import ConfigError

Order: TypeAlias = Literal["day", "month"]
"""Whether the day or the month comes first in a date."""

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_WEEKDAY: Final = r"(?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*\.?,? )?"
_DAY: Final = r"(?P<day>\d\d?)(?:st|nd|rd|th|\.)?"
_MONTH_NAME: Final = r"(?P<month>[a-z]{3,9})\.?"
_YEAR: Final = r"(?P<year>\d{4})"
_TIME: Final = (
    r"(?:(?:,? | at |[T:])(?P<hour>\d\d?):(?P<minute>\d\d)(?::(?P<second>\d\d)(?:[.,](?P<fraction>\d+))?)?"
    r"(?: ?(?P<half>[ap]m))?(?: ?(?:UTC|GMT|(?P<offset>Z|[-+]\d\d(?::?[0-5]\d)?)))?)?"
)
_FLAGS: Final = re.IGNORECASE | re.ASCII
_CLEAR_DATES: Final = [
    re.compile(date + _TIME, _FLAGS)
    for date in (
        rf"{_YEAR}(?P<separator>[-/.])(?P<month>\d\d?)(?P=separator)(?P<day>\d\d?)",
        rf"{_WEEKDAY}{_DAY}[-/ ]?{_MONTH_NAME},?[-/ ]?{_YEAR}",
        rf"{_WEEKDAY}{_MONTH_NAME}[-/ ]{_DAY},?[-/ ]{_YEAR}",
    )
]
_NUMERIC_DATE: Final = re.compile(
    rf"(?P<left>\d\d?)(?P<separator>[-/]|\. ?)(?P<right>\d\d?)(?P=separator){_YEAR}{_TIME}", _FLAGS
)


class NumericDate(NamedTuple):
    """A date that begins with two numbers, of which either may be the day."""

    match: re.Match[str]
    readings: dict[Order, int]
    """Maps each valid interpretation (day first or month first) to the date in milliseconds since 1970. There
    is at least one entry.
    """

    @property
    def separator(self) -> str:
        return self.match["separator"]

    @property
    def only_order(self) -> Order | None:
        """The only order of day and month in which this date is valid, or None if it is ambiguous."""
        return next(iter(self.readings)) if len(self.readings) == 1 else None

    @property
    def is_ambiguous(self) -> bool:
        return len(set(self.readings.values())) > 1

    def time_format(self, order: Order) -> str:
        """Return the value of ``--time-format`` that reads this date in the given order."""
        left, right = ("%d", "%m") if order == "day" else ("%m", "%d")
        codes = {"left": left, "right": right, "year": "%Y", "hour": "%I" if self.match["half"] else "%H"}
        codes |= {"minute": "%M", "second": "%S", "fraction": "%f", "half": "%p", "offset": "%z"}
        text = self.match.string
        # Replace the date's fields with format codes from right to left, so that a replacement does not shift
        # the positions of the fields that are still to be replaced.
        for group, code in reversed(codes.items()):
            if self.match[group]:
                text = text[: self.match.start(group)] + code + text[self.match.end(group) :]
        return text


def parse_clear_date(text: str) -> int | None:
    """Parse a date that begins with its year or names its month in English.

    Returns:
        The milliseconds since 1970, or None if the text is not a valid date of that kind.
    """
    for pattern in _CLEAR_DATES:
        if match := pattern.fullmatch(_with_plain_spaces(text)):
            with contextlib.suppress(ValueError):
                return _milliseconds(match, _month_number(match["month"]), int(match["day"]))
    return None


def parse_numeric_date(text: str) -> NumericDate | None:
    """Parse a date such as ``15.03.2024`` or ``3/15/2024``.

    Return None if the text is not a valid date with either the day or the month first.
    """
    match = _NUMERIC_DATE.fullmatch(_with_plain_spaces(text))
    if match is None:
        return None

    left = int(match["left"])
    right = int(match["right"])
    readings: dict[Order, int] = {}
    with contextlib.suppress(ValueError):
        readings["day"] = _milliseconds(match, month=right, day=left)
    with contextlib.suppress(ValueError):
        readings["month"] = _milliseconds(match, month=left, day=right)
    return NumericDate(match, readings) if readings else None


def parse_with_format(text: str, time_format: str) -> int:
    """Parse a time with ``strptime``, and return its milliseconds since 1970. The default zone is UTC.

    Raises:
        ValueError: The text does not have that format.
    """
    moment = datetime.strptime(text.strip(), time_format.strip())
    return _since_epoch(moment if moment.tzinfo else moment.replace(tzinfo=UTC))


def check_time_format(time_format: str) -> None:
    """Reject a time format that is invalid, or that would make ``strptime`` silently return wrong times.

    Raises:
        ConfigError: The format cannot be used.
    """
    codes = set(re.findall("%.", time_format))
    if "%Z" in codes:
        problem = "a zone's name (%Z) does not give its offset: use %z, or write UTC in the format itself"
    elif ("%I" in codes) != ("%p" in codes):
        problem = "the 12-hour clock needs both %I and %p, and the 24-hour clock needs only %H"
    elif not _keeps_leading_fields(time_format):
        problem = "it must have the year, and each smaller unit down to the smallest one that it uses"
    else:
        return
    raise ConfigError(
        f"--time-format {time_format!r} cannot be used, because {problem}",
        hint="use the codes of Python's strptime, as in '%d.%m.%Y %H:%M:%S', where %m is the month and %M "
        "the minute",
    )


def _keeps_leading_fields(time_format: str) -> bool:
    """Return whether the format has every unit from the year down to the smallest unit that it uses.

    For example, a format may omit the seconds, but it may not have the day without the month.

    Raises:
        ConfigError: ``strptime`` does not accept the format.
    """
    # Write a sample time in the format, and read it back. ``strptime`` gives a default value to each field
    # that the format lacks, and the sample differs from the default in every field.
    fields = (2024, 11, 23, 15, 47, 38)
    defaults = (1900, 1, 1, 0, 0, 0)
    try:
        written = datetime(*fields, tzinfo=UTC).strftime(time_format)
        read_back = datetime.strptime(written, time_format).timetuple()[: len(fields)]
    except (ValueError, re.error) as error:
        # ``strptime`` raises re.error if a directive such as %d occurs twice in the format.
        raise ConfigError(f"--time-format {time_format!r} is not a valid format: {error}") from None
    return any(read_back == fields[:kept] + defaults[kept:] for kept in range(1, len(fields) + 1))


def _with_plain_spaces(text: str) -> str:
    """Collapse all white space to single ordinary spaces. Some programs put a narrow space before "PM"."""
    return " ".join(text.split())


def _month_number(text: str) -> int:
    """Return the number of a month that is given as a number, a name, or the beginning of a name."""
    matching_months = (month.value for month in calendar.Month if month.name.startswith(text.upper()))
    return next(matching_months, None) or int(text)


def _milliseconds(match: re.Match[str], month: int, day: int) -> int:
    """Return a timestamp in milliseconds. The year and the time of day come from the regex match ``match``.

    Raises:
        ValueError: There is no such date or time.
    """
    hour, minute, second = (int(match[name] or 0) for name in ("hour", "minute", "second"))
    if match["half"]:
        if not 1 <= hour <= 12:
            raise ValueError(f"the 12-hour clock has no hour {hour}")
        hour = hour % 12 + (12 if match["half"].lower() == "pm" else 0)

    offset = (match["offset"] or "Z").upper()
    zone = datetime.fromisoformat(f"2000-01-01T00:00{offset}").tzinfo
    moment = datetime(int(match["year"]), month, day, hour, minute, second, tzinfo=zone)
    fraction_ms = int((match["fraction"] or "").ljust(3, "0")[:3])
    return _since_epoch(moment) + fraction_ms


def _since_epoch(moment: datetime) -> int:
    return (moment - _EPOCH) // timedelta(milliseconds=1)
