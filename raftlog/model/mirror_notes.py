"""The names and formats that a mirror shares with the readers of its topic, with tools and with brokers.

A *mirror* copies a Kafka topic into a raftlog topic, its *destination*. For each partition, the mirror's
group commits the destination's offset after the last copied record. The metadata of that commit is a *note*,
which describes the mirror's progress in Kafka.
"""

import re
from typing import Annotated, Final, TypeAlias

import msgspec

from raftlog.record.types import Headers

MIRROR_HEADER: Final = "raftlog.mirror"
"""The name of the header that a mirror appends to every record that it copies from Kafka. The header's value
is ``<Kafka's topic id>:<Kafka's offset>``.
"""
_GROUP_PREFIX: Final = "raftlog.mirror."
_HEADER_VALUE: Final = re.compile(rb"([\w-]{1,64}):([0-9]{1,18})")
_Count: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
"""A non-negative integer from a client. It is bounded so that brokers' calculations with it cannot
overflow.
"""


class KafkaPosition(msgspec.Struct, frozen=True):
    """How far one of Kafka's partitions has been copied."""

    topic_id: str
    offset: _Count
    """The next offset to copy."""
    record_end: _Count
    """The Kafka offset after the last copied record. Only transaction markers and aborted records lie between
    this offset and ``offset``.

    The mirror resumes reading at this offset, because Kafka can check for log truncation only at an offset
    whose leader epoch is known.
    """
    epoch: int | None = None
    """The leader epoch of the last copied record."""


class Note(msgspec.Struct, frozen=True):
    """The progress of a mirror in copying one Kafka partition, as stored with its committed offset.

    The times come from the wall clock of the mirror's worker.
    """

    destination_id: str
    position: KafkaPosition
    start_offset: _Count
    """The offset in Kafka at which copying began."""
    start_partitions: _Count
    """The number of partitions that Kafka's topic had when copying began."""
    lag: _Count = 0
    checked_ms: _Count = 0
    """When the mirror last received the partition's end offset from Kafka."""
    complete_ms: _Count = 0
    """The *complete time*: every record that Kafka had at this time has been copied. The value is 0 until the
    mirror first catches up.
    """
    unobserved_ms: _Count = 0
    """The total time for which the mirror had no contact with Kafka, because the mirror or Kafka was down."""
    stalled_ms: _Count = 0
    """How long the mirror had been behind in this partition without making progress, at the time
    ``checked_ms``.
    """
    interval_ms: _Count = 0
    """The mirror commits its next progress note within this many milliseconds, unless it is down."""
    is_waiting: bool = False
    """True if a failure currently prevents the mirror from copying. The real lag may then be higher than
    ``lag``.
    """

    def encode(self) -> str:
        """Encode this progress note as JSON, for the metadata string of a committed offset."""
        return msgspec.json.encode(self).decode()


def decode_note(metadata: str, destination_id: bytes | None = None) -> Note | None:
    """Return the mirror's progress note from the metadata of a committed offset, or None if there is none.

    Args:
        destination_id: if given, return None unless the note was written for the topic with this id. A
            restored topic inherits the notes of the original topic, which may have had more records.
    """
    try:
        note = msgspec.json.decode(metadata, type=Note)
    except msgspec.DecodeError, RecursionError:
        return None
    return note if destination_id is None or note.destination_id == destination_id.hex() else None


def position_after(headers: Headers) -> KafkaPosition | None:
    """Return the position in Kafka that follows a mirrored record, given the record's headers. Return None if
    the record was not written by a mirror.
    """
    name, value = headers[-1] if headers else ("", None)
    if name != MIRROR_HEADER or (match := _HEADER_VALUE.fullmatch(value or b"")) is None:
        return None
    topic_id, offset = match.groups()
    next_offset = int(offset) + 1
    return KafkaPosition(topic_id.decode(), offset=next_offset, record_end=next_offset)


def mirror_group(topic: str) -> str:
    """Return the name of the consumer group in which the mirror that writes to ``topic`` stores its
    progress.
    """
    return _GROUP_PREFIX + topic


def mirrored_topic(group: str) -> str | None:
    """If ``group`` belongs to a mirror, return the topic that the mirror writes to. Otherwise return None."""
    return group.removeprefix(_GROUP_PREFIX) if group.startswith(_GROUP_PREFIX) else None
