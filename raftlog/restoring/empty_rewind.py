"""Rewinds a pipeline to other offsets with empty state, which needs no archive.

A pipeline with ``regroup`` is rewound as a whole. Only the offsets in its original sources move, and its
internal topics are emptied like its state.
"""

from __future__ import annotations

from typing import Literal, Self

from raftlog.client.admin.groups import ResetTo
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.consumer.offsets import PartitionName
from raftlog.client.work.dead_letters import replication_factor_like
from raftlog.errors import ConfigError
from raftlog.net.rpc import OFFSET_EARLIEST
from raftlog.processing.growth.marker import describe, move_in
from raftlog.processing.planning.internal_topics import Offsets, has_records, offsets_at
from raftlog.record.pipeline_layout import internal_topic_of, pipeline_of, state_topic_of
from raftlog.record.types import TopicPartition
from raftlog.restoring.positions import progress_now
from raftlog.restoring.rewind import Rewind
from raftlog.restoring.target import Target
from raftlog.stateful import FOREVER


class EmptyRewind(Rewind):
    """The plan for ``raftlog groups rewind --to``. Nothing changes until :meth:`run` is called."""

    @classmethod
    async def plan(cls, cluster: ClusterClient, group: str) -> Self:
        """Find the pipeline's groups and topics.

        Raises:
            ConfigError: The group has neither state nor stages, or is only one stage of a pipeline.
        """
        self = cls(await Target.without_archive(cluster), group)
        if not self._layout.topics:
            raise ConfigError(
                f"group {group!r} has no state to rewind, because the topic {state_topic_of(group)!r} does "
                "not exist",
                hint=f"to move only its offsets, use {self._target.command('raftlog groups reset')}",
            )
        return self

    async def run(self, to: ResetTo | Literal["current"], *, require_point: bool = False) -> Offsets:
        """Rewind the pipeline, and return its new offsets in the source topics.

        The offsets are reset before the state is emptied, and the reset fails if a worker is running. If the
        command is interrupted between the two steps, workers stop with StateMismatch, and the user can repeat
        the command.
        """
        target, layout, found = self._target, self._layout, Offsets()
        await self._check_stopped(layout.groups)
        positions = {group: await self._position_of(group) for group in layout.groups}
        kept = await self._topics_to_keep(positions) if to == "current" else []
        sources = {group: sorted({place.topic for place in each}) for group, each in positions.items()}
        counts = {group: self._partitions_of(group, topics, kept) for group, topics in sources.items()}
        for group, topics in sources.items():
            for topic in (each for each in topics if pipeline_of(each) != self._group):
                start = await self._current(positions[group], topic) if to == "current" else to
                found |= await target.admin._reset_stage(group, topic, start, require_point=require_point)
        for topic in (each for each in map(internal_topic_of, layout.stages) if each not in kept):
            readers = [group for group, topics in sources.items() if topic in topics]
            await self._empty(topic, counts[readers[0]] if readers else 0)
            for group in readers:
                await target.admin._reset_stage(group, topic, "earliest")
        for group in layout.groups:
            if state_topic_of(group) in layout.state_topics:
                await self._empty(state_topic_of(group), counts[group])
        return found

    async def _position_of(self, group: str) -> Offsets:
        """Return a group's committed offsets or, if they have expired, those that its state includes."""
        target = self._target
        names = {row.topic_id: name for name, row in target.topics.items()}
        committed = {
            TopicPartition(names[topic_id], index): offset
            for (topic_id, index), offset in (await target.recent_offsets(group)).items()
            if topic_id in names
        }
        # If an input topic was deleted and recreated, its id has changed. Start at offset 0 in that case,
        # because the offset stored for the old topic would skip records of the new one.
        return committed or {
            TopicPartition(name, index): each.offset if bytes.fromhex(each.topic_id) in names else 0
            for index, progress in (await progress_now(target, group, skips_invalid=True)).items()
            for name, each in progress.inputs.items()
            if name in target.topics
        }

    async def _current(self, position: Offsets, topic: str) -> dict[PartitionName, int]:
        starts = await offsets_at(self._target.cluster, topic, OFFSET_EARLIEST)
        return {place: max(position.get(place, 0), start) for place, start in starts.items()}

    async def _topics_to_keep(self, positions: dict[str, Offsets]) -> list[str]:
        """Return the internal topics whose records the next stage has yet to process.

        Watermark records do not count. Keeping the watermarks written by ``until="drain"`` would even close
        the next stage's windows again. The records of a join's table do not count either, because the table
        is read again from its original topic.
        """
        target, kept = self._target, []
        if any(target.topics[name].is_restoring for name in self._layout.topics):
            raise ConfigError(
                f"group {self._group!r} has no current position, because its rewind to a point is unfinished",
                hint="rewind it to any point, to a time, or to earliest",
            )
        for group in positions:
            if (move := move_in(await describe(target.cluster, group))) is not None:
                raise ConfigError(
                    f"group {self._group!r} has no current position: its workers stopped while {move}",
                    hint="run the pipeline until the move is finished, or rewind it to a point, to a time, "
                    "or to earliest",
                )
        read_to = {place: offset for each in positions.values() for place, offset in each.items()}
        for stage in self._layout.stages:
            if not await has_records(target.cluster, topic := internal_topic_of(stage), read_to):
                continue
            progress = (await progress_now(target, stage, skips_invalid=True)).values()
            if any(each.feeds_table for each in progress):
                continue
            if any(each.watermark == FOREVER for each in progress):
                raise ConfigError(
                    f"the drain of group {self._group!r} is unfinished: {topic!r} still holds records",
                    hint="run the pipeline with until='drain' again, or rewind it to a time",
                )
            kept.append(topic)
        return kept

    def _partitions_of(self, group: str, sources: list[str], kept: list[str]) -> int:
        """Return the number of partitions for a stage's own topics, or 0 if each keeps its size.

        The stage's plain sources decide. Without any, the largest of its own topics does, because an
        interrupted move may have grown only some of them. That is not possible if any topic is ``kept``.
        """
        topics = self._target.topics
        plain = [name for name in sources if pipeline_of(name) != self._group]
        own = [name for name in (*sources, state_topic_of(group)) if name in topics and not kept]
        return max((len(topics[name].partitions) for name in plain or own), default=0)

    async def _empty(self, name: str, partitions: int) -> None:
        """Empty a topic by deleting and recreating it.

        The pipeline's workers could recreate the topic instead, but it would lose its settings, and the
        workers may lack permission to create topics.
        """
        admin, row = self._target.admin, self._target.topics[name]
        replicas = await replication_factor_like(self._target.cluster, [name])
        await admin.delete_topic(name)
        await admin.create_topic(name, partitions or len(row.partitions), replicas, row.config)
