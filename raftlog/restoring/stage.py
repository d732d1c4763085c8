"""Rewinds the offsets of one group or pipeline stage, and the positions in its state, to a restore point."""

from collections.abc import Mapping
from functools import partial
from typing import Final

import msgspec

from raftlog.archive.coordinators import ArchivedGroup
from raftlog.archive.topics import ArchivedTopics
from raftlog.client.admin.kept_offsets import keep_offsets
from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.consumer.compaction_check import compacted_beyond, is_compacted
from raftlog.client.consumer.offsets import OffsetFinder
from raftlog.errors import OffsetOutOfRange, UnknownTopic
from raftlog.model.pipeline_layout import state_topic_of
from raftlog.model.table_findings import TABLES_PREFIX
from raftlog.net.rpc_groups import GroupOffset
from raftlog.net.rpc_records import OFFSET_EARLIEST, OFFSET_LATEST, READ_UNCOMMITTED
from raftlog.processing.stored_state.layout import PROGRESS_KEY, Progress
from raftlog.record.codec import encode_batch
from raftlog.record.types import TopicPartition
from raftlog.restoring.copies import TopicCopy, in_parallel
from raftlog.restoring.positions import Lineage, moved_input, moved_offset, offsets_in, progress_at
from raftlog.restoring.target import Target


class StageRewind:
    """Rewinds one stage of a pipeline, or a single consumer group, as part of a rewind to a restore point.

    Args:
        copies: The pipeline's topics that are restored, by name.

    Attributes:
        offsets: The offsets at which the group continues.
        progress: For each partition of the group's state, the progress record that it had at the restore
            point.
    """

    def __init__(
        self, target: Target, archived: ArchivedTopics, copies: Mapping[str, TopicCopy], group: str
    ) -> None:
        self._target = target
        self._archived = archived
        self._copies = copies
        self._lineage = Lineage(target)
        self._offsets_at_point: dict[TopicPartition, GroupOffset] = {}
        self._present_offsets: dict[tuple[bytes, int], GroupOffset] = {}
        self._is_processor = False
        self.group: Final = group
        self.offsets: dict[TopicPartition, int] = {}
        self.progress: dict[int, Progress] = {}
        self.warnings: set[str] = set()

    async def plan(self, group: ArchivedGroup | None) -> None:
        """Find the group's offsets at the restore point, and check that the source topics still have those
        records.
        """
        target = self._target
        self._present_offsets = await target.offsets(self.group)
        if any(row.metadata.startswith(TABLES_PREFIX) for row in self._present_offsets.values()):
            self.warnings.add(
                f"group {self.group!r} writes to tables, which keep their own offsets: to load the records "
                "again, roll the tables back as well"
            )

        self._is_processor = group is not None and group.is_processor
        if group is not None:
            self._take_committed_offsets(group)
        if state_topic_of(self.group) in self._copies:
            self.progress = await progress_at(target.bucket, self._archived, self.group)
        # The offsets at the point come from the group's commits and from the positions in its state. Find
        # each of them in the present topic.
        self._take_state_offsets()
        await in_parallel(self._locate_in_present_topic, self._offsets_at_point)
        self._warn_of_missing_offsets()

    def _take_committed_offsets(self, group: ArchivedGroup) -> None:
        """Note the offsets that the group had committed at the restore point, except those of deleted
        topics.
        """
        names = {topic.topic_id: name for name, topic in self._archived.topics.items()}
        for (topic_id, index), committed in group.offsets.items():
            if topic_id in names:
                place = TopicPartition(names[topic_id], index)
                self._offsets_at_point[place] = GroupOffset(
                    topic_id, index, committed.offset, metadata=committed.metadata
                )

    def _take_state_offsets(self) -> None:
        """Note the input positions that the pipeline's state had at the restore point."""
        for index, progress in self.progress.items():
            for name, stored in progress.inputs.items():
                place = TopicPartition(name, index)
                topic_id = bytes.fromhex(stored.topic_id)
                # The group's input position is stored both in the pipeline's state (``stored``) and as a
                # committed offset (``known``). Use the higher one. A committed offset that is ahead of the
                # state means that a user has skipped records on purpose.
                known = self._offsets_at_point.get(place)
                if known is None or known.topic_id != topic_id or known.offset < stored.offset:
                    self._offsets_at_point[place] = GroupOffset(topic_id, index, stored.offset)

    def _warn_of_missing_offsets(self) -> None:
        """Warn of source partitions in which the group has an offset now, but had none at the restore
        point.
        """
        source_names = {place.topic for place in self.offsets if place.topic not in self._copies}
        sources = {self._target.topics[name].topic_id: name for name in source_names}
        for topic_id, index in self._present_offsets:
            if topic_id in sources and (sources[topic_id], index) not in self.offsets:
                self.warnings.add(
                    f"group {self.group!r} had no offset in some partitions of {sources[topic_id]!r} at this "
                    "point, so its auto_offset_reset decides where it starts there"
                )

    async def _translate(self, place: TopicPartition, offsets: list[int]) -> dict[int, int]:
        if place.topic in self._copies:
            return await self._copies[place.topic].partitions[place.partition].translate(offsets)
        return await self._lineage.translate(place, self._offsets_at_point[place].topic_id, offsets)

    async def _locate_in_present_topic(self, place: TopicPartition) -> None:
        old = self._offsets_at_point[place]
        try:
            offset = (await self._translate(place, [old.offset]))[old.offset]
            if place.topic not in self._copies:
                await self._check_source(place, offset)
                await self._check_way_back(place)
            self.offsets[place] = offset
        except UnknownTopic, OffsetOutOfRange:
            if not self._is_left_over(place):
                raise
            if place.topic in self._target.topics:
                self.offsets[place] = old.offset

    async def _check_way_back(self, place: TopicPartition) -> None:
        """Warn if this rewind cannot be undone, because the present state includes records that a restored
        source topic no longer has.
        """
        now = self._present_offsets.get((self._offsets_at_point[place].topic_id, place.partition))
        if (
            now is not None
            and (self._target.topics[place.topic].topic_id, place.partition) not in self._present_offsets
        ):
            try:
                await self._translate(place, [now.offset])
            except OffsetOutOfRange:
                self.warnings.add(
                    f"the present state includes records that the restored topic {place.topic!r} lacks, so "
                    "this rewind can be undone only after restoring that topic from a later point"
                )

    def _is_left_over(self, place: TopicPartition) -> bool:
        """Return whether the group's offset in this partition is a leftover from a topic that it no longer
        reads.
        """
        old = self._offsets_at_point[place]
        topic = self._target.topics.get(place.topic)
        now = self._present_offsets.get((old.topic_id, old.partition))
        return (
            now is not None
            and now.offset == old.offset
            and (topic is None or topic.topic_id == old.topic_id)
            and not any(place.topic in progress.inputs for progress in self.progress.values())
        )

    async def _check_source(self, place: TopicPartition, offset: int) -> None:
        """Raise OffsetOutOfRange if a source partition no longer has the offset to which the group is
        rewound. Warn if compaction has passed that offset.
        """
        cluster = self._target.cluster
        view = await cluster.partition(*place, timeout=CALL_TIMEOUT_S)
        finder = OffsetFinder(cluster, READ_UNCOMMITTED)
        start = await finder.find(view, OFFSET_EARLIEST)
        end = await finder.find(view, OFFSET_LATEST)
        if not start <= offset <= end:
            raise OffsetOutOfRange(
                f"group {self.group!r} was at offset {offset} of {view} at this point, but the partition now "
                f"has only offsets {start} to {end}",
                start=start,
                end=end,
                hint="choose a later point",
            )

        if is_compacted(cluster, place.topic) and await compacted_beyond(cluster, {view: offset}):
            self.warnings.add(
                f"topic {place.topic!r} has been compacted beyond the group's offsets, so values that have "
                "been replaced since are not processed again"
            )

    async def run(self) -> None:
        """Commit the rewound offsets, and prepare updated progress records for the restored state topic.

        The progress records hold the input positions, translated to the offsets of any restored source
        topics.

        Raises:
            GroupNotEmpty: A worker has started, and may have fetched the former offsets.
        """
        target = self._target
        rows = []
        for place in self.offsets:
            old = self._offsets_at_point[place]
            topic_id = target.topics[place.topic].topic_id
            # A topic with another id was restored in the meantime, which has renumbered its records.
            if old.topic_id == topic_id:
                rows.append(old)
            else:
                new_offsets = await self._translate(place, offsets_in(old))
                rows.append(moved_offset(old, topic_id, new_offsets))
        await target.replace_offsets(self.group, rows)
        # A processor's offsets must not expire, so ask the coordinator to keep them.
        if self._is_processor:
            await keep_offsets(target.cluster, self.group)
        await self._prepare_progress_records()

    async def _prepare_progress_records(self) -> None:
        """Add a progress record to each restored state partition whose source topics have been restored."""
        target = self._target
        for index, progress in self.progress.items():
            inputs = dict(progress.inputs)
            for name, stored in progress.inputs.items():
                topic_id = target.topics[name].topic_id
                if topic_id.hex() != stored.topic_id:
                    translate = partial(self._translate, TopicPartition(name, index))
                    inputs[name] = await moved_input(stored, topic_id, translate)
            if inputs != progress.inputs:
                value = msgspec.json.encode(msgspec.structs.replace(progress, inputs=inputs))
                copy = self._copies[state_topic_of(self.group)].partitions[index]
                # The copy of the state partition appends this batch after its restored records.
                copy.extra_batch = encode_batch([value], [PROGRESS_KEY], self._archived.cut.wall_ms)
