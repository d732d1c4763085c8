"""Lets a pipeline continue where it was after a ``regroup`` has been added or removed, or rejects the change.

Every worker of every stage runs this migration before it joins its group, so no stage reads anything until
the whole pipeline is migrated. Each step can be repeated, because workers race each other and may be killed.
A change is rejected before its first step, so the previous program can still run.

The topic of a removed stage may still have unprocessed records. These never block the change, which may be
the rollback of a failed deploy. They are outputs of a function that the program no longer has, so no other
stage can process them. There are two cases:

- If no record has succeeded in the next stage, the removed stage is *taken back*: its sources are read again
  from the offsets at which it began (see ``stage_start``).
- Otherwise, there is no way to tell which source records the unprocessed records came from. The topic is then
  *kept* for a later program that has the stage again. Meanwhile, the pipeline's group stores the position in
  the topic, and ``health`` reports the topic. A topic is also kept if it has dead letters, which could be
  neither listed nor reported without it.
"""

import asyncio
import logging
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from raftlog.client.admin.dead_letter_counts import count_dead_letters
from raftlog.client.admin.groups import GroupAdmin
from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.admin.queues import QueueAdmin
from raftlog.client.admin.stages import describe_leftover_records
from raftlog.client.admin.topic_changes import remove_topic
from raftlog.client.admin.topics import Admin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.coordinators import GROUPS_TOPIC
from raftlog.client.work.dead_letters import dead_letter_topic_for
from raftlog.client.work.retries import is_listed, retry_topic_for
from raftlog.client.work.work import Stage, Work
from raftlog.errors import (
    ConfigError,
    GroupNotEmpty,
    StateMismatch,
    UnknownGroup,
    UnknownPartition,
    UnknownQueue,
    UnknownTopic,
)
from raftlog.model.pipeline_layout import (
    PipelineLayout,
    internal_topic_of,
    pipeline_of,
    stage_of,
    state_topic_of,
)
from raftlog.model.state_records import REPLAY_EFFECTS
from raftlog.net.rpc_groups import DeleteOffsetsRequest
from raftlog.net.rpc_metadata import TopicRow
from raftlog.net.rpc_records import OFFSET_EARLIEST, OFFSET_LATEST
from raftlog.processing.engine.function import operator_for
from raftlog.processing.growth.growing import Grower, needed_move
from raftlog.processing.growth.marker import describe, move_in
from raftlog.processing.planning.internal_topics import (
    Offsets,
    committed_in,
    create_internal_topics,
    dead_lettered,
    has_records,
    is_untouched,
    offsets_at,
    partitions_for,
)
from raftlog.processing.planning.stage_start import Start, read_start
from raftlog.processing.planning.stages import PlannedStage
from raftlog.processing.stateful_stage.progress_records import (
    sources_of_state,
    stored_partitioner,
    stored_progress,
)
from raftlog.processing.stateful_stage.topic import StateTopic
from raftlog.processing.stored_state.rewind_marker import check_rewind_finished
from raftlog.record.types import TopicPartition
from raftlog.util.commands import shell_command

log = logging.getLogger("raftlog.client")

_RETRY_S: Final = 0.5
_WARNING_S: Final = 60.0


@dataclass(slots=True)
class _Survey:
    """A snapshot of the pipeline's stages and topics, as they are stored in the cluster.

    Comparing two snapshots shows whether another worker has added or removed a stage in between.
    """

    topics: dict[str, TopicRow] = field(compare=False)
    removed_stages: list[str]
    """The stages that have an internal topic, but are not in the program."""
    read: dict[str, set[str]] = field(default_factory=dict)
    """For each current or removed stage, the topics in which its group has committed offsets."""
    running_stages: set[str] = field(default_factory=set, compare=False)
    """The stages whose consumer groups have running workers."""
    growing_stages: set[str] = field(default_factory=set)
    """The stages that have begun to grow, and have not finished."""
    sizes: list[int] = field(default_factory=list)
    """The number of partitions of each internal topic and state topic."""


@dataclass(slots=True)
class _Plan:
    """The changes that adapt the pipeline's stored offsets and topics to the program's current stages."""

    moved_topics: list[tuple[str, str]]
    """The topics that have moved from one remaining stage to another, as (former reader's group, topic)
    pairs.
    """
    topics_losing_note: set[str] = field(default_factory=set)
    """The kept topics whose start note is deleted, so that their reader's offset must pass it."""
    positions: dict[str, Offsets] = field(default_factory=dict)
    """The offsets at which to continue in each topic that is now read by a different stage, or by no stage.
    """
    obsolete_dead_letter_topics: list[str] = field(default_factory=list)
    """The dead-letter topics to delete, because their records are all resolved or will be read again from
    their source.
    """
    warnings: list[str] = field(default_factory=list)
    stages_with_kept_topic: set[str] = field(default_factory=set)
    removed_stages: list[str] = field(default_factory=list)
    """The stages to remove, ordered from the end of the pipeline towards its sources."""

    def hand_over(self, topic: str, offsets: Offsets) -> None:
        """Record the offsets at which a topic's former reader stopped. If there were several readers, keep
        the lowest offset of each partition.
        """
        known = self.positions.get(topic, offsets)
        self.positions[topic] = {
            place: min(at, known[place]) for place, at in offsets.items() if place in known
        }


async def prepare_pipeline(
    cluster: ClusterClient, work: Work, grower: Grower, is_stopped: Callable[[], bool]
) -> bool:
    """Adapt the pipeline's groups and internal topics to the stages and the partitions that the program has
    now. Return False if the worker is stopped before that is done.

    Raises:
        StateMismatch: the change would lose a stage's state, or would apply that state to a different input.
        UnknownTopic: a source does not exist.
    """
    reshaper = _Reshaper(cluster, work)
    clock = asyncio.get_running_loop().time
    # A program without ``regroup`` has nothing to adapt, unless its offsets show that an earlier version had
    # stages.
    if not work.stages and not await reshaper.has_other_offsets():
        return True

    warn_at: float | None = clock() + _WARNING_S
    while not is_stopped():
        survey = await reshaper.survey()
        try:
            await reshaper.check_partitioner()
            if survey.growing_stages:
                # A stage's state is being moved to more partitions. Finish that first, even if this program
                # lacks the stage, because half-moved state is of no use.
                await grower.finish(min(survey.growing_stages))
                continue

            if await reshaper.reshape_unless_changed(survey):
                await grower.grow()
                return not is_stopped()
        except GroupNotEmpty as error:
            if warn_at is not None and clock() >= warn_at:
                warn_at = None
                log.warning("group %s: waiting to add or remove a stage: %s", work.pipeline, error)
            await asyncio.sleep(_RETRY_S)
        except ConfigError, StateMismatch, UnknownGroup, UnknownPartition, UnknownTopic:
            # The error may only mean that another worker has changed the pipeline in the meantime. Raise it
            # if the pipeline is unchanged, and otherwise plan again.
            if await reshaper.survey() == survey:
                raise
    return False


async def preview_pipeline(cluster: ClusterClient, stages: Sequence[PlannedStage]) -> list[str]:
    """Check that a new version of a pipeline can continue from its stored offsets and state, without changing
    anything.

    Return the warnings to show to the user who is deploying it.

    Raises:
        ConfigError, StateMismatch, UnknownTopic: a worker would stop with this error.
    """
    reshaper = _Reshaper(cluster, stages[-1].work)
    # The stored stages need a check only if this version has a ``regroup``, or an earlier one may have had
    # one.
    has_stages = len(stages) > 1 or await reshaper.has_other_offsets()

    while True:
        survey = await reshaper.survey() if has_stages else None
        warnings: list[str] = []
        try:
            if survey is not None:
                # This is only a preview, so ignore the old version's workers. They will have stopped before
                # the plan is applied.
                survey.running_stages.clear()
                await reshaper.check_partitioner()
                await reshaper.plan(survey)
                warnings = await reshaper.preview_growth(survey)

            warnings += await _preview_state(
                cluster, stages, moving=() if survey is None else survey.growing_stages
            )
        except ConfigError, StateMismatch, UnknownGroup, UnknownPartition, UnknownTopic:
            # Other workers of the new version may already be adding or removing stages, which can cause this
            # error. Raise it only if the pipeline is unchanged, and otherwise check again.
            if survey is None or await reshaper.survey() == survey:
                raise
        else:
            return warnings


async def _preview_state(
    cluster: ClusterClient, stages: Sequence[PlannedStage], *, moving: Container[str]
) -> list[str]:
    """Check the stored state of each stage, and return the warnings. ``moving`` has the growing stages."""
    warnings: list[str] = []
    for work, function in stages:
        if work.config.is_stateful:
            topic = StateTopic(cluster, work, operator_for(work, function))
            warnings += await topic.preview(is_moving=work.group in moving)
    return warnings


class _Reshaper:
    def __init__(self, cluster: ClusterClient, work: Work) -> None:
        self._cluster = cluster
        self._work = work
        self._groups = GroupAdmin(cluster)
        self._stages = work.stages or (Stage(work.group, work.source, work.sink),)
        self._sources_by_group = {stage.group: stage.source for stage in self._stages}
        self._topics_read_by_program = {name for stage in self._stages for name in stage.source}

    def _is_internal(self, topic: str) -> bool:
        return pipeline_of(topic) == self._work.pipeline

    # -- the stored pipeline ---------------------------------------------------------------------------------

    async def has_other_offsets(self) -> bool:
        """Return whether the group has offsets in a topic that it no longer reads. If it has none, the
        pipeline cannot have had ``regroup`` stages before.
        """
        # A worker that reads through a task queue needs no group coordinator. If the internal topic for
        # groups does not exist yet, skip the lookup, which would create that topic.
        if self._work.config.order != "partition" and not await is_listed(self._cluster, GROUPS_TOPIC):
            return False
        row = await describe(self._cluster, self._work.group)
        if row is None or not row.offsets:
            return False
        check_rewind_finished(row.offsets, self._work.pipeline, self._cluster.name)
        views = [await self._cluster.topic(name, timeout=CALL_TIMEOUT_S) for name in self._work.source]
        committed_ids = {offset.topic_id for offset in row.offsets}
        source_ids = {view.topic_id for view in views}
        return not committed_ids <= source_ids

    async def survey(self) -> _Survey:
        """Look up the pipeline's stages in the cluster, and the topics in which each stage has offsets."""
        # Looking up the user's own sources raises UnknownTopic if one is missing.
        for name in sorted(self._topics_read_by_program - {*self._work.internal_topics}):
            await self._cluster.topic(name, timeout=CALL_TIMEOUT_S)

        rows = await self._cluster.list_topics(timeout=CALL_TIMEOUT_S)
        names = {row.topic_id: row.name for row in rows}
        stored = PipelineLayout.find(self._work.pipeline, set(names.values())).stages
        # ``_topics_read_by_program`` holds the topics that the program reads. A stored stage whose output is
        # not among them was removed.
        removed = [stage for stage in stored if internal_topic_of(stage) not in self._topics_read_by_program]
        survey = _Survey({row.name: row for row in rows}, removed)

        for group in (*self._sources_by_group, *removed):
            await self._survey_group(survey, group, names)

        # The sizes are recorded so that comparing two surveys also reveals added partitions.
        own_topics = (*map(internal_topic_of, stored), *map(state_topic_of, self._sources_by_group))
        survey.sizes = [len(survey.topics[name].partitions) for name in own_topics if name in survey.topics]
        return survey

    async def _survey_group(self, survey: _Survey, group: str, topic_names: Mapping[bytes, str]) -> None:
        """Add to the survey which topics a stage's group has read, and whether it is running or growing."""
        row = await describe(self._cluster, group)
        offsets = [] if row is None else row.offsets
        check_rewind_finished(offsets, self._work.pipeline, self._cluster.name)
        survey.read[group] = {
            topic_names[offset.topic_id] for offset in offsets if offset.topic_id in topic_names
        }
        if row is not None and row.members:
            survey.running_stages.add(group)
        if move_in(row) is not None:
            survey.growing_stages.add(group)

    # -- the plan --------------------------------------------------------------------------------------------

    async def plan(self, survey: _Survey) -> _Plan:
        """Decide which offsets to move and which stages to remove, without changing anything yet.

        Raises:
            GroupNotEmpty: workers of the former program are still running.
            ConfigError, StateMismatch: the change is rejected.
        """
        # Each stage reads with a consumer group of its own, so ``group`` identifies a stage. ``dropped`` has
        # the topics that a stage used to read and no longer does, although the stage is still in the program.
        # Such a topic has either moved to another stage, or is an internal topic that no stage reads now. The
        # plan lists the moved ones, in order to delete their former reader's offsets.
        dropped = self._dropped_topics(survey)
        plan = _Plan([(group, topic) for group, topic in dropped if topic in self._topics_read_by_program])

        self._check_former_workers_stopped(survey, dropped)
        await self._check_order(survey)

        # Save the position in both kinds of topic: for the stage that takes the topic over, or for removing
        # the stage that wrote it. Reject the change if the former reader has built state from the topic,
        # because that state would be lost.
        for group, topic in dropped:
            if topic in await sources_of_state(self._cluster, group):
                raise self._lost_state_error(group, topic)
            plan.hand_over(topic, await committed_in(self._cluster, group, topic))

        await self._plan_removals(survey, plan)

        # Every stage but the last is a ``regroup``. It is new if its output topic does not exist yet.
        for stage in self._stages[:-1]:
            if stage.sink in survey.topics:
                await self._check_origins(survey, stage)
            else:
                await self._plan_addition(survey, plan, stage)

        # Call this only for its errors, so that a stage that cannot grow is rejected before any change.
        await self.preview_growth(survey)
        return plan

    def _dropped_topics(self, survey: _Survey) -> list[tuple[str, str]]:
        """Return the (group, topic) pairs in which a remaining stage has offsets, but no longer reads the
        topic.
        """
        return [
            (group, topic)
            for group, sources in self._sources_by_group.items()
            for topic in sorted(survey.read[group].difference(sources))
            if topic in self._topics_read_by_program or self._is_internal(topic)
        ]

    async def reshape_unless_changed(self, survey: _Survey) -> bool:
        """Plan and apply the changes. Return False instead if the pipeline no longer matches ``survey``."""
        plan = await self.plan(survey)
        # Another worker may have deleted offsets or topics while the plan was being made. Apply changes
        # only if a second look at the cluster shows the same pipeline.
        changes_stages = plan.positions or plan.removed_stages
        if changes_stages and await self.survey() != survey:
            return False

        await self.apply(survey, plan)
        return True

    def _check_former_workers_stopped(self, survey: _Survey, dropped: Sequence[tuple[str, str]]) -> None:
        """Raise GroupNotEmpty if a stage that is removed, or that loses a source, still has workers."""
        # Ignore a source that is only left over from a stage that an earlier deploy removed. The stage that
        # wrote such a topic has no committed offsets any more, so ``survey.read`` is empty for it.
        changed = {
            group
            for group, topic in dropped
            if topic in self._topics_read_by_program or survey.read[stage_of(topic)]
        }
        busy = sorted({*changed, *survey.removed_stages} & survey.running_stages)
        if busy:
            raise GroupNotEmpty(f"group {busy[0]!r} still has workers of the former program", members=[])

    async def preview_growth(self, survey: _Survey) -> list[str]:
        """Return a notice for each stage that will grow. Raise ConfigError if one cannot."""
        stages = [stage for stage in self._stages if stage.group not in survey.growing_stages]
        moves = [await needed_move(self._cluster, stage, survey.topics) for stage in stages]
        return [
            f"group {move.group} grows from {move.former} to {move.target} partitions, and keeps them after "
            "a rollback"
            for move in moves
            if move is not None
        ]

    async def check_partitioner(self) -> None:
        """Raise StateMismatch if a ``regroup`` would send keys to other partitions than hold their state."""
        configured = self._work.producer_config().partitioner
        for group in self._work.groups_with_state:
            if not any(map(self._is_internal, self._sources_by_group[group])):
                continue
            stored = await stored_partitioner(self._cluster, group)
            if stored not in (None, configured):
                raise self._mismatch_error(
                    f"the keys in the state of group {group} were placed by the partitioner {stored!r}, but "
                    f"this pipeline has {configured!r}, which would send them to other partitions",
                    f"to keep the state, pass producer={{'partitioner': {stored!r}}}, and let a second "
                    "log.process copy the results to a topic that needs another partitioner; otherwise ",
                )

    async def _check_order(self, survey: _Survey) -> None:
        """Reject a program that changes ``order`` and adds or removes a ``regroup`` at the same time. A task
        queue and a stage cannot take over each other's positions.
        """
        pipeline = self._work.pipeline
        problem = f"group {pipeline} cannot change its order and its stages in one step"
        advice = "first run it once with order='partition' and without regroup"
        # The first case is a change to a task queue (any order but "partition") that also removes a stage
        # with offsets.
        if self._work.config.order != "partition" and any(
            survey.read[stage] for stage in survey.removed_stages
        ):
            raise ConfigError(problem, hint=advice)

        # The second case is the reverse: a stage is added on a topic that was read as a task queue.
        added = [stage for stage in self._stages[:-1] if stage.sink not in survey.topics]
        new_sources = [name for stage in added for name in stage.source if not self._is_internal(name)]
        for topic in new_sources:
            # If this lookup succeeds, the pipeline has read the topic as a queue.
            with suppress(UnknownQueue):
                await QueueAdmin(self._cluster).describe_queue(topic, pipeline)
                delete = shell_command(
                    "raftlog queues delete", topic, group=pipeline, cluster=self._cluster.name
                )
                raise ConfigError(problem, hint=f"{advice}, and then run {delete}")

    async def _plan_removals(self, survey: _Survey, plan: _Plan) -> None:
        """Plan the removal of each stage that the program no longer has, beginning downstream."""
        waiting = list(survey.removed_stages)
        while waiting:
            # Choose a stage whose output no other waiting stage reads. False sorts before True.
            still_read = {topic for other in waiting for topic in survey.read[other]}
            stage = min(waiting, key=partial(_writes_one_of, still_read))
            waiting.remove(stage)
            await self._plan_removal(survey, plan, stage)

    async def _plan_removal(self, survey: _Survey, plan: _Plan, stage: str) -> None:
        """Add the removal of a stage to the plan.

        Decide whether the stage's output topic is deleted or kept, and at which offsets reading continues in
        its sources. ``plan`` must already contain the offsets of the downstream stage that read the output
        topic.
        """
        cluster = self._cluster
        topic = internal_topic_of(stage)
        # ``position`` is how far the downstream stage has read the removed stage's output.
        position = await offsets_at(cluster, topic, OFFSET_EARLIEST) | plan.positions.pop(topic, {})
        state_sources = await sources_of_state(cluster, stage)
        is_unfinished = await has_records(cluster, topic, position)

        plan.removed_stages.append(stage)
        has_dead_letters = await self._has_dead_letters(survey, topic)
        # If anything of the stage would be lost, try to read its input again from where it began.
        has_work = bool(state_sources) or is_unfinished or has_dead_letters
        start = await self._start_to_reread(survey, topic, position) if has_work else None
        # The dead letters of the output topic are obsolete if there are none, or if reading the input again
        # will process their records.
        if not has_work or (start is not None and not start.has_older_dead_letters):
            plan.obsolete_dead_letter_topics.append(dead_letter_topic_for(topic))

        if start is not None:
            self._plan_rereading(survey, plan, stage, start)
            return

        # The input cannot be read again. Keep the topic if it still has records or dead letters.
        if state_sources:
            raise self._lost_state_error(stage, min(state_sources))
        if is_unfinished:
            await self._plan_keeping_unfinished(plan, stage, position)
        elif has_dead_letters:
            await self._plan_keeping_dead_letters(plan, stage)

        # The next reader of each source continues where the removed stage has stopped.
        for name in sorted(survey.read[stage]):
            plan.hand_over(name, await committed_in(cluster, stage, name))

    async def _plan_keeping_dead_letters(self, plan: _Plan, stage: str) -> None:
        """Keep the output topic of a removed stage, whose records are all processed, for its dead letters."""
        topic = internal_topic_of(stage)
        plan.stages_with_kept_topic.add(stage)
        plan.positions[topic] = await offsets_at(self._cluster, topic, OFFSET_LATEST)
        plan.warnings.append(
            f"group {self._work.pipeline}: {topic} has dead letters, whose retries are processed only by "
            "a version that has its stage"
        )

    def _plan_rereading(self, survey: _Survey, plan: _Plan, stage: str, start: Start) -> None:
        """Plan to read a removed stage's input again, from the offsets at which that stage began."""
        plan.warnings.append(
            f"group {self._work.pipeline}: the input of the removed stage {stage} is read again. If that "
            "stage has written dead letters, remove them, because retrying them would repeat results"
        )
        # Reading starts again in the sources that the program still reads, or that the pipeline read
        # before the stage was added.
        reread_sources = (
            start.offsets.keys() & survey.topics.keys() & {*self._topics_read_by_program, *start.inherited}
        )
        for name in reread_sources:
            plan.hand_over(name, start.offsets_in(name))

    async def _plan_keeping_unfinished(self, plan: _Plan, stage: str, position: Offsets) -> None:
        """Plan to keep a removed stage's output topic, which has unprocessed records from ``position`` on."""
        topic = internal_topic_of(stage)
        if not any(position.values()) and await read_start(self._cluster, topic):
            # Offset 0 holds no data, but a note of where the removed stage began to read its input. Move
            # the position past the note, so that it is deleted. The input must not be read again, and a
            # later attempt to remove the stage might do that if it found the note.
            position[TopicPartition(topic, 0)] = 1
            plan.topics_losing_note.add(topic)
        plan.stages_with_kept_topic.add(stage)
        plan.positions[topic] = position
        plan.warnings.append(": ".join(describe_leftover_records(topic, self._cluster.name)))

    async def _has_dead_letters(self, survey: _Survey, topic: str) -> bool:
        """Return whether an internal topic may have dead letters, including any that are being retried."""
        counted = await count_dead_letters(self._cluster)
        dead_letter_topic = survey.topics.get(dead_letter_topic_for(topic))
        is_unknown = dead_letter_topic is not None and not counted.covers([dead_letter_topic.topic_id])
        if is_unknown or any(count.topic == topic for count in counted.counts):
            return True
        for group in survey.read:
            if (name := retry_topic_for(group, topic)) in survey.topics:
                with suppress(UnknownQueue):
                    if (await QueueAdmin(self._cluster).describe_queue(name, group)).size:
                        return True
        return False

    async def _start_to_reread(self, survey: _Survey, topic: str, position: Offsets) -> Start | None:
        """Return the source offsets at which a removed stage began, if the pipeline can read from there again
        without repeating or losing a record. Otherwise return None.
        """
        # ``topic`` is the stage's output topic, whose first record says where the stage began. ``position``
        # is how far that topic has been read downstream.
        if (start := await read_start(self._cluster, topic)) is None:
            return None

        # The stage's input may be read again only if none of the stage's outputs has been processed
        # downstream, or results would be duplicated. Outputs that were dead-lettered downstream gave no
        # result, so ``failed`` exempts them, unless the user has retried dead letters.
        is_retried = any(retry_topic_for(group, topic) in survey.topics for group in survey.read)
        failed: Container[tuple[int, int]]
        if is_retried or start.has_older_dead_letters:
            failed = ()
        else:
            failed = await dead_lettered(self._cluster, topic)
        if not await is_untouched(self._cluster, topic, position, failed):
            return None

        return start if await self._are_sources_intact(survey, start) else None

    async def _are_sources_intact(self, survey: _Survey, start: Start) -> bool:
        """Return whether each source is still the same topic, and has its records from ``start`` on."""
        for name in start.offsets:
            if name not in survey.topics:
                # An internal topic is missing only if an earlier, interrupted attempt at this change has
                # deleted it. Any other topic was deleted by the user, so its records cannot be read again.
                if self._is_internal(name):
                    continue
                return False

            if survey.topics[name].topic_id.hex() != start.topic_ids[name]:
                return False
            log_starts = await offsets_at(self._cluster, name, OFFSET_EARLIEST)
            if any(log_starts.get(place, 0) > at for place, at in start.offsets_in(name).items()):
                return False
        return True

    async def _plan_addition(self, survey: _Survey, plan: _Plan, stage: Stage) -> None:
        """Plan where a new stage starts to read.

        If an existing stage has offsets in one of the new stage's sources, the new stage starts at those
        offsets.
        """
        for topic in [name for name in stage.source if name not in plan.positions]:
            for group in [reader for reader in self._sources_by_group if topic in survey.read[reader]]:
                plan.hand_over(topic, await committed_in(self._cluster, group, topic))

    async def _check_origins(self, survey: _Survey, stage: Stage) -> None:
        """Raise StateMismatch if a stage has no offsets in its sources, but a later stage has state that was
        built from this stage's earlier output.

        If the stage started anyway, that state would mix records of different topics, or count records twice.
        """
        cluster = self._cluster
        # A stage's *origins* are the user's topics whose records reach it. All is well if the stored offsets
        # show that it has read from one of them.
        origins = self._origins(stage.group, self._sources_by_group)
        if origins & self._origins(stage.group, survey.read):
            return
        origins_in_state = {
            name for progress in await stored_progress(cluster, stage.group) for name in progress.inputs
        }
        if origins & origins_in_state:
            # The group's offsets have expired, but the stage's state also stores its position, so the stage
            # can continue from there.
            return

        # Follow the stage's output downstream, and look for a stage that has built state from it.
        topic = str(stage.sink)
        for later in self._stages:
            if topic in later.source:
                has_state = topic in await sources_of_state(cluster, later.group)
                if has_state and not await is_untouched(cluster, str(stage.sink)):
                    raise self._mismatch_error(
                        f"the state of {later.group} was not built from {sorted(origins)}, which "
                        f"{stage.group} has never read: the pipeline's source has changed, or that topic "
                        "was recreated"
                    )
                topic = str(later.sink)

    def _origins(self, group: str, sources: Mapping[str, Iterable[str]]) -> set[str]:
        """Return the user's topics whose records reach the stage ``group``, directly or through earlier
        stages.

        ``sources`` maps each stage to the topics that it reads.
        """
        others = {other: names for other, names in sources.items() if other != group}
        origins = set()
        for name in sources.get(group, ()):
            if self._is_internal(name):
                origins |= self._origins(stage_of(name), others)
            else:
                origins.add(name)
        return origins

    def _lost_state_error(self, group: str, topic: str) -> StateMismatch:
        return self._mismatch_error(
            f"the stages of group {self._work.pipeline} have changed, so the state that {group} has built "
            f"from {topic!r} cannot carry over",
            "to keep the state, undo the change; if a function has only got another stage name, pass its "
            "former name= to regroup, without the key's fields that follow '-by-'; before you remove a "
            "regroup, let the former version catch up, or the records that wait behind that regroup stay "
            "unprocessed; to give up the state, ",
        )

    def _mismatch_error(self, problem: str, first_advice: str = "") -> StateMismatch:
        current, earliest = (
            shell_command("raftlog groups rewind", self._work.pipeline, to=to, cluster=self._cluster.name)
            for to in ("current", "earliest")
        )
        return StateMismatch(
            problem,
            hint=f"{first_advice}stop all workers; then, to continue with empty state, which leaves the open "
            f"windows incomplete, run {current}; or, to process the sources again, run {earliest}; "
            + REPLAY_EFFECTS,
        )

    # -- the change ------------------------------------------------------------------------------------------

    async def apply(self, survey: _Survey, plan: _Plan) -> None:
        """Carry out the plan. New offsets are committed before old offsets and topics are deleted, so that an
        interrupted attempt can be repeated.
        """
        await self._delete_unfit_state(survey, plan)
        await self._commit_positions(survey, plan)
        # Create the topics only after committing the offsets, because other workers start a new stage as soon
        # as its topic exists.
        await self._create_topics(survey)

        # A removed stage's output topic is kept if it has unprocessed records or dead letters. Only its
        # records below the planned position, which are finished, are deleted.
        kept = sorted(internal_topic_of(stage) for stage in plan.stages_with_kept_topic)
        await self._delete_former_offsets(survey, plan, kept)
        for topic in kept:
            await Admin(self._cluster).delete_records(topic, dict(plan.positions[topic].items()))

        # Delete upstream stages first, so that the change can be resumed after a crash. For stages A -> B,
        # the group of B records how much of A's output has been read. If B were deleted first, the next
        # attempt could not tell whether A's output has been fully processed.
        for stage in reversed(plan.removed_stages):
            await self._groups._delete_stage(
                stage, CALL_TIMEOUT_S, keeps_records=stage in plan.stages_with_kept_topic
            )
        for topic in filter(survey.topics.__contains__, plan.obsolete_dead_letter_topics):
            await self._delete_surveyed(survey.topics[topic])

        for warning in plan.warnings:
            log.warning("%s", warning)

    async def _commit_positions(self, survey: _Survey, plan: _Plan) -> None:
        """Commit the plan's positions for the groups that take their topics over."""
        new_stages = {stage.group for stage in self._stages[:-1] if stage.sink not in survey.topics}
        newly_kept = {internal_topic_of(stage) for stage in plan.stages_with_kept_topic if survey.read[stage]}
        newly_kept |= plan.topics_losing_note

        for topic, offsets in sorted(plan.positions.items()):
            # If no stage reads the topic any more, store its position in the pipeline's main group, so that a
            # later version of the program can continue there.
            readers = [group for group, sources in self._sources_by_group.items() if topic in sources]
            for group in readers or [self._work.pipeline]:
                takes_over = topic not in survey.read[group] or group in new_stages or topic in newly_kept
                if offsets and takes_over:
                    await self._groups._commit(group, dict(offsets.items()), CALL_TIMEOUT_S)

    async def _delete_former_offsets(self, survey: _Survey, plan: _Plan, kept: list[str]) -> None:
        """Delete the stages' offsets in the topics that have moved to another stage, or are only kept."""
        former = [(stage.group, topic) for stage in self._stages[:-1] for topic in kept]
        for group, topic in (*plan.moved_topics, *former):
            if topic in survey.read[group]:
                row = survey.topics[topic]
                places = [(row.topic_id, index) for index in range(len(row.partitions))]
                await self._groups._call_coordinator(
                    group, partial(DeleteOffsetsRequest, group_id=group, partitions=places)
                )

    async def _create_topics(self, survey: _Survey) -> None:
        """Create the internal topics, and commit initial offsets in them for the stages that read them.

        If a later version of the program has no ``regroup``, these offsets show it that the group has had
        stages.
        """
        await create_internal_topics(self._cluster, self._work, survey.topics)
        already_read = {topic for topics in survey.read.values() for topic in topics}
        for stage in reversed(self._stages):
            for topic in filter(self._is_internal, stage.source):
                if topic not in already_read:
                    # GroupNotEmpty means that another worker has already joined the group. That is fine,
                    # because that worker set the same offsets before it joined.
                    with suppress(GroupNotEmpty):
                        await self._groups._reset_stage(stage.group, topic, "earliest")

    async def _delete_unfit_state(self, survey: _Survey, plan: _Plan) -> None:
        """Delete a stage's state topic if it holds no state, and its partition count differs from that of the
        stage's new sources.
        """
        if not (plan.moved_topics or plan.removed_stages):
            return

        for stage in self._stages:
            name = state_topic_of(stage.group)
            if name in survey.topics and not survey.read[stage.group].issuperset(stage.source):
                count = partitions_for(self._work, stage, survey.topics)
                is_unfit = len(survey.topics[name].partitions) != count
                if is_unfit and not await sources_of_state(self._cluster, stage.group):
                    await self._delete_surveyed(survey.topics[name])

    async def _delete_surveyed(self, topic: TopicRow) -> None:
        """Delete a topic by its id, because a faster worker may already use a new topic of the same name."""
        remove = partial(remove_topic, self._cluster, topic.name, CALL_TIMEOUT_S, topic_id=topic.topic_id)
        with suppress(UnknownTopic):
            await Admin(self._cluster)._with_point(remove, CALL_TIMEOUT_S, is_required=False)


def _writes_one_of(topics: set[str], stage: str) -> bool:
    return internal_topic_of(stage) in topics
