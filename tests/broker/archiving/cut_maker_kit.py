"""Helpers that test_cut_maker.py shares with other tests."""

from __future__ import annotations

from collections.abc import AsyncIterator, Coroutine, Sequence
from typing import Any, TypeVar

from raftlog import aio
from raftlog.archive.bucket import ListedObject
from raftlog.archive.cuts import RUNNING, Cut, CutIndex, newest_cut, read_pieces
from raftlog.client.admin.topics import Admin
from simulator.environment.bucket import SimBucket
from tests.broker.host_kit import Host

FOLDER = "folder/sim"
T = TypeVar("T")


class Cutting(Host):
    """A cluster with an archive, and one topic."""

    def __init__(self, seed: int, brokers: int = 3, **settings: Any) -> None:
        settings = {"archive_interval_ms": 1000, "internal_partitions": 1, **settings}
        super().__init__(seed, brokers, archive="sim://folder", **settings)
        self.bucket = SimBucket(self.cluster.store, FOLDER)

    def log(self, node: str) -> aio.Log:
        return aio.Log(self.cluster.bootstrap, lambda _: self.cluster.client(node))

    @property
    def numbers(self) -> list[int]:
        """The numbers of the cuts in the archive, in ascending order."""
        names = sorted(name for name in self.cluster.store.objects if "/cuts/" in name)
        return [int(name.rpartition("/")[2], 16) for name in names]

    @property
    def tails(self) -> set[str]:
        names = self.cluster.store.objects
        return {name.removeprefix(f"{FOLDER}/") for name in names if "/tails/" in name}

    async def create_alone(self) -> None:
        """Create a topic that has one unreplicated partition on each broker."""
        client = self.client("admin")
        await Admin(client).create_topic("alone", len(self.cluster.disks), 1, None, False, 60.0)
        await client.close()

    def wait_for_cut(self, seconds: float = 60.0) -> None:
        """Wait until the archive has a cut (cluster snapshot) with all of the topic's records."""
        self.wait(lambda: len(set(last_indexes(self))) == 1, seconds)

    def newest(self) -> Cut:
        if not self.numbers:
            return Cut(0, b"", "", 5, RUNNING, 0, ())
        return at_once(newest_cut(StillBucket(self.cluster.store, FOLDER)))

    def pieces(self) -> CutIndex:
        """Return an index of where the newest cut (cluster snapshot) stores each partition's log."""
        found, bucket = CutIndex(self.bucket), StillBucket(self.cluster.store, FOLDER)
        for tail in self.newest().tails:
            found.add(tail, at_once(read_pieces(bucket, tail)))
        return found

    def metadata_leader(self) -> int:
        (broker_id,) = [
            broker_id
            for broker_id, broker in self.cluster.brokers.items()
            if broker.metadata.replica.staged is not None
        ]
        return broker_id


class StillBucket(SimBucket):
    """A bucket that responds immediately, so that a test can inspect the archive without advancing the
    simulation.
    """

    async def read(self, name: str, start: int = 0, size: int | None = None) -> bytes:
        data = self._store.objects[self._folder + name][0]
        return data[start : None if size is None else start + size]

    async def list(self, folder: str, after: str = "") -> AsyncIterator[Sequence[ListedObject]]:
        names = sorted(name for name in self._store.objects if name.startswith(f"{self._folder}{folder}/"))
        yield [ListedObject(name.removeprefix(self._folder), 0, 0) for name in names]


def at_once(work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never suspends, and return its result."""
    try:
        work.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("the coroutine should have finished without suspending")


def last_indexes(host: Cutting) -> tuple[int, int]:
    """Return the partition's last index in the newest cut, and its leader's applied index."""
    spec = host.leader.log.spec
    return host.pieces().end(spec.topic_id, 0)[0], host.leader.machine.applied_index
