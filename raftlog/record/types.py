"""What users see of records: the record itself, and where it is in a topic."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Final, Generic, NamedTuple, TypeAlias

import msgspec

from raftlog.record.value_types import MaybeNone, RecordT

Headers: TypeAlias = tuple[tuple[str, bytes | None], ...]

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_FIRST: Final = datetime.min.replace(tzinfo=UTC)
_LAST: Final = datetime.max.replace(tzinfo=UTC)


class TopicPartition(NamedTuple):
    """A partition of a topic. Methods that expect one also accept a plain ``(topic, partition)`` tuple."""

    topic: str
    partition: int


class Record(msgspec.Struct, Generic[RecordT], frozen=True, gc=False):
    """One record as a consumer returns it.

    ``key`` and ``value`` are the bytes in the log, or None. If the consumer has a deserializer, ``value`` is
    its result: annotate ``Record[bytes]`` or ``Record[Order]``. Records are not tracked by the garbage
    collector: a value exists before its record, so it cannot refer back to it.
    """

    topic: str
    partition: int
    offset: int
    timestamp_ms: int
    """Milliseconds since the epoch, set by the producer, or by the broker if the topic says so
    (``message_timestamp_type``); -1 if a foreign producer set none. Producers may set any number, for example
    microseconds by mistake."""
    key: bytes | None
    value: RecordT | MaybeNone
    headers: Headers = ()

    @property
    def datetime(self) -> datetime:
        """``timestamp_ms`` as an aware datetime in UTC. Python has none before the year 1 or after 9999: the
        first or last one stands for such a time."""
        try:
            return _EPOCH + timedelta(milliseconds=self.timestamp_ms)
        except OverflowError:
            return _FIRST if self.timestamp_ms < 0 else _LAST


class RecordMetadata(msgspec.Struct, frozen=True, gc=False):
    """Where a record was written. ``offset`` is -1 if no acknowledgement was requested (acks=0).
    ``timestamp_ms`` is the producer's."""

    topic: str
    partition: int
    offset: int
    timestamp_ms: int


class BatchRange(msgspec.Struct, frozen=True, gc=False):
    """Where the ``count`` records of one batch were written: offsets ``base_offset`` to
    ``base_offset + count - 1``."""

    topic: str
    partition: int
    base_offset: int
    count: int
