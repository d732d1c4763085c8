"""A topic that has been compacted, one with altered settings, and one whose first records were deleted."""

from __future__ import annotations

from waiting import until

import raftlog
from tests.stored.fixture import Manifest, read, send

LEVEL = 2
KEYS = 5
CHANGES = [(b"key %d" % (number % KEYS), b"%04d" % number * 1000) for number in range(60)]
HISTORY = [(b"unchanged", b"kept"), (b"deleted", b"gone"), (b"deleted", None), *CHANGES]
SETTINGS = {"cleanup_policy": "compact", "segment_bytes": 64 << 10, "min_cleanable_dirty_ratio": 0.01}


def write(log: raftlog.Log, manifest: Manifest) -> None:
    log.create_topic("compacted", config=SETTINGS)
    with log.producer(compression="none", linger_ms=0) as producer:
        for key, value in HISTORY:
            producer.send("compacted", value, key=key).result()
    until("the topic is compacted", lambda: len(read(log, "compacted")) < len(HISTORY) // 2, every_s=0.2)

    log.create_topic("trimmed")
    log.alter_topic("trimmed", {"retention_ms": 10**12})
    send(log, "trimmed", b"0", b"1", b"2", b"3")
    log.delete_records("trimmed", {("trimmed", 0): 3})


def check(log: raftlog.Log, manifest: Manifest) -> None:
    records = read(log, "compacted")
    assert len(records) < len(HISTORY) // 2
    assert [(each.key, each.value) for each in records] == [HISTORY[each.offset] for each in records]

    send(log, "compacted", b"new", key=b"key 0")
    with log.table("compacted") as table:
        assert dict(table) == {b"unchanged": b"kept", **dict(CHANGES), b"key 0": b"new"}

    assert log.describe_topic("trimmed").config["retention_ms"] == 10**12
    assert [(each.offset, each.value) for each in read(log, "trimmed")] == [(3, b"3")]
