"""What the writer of a fixture and its test share: the folder's layout, the manifest and a few helpers.

Every release since level 1 runs this module and those in ``features/``. They therefore import only
``raftlog`` itself at the top, and use newer names inside the functions that need them.
"""

from __future__ import annotations

import json
import time
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Self

import raftlog

HERE = "/proc/self/cwd"
"""The path of the fixture's folder, which is the working directory of both the writer and the test.

A cluster stores the absolute path of its archive, and an Iceberg table stores those of its files. With this
Linux link, the stored paths are valid wherever the fixture is unpacked.
"""
ARCHIVE = f"file://{HERE}/archive"
ARCHIVE_LEVEL = 5
LAST_LEVEL_OF_1X = 12
CLUSTER = "local"
"""The cluster's name, which ``LocalCluster`` does not let us choose."""
BROKERS = 3

MINUTE_MS = 60_000
DUE_AFTER_MS = 7 * MINUTE_MS
"""Timers, delayed tasks and schedules become due this long after the writer started. It ends before that."""
OPENED_AFTER_MS = 10 * MINUTE_MS
"""The test sets its clock to this long after the writer started."""
NOON_MS = 1_767_268_800_000
"""The base of all event times: noon UTC on 1 January 2026."""
FOREVER = {"retention_ms": 10**13}
"""The settings of a topic whose records have old event times, so that retention keeps them."""


@dataclass
class Manifest:
    """Describes how a fixture was written. It holds no expected results, only what differs between runs."""

    level: int
    commit: str
    started_ms: int
    boot_id: str
    was_killed: bool
    notes: dict[str, Any] = field(default_factory=dict)
    """Values that the cluster has chosen, such as the ids of tasks."""
    is_restored: bool = False
    """Whether the test has restored the brokers' folders from the archive."""

    @classmethod
    def begin(cls, level: int, commit: str, *, was_killed: bool = False) -> Self:
        """Return the manifest of a fixture whose writer starts now."""
        boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return cls(level, commit, time.time_ns() // 10**6, boot_id, was_killed)

    @property
    def due_ms(self) -> int:
        """The time, on a whole minute, of everything that becomes due between the writer and the test."""
        return (self.started_ms + DUE_AFTER_MS) // MINUTE_MS * MINUTE_MS

    def save(self) -> None:
        Path("manifest.json").write_text(json.dumps(asdict(self), indent=1))

    @classmethod
    def load(cls) -> Self:
        return cls(**json.loads(Path("manifest.json").read_text()))


def read(log: raftlog.Log, topic: str, **settings: Any) -> list[raftlog.Record]:
    """Return all records of a topic, ordered by partition and offset."""
    with log.consumer(topic, **settings) as consumer:
        return sorted(consumer.records(until="end"), key=lambda record: (record.partition, record.offset))


def values(log: raftlog.Log, topic: str, **settings: Any) -> list[bytes | None]:
    """Return the values of all records of a topic, ordered by partition and offset."""
    return [record.value for record in read(log, topic, **settings)]


def send(log: raftlog.Log, topic: str, *values: bytes, **fields: Any) -> None:
    """Write records that differ only in their values, and wait until they are acknowledged."""
    with log.producer() as producer:
        for value in values:
            producer.send(topic, value, **fields)
