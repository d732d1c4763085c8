"""Parses and formats human-readable durations and sizes: ``7d``, ``1h30m``, ``1GB``, ``1GiB``.

Settings, arguments and the command line all use these functions. A number without a unit is in the unit of
the setting or argument that receives it. Every formatted value can be parsed again. This module is cheap to
import.
"""

import re
from datetime import timedelta
from typing import Any, Final, Literal, TypeAlias

from raftlog.errors import ConfigError

Span: TypeAlias = float | str | timedelta
"""A duration: a string such as "90s", a timedelta, or a number in the unit of the setting that receives
it.
"""
Size: TypeAlias = int | str
"""A size: a number of bytes, or a string such as "1GB" or "1GiB"."""
Unit: TypeAlias = Literal["ms", "s", "bytes"]

LIKELY_MS_MIN: Final = 10**10
LIKELY_MS_MAX: Final = 10**15
"""The largest number that is plausible as a timestamp in milliseconds. :func:`timestamp_unit_warning` does
not warn about timestamps from LIKELY_MS_MIN up to this value.
"""
CORRECTION_MS: Final = 3 * 3_600_000
"""If the clock is set back by less than this, schedules and timers wait until it reaches its previous time
again, so that nothing fires twice. As in Debian's cron, a larger jump is treated as the correction of a wrong
clock, and schedules and timers follow the new time at once.
"""

_TIME_UNITS: Final = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1_000, "ms": 1}
_TIME_WORDS: Final = _TIME_UNITS | {
    word + plural: size
    for word, size in {
        "week": 7 * _TIME_UNITS["d"],
        "day": _TIME_UNITS["d"],
        "hour": _TIME_UNITS["h"],
        "minute": _TIME_UNITS["m"],
        "min": _TIME_UNITS["m"],
        "second": _TIME_UNITS["s"],
        "sec": _TIME_UNITS["s"],
    }.items()
    for plural in ("", "s")
} | {"w": 7 * _TIME_UNITS["d"]}  # fmt: skip
_DECIMAL_SIZE_UNITS: Final = {f"{prefix}B": 1000**power for power, prefix in enumerate(["", *"kMGTPE"])}
_BINARY_SIZE_UNITS: Final = {f"{prefix}iB": 1024**power for power, prefix in enumerate("KMGTPE", 1)}
_SIZE_WORDS: Final = (
    {unit.lower(): size for unit, size in (_DECIMAL_SIZE_UNITS | _BINARY_SIZE_UNITS).items()}
    # Also accept the Kubernetes spellings Ki, Mi and Gi.
    | {unit[:2].lower(): size for unit, size in _BINARY_SIZE_UNITS.items()}
    | {"byte": 1, "bytes": 1}
)
_NUMBER_WITH_UNIT: Final = r"([0-9]{1,19})(?:\.([0-9]{1,19}))? ?([a-zA-Z]+) ?"
_PARTS_MAX: Final = 6
_DIGITS_MAX: Final = 100
"""The maximum length of a number without a unit. An int with more than 308 digits would overflow a float."""
_PARSE_ERRORS: Final = {
    "ms": "is not a valid duration: write 500ms, 90s, 30m, 2h or 7d, or a number of milliseconds",
    "s": "is not a valid duration: write 500ms, 90s, 30m, 2h or 7d, or a number of seconds",
    "bytes": "is not a valid size: write 64KiB, 500MB, 1GB (10^9) or 1GiB (2^30), or a number of bytes",
}
_FIXED_POINT_SCALE: Final = 10**19
"""The fixed-point scale for parsing. Milliseconds and bytes are multiplied by it, so that decimal fractions
add up exactly.
"""


def unit_of(setting: str) -> Unit | None:
    """Return the unit that a setting's name contains, as in ``retention_ms``, ``append_bytes_max`` and
    ``segment.bytes``, or None.
    """
    words = re.split(r"[._-]", setting)
    if "ms" in words:
        return "ms"
    if "bytes" in words:
        return "bytes"
    return "s" if words[-1] == "s" else None


def number_in(unit: Unit, given: Any, name: str) -> Any:
    """Convert a string or a timedelta to a number in ``unit``. Milliseconds and bytes are rounded to
    integers.

    Any other value, such as a number or None, is returned unchanged. The caller must check its range.

    Args:
        name: the name of the setting or argument, for the error message.

    Raises:
        ConfigError: the value is a bool, cannot be parsed, or is nonzero but would be rounded to 0.
    """
    # ``scaled`` is milliseconds or bytes times _FIXED_POINT_SCALE, so that decimal fractions are exact. It is
    # None if the value is invalid.
    if isinstance(given, timedelta) and unit != "bytes":
        scaled: int | None = given // timedelta(microseconds=1) * _FIXED_POINT_SCALE // 1000
    elif isinstance(given, str):
        if (plain := _plain_number(given)) is not None:
            return plain
        if unit == "bytes":
            scaled = _parse_parts(given, _SIZE_WORDS, 1)
        else:
            scaled = _parse_parts(given, _TIME_WORDS, _PARTS_MAX)
    elif isinstance(given, bool | timedelta):
        scaled = None
    else:
        return given

    if scaled is None:
        raise ConfigError(f"{name}={given!r} {_PARSE_ERRORS[unit]}")
    if unit == "s":
        return scaled / (_FIXED_POINT_SCALE * 1000)
    rounded = (scaled + _FIXED_POINT_SCALE // 2) // _FIXED_POINT_SCALE
    if scaled and not rounded:
        raise ConfigError(
            f"{name}={given!r} is less than {format_quantity(unit, 1)}, and would be rounded to 0"
        )
    return rounded


def seconds_of(given: Span, name: str) -> float:
    """Convert a duration to seconds. See :func:`number_in`."""
    seconds: float = number_in("s", given, name)
    return seconds


def per_second(given: Any) -> Any:
    """Convert a rate in Celery's notation, such as "10/m", to a number per second. Return other values as
    they are. Raise ValueError if a string with a slash is not such a rate.
    """
    if not isinstance(given, str) or "/" not in given:
        return given
    count, _, unit = given.partition("/")
    number = _plain_number(count)
    ms = _TIME_WORDS.get(unit.strip())
    if number is None or ms is None:
        raise ValueError('expected a number per second, or a rate such as "10/s", "10/m" or "10/h"')
    return number * 1000 / ms


def parse_span(text: str) -> int | None:
    """Parse a duration with a unit, such as "90s" or "1h30m", into milliseconds. Return None if the string is
    not such a duration.
    """
    scaled = _parse_parts(text, _TIME_WORDS, _PARTS_MAX)
    return None if scaled is None else (scaled + _FIXED_POINT_SCALE // 2) // _FIXED_POINT_SCALE


def timestamp_unit_warning(ms: int) -> str:
    """Return a warning if a timestamp in milliseconds looks like the current time in another unit, and ""
    otherwise.
    """
    if not 0 < ms < 2**62:
        return ""
    unit_by_digits = {10: "seconds", 16: "microseconds", 19: "nanoseconds"}
    unit = unit_by_digits.get(len(str(ms)))
    if unit is None:
        return ""
    when = "in 1970" if ms < LIKELY_MS_MIN else "thousands of years in the future"
    return f"{ms} looks like {unit}, but is read as milliseconds, which puts it {when}"


def _plain_number(text: str) -> float | None:
    if len(text) > _DIGITS_MAX:
        return None
    if re.fullmatch(r"\s*[-+]?[0-9]{1,40}(_[0-9]{1,40}){0,9}\s*", text):
        return int(text)
    if re.fullmatch(r"\s*[-+]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][-+]?[0-9]+)?\s*|inf", text):
        return float(text)
    return None


def _parse_parts(text: str, words: dict[str, int], parts_max: int) -> int | None:
    """Parse a string such as "1h30m" into the sum of its parts, scaled by ``_FIXED_POINT_SCALE``. Return None
    if it is invalid.

    Each part must have a smaller unit than the previous one. "1M" and "1G" are rejected as ambiguous: "1M"
    may be a month or a million, and "1G" means 2^30 in Java but 10^9 in Kubernetes.
    """
    text = text.strip()
    if not re.fullmatch(f"(?:{_NUMBER_WITH_UNIT}){{1,{parts_max}}}", text):
        return None

    scaled = 0
    previous_size = None
    for whole, decimals, word in re.findall(_NUMBER_WITH_UNIT, text):
        size = None if word == "M" else words.get(word.lower())
        if size is None or (previous_size is not None and size >= previous_size):
            return None
        scaled += int(whole + decimals) * size * _FIXED_POINT_SCALE // 10 ** len(decimals)
        previous_size = size
    return scaled


def format_quantity(unit: Unit, number: float) -> str:
    """Format a number in ``unit`` without rounding. Use this for configured values."""
    if unit == "bytes":
        return format_size(int(number))
    return format_duration(number) if unit == "s" else _format_milliseconds(number)


def format_setting(name: str, value: object) -> str:
    """Format a setting's value, with a unit if the setting's name has one. Kafka's special values (-1 and
    2^63 - 1) stay plain numbers.
    """
    unit = unit_of(name)
    number = _plain_number(value) if isinstance(value, str) else value
    if unit is None or isinstance(number, bool) or not isinstance(number, int | float):
        return str(value)
    return format_quantity(unit, number) if 0 < number < 2**63 - 1 else str(value)


def format_duration(seconds: float) -> str:
    """Format a duration without rounding, such as "7d", "90s" or "1h23m20s"."""
    return _format_milliseconds(round(seconds * 1000, 6))


def _format_milliseconds(ms: float) -> str:
    if ms <= 0 or ms % 1:  # The second test also catches NaN and infinity.
        return f"{ms / 1000:.9f}".rstrip("0").rstrip(".") + "s"

    rest = int(ms)
    unit, size = next((unit, size) for unit, size in _TIME_UNITS.items() if rest % size == 0)
    if rest // size < 1000:
        return f"{rest // size}{unit}"

    text = ""
    for unit, size in _TIME_UNITS.items():
        count, rest = divmod(rest, size)
        if count:
            text += f"{count}{unit}"
    return text


def format_size(size: int) -> str:
    """Format a size without rounding, in the largest unit that divides it, such as "128MiB", "1GB" or
    "1234B".
    """
    if size > 0:
        units = _DECIMAL_SIZE_UNITS | _BINARY_SIZE_UNITS
        count, unit = min(
            (size // unit_size, unit) for unit, unit_size in units.items() if size % unit_size == 0
        )
        return f"{count}{unit}"
    return f"{size}B"


def format_rounded_duration(seconds: float) -> str:
    """Format a measured duration, rounded in its largest unit, such as "250ms", "45s", "2.5h" or "12d"."""
    if not seconds:
        return "0s"
    ascending_units = dict(reversed(_TIME_UNITS.items()))
    return _format_rounded(seconds * 1000, ascending_units)


def format_rounded_size(size: float) -> str:
    """Format a measured size, rounded in its largest decimal unit, such as "512B", "1.2GB" or "340MB"."""
    return _format_rounded(size, _DECIMAL_SIZE_UNITS)


def _format_rounded(number: float, units: dict[str, int]) -> str:
    """Format a rounded number in the largest unit that fits, with one decimal if it is below 10. ``units``
    must be in ascending order.
    """
    sizes = [*units.values()]
    for (unit, size), larger in zip(units.items(), [*sizes[1:], None], strict=True):
        decimals = 1 if abs(number) < 10 * size and size > 1 else 0
        count = round(number / size, decimals)
        if larger is None or abs(count) * size < larger:
            return f"{count:.1f}".removesuffix(".0") + unit
    raise AssertionError("unreachable: the largest unit accepts every number")
