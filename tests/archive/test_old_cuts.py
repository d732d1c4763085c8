"""Old cuts (cluster snapshots) and tails (archived log files) are removed from an archive once they are no
longer needed.
"""

import asyncio
from collections.abc import Iterator, Sequence
from typing import Any

import pytest

from raftlog.archive.cut_retention import KEPT_MS, KeptCuts
from raftlog.archive.cuts import RUNNING, TAKEOVER, Cut, Tail, create_cut, cut_name, newest_cut, read_cut
from raftlog.errors import ArchiveUnavailable
from simulator.environment.bucket import SimBucket
from simulator.environment.sim_cluster import SimCluster


class World:
    """An archive, and the state of a leader that creates cuts in it."""

    def __init__(self) -> None:
        self.cluster = SimCluster(1, 1)
        self.bucket = SimBucket(self.cluster.store, "archive")
        self.kept = KeptCuts(self.bucket)

    async def make(
        self,
        number: int,
        names: Sequence[str],
        kind: int = RUNNING,
        cluster_id: str = "a",
        *,
        own: bool = True,
    ) -> None:
        """Create a cut (cluster snapshot) that refers to the given tails (archived log files)."""
        began_s = asyncio.get_running_loop().time()
        for name in names:
            if not self.bucket.has(name):
                await self.bucket.put(name, b"pieces")
        tails = tuple(Tail(name, 0) for name in names)
        cut = Cut(number, bytes(16), cluster_id, 5, kind, 0, tails)
        await create_cut(self.bucket, cut)
        if own:
            self.kept.created(cut, began_s)

    async def clean(self) -> int:
        """Remove the old cuts (cluster snapshots) and their log files, and return the oldest remaining cut's
        number. Cuts that record a cluster taking over the archive are never removed, and do not count.
        """
        await self.kept.look()
        await self.kept.remove_old()
        return self.kept.oldest

    def cuts(self) -> list[int]:
        return [number for number in range(100) if self.bucket.has(cut_name(number))]

    def tails(self) -> list[str]:
        names = self.cluster.store.objects
        return sorted(name.rpartition("/")[2] for name in names if "/tails/" in name)

    async def check(self) -> None:
        """Check that every remaining cut (cluster snapshot) still has all its log files."""
        for number in self.cuts():
            cut = await read_cut(self.bucket, cut_name(number))
            assert all(self.bucket.has(tail.name) for tail in cut.tails), number


@pytest.fixture
def world() -> Iterator[World]:
    made = World()
    yield made
    made.cluster.close()


def test_cuts_and_tails_are_removed_an_hour_after_they_were_last_needed(world: World) -> None:
    async def scenario() -> None:
        await world.make(1, ["tails/0"], TAKEOVER)
        await world.make(2, ["tails/0", "tails/1"])
        await asyncio.sleep(1800)
        await world.make(3, ["tails/1", "tails/2"])
        await world.make(4, ["tails/2", "tails/3"])
        assert await world.clean() == 1
        await asyncio.sleep(3500)
        await world.make(5, ["tails/3"])
        assert await world.clean() == 2  # Cut 2 is kept, because cut 3 replaced it less than an hour ago.
        assert world.tails() == ["0", "1", "2", "3"]
        await asyncio.sleep(200)
        await world.make(6, ["tails/3"])
        assert await world.clean() == 4
        # Cut 1 records that the cluster took over the archive. Such a cut is kept for ever, so that no other
        # cluster can create a cut with its number.
        assert world.cuts() == [1, 4, 5, 6]
        assert world.tails() == ["2", "3"]
        await world.check()

    world.cluster.run(scenario(), seconds=10_000.0)


def test_correcting_the_stores_clock_removes_nothing_that_a_cut_refers_to(world: World) -> None:
    """The object store's clock is two hours ahead at first. Each cut (cluster snapshot) shares one log file
    with the next, so removing a file too early would break a newer cut.
    """

    def shift(by_ms: int) -> None:
        store = world.cluster.store
        before = store._wall_ms
        store._wall_ms = lambda: before() + by_ms

    async def scenario() -> None:
        shift(7_200_000)
        for number in range(1, 5):
            await world.make(number, [f"tails/{number - 1}", f"tails/{number}"], own=False)
        shift(-7_200_000)
        for number in range(5, 9):
            await asyncio.sleep(600)
            await world.make(number, [f"tails/{number - 1}", f"tails/{number}"])
            await world.clean()
            await world.check()
        assert world.cuts() == list(range(1, 9))
        await asyncio.sleep(2 * KEPT_MS / 1000)
        await world.make(9, ["tails/9"])
        assert await world.clean() == 8  # Cuts with timestamps in the future do not prevent removals.
        await world.check()

    world.cluster.run(scenario(), seconds=20_000.0)


def test_a_store_whose_clock_jumps_ahead_removes_no_young_cut(world: World) -> None:
    async def scenario() -> None:
        for number in range(1, 5):
            await world.make(number, [f"tails/{number}"])
        before = world.cluster.store._wall_ms
        world.cluster.store._wall_ms = lambda: before() + 7_200_000
        await world.make(5, ["tails/5"])
        assert await world.clean() == 1
        assert world.tails() == ["1", "2", "3", "4", "5"]

    world.cluster.run(scenario())


def test_leftovers_of_a_failed_cut_are_removed_unless_the_next_cut_needs_them(world: World) -> None:
    async def scenario() -> None:
        await world.make(1, ["tails/1"])
        await world.bucket.put("tails/of-a-broker-that-died", b"pieces")
        # This file looks unused when the archive is scanned, but cut 3 is in progress and will refer to it.
        await world.bucket.put("tails/3", b"pieces")
        began_s = asyncio.get_running_loop().time()
        await world.clean()
        await asyncio.sleep(8000)
        third = Cut(3, bytes(16), "a", 5, RUNNING, 0, (Tail("tails/3", 0),))
        await create_cut(world.bucket, third)
        world.kept.created(third, began_s)
        await world.clean()
        assert world.tails() == ["1", "3", "of-a-broker-that-died"]
        await world.make(4, ["tails/3"])
        await world.clean()
        assert world.tails() == ["1", "3"]
        await world.check()

    world.cluster.run(scenario(), seconds=20_000.0)


def test_a_new_leader_reads_the_retained_cuts(world: World) -> None:
    async def scenario() -> None:
        await world.make(1, ["tails/1"])
        await world.make(2, ["tails/2"])
        await world.make(3, ["tails/3"])
        world.kept = KeptCuts(world.bucket)
        await world.make(4, ["tails/4"])
        await world.clean()
        await world.make(5, ["tails/4"])
        assert await world.clean() == 1
        assert world.tails() == ["1", "2", "3", "4"]

    world.cluster.run(scenario())


def test_a_damaged_cut_does_not_prevent_removal_of_the_others(world: World) -> None:
    async def scenario() -> None:
        for number in (1, 2, 3):
            await world.make(number, [f"tails/{number}"], own=False)
        await world.bucket.put(cut_name(2), b"damaged")
        await asyncio.sleep(4000)
        await world.make(4, ["tails/4"])
        await world.clean()
        await asyncio.sleep(4000)
        await world.make(5, ["tails/4"])
        assert await world.clean() == 4
        # Damaged cut 2 is kept, because it might record a change of the archive's owner.
        assert world.cuts() == [2, 4, 5]

    world.cluster.run(scenario(), seconds=10_000.0)


def test_a_cut_that_cannot_be_read_for_a_while_keeps_its_tails(world: World) -> None:
    async def scenario() -> None:
        for number in (1, 2, 3):
            await world.make(number, [f"tails/{number}"], own=False)
        intact = await world.bucket.read(cut_name(2))
        await world.bucket.put(cut_name(2), b"damaged")
        for number in (4, 5, 6):
            await world.clean()
            await asyncio.sleep(60)
            await world.make(number, ["tails/4"])
        await world.bucket.put(cut_name(2), intact)
        assert await world.clean() == 1
        await world.check()

    world.cluster.run(scenario(), seconds=10_000.0)


def test_the_start_of_a_clusters_ownership_of_the_archive_is_known(world: World) -> None:
    """A cluster also writes a TAKEOVER cut when it restarts after a clean stop. Its ownership begins at the
    first of its consecutive TAKEOVER cuts, not at the latest.
    """

    async def scenario() -> None:
        await world.make(1, [], TAKEOVER, "a")
        await world.make(2, [], RUNNING, "a")
        await world.make(3, [], TAKEOVER, "a")
        await world.clean()
        assert world.kept.takeover_cut_number == 1
        await world.make(4, [], TAKEOVER, "b")
        await world.make(5, [], TAKEOVER, "b")
        await world.clean()
        assert world.kept.takeover_cut_number == 4
        await world.make(6, [], TAKEOVER, "a")
        await world.clean()
        assert world.kept.takeover_cut_number == 6

    world.cluster.run(scenario())


def test_foreign_objects_are_not_removed(world: World) -> None:
    async def scenario() -> None:
        await world.make(1, ["tails/1"])
        await world.bucket.put("cuts/README", b"whose is this?")
        await world.clean()
        newest = await newest_cut(world.bucket)
        assert newest is not None
        assert newest.number == 1
        await world.make(2, ["tails/1"])
        assert await world.clean() == 1
        assert world.bucket.has("cuts/README")

    world.cluster.run(scenario())


def test_a_cut_removed_after_it_was_listed_causes_no_error(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        await world.make(1, [])
        await world.make(2, [])
        read = SimBucket.read

        async def remove_first(self: SimBucket, name: str, *place: Any) -> bytes:
            await self.remove([cut_name(2)])
            return await read(self, name, *place)

        monkeypatch.setattr(SimBucket, "read", remove_first)
        newest = await newest_cut(world.bucket)
        assert newest is not None
        assert newest.number == 1

        async def refuse(self: SimBucket, name: str, *place: Any) -> bytes:
            raise FileNotFoundError(name)

        monkeypatch.setattr(SimBucket, "read", refuse)
        with pytest.raises(ArchiveUnavailable, match="does not exist"):
            await newest_cut(world.bucket)

    world.cluster.run(scenario())


def test_a_scan_during_a_slow_removal_does_not_remove_the_tails_of_remaining_cuts(world, monkeypatch):
    remove = world.bucket.remove

    async def remove_slowly(names):
        await asyncio.sleep(1000)
        await world.kept.look()
        await remove(names)

    async def scenario():
        for number in (1, 2, 3):
            await world.make(number, [f"tails/{number}"])
            await asyncio.sleep(500)
        await asyncio.sleep(2800)
        monkeypatch.setattr(world.bucket, "remove", remove_slowly)
        await world.clean()
        assert world.cuts() == [2, 3]
        await world.check()

    world.cluster.run(scenario(), seconds=10_000.0)
