"""Schedules, by which brokers put tasks again and again: set, describe and delete them. All of it is
asynchronous and runs on the cluster client's loop."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable, Mapping
from typing import Final, Literal, TypeAlias

import msgspec

from raftlog.client.admin.methods import CALL_TIMEOUT_S, ClusterMethods
from raftlog.client.admin.shown import Description
from raftlog.client.cluster.arguments import check_request
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.errors import (
    ConfigError,
    IncompatibleVersion,
    InvalidRecord,
    InvalidTopic,
    NeedsUpgrade,
    UnknownTopic,
)
from raftlog.names import validate_topic_name
from raftlog.net.rpc_schedules import (
    DeleteScheduleRequest,
    DescribeSchedulesRequest,
    ScheduleRow,
    SetScheduleRequest,
)
from raftlog.record.schedule import PARTITION, Schedule
from raftlog.record.types import Headers
from raftlog.units import Span, number_in

Missed: TypeAlias = Literal["skip", "once", "all"]

_MISSED_MAX: Final = 100
_LEVEL: Final = 7
_AT_ONCE: Final = 100
"""So many topics are asked for their schedules at a time."""


class ScheduleDescription(Description, frozen=True):
    """A repeating task. Times are milliseconds since the epoch."""

    topic: str
    name: str
    cron: str | None
    timezone: str
    every_s: float | None
    missed_max: int
    """How many missed tasks are made up for: 0 with ``missed="skip"``, 1 with "once"."""
    value: bytes | None
    """None, and there are no headers, if the user may not read the topic."""
    headers: Headers
    next_ms: int | None
    """When it is due next."""
    last_ms: int | None
    """For which time its newest task was put; None: it has put none."""
    last_task: str | None
    """The id of that task."""
    problem: str | None
    """Why a task that is due cannot be put."""


class ScheduleMethods(ClusterMethods):
    """What a Log can do with repeating tasks."""

    async def set_schedule(
        self,
        topic: str,
        name: str,
        value: bytes | None = b"",
        *,
        cron: str | None = None,
        every: Span | None = None,
        timezone: str = "UTC",
        missed: Missed = "once",
        missed_max: int | None = None,
        headers: Iterable[tuple[str, bytes | None]] | Mapping[str, bytes | None] = (),
    ) -> ScheduleDescription:
        """Let the brokers put a task into a topic again and again, once for each time at which it is due::

            log.set_schedule("reports", "daily", b"sales", cron="30 7 * * MON-FRI", timezone="Europe/Berlin")

        It replaces the topic's schedule of this name. If that is the same, nothing changes, so each start of
        a program may call this.

        Args:
            topic: must exist. Its schedules are deleted with it.
            name: 1 to 200 characters. It is the key of the tasks.
            value: of the tasks. With their headers up to 64 KiB.
            cron: minute, hour, day of the month, month and day of the week, as in Debian's crontab.
            every: instead, an interval from a second on. It is due at its multiples since 1970: "1h", or
                3600, is on the hour.
            timezone: of the cron line, such as "America/New_York".
            missed: what becomes of tasks that could not be put within a minute, because the brokers were
                away. "skip": none of them is put. "once": the newest is. "all": the newest ``missed_max``.
            missed_max: with "all", up to 1,000. Default: 100.
            headers: of the tasks. They also get ``task.schedule``, the name, and ``task.scheduled``, for
                which time they are, in milliseconds since the epoch.

        Raises:
            ConfigError, InvalidRecord, RecordTooLarge: there can be no such schedule, or the topic has 1,000.
            NeedsUpgrade: the cluster's feature level is below 7.
            UnknownTopic, ConnectionLost, RequestTimeout.
        """
        if (cron is None) == (every is None):
            raise ConfigError("a schedule has either a cron line or an interval")
        if not (isinstance(name, str) and isinstance(timezone, str) and isinstance(cron, str | None)):
            raise ConfigError("the name, the cron line and the time zone of a schedule are texts")
        schedule = Schedule(
            name,
            " ".join((cron or "").split()),
            timezone,
            0 if every is None else _interval_ms(every),
            _missed_max(missed, missed_max),
            *_record(value, headers),
        )
        view = await self._keeper(topic)
        request = SetScheduleRequest(view.topic_id, view.index, schedule)
        check_request(request)
        schedule.check_size()  # brokers close a connection on which a request is far too large
        try:
            answer, _ = await self._cluster.call_leader(view, request, timeout=CALL_TIMEOUT_S)
        except IncompatibleVersion as error:
            raise NeedsUpgrade(
                f"schedules need feature level {_LEVEL}: {error.message}", needed=_LEVEL
            ) from error
        return _describe(topic, answer.schedules[0])

    async def describe_schedules(self, topic: str | None = None) -> list[ScheduleDescription]:
        """Ask the brokers for all schedules, by topic and name.

        Args:
            topic: only those of this topic.

        Raises:
            UnknownTopic, ConnectionLost, RequestTimeout.
        """
        if topic is not None:
            return await self._schedules_of(topic)
        rows = (await self._cluster.metadata(None, timeout=CALL_TIMEOUT_S)).topics
        names, found = sorted(row.name for row in rows if not row.internal), list[ScheduleDescription]()
        for at in range(0, len(names), _AT_ONCE):
            asked = map(self._schedules_of, names[at : at + _AT_ONCE])
            for some in await asyncio.gather(*asked, return_exceptions=True):
                if isinstance(some, list):
                    found += some
                elif not isinstance(some, UnknownTopic):  # deleted meanwhile
                    raise some
        return found

    async def delete_schedule(self, topic: str, name: str) -> bool:
        """End a schedule. The tasks that it has put stay.

        Returns:
            Whether there was one of this name.

        Raises:
            UnknownTopic, ConnectionLost, RequestTimeout.
        """
        # asked first, because the request may have to be repeated after it has done its work
        if name not in [each.name for each in await self._schedules_of(topic)]:
            return False
        view = await self._keeper(topic)
        request = DeleteScheduleRequest(view.topic_id, view.index, name)
        await self._cluster.call_leader(view, request, timeout=CALL_TIMEOUT_S)
        return True

    async def _schedules_of(self, topic: str) -> list[ScheduleDescription]:
        view = await self._keeper(topic)
        request = DescribeSchedulesRequest(view.topic_id, view.index)
        try:
            answer, _ = await self._cluster.call_leader(view, request, timeout=CALL_TIMEOUT_S)
        except IncompatibleVersion:  # while a broker does not know schedules, the cluster has none
            return []
        return [_describe(topic, row) for row in answer.schedules]

    async def _keeper(self, topic: str) -> PartitionView:
        """The partition with a topic's schedules. The cache may have a deleted topic of this name."""
        await self._cluster.metadata([validate_topic_name(topic)], timeout=CALL_TIMEOUT_S)
        view = await self._cluster.topic(topic, timeout=CALL_TIMEOUT_S)
        if view.internal:
            raise InvalidTopic(f"topic {topic!r} is internal: it holds no tasks")
        return view.partitions[PARTITION]


def _interval_ms(every: object) -> int:
    seconds = number_in("s", every, "every")
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 1 <= seconds < math.inf:
        raise ConfigError(f"the interval of a schedule is a number of seconds from 1, not {every!r}")
    return round(min(seconds, 2**40) * 1000)


def _missed_max(missed: object, given: object) -> int:
    if missed not in ("skip", "once", "all"):
        raise ConfigError(f"missed={missed!r} is none of 'skip', 'once' and 'all'")
    if given is None:
        return {"skip": 0, "once": 1}.get(str(missed), _MISSED_MAX)
    if missed != "all":
        raise ConfigError(f"only 'all' missed tasks have a limit, not {missed!r}")
    if isinstance(given, bool) or not isinstance(given, int) or given < 1:
        raise ConfigError(f"the limit of missed tasks is an integer from 1, not {given!r}")
    return given


def _record(value: object, headers: object) -> tuple[bytes | None, Headers]:
    """Value and headers as a request has them."""
    if not isinstance(value, bytes | bytearray | memoryview | None):
        raise InvalidRecord(f"a task is bytes, not {type(value).__name__}")
    pairs = headers.items() if isinstance(headers, Mapping) else headers
    try:
        given = list(pairs) if isinstance(pairs, Iterable) else pairs
        checked = msgspec.convert(given, tuple[tuple[str, bytes | None], ...], builtin_types=(bytes,))
    except msgspec.ValidationError as error:
        raise InvalidRecord("headers have to be pairs of (str, bytes or None), or a dict of such") from error
    return None if value is None else bytes(value), checked


def _describe(topic: str, row: ScheduleRow) -> ScheduleDescription:
    schedule, last = row.schedule, row.last
    return ScheduleDescription(
        topic,
        schedule.name,
        schedule.cron or None,
        schedule.timezone,
        schedule.every_ms / 1000 or None,
        schedule.missed_max,
        schedule.value,
        schedule.headers,
        row.next_ms,
        None if last is None else last[0],
        None if last is None else f"{PARTITION}-{last[1]}-{last[2]}",
        row.problem or None,
    )
