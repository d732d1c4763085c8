"""Administration of consumer groups: list, describe and delete groups, and commit and reset their offsets.

All methods are asynchronous and run on the cluster client's event loop.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from itertools import batched
from math import inf
from typing import ClassVar, Literal, NamedTuple, TypeAlias, TypeVar

import msgspec

from raftlog.client.admin.dead_letter_counts import count_dead_letters
from raftlog.client.admin.descriptions import (
    GroupDescription,
    GroupOffsetDescription,
    MemberDescription,
    PartitionDescription,
    TopicDescription,
    describe_members,
    describe_offsets,
    next_offset,
    partitions_of_group,
)
from raftlog.client.admin.group_status import queue_topic_of, status_of, with_all_statuses, with_status
from raftlog.client.admin.kept_offsets import keep_offsets
from raftlog.client.admin.methods import CALL_TIMEOUT_S, ClusterMethods, OfCluster
from raftlog.client.admin.queues import QueueAdmin
from raftlog.client.admin.stages import reject_stage
from raftlog.client.admin.state_progress import stored_offsets
from raftlog.client.admin.topic_changes import remove_topic
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.coordinators import GROUPS_TOPIC, CommitRequest, coordinator
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.client.cluster.process_client import HasProcessClient
from raftlog.client.cluster.retry import UncertainAttempts, is_retriable
from raftlog.client.consumer.missed_tombstones import TombstoneWatch
from raftlog.client.consumer.offsets import (
    Offset,
    OffsetFinder,
    PartitionName,
    check_timeout,
    checked_offsets,
    row_of,
    to_certain_ms,
    to_topic_partition,
)
from raftlog.errors import (
    ConfigError,
    GroupNotEmpty,
    OffsetOutOfRange,
    PermissionDenied,
    RaftlogError,
    UnknownGroup,
    UnknownTopic,
    UnstableOffsets,
)
from raftlog.model.pipeline_layout import PipelineLayout, internal_topic_of, state_topic_of
from raftlog.model.table_findings import TABLES_PREFIX, TABLES_RESET
from raftlog.net.rpc import NO_POINT, PointWanted, Request
from raftlog.net.rpc_groups import (
    LEAVE_EPOCH,
    NO_MEMBER,
    DeleteGroupRequest,
    DescribeGroupsRequest,
    GroupOffset,
    GroupRow,
    OffsetCommitRequest,
    OffsetFetchRequest,
)
from raftlog.net.rpc_metadata import TopicRow
from raftlog.net.rpc_records import OFFSET_EARLIEST, OFFSET_LATEST, OffsetAnswer
from raftlog.record.batch import iter_batches
from raftlog.record.control import is_aborted
from raftlog.record.gap import offsets_between
from raftlog.record.types import TopicPartition
from raftlog.util.commands import shell_command
from raftlog.util.names import validate_topic_name

log = logging.getLogger("raftlog.client")

R = TypeVar("R", bound=msgspec.Struct)
ResetTo: TypeAlias = Literal["earliest", "latest"] | datetime | int | Mapping[PartitionName, Offset]


CONCURRENT_GROUPS_MAX = 16
MARKERS_MAX = 100
"""If a consumer group lags by at most this many offsets, the client reads them to check whether they hold
only transaction markers. If so, the lag is reported as 0.
"""


Span: TypeAlias = tuple[TopicPartition, int, int]
"""An offset range in a partition: (partition, start offset, exclusive end offset)."""


class _GroupPosition(NamedTuple):
    """Where one group stands in the partitions that it reads."""

    row: GroupRow
    members: list[MemberDescription]
    committed: dict[TopicPartition, GroupOffset]
    spans: dict[TopicPartition, tuple[int, int] | None]
    """For each partition, the offset at which the group resumes and the partition's end offset, or None if
    it has no leader.
    """


@dataclass(frozen=True, slots=True)
class EmptyGroupCommitter:
    """Commits offsets on behalf of a consumer group that has no members, for example to reset the group."""

    cluster: ClusterClient
    group: str
    tombstones: TombstoneWatch | None = None
    """Tracks which tombstones the consumer still needs to read. Each commit stores this information in the
    offsets' metadata.
    """

    async def call(self, make: CommitRequest, *, timeout: float) -> None:
        """Build a request with ``make`` and send it to the group's coordinator.

        Raises:
            GroupNotEmpty: The group has members, and only they may commit.
            ConnectionLost, RequestTimeout, and other errors of the request.
        """
        view = await coordinator(self.cluster, GROUPS_TOPIC, self.group, timeout=timeout)
        request = make(view, NO_MEMBER, LEAVE_EPOCH, next(self.cluster.commit_orders))
        if self.tombstones is not None:
            request = self.tombstones.add_notes(request)
        await self.cluster.call_leader(view, request, timeout=timeout)


async def check_topics(cluster: ClusterClient, offsets: object, timeout: float) -> None:
    """Raise UnknownTopic if ``offsets`` came from a Ray Dataset whose topic has since been deleted."""
    for name, topic_id in getattr(offsets, "topic_ids", {}).items():
        await cluster.same_topic(name, topic_id, timeout=timeout)


class GroupMethods(ClusterMethods):
    """The methods of a Log that administer consumer groups."""

    _describes_status: ClassVar[bool] = True
    _waits_for_leaders: ClassVar[bool] = True

    async def groups(self) -> list[str]:
        """Return the sorted names of all consumer groups that have members or committed offsets."""
        answer = await self._cluster.metadata(None, timeout=CALL_TIMEOUT_S)
        if all(row.name != GROUPS_TOPIC for row in answer.topics):
            # No consumer group has ever existed. Looking up a coordinator would needlessly create the
            # internal topic that stores groups.
            return []
        topic = await self._cluster.topic(GROUPS_TOPIC, timeout=CALL_TIMEOUT_S)
        rows = await asyncio.gather(*(self._groups_of(view) for view in topic.partitions))
        return sorted(name for names in rows for name in names)

    async def _groups_of(self, view: PartitionView) -> list[str]:
        request = DescribeGroupsRequest(view.topic_id, view.index)
        answer, _ = await self._cluster.call_leader(view, request, timeout=CALL_TIMEOUT_S)
        return [row.group_id for row in answer.groups]

    async def describe_group(self, group: str) -> GroupDescription:
        """Describe a group's members, its committed offset and lag in each partition, and its dead letters.

        For the group of ``log.process``, the result also says what the workers are doing. This includes
        processors with ``order="none"`` or ``"key"``, although :meth:`groups` does not list them.

        Raises:
            UnknownGroup, ConnectionLost.
            RequestTimeout: The group's coordinator or one of its partitions has no leader.
        """
        cluster = self._cluster
        described = await self._describe_consumer_group(group)
        status = await status_of(cluster, group, CALL_TIMEOUT_S) if self._describes_status else None
        if status is None:
            if described is None:
                raise await self._unknown_group_error(group)
            return described

        topic = queue_topic_of(status)
        admin = QueueAdmin(cluster)
        describe = admin.describe_queues if self._waits_for_leaders else admin.describe_available
        queues = [] if topic is None else await describe(topic)
        letters = await count_dead_letters(cluster)
        topics = {row.topic_id: row for row in (await cluster.metadata(None, timeout=CALL_TIMEOUT_S)).topics}
        return with_status(described, status, topics=topics, queues=queues, dead_letter_survey=letters)

    async def _describe_consumer_group(
        self, group: str, only_topics: list[str] | None = None
    ) -> GroupDescription | None:
        """Describe a consumer group's members and offsets, or return None if it does not exist.

        With ``only_topics``, the description covers only the topics with these names.
        """
        response = await self._call_coordinator(
            group, lambda topic, index: DescribeGroupsRequest(topic, index, [group])
        )
        if not response.groups:
            return None
        row = response.groups[0]

        if only_topics is None:
            topics = (await self._cluster.metadata(None, timeout=CALL_TIMEOUT_S)).topics
        else:
            topics = await self._cluster.list_topics(only_topics, timeout=CALL_TIMEOUT_S)
        names = {topic.topic_id: topic.name for topic in topics}
        members = describe_members(row, names)
        committed = {
            TopicPartition(names[offset.topic_id], offset.partition): offset
            for offset in row.offsets
            if offset.topic_id in names  # the topic may have been deleted
        }

        sizes = {topic.name: len(topic.partitions) for topic in topics if not topic.is_restoring}
        partitions = partitions_of_group(committed, members, sizes)
        offsets = await self._measure_lags(group, partitions, committed, members)
        return _group_description(row, members, offsets)

    async def _measure_lags(
        self,
        group: str,
        partitions: list[TopicPartition],
        committed: Mapping[TopicPartition, GroupOffset],
        members: list[MemberDescription],
    ) -> list[GroupOffsetDescription]:
        """Look up the start and the end of each partition, and describe the group's offset and lag in it."""
        views = [await self._partition(name) for name in partitions]
        starts, ends = await asyncio.gather(
            self._look_up(views, OFFSET_EARLIEST), self._look_up(views, OFFSET_LATEST)
        )
        available = {
            name: view
            for name, view in zip(partitions, views, strict=True)
            if view in starts and view in ends
        }
        # A response has the last stable offset and the end of the committed records, and the offsets between
        # them are held back by an open transaction.
        held_back = {
            name: offsets_between(ends[view].offset, ends[view].committed_end)
            for name, view in available.items()
        }

        # A partition's *span* reaches from the offset at which the group resumes to the partition's end.
        spans = {
            name: (next_offset(committed.get(name), starts[view].offset), ends[view].offset)
            for name, view in available.items()
        }
        fully_read = await self._find_fully_read(available, spans)
        all_spans = {name: spans.get(name) for name in partitions}
        return describe_offsets(
            group, committed, members, spans=all_spans, fully_read=fully_read, held_back=held_back
        )

    async def _look_up(self, views: list[PartitionView], what: int) -> dict[PartitionView, OffsetAnswer]:
        finder = OffsetFinder(self._cluster)
        if not self._waits_for_leaders:
            return await finder.find_available(views, what)
        responses: dict[PartitionView, OffsetAnswer] = {}
        await finder.find_each(views, what, responses)
        return responses

    async def _find_fully_read(
        self, views: Mapping[TopicPartition, PartitionView], spans: Mapping[TopicPartition, tuple[int, int]]
    ) -> set[TopicPartition]:
        """Return the partitions whose small lag consists only of transaction markers and aborted records."""
        slightly_behind = {
            name: view for name, view in views.items() if 0 < offsets_between(*spans[name]) <= MARKERS_MAX
        }
        nothing_left = await asyncio.gather(
            *(self._has_no_readable_records(view, *spans[name]) for name, view in slightly_behind.items())
        )
        return {name for name, is_empty in zip(slightly_behind, nothing_left, strict=True) if is_empty}

    async def _is_fully_read(self, name: TopicPartition, start: int, end: int) -> bool:
        """Return whether the offsets from ``start`` to ``end`` hold no record that a consumer could read.

        If the partition has been deleted, return False.
        """
        try:
            view = await self._partition(name)
        except RaftlogError:
            return False
        return await self._has_no_readable_records(view, start, end)

    async def _groups_with_offsets(self, view: PartitionView) -> list[GroupRow]:
        """Return the consumer groups that this partition's leader coordinates, with their committed offsets.

        Return an empty list if the leader does not respond.
        """
        try:
            names = await self._groups_of(view)
            if not names:
                return []
            request = DescribeGroupsRequest(view.topic_id, view.index, names)
            answer, _ = await self._cluster.call_leader(view, request, timeout=CALL_TIMEOUT_S)
        except RaftlogError:
            return []
        return answer.groups

    async def _has_no_readable_records(self, view: PartitionView, start: int, end: int) -> bool:
        """Return whether the offset range holds only transaction markers and aborted records."""
        try:
            chunk, aborted = await OffsetFinder(self._cluster).read_at(view, start)
        except RaftlogError:  # the offset has been deleted, or no broker responds
            return False
        for _, batch, _ in iter_batches(chunk):
            if batch.record_count and not (batch.is_control or is_aborted(batch, aborted)):
                return False
            start = batch.next_offset
        return start >= end

    async def delete_group(
        self, group: str, timeout: float = CALL_TIMEOUT_S, *, require_point: bool = False
    ) -> None:
        """Delete a group and its committed offsets.

        The group must have no members, and no transaction may be about to commit offsets for it. A member
        that was frozen meanwhile cannot commit its old position, and joins a new group of the same name.

        If the group is a pipeline with :func:`raftlog.regroup`, its earlier stages are deleted too, with
        their internal topics and the state of the whole pipeline.

        Args:
            group: The group's name.
            timeout: The timeout in seconds.
            require_point: Raise NoRestorePoint instead of logging a warning, if the cluster has an archive
                but cannot take a restore point first.

        Raises:
            UnknownGroup, GroupNotEmpty, UnstableOffsets, ConnectionLost, RequestTimeout.
        """
        check_timeout(timeout)
        await self._with_point(
            partial(self._delete_pipeline, group, timeout), timeout, is_required=require_point
        )

    async def _delete_pipeline(self, group: str, timeout: float, point: PointWanted) -> None:
        """Delete a group together with its pipeline's ``regroup`` stages, their internal topics and its
        state.

        An ordinary group has no stages, and only the group itself is deleted. ``point`` says whether to take
        a restore point first.
        """
        topics = (await self._cluster.metadata(None, timeout=timeout)).topics
        names = {row.name for row in topics}
        # A group that has an internal topic is itself a stage, and may be deleted only with its pipeline.
        if internal_topic_of(group) in names:
            reject_stage(group, "raftlog groups delete", self._cluster.name)

        stages = PipelineLayout.find(group, names).stages
        # ``stages`` is derived from topic names, and a stage that was removed from the program can leave its
        # topic behind. The pipeline really uses ``regroup`` only if a stage has a consumer group.
        has_used_stages = False
        for stage in stages:
            described = await self._describe_consumer_group(stage)
            if described is not None:
                has_used_stages = True
                _check_stage_has_no_members(group, stage, described)

        try:
            await self._delete_group(group, timeout, point)
        except UnknownGroup:
            # The pipeline's main group does not exist, but its ``regroup`` stages may still have to be
            # deleted. That happens if an earlier deletion was interrupted, or if the main group never
            # started.
            if not stages:
                raise

        # Deleting a group normally keeps its state topic. With ``regroup``, however, the state stores offsets
        # in the internal topics, which become invalid when those topics are deleted below.
        if has_used_stages and (state := state_topic_of(group)) in names:
            try:
                await remove_topic(self._cluster, state, timeout, point)
            except PermissionDenied as error:
                # The main group is already gone, so continue with the stages, and leave the state to the
                # user.
                log.warning("delete %r before you use the group %r again: %s", state, group, error)
        for stage in stages:
            await self._delete_stage(stage, timeout, point)

    async def _delete_stage(
        self, stage: str, timeout: float, point: PointWanted = NO_POINT, *, keeps_records: bool = False
    ) -> None:
        """Delete one ``regroup`` stage of a pipeline.

        The stage's internal topic is deleted last. If the deletion is interrupted, the next attempt needs
        that topic to find the stage.
        """
        with suppress(UnknownGroup):
            await self._delete_group(stage, timeout, point)

        topics = [state_topic_of(stage)]
        if not keeps_records:
            topics.append(internal_topic_of(stage))
        for name in topics:
            with suppress(UnknownTopic):
                await remove_topic(self._cluster, name, timeout, point)

    async def _delete_group(self, group: str, timeout: float, point: PointWanted) -> None:
        attempts = UncertainAttempts()
        try:
            await self._call_coordinator(
                group,
                lambda topic, index: DeleteGroupRequest(topic, index, group, point),
                timeout=timeout,
                retriable=attempts.retriable,
            )
        except UnknownGroup:
            if not attempts.has_any:
                raise await self._unknown_group_error(group) from None
            # An earlier attempt deleted the group, but its response was lost.

    async def commit_offsets(
        self, group: str, offsets: Mapping[PartitionName, Offset], timeout: float = CALL_TIMEOUT_S
    ) -> None:
        """Commit offsets for a group without members. This is for programs that assign partitions themselves.

        Args:
            group: The group's name. A missing group is created, with a warning if another group has a similar
                name.
            offsets: Maps (topic, partition) to the offset of the next record to read, or to an (offset,
                metadata) pair.
            timeout: The timeout in seconds.

        Raises:
            GroupNotEmpty: The group has members, and only they may commit.
            UnknownTopic, UnknownPartition, ConfigError, ConnectionLost, RequestTimeout.
        """
        check_timeout(timeout)
        await check_topics(self._cluster, offsets, timeout)
        suggestions = self._cluster.suggestions
        is_first = suggestions is not None and isinstance(group, str) and suggestions.is_first_use(group)
        # The check costs a request, and serves only to warn of a mistyped name. Make it once for each group.
        is_new = is_first and await self._is_missing(group, timeout)
        await self._commit(group, offsets, timeout)
        if hasattr(offsets, "topic_ids"):  # the offsets of a Ray Dataset, so the group belongs to a pipeline
            await keep_offsets(self._cluster, group)
        if is_new and (remark := await self._similar_name_hint(group)):
            log.warning("creating the new group %r%s", group, remark)

    async def _commit(
        self,
        group: str,
        offsets: Mapping[PartitionName, Offset],
        timeout: float,
        point: PointWanted = NO_POINT,
    ) -> None:
        rows = [
            row_of(await self._partition(place), offset) for place, offset in checked_offsets(offsets).items()
        ]
        await self._commit_rows(group, rows, timeout, point)

    async def _commit_rows(
        self,
        group: str,
        rows: list[GroupOffset],
        timeout: float,
        point: PointWanted,
        *,
        expected: list[int] | None = None,
    ) -> None:
        await self._call_coordinator(
            group,
            lambda topic, index: OffsetCommitRequest(
                topic, index, group, NO_MEMBER, LEAVE_EPOCH, rows, point=point, expected=expected
            ),
            timeout=timeout,
        )

    async def _check_no_stage_reads(
        self, group: str, partitions: list[TopicPartition], timeout: float
    ) -> None:
        """Reject an offset reset that cannot work in a pipeline with ``regroup``.

        Such a reset would either have no effect, or move only one stage, whose records the later stages would
        then count twice or miss.
        """
        reject_stage(group, "raftlog groups rewind", self._cluster.name)

        admin = GroupAdmin(self._cluster)
        topics = (await self._cluster.metadata(None, timeout=timeout)).topics
        for stage in PipelineLayout.find(group, {row.name for row in topics}).stages:
            if await admin.committed(stage, partitions, timeout):
                raise ConfigError(
                    f"group {group!r} reads {partitions[0].topic!r} through a regroup, which ignores a reset",
                    hint=f"use {shell_command('raftlog groups rewind', group, cluster=self._cluster.name)}",
                )

        await self._warn_if_stages_may_be_hidden(group, partitions, topics, timeout)

    async def _warn_if_stages_may_be_hidden(
        self, group: str, partitions: list[TopicPartition], visible_topics: Sequence[TopicRow], timeout: float
    ) -> None:
        """Log a warning if the group may read these partitions through a stage that the user cannot see."""
        row = await self._visible_row(group, timeout)
        if row is None or not row.is_partial:
            return

        topic = partitions[0].topic
        read_topic_ids = {offset.topic_id for offset in row.offsets}
        if not any(
            visible.name == topic and visible.topic_id in read_topic_ids for visible in visible_topics
        ):
            log.warning(
                "group %r has no offsets in %r, and reads topics that you may not describe. If it reads "
                "this topic through a regroup, the reset has no effect",
                group,
                topic,
            )

    async def reset_offsets(
        self,
        group: str,
        topic: str,
        to: ResetTo,
        timeout: float = CALL_TIMEOUT_S,
        *,
        create: bool = False,
        require_point: bool = False,
    ) -> dict[TopicPartition, int]:
        """Reset a group's committed offsets in a topic. The group must have no members.

        Args:
            group: The group's name.
            topic: The topic. All of its partitions are reset, unless ``to`` lists specific ones.
            to: "earliest", "latest", a time, or a mapping {(topic, partition): offset}. A time is an aware
                datetime or milliseconds since the epoch, and selects the first record at or after that time.
                A number that looks like an offset or like seconds is rejected.
            timeout: The timeout in seconds.
            create: Whether to create the group if it does not exist.
            require_point: Raise NoRestorePoint instead of logging a warning, if the cluster has an archive
                but cannot take a restore point first.

        Returns:
            The new offsets.

        Raises:
            UnknownGroup: The group does not exist, and ``create`` is False.
            GroupNotEmpty: The group has members. Close its consumers first.
            OffsetOutOfRange: An offset is outside its partition's range. Nothing was changed.
            ConfigError: The group's state already includes records that it would read again. Use
                :meth:`rewind_group`.
            UnknownTopic, UnknownPartition, ConnectionLost, RequestTimeout.
        """
        check_timeout(timeout)
        offsets = await self._checked_reset(group, topic, to, timeout, create=create)
        return await self._move_offsets(group, offsets, timeout, require_point=require_point)

    async def _checked_reset(
        self, group: str, topic: str, to: ResetTo, timeout: float, *, create: bool
    ) -> Mapping[TopicPartition, Offset]:
        """Return the offsets that :meth:`reset_offsets` would commit, or raise its error."""
        offsets = await self._resolve_reset_offsets(topic, to)
        await self._check_no_stage_reads(group, list(offsets), timeout)
        if not create and await self._is_missing(group, timeout):
            unknown = await self._unknown_group_error(group)
            raise UnknownGroup(unknown.message, hint="to create the group, pass create=True")
        await self._check_not_behind_state(group, topic, offsets, timeout)
        return offsets

    async def _check_not_behind_state(
        self, group: str, topic: str, offsets: Mapping[TopicPartition, Offset], timeout: float
    ) -> None:
        """Reject a reset to records that the group's state includes. Its workers could no longer start."""
        view = await self._cluster.topic(topic, timeout=timeout)
        stored = await stored_offsets(self._cluster, group, view, timeout)
        if None in stored.values():
            # The user may not read the state, which is normally at the group's committed offsets.
            row = await self._visible_row(group, timeout)
            commits = [] if row is None else row.offsets
            stored = {each.partition: each.offset for each in commits if each.topic_id == view.topic_id}

        for place, offset in offsets.items():
            included = stored.get(place.partition) or 0
            if (offset if isinstance(offset, int) else offset[0]) < included:
                rewind = shell_command("raftlog groups rewind", group, cluster=self._cluster.name)
                raise ConfigError(
                    f"cannot reset group {group!r}, because its state already includes the records of "
                    f"{topic}[{place.partition}] below offset {included}",
                    hint=f"to move the offsets together with the state, use {rewind}",
                )

    async def _reset_stage(
        self, group: str, topic: str, to: ResetTo, *, require_point: bool = False
    ) -> dict[TopicPartition, int]:
        """Reset one stage of a pipeline, which :meth:`reset_offsets` rejects. The group may be new.

        The caller must keep the other stages and their state consistent with this one.
        """
        offsets = await self._resolve_reset_offsets(topic, to)
        return await self._move_offsets(group, offsets, CALL_TIMEOUT_S, require_point=require_point)

    async def _move_offsets(
        self, group: str, offsets: Mapping[TopicPartition, Offset], timeout: float, *, require_point: bool
    ) -> dict[TopicPartition, int]:
        rows = await self._reset_rows(group, offsets, timeout)
        commit = partial(self._commit_rows, group, rows, timeout)
        await self._with_point(commit, timeout, is_required=require_point)
        return {place: row.offset for place, row in zip(offsets, rows, strict=True)}

    async def _reset_rows(
        self, group: str, offsets: Mapping[TopicPartition, Offset], timeout: float
    ) -> list[GroupOffset]:
        """Return what a reset to these offsets commits, in their order."""
        noted = dict(offsets.items())
        if await self._has_tables(group, timeout):
            noted |= {name: (at, TABLES_RESET) for name, at in offsets.items() if isinstance(at, int)}
        return [row_of(await self._partition(place), offset) for place, offset in noted.items()]

    async def _visible_row(self, group: str, timeout: float) -> GroupRow | None:
        """Return a group's members and offsets, or None if it is missing or the user may not describe it."""
        with suppress(PermissionDenied):
            answer = await self._call_coordinator(
                group, partial(DescribeGroupsRequest, groups=[group]), timeout=timeout
            )
            return next(iter(answer.groups), None)
        return None

    async def _has_tables(self, group: str, timeout: float) -> bool:
        """Return whether the group writes to tables, as far as the user may describe it."""
        row = await self._visible_row(group, timeout)
        marks = (TABLES_PREFIX, TABLES_RESET)
        return row is not None and any(offset.metadata.startswith(marks) for offset in row.offsets)

    async def _is_missing(self, group: str, timeout: float) -> bool:
        """Return True if the group does not exist, and False if it exists or the user may not describe it."""
        try:
            answer = await self._call_coordinator(
                group, lambda topic, index: DescribeGroupsRequest(topic, index, [group]), timeout=timeout
            )
        except PermissionDenied:
            return False
        return not answer.groups

    async def _similar_name_hint(self, group: str) -> str:
        """Return a "did you mean" hint to append to a message, or an empty string if no group has a similar
        name.
        """
        suggestions = self._cluster.suggestions
        return "" if suggestions is None else await suggestions.for_group(group, self.groups)

    async def _unknown_group_error(self, group: str) -> UnknownGroup:
        return UnknownGroup(f"there is no group {group!r}{await self._similar_name_hint(group)}")

    async def _resolve_reset_offsets(self, topic: str, to: ResetTo) -> Mapping[TopicPartition, Offset]:
        """Return the offsets to which :meth:`reset_offsets` would set a group, without changing anything."""
        view = await self._cluster.current_topic(validate_topic_name(topic), timeout=CALL_TIMEOUT_S)
        views = view.partitions
        if isinstance(to, Mapping):
            offsets = checked_offsets(to)
            await self._check_offsets_exist(topic, offsets)
            return offsets

        if isinstance(to, str):
            if to not in ("earliest", "latest"):
                raise ConfigError(
                    "the argument to must be 'earliest', 'latest', a time, or a mapping from partitions "
                    f"to offsets, got {to!r}"
                )
            offsets_found = await self._find_offsets(
                views, OFFSET_EARLIEST if to == "earliest" else OFFSET_LATEST
            )
        else:
            offsets_found = await OffsetFinder(self._cluster).find_each_by_time(views, to_certain_ms(to))
        return {
            TopicPartition(topic, view.index): offset
            for view, offset in zip(views, offsets_found, strict=True)
        }

    async def _check_offsets_exist(self, topic: str, offsets: Mapping[TopicPartition, Offset]) -> None:
        """Raise an error unless these offsets exist in the topic's partitions."""
        for name, offset in offsets.items():
            if name.topic != topic:
                raise ConfigError(f"{name.topic}[{name.partition}] is not a partition of topic {topic!r}")

            view = await self._partition(name)
            number = row_of(view, offset).offset
            (start,) = await self._find_offsets([view], OFFSET_EARLIEST)
            (end,) = await self._find_offsets([view], OFFSET_LATEST)
            if not start <= number <= end:
                raise OffsetOutOfRange(
                    f"cannot reset the group's offset: {view} has offsets {start} to {end}, so offset "
                    f"{number} is out of range",
                    start=start,
                    end=end,
                )

    async def _find_offsets(self, views: list[PartitionView], what: int) -> list[int]:
        return await OffsetFinder(self._cluster).find_each(views, what)

    async def _partition(self, place: PartitionName) -> PartitionView:
        name = to_topic_partition(place)
        return await self._cluster.partition(
            validate_topic_name(name.topic), name.partition, timeout=CALL_TIMEOUT_S
        )

    async def _call_coordinator(
        self,
        group: str,
        make: Callable[[bytes, int], Request[R]],
        *,
        timeout: float = CALL_TIMEOUT_S,
        retriable: Callable[[BaseException], bool] = is_retriable,
    ) -> R:
        """Send a request to the group's coordinator."""
        if not isinstance(group, str) or not group:
            raise ConfigError(f"group must be a non-empty string, got {group!r}")
        view = await coordinator(self._cluster, GROUPS_TOPIC, group, timeout=timeout)
        request = make(view.topic_id, view.index)
        response, _ = await self._cluster.call_leader(view, request, timeout=timeout, retriable=retriable)
        return response


class GroupAdmin(GroupMethods, OfCluster):
    """Administers consumer groups through one given cluster client.

    raftlog uses this class internally, so it has a few methods that a Log does not offer. It describes only
    consumer groups, and only their members and offsets, because workers that measure their lag need no more.
    :mod:`raftlog.client.admin.group_status` adds the rest.
    """

    _describes_status = False
    _takes_points = False

    async def offsets_in(self, group: str, topics: Sequence[str]) -> list[GroupOffsetDescription]:
        """Return a group's offsets and lags in these topics, without listing any other topic."""
        described = await self._describe_consumer_group(group, list(topics))
        return [] if described is None else described.offsets

    async def describe_all(
        self, topics: Sequence[TopicDescription], empty_span_cache: dict[Span, bool] | None = None
    ) -> list[GroupDescription]:
        """Describe all groups, sorted by name, using only a few requests in total.

        Groups whose coordinator does not respond are omitted.

        Args:
            topics: Current descriptions of all topics.
            empty_span_cache: A cache that records which offset ranges hold no readable record. It is updated
                in place, so that the caller can pass it to the next call.
        """
        groups_topic = await self._cluster.topic(GROUPS_TOPIC, timeout=CALL_TIMEOUT_S)
        rows_by_coordinator = await asyncio.gather(*map(self._groups_with_offsets, groups_topic.partitions))

        names = {bytes.fromhex(topic.topic_id): topic.name for topic in topics}
        partitions = {
            TopicPartition(topic.name, partition.index): partition
            for topic in topics
            for partition in topic.partitions
        }
        sizes = {topic.name: len(topic.partitions) for topic in topics if not topic.restoring}
        positions = [
            _find_position(row, names, partitions, sizes) for rows in rows_by_coordinator for row in rows
        ]

        # A small lag may consist only of transaction markers, which do not count. Finding that out takes a
        # read, so the results are cached.
        ranges_to_check = {
            (name, *span)
            for position in positions
            for name, span in position.spans.items()
            if span is not None and _may_hold_only_markers(partitions[name], span[0])
        }
        is_empty_by_range = {} if empty_span_cache is None else empty_span_cache
        await self._update_empty_span_cache(is_empty_by_range, ranges_to_check)

        held_back = {name: partition.held_back for name, partition in partitions.items()}
        described = [_describe_position(position, is_empty_by_range, held_back) for position in positions]
        return sorted(described, key=lambda group: group.name)

    async def _update_empty_span_cache(self, is_read: dict[Span, bool], ranges: set[Span]) -> None:
        """Update a cache, so that it says for exactly these ranges whether they hold no readable record."""
        unknown = [span for span in ranges if span not in is_read]
        answers = await asyncio.gather(*(self._is_fully_read(*span) for span in unknown))

        # Drop the ranges that are no longer of interest, or the cache would grow without a limit.
        still_needed = {span: is_read[span] for span in ranges if span in is_read}
        is_read.clear()
        is_read.update(still_needed)
        is_read.update(zip(unknown, answers, strict=True))

    async def committed(
        self, group: str, partitions: Sequence[PartitionName], timeout: float, patience: float = inf
    ) -> dict[PartitionName, int]:
        """Return a group's committed offsets in these partitions, omitting partitions that have none.

        If an open transaction has pending offsets for the group, wait for that transaction to end.

        Args:
            timeout: The overall timeout in seconds.
            patience: The maximum number of seconds to wait for an open transaction.

        Raises:
            UnstableOffsets: The transaction did not end in time.
            UnknownTopic, UnknownPartition, ConfigError, ConnectionLost, RequestTimeout.
        """
        rows = await self.committed_rows(group, partitions, timeout, patience)
        return {place: row.offset for place, row in rows.items()}

    async def committed_rows(
        self, group: str, partitions: Sequence[PartitionName], timeout: float, patience: float = inf
    ) -> dict[PartitionName, GroupOffset]:
        """Return a group's committed offsets like :meth:`committed`, but together with their metadata."""
        views = [await self._partition(place) for place in partitions]
        by_key = {(view.topic_id, view.index): place for view, place in zip(views, partitions, strict=True)}
        loop = asyncio.get_running_loop()
        unstable_since: float | None = None

        # UnstableOffsets means that an open transaction has pending offsets for the group. Retry that for
        # ``patience`` seconds only.
        def should_retry(error: BaseException) -> bool:
            nonlocal unstable_since
            if isinstance(error, UnstableOffsets):
                if unstable_since is None:
                    unstable_since = loop.time()
                return loop.time() - unstable_since < patience
            return is_retriable(error)

        response = await self._call_coordinator(
            group,
            # The arguments are the topic id and the index of the coordinator's partition.
            lambda topic, index: OffsetFetchRequest(topic, index, group, list(by_key)),
            timeout=timeout,
            retriable=should_retry,
        )
        return {by_key[offset.topic_id, offset.partition]: offset for offset in response.offsets}

    async def commit_rows(self, group: str, rows: list[GroupOffset]) -> None:
        """Commit offsets like :meth:`commit_offsets`, but identify the topics by id instead of by name."""
        await self._commit_rows(group, rows, CALL_TIMEOUT_S, NO_POINT)


class OutageGroupAdmin(GroupAdmin):
    """Describes groups without waiting for offline partitions, in which the lag is None."""

    _waits_for_leaders = False


class _OutageStatusAdmin(OutageGroupAdmin):
    _describes_status = True


def describe_group_now(log: HasProcessClient, group: str) -> GroupDescription:
    """Describe a group as ``log.describe_group`` does, but with a lag of None in offline partitions."""
    client = log._connected()
    return client.io.call(_OutageStatusAdmin(client.cluster).describe_group(group))


def describe_consumer_groups(log: HasProcessClient) -> list[GroupDescription]:
    """Describe each group that ``log.groups()`` lists as :func:`describe_group_now` does, in fewer requests.

    Raises:
        ConnectionLost, RequestTimeout.
    """

    async def describe(cluster: ClusterClient) -> list[GroupDescription]:
        admin = OutageGroupAdmin(cluster)
        names = await admin.groups()
        groups: list[GroupDescription] = []
        for some_names in batched(names, CONCURRENT_GROUPS_MAX, strict=False):
            groups += filter(None, await asyncio.gather(*map(admin._describe_consumer_group, some_names)))
        queues = await QueueAdmin(cluster).describe_available()
        letters = await count_dead_letters(cluster)
        described = await with_all_statuses(
            cluster, groups, queues=queues, dead_letter_survey=letters, timeout=CALL_TIMEOUT_S
        )
        return [group for group in described if group.name in names]

    client = log._connected()
    return client.io.call(describe(client.cluster))


def _check_stage_has_no_members(group: str, stage: str, described: GroupDescription) -> None:
    """Raise GroupNotEmpty if a stage of the pipeline ``group``, which is to be deleted, still has members."""
    if described.members:
        raise GroupNotEmpty(
            f"cannot delete group {group!r} while its stage {stage!r} has members: stop its workers",
            members=sorted(member.member_id for member in described.members),
        )


def _find_position(
    row: GroupRow,
    names: Mapping[bytes, str],
    partitions: Mapping[TopicPartition, PartitionDescription],
    sizes: Mapping[str, int],
) -> _GroupPosition:
    """Compare a group's committed offsets with the descriptions of all partitions.

    Args:
        names: The topics' names, by id.
        sizes: The number of partitions of each topic that can be read.
    """
    members = describe_members(row, names)

    committed = {}
    for offset in row.offsets:
        name = TopicPartition(names.get(offset.topic_id, ""), offset.partition)
        if name in partitions:  # A group may still have offsets of deleted topics.
            committed[name] = offset

    spans: dict[TopicPartition, tuple[int, int] | None] = {}
    for name in partitions_of_group(committed, members, sizes):
        partition = partitions[name]
        begin = next_offset(committed.get(name), partition.start_offset)
        spans[name] = None if partition.records is None else (begin, partition.committed)
    return _GroupPosition(row, members, committed, spans)


def _describe_position(
    position: _GroupPosition, is_empty_by_range: Mapping[Span, bool], held_back: Mapping[TopicPartition, int]
) -> GroupDescription:
    """Describe a group. A range of offsets that holds no readable record does not count as lag."""
    row, members, committed, spans = position
    fully_read = {
        name for name, span in spans.items() if span and is_empty_by_range.get((name, *span), False)
    }
    offsets = describe_offsets(
        row.group_id, committed, members, spans=spans, fully_read=fully_read, held_back=held_back
    )
    return _group_description(row, members, offsets)


def _group_description(
    row: GroupRow, members: list[MemberDescription], offsets: list[GroupOffsetDescription]
) -> GroupDescription:
    return GroupDescription(
        name=row.group_id,
        state=row.state,
        epoch=row.epoch,
        assignor=row.assignor,
        members=members,
        offsets=offsets,
        protocol=row.protocol,
        is_partial=row.is_partial,
    )


def _may_hold_only_markers(partition: PartitionDescription, offset: int) -> bool:
    """Return whether the rest of the partition from ``offset`` could consist only of transaction markers."""
    has_markers = partition.records != offsets_between(partition.start_offset, partition.committed)
    behind = offsets_between(offset, partition.committed)
    return has_markers and 0 < behind <= MARKERS_MAX
