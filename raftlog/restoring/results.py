"""Describes what a restore or a rewind has done, or what it would do."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

from raftlog.client.admin.display import Description
from raftlog.record.types import TopicPartition

OnProgress: TypeAlias = Callable[[int, int], object]
"""Receives the number of records that have been copied, and the number of all records."""


class RestoredTopic(Description, frozen=True):
    """The plan or the result of :meth:`raftlog.Log.restore_topic`."""

    name: str
    cut: int
    """The number of the point."""
    point: str
    """The point's number, names and time, and how a given time was understood."""
    partitions: int
    config: dict[str, Any]
    """The topic's settings."""
    records: int
    groups: dict[str, dict[int, int]]
    """The groups that continue in the restored topic, each with its new offsets by partition."""
    to_rewind: list[str]
    """The pipelines with state that cannot continue until they are rewound to the point."""
    warnings: list[str]
    is_resumed: bool
    """Whether an earlier call has already begun this restore."""


class RewoundGroup(Description, frozen=True):
    """The plan or the result of :meth:`raftlog.Log.rewind_group`."""

    name: str
    cut: int
    """The number of the point."""
    point: str
    """The point's number, names and time, and how a given time was understood."""
    topics: dict[str, int]
    """The state topics and internal topics that are replaced, each with its new number of records."""
    deleted: list[str]
    """The pipeline's topics that did not exist at the point."""
    offsets: dict[TopicPartition, int]
    """Where the pipeline continues in its sources. If several stages read a topic, this is the lowest."""
    outputs: dict[TopicPartition, tuple[int, int]]
    """The first and the last offset that each partition of the sink has received since the point."""
    undo: str | None
    """The name of the point that undoes the rewind, or None if it has not been marked yet."""
    warnings: list[str]
    is_resumed: bool
    """Whether an earlier call has already begun this rewind."""
