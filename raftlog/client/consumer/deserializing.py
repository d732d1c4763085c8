"""Calls a consumer's ``value_deserializer``."""

from collections.abc import Callable
from typing import Any

from raftlog.errors import DeserializationError
from raftlog.record.types import Record


def deserialized(record: Record, deserializer: Callable[[bytes], Any]) -> Record:
    """Return the record with its value deserialised. A tombstone is returned unchanged.

    Raises:
        DeserializationError: The deserializer raised an exception.
    """
    if record.value is None:
        return record

    try:
        value = deserializer(record.value)
    except Exception as error:  # user code: any exception concerns only this record
        raise DeserializationError(
            f"cannot deserialise {record.topic}[{record.partition}] at offset {record.offset}: {error!r}",
            topic=record.topic,
            partition=record.partition,
            offset=record.offset,
        ) from error

    # The arguments are positional, because this runs once for each record.
    return Record(
        record.topic, record.partition, record.offset, record.timestamp_ms, record.key, value, record.headers
    )
