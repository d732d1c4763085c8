"""The steps of ``raftlog groups rewind --to``: move a pipeline's offsets, and then empty its state.

A pipeline with ``regroup`` is rewound as a whole. Only the offsets in its original sources move, and its
internal topics are emptied like its state.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Literal

import msgspec

from raftlog.client.admin.stages import stages_in
from raftlog.errors import ConfigError, GroupNotEmpty, UnknownGroup
from raftlog.processing.state.layout import PROGRESS_KEY, STATE_SUFFIX, Progress, is_watermark
from raftlog.record.state_records import REGROUPED_SUFFIX, pipeline_of
from raftlog.record.types import TopicPartition
from raftlog.stateful import FOREVER
from raftlog.util.commands import shell_command
from raftlog.util.names import name_with_suffix

if TYPE_CHECKING:
    from raftlog.api.log import Log
    from raftlog.client.admin.groups import ResetTo
    from raftlog.client.consumer.offsets import PartitionName

_AUTO_REPLICAS: Final = 3


class Rewind:
    """Finds the stages, sources and state topics of a pipeline. Nothing changes until :meth:`run` is called.

    Raises:
        ConfigError: The group has neither state nor stages, or is only one stage of a pipeline.
    """

    def __init__(self, log: Log, group: str) -> None:
        self._log = log
        self._group = group
        self._existing = existing = set(log.topics())
        if group + REGROUPED_SUFFIX in existing and (pipeline := pipeline_of(group + REGROUPED_SUFFIX)):
            raise ConfigError(
                f"group {group!r} is a stage of the pipeline {pipeline!r}, which is only rewound as a whole",
                hint=f"use {shell_command('raftlog groups rewind', pipeline, cluster=log.name)}",
            )
        self._stages = stages_in(existing, group)
        if not self._stages and (name := name_with_suffix(group, STATE_SUFFIX)) not in existing:
            raise ConfigError(
                f"group {group!r} has no state to rewind, because the topic {name!r} does not exist",
                hint="to move only its offsets, use "
                f"{shell_command('raftlog groups reset', cluster=log.name)}",
            )
        own = {name_with_suffix(each, STATE_SUFFIX) for each in (group, *self._stages)}
        own.update(each + REGROUPED_SUFFIX for each in self._stages)
        self._is_incomplete = any(log.describe_topic(name).restoring for name in own & existing)
        """True if an earlier rewind to a restore point was interrupted. The pipeline's own topics are then
        only partly restored, and cannot be read.
        """
        self._running: dict[str, list[str]] = {}
        """The member ids of the running workers, by consumer group. Groups without members are left out."""
        self._offsets: dict[str, dict[TopicPartition, int]] = {}
        for each in (group, *self._stages):
            offsets = self._committed_offsets(each) or self._stored_offsets(each)
            self._offsets[each] = {place: at for place, at in offsets.items() if place.topic in existing}

    def _committed_offsets(self, group: str) -> dict[TopicPartition, int]:
        try:
            described = self._log.describe_group(group)
        except UnknownGroup:
            return {}
        if described.members:
            self._running[group] = [each.member_id for each in described.members]
        return {
            TopicPartition(row.topic, row.partition): row.committed
            for row in described.offsets
            if row.committed is not None
        }

    def _progress_of(self, group: str) -> Iterator[tuple[int, Progress]]:
        """Yield (partition, progress) for each progress record in the group's state topic, oldest first.

        A progress record stores how far the group had read its input.
        """
        if (name := name_with_suffix(group, STATE_SUFFIX)) not in self._existing or self._is_incomplete:
            return
        with self._log.consumer(name) as consumer:
            for record in consumer.records(until="end"):
                if record.key == PROGRESS_KEY and record.value:
                    with suppress(msgspec.DecodeError):  # damaged state is a reason to rewind
                        yield record.partition, msgspec.json.decode(record.value, type=Progress)

    def _stored_offsets(self, group: str) -> dict[TopicPartition, int]:
        """Return the offsets that the state includes, for a group whose own offsets have expired."""
        inputs = {
            TopicPartition(topic, index): each
            for index, progress in self._progress_of(group)
            for topic, each in progress.inputs.items()
        }
        ids = {
            self._log.describe_topic(name).topic_id for name in {name for name, _ in inputs} & self._existing
        }
        # If an input topic was deleted and recreated, its id has changed. Start at offset 0 in that case,
        # because the offset stored for the old topic would skip records of the new one.
        return {place: each.offset if each.topic_id in ids else 0 for place, each in inputs.items()}

    def run(
        self, to: ResetTo | Literal["current"], *, require_point: bool = False
    ) -> dict[TopicPartition, int]:
        """Rewind the pipeline, and return its new offsets in the source topics.

        The offsets are reset before the state is emptied, and the reset fails if a worker is running. If the
        command is interrupted between the two steps, workers stop with StateMismatch, and the user can repeat
        the command.
        """
        if self._is_incomplete and to == "current":
            raise ConfigError(
                f"group {self._group!r} has no current position, because its rewind to a point is unfinished",
                hint="rewind it to any point, to a time, or to earliest",
            )
        # Fail now if any stage has running workers, so that the pipeline is not left half rewound.
        if self._stages and self._running:
            group, members = next(iter(self._running.items()))
            raise GroupNotEmpty(f"group {group!r} has members: stop all workers first", members=members)
        emptied = [
            stage + REGROUPED_SUFFIX for stage in self._stages if to != "current" or not self._is_due(stage)
        ]
        log, found = self._log, dict[TopicPartition, int]()
        admin = log._admin()
        counts: dict[str, int] = {}
        for group, offsets in self._offsets.items():
            for topic in sorted({place.topic for place in offsets if not self._is_internal(place.topic)}):
                starts = [each.start_offset for each in log.describe_topic(topic).partitions]
                counts[group] = max(counts.get(group, 0), len(starts))
                target = to if to != "current" else _current(offsets, topic, starts)
                found |= log._call(admin._reset_stage(group, topic, target, require_point=require_point))
        for topic in emptied:
            readers = [
                group for group, read in self._offsets.items() if any(each.topic == topic for each in read)
            ]
            self._empty(topic, counts.get(readers[0]) if readers else None)
            for group in readers:
                log._call(admin._reset_stage(group, topic, "earliest"))
        for group in self._offsets:
            if (name := name_with_suffix(group, STATE_SUFFIX)) in self._existing:
                self._empty(name, counts.get(group))
        return found

    def _is_due(self, stage: str) -> bool:
        """Return whether a pipeline stage has written records that the next stage has yet to process.

        Watermark records do not count. Keeping the watermarks written by ``until="drain"`` would even close
        the next stage's windows again. The records of a join's table do not count either, because the table
        is read again from its original topic.
        """
        topic = stage + REGROUPED_SUFFIX
        with self._log.consumer(topic) as consumer:
            for offsets in self._offsets.values():
                for place in [each for each in offsets if each.topic == topic]:
                    consumer.seek(place, offsets[place])
            if all(map(is_watermark, consumer.records(until="end"))):
                return False
        progress = dict(self._progress_of(stage)).values()
        if any(each.feeds_table for each in progress):
            return False
        if any(each.watermark == FOREVER for each in progress):
            raise ConfigError(
                f"the drain of group {self._group!r} is unfinished, because {topic!r} still holds records",
                hint="run the pipeline with until='drain' again, or rewind it to a time",
            )
        return True

    def _is_internal(self, topic: str) -> bool:
        return pipeline_of(topic) == self._group

    def _empty(self, name: str, partitions: int | None) -> None:
        """Empty a topic by deleting and recreating it.

        The pipeline's workers could recreate the topic instead, but it would lose its settings, and the
        workers may lack permission to create topics.
        """
        topic = self._log.describe_topic(name)
        replicas = len(topic.partitions[0].replicas)
        self._log.delete_topic(name)
        self._log.create_topic(
            name,
            partitions or len(topic.partitions),
            replicas if replicas > _AUTO_REPLICAS else "auto",
            config=topic.config,
        )


def _current(offsets: dict[TopicPartition, int], topic: str, starts: list[int]) -> dict[PartitionName, int]:
    places = (TopicPartition(topic, index) for index in range(len(starts)))
    return {place: max(offsets.get(place, 0), starts[place.partition]) for place in places}
