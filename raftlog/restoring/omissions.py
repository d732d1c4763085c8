"""Describes what the restore of a topic does not bring back, and what the user can do about it."""

from collections.abc import Mapping
from contextlib import aclosing
from typing import Final

from raftlog.archive.cuts import Cut
from raftlog.archive.records import read_batches
from raftlog.archive.topics import ArchivedTopics
from raftlog.config import TopicConfig
from raftlog.restoring.copies import PartitionCopy, TopicCopy
from raftlog.restoring.target import Target
from raftlog.util.names import name_with_suffix
from raftlog.util.units import format_setting

_SHORT_RETENTION_MS: Final = 86_400_000


def side_name(topic: str, topic_id: bytes) -> str:
    """Suggest an alternative name for restoring a topic that reused the name of a deleted topic.

    With that name, both topics can be restored side by side.
    """
    return name_with_suffix(topic, f".{topic_id.hex()[:6]}")


def append_command(target: Target, source: str, topic: str) -> str:
    """Format the command that appends all records of ``source`` to ``topic``."""
    read = target.command("raftlog consume --json", source)
    write = target.command("raftlog produce --json --by-key", topic)
    return f"{read.removesuffix('`')} | {write.removeprefix('`')}"


async def later_topic_warnings(target: Target, name: str, last_cuts: Mapping[bytes, Cut]) -> list[str]:
    """Return warnings about records that were written under this topic name after the topic was recreated.

    Those records belong to later topics with the same name, so the restored topic will not have them.
    """
    # ``last_cuts`` has the last cluster snapshot of each later topic, by topic id. Some of those topics may
    # already have been restored under another name.
    restored_names = {
        restore.source_id: topic for topic, restore in target.restores.items() if restore.is_complete
    }
    warnings = []
    for topic_id, cut in last_cuts.items():
        archived = await ArchivedTopics.read(target.bucket, cut)
        side_by_side_name = side_name(name, topic_id)
        if archived.origin_of(topic_id) is not None:
            # This topic was only a copy from an earlier restore, and the user has deleted it to undo that
            # restore. The user does not want its records, so no warning is needed.
            continue

        later = TopicCopy(target.bucket, archived, name, side_by_side_name)
        await later.load()
        if later.records:
            restore = target.command("raftlog topics restore", name, from_=cut.number, as_=side_by_side_name)
            remedy = f"To append them, run {restore} and {append_command(target, side_by_side_name, name)}"
            if topic_id in restored_names:
                remedy = f"They are in topic {restored_names[topic_id]!r}"
            warnings.append(
                f"the topic lacks the {later.records:,} record(s) of a later topic of that name. {remedy}. "
                "Readers of that later topic get them a second time once they are appended"
            )
    return warnings


async def queue_and_schedule_warnings(target: Target, copy: TopicCopy) -> list[str]:
    """Return a warning for each of the topic's task queues and schedules, which a restore does not bring
    back.
    """
    warnings = []
    for group in copy.queues:
        resets = []
        for partition in copy.partitions:
            # An offset of 0 needs no reset, because the group gets all records again anyway.
            if offset := await _first_unfinished(partition, group):
                reset = target.command(
                    "raftlog groups reset --create",
                    group,
                    copy.name,
                    to=offset,
                    partition=partition.source.index,
                )
                resets.append(reset)

        remedy = (
            ". If it is a processor, it can continue at the first record that was unfinished at this "
            f"point instead: keep it stopped until you have run {', '.join(resets)}"
        )
        warnings.append(
            f"group {group!r} does not return, because it read the topic as a task queue, so it gets all "
            f"records again{remedy if resets else ''}"
        )

    schedules = sorted({name for partition in copy.partitions for name in partition.source.schedules})
    return warnings + [f"schedule {name!r} does not return, so set it again" for name in schedules]


async def _first_unfinished(partition: PartitionCopy, group: str) -> int:
    """Return the offset that a task queue's first unfinished record has in the restored partition."""
    finished = partition.source.queues.get(group, ())
    restored_offsets = await partition.translate(bound for bounds in finished for bound in bounds)

    offset = 0
    # Find the first gap between the queue's ranges of finished tasks. Compare the offsets in the restored
    # topic instead of the original ones, because the original has transaction markers, which would look like
    # gaps.
    for start, end in finished:
        if restored_offsets[start] <= offset:
            offset = restored_offsets[end]
    return offset


async def retention_warnings(target: Target, copy: TopicCopy) -> list[str]:
    """Return a warning for each retention setting that would delete the restored records again."""
    config = TopicConfig.model_validate(copy.source.config)
    warnings = []
    if not config.has_retention or not copy.records:
        return []

    retention_bytes = config.retention_bytes
    age_ms = config.retention_ms
    if retention_bytes is not None and any(
        partition.source.size > retention_bytes for partition in copy.partitions
    ):
        warnings.append(
            f"the restored retention_bytes={format_setting('retention_bytes', retention_bytes)} deletes "
            "the oldest records again within seconds; if that setting was the mistake, choose the point "
            "before it from " + target.command("raftlog archive points", topic=copy.source.name)
        )
    # Retention counts the age of restored records from the restore, so they get a full ``age_ms`` again. Warn
    # only if that time is short, or if some records are already older than the limit.
    if age_ms is not None and (
        age_ms < _SHORT_RETENTION_MS or await _has_records_older_than(target, copy, age_ms)
    ):
        warnings.append(
            f"the restored retention_ms deletes the records again {format_setting('retention_ms', age_ms)} "
            "after the restore; to keep them, run "
            + target.command("raftlog topics alter", copy.name, reset="retention_ms")
        )
    return warnings


async def _has_records_older_than(target: Target, copy: TopicCopy, age_ms: int) -> bool:
    for partition in copy.partitions:
        async with aclosing(read_batches(target.bucket, partition.source)) as batches:
            first = await anext(batches, None)
        if first is not None and first.header.max_timestamp < target.cluster.runtime.wall_ms() - age_ms:
            return True
    return False
