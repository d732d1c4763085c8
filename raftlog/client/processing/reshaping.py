"""Lets a pipeline continue where it was after a ``regroup`` has been added or removed, or rejects the change.

Every worker of every stage does this before it joins its group, so no stage reads anything until the whole
pipeline has its new shape. Each step can be repeated, because workers race each other and may be killed. A
change is rejected before its first step, so the former program can still run.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import aclosing, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from raftlog.client.admin.groups import GroupAdmin
from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.admin.partition_hazards import holds_state_of
from raftlog.client.admin.stages import stages_in
from raftlog.client.admin.topics import Admin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.consumer.offsets import OffsetFinder
from raftlog.client.processing.internal_topics import create_internal_topics, partitions_for
from raftlog.client.processing.state.layout import is_watermark
from raftlog.client.processing.state.topic import read_batches
from raftlog.client.processing.work import Stage, Work
from raftlog.errors import GroupNotEmpty, StateMismatch, UnknownGroup, UnknownTopic
from raftlog.net.rpc import (
    OFFSET_EARLIEST,
    OFFSET_LATEST,
    READ_UNCOMMITTED,
    DeleteOffsetsRequest,
    DescribeGroupsRequest,
    GroupRow,
    TopicRow,
)
from raftlog.record.state_records import REGROUPED_SUFFIX, STATE_SUFFIX, pipeline_of
from raftlog.record.types import TopicPartition
from raftlog.telemetry.visible import shell_command
from raftlog.util.names import name_with_suffix

log = logging.getLogger("raftlog.client")

_RETRY_S: Final = 0.5
_WARNING_S: Final = 60.0


@dataclass(slots=True)
class _Survey:
    """How the stored pipeline differs from the one that is starting."""

    topics: dict[str, TopicRow]
    read: dict[str, set[str]]
    """The topics in which each present or former stage has offsets."""
    running: set[str]
    """The stages that have members."""
    moved: list[tuple[str, str]]
    """The (group, topic) pairs in which the topic is now read by another stage, or is an internal one that
    is not read any more.
    """
    removed: list[str]


async def prepare_pipeline(cluster: ClusterClient, work: Work, is_stopped: Callable[[], bool]) -> bool:
    """Bring the pipeline's groups and internal topics into shape. Return False if the worker stops first.

    Raises:
        StateMismatch: state or regrouped records would be lost.
        UnknownTopic: a source does not exist.
    """
    reshaper, clock = _Reshaper(cluster, work), asyncio.get_running_loop().time
    if not work.stages and (work.config.order != "partition" or not await reshaper.has_other_offsets()):
        return True
    warn_at: float | None = clock() + _WARNING_S
    while not is_stopped():
        survey = await reshaper.survey()
        if not (survey.moved or survey.removed):
            await reshaper.create_topics(survey)
            return True
        try:
            await reshaper.apply(survey)
        except GroupNotEmpty as error:
            if warn_at is not None and clock() >= warn_at:
                warn_at = None
                log.warning("group %s: waiting to add or remove a stage: %s", work.pipeline, error)
            await asyncio.sleep(_RETRY_S)
        except (StateMismatch, UnknownGroup, UnknownTopic):
            # Another worker may have made the change in the meantime, and begun to work.
            again = await reshaper.survey()
            if (again.moved, again.removed) == (survey.moved, survey.removed):
                raise
    return False


class _Reshaper:
    def __init__(self, cluster: ClusterClient, work: Work) -> None:
        self._cluster = cluster
        self._work = work
        self._groups = GroupAdmin(cluster)
        self._stages = work.stages or (Stage(work.group, work.source, work.sink),)

    async def _describe(self, group: str) -> GroupRow | None:
        response = await self._groups._call(group, partial(DescribeGroupsRequest, groups=[group]))
        return next(iter(response.groups), None)

    async def has_other_offsets(self) -> bool:
        """Return whether the group has read a topic that is not a source now. Only then has it had stages."""
        row = await self._describe(self._work.group)
        if row is None or not row.offsets:
            return False
        views = [await self._cluster.topic(name, timeout=CALL_TIMEOUT_S) for name in self._work.source]
        return not {each.topic_id for each in row.offsets} <= {view.topic_id for view in views}

    async def survey(self) -> _Survey:
        """Compare the stored pipeline with the one that is starting."""
        work, sources = self._work, {each.group: each.source for each in self._stages}
        wanted = {name for names in sources.values() for name in names}
        for name in sorted(wanted - {*work.internal_topics}):
            await self._cluster.topic(name, timeout=CALL_TIMEOUT_S)
        rows = (await self._cluster.metadata(None, timeout=CALL_TIMEOUT_S)).topics
        names = {row.topic_id: row.name for row in rows}
        stored = stages_in(names.values(), work.pipeline)
        removed = [each for each in stored if each not in sources and each + REGROUPED_SUFFIX not in wanted]
        survey = _Survey({row.name: row for row in rows}, {}, set(), [], removed)
        for group in (*sources, *removed):
            row = await self._describe(group)
            offsets = [] if row is None else row.offsets
            survey.read[group] = {names[each.topic_id] for each in offsets if each.topic_id in names}
            if row is not None and row.members:
                survey.running.add(group)
            left = sorted(survey.read[group].difference(sources.get(group, ())))
            survey.moved += [(group, each) for each in left if each in wanted or self._is_internal(each)]
        return survey

    def _is_internal(self, topic: str) -> bool:
        return pipeline_of(topic) == self._work.pipeline

    async def create_topics(self, survey: _Survey) -> None:
        """Create the internal topics, and give their readers offsets in them.

        These offsets are how a later program without ``regroup`` notices that the group has had stages.
        """
        await create_internal_topics(self._cluster, self._work, survey.topics)
        already_read = {topic for topics in survey.read.values() for topic in topics}
        for stage in self._stages:
            for topic in filter(self._is_internal, stage.source):
                if topic not in already_read:
                    with suppress(GroupNotEmpty):  # a member has done this before it joined
                        await self._groups.reset_offsets(stage.group, topic, "earliest", create=True)

    async def apply(self, survey: _Survey) -> None:
        """Hand over the offsets of the topics that have moved, and delete the stages that were removed."""
        changed = {*survey.removed, *(group for group, _ in survey.moved)}
        if busy := sorted(changed & survey.running):
            raise GroupNotEmpty(f"group {busy[0]!r} still has workers of the former program", members=[])
        await self._check_nothing_is_lost(survey)
        await self._delete_unfit_state(survey, changed)
        await self.create_topics(survey)
        for stage in reversed(self._stages):
            for topic in [each for each in stage.source if each not in survey.read[stage.group]]:
                former = next((group for group, each in survey.moved if each == topic), None)
                if former is not None:
                    await self._groups._commit(
                        stage.group, await self._offsets(former, topic), CALL_TIMEOUT_S
                    )
        # The last stage keeps its offsets in internal topics until those are gone. See create_topics.
        for group, topic in survey.moved:
            if group not in survey.removed and topic.removesuffix(REGROUPED_SUFFIX) not in survey.removed:
                row = survey.topics[topic]
                places = [(row.topic_id, index) for index in range(len(row.partitions))]
                await self._groups._call(
                    group, partial(DeleteOffsetsRequest, group_id=group, partitions=places)
                )
        for group in survey.removed:
            await self._groups._delete_stage(group, CALL_TIMEOUT_S)
        log.info("group %s: the pipeline continues with other stages", self._work.pipeline)

    async def _offsets(self, group: str, topic: str) -> dict[Any, int]:
        """Return a group's offsets in a topic, once no open transaction can change them."""
        views = (await self._cluster.topic(topic, timeout=CALL_TIMEOUT_S)).partitions
        places = [TopicPartition(topic, view.index) for view in views]
        return await self._groups.committed(group, places, CALL_TIMEOUT_S)

    async def _check_nothing_is_lost(self, survey: _Survey) -> None:
        pipeline = self._work.pipeline
        current, earliest = (
            shell_command("raftlog groups rewind", pipeline, to=to) for to in ("current", "earliest")
        )
        for topic in filter(self._is_internal, survey.topics):
            reader = next((group for group, read in survey.read.items() if topic in read), None)
            if await self._has_records(topic, {} if reader is None else await self._offsets(reader, topic)):
                raise StateMismatch(
                    f"the stages of group {pipeline} have changed, but {topic!r} still holds records that "
                    "the former stages have not finished",
                    hint="run the former program once with until='end'; or, to process the sources again "
                    f"with empty state, run {earliest}",
                )
        for group, topic in survey.moved:
            state = name_with_suffix(group, STATE_SUFFIX)
            if state in survey.topics and await holds_state_of(
                self._cluster, state, survey.topics[topic], CALL_TIMEOUT_S
            ):
                raise StateMismatch(
                    f"the stages of group {pipeline} have changed, so the state that {group} has built "
                    f"from {topic!r} cannot carry over",
                    hint=f"stop all workers; then, to continue with empty state, run {current}; or, to "
                    f"process the sources again, run {earliest}",
                )

    async def _has_records(self, topic: str, offsets: dict[Any, int]) -> bool:
        """Return whether the topic has anything but watermarks from these offsets on."""
        finder = OffsetFinder(self._cluster, READ_UNCOMMITTED)
        for view in (await self._cluster.topic(topic, timeout=CALL_TIMEOUT_S)).partitions:
            place = TopicPartition(topic, view.index)
            start = max(offsets.get(place, 0), await finder.find(view, OFFSET_EARLIEST))
            end = await finder.find(view, OFFSET_LATEST)
            async with aclosing(read_batches(self._cluster, place, start, end)) as batches:
                async for records in batches:
                    if not all(map(is_watermark, records)):
                        return True
        return False

    async def _delete_unfit_state(self, survey: _Survey, changed: set[str]) -> None:
        """Delete the state topics, which hold no entries by now, of stages that need other partitions."""
        for stage in self._stages:
            name = name_with_suffix(stage.group, STATE_SUFFIX)
            if stage.group in changed and name in survey.topics:
                count = partitions_for(self._work, stage, survey.topics)
                # Look again, because another worker may have replaced the topic since the survey.
                rows = (await self._cluster.metadata([name], timeout=CALL_TIMEOUT_S)).topics
                if any(len(row.partitions) != count for row in rows):
                    await Admin(self._cluster).delete_topic(name)
