"""Dumps everything that can be read from a cluster as JSON. The release that wrote the data records this
dump, and the current code must produce the same. Both run this module, so it uses only the public API of the
first release.
"""

import hashlib
from typing import Any

import raftlog

SHOWN_BYTES = 64
"""Longer values are replaced by a digest."""


def contents(log: raftlog.Log) -> dict[str, Any]:
    """Return the topics, their committed and uncommitted records, the groups and the transactions."""
    names = log.topics()
    return {
        "topics": {name: topic(log, name) for name in names},
        "committed": {name: records(log, name, "read_committed") for name in names},
        "all": {name: records(log, name, "read_uncommitted") for name in names},
        "groups": {name: group(log, name) for name in log.groups()},
        "transactions": {each.transactional_id: transaction(each) for each in log.transactions()},
        "open": [[each.topic, each.partition, each.first_offset] for each in open_transactions(log)],
    }


def topic(log: raftlog.Log, name: str) -> dict[str, Any]:
    """Return a topic's settings, and the start offset and replica count of each partition."""
    found = log.describe_topic(name)
    starts = [partition.start_offset for partition in found.partitions]
    copies = [len(partition.replicas) for partition in found.partitions]
    return {"config": found.config, "starts": starts, "copies": copies}


def records(log: raftlog.Log, name: str, isolation: str) -> list[list[Any]]:
    """Return all records that a consumer with this isolation reads, sorted by partition and offset."""
    with log.consumer(name, isolation=isolation) as consumer:
        return sorted(record(each) for each in consumer.records(until="end"))


def record(each: raftlog.Record) -> list[Any]:
    """Return all fields of a record as a JSON list."""
    headers = [[name, text(value)] for name, value in each.headers]
    return [each.partition, each.offset, each.timestamp_ms, text(each.key), text(each.value), headers]


def text(value: bytes | None) -> str | None:
    """Convert bytes to a JSON string, or to a digest if they are long."""
    if value is None or len(value) <= SHOWN_BYTES:
        return None if value is None else value.decode("latin-1")
    return f"{len(value)} bytes, sha256 {hashlib.sha256(value).hexdigest()}"


def group(log: raftlog.Log, name: str) -> list[list[Any]]:
    """Return a group's committed offsets and their metadata."""
    return sorted(
        [each.topic, each.partition, each.committed, each.metadata]
        for each in log.describe_group(name).offsets
        if each.committed is not None
    )


def transaction(each: Any) -> dict[str, Any]:
    """Describe one transactional id, without the timestamps that its coordinator assigns."""
    partitions = [[*partition] for partition in each.partitions]
    return {
        "state": each.state,
        "producer": [each.producer_id, each.epoch],
        "partitions": partitions,
        "groups": each.groups,
        "timeout_ms": each.timeout_ms,
    }


def open_transactions(log: raftlog.Log) -> list[Any]:
    """Return the open transactions of all topics, which block ``read_committed`` consumers."""
    return [each for name in log.topics() for each in log.open_transactions(name)]
