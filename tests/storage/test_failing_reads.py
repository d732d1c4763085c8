"""Tests unreadable pages, hanging reads and shortages in the journal and on the real disk."""

import asyncio
import errno
import os
import threading
from dataclasses import replace
from pathlib import Path
from random import Random
from unittest.mock import AsyncMock, Mock

import pytest

from raftlog.errors import DamagedData, StorageFailed
from raftlog.storage import disk_watchdog, flusher
from raftlog.storage.disk import Write
from raftlog.storage.real_disk import RealDisk
from raftlog.storage.repair.intact_frames import find_first_damage
from raftlog.storage.store import BrokerStore
from raftlog.storage.unreadable import PAGE_BYTES, UnreadablePage, unreadable_ranges
from simulator.environment.disk import CrashMode, SimDisk
from tests.storage.storage_kit import CALM, DISK_ID, Writer, append, run, spec


@pytest.mark.parametrize("is_power_cut", [False, True])
def test_an_unreadable_page_is_never_the_clean_end_of_the_journal(is_power_cut: bool) -> None:
    async def scenario() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, CALM, disk_id=DISK_ID)
        log = await store.create(spec(1))
        for _ in range(12):
            await append(store, log, [Writer(log).entry(1, size=700)])
        path = disk.paths()[-1]
        size = len(disk.content(path))
        disk.put(path, disk.content(path) + bytes(4 * PAGE_BYTES))
        for position in (0, size // 2, size - 1, size + 2 * PAGE_BYTES):
            after = disk.crash(CrashMode.NONE) if is_power_cut else disk.kill()
            after.make_unreadable(path, position)
            if position < size:
                with pytest.raises(DamagedData):
                    await BrokerStore.open(after, CALM, disk_id=DISK_ID)
            else:
                assert (await BrokerStore.open(after, CALM, disk_id=DISK_ID)).logs[1].last_index == 12

    run(scenario())


def test_a_bad_page_spoils_only_itself_and_can_only_be_written_whole(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    content, pread, pwritev = os.urandom(3 * PAGE_BYTES + 5), os.pread, os.pwritev
    (tmp_path / "a.seg").write_bytes(content)

    def failing_pread(fd: int, size: int, position: int) -> bytes:
        if position < 2 * PAGE_BYTES and position + size > PAGE_BYTES:
            raise OSError(errno.EIO, "bad sector")
        return pread(fd, size, position)

    def failing_pwritev(fd: int, buffers: list[bytes], position: int) -> int:
        if position % PAGE_BYTES:
            raise OSError(errno.EIO, "bad sector")
        monkeypatch.undo()
        return pwritev(fd, buffers, position)

    async def scenario() -> None:
        disk = RealDisk(tmp_path)
        assert await disk.read_uncached("a.seg", 7, 1 << 20) == content[7:]
        monkeypatch.setattr(os, "pread", failing_pread)
        monkeypatch.setattr(os, "pwritev", failing_pwritev)
        found = await disk.read_file("a.seg")
        assert unreadable_ranges(found) == [range(PAGE_BYTES, 2 * PAGE_BYTES)]
        assert (found[:PAGE_BYTES], found[2 * PAGE_BYTES :]) == (
            content[:PAGE_BYTES],
            content[2 * PAGE_BYTES :],
        )
        file = await disk.open("a.seg")
        with pytest.raises(UnreadablePage):
            await disk.write([Write(file, PAGE_BYTES + 9, [b"new"])])
        assert (tmp_path / "a.seg").read_bytes() == content
        await disk.write([Write(file, PAGE_BYTES, [b"n" * PAGE_BYTES])])
        assert await file.read(PAGE_BYTES + 9, 3) == b"nnn"
        file.close()
        await disk.close()

    asyncio.run(scenario())


def test_the_store_survives_a_shortage_at_each_of_its_opens(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng, real_open = Random(1), os.open

    def short_open(path: str, *args: int, **kwargs: int) -> int:
        if str(path).startswith(str(tmp_path)) and rng.random() < 0.4:
            raise OSError(errno.EMFILE, "Too many open files")
        return real_open(path, *args, **kwargs)

    async def scenario() -> None:
        store = await BrokerStore.open(RealDisk(tmp_path), CALM, disk_id=DISK_ID)
        monkeypatch.setattr(disk_watchdog, "_RETRY_S", 0)
        monkeypatch.setattr(os, "open", short_open)
        log = await store.create(spec(1))
        for size in [100, 70_000] * 10:
            await append(store, log, [Writer(log).entry(1, size=size)])
            log.set_committed(log.last_index)
            await store.flush()
        await store.close()
        assert (store.fault, log.flushed_index) == (None, 20)
        monkeypatch.undo()

    asyncio.run(scenario())


@pytest.mark.slow
def test_a_hung_read_is_reported_after_its_caller_has_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_watchdog, "OVERDUE_S", 1)

    async def scenario() -> None:
        disk, released, changes = RealDisk(tmp_path), threading.Event(), asyncio.Queue()
        disk.watchdog.on_change = lambda: changes.put_nowait(disk.watchdog.problem)
        reads = [asyncio.create_task(disk.run_read([], released.wait)) for _ in range(10)]
        await disk.replace_file("written", b"although all reading threads hang")
        for read in reads:
            read.cancel()
        assert await changes.get() == disk_watchdog.HUNG_READ
        released.set()
        assert await changes.get() == ""
        await disk.close()

    asyncio.run(scenario())


def test_a_read_that_waits_for_a_thread_is_not_timed(tmp_path: Path) -> None:
    async def scenario() -> None:
        disk, released, timed = RealDisk(tmp_path), threading.Event(), []
        begin = disk.watchdog.begin
        disk.watchdog.begin = lambda problem: timed.append(problem) or begin(problem)
        reads = [asyncio.create_task(disk.run_read([], released.wait)) for _ in range(20)]
        await disk.replace_file("written", b"after every read has been queued")
        assert len(timed) == 4
        reads.pop().cancel()
        released.set()
        await asyncio.gather(*reads)
        assert len(timed) == 19
        await disk.close()

    asyncio.run(scenario())


def test_a_failing_disk_does_not_look_empty(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object, **__: object) -> None:
        raise OSError(errno.EIO, "Input/output error")

    async def scenario() -> None:
        disk = RealDisk(tmp_path)
        assert not await disk.exists("IDENTITY")
        with monkeypatch.context() as patch:
            patch.setattr(os, "stat", fail)
            with pytest.raises(StorageFailed):
                await disk.exists("IDENTITY")
        await disk.close()

    asyncio.run(scenario())


async def write_committed(store, log, sizes):
    for size in sizes:
        await append(store, log, [Writer(log).entry(1, size=size)])
        log.set_committed(log.last_index)


async def with_unreadable_last_page(config=CALM):
    """Return a disk, its store, and a log whose last flushed page cannot be read."""
    disk = SimDisk()
    store = await BrokerStore.open(disk, config, disk_id=DISK_ID)
    log = await store.create(spec(1, segment_bytes=1 << 20))
    await write_committed(store, log, [700] * 8)
    await store.seal(log, save_index=True)
    disk.begin_read_errors(log.segments[0].path, [log.segments[0].end_position // PAGE_BYTES])
    return disk, store, log


async def frames_of(log):
    log.evict(log.flushed_index)
    return [bytes((await log.entries(each, each + 1, 1))[0].frame) for each in range(1, log.last_index + 1)]


@pytest.mark.parametrize("size", [700, 70_000], ids=["small entries", "large entries"])
def test_an_unreadable_last_page_holds_only_its_own_flush(size: int) -> None:
    async def scenario() -> None:
        disk, store, log = await with_unreadable_last_page()
        path, other = log.segments[0].path, await store.create(spec(2))
        before = disk.content(path)
        await write_committed(store, log, [size] * 2)
        await write_committed(store, other, [size] * 2)
        await store.flush()
        assert (log.flushed_index, other.flushed_index, store.fault) == (8, 2, None)
        assert disk.content(path) == before
        assert store.damage.needing_repair == [1]
        crashed = disk.copy()
        disk.end_read_errors()
        await asyncio.sleep(flusher.HOLD_S_MAX / 2)
        assert (log.flushed_index, len(log.segments)) == (10, 1)
        crashed.end_read_errors()
        recovered = await BrokerStore.open(crashed, CALM, disk_id=DISK_ID)
        assert await frames_of(recovered.logs[1]) == await frames_of(log)

    run(scenario())


@pytest.mark.parametrize("has_index", [True, False])
def test_without_a_copy_the_log_continues_in_a_new_segment(has_index: bool) -> None:
    async def scenario() -> None:
        disk, store, log = await with_unreadable_last_page()
        old = log.segments[0]
        before = disk.content(old.path)
        await write_committed(store, log, [700, 70_000, 700])
        await store.flush()
        await asyncio.sleep(2 * flusher.HOLD_S_MAX)
        assert ([each.base_index for each in log.segments], log.flushed_index) == ([1, 9], 11)
        assert disk.content(old.path) == before
        disk.end_read_errors()
        frames = await frames_of(log)
        await store.close()
        if not has_index:
            await disk.remove(old.index_path)
        recovered = await BrokerStore.open(disk.kill(), CALM, disk_id=DISK_ID)
        assert await frames_of(recovered.logs[1]) == frames

    run(scenario())


def test_the_journal_does_not_grow_while_a_page_is_unreadable() -> None:
    async def scenario() -> None:
        config = replace(CALM, journal_bytes=32 << 10)
        _, store, log = await with_unreadable_last_page(config)
        for _ in range(200):
            await write_committed(store, log, [4000])
            await asyncio.sleep(0.001)
            assert len(store.journal_files) <= config.journal_files_max + 2
        assert log.flushed_index > 150

    run(scenario())


def test_the_journal_waits_for_its_unreadable_last_page() -> None:
    async def scenario() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, replace(CALM, retry_seconds=1.0), disk_id=DISK_ID)
        log = await store.create(spec(1))
        (path,) = (each for each in disk.paths() if each.startswith("journal/"))
        disk.begin_read_errors(path, [0])
        writing = asyncio.create_task(write_committed(store, log, [700] * 2))
        await asyncio.sleep(20)
        assert (writing.done(), store.fault, store.should_hand_over) == (False, None, True)
        disk.end_read_errors()
        await writing
        recovered = await BrokerStore.open(disk.crash(CrashMode.NONE), CALM, disk_id=DISK_ID)
        assert recovered.logs[1].last_index == 2

    run(scenario())


def test_an_unreadable_large_entry_is_not_taken_for_a_torn_write() -> None:
    async def scenario() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, CALM, disk_id=DISK_ID)
        log = await store.create(spec(1, segment_bytes=1 << 20))
        await append(store, log, [Writer(log).entry(1, size=70_000)])
        disk = disk.crash(CrashMode.NONE)
        disk.begin_read_errors(log.segments[0].path, [3])
        with pytest.raises(DamagedData, match="may be intact"):
            await BrokerStore.open(disk, CALM, disk_id=DISK_ID)
        disk.end_read_errors()
        assert (await BrokerStore.open(disk, CALM, disk_id=DISK_ID)).logs[1].last_index == 1

    run(scenario())


def test_a_scan_for_damage_closes_a_file_whose_header_cannot_be_read() -> None:
    file = Mock(read=AsyncMock(side_effect=OSError(errno.ENOMEM, "out of memory")))
    disk = Mock(open=AsyncMock(return_value=file))
    with pytest.raises(OSError, match="out of memory"):
        run(find_first_damage(disk, segment=Mock()))
    file.close.assert_called_once()
