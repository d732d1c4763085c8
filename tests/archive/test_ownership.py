"""An archive belongs to one cluster at a time. These tests cover when another cluster may restore from it and
take it over.
"""

import asyncio
from collections.abc import Iterator, Sequence
from typing import Any

import pytest

from raftlog.archive.cuts import RUNNING, TAKEOVER, Cut, Tail, create_cut, newest_cut
from raftlog.archive.ownership import check_archive_unused, check_owner, find_cut, save, take
from raftlog.archive.topics import list_clusters
from raftlog.broker.archiving.access.archive import Archive
from raftlog.errors import ArchiveInUse, ArchiveTaken, ArchiveUnavailable, DataNotNew
from raftlog.model.volume import Volume
from raftlog.raft.types import ConfState
from raftlog.storage.config import ReplicaSpec
from simulator.environment.bucket import SimBucket
from simulator.environment.sim_cluster import SimCluster

SPEC = ReplicaSpec(1, "orders", bytes(16), 0, ConfState((1,)))
VOLUME = Volume(0, 1, 1, 1, 1, 0, bytes(32), 0, 1, 0, 1)
TAILS = (Tail("tails/1", 7),)
NOW_MS = 1_700_000_000_000


class World:
    """An archive in virtual time."""

    def __init__(self) -> None:
        self.cluster = SimCluster(1, 1)
        self.cluster.store.sorts_listings = False
        self.bucket = SimBucket(self.cluster.store, "archive")

    def run(self, work: Any) -> Any:
        return self.cluster.run(work, seconds=1000.0)

    def find(self, cluster_id: str, has_data: bool = False, take_over: bool = False) -> Cut | None:
        found: Cut | None = self.run(
            find_cut(self.bucket, cluster_id, has_data=has_data, take_over=take_over)
        )
        return found

    def take(self, cluster_id: str, begun_from: Cut | None, take_over: bool = False) -> Cut | None:
        taken: Cut | None = self.run(take(self.bucket, cluster_id, begun_from, NOW_MS, take_over=take_over))
        return taken

    def save(self, cluster_id: str, tails: Sequence[Tail] = TAILS) -> None:
        self.run(save(self.bucket, cluster_id, 5, tails, NOW_MS))

    def cut(self, cluster_id: str, tails: Sequence[Tail] = TAILS, next_s: int = 60) -> Cut:
        """Create the next cut of a running cluster."""
        newest = self.run(newest_cut(self.bucket))
        number = 1 if newest is None else newest.number + 1
        cut = Cut(number, bytes(16), cluster_id, 5, RUNNING, NOW_MS, tuple(tails), next_s)
        self.run(create_cut(self.bucket, cut))
        return cut


@pytest.fixture
def world() -> Iterator[World]:
    made = World()
    yield made
    made.cluster.close()


def test_a_new_archive_has_nothing_to_restore(world: World) -> None:
    assert world.find("a") is None
    world.take("a", None)
    assert world.find("a", has_data=True) is None


def test_after_a_clean_stop_only_one_new_cluster_can_restore(world: World) -> None:
    world.take("a", None)
    world.save("a")
    cut = world.find("b")
    assert cut is not None
    assert cut.tails == TAILS
    assert world.take("b", cut).tails == TAILS
    with pytest.raises(ArchiveInUse):  # Cluster c read the same cut as cluster b, but was slower.
        world.take("c", cut)
    with pytest.raises(ArchiveTaken, match="not to the cluster on these disks"):
        world.find("a", has_data=True)
    with pytest.raises(ArchiveTaken, match="meanwhile"):
        world.save("a")


def test_a_cluster_that_was_not_shut_down_counts_as_gone_when_its_next_cut_is_overdue(world: World) -> None:
    cut, began = world.cut("a"), world.cluster.loop.time()
    assert world.find("b") == cut
    assert 60 < world.cluster.loop.time() - began < 120


def test_take_over_does_not_wait(world: World) -> None:
    cut, began = world.cut("a"), world.cluster.loop.time()
    assert world.find("b", take_over=True) == cut
    assert world.cluster.loop.time() - began < 1


def test_one_cut_may_still_have_been_in_flight(world: World) -> None:
    world.cut("a")

    async def late() -> None:
        await asyncio.sleep(30)
        await create_cut(world.bucket, Cut(2, bytes(16), "a", 5, RUNNING, NOW_MS, TAILS, 60))

    world.cluster.loop.run_as("a", late())
    found = world.find("b")
    assert found is not None
    assert found.number == 2


def test_a_live_cluster_keeps_its_archive(world: World) -> None:
    world.cut("a")

    async def live() -> None:
        for number in range(2, 100):
            await asyncio.sleep(10)
            await create_cut(world.bucket, Cut(number, bytes(16), "a", 5, RUNNING, NOW_MS, TAILS, 60))

    world.cluster.loop.run_as("a", live())
    with pytest.raises(ArchiveInUse, match="cluster a uses"):
        world.find("b")


def test_liveness_of_a_cluster_of_an_earlier_release_is_unknown(world: World) -> None:
    world.cut("a", next_s=0)
    with pytest.raises(ArchiveInUse, match="was not shut down"):
        world.find("b")


def test_a_running_cluster_loses_nothing_before_it_is_taken_over(world: World) -> None:
    """The old cluster creates one more cut while the new cluster is starting."""
    first = world.find("b", take_over=True) if world.cut("a") else None
    later = world.cut("a", [Tail("tails/2", 9)])
    assert world.take("b", first, take_over=True).tails == later.tails
    newest = world.run(newest_cut(world.bucket))
    assert (newest.number, newest.kind, newest.cluster_id, newest.tails) == (3, TAKEOVER, "b", later.tails)


def test_old_disks_do_not_take_the_archive_back_by_themselves(world: World) -> None:
    world.save("a")
    world.take("b", world.find("b"))
    with pytest.raises(ArchiveTaken, match="cluster b has taken over"):
        world.take("a", None)
    assert world.find("a", has_data=True, take_over=True) is None
    world.take("a", None, take_over=True)
    with pytest.raises(ArchiveTaken, match="cluster a has taken over"):
        world.run(check_owner(world.bucket, "b"))


def test_a_broker_neither_writes_to_nor_deletes_from_another_clusters_archive(world: World) -> None:
    async def scenario() -> None:
        archive = Archive(world.bucket, "a", 16 << 20)
        await world.bucket.put("volumes/1", b"needed by b")
        await take(world.bucket, "b", None, NOW_MS)
        with pytest.raises(ArchiveTaken):
            await archive.remove(["volumes/1"])
        assert await world.bucket.read("volumes/1") == b"needed by b"
        with pytest.raises(ArchiveTaken):
            await archive.store_volume(SPEC, VOLUME, b"")
        assert "cluster b has taken over" in archive.fault
        assert archive.taken_by == "b"

    world.run(scenario())


def test_without_any_cut_there_is_nothing_to_restore(world: World) -> None:
    world.take("a", None)
    for take_over in (False, True):
        with pytest.raises(ArchiveInUse, match="never saved anything"):
            world.find("b", take_over=take_over)
    assert world.find("b", has_data=True, take_over=True) is None


def test_a_clean_stop_is_recorded_after_a_cut_in_flight(world: World) -> None:
    world.cut("a")
    read, cuts = world.bucket.list, 0

    def list_slowly(folder: str, after: str = "") -> Any:
        nonlocal cuts
        cuts += 1
        if cuts == 1:  # Create a cut that the first listing misses.
            asyncio.get_running_loop().create_task(
                create_cut(world.bucket, Cut(2, b"x" * 16, "a", 5, RUNNING, NOW_MS, TAILS, 60))
            )
        return read(folder, after)

    world.bucket.list = list_slowly  # type: ignore[method-assign]
    world.save("a", [Tail("tails/last", 1)])
    newest = world.run(newest_cut(world.bucket))
    assert (newest.number, newest.tails[0].name) == (3, "tails/last")


def test_an_empty_cluster_does_not_start_in_another_clusters_archive_folder(world: World) -> None:
    world.run(check_archive_unused(world.bucket, "a"))
    world.take("a", None)
    world.run(check_archive_unused(world.bucket, "a"))
    with pytest.raises(DataNotNew):
        world.run(check_archive_unused(world.bucket, "b"))
    newest = world.run(newest_cut(world.bucket))
    assert newest.cluster_id == "a"


def test_newest_cut_is_found_in_an_unsorted_listing(world: World) -> None:
    for _ in range(30):
        world.save("old")
    assert (world.run(newest_cut(world.bucket)).number, world.find("new").number) == (30, 30)


@pytest.mark.parametrize("is_sorted", [True, False])
def test_clusters_are_listed_in_any_store(world: World, is_sorted: bool) -> None:
    store = world.cluster.store
    store.sorts_listings = is_sorted
    for name, count in {"a": 1, "b": 450, "c": 1, "d": 150}.items():
        for number in range(count):
            store.write(f"archive/{name}/{number}", b"")
    assert world.run(list_clusters(world.bucket)) == ["a", "b", "c", "d"]


@pytest.mark.parametrize("takes_effect", [False, True])
def test_start_and_stop_retry_a_failed_create(world: World, takes_effect: bool) -> None:
    create, failures = world.bucket.create, []

    async def failing(name: str, data: bytes) -> None:
        if not failures:
            return await create(name, data)
        if takes_effect:
            await create(name, data)
        raise failures.pop()

    world.bucket.create = failing
    busy = ArchiveUnavailable("503 SlowDown", indeterminate=True)
    failures[:] = [busy]
    world.take("mine", None)
    failures[:] = [busy]
    world.save("mine")
    assert (world.run(newest_cut(world.bucket)).number, failures) == (2, [])
    if not takes_effect:
        failures[:] = [busy] * 100
        with pytest.raises(ArchiveUnavailable, match="SlowDown"):
            world.save("mine")
