"""Administration of schedules, with which brokers repeat tasks: set, describe and delete them.

All methods are asynchronous and run on the cluster client's event loop.
"""

import asyncio
import math
from collections.abc import Iterable, Mapping
from datetime import UTC, tzinfo
from typing import Any, Final, Literal, TypeAlias
from zoneinfo import ZoneInfo

import msgspec

from raftlog.client.admin.display import Description
from raftlog.client.admin.methods import CALL_TIMEOUT_S, ClusterMethods, OfCluster
from raftlog.client.cluster.arguments import check_request
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.errors import ConfigError, InvalidRecord, InvalidTopic, UnknownTopic
from raftlog.model.schedule import PARTITION, Schedule
from raftlog.net.rpc_schedules import (
    DeleteScheduleRequest,
    DescribeSchedulesRequest,
    ScheduleRow,
    SetScheduleRequest,
)
from raftlog.record.encoding import encode_value
from raftlog.record.types import GivenHeaders, Headers
from raftlog.util.names import validate_topic_name
from raftlog.util.units import Span, number_in

Missed: TypeAlias = Literal["skip", "once", "all"]

_MISSED_MAX: Final = 100
_INTERVAL_MAX_S: Final = 2**40
"""Longer intervals are shortened to this, so that their milliseconds fit into a 64-bit integer."""
_CRON_ALIASES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
"""The client expands these, so a stored schedule always has five fields."""
_CONCURRENT_TOPICS_MAX: Final = 100
"""The number of topics whose schedules are requested concurrently."""


class ScheduleDescription(Description, frozen=True):
    """Describes the schedule of a recurring task. Times are in milliseconds since the epoch."""

    topic: str
    name: str
    cron: str | None
    timezone: str
    every_s: float | None
    missed_max: int
    """The maximum number of tasks that are enqueued late, after the brokers were down at their due times.

    The number is 0 with ``missed="skip"``, and 1 with ``missed="once"``.
    """
    value: bytes | None
    """The record value of each task that the schedule enqueues.

    If the user may not read the topic, this field is None and ``headers`` is empty.
    """
    headers: Headers
    next_ms: int | None
    """The time at which the next task is due."""
    last_ms: int | None
    """The scheduled time of the most recently enqueued task, or None if no task has been enqueued yet."""
    last_task: str | None
    """The id of the most recently enqueued task."""
    problem: str | None
    """The reason why a due task cannot be enqueued, if there is one."""


class ScheduleMethods(ClusterMethods):
    """The methods of a Log that administer recurring tasks."""

    async def set_schedule(
        self,
        topic: str,
        name: str,
        value: Any = b"",
        *,
        cron: str | None = None,
        every: Span | None = None,
        timezone: str | tzinfo = "UTC",
        missed: Missed = "once",
        missed_max: int | None = None,
        headers: GivenHeaders = (),
    ) -> ScheduleDescription:
        """Make the brokers enqueue a recurring task in a topic, once each time that it is due::

            log.set_schedule("reports", "daily", "sales", cron="30 7 * * MON-FRI", timezone="Europe/Berlin")

        The schedule replaces any schedule of the same name in the topic. Setting an identical schedule
        changes nothing, so a program can safely call this method on every start.

        The tasks go to partition 0. With ``order="key"``, they overlap neither with each other nor with the
        schedule's extra and retried tasks. A task that you put with the same key may go to another partition,
        and can overlap.

        A fixed time such as 2:30 runs once a day: at 3:00 if the clocks skip it, and the first time if it
        occurs twice. If the hour or minute begins with ``*``, the schedule runs whenever the local time
        matches, so never in a skipped hour and twice in a repeated one.

        Schedules follow the wall clock of partition 0's leader. If that is set back by up to 3 hours, they
        pause until it has caught up. After a larger correction they follow it at once, so a task may run
        again. After a restore of the cluster, all times since the restore point count as missed.

        Args:
            topic: An existing topic. Deleting the topic also deletes its schedules.
            name: The schedule's name, 1 to 200 characters long. It is also the key of the tasks.
            value: The value of the tasks, as for a producer's ``send``. Value and headers together may take
                up to 64 KiB.
            cron: A cron expression as in Debian's crontab: minute, hour, day of the month, month and day of
                the week. You can also pass "@hourly", "@daily", "@weekly", "@monthly" or "@yearly". In
                addition, "L" is the last day of a month, "5L" its last Friday, and "MON#1" its first Monday.
            every: An interval of at least one second, as an alternative to ``cron``. Tasks are due at
                multiples of the interval since 1970, so "1h" or 3600 means on the hour.
            timezone: The time zone of the cron expression, as a name such as "America/New_York" or as a
                ``zoneinfo.ZoneInfo``.
            missed: What to do with tasks that could not be enqueued within a minute because the brokers were
                down. "skip" drops them, "once" enqueues the newest one, and "all" enqueues the newest
                ``missed_max``.
            missed_max: The limit for ``missed="all"``. The default is 100 and the maximum is 1,000.
            headers: The headers of the tasks. Each task also gets ``task.schedule`` (the schedule's name) and
                ``task.scheduled`` (its due time, in milliseconds since the epoch).

        Raises:
            ConfigError, InvalidRecord, RecordTooLarge: The schedule is invalid, or the topic already has
                1,000 schedules.
            UnknownTopic, ConnectionLost, RequestTimeout.
        """
        if (cron is None) == (every is None):
            raise ConfigError("a schedule needs either a cron expression or an interval, but not both")
        if not (isinstance(name, str) and isinstance(cron, str | None)):
            raise ConfigError("the name and cron expression of a schedule must be strings")

        cron_fields = _cron_fields(cron or "")
        zone = _zone_name(timezone)
        every_ms = 0 if every is None else _interval_ms(every)
        missed_limit = _missed_max(missed, missed_max)
        task_value, task_headers = _encode_value_and_headers(value, headers)
        schedule = Schedule(
            name,
            cron=cron_fields,
            timezone=zone,
            every_ms=every_ms,
            missed_max=missed_limit,
            value=task_value,
            headers=task_headers,
        )

        view = await self._schedule_partition(topic)
        request = SetScheduleRequest(view.topic_id, view.index, schedule)
        check_request(request)
        # Check the size in the client, because a broker closes the connection if a request is far too large.
        schedule.check_size()

        answer, _ = await self._cluster.call_leader(view, request, timeout=CALL_TIMEOUT_S)
        return _describe(topic, answer.schedules[0])

    async def describe_schedules(self, topic: str | None = None) -> list[ScheduleDescription]:
        """Describe all schedules, sorted by topic and name.

        Args:
            topic: If given, describe only the schedules of this topic.

        Raises:
            UnknownTopic, ConnectionLost, RequestTimeout.
        """
        if topic is not None:
            return await self._schedules_of(topic)
        rows = (await self._cluster.metadata(None, timeout=CALL_TIMEOUT_S)).topics
        names = sorted(row.name for row in rows if not row.internal)

        schedules: list[ScheduleDescription] = []
        for start in range(0, len(names), _CONCURRENT_TOPICS_MAX):
            requests = map(self._schedules_of, names[start : start + _CONCURRENT_TOPICS_MAX])
            for result in await asyncio.gather(*requests, return_exceptions=True):
                if isinstance(result, list):
                    schedules += result
                elif not isinstance(result, UnknownTopic):  # ignore topics that were deleted in the meantime
                    raise result
        return schedules

    async def delete_schedule(self, topic: str, name: str) -> bool:
        """Delete a schedule. Tasks that it has already enqueued remain.

        Returns:
            Whether a schedule of this name existed.

        Raises:
            UnknownTopic, ConnectionLost, RequestTimeout.
        """
        # Check for existence first. The delete request may be retried after it has succeeded, so its response
        # cannot tell whether the schedule existed.
        if name not in [schedule.name for schedule in await self._schedules_of(topic)]:
            return False
        view = await self._schedule_partition(topic)
        request = DeleteScheduleRequest(view.topic_id, view.index, name)
        await self._cluster.call_leader(view, request, timeout=CALL_TIMEOUT_S)
        return True

    async def _schedules_of(self, topic: str) -> list[ScheduleDescription]:
        view = await self._schedule_partition(topic)
        request = DescribeSchedulesRequest(view.topic_id, view.index)
        answer, _ = await self._cluster.call_leader(view, request, timeout=CALL_TIMEOUT_S)
        return [_describe(topic, row) for row in answer.schedules]

    async def _schedule_partition(self, topic: str) -> PartitionView:
        """Return the partition that stores a topic's schedules.

        The metadata is refreshed first, because the cache may still hold a deleted topic of the same name.
        """
        await self._cluster.metadata([validate_topic_name(topic)], timeout=CALL_TIMEOUT_S)
        view = await self._cluster.topic(topic, timeout=CALL_TIMEOUT_S)
        if view.internal:
            raise InvalidTopic(f"topic {topic!r} is internal and cannot hold tasks")
        return view.partitions[PARTITION]


class ScheduleAdmin(ScheduleMethods, OfCluster):
    """Administers schedules through one given cluster client, for raftlog's internal use."""


def _cron_fields(cron: str) -> str:
    """Return a cron expression with single spaces, and with an alias such as "@daily" expanded."""
    fields = " ".join(cron.split())
    if fields.startswith("@") and fields.lower() not in _CRON_ALIASES:
        raise ConfigError(f"a cron alias must be one of {', '.join(_CRON_ALIASES)}, got {fields!r:.100}")
    return _CRON_ALIASES.get(fields.lower(), fields)


def _zone_name(timezone: object) -> str:
    name = timezone
    if timezone is UTC:
        name = "UTC"
    elif isinstance(timezone, ZoneInfo):
        name = timezone.key
    if not isinstance(name, str):
        raise ConfigError(
            "the time zone of a schedule must be a name such as 'Europe/Berlin', or a ZoneInfo that has such "
            f"a name, got {timezone!r:.100}"
        )
    return name


def _interval_ms(every: object) -> int:
    seconds = number_in("s", every, "every")
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 1 <= seconds < math.inf:
        raise ConfigError(f"the interval of a schedule must be at least 1 second, got {every!r}")
    return round(min(seconds, _INTERVAL_MAX_S) * 1000)


def _missed_max(missed: object, given: object) -> int:
    if missed not in ("skip", "once", "all"):
        raise ConfigError(f"missed must be 'skip', 'once' or 'all', got {missed!r}")
    if given is None:
        return {"skip": 0, "once": 1}.get(str(missed), _MISSED_MAX)
    if missed != "all":
        raise ConfigError(
            f"a limit on the number of missed tasks can only be used with missed='all', got missed={missed!r}"
        )
    if isinstance(given, bool) or not isinstance(given, int) or given < 1:
        raise ConfigError(f"the limit on missed tasks must be a positive integer, got {given!r}")
    return given


def _encode_value_and_headers(value: object, headers: object) -> tuple[bytes | None, Headers]:
    """Validate a task's value and headers, and convert them to the types that the request uses."""
    pairs = headers
    if isinstance(headers, Mapping):
        pairs = headers.items()
    elif headers is None:
        pairs = ()

    try:
        given = list(pairs) if isinstance(pairs, Iterable) else pairs
        # The first conversion checks the pairs and their names. The second one checks the values, after
        # strings have been encoded.
        named = msgspec.convert(given, tuple[tuple[str, Any], ...])
        encoded = [
            (name, content.encode() if isinstance(content, str) else content) for name, content in named
        ]
        checked = msgspec.convert(encoded, tuple[tuple[str, bytes | None], ...], builtin_types=(bytes,))
    except (msgspec.ValidationError, UnicodeEncodeError) as error:
        raise InvalidRecord(
            "headers must be a list of (name, value) pairs or a dict, where each name is a str and each "
            "value is bytes, a string or None"
        ) from error

    encoded_value = None if value is None else encode_value(value, "a task's value")
    return encoded_value, checked


def _describe(topic: str, row: ScheduleRow) -> ScheduleDescription:
    """Convert a broker's report of a schedule into a description. Empty and zero fields become None."""
    last_ms = last_task = None
    if row.last is not None:
        last_ms, offset, timestamp_ms = row.last
        # A task's id consists of its record's partition, offset and timestamp, and usually a checksum.
        last_task = f"{PARTITION}-{offset}-{timestamp_ms}"
        if row.last_checksum:
            last_task += f"-{row.last_checksum}"

    schedule = row.schedule
    return ScheduleDescription(
        topic=topic,
        name=schedule.name,
        cron=schedule.cron or None,
        timezone=schedule.timezone,
        every_s=schedule.every_ms / 1000 or None,
        missed_max=schedule.missed_max,
        value=schedule.value,
        headers=schedule.headers,
        next_ms=row.next_ms,
        last_ms=last_ms,
        last_task=last_task,
        problem=row.problem or None,
    )
