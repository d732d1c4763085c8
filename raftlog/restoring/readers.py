"""Decides at which offsets the groups that read a deleted topic continue after its restore, and commits them.

- A consumer group continues at the offsets that it had at the restore point.
- A processor without state continues at its latest offsets, so that it writes no output twice.
- A pipeline with state continues only if it has not advanced since the restore point. Otherwise its state
  includes records that the restored topic may lack, and its workers stop until it is rewound.

If the restore point has every record that the topic ever had, all three kinds continue at their latest
offsets.
"""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field

import msgspec

from raftlog.archive.coordinators import ArchivedGroup
from raftlog.archive.points import last_point_with, resolve_point
from raftlog.archive.records import offset_after
from raftlog.archive.topics import ArchivedTopics
from raftlog.client.admin.kept_offsets import keep_offsets
from raftlog.client.consumer.group_membership import NATIVE_MEMBER_ID
from raftlog.client.producer.aio_producer import Producer
from raftlog.config import ProducerConfig
from raftlog.errors import (
    DamagedData,
    DataNotFound,
    GroupNotEmpty,
    OffsetOutOfRange,
    StateMismatch,
    UnknownTopic,
)
from raftlog.model.pipeline_layout import pipeline_of_stage, state_topic_of
from raftlog.model.state_records import REPLAY_EFFECTS
from raftlog.model.table_findings import TABLES_PREFIX
from raftlog.net.rpc_groups import GroupOffset, MemberRow
from raftlog.processing.growth.marker import describe
from raftlog.processing.stored_state.layout import PROGRESS_KEY, Progress
from raftlog.record.types import TopicPartition
from raftlog.restoring.copies import PartitionCopy, TopicCopy, in_parallel
from raftlog.restoring.positions import (
    Lineage,
    has_missed_records,
    moved_input,
    moved_offset,
    offsets_in,
    progress_at,
    progress_now,
)
from raftlog.restoring.target import Target


@dataclass
class _Reader:
    offsets: dict[int, GroupOffset]
    """The offsets in the original topic, by partition."""
    is_native: bool
    is_processor: bool
    progress: dict[int, Progress] = field(default_factory=dict)


def _reader_at_point(group: ArchivedGroup | None, keys: list[tuple[bytes, int]]) -> _Reader:
    """Return a reader with the offsets that a group had in these partitions at the restore point."""
    if group is None:
        return _Reader({}, is_native=True, is_processor=False)

    stored = {key: group.offsets[key] for key in keys if key in group.offsets}
    offsets = {
        index: GroupOffset(topic_id, index, committed.offset, metadata=committed.metadata)
        for (topic_id, index), committed in stored.items()
    }
    is_native = not stored or any(committed.order for committed in stored.values())
    return _Reader(offsets, is_native=is_native, is_processor=group.is_processor)


def _writes_tables(offsets: Iterable[GroupOffset]) -> bool:
    """Return whether any of these offsets was committed by a table sink."""
    return any(row.metadata.startswith(TABLES_PREFIX) for row in offsets)


def _has_moved(then: dict[int, GroupOffset], now: dict[int, GroupOffset]) -> bool:
    """Return whether a group has another offset in some partition than it had at the restore point."""
    return any(index not in then or then[index].offset != row.offset for index, row in now.items())


class Readers:
    """Decides where the groups that read a deleted topic continue when it is restored under its original
    name.

    Attributes:
        offsets: The new offsets of each group that continues, by partition.
        to_rewind: The pipelines that cannot continue until they are rewound.
    """

    def __init__(self, target: Target, archived: ArchivedTopics, copy: TopicCopy) -> None:
        self._target = target
        self._archived = archived
        self._copy = copy
        self._lineage = Lineage(target)
        self._continuing_readers: dict[str, _Reader] = {}
        self._is_point_abandoned = False
        self._point_has_all_records = False
        self._translations: dict[int, dict[int, int]] = {}
        self.offsets: dict[str, dict[int, int]] = {}
        self.to_rewind: set[str] = set()
        self.warnings: list[str] = []

    async def find(self, *, is_abandoned: bool, has_all_records: bool) -> None:
        """Decide where each group continues in the restored topic, without changing anything.

        A deleted topic is being restored from a *restore point* ("the point"), which is a snapshot of the
        cluster in the archive.

        Args:
            is_abandoned: Whether a separate restore has rolled the whole cluster back past this point, at
                some time after the point was taken. The groups' present offsets then refer to other records
                than those that are being restored.
            has_all_records: Whether the topic received no record after the point.

        Raises:
            GroupNotEmpty: A pipeline with state or a Kafka consumer is still running.
        """
        self._is_point_abandoned = is_abandoned
        self._point_has_all_records = has_all_records
        if is_abandoned:
            self.warnings.append(
                "a restore of the cluster has abandoned this point, so all groups get their offsets of the "
                "point, newer groups get none, and their outputs may lack or repeat records"
            )

        groups_at_point = await self._archived.coordinators.groups()
        present_groups = await self._target.admin.groups()
        # Fail if Kafka consumers are still running, because they would read the restored topic from their old
        # offsets. If the topic already exists, an interrupted restore is being resumed, and its first attempt
        # has made this check.
        if self._copy.name not in self._target.topics:
            await self._check_no_kafka_members(present_groups)
        if self._target.serves_kafka:
            self.warnings.append(
                "every Kafka producer and consumer that has used the deleted topic must be restarted, even "
                "if it has left its group, because it may keep old offsets or leaders: end those programs "
                "before the restore, and start them after it"
            )

        for name in sorted({*groups_at_point, *present_groups}):
            await self._decide_for_group(name, groups_at_point.get(name))
        self.offsets = {name: {} for name in self._continuing_readers}
        await in_parallel(self._translate_offsets, self._copy.partitions)

    async def _check_no_kafka_members(self, names: list[str]) -> None:
        """Raise GroupNotEmpty if a Kafka consumer in one of these groups subscribes to the topic.

        Kafka consumers track their positions by topic name, so they may keep their old offsets. Even after it
        has released the deleted partitions, librdkafka keeps their leader epochs. It then ignores the leaders
        of the restored topic, whose epochs are lower, and stops reading without an error.
        """
        topic = self._copy.name
        groups = await in_parallel(lambda name: describe(self._target.cluster, name), names)

        # raftlog's own consumers may keep running. They never use the classic protocol, and their member ids
        # have a recognizable form.
        kafka_members: list[tuple[str, MemberRow]] = []
        for row in filter(None, groups):
            for member in row.members:
                if topic not in member.topics:
                    continue
                if row.protocol == "classic" or not NATIVE_MEMBER_ID.fullmatch(member.member_id):
                    kafka_members.append((row.group_id, member))

        if kafka_members:
            listed = sorted(
                {
                    f"{member.client_id!r} on {member.host} in group {group!r}"
                    for group, member in kafka_members
                }
            )
            raise GroupNotEmpty(
                f"cannot restore topic {topic!r} while these Kafka consumers are running, because they would "
                f"stall, or skip or repeat records: {', '.join(listed)}",
                members=[member.member_id for _, member in kafka_members],
                hint="stop them, repeat the command, and then start them again. Unsubscribing is not enough, "
                "so end their programs, and kill any that hangs. A consumer that was killed, or that has a "
                "group.instance.id, remains a member until its session has timed out",
            )

    async def _decide_for_group(self, name: str, group: ArchivedGroup | None) -> None:
        """Decide where one group continues. ``group`` is None if it did not exist at the restore point."""
        topic = self._copy.source
        keys = [(topic.topic_id, index) for index in range(len(topic.partitions))]
        reader = _reader_at_point(group, keys)
        offsets_then = dict(reader.offsets)
        has_state = self._has_state(name)
        has_tables = _writes_tables(offsets_then.values())

        # A plain consumer group goes back to its offsets at the restore point. A group that is newer, or that
        # writes outputs, state or tables, keeps its latest offsets, so that it processes no record twice.
        # That is impossible if a restore of the cluster has abandoned the point, because those offsets then
        # refer to other records.
        prefers_latest = group is None or reader.is_processor or has_state or has_tables
        if prefers_latest and not self._is_point_abandoned:
            await self._take_latest_offsets(name, keys, reader)
            # The topic may have been restored and deleted once before, and the group may have read further in
            # that copy. A group with state is instead checked against its stored positions below.
            if not has_state:
                await self._follow_deleted_copy(name, group, reader)
        # The topic got no records after the point, so the latest offsets are valid for every group.
        elif self._point_has_all_records:
            await self._take_latest_offsets(name, keys, reader)
        if not reader.offsets:
            return

        if has_state and not await self._load_unmoved_progress(name, reader):
            self._require_rewind(name, group)
            return

        self._continuing_readers[name] = reader
        # A processor that has committed since the point continues after the records that it has processed,
        # instead of going back, so warn of that. ``_translate_offsets`` warns of groups that write tables.
        may_be_past_point = reader.is_processor and not has_tables and not self._point_has_all_records
        if may_be_past_point and _has_moved(offsets_then, reader.offsets):
            self._warn_of_later_commits(name, group)

    def _has_state(self, name: str) -> bool:
        """Return whether a group has a state topic, at the restore point or now."""
        state_topic = state_topic_of(name)
        return state_topic in self._archived.topics or state_topic in self._target.topics

    def _warn_of_later_commits(self, name: str, group: ArchivedGroup | None) -> None:
        rewind = self._rewind_command(name, group)
        self.warnings.append(
            f"group {name!r} has committed since this point, and continues after the records that it has "
            f"processed; to take it back to the point, run {rewind}; {REPLAY_EFFECTS}"
        )

    def _require_rewind(self, name: str, group: ArchivedGroup | None) -> None:
        """Note that the pipeline of a group cannot continue until it is rewound, and warn of that once."""
        pipeline = pipeline_of_stage(name) or name
        if pipeline not in self.to_rewind:
            self.warnings.append(
                f"the state of pipeline {pipeline!r} has changed since this point, so it cannot continue "
                f"until you run {self._rewind_command(name, group)}; {REPLAY_EFFECTS}"
            )
        self.to_rewind.add(pipeline)

    def _rewind_command(self, name: str, group: ArchivedGroup | None) -> str:
        """Return the command that rewinds a group's pipeline to the point, or to the start if it is newer."""
        pipeline = pipeline_of_stage(name) or name
        if group is None:
            return self._target.command("raftlog groups rewind", pipeline, to="earliest")
        return self._target.command("raftlog groups rewind", pipeline, to_point=self._archived.cut.number)

    async def _take_latest_offsets(self, name: str, keys: list[tuple[bytes, int]], reader: _Reader) -> None:
        latest = await self._target.offsets(name, keys)
        reader.offsets |= {index: row for (_, index), row in latest.items()}

    async def _follow_deleted_copy(self, name: str, group: ArchivedGroup | None, reader: _Reader) -> None:
        """If the topic was restored before and then deleted again, let the group continue from the position
        that it reached in that earlier copy.
        """
        if not await self._has_read_unknown_topic(name, group):
            return
        # If the restore points that this needs are missing or damaged, fall through to the warning below.
        with suppress(DataNotFound, DamagedData):
            if await self._take_offsets_in_deleted_copy(name, reader):
                return

        if reader.offsets:
            self.warnings.append(
                f"group {name!r} has read a later topic that was deleted too; if that was a copy of this "
                "one, the group processes some records again"
            )

    async def _has_read_unknown_topic(self, name: str, group: ArchivedGroup | None) -> bool:
        """Return whether a group has offsets in a topic that is unknown both now and at the point."""
        target = self._target
        known_ids = {row.topic_id for row in target.topics.values()}
        known_ids.update(topic.topic_id for topic in self._archived.topics.values())
        if group is not None:
            known_ids.update(read_id for read_id, _ in group.offsets)
        recent_offsets = await target.recent_offsets(name)
        return not known_ids.issuperset(read_id for read_id, _ in recent_offsets)

    async def _take_offsets_in_deleted_copy(self, name: str, reader: _Reader) -> bool:
        """Give ``reader`` the group's offsets in the topic's deleted copy, translated to the original.

        The *deleted copy* exists if the original topic was restored once before, and the result was deleted
        too. A restore renumbers the records, so offsets in that copy are translated through the restore point
        from which it was made.

        Return False if there is no such copy, or if the group has no usable offsets in it.
        """
        target = self._target
        original_id = self._copy.source.topic_id
        _, last_cut = await last_point_with(target.bucket, self._copy.name)
        last_topics = await ArchivedTopics.read(target.bucket, last_cut)
        deleted_copy = last_topics.topic(self._copy.name)
        origin = last_topics.origin_of(deleted_copy.topic_id)
        rows = await target.offsets(
            name, [(deleted_copy.topic_id, index) for index in range(len(self._copy.partitions))]
        )
        if not rows or origin is None or origin.source_id != original_id or _writes_tables(rows.values()):
            return False

        _, cut = await resolve_point(target.bucket, origin.cut, target.cluster.runtime.wall_ms())
        origin_point = await ArchivedTopics.read(target.bucket, cut)
        for (_, index), row in rows.items():
            source = await origin_point.partition(self._copy.source, index, "read_committed")
            offset = await offset_after(target.bucket, source, row.offset)
            # The group has read all records that the deleted copy took from the original topic. The
            # original may have had more records, and the group may have read those too. Use the
            # higher offset, so that no record is processed twice.
            if offset == source.end and index in reader.offsets:
                offset = max(offset, reader.offsets[index].offset)
            reader.offsets[index] = GroupOffset(original_id, index, offset, metadata=row.metadata)
        return True

    async def _load_unmoved_progress(self, name: str, reader: _Reader) -> bool:
        """Load a stateful pipeline's input positions into ``reader``, and return whether it can continue.

        Return False if the pipeline must be rewound first, for example because it has processed records that
        the restore point lacks.
        """
        target = self._target
        copy = self._copy
        # The pipeline's workers must be stopped before the restore creates the topic. If the topic already
        # exists, an interrupted restore is being resumed. Any workers that have started since then are
        # waiting for the restore to finish, so they need not be stopped.
        if copy.name not in target.topics:
            await target.check_stopped(name)

        try:
            then = await progress_at(target.bucket, self._archived, name)
            now = await progress_now(target, name)
        except StateMismatch, DataNotFound:
            # The group's state is damaged, or was being rewound when the restore point was taken. Its
            # position is unknown, so it needs a rewind.
            return False

        if not any(copy.name in progress.inputs for progress in (*then.values(), *now.values())):
            return True  # The pipeline's state was not built from this topic, so it needs no rewind.
        # ``then`` and ``now`` have the progress of each state partition. One that has lost its progress no
        # longer matches the point. One that is new may hold state from records that the point lacks.
        has_lost_partitions = bool(then.keys() - now.keys())
        has_new_partitions = bool(now.keys() - then.keys())
        if has_lost_partitions or (has_new_partitions and not self._point_has_all_records):
            return False
        return await self._load_partitions_progress(reader, then, now)

    async def _load_partitions_progress(
        self, reader: _Reader, then: dict[int, Progress], now: dict[int, Progress]
    ) -> bool:
        """Give ``reader`` the progress of each state partition that the restore has yet to translate.

        Return False unless all that state was built from the original topic, and only from records that the
        restore point has.

        ``then`` and ``now`` have the progress at the point and at present. Their keys are partition numbers,
        which are the same in the state topic and in the input topics.
        """
        copy = self._copy
        for index, progress in now.items():
            restored = self._target.topics.get(copy.name)
            position = progress.inputs.get(copy.name)
            if position and restored is not None and position.topic_id == restored.topic_id.hex():
                # An interrupted attempt at this restore has already translated this partition's position.
                continue
            if position is None or position.topic_id != copy.source.topic_id.hex():
                return False
            if position.offset > copy.partitions[index].source.end:
                return False
            # If the point may lack records, the pipeline must not have advanced in any input. The caller has
            # checked that ``then`` has every partition in this case.
            if not self._point_has_all_records and not await self._has_same_positions(
                index, progress, then[index]
            ):
                return False
            reader.progress[index] = progress
        return True

    async def _has_same_positions(self, index: int, now: Progress, then: Progress) -> bool:
        """Return whether a pipeline's input positions are the same now as at the restore point. Offsets in
        sources that have been restored since are translated first.
        """
        for name, old in then.inputs.items():
            if (new := now.inputs.get(name)) is None:
                return False
            offset = old.offset
            if new.topic_id != old.topic_id:
                place = TopicPartition(name, index)
                topic_id = bytes.fromhex(old.topic_id)
                try:
                    offset = (await self._lineage.translate(place, topic_id, [offset]))[offset]
                except UnknownTopic, OffsetOutOfRange:
                    return False
            if new.offset != offset:
                return False
        return len(now.inputs) == len(then.inputs)

    async def _translate_offsets(self, partition: PartitionCopy) -> None:
        """Translate the groups' offsets in one partition to those of its restored copy, and warn of groups
        whose tables are ahead of the restore point or that have missed records.
        """
        index = partition.source.index
        old_offsets = {
            name: reader.offsets[index]
            for name, reader in self._continuing_readers.items()
            if index in reader.offsets
        }
        new_offset_of = await partition.translate(
            offset for row in old_offsets.values() for offset in offsets_in(row)
        )
        self._translations[index] = new_offset_of

        for name, row in old_offsets.items():
            self.offsets[name][index] = new_offset_of[row.offset]
            if row.metadata.startswith(TABLES_PREFIX) and max(offsets_in(row)) > partition.source.end:
                warning = (
                    f"the tables of group {name!r} have rows from after this point; to remove them, roll the "
                    "tables back to any snapshot from before the point"
                )
                if warning not in self.warnings:
                    self.warnings.append(warning)
            if has_missed_records(row, partition.source):
                self.warnings.append(
                    f"records or tombstones of {partition.source} were removed before group {name!r} had "
                    "read them, and the group continues without them"
                )

    async def attach(self) -> None:
        """Commit the groups' offsets in the restored topic, and update the positions in the pipelines' state.

        No worker can interfere, because a worker fetches its offsets before it loads state, and that request
        blocks until the restore is complete.
        """
        target = self._target
        name = self._copy.name
        topic_id = target.topics[name].topic_id
        for group, reader in self._continuing_readers.items():
            rows = [
                moved_offset(row, topic_id, self._translations[index])
                for index, row in reader.offsets.items()
            ]
            await target.restore_offsets(group, rows, is_native=reader.is_native)
            # A processor's offsets must not expire, so ask the coordinator to keep them.
            if reader.is_processor:
                await keep_offsets(target.cluster, group)

            if reader.progress:
                await self._translate_progress(group, reader, topic_id)

    async def _translate_progress(self, group: str, reader: _Reader, topic_id: bytes) -> None:
        """Update the input positions that a pipeline stores in each partition of its state topic.

        ``topic_id`` is the id of the restored topic.
        """
        name = self._copy.name
        async with Producer(self._target.cluster, ProducerConfig()) as producer:
            for index, progress in reader.progress.items():
                translate = self._copy.partitions[index].translate
                progress.inputs[name] = await moved_input(progress.inputs[name], topic_id, translate)
                value = msgspec.json.encode(progress)
                delivery = await producer.send(state_topic_of(group), value, PROGRESS_KEY, partition=index)
                await delivery
