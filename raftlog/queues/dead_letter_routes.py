"""Decides where a retried dead letter goes: to the retry topic of a processor, or back to a queue's topic.

Every user who may write dead letters can choose their headers. The headers therefore never choose the source
topic, and they choose a group only if that group has a position in the source, and so was allowed to read it.
"""

import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, NamedTuple, TypeAlias

from raftlog.client.admin.groups import GroupAdmin
from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.admin.queues import WORKERS
from raftlog.client.admin.topics import Admin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.work.dead_letters import (
    JOIN_TIME_HEADER,
    PROCESSOR_HEADER,
    added_headers,
    dead_letter_headers,
    exists,
    original_record,
    replication_factor_like,
)
from raftlog.client.work.retries import find_retry_topic, retry_topic_for, timer_kind_of
from raftlog.errors import ConfigError, InvalidTopic, PermissionDenied, UnknownTask, UnknownTopic
from raftlog.model.pipeline_layout import PipelineLayout, pipeline_of, pipeline_of_stage
from raftlog.queues.browsing import QueuePartition, current_topic
from raftlog.queues.retry_scope import RetryScope
from raftlog.record.batch import BATCH_BYTES_LIMIT
from raftlog.record.types import Headers, Record
from raftlog.util.commands import shell_command

ReadWatermarks: TypeAlias = Callable[[ClusterClient, str], Awaitable[dict[int, int]]]
"""Returns the stored watermarks of a group, by partition. The format of state belongs to a higher layer."""

_ADVICE_FOR_TIMERS: Final = {
    "function": "The key has kept its state, so this dead letter is not the only copy: fix on_timer, and "
    "write a record for the key that makes the function set the timer again",
    "join": "The join has dropped the left record, so this dead letter is the only copy of its value once "
    "retention has deleted the original: fix combine, and write the record again with a current timestamp",
}
_ADVICE_FOR_OLD_TIMERS: Final = (
    "The dead letter does not say what the timer belonged to, because release 1.2 or older wrote it. If it "
    "was a window or a join, the dead letter is the only copy of the result or of the left record, so keep "
    "it. If it was your own on_timer, the key has kept its state: write a record for the key that makes the "
    "function set the timer again"
)


class Route(NamedTuple):
    """Where a dead letter is retried."""

    processor: str | None
    """The group whose retry topic is ready for the dead letter, or None to put it back into its topic."""
    headers: Headers = ()
    """The headers that keep the queues of other groups from delivering a task that is put back."""


class _Positions(NamedTuple):
    """The ways in which a group has a position in a topic."""

    has_offsets: bool
    has_queue: bool


_NO_POSITION: Final = _Positions(has_offsets=False, has_queue=False)
_ONLY_OFFSETS: Final = _Positions(has_offsets=True, has_queue=False)


class DeadLetterRoutes:
    """Routes the dead letters of one source topic. It caches what it looks up, so it serves one call only.

    In a dry run, it creates no retry topic.
    """

    def __init__(
        self,
        cluster: ClusterClient,
        topic: str,
        read_watermarks: ReadWatermarks | None,
        *,
        is_dry_run: bool = False,
    ) -> None:
        self._is_dry_run = is_dry_run
        self._read_watermarks = read_watermarks
        self._watermarks: dict[str, dict[int, int]] = {}
        self._cluster = cluster
        self._topic = topic
        self._positions: dict[tuple[str, str], _Positions | PermissionDenied] = {}
        self._has_retry_topic: dict[tuple[str, str], bool] = {}
        self._scope = RetryScope(cluster, topic)
        self._successors: dict[str, str] = {}
        self._prepared: dict[str, int | PermissionDenied] = {}
        """The number of partitions of each group's retry topic, once it is ready."""

    async def belongs_elsewhere(self, letter: Record) -> bool:
        """Return whether a processor of another topic has written this to a shared dead-letter topic."""
        topic = dead_letter_headers(letter).get("topic", self._topic)
        return topic != self._topic and await self._is_of_processor(letter, topic)

    async def route_for(self, letter: Record) -> Route:
        """Return where a dead letter is retried, so that only the group in which it failed gets it.

        Raises:
            UnknownTask: the dead letter cannot be retried. The message says why.
        """
        if (processor := await self._processor_for(letter)) is not None:
            return Route(processor)

        topic, group = origin_of(letter)
        if topic not in (None, self._topic):
            return Route(None)  # the caller moves a task here from another topic, so no group has had it

        is_deleted = group is not None and await self._positions_of(self._topic, group) == _NO_POSITION
        try:
            return Route(None, await self._scope.headers_for(group, is_deleted=is_deleted))
        except ConfigError as error:
            raise UnknownTask(f"{error.message}: {error.hint}") from error

    async def _processor_for(self, letter: Record) -> str | None:
        """Return the ``log.process`` group that must retry this dead letter, and make sure that it has a
        retry topic.

        Return None if the dead letter is a task of a plain queue. Raise UnknownTask if it cannot be retried.
        """
        named_group = dead_letter_headers(letter).get("group")
        original = original_record(letter)
        # This is "window" for a window whose result has failed, and None for an ordinary record.
        timer_kind = _retriable_timer_kind(letter)
        # A processor can retry only a dead letter that names its group, and an original record in this topic.
        # Any other is put into the topic as a task, which is impossible for a failed window.
        if original is None or original.topic != self._topic or not named_group:
            if timer_kind == "window":
                raise UnknownTask(
                    f"cannot retry the window, because it was not made of topic {self._topic!r}"
                )
            return None

        group = named_group
        is_of_processor = await self._is_of_processor(letter, self._topic)
        positions = await self._positions_of(self._topic, group)
        # A group has a *position* in the topic if it has offsets or a queue there. If it has none, the
        # pipeline may have changed. An ordinary record then goes to the stage that reads the topic now.
        if positions == _NO_POSITION and is_of_processor and timer_kind is None:
            group = await self._successor_of(group)
            positions = await self._positions_of(self._topic, group)

        if positions == _NO_POSITION:
            self._check_may_lack_position(letter, group, is_of_processor=is_of_processor)
        if not is_of_processor:
            return None

        await self._check_may_be_joined(letter, group, original.partition)
        await self._prepare_retry_partition(group, positions, original.partition)
        return group

    async def _check_may_be_joined(self, letter: Record, group: str, partition: int) -> None:
        """Raise UnknownTask if this is a join's record, and its retry would only be set aside as late."""
        at = dict(added_headers(letter)).get(JOIN_TIME_HEADER) or b""
        if self._read_watermarks is None or not re.fullmatch(rb"[0-9]{1,19}", at):
            return
        if group not in self._watermarks:
            try:
                self._watermarks[group] = await self._read_watermarks(self._cluster, group)
            except PermissionDenied as error:
                raise UnknownTask(
                    f"cannot check whether the join of group {group!r} still accepts the record: "
                    + error.message
                ) from error

        if int(at) < self._watermarks[group].get(partition, 0):
            pipeline = pipeline_of_stage(group) or group
            rewind = shell_command(
                "raftlog groups rewind", pipeline, to="earliest", cluster=self._cluster.bootstrap.name
            )
            raise UnknownTask(
                f"cannot retry the record, because the watermark of group {group!r} has passed its time, and "
                "the join has freed the records that it could match. The dead letter is kept. To join the "
                f"record, stop the group and run {rewind}, or rewind it to a restore point with --to-point. "
                "A rewind also repeats the other results"
            )

    def _check_may_lack_position(self, letter: Record, group: str, *, is_of_processor: bool) -> None:
        """Raise UnknownTask unless the dead letter may be retried although its group has no position."""
        # Anyone who writes dead letters can name any group. A position shows that the group was allowed to
        # read the topic. The default group of queues needs none, and neither do the dead letters of
        # ``raftlog.data``.
        if is_of_processor or (group != WORKERS and not _is_from_raftlog_data(letter)):
            raise UnknownTask(
                f"cannot retry the record, because group {group!r} has no position in topic {self._topic!r}: "
                "it was deleted, or its offsets have expired. Start the group's workers again, and then "
                "retry the dead letter unless they have processed its record"
            )

    async def _prepare_retry_partition(
        self, group: str, positions: _Positions | PermissionDenied, partition: int
    ) -> None:
        """Make sure that the group's retry topic has this partition, or raise UnknownTask."""
        # The group's position may be hidden from this user. Otherwise create its retry topic, which returns
        # the number of partitions, or the error if that is denied.
        prepared = (
            positions if isinstance(positions, PermissionDenied) else await self._prepare_retry_topic(group)
        )
        if isinstance(prepared, PermissionDenied):
            raise UnknownTask(f"cannot retry the record in group {group!r}: {prepared.message}")
        partition_count = prepared
        if partition >= partition_count:
            raise UnknownTask(f"cannot retry the record: topic {self._topic!r} has no partition {partition}")

    async def _successor_of(self, group: str) -> str:
        """Return the group that should process a dead letter of ``group`` when it is retried.

        A pipeline's stages can change between deploys. If exactly one of its stages reads the dead letter's
        source topic now, return that stage's group. In all other cases, return ``group``.
        """
        if group not in self._successors:
            pipeline = pipeline_of_stage(group) or group
            topics = (await self._cluster.metadata(None, timeout=CALL_TIMEOUT_S)).topics
            stages = PipelineLayout.find(pipeline, {topic.name for topic in topics}).groups
            readers = [
                stage for stage in stages if await self._positions_of(self._topic, stage) == _ONLY_OFFSETS
            ]
            # ``readers`` has the stages that have committed offsets in the source topic. A single such stage
            # must be the one that reads the topic now, unless the topic is internal to a pipeline. Internal
            # topics also keep the offsets of stages that have been removed.
            is_clear = len(readers) == 1 and pipeline_of(self._topic) is None
            self._successors[group] = readers[0] if is_clear else group
        return self._successors[group]

    async def _is_of_processor(self, letter: Record, topic: str) -> bool:
        if PROCESSOR_HEADER in added_headers(letter):
            return True

        # Release 1.1 wrote the same headers for processors and queues, so the group has to tell them apart.
        group = dead_letter_headers(letter).get("group")
        if not group or _is_from_raftlog_data(letter):
            return False
        positions = await self._positions_of(topic, group)
        if isinstance(positions, PermissionDenied):  # retrying a queue's tasks needs no access to its group
            return False

        if (topic, group) not in self._has_retry_topic:
            retry_topic = await find_retry_topic(self._cluster, group, topic)
            self._has_retry_topic[topic, group] = retry_topic is not None
        return positions.has_offsets or self._has_retry_topic[topic, group]

    async def _positions_of(self, topic: str, group: str) -> _Positions | PermissionDenied:
        """Return whether a group has committed offsets in a topic, and whether it has a queue there."""
        if (topic, group) not in self._positions:
            self._positions[topic, group] = _NO_POSITION
            try:
                with suppress(UnknownTopic, InvalidTopic, ConfigError):  # the headers hold invalid names
                    views = (await current_topic(self._cluster, topic)).partitions
                    places = [(topic, view.index) for view in views]
                    offsets = await GroupAdmin(self._cluster).committed(group, places, CALL_TIMEOUT_S)
                    queue = await QueuePartition(self._cluster, views[0], group).status()
                    self._positions[topic, group] = _Positions(
                        has_offsets=bool(offsets), has_queue=queue is not None
                    )
            except PermissionDenied as error:
                self._positions[topic, group] = error
        return self._positions[topic, group]

    async def _prepare_retry_topic(self, group: str) -> int | PermissionDenied:
        if group not in self._prepared:
            try:
                self._prepared[group] = await self._create_retry_topic(group)
            except PermissionDenied as error:
                self._prepared[group] = error
        return self._prepared[group]

    async def _create_retry_topic(self, group: str) -> int:
        """Create or extend a group's retry topic, and return the source's number of partitions."""
        cluster = self._cluster
        name = retry_topic_for(group, self._topic)
        count = len((await current_topic(cluster, self._topic)).partitions)
        if self._is_dry_run:
            return count

        if not await exists(cluster, name):
            replicas = await replication_factor_like(cluster, [self._topic])
            config = {"max_message_bytes": BATCH_BYTES_LIMIT}
            await Admin(cluster).create_topic(
                name, count, replicas, config, exist_ok=True, timeout=CALL_TIMEOUT_S
            )

        if (missing := count - len((await current_topic(cluster, name)).partitions)) > 0:
            await Admin(cluster).add_partitions(name, missing, allow_key_reorder=True, force=True)

        for view in (await current_topic(cluster, name)).partitions:
            await QueuePartition(cluster, view, group).open(keeps=True)
        return count


def _retriable_timer_kind(letter: Record) -> str | None:
    """Return "window" for a dead-lettered window, and None for an ordinary record.

    Raises:
        UnknownTask: the dead letter is that of another timer.
    """
    timer_kind = timer_kind_of(letter)
    if timer_kind not in (None, "window"):
        raise UnknownTask(
            f"cannot retry the timer of key {letter.key!r:.100}, because its dead letter holds state and "
            f"not an input record. {_ADVICE_FOR_TIMERS.get(timer_kind or '', _ADVICE_FOR_OLD_TIMERS)}"
        )
    return timer_kind


def origin_of(letter: Record) -> tuple[str | None, str | None]:
    """Return the topic and the group in which a dead letter has failed, or None for what it does not say."""
    headers = dead_letter_headers(letter)
    if not headers:  # a share group uses Kafka's headers
        headers = {
            name.removeprefix("__dlq.errors."): (value or b"").decode(errors="replace")
            for name, value in letter.headers
            if name.startswith("__dlq.errors.")
        }
    return headers.get("topic") or None, headers.get("group") or None


def _is_from_raftlog_data(letter: Record) -> bool:
    """Return whether ``raftlog.data`` wrote this. Its groups have offsets, but they read no retry topic."""
    return dead_letter_headers(letter).get("error", "").startswith("Unfit: ")
