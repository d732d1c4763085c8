"""Rewinds a pipeline to other offsets with empty state, which needs no archive.

A pipeline with ``regroup`` is rewound as a whole. Only the offsets in its original sources move, and its
internal topics are emptied like its state. A processor with ``order="none"`` or ``"key"`` has its position in
a task queue, which is reset.

The steps cannot be one transaction. The rewind therefore first checks that it may take all of them, and marks
the offsets until it has finished (see :mod:`raftlog.processing.stored_state.rewind_marker`).
"""

import logging
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import Final, Literal, Self

from raftlog.client.admin.groups import ResetTo
from raftlog.client.admin.methods import CALL_TIMEOUT_S, ELECTION_WAIT_S
from raftlog.client.admin.queues import QueueAdmin, QueueDescription
from raftlog.client.admin.topic_changes import remove_topic
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.consumer.offsets import Offset, PartitionName, to_certain_ms
from raftlog.client.work.dead_letters import replication_factor_like
from raftlog.client.work.retries import RETRY_TOPIC_PREFIX
from raftlog.errors import ConfigError, GroupNotEmpty, PermissionDenied, TopicExists, UnknownTopic
from raftlog.model.mirror_notes import mirrored_topic
from raftlog.model.pipeline_layout import (
    PipelineLayout,
    internal_topic_of,
    pipeline_of,
    pipeline_of_stage,
    state_topic_of,
)
from raftlog.model.stateful import FOREVER
from raftlog.net.rpc import NO_POINT
from raftlog.net.rpc_records import OFFSET_EARLIEST
from raftlog.processing.growth.marker import describe, move_in
from raftlog.processing.planning.internal_topics import Offsets, first_block, has_records, offsets_at
from raftlog.processing.stored_state.rewind_marker import rewind_marker, unfinished_rewind
from raftlog.record.types import TopicPartition
from raftlog.restoring.outputs import (
    check_can_be_written_again,
    check_no_other_writer,
    describe_output,
    remove_dead_letters,
    with_dead_letters,
)
from raftlog.restoring.positions import progress_now
from raftlog.restoring.results import EmptiedTopic, RewoundGroup
from raftlog.restoring.rewind import Rewind
from raftlog.restoring.target import Target

log = logging.getLogger("raftlog.client")

_NO_TOPIC_ID: Final = b"\0"
"""No topic has this id, because it is too short."""


class EmptyRewind(Rewind):
    """The plan for ``raftlog groups rewind --to``. Nothing changes until :meth:`run` is called."""

    _unfinished_destination: str | None = None
    """The destination of an earlier rewind that was interrupted, or None if there is none."""
    _queues: list[QueueDescription]
    """The task queues through which the group reads its sources."""
    _sources: set[str]
    _unchecked_topics: list[str]
    """The topics that have no leader, so that it is unknown whether the group has a queue in them."""
    _empties_outputs: bool
    outputs: tuple[EmptiedTopic, ...] = ()
    """The output topics that the rewind empties."""
    _dead_lettered: Sequence[str] = ()
    """The topics whose dead letters are removed together with the outputs."""

    @classmethod
    async def plan(cls, cluster: ClusterClient, group: str, outputs: Iterable[str] = ()) -> Self:
        """Find the pipeline's groups and topics.

        Raises:
            UnknownGroup, UnknownTopic: The group or one of ``outputs`` does not exist.
            ConfigError: The group is a mirror or only one stage of a pipeline, or cannot write ``outputs``
                again.
        """
        target = await Target.without_archive(cluster)
        self = cls(target, group)
        if mirrored_topic(group):
            raise ConfigError(f"cannot rewind group {group!r}, because it holds the position of a mirror")
        names = list(dict.fromkeys(outputs))
        self._empties_outputs = bool(names)
        await self._find_unfinished_rewind()
        await self._find_sources()
        if not (self._sources or self._layout.topics or group in await target.admin.groups()):
            raise await target.admin._unknown_group_error(group)

        if read := sorted({*self._sources, *self._layout.topics}.intersection(names)):
            raise ConfigError(f"cannot empty {read[0]!r} as an output, because group {group!r} reads it")
        self.outputs = tuple([await describe_output(target, name) for name in names])
        if names:
            await check_can_be_written_again(target, group, self._sources)
            await check_no_other_writer(target, group, names)
            inputs = {*self._sources, *map(internal_topic_of, self._layout.stages)} & target.topics.keys()
            self._dead_lettered = await with_dead_letters(target, group, inputs)
        return self

    @property
    def warnings(self) -> list[str]:
        """The effects of the rewind that the user has not named."""
        return [
            f"the group's dead letters of {topic!r} are removed, because their records are processed again"
            for topic in self._dead_lettered
        ] + [
            f"topic {topic!r} has no leader. If the group also has a task queue there, it is not moved"
            for topic in self._unchecked_topics
        ]

    @property
    def has_state(self) -> bool:
        """Whether the pipeline has topics of its own, or may have lost them in an interrupted rewind."""
        return bool(self._layout.topics) or self._unfinished_destination is not None

    async def _find_sources(self) -> None:
        """Find the topics that the pipeline reads, and wait only for the leaders of those."""

        def is_source(topic: str) -> bool:
            return not topic.startswith(RETRY_TOPIC_PREFIX) and pipeline_of(topic) != self._group

        admin = QueueAdmin(self._target.cluster)
        groups = self._layout.groups
        read = {place.topic for group in groups for place in await self._position_of(group)}
        queues, unseen_topics = await admin._survey_queues(None, ELECTION_WAIT_S)
        topics = {queue.topic for queue in queues if queue.group in groups and is_source(queue.topic)}

        # Only a topic's leaders know its queues. A topic without any leader is taken to be unrelated, with a
        # warning, unless it may be the group's only source, or its results might be deleted with the outputs.
        needs_all = self._empties_outputs or not (read or topics or self._layout.topics)
        unseen = list(filter(is_source, unseen_topics))
        topics.update(topic for topic in unseen if needs_all or topic in read)
        self._unchecked_topics = [topic for topic in unseen if topic not in topics]

        self._queues = [
            queue
            for topic in sorted(topics)
            for queue in await admin.describe_queues(topic)
            if queue.group in groups
        ]
        self._sources = {topic for topic in read if pipeline_of(topic) != self._group}
        self._sources.update(queue.topic for queue in self._queues)

    async def check_no_point_is_named_earliest(self) -> None:
        """Raise ConfigError if "earliest" could also mean a restore point."""
        with suppress(PermissionDenied):  # This user could not rewind to a point.
            if "earliest" in (await self._target.admin.describe_points()).marks:
                start = self._target.command("raftlog groups rewind", self._group, to="earliest")
                raise ConfigError(
                    "'earliest' is also the name of a restore point",
                    hint=f"pass that point's number, or start from the first record with {start}",
                )

    async def describe(self) -> RewoundGroup:
        """Describe a rewind to the earliest records."""
        offsets = Offsets()
        for source in sorted(self._sources):
            offsets |= await offsets_at(self._target.cluster, source, OFFSET_EARLIEST)
        return RewoundGroup(
            name=self._group,
            cut=None,
            point="earliest",
            topics=dict.fromkeys(self._layout.topics, 0),
            deleted=[],
            offsets=offsets,
            outputs={},
            undo=None,
            warnings=self.warnings,
            is_resumed=self._unfinished_destination is not None,
            emptied=self.outputs,
        )

    async def _find_unfinished_rewind(self) -> None:
        """Look for the marker of an interrupted rewind, and for stages that have lost their topic in it."""
        target = self._target
        stages = [group for group in await target.admin.groups() if pipeline_of_stage(group) == self._group]
        rows = [await describe(target.cluster, group) for group in (self._group, *stages)]
        self._unfinished_destination = unfinished_rewind(
            offset for row in rows if row for offset in row.offsets
        )

        # Stages are normally found by their internal topics. The interrupted rewind may have deleted such a
        # topic without recreating it, and its stage would then stay half rewound.
        if self._unfinished_destination is not None:
            self._layout = PipelineLayout.find(self._group, {*target.topics, *map(internal_topic_of, stages)})

    async def run(self, to: ResetTo | Literal["current"], *, require_point: bool = False) -> Offsets:
        """Rewind the pipeline, and return its new offsets in the source topics.

        If the rewind is interrupted, workers stop with StateMismatch until the user has repeated it.

        Raises:
            GroupNotEmpty: A worker is running.
            PermissionDenied: The user may not take one of the steps. Nothing was changed.
        """
        layout = self._layout
        if self.outputs and to != "earliest":
            raise ConfigError(
                "outputs can be emptied only by a rewind to earliest, which writes all of them again"
            )
        await self._check_stopped(layout.groups)
        await self._check_queues_can_move(to)
        positions = {group: await self._position_of(group) for group in layout.groups}
        # With "current", the offsets stay, so an internal topic must be kept if it still has unprocessed
        # records.
        kept_topics = await self._topics_to_keep(positions) if to == "current" else []
        new_offsets = await self._new_offsets_by_group(positions, to)

        # The steps cannot be one transaction, so check all permissions before changing anything. The first
        # group needs no check, because its commit is the first change.
        emptied = [name for name in layout.topics if name in self._target.topics and name not in kept_topics]
        await self._check_may_empty([*emptied, *(output.name for output in self.outputs)])
        await self._check_may_commit(list(new_offsets)[0 if self.outputs else 1 :])

        # If the outputs came last, an interruption would let the workers add to the old results.
        for output in self.outputs:
            await self._empty_topic(output.name, 0, require_point=require_point)

        admin = self._target.admin
        if self.has_state:
            # Commit the offsets with a marker that stops workers, empty the topics, and then commit them
            # without it.
            await self._commit_with_marker(new_offsets, to, require_point=require_point)
            await self._empty_all(emptied, positions, kept_topics)
            for group, offsets in new_offsets.items():
                await admin._commit(group, dict(offsets.items()), CALL_TIMEOUT_S)
        else:
            for group, offsets in new_offsets.items():
                await admin._move_offsets(group, offsets, CALL_TIMEOUT_S, require_point=require_point)

        self._warn_of_deleted_topics()
        moved = {place: offset for offsets in new_offsets.values() for place, offset in offsets.items()}
        if isinstance(to, str) and to != "current":
            for queue in self._queues:
                await admin.reset_queue(queue.topic, to, queue.group, require_point=require_point)
                moved |= await self._new_offsets({TopicPartition(queue.topic, 0): 0}, to)

        # A later retry of an old dead letter would write a second result for its record.
        await remove_dead_letters(self._target, self._group, self._dead_lettered)
        return moved

    async def _check_queues_can_move(self, to: ResetTo | Literal["current"]) -> None:
        await self._find_sources()  # A worker may have started since the rewind was planned.
        for queue in self._queues:
            if to not in ("earliest", "latest", "current"):
                raise ConfigError(
                    f"cannot rewind group {queue.group!r} to a time, because it reads {queue.topic!r} "
                    "as a task queue",
                    hint="rewind it to earliest",
                )
            if queue.workers or queue.running:
                raise GroupNotEmpty(
                    f"group {queue.group!r} has workers",
                    members=list(queue.workers),
                    hint="stop its workers or its deployment, and repeat the command",
                )

    async def _new_offsets_by_group(
        self, positions: dict[str, Offsets], to: ResetTo | Literal["current"]
    ) -> dict[str, Offsets]:
        """Return the offsets to commit, for each group that gets any."""
        new_offsets = {group: await self._new_offsets(position, to) for group, position in positions.items()}
        return {group: offsets for group, offsets in new_offsets.items() if offsets}

    async def _new_offsets(self, position: Offsets, to: ResetTo | Literal["current"]) -> Offsets:
        """Return the offsets at which a stage continues in its sources, other than internal topics."""
        offsets = Offsets()
        for topic in sorted({place.topic for place in position if pipeline_of(place.topic) != self._group}):
            start = await self._current_offsets(position, topic) if to == "current" else to
            for place, offset in (await self._target.admin._resolve_reset_offsets(topic, start)).items():
                offsets[place] = offset if isinstance(offset, int) else offset[0]
        return offsets

    async def _check_may_empty(self, names: list[str]) -> None:
        """Raise PermissionDenied unless the user may delete and create these topics.

        Brokers check a request's permissions first. Requests that must fail for another reason therefore test
        the permissions without changing anything.
        """
        target = self._target
        for name in names:
            with suppress(UnknownTopic):
                await remove_topic(target.cluster, name, CALL_TIMEOUT_S, NO_POINT, topic_id=_NO_TOPIC_ID)
            with suppress(TopicExists):
                row = target.topics[name]
                await target.admin.create_topic(name, len(row.partitions), config=row.config)

    async def _check_may_commit(self, groups: list[str]) -> None:
        """Raise PermissionDenied unless the user may move these groups, by committing the offsets that they
        already have. The first group to be moved needs no such check, because nothing has changed by then.
        """
        target = self._target
        topic_ids = {row.topic_id for row in target.topics.values()}
        for group in groups:
            rows = [row for row in (await target.offsets(group)).values() if row.topic_id in topic_ids]
            await target.admin._commit_rows(group, rows, CALL_TIMEOUT_S, NO_POINT)

    async def _commit_with_marker(
        self, new_offsets: dict[str, Offsets], to: ResetTo | Literal["current"], *, require_point: bool
    ) -> None:
        """Take a restore point, and commit each group's new offsets as those of an unfinished rewind."""
        admin = self._target.admin
        marker = rewind_marker(_format_destination(to))
        for number, (group, offsets) in enumerate(new_offsets.items()):
            marked: dict[PartitionName, Offset] = {
                place: (offset, marker) for place, offset in offsets.items()
            }
            commit = partial(admin._commit, group, marked, CALL_TIMEOUT_S)
            # A restore point covers the whole pipeline, so only the first change needs one.
            if number == 0:
                await admin._with_point(commit, CALL_TIMEOUT_S, is_required=require_point)
            else:
                await commit()

    async def _empty_all(self, emptied: list[str], positions: dict[str, Offsets], kept: list[str]) -> None:
        """Empty the internal topics, and then the state, which a repeated rewind needs to find readers."""
        sources = {
            group: sorted({place.topic for place in position}) for group, position in positions.items()
        }
        counts = {group: self._partitions_of(group, topics, kept) for group, topics in sources.items()}
        for topic in map(internal_topic_of, self._layout.stages):
            if topic in emptied:
                readers = [group for group, topics in sources.items() if topic in topics]
                await self._empty_topic(topic, counts[readers[0]] if readers else 0)
                for group in readers:
                    await self._target.admin._reset_stage(group, topic, "earliest")

        for group in self._layout.groups:
            if state_topic_of(group) in emptied:
                await self._empty_topic(state_topic_of(group), counts[group])

    def _warn_of_deleted_topics(self) -> None:
        """Warn of the topics that an interrupted rewind may have deleted without recreating them."""
        if self._unfinished_destination is None:
            return

        expected = [state_topic_of(self._group), *map(internal_topic_of, self._layout.stages)]
        for name in expected:
            if name not in self._target.topics:
                log.warning(
                    "topic %r does not exist. If the interrupted rewind has deleted it, the workers recreate "
                    "it with the default settings, so repeat any changes that you had made to them",
                    name,
                )

    async def _position_of(self, group: str) -> Offsets:
        """Return a group's committed offsets or, if they have expired, those that its state includes."""
        target = self._target
        names = {row.topic_id: name for name, row in target.topics.items()}
        committed = {
            TopicPartition(names[topic_id], index): offset
            for (topic_id, index), offset in (await target.recent_offsets(group)).items()
            if topic_id in names
        }
        if committed:
            return committed

        # If an input topic was deleted and recreated, its id has changed. Start at offset 0 in that case,
        # because the offset stored for the old topic would skip records of the new one.
        progress_by_partition = await progress_now(target, group, skips_invalid=True)
        return {
            TopicPartition(name, index): stored.offset if bytes.fromhex(stored.topic_id) in names else 0
            for index, progress in progress_by_partition.items()
            for name, stored in progress.inputs.items()
            if name in target.topics
        }

    async def _current_offsets(self, position: Offsets, topic: str) -> dict[PartitionName, int]:
        starts = await offsets_at(self._target.cluster, topic, OFFSET_EARLIEST)
        return {place: max(position.get(place, 0), start) for place, start in starts.items()}

    async def _topics_to_keep(self, positions: dict[str, Offsets]) -> list[str]:
        """Return the internal topics whose records the next stage has yet to process.

        A topic with only watermark records left is not kept (``has_records`` ignores them). Neither is one
        that feeds a join's table, because the table is read again from its original topic.
        """
        await self._check_has_current_position(positions)

        target = self._target
        kept = []
        read_offsets = {
            place: offset for position in positions.values() for place, offset in position.items()
        }
        for stage in self._layout.stages:
            topic = internal_topic_of(stage)
            if topic not in target.topics or not await has_records(target.cluster, topic, read_offsets):
                continue
            progress = (await progress_now(target, stage, skips_invalid=True)).values()
            if any(stored.feeds_table for stored in progress):
                continue
            # The stage has written the final watermark of until="drain", but the next stage has not read all
            # records before it. Keeping the topic would keep that watermark too, and close the next stage's
            # windows again.
            if any(stored.watermark == FOREVER for stored in progress):
                raise ConfigError(
                    f"the drain of group {self._group!r} is unfinished: {topic!r} still holds records",
                    hint="run the pipeline with until='drain' again, or rewind it to a time",
                )
            if header := await first_block(target.cluster, topic, read_offsets):
                raise ConfigError(
                    f"{topic!r} still holds records that were aggregated for {header.window}, which no other "
                    "window could use",
                    hint="run the version with that window once with until='end', or rewind it to a time",
                )
            kept.append(topic)
        return kept

    async def _check_has_current_position(self, groups: Iterable[str]) -> None:
        """Raise ConfigError if an unfinished rewind or move of state has left the pipeline without a
        position.
        """
        target = self._target
        if any(target.topics[name].is_restoring for name in self._layout.topics if name in target.topics):
            raise ConfigError(
                f"group {self._group!r} has no current position, because its rewind to a point is unfinished",
                hint="rewind it to any point, to a time, or to earliest",
            )
        # Of the rewinds that can be interrupted, only one to "current" leaves the offsets where they were.
        if self._unfinished_destination not in (None, "current"):
            raise ConfigError(
                f"group {self._group!r} has no current position, because its rewind to "
                f"{self._unfinished_destination} is unfinished",
                hint="rewind it to any point, to a time, or to earliest",
            )

        # Workers may have stopped in the middle of moving a stage's state to a new number of partitions.
        for group in groups:
            if (move := move_in(await describe(target.cluster, group))) is not None:
                raise ConfigError(
                    f"group {self._group!r} has no current position: its workers stopped while {move}",
                    hint="run the pipeline until the move is finished, or rewind it to a point, to a time, "
                    "or to earliest",
                )

    def _partitions_of(self, group: str, sources: list[str], kept: list[str]) -> int:
        """Return the number of partitions for a stage's own topics, or 0 if each keeps its size.

        The stage's plain sources decide. Without any, the largest of its own topics does, because an
        interrupted move may have grown only some of them. That is not possible if any topic is ``kept``.
        """
        topics = self._target.topics
        plain_sources = [name for name in sources if pipeline_of(name) != self._group]
        own_topics = [name for name in (*sources, state_topic_of(group)) if name in topics and not kept]
        return max((len(topics[name].partitions) for name in plain_sources or own_topics), default=0)

    async def _empty_topic(self, name: str, partitions: int, *, require_point: bool = False) -> None:
        """Empty a topic by deleting and recreating it.

        The pipeline's workers could recreate the topic instead, but it would lose its settings, and the
        workers may lack permission to create topics.
        """
        admin = self._target.admin
        row = self._target.topics[name]
        replicas = await replication_factor_like(self._target.cluster, [name])
        await admin.delete_topic(name, require_point=require_point)
        settings = (name, partitions or len(row.partitions), replicas, dict(row.config))
        try:
            await admin.create_topic(*settings)
        except BaseException:
            # This includes Ctrl-C. Only this process still knows the settings.
            log.warning(
                "the rewind has deleted topic %r; if it is missing, call log.create_topic%r, and repeat the "
                "rewind",
                name,
                settings,
            )
            raise


def _format_destination(to: ResetTo | Literal["current"]) -> str:
    """Return the value of ``--to`` that repeats a rewind."""
    if isinstance(to, int | datetime):
        return datetime.fromtimestamp(to_certain_ms(to) / 1000, UTC).isoformat()
    return str(to)
