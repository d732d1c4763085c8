"""Describes what a restore or a rewind has done, or what it would do."""

from collections.abc import Callable
from typing import Any, TypeAlias

from raftlog.client.admin.display import Description
from raftlog.record.types import TopicPartition

OnProgress: TypeAlias = Callable[[int, int], object]
"""A callback that receives the number of records copied so far, and the total number to copy."""


class RestoredTopic(Description, frozen=True):
    """The plan or the result of :meth:`raftlog.Log.restore_topic`."""

    name: str
    cut: int
    """The number of the restore point."""
    point: str
    """A description of the restore point for users, with its number, names and time."""
    partitions: int
    config: dict[str, Any]
    """The topic's settings."""
    records: int
    groups: dict[str, dict[int, int]]
    """The groups that continue in the restored topic, each with its new offsets by partition."""
    to_rewind: list[str]
    """The pipelines with state that cannot continue until they are rewound to the restore point."""
    warnings: list[str]
    is_resumed: bool
    """Whether an earlier call has already begun this restore."""


class EmptiedTopic(Description, frozen=True):
    """An output topic that :meth:`raftlog.Log.rewind_group` empties."""

    name: str
    records: int
    """The number of records that the topic had."""
    readers: list[str]
    """The groups and queues that had a position in the topic."""


class RewoundGroup(Description, frozen=True):
    """The plan or the result of :meth:`raftlog.Log.rewind_group`."""

    name: str
    cut: int | None
    """The number of the restore point, or None for a rewind to "earliest"."""
    point: str
    """A description of the restore point for users, with its number, names and time."""
    topics: dict[str, int]
    """The state topics and internal topics that are replaced, each with its new number of records."""
    deleted: list[str]
    """The pipeline's topics that did not exist at the restore point."""
    offsets: dict[TopicPartition, int]
    """The offsets at which the pipeline continues in its source topics. If several stages read a partition,
    this is the lowest of their offsets.
    """
    outputs: dict[TopicPartition, tuple[int, int]]
    """The first and the last offset that each partition of the sink has received since the restore point."""
    undo: str | None
    """The name of the restore point that undoes the rewind, or None if that point has not been taken yet."""
    warnings: list[str]
    is_resumed: bool
    """Whether an earlier call has already begun this rewind."""
    emptied: tuple[EmptiedTopic, ...] = ()
    """The topics that the argument ``outputs`` has named."""
