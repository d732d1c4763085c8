"""Finds the offsets that groups had at a restore point, and translates them to offsets in a restored
topic.
"""

import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial

import msgspec

from raftlog.archive.bucket import Bucket
from raftlog.archive.points import resolve_point
from raftlog.archive.records import count_below, last_record_with
from raftlog.archive.topics import ArchivedPartition, ArchivedTopics
from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.consumer.missed_tombstones import TombstoneWatch
from raftlog.errors import DataNotFound, OffsetOutOfRange, StateMismatch, UnknownTopic
from raftlog.model.pipeline_layout import state_topic_of
from raftlog.model.state_records import REPLAY_EFFECTS
from raftlog.model.table_findings import TABLE_RANGE, TABLES_PREFIX, parse_former_ids, with_former_ids
from raftlog.net.rpc_groups import GroupOffset
from raftlog.net.rpc_records import READ_UNCOMMITTED
from raftlog.processing.stateful_stage.progress_records import last_progress_record
from raftlog.processing.stored_state.layout import PROGRESS_KEY, InputProgress, Progress
from raftlog.record.types import Record, TopicPartition
from raftlog.restoring.copies import in_parallel
from raftlog.restoring.target import Target


def _decoded(records: Iterable[Record | None], *, skips_invalid: bool = False) -> dict[int, Progress]:
    progress_by_partition = {}
    for record in records:
        try:
            if record is not None:
                progress_by_partition[record.partition] = msgspec.json.decode(
                    record.value or b"", type=Progress
                )
        except msgspec.DecodeError as error:
            if not skips_invalid:
                raise StateMismatch(f"the state has an invalid progress record: {error}") from error
    return progress_by_partition


async def progress_at(bucket: Bucket, archived: ArchivedTopics, group: str) -> dict[int, Progress]:
    """Return the input positions that each partition of a group's state topic stored at a restore point."""
    if state_topic_of(group) not in archived.topics:
        return {}
    topic = archived.topic(state_topic_of(group))

    async def find(index: int) -> Record | None:
        return await last_record_with(
            bucket, await archived.partition(topic, index, "read_committed"), PROGRESS_KEY
        )

    return _decoded(await in_parallel(find, range(len(topic.partitions))))


async def progress_now(target: Target, group: str, *, skips_invalid: bool = False) -> dict[int, Progress]:
    """Return the input positions that each partition of a group's state topic stores now. The result is empty
    if that topic is missing or still being restored.

    Args:
        skips_invalid: Leave out a partition whose progress record is damaged, instead of raising
            StateMismatch. Damaged state is a reason to rewind, so it must not prevent the rewind.
    """
    topic = target.topics.get(state_topic_of(group))
    cluster = target.cluster
    if topic is None or topic.is_restoring:
        return {}
    views = (await cluster.topic(topic.name, timeout=CALL_TIMEOUT_S)).partitions
    records = await in_parallel(partial(last_progress_record, cluster, READ_UNCOMMITTED), views)
    return _decoded(records, skips_invalid=skips_invalid)


async def moved_input(
    old: InputProgress, topic_id: bytes, translate: Callable[[list[int]], Awaitable[dict[int, int]]]
) -> InputProgress:
    """Translate a pipeline's position in a source topic to the same position in the restored copy of that
    topic.

    ``topic_id`` is the id of the restored copy.
    """
    new = await translate([old.offset, old.load_until])
    load_until = new[old.load_until] if new[old.load_until] > new[old.offset] else 0
    return msgspec.structs.replace(
        old, topic_id=topic_id.hex(), offset=new[old.offset], load_until=load_until
    )


def offsets_in(row: GroupOffset) -> list[int]:
    """Return all offsets in an offset commit that a restore has to translate.

    These are the committed offset itself, and any offsets that a table sink has stored in the commit's
    metadata.
    """
    offsets = [row.offset]
    if row.metadata.startswith(TABLES_PREFIX):
        for _, origin, position, *_ in TABLE_RANGE.findall(row.metadata):
            offsets += (int(origin), int(position))
    return offsets


def moved_offset(old: GroupOffset, topic_id: bytes, new: Mapping[int, int]) -> GroupOffset:
    """Translate a committed offset for a restored copy of its topic. The Raft term and the metadata that
    apply only to the original topic are dropped.

    Args:
        new: The translation of the offsets that :func:`offsets_in` returns.
    """

    def move_table(match: re.Match[str]) -> str:
        table, origin, position, _, stored_id, stored = match.groups()
        before = f"{stored_id or old.topic_id.hex()}.{stored or position}"
        return f"{table}={new[int(origin)]}-{new[int(position)]}^{before}"

    metadata = TombstoneWatch().take_note(old).metadata
    if metadata.startswith(TABLES_PREFIX):
        former_ids = (old.topic_id.hex(), *parse_former_ids(metadata))
        metadata = with_former_ids(TABLE_RANGE.sub(move_table, metadata), former_ids)
    return GroupOffset(topic_id, old.partition, new[old.offset], metadata=metadata)


def has_missed_records(reader: GroupOffset, partition: ArchivedPartition) -> bool:
    """Return whether records or tombstones were removed from a partition before a group had read them.

    After a restore, the group could not detect this itself, because the restored records get new offsets.
    """
    watch = TombstoneWatch()
    watch.take_note(reader)
    needed_from = max(reader.offset, watch.needed_from(reader.topic_id, reader.partition))
    if reader.offset <= partition.start:
        return reader.offset < partition.start
    return needed_from < partition.removed_tombstones_end


class Lineage:
    """Translates the offsets that a topic had at a restore point to offsets in the present topic of that
    name.

    The topic may have been deleted and restored several times since then, and each restore renumbers its
    records.
    """

    def __init__(self, target: Target) -> None:
        self._target = target
        self._topics_by_cut: dict[int, ArchivedTopics] = {}

    async def _restores_of(self, name: str, topic_id: bytes) -> list[tuple[ArchivedTopics, bytes]]:
        """Return the chain of restores that led from the topic ``topic_id`` to the present topic called
        ``name``.

        The oldest restore comes first. Each item holds the restore point that was used, and the id that the
        topic had at that point.
        """
        target = self._target
        if name not in target.topics:
            raise UnknownTopic(
                f"the group reads topic {name!r}, which has been deleted",
                topic=name,
                hint=f"first run {target.command('raftlog topics restore', name)}",
            )

        # Walk back from the present topic, through the topics that each was restored from.
        chain: list[tuple[ArchivedTopics, bytes]] = []
        current_id = target.topics[name].topic_id
        origin = target.restores.get(name)
        while current_id != topic_id:
            if origin is None:
                raise OffsetOutOfRange(
                    f"topic {name!r} has been deleted and created again, so the point's offsets do not apply",
                    hint="choose a later point, or delete the new topic and restore the old one",
                )
            archived = await self._topics_at_origin(name, origin.cut)
            chain.insert(0, (archived, origin.source_id))
            current_id = origin.source_id
            origin = archived.origin_of(current_id)
        return chain

    async def _topics_at_origin(self, name: str, cut_number: int) -> ArchivedTopics:
        """Return the topics of the restore point from which the topic ``name`` was restored."""
        target = self._target
        if cut_number not in self._topics_by_cut:
            try:
                _, cut = await resolve_point(target.bucket, cut_number, target.cluster.runtime.wall_ms())
            except DataNotFound as error:
                raise OffsetOutOfRange(
                    f"topic {name!r} was restored from point {cut_number}, which has expired, so its "
                    "earlier offsets cannot be translated",
                    hint="choose a point after that restore",
                ) from error
            self._topics_by_cut[cut_number] = await ArchivedTopics.read(target.bucket, cut)
        return self._topics_by_cut[cut_number]

    async def translate(self, place: TopicPartition, topic_id: bytes, offsets: list[int]) -> dict[int, int]:
        """Map offsets in the topic with this id to offsets in the present topic of the same name.

        Raises:
            UnknownTopic, OffsetOutOfRange: The present topic does not have the first of the offsets.
        """
        translated = {offset: offset for offset in offsets}
        for archived, source_id in await self._restores_of(place.topic, topic_id):
            topic = next(topic for topic in archived.topics.values() if topic.topic_id == source_id)
            source = await archived.partition(topic, place.partition, "read_committed")
            first_offset = translated[offsets[0]]
            if not source.start <= first_offset <= source.end:
                raise OffsetOutOfRange(
                    f"the reader was at offset {first_offset} of {source}, but the topic was restored "
                    f"from point {archived.cut.number}, where it had offsets {source.start} to {source.end}",
                    hint=f"rewind to point {archived.cut.number}; {REPLAY_EFFECTS}",
                )

            # A restore numbers the records from 0, so a new offset is the number of records below the old
            # one.
            counts = await count_below(self._target.bucket, source, translated.values())
            translated = {original: counts[offset] for original, offset in translated.items()}
        return translated
