"""Failed syncs, with Linux's behaviour: no acknowledged entry is lost, neither before nor after a restart."""

import asyncio
import errno
import os
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from raftlog.errors import RaftlogError, StorageFailed, StorageFull
from raftlog.raft.types import HardState
from raftlog.storage.disk import Write
from raftlog.storage.real_disk import RealDisk
from raftlog.storage.store import BrokerStore
from simulator.environment.disk import CrashMode, SimDisk
from simulator.environment.page_cache import PAGE_BYTES
from tests.storage.storage_kit import DISK_ID, SMALL, Writer, append, contents, grow, run, spec, submit

# -- the simulated disk does what Linux does -----------------------------------------------------------------


def test_each_io_lane_sees_a_sync_error_once() -> None:
    async def main() -> None:
        disk = SimDisk()
        file = await disk.open("a", create=True)
        await disk.commit([Write(file, 0, [b"1"])])
        await disk.write([Write(file, PAGE_BYTES, [b"2"])], sync=False)
        disk.reject_syncs(True)
        with pytest.raises(StorageFailed):
            await disk.commit([Write(file, 2 * PAGE_BYTES, [b"3"])])
        disk.reject_syncs(False)
        await disk.commit([Write(file, 0, ())])
        with pytest.raises(StorageFailed):
            await disk.write([Write(file, 0, ())])
        await disk.write([Write(file, 0, ())])
        again = await disk.open("a")
        await disk.write([Write(again, 0, ())])
        assert disk.crash(CrashMode.ALL).content("a") == b"1"

    run(main())


def test_a_disk_counts_as_failing_until_a_lost_write_has_been_reported() -> None:
    """The simulator must not make a second broker lose writes while the first has yet to notice its loss."""

    async def main() -> None:
        disk = SimDisk(Random(1))  # With this seed, the kernel's write-back fails below.
        file = await disk.open("a", create=True)
        await disk.write([Write(file, 0, [b"lost"])], sync=False)
        disk.reject_syncs(True)
        disk.reject_syncs(False)
        assert disk.fails_soon
        with pytest.raises(StorageFailed):
            await disk.write([Write(file, 0, ())])
        assert not disk.fails_soon

    run(main())


@pytest.mark.parametrize("way", ["again", "behind a cut", "in another file"])
def test_rewriting_in_place_after_a_failed_sync_does_not_reach_the_disk(way: str) -> None:
    async def main() -> None:
        disk = SimDisk()
        file = await disk.open("a", create=True)
        await disk.commit([Write(file, 0, [b"synced"])])
        disk.reject_syncs(True)
        with pytest.raises(StorageFailed):
            await disk.commit([Write(file, 4096, [b"lost"])])
        disk.reject_syncs(False)
        if way == "behind a cut":
            await disk.truncate(file, 6)
        elif way == "in another file":
            file = await disk.open("b", create=True)
        await disk.commit([Write(file, 4096, [b"lost"])])
        assert disk.content(file.path)[4096:] == b"lost"
        disk.evict_pages()
        assert disk.content(file.path)[4096:] == (bytes(4) if way == "again" else b"lost")

    run(main())


# -- the store -----------------------------------------------------------------------------------------------


@pytest.mark.quick_cases("1-soon")
@pytest.mark.parametrize("flush_bytes", [SMALL.flush_bytes, 4 * SMALL.journal_bytes], ids=["soon", "late"])
@pytest.mark.parametrize("seed", range(40))
def test_failed_syncs_at_any_moment_lose_no_acknowledged_entry(seed: int, flush_bytes: int) -> None:
    """Syncs fail at random moments: in the journal, in the background flush or during a start.

    Pages are evicted from the cache at any later time, processes are killed, and finally the power fails. The
    unflushed entries may span several journal files.
    """

    config = replace(SMALL, flush_bytes=flush_bytes)

    async def main() -> None:
        random = Random(seed)
        disk = SimDisk(random, latency=0.001)
        acknowledged: list[bytes] = []
        for life in range(6):
            try:
                store = await BrokerStore.open(disk, config, disk_id=DISK_ID)
            except StorageFull, StorageFailed:
                disk.reject_syncs(False)
                disk = disk.kill()
                continue
            if not store.logs:
                await store.create(spec(1, segment_bytes=20_000))
            log = store.logs[1]
            assert (await contents(log))[: len(acknowledged)] == acknowledged
            del acknowledged[log.last_index :]
            acknowledged += (await contents(log))[len(acknowledged) :]
            log.set_committed(log.last_index)
            for _ in range(random.randrange(60)):
                if random.random() < 0.05:
                    disk.reject_syncs(life < 5)
                entry = Writer(log).entry(life + 1, size=random.choice([100, 700, 2500, 5000]))
                try:
                    await append(store, log, [entry], HardState(life + 1, 0, log.committed))
                except RaftlogError:
                    break
                acknowledged.append(bytes(entry.frame))
                if random.random() < 0.7:
                    log.set_committed(entry.index)
            if random.random() < 0.5:
                disk.reject_syncs(False)
            if random.random() < 0.5:
                disk.evict_pages()
            disk = disk.kill() if random.random() < 0.7 else disk.crash()
        disk.reject_syncs(False)
        store = await BrokerStore.open(disk, config, disk_id=DISK_ID)
        assert not store.damaged
        assert (await contents(store.logs[1]))[: len(acknowledged)] == acknowledged
        await store.close()
        disk.evict_pages()
        store = await BrokerStore.open(disk, config, disk_id=DISK_ID)
        assert (await contents(store.logs[1]))[: len(acknowledged)] == acknowledged

    run(main())


def test_entries_rewritten_after_a_failed_sync_do_not_replace_later_ones() -> None:
    """After a failed sync, recovery writes large entries again, to the newest journal file. Replay must not
    treat such a copy as a truncation of the later entries, even once the older journal files are removed.
    """

    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1, segment_bytes=100_000))
        await grow(store, log, 10, size=1500, commit=False)
        await grow(store, log, 1, size=5000, commit=False)
        await grow(store, log, 10, size=1500, commit=False)
        disk.fail_sync()
        with pytest.raises(StorageFailed):
            await append(store, log, [Writer(log).entry(1)])
        disk = disk.kill()

        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = store.logs[1]
        expected = await contents(log)
        newest = max(path for path in disk.paths() if path.startswith("journal"))
        for index in range(11, log.last_index):
            log.set_committed(index)
            await store.flush()
            await grow(store, log, 1, size=1500, commit=False)
            expected.append(bytes(log.tail.at(log.last_index).frame))
            again = await BrokerStore.open(disk.copy(), SMALL, disk_id=DISK_ID)
            assert not again.damaged
            assert await contents(again.logs[1]) == expected
        assert newest == min(path for path in disk.paths() if path.startswith("journal")), (
            "the file with the copies should now be the oldest journal file"
        )
        await store.close()

    run(main())


@pytest.mark.parametrize("is_first", [True, False], ids=["in a new segment", "in one that grows"])
@pytest.mark.parametrize("seed", range(6))
def test_later_flushes_avoid_the_place_where_a_large_entrys_sync_failed(seed: int, is_first: bool) -> None:
    async def main() -> None:
        disk = SimDisk(Random(seed))
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1, segment_bytes=50_000))
        if not is_first:
            await grow(store, log, 3)
            await store.flush()
        disk.reject_syncs(True)
        with pytest.raises(StorageFailed):
            await append(store, log, [Writer(log).entry(1, size=9000)])
        disk.reject_syncs(False)
        disk = disk.kill()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = store.logs[1]
        await grow(store, log, 3, size=3000)
        await store.flush()
        assert log.flushed_index == log.last_index
        held = await contents(log)
        disk.evict_pages()
        assert await contents(log) == held
        store = await BrokerStore.open(disk.crash(), SMALL, disk_id=DISK_ID)
        assert not store.damaged
        assert await contents(store.logs[1]) == held

    run(main())


def test_a_sync_that_fails_with_no_space_is_not_retried() -> None:
    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        kept = [bytes(entry.frame) for entry in await grow(store, log, 5)]
        disk.reject_syncs(True)
        waits = submit(store, log, [Writer(log).entry(1, size=5000)])
        with pytest.raises(StorageFailed):
            await waits
        disk.reject_syncs(False)
        with pytest.raises(StorageFailed):
            await append(store, log, [Writer(log).entry(1)])
        assert isinstance(store.fault, StorageFailed)
        store = await BrokerStore.open(disk.crash(CrashMode.NONE), SMALL, disk_id=DISK_ID)
        assert await contents(store.logs[1]) == kept

    run(main())


# -- the real disk -------------------------------------------------------------------------------------------


def test_each_lane_has_an_open_file_of_its_own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A duplicated descriptor is not enough, because duplicates share the file position, and a sync error is
    reported to only one of them.
    """
    synced: list[int] = []
    monkeypatch.setattr(os, "fdatasync", synced.append)

    async def main() -> None:
        disk = RealDisk(tmp_path)
        file = await disk.open("a", create=True)
        for _ in range(2):
            await disk.commit([Write(file, 0, [b"journal"])])
            await disk.write([Write(file, 7, [b"lazy"])])
        journal, lazy = synced[:2]
        assert synced == [journal, lazy] * 2
        assert os.path.samestat(os.fstat(journal), os.fstat(lazy))
        os.lseek(journal, 5, os.SEEK_SET)
        assert os.lseek(lazy, 0, os.SEEK_CUR) == 0
        file.close()
        for fd in (journal, lazy):
            with pytest.raises(OSError, match="Bad file descriptor"):
                os.fstat(fd)
        await disk.close()

    asyncio.run(main())


ACTIONS: dict[str, Callable[[RealDisk], Awaitable[object]]] = {
    "commit": lambda disk: _written(disk, disk.commit),
    "lazy write": lambda disk: _written(disk, disk.write),
    "cut": lambda disk: _cut(disk),
    "rename": lambda disk: disk.rename("there", "elsewhere"),
    "remove": lambda disk: disk.remove("there"),
    "remove a folder": lambda disk: disk.remove_tree("folder"),
}


async def _written(disk: RealDisk, write: Callable[[list[Write]], Awaitable[None]]) -> None:
    await write([Write(await disk.open("there"), 0, [b"x"])])


async def _cut(disk: RealDisk) -> None:
    await disk.truncate(await disk.open("there"), 1)


@pytest.mark.parametrize("action", ACTIONS)
def test_a_sync_that_fails_with_no_space_is_a_storage_failure(
    action: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the error were StorageFull, the caller would retry, and the next sync would wrongly report
    success.
    """
    (tmp_path / "there").write_bytes(b"123")
    (tmp_path / "folder").mkdir()

    async def main() -> None:
        disk = RealDisk(tmp_path)
        with monkeypatch.context() as patch:
            _without_room(patch)
            with pytest.raises(StorageFailed, match="sync failed"):
                await ACTIONS[action](disk)
        await disk.close()

    asyncio.run(main())


def test_a_small_file_is_recreated_after_running_out_of_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A retry is safe here, because it writes a new temporary file."""

    async def main() -> None:
        disk = RealDisk(tmp_path)
        await disk.replace_file("a", b"old")
        with monkeypatch.context() as patch:
            _without_room(patch)
            with pytest.raises(StorageFull):
                await disk.replace_file("a", b"new")
        assert os.listdir(tmp_path) == ["a"]
        assert await disk.read_file("a") == b"old"
        await disk.replace_file("a", b"new")
        assert await disk.read_file("a") == b"new"
        await disk.close()

    asyncio.run(main())


def _without_room(patch: pytest.MonkeyPatch) -> None:
    def full(fd: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    patch.setattr(os, "fsync", full)
    patch.setattr(os, "fdatasync", full)
