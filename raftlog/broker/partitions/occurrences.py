"""When a schedule is due. All times are milliseconds since the epoch; nothing here reads a clock.

Cron lines are those of Debian's cron, also on days when clocks change: a line with a fixed hour and minute is
due once on such a day, and other lines follow the clock on the wall. ``cronsim`` evaluates them.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import UTC, datetime, tzinfo
from itertools import count, islice, takewhile
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError

from raftlog.errors import ConfigError
from raftlog.record.schedule import Schedule

LATE_MS: Final = 60_000
"""An occurrence that cannot be put within this time is missed. A change of leader takes far less."""
MISSED_MAX: Final = 1_000
EVERY_MS_MIN: Final = 1_000
EVERY_MS_MAX: Final = 366 * 86_400_000
_CRON_CHARS_MAX: Final = 500
_ZONE: Final = re.compile(r"[A-Z][\w+-]{0,30}(/[\w+-]{1,30}){0,2}", re.ASCII)
"""With a capital, which leaves out what differs between machines, such as ``localtime``."""


def check_timing(schedule: Schedule, now_ms: int) -> None:
    """Raise ConfigError unless the schedule says when it is due, and ever will be."""
    cron = schedule.cron
    if bool(cron) == bool(schedule.every_ms):
        raise ConfigError("a schedule has either a cron line or an interval")
    if not 0 <= schedule.missed_max <= MISSED_MAX:
        raise ConfigError(f"a schedule makes up for at most {MISSED_MAX} missed tasks")
    if not cron:
        if not EVERY_MS_MIN <= schedule.every_ms <= EVERY_MS_MAX:
            raise ConfigError("the interval of a schedule is from a second to 366 days")
        if schedule.timezone != "UTC":
            raise ConfigError("an interval has no time zone", hint="a cron line follows the local time")
        return
    if len(cron) > _CRON_CHARS_MAX:
        raise ConfigError(f"a cron line has at most {_CRON_CHARS_MAX} characters")
    if len(cron.split()) != 5:
        raise ConfigError(
            f"the cron line {cron!r} does not have five fields",
            hint="minute, hour, day of the month, month, day of the week: '30 7 * * MON-FRI'",
        )
    if next_after(schedule, now_ms) is None:
        raise ConfigError(f"the cron line {cron!r} is not due in the next 50 years")


def next_after(schedule: Schedule, after_ms: int) -> int | None:
    """The first occurrence after this time; None: there is none.

    Raises:
        ConfigError: the cron line is none, or this machine does not know its time zone.
    """
    return next(_after(schedule, after_ms), None)


def due(schedule: Schedule, after_ms: int, now_ms: int) -> list[int]:
    """The occurrences after ``after_ms`` whose tasks are to be put now, the oldest first. These are all up to
    now, unless one was missed. Then they are the newest ``missed_max``, and the very newest in any case if
    that itself is not missed. Raises as :func:`next_after`."""
    first = next_after(schedule, after_ms)
    if first is None or first > now_ms:
        return []
    if now_ms - first <= LATE_MS:
        return _between(schedule, after_ms, now_ms)
    wanted = max(schedule.missed_max, 1)
    # Years may be missed, so go back from now. Only going forwards is exact where clocks change.
    back = takewhile(lambda each: each > after_ms, _before(schedule, now_ms))
    oldest = next(islice(back, wanted, None), after_ms)
    newest = _between(schedule, oldest, now_ms)[-wanted:]
    return newest if schedule.missed_max else [each for each in newest if now_ms - each <= LATE_MS]


def _between(schedule: Schedule, after_ms: int, until_ms: int) -> list[int]:
    return list(takewhile(lambda each: each <= until_ms, _after(schedule, after_ms)))


def _after(schedule: Schedule, after_ms: int) -> Iterator[int]:
    if schedule.every_ms:
        yield from count(after_ms - after_ms % schedule.every_ms + schedule.every_ms, schedule.every_ms)
        return
    for each in _cron_times(schedule, after_ms, reverse=False):
        if each > after_ms:  # in an hour that is repeated, cronsim may name a time of its first round
            after_ms = each
            yield each


def _before(schedule: Schedule, now_ms: int) -> Iterator[int]:
    if schedule.every_ms:
        return count(now_ms - now_ms % schedule.every_ms, -schedule.every_ms)
    return _cron_times(schedule, now_ms, reverse=True)


def _cron_times(schedule: Schedule, from_ms: int, *, reverse: bool) -> Iterator[int]:
    start = datetime.fromtimestamp(from_ms // 1000, _zone(schedule.timezone))
    try:
        times = CronSim(schedule.cron, start, reverse=reverse)
    except CronSimError as error:
        raise ConfigError(f"{schedule.cron!r} is no cron line: {str(error).lower()}") from error
    return (int(each.timestamp()) * 1000 for each in times)


def _zone(name: str) -> tzinfo:
    if name == "UTC":
        return UTC
    try:
        if _ZONE.fullmatch(name):
            return ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError):  # also folders, and other files among the zones
        pass
    raise ConfigError(f"the broker knows no time zone {name[:100]!r}", hint="name one as in 'Europe/Berlin'")
