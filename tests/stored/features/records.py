"""Topics with each compression, every field of a record, changed settings, and retention."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from waiting import until

import raftlog
from tests.stored.fixture import FOREVER, NOON_MS, Manifest, read, send, values

LEVEL = 1
COMPRESSIONS = ("none", "lz4", "zstd")
HEADERS = (("traceparent", b"00-1"), ("empty", b""), ("none", None), ("traceparent", b"\xff\x00"))
RETAINED = [b"%06d" % number * 1300 for number in range(60)]
RETAINED_FROM = 36
INTERVAL = {"flush": "interval", "flush_interval_ms": 50, "unclean_leader_election": True}


def mixed_records() -> Iterator[dict[str, Any]]:
    """Yield records with and without keys, headers and values, whose timestamps are out of order."""
    for number in range(40):
        special_values = {7: None, 8: b""}
        yield {
            "partition": number % 2,
            "key": None if number % 3 == 0 else b"key %d" % (number % 7),
            "value": special_values.get(number % 10, b"value %d " % number * 4),
            "headers": HEADERS[: number % 5],
            "timestamp_ms": NOON_MS + number * 1000 - (number % 4) * 5000,
        }


def write(log: raftlog.Log, manifest: Manifest) -> None:
    for compression in COMPRESSIONS:
        log.create_topic(compression, partitions=2, config=FOREVER)
        with log.producer(compression=compression) as producer:
            for record in mixed_records():
                producer.send(compression, **record)

    for name in ("deleted", "recreated"):
        log.create_topic(name)
        send(log, name, b"gone")
        log.delete_topic(name)
    log.create_topic("recreated", replication_factor=1)
    log.create_topic("grown", config={"max_message_bytes": 500_000})
    log.add_partitions("grown", 2, allow_key_reorder=True)
    for name in ("recreated", "grown"):
        send(log, name, b"old", partition=0)

    # Killed brokers whose files were copied cannot prove that they have the unsynced records of such a topic.
    # Its election would wait for half a minute, as after a power failure.
    if not manifest.was_killed:
        log.create_topic("interval", config=INTERVAL)
        send(log, "interval", b"old")

    log.create_topic("retained", config={"segment_bytes": 64 << 10, "retention_bytes": 128 << 10})
    with log.producer(compression="none", linger_ms=0) as producer:
        for value in RETAINED:
            producer.send("retained", value).result()
    until(
        "retention has deleted the oldest segments",
        lambda: log.describe_topic("retained").partitions[0].start_offset == RETAINED_FROM,
    )


def check(log: raftlog.Log, manifest: Manifest) -> None:
    for compression in COMPRESSIONS:
        check_mixed_records(log, compression)

    assert "deleted" not in log.topics()
    assert [len(each.replicas) for each in log.describe_topic("recreated").partitions] == [1]
    assert [len(each.replicas) for each in log.describe_topic("grown").partitions] == [3, 3, 3]
    assert log.describe_topic("grown").config["max_message_bytes"] == 500_000
    for name in ("recreated", "grown"):
        check_appends(log, name)
    if not manifest.was_killed:
        assert log.describe_topic("interval").config.items() >= INTERVAL.items()
        check_appends(log, "interval")

    retained = [(record.offset, record.value) for record in read(log, "retained")]
    assert retained == list(enumerate(RETAINED))[RETAINED_FROM:]


def check_appends(log: raftlog.Log, topic: str) -> None:
    send(log, topic, b"new", partition=0)
    assert values(log, topic) == [b"old", b"new"], topic


def check_mixed_records(log: raftlog.Log, topic: str) -> None:
    expected = sorted(mixed_records(), key=lambda record: record["partition"])
    records = read(log, topic)
    assert [{name: getattr(record, name) for name in expected[0]} for record in records] == expected, topic
    assert [record.offset for record in records] == [*range(20), *range(20)], topic
