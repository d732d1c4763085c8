"""What makes a record a task, or the result of one: the headers that brokers and clients both read."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, TypeAlias

Headers: TypeAlias = Iterable[tuple[str, bytes | None]]

DUE_HEADER: Final = "task.due"
"""Of a delayed task: the time before which it is not to be done, in milliseconds since the epoch."""
PRIORITY_HEADER: Final = "task.priority"
PRIORITY_MAX: Final = 100
"""Priorities reach from the negative of this to this."""
ID_HEADER: Final = "task.id"
"""The id that its caller gave a task."""
OWN_ID_EPOCH: Final = 0x7A5C
"""A task with such an id is the only batch of a producer with this epoch, whose id follows from the task's.
So a partition knows it again as it knows any batch that is sent twice."""

DEAD_ENDING: Final = ".dead"
"""Of the topic with the dead letters of another one, unless somebody names one."""
REVIVE_ENDING: Final = ".revive"
"""Of the group whose queue, on a topic of dead letters, notes which of them were retried or removed."""
RESULTS_ENDING: Final = ".results"
STATE_HEADER: Final = "task.state"
TOPIC_HEADER: Final = "task.topic"
"""Of a result: the id of the queue's topic. An older one of the same name may have left results."""
REASON_HEADER: Final = "task.reason"
DONE: Final = b"done"
FAILED: Final = b"failed"
CANCELLED: Final = b"cancelled"


def due_ms(headers: Headers) -> int:
    """When a task may be done; 0: at once. A header that is no number says nothing."""
    for name, value in headers:
        if name == DUE_HEADER and value is not None and value.isdigit() and len(value) < 19:
            return int(value)
    return 0


def priority_of(headers: Headers) -> int:
    """The priority of a task, within the limits. A header that is no number says nothing."""
    for name, value in headers:
        if name == PRIORITY_HEADER and value and value.removeprefix(b"-").isdigit() and len(value) < 19:
            return min(max(int(value), -PRIORITY_MAX), PRIORITY_MAX)
    return 0


def result_key(partition: int, offset: int) -> bytes:
    """The key of a task's result."""
    return b"%d-%d" % (partition, offset)


def revive_group(topic: str) -> str:
    """The group that notes which dead letters of a queue were retried or removed."""
    return topic[:200] + REVIVE_ENDING
