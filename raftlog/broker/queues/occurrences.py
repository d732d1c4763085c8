"""Computes when a schedule is due. All times are milliseconds since the epoch, and nothing here reads a
clock.

Cron expressions behave as in Debian's cron, including on daylight saving transitions: an expression with a
fixed hour and minute fires once on such a day, and others follow the wall clock. ``cronsim`` evaluates them.
"""

import re
from collections.abc import Iterator
from datetime import UTC, datetime, tzinfo
from itertools import count, islice, takewhile
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError

from raftlog.errors import ConfigError
from raftlog.model.schedule import Schedule

LATE_MS: Final = 60_000
"""An occurrence counts as missed if its task is not added within this time. A leader change takes far
less.
"""
MISSED_MAX: Final = 1_000
EVERY_MS_MIN: Final = 1_000
EVERY_MS_MAX: Final = 366 * 86_400_000
_CRON_CHARS_MAX: Final = 500
_ZONE: Final = re.compile(r"[A-Z][\w+-]{0,30}(/[\w+-]{1,30}){0,2}", re.ASCII)
"""Matches time zone names. Requiring an initial capital excludes machine-specific ones such as
``localtime``.
"""


def check_timing(schedule: Schedule, now_ms: int) -> None:
    """Raise ConfigError unless the schedule has a valid interval or cron expression that will fire at some
    point.
    """
    cron = schedule.cron
    if bool(cron) == bool(schedule.every_ms):
        raise ConfigError("a schedule must have either a cron expression or an interval, but not both")
    if not 0 <= schedule.missed_max <= MISSED_MAX:
        raise ConfigError(
            f"a schedule's limit on catching up on missed tasks must be from 0 to {MISSED_MAX}, got "
            f"{schedule.missed_max}"
        )

    if cron:
        _check_cron(schedule, now_ms)
    else:
        _check_interval(schedule)


def _check_interval(schedule: Schedule) -> None:
    if not EVERY_MS_MIN <= schedule.every_ms <= EVERY_MS_MAX:
        raise ConfigError(
            f"the interval of a schedule must be from 1 second to 366 days, got {schedule.every_ms} ms"
        )
    if schedule.timezone != "UTC":
        raise ConfigError(
            "a schedule with an interval cannot have a time zone",
            hint="use a cron expression to follow local time",
        )


def _check_cron(schedule: Schedule, now_ms: int) -> None:
    cron = schedule.cron
    if len(cron) > _CRON_CHARS_MAX:
        raise ConfigError(
            f"a cron expression must have at most {_CRON_CHARS_MAX} characters, got {len(cron)}"
        )
    if len(cron.split()) != 5:
        raise ConfigError(
            f"a cron expression must have five fields, got {cron!r}",
            hint="minute, hour, day of the month, month, day of the week: '30 7 * * MON-FRI'",
        )
    if next_after(schedule, now_ms) is None:
        raise ConfigError(f"the cron expression {cron!r} does not fire in the next 50 years")


def next_after(schedule: Schedule, after_ms: int) -> int | None:
    """Return the schedule's first occurrence after this time, or None if there is none.

    Raises:
        ConfigError: the cron expression is invalid, or this machine does not know its time zone.
    """
    return next(_occurrences_after(schedule, after_ms), None)


def due(schedule: Schedule, after_ms: int, now_ms: int) -> list[int]:
    """Return the occurrences after ``after_ms`` whose tasks should be added now, oldest first.

    Normally these are all occurrences up to ``now_ms``. If any was missed, return only the newest
    ``missed_max``, but always include the very newest if it is still on time. Raises the same errors as
    :func:`next_after`.
    """
    first = next_after(schedule, after_ms)
    if first is None or first > now_ms:
        return []
    if now_ms - first <= LATE_MS:
        return _occurrences_between(schedule, after_ms, now_ms)

    wanted = max(schedule.missed_max, 1)
    # Years may have been missed, so search backwards from now for a starting point. Then iterate forwards,
    # because only that is exact across daylight saving transitions.
    backwards = takewhile(lambda time_ms: time_ms > after_ms, _occurrences_before(schedule, now_ms))
    oldest = next(islice(backwards, wanted, None), after_ms)
    newest = _occurrences_between(schedule, oldest, now_ms)[-wanted:]
    if schedule.missed_max:
        return newest
    return [time_ms for time_ms in newest if now_ms - time_ms <= LATE_MS]


def _occurrences_between(schedule: Schedule, after_ms: int, until_ms: int) -> list[int]:
    return list(takewhile(lambda time_ms: time_ms <= until_ms, _occurrences_after(schedule, after_ms)))


def _occurrences_after(schedule: Schedule, after_ms: int) -> Iterator[int]:
    if schedule.every_ms:
        yield from count(after_ms - after_ms % schedule.every_ms + schedule.every_ms, schedule.every_ms)
        return
    for time_ms in _cron_times(schedule, after_ms, reverse=False):
        # In an hour that daylight saving repeats, cronsim may return a time from its first pass.
        if time_ms > after_ms:
            after_ms = time_ms
            yield time_ms


def _occurrences_before(schedule: Schedule, now_ms: int) -> Iterator[int]:
    if schedule.every_ms:
        return count(now_ms - now_ms % schedule.every_ms, -schedule.every_ms)
    return _cron_times(schedule, now_ms, reverse=True)


def _cron_times(schedule: Schedule, from_ms: int, *, reverse: bool) -> Iterator[int]:
    start = datetime.fromtimestamp(from_ms // 1000, _zone(schedule.timezone))
    try:
        times = CronSim(schedule.cron, start, reverse=reverse)
    except CronSimError as error:
        raise ConfigError(
            f"{schedule.cron!r} is not a valid cron expression: {str(error).lower()}"
        ) from error
    return (int(moment.timestamp()) * 1000 for moment in times)


def _zone(name: str) -> tzinfo:
    if name == "UTC":
        return UTC
    try:
        if _ZONE.fullmatch(name):
            return ZoneInfo(name)
    # the name may also be a directory, or a file that is not a time zone
    except ZoneInfoNotFoundError, ValueError, OSError:
        pass
    raise ConfigError(
        f"the broker does not know the time zone {name[:100]!r}", hint="use a name such as 'Europe/Berlin'"
    )
