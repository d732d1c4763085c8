"""Decides at which offsets the groups that read a deleted topic continue after its restore, and commits them.

- A consumer group continues at the offsets that it had at the restore point.
- A processor without state continues at its latest offsets, so that it writes no output twice.
- A pipeline with state continues only if it has not advanced since the restore point. Otherwise its state
  includes records that the restored topic may lack, and its workers stop until it is rewound.

If the restore point has every record that the topic ever had, all three kinds continue at their latest
offsets.
"""

from __future__ import annotations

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
from raftlog.net.rpc import GroupOffset, MemberRow
from raftlog.processing.growth.marker import describe
from raftlog.processing.stored_state.layout import PROGRESS_KEY, Progress
from raftlog.record.pipeline_layout import pipeline_of_stage, state_topic_of
from raftlog.record.state_records import REPLAY_EFFECTS
from raftlog.record.table_findings import TABLES_PREFIX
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
        self._readers: dict[str, _Reader] = {}
        self._is_abandoned = False
        self._has_all_records = False
        self._translations: dict[int, dict[int, int]] = {}
        self.offsets: dict[str, dict[int, int]] = {}
        self.to_rewind: set[str] = set()
        self.warnings: list[str] = []

    async def find(self, *, is_abandoned: bool, has_all_records: bool) -> None:
        """Decide where each group continues in the restored topic, without changing anything.

        Args:
            is_abandoned: Whether the cluster has since been restored to an earlier point. The groups' present
                offsets then refer to different records than those in this restore point.
            has_all_records: Whether the topic received no record after the point.

        Raises:
            GroupNotEmpty: A pipeline with state or a Kafka consumer is still running.
        """
        self._is_abandoned, self._has_all_records = is_abandoned, has_all_records
        if is_abandoned:
            self.warnings.append(
                "a restore of the cluster has abandoned this point, so all groups get their offsets of the "
                "point, newer groups get none, and their outputs may lack or repeat records"
            )
        groups = await self._archived.coordinators.groups()
        present = await self._target.admin.groups()
        # Fail if Kafka consumers are still running, because they would read the restored topic from their old
        # offsets. If the topic already exists, an interrupted restore is being resumed, and its first attempt
        # has made this check.
        if self._copy.name not in self._target.topics:
            await self._check_no_kafka_members(present)
        if self._target.serves_kafka:
            self.warnings.append(
                "every Kafka producer and consumer that has used the deleted topic must be restarted, even "
                "if it has left its group, because it may keep old offsets or leaders: end those programs "
                "before the restore, and start them after it"
            )
        for name in sorted({*groups, *present}):
            await self._consider(name, groups.get(name))
        self.offsets = {name: {} for name in self._readers}
        await in_parallel(self._translate, self._copy.partitions)

    async def _check_no_kafka_members(self, names: list[str]) -> None:
        """Raise GroupNotEmpty if a Kafka consumer in one of these groups subscribes to the topic.

        Kafka consumers track their positions by topic name, so they may keep their old offsets. Even after it
        has released the deleted partitions, librdkafka keeps their leader epochs. It then ignores the leaders
        of the restored topic, whose epochs are lower, and stops reading without an error.
        """
        topic, found = self._copy.name, list[tuple[str, MemberRow]]()
        for row in filter(None, await in_parallel(lambda name: describe(self._target.cluster, name), names)):
            for member in (each for each in row.members if topic in each.topics):
                if row.protocol == "classic" or not NATIVE_MEMBER_ID.fullmatch(member.member_id):
                    found.append((row.group_id, member))
        if found:
            listed = sorted(
                {f"{each.client_id!r} on {each.host} in group {group!r}" for group, each in found}
            )
            raise GroupNotEmpty(
                f"cannot restore topic {topic!r} while these Kafka consumers are running, because they would "
                f"stall, or skip or repeat records: {', '.join(listed)}",
                members=[each.member_id for _, each in found],
                hint="stop them, repeat the command, and then start them again. Unsubscribing is not enough, "
                "so end their programs, and kill any that hangs. A consumer that was killed, or that has a "
                "group.instance.id, remains a member until its session has timed out",
            )

    async def _consider(self, name: str, group: ArchivedGroup | None) -> None:
        topic = self._copy.source
        keys = [(topic.topic_id, index) for index in range(len(topic.partitions))]
        stored = {} if group is None else {key: group.offsets[key] for key in keys if key in group.offsets}
        then = {
            key[1]: GroupOffset(*key, each.offset, metadata=each.metadata) for key, each in stored.items()
        }
        has_state = any(state_topic_of(name) in each.topics for each in (self._archived, self._target))
        is_processor = group is not None and group.is_processor
        reader = _Reader(dict(then), not stored or any(each.order for each in stored.values()), is_processor)
        has_tables = any(each.metadata.startswith(TABLES_PREFIX) for each in then.values())
        if not self._is_abandoned and (group is None or is_processor or has_state or has_tables):
            reader.offsets |= {key[1]: each for key, each in (await self._target.offsets(name, keys)).items()}
            if not has_state:
                await self._follow_deleted_copy(name, group, reader)
        elif self._has_all_records:
            reader.offsets |= {key[1]: each for key, each in (await self._target.offsets(name, keys)).items()}
        if not reader.offsets:
            return
        pipeline = pipeline_of_stage(name) or name
        if group is None:
            rewind = self._target.command("raftlog groups rewind", pipeline, to="earliest")
        else:
            rewind = self._target.command(
                "raftlog groups rewind", pipeline, to_point=self._archived.cut.number
            )
        if has_state and not await self._load_unmoved_progress(name, reader):
            if pipeline not in self.to_rewind:
                self.warnings.append(
                    f"the state of pipeline {pipeline!r} has changed since this point, so it cannot continue "
                    f"until you run {rewind}; {REPLAY_EFFECTS}"
                )
            self.to_rewind.add(pipeline)
            return
        self._readers[name] = reader
        moved = [
            at for at, each in reader.offsets.items() if at not in then or then[at].offset != each.offset
        ]
        if moved and is_processor and not has_tables and not self._has_all_records:
            self.warnings.append(
                f"group {name!r} has committed since this point, and continues after the records that it has "
                f"processed; to take it back to the point, run {rewind}; {REPLAY_EFFECTS}"
            )

    async def _follow_deleted_copy(self, name: str, group: ArchivedGroup | None, reader: _Reader) -> None:
        """If the topic was restored before and then deleted again, let the group continue from the position
        that it reached in that earlier copy.
        """
        target, topic_id = self._target, self._copy.source.topic_id
        known = {each.topic_id for each in target.topics.values()}
        known.update(each.topic_id for each in self._archived.topics.values())
        known.update(key[0] for key in (() if group is None else group.offsets))
        if known.issuperset(key[0] for key in await target.recent_offsets(name)):
            return
        # Translate the group's offsets in the deleted copy into offsets of the original topic. If the restore
        # points that this needs are missing or damaged, fall through to the warning below.
        with suppress(DataNotFound, DamagedData):
            last = await ArchivedTopics.read(
                target.bucket, (await last_point_with(target.bucket, self._copy.name))[1]
            )
            copy = last.topic(self._copy.name)
            origin = last.origin_of(copy.topic_id)
            rows = await target.offsets(
                name, [(copy.topic_id, index) for index in range(len(self._copy.partitions))]
            )
            has_tables = any(each.metadata.startswith(TABLES_PREFIX) for each in rows.values())
            if rows and origin is not None and origin.source_id == topic_id and not has_tables:
                _, cut = await resolve_point(target.bucket, origin.cut, target.cluster.runtime.wall_ms())
                first = await ArchivedTopics.read(target.bucket, cut)
                for (_, index), row in rows.items():
                    source = await first.partition(self._copy.source, index, "read_committed")
                    offset = await offset_after(target.bucket, source, row.offset)
                    # The group has read all records that the deleted copy took from the original topic. The
                    # original may have had more records, and the group may have read those too. Use the
                    # higher offset, so that no record is processed twice.
                    if offset == source.end and index in reader.offsets:
                        offset = max(offset, reader.offsets[index].offset)
                    reader.offsets[index] = GroupOffset(topic_id, index, offset, metadata=row.metadata)
                return
        if reader.offsets:
            self.warnings.append(
                f"group {name!r} has read a later topic that was deleted too; if that was a copy of this "
                "one, the group processes some records again"
            )

    async def _load_unmoved_progress(self, name: str, reader: _Reader) -> bool:
        """Load a stateful pipeline's input positions into ``reader``, and return whether it can continue.

        Return False if the pipeline must be rewound first, for example because it has processed records that
        the restore point lacks.
        """
        target, copy = self._target, self._copy
        # The pipeline's workers must be stopped before the restore creates the topic. If the topic already
        # exists, an interrupted restore is being resumed. Any workers that have started since then are
        # waiting for the restore to finish, so they need not be stopped.
        if copy.name not in target.topics:
            await target.check_stopped(name)
        try:
            then, now = (
                await progress_at(target.bucket, self._archived, name),
                await progress_now(target, name),
            )
        except (StateMismatch, DataNotFound):
            # The group's state is damaged, or was being rewound when the restore point was taken. Its
            # position is unknown, so it needs a rewind.
            return False
        if not any(copy.name in each.inputs for each in (*then.values(), *now.values())):
            return True  # The pipeline's state was not built from this topic, so it needs no rewind.
        if then.keys() - now.keys() or (now.keys() - then.keys() and not self._has_all_records):
            return False
        for index, progress in now.items():
            own = progress.inputs.get(copy.name)
            if own and copy.name in target.topics and own.topic_id == target.topics[copy.name].topic_id.hex():
                # An interrupted attempt at this restore has already translated this partition's position.
                continue
            if own is None or own.topic_id != copy.source.topic_id.hex():
                return False
            if own.offset > copy.partitions[index].source.end:
                return False
            if not self._has_all_records and not await self._is_at(index, progress, then[index]):
                return False
            reader.progress[index] = progress
        return True

    async def _is_at(self, index: int, now: Progress, then: Progress) -> bool:
        """Return whether a pipeline's input positions are the same now as at the restore point. Offsets in
        sources that have been restored since are translated first.
        """
        for name, old in then.inputs.items():
            if (new := now.inputs.get(name)) is None:
                return False
            offset = old.offset
            if new.topic_id != old.topic_id:
                place, topic_id = TopicPartition(name, index), bytes.fromhex(old.topic_id)
                try:
                    offset = (await self._lineage.translate(place, topic_id, [offset]))[offset]
                except (UnknownTopic, OffsetOutOfRange):
                    return False
            if new.offset != offset:
                return False
        return len(now.inputs) == len(then.inputs)

    async def _translate(self, partition: PartitionCopy) -> None:
        index = partition.source.index
        old = {name: each.offsets[index] for name, each in self._readers.items() if index in each.offsets}
        new = await partition.translate(at for each in old.values() for at in offsets_in(each))
        self._translations[index] = new
        for name, each in old.items():
            self.offsets[name][index] = new[each.offset]
            if each.metadata.startswith(TABLES_PREFIX) and max(offsets_in(each)) > partition.source.end:
                warning = (
                    f"the tables of group {name!r} have rows from after this point; to remove them, roll the "
                    "tables back to any snapshot from before the point"
                )
                if warning not in self.warnings:
                    self.warnings.append(warning)
            if has_missed_records(each, partition.source):
                self.warnings.append(
                    f"records or tombstones of {partition.source} were removed before group {name!r} had "
                    "read them, and the group continues without them"
                )

    async def attach(self) -> None:
        """Commit the groups' offsets in the restored topic, and update the positions in the pipelines' state.

        No worker can interfere, because a worker fetches its offsets before it loads state, and that request
        blocks until the restore is complete.
        """
        target, name = self._target, self._copy.name
        topic_id = target.topics[name].topic_id
        for group, reader in self._readers.items():
            rows = [
                moved_offset(each, topic_id, self._translations[at]) for at, each in reader.offsets.items()
            ]
            await target.restore_offsets(group, rows, is_native=reader.is_native)
            if reader.is_processor:
                await keep_offsets(target.cluster, group)
            if not reader.progress:
                continue
            async with Producer(target.cluster, ProducerConfig()) as producer:
                for index, progress in reader.progress.items():
                    translate = self._copy.partitions[index].translate
                    progress.inputs[name] = await moved_input(progress.inputs[name], topic_id, translate)
                    value = msgspec.json.encode(progress)
                    await (await producer.send(state_topic_of(group), value, PROGRESS_KEY, partition=index))
