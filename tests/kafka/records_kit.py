"""Helpers that test_records.py shares with other tests."""

from __future__ import annotations

import uuid
from datetime import timedelta
from typing import Any

from raftlog import Log
from raftlog.kafka.apis import APIS
from raftlog.kafka.entities import API_KEYS
from raftlog.record.batch import BatchHeader
from raftlog.record.codec import decode_batch
from tests.kafka.kafka_kit import Client

SECONDS_30 = timedelta(seconds=30)


def topic_id(log: Log, name: str) -> uuid.UUID:
    return uuid.UUID(hex=log.describe_topic(name).topic_id)


def versions(name: str) -> range:
    api = APIS[API_KEYS[name]]
    return range(api.lowest, api.highest + 1)


def produced(client: Client, version: int, topic: Any, *batches: tuple[int, bytes], **values: Any) -> Any:
    data = [{"index": partition, "records": batch} for partition, batch in batches]
    named = {"topic_id": topic} if isinstance(topic, uuid.UUID) else {"name": topic}
    given = {"acks": -1, "timeout": SECONDS_30, "topic_data": [named | {"partition_data": data}]} | values
    (answer,) = client.ask("produce", version, **given).responses
    return answer.partition_responses


def fetch_values(
    topic: Any, *offsets: int, each: dict[str, Any] | None = None, **values: Any
) -> dict[str, Any]:
    wanted = [
        {"partition": partition, "fetch_offset": offset, "partition_max_bytes": 1 << 20} | (each or {})
        for partition, offset in enumerate(offsets)
    ]
    named = {"topic_id": topic} if isinstance(topic, uuid.UUID) else {"topic": topic}
    return {"max_wait": SECONDS_30, "min_bytes": 1, "topics": [named | {"partitions": wanted}]} | values


def fetched(client: Client, version: int, topic: Any, *offsets: int, **values: Any) -> Any:
    (answer,) = client.ask("fetch", version, **fetch_values(topic, *offsets, **values)).responses
    return answer.partitions


def values_in(row: Any) -> list[bytes | None]:
    """Return the values in one partition of a Fetch response, without transaction markers."""
    records, found = row.records, []
    while records:
        header = BatchHeader.parse(records)
        if not header.is_control:
            found += [each.value for each in decode_batch(records[: header.size], "t", 0)]
        records = records[header.size :]
    return found
