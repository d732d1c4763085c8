"""The record headers and topic names that brokers and clients use for tasks and their results."""

import re
from collections.abc import Iterable
from typing import Final, TypeAlias

Headers: TypeAlias = Iterable[tuple[str, bytes | None]]

DUE_HEADER: Final = "task.due"
"""The header of a delayed task that holds its earliest start time, in milliseconds since the epoch."""
PRIORITY_HEADER: Final = "task.priority"
PRIORITY_MAX: Final = 100
"""Priorities range from -PRIORITY_MAX to PRIORITY_MAX."""
ID_HEADER: Final = "task.id"
"""The header that holds a task's caller-supplied id."""
TOKEN_HEADER: Final = "task.token"
"""The header of a task and of its result that holds the random part of a private id."""
TOKEN_PATTERN: Final = "t[0-9a-f]{32}"
"""The form of a token. The letter keeps a custom id such as ``f"{task_id}-{uuid.hex}"`` from looking like a
private id.
"""
ONLY_FOR_HEADER: Final = "task.only_for"
"""The header of a retried task that names the only group whose queue delivers it (see :func:`only_for`)."""
_NUMBER_CHARS_MAX: Final = 18
"""Longer numbers in a header are ignored, because they may not fit into 64 bits."""
CALLER_ID_EPOCH: Final = 0x7A5C
"""The fixed producer epoch of batches that carry a task with a caller-supplied id.

Such tasks are deduplicated by the idempotent producer mechanism. The producer id is derived from the task's
id, and the task is sent as that producer's only batch. A second task with the same id therefore looks like a
resent batch to the partition.
"""

DEAD_LETTER_SUFFIX: Final = ".dead"
"""The suffix that forms the default name of a topic's dead-letter topic."""
DEAD_LETTER_GROUP_SUFFIX: Final = ".revive"
"""The suffix of an internal group's name. That group consumes a dead-letter topic as a task queue, to track
which dead letters were retried or removed.
"""
RESULTS_SUFFIX: Final = ".results"
STATE_HEADER: Final = "task.state"
TOPIC_HEADER: Final = "task.topic"
"""The name of the record header in which a task's result carries the id of the task's topic. Readers use it
to ignore results from a deleted topic that had the same name.
"""
QUEUE_HEADER: Final = "task.queue"
"""The header in which a task's result names the queue that it belongs to (see :func:`result_label`). Results
lack it if they were written below feature level 8, or in a transaction of release 1.0.
"""
REASON_HEADER: Final = "task.reason"
DONE: Final = b"done"
FAILED: Final = b"failed"
CANCELLED: Final = b"cancelled"


def due_ms(headers: Headers) -> int:
    """Return a task's earliest start time, or 0 if it may start immediately. A header that is not a number is
    ignored.
    """
    for name, value in headers:
        if name == DUE_HEADER and value is not None and value.isdigit() and len(value) <= _NUMBER_CHARS_MAX:
            return int(value)
    return 0


def priority_of(headers: Headers) -> int:
    """Return a task's priority, clamped to the valid range. A header that is not a number is ignored."""
    for name, value in headers:
        if (
            name == PRIORITY_HEADER
            and value
            and value.removeprefix(b"-").isdigit()
            and len(value) <= _NUMBER_CHARS_MAX
        ):
            return min(max(int(value), -PRIORITY_MAX), PRIORITY_MAX)
    return 0


def token_of(headers: Headers) -> str:
    """Return the token of a task or result, or an empty string. A header of another form is ignored."""
    for name, value in headers:
        if name == TOKEN_HEADER and re.fullmatch(TOKEN_PATTERN, token := (value or b"").decode("latin-1")):
            return token
    return ""


def only_for(topic: str, group: str) -> bytes:
    """Return the value of :data:`ONLY_FOR_HEADER` for a group of this topic.

    The value includes the topic, because programs copy headers to other topics, where no queue may skip the
    record.
    """
    return f"{topic}/{group}".encode()


def is_for_another_group(headers: Headers, topic: str, group: str) -> bool:
    """Return whether a record of this topic is a retry that belongs to another group."""
    for name, value in headers:
        if name == ONLY_FOR_HEADER and value is not None and value.startswith(only_for(topic, "")):
            return value != only_for(topic, group)
    return False


def result_key(partition: int, offset: int) -> bytes:
    """Return the record key under which a task's result is stored.

    All groups use the same key for a task. A header says which queue a result belongs to.
    """
    return b"%d-%d" % (partition, offset)


def result_label(group: str, life: int) -> bytes:
    """Return the value of :data:`QUEUE_HEADER` for the results of one group, in one life of its queue."""
    return b"%d:%s" % (life, group.encode())


def dead_letter_admin_group(topic: str) -> str:
    """Return the name of the internal consumer group that tracks which dead-lettered tasks were retried or
    removed.
    """
    return topic[:200] + DEAD_LETTER_GROUP_SUFFIX
