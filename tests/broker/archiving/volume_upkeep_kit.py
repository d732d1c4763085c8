"""Helpers that test_volume_upkeep.py shares with other tests."""

from __future__ import annotations

from typing import Any

from raftlog import aio
from tests.broker.host_kit import TOPIC, Host


class Kept(Host):
    """A cluster with an archive, and one topic whose replicas keep all records locally."""

    def __init__(self, seed: int, brokers: int = 3, storage: Any = None, **topic: Any) -> None:
        settings = {"archive": "sim://bucket/folder", "archive_interval_ms": 60_000, "internal_partitions": 1}
        super().__init__(seed, brokers, topic=topic, storage=storage, **settings)
        # Disable the simulator's invariant checks, because these tests lose data on purpose.
        self.loop.on_step = None

    def log(self, node: str) -> aio.Log:
        return aio.Log(self.cluster.bootstrap, lambda _: self.cluster.client(node))

    @property
    def objects(self) -> dict[str, tuple[bytes, int]]:
        return self.cluster.store.objects

    @property
    def volumes(self) -> dict[str, bytes]:
        return {name: data for name, (data, _) in self.objects.items() if name.endswith(".vol")}

    def fill(self, count: int = 100) -> dict[str, bytes]:
        """Write records, wait until most of them are archived, and return the volumes."""
        self.produce(count)
        self.wait(lambda: len(self.leader.machine.volumes) == len(self.volumes) > 0)
        self.wait(lambda: self.leader.machine.volumes[-1].end_offset > self.count - 20)
        return self.volumes

    def alter(self, **settings: Any) -> None:
        self.cluster.run(self.log("admin").alter_topic(TOPIC, settings), node="admin")

    def check(self) -> None:
        """Check that a new consumer reads every record."""
        assert [record.offset for record in self.consume()] == list(range(self.count))

    def starts(self) -> list[int]:
        """Return the first local offset of each replica."""
        return [self.replica(broker_id).log.start_offset for broker_id in self.cluster.brokers]

    def losses(self) -> list[Any]:
        archives = [broker.archive for broker in self.cluster.brokers.values()]
        return [archive.losses for archive in archives if archive is not None]

    def lose_volumes(self) -> None:
        for name in self.volumes:
            del self.objects[name]
