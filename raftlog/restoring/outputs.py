"""Checks the output topics that a rewind is asked to empty, and finds the groups that read them."""

from __future__ import annotations

from collections.abc import Collection

from raftlog.errors import ConfigError
from raftlog.net.rpc import OFFSET_EARLIEST
from raftlog.processing.planning.internal_topics import offsets_at
from raftlog.restoring.results import EmptiedTopic
from raftlog.restoring.target import Target


async def check_can_be_written_again(target: Target, group: str, sources: Collection[str]) -> None:
    """Raise ConfigError unless the group's sources still have all the records that it has processed."""
    hint = "rewind without outputs, and write to a new topic, or delete the old one yourself"
    if not sources:
        raise ConfigError(
            f"cannot empty the outputs of group {group!r}, because it has no position in an existing topic",
            hint=hint,
        )
    for source in sorted(sources):
        if any((await offsets_at(target.cluster, source, OFFSET_EARLIEST)).values()):
            raise ConfigError(
                f"cannot empty the outputs of group {group!r}: the oldest records of {source!r} have been "
                "deleted, so their results could not be written again",
                hint=hint,
            )


async def describe_output(target: Target, name: str) -> EmptiedTopic:
    """Return the size and the readers of a topic, or raise UnknownTopic."""
    described = await target.admin.describe_topic(name)
    topic_id = target.topics[name].topic_id
    readers = {queue.group for queue in await target.admin.describe_queues(name)}
    for group in await target.admin.groups():
        if any(read_id == topic_id for read_id, _ in await target.recent_offsets(group)):
            readers.add(group)
    return EmptiedTopic(name, sum(partition.records for partition in described.partitions), sorted(readers))
