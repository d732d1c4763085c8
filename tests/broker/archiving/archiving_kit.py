"""Helpers that test_archiving.py shares with other tests."""

from __future__ import annotations

from typing import Any

from raftlog import aio
from tests.broker.host_kit import SEGMENT_BYTES, Host


class Archived(Host):
    """A cluster with an archive, and one topic whose replicas keep little data locally."""

    def __init__(self, seed: int, brokers: int = 3, **topic: Any) -> None:
        settings = {"local_retention_bytes": 2 * SEGMENT_BYTES, **topic}
        super().__init__(seed, brokers, topic=settings, archive="sim://bucket/folder")

    def log(self, node: str) -> aio.Log:
        """Return a Log for the simulated process ``node``."""
        return aio.Log(self.cluster.bootstrap, lambda _: self.cluster.client(node))

    @property
    def store(self) -> Any:
        return self.cluster.store

    def are_small(self, end: int) -> bool:
        """Return whether all replicas have dropped their local records below ``end``."""
        replicas = [self.find(broker_id) for broker_id in self.cluster.disks]
        return all(replica is not None and replica.log.start_offset >= end for replica in replicas)

    def check(self) -> None:
        """Check that a new consumer reads every record."""
        records = self.consume()
        assert [record.offset for record in records] == list(range(self.count))
        assert [int(record.value.partition(b":")[0]) for record in records] == list(range(self.count))
