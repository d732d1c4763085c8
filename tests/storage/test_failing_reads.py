"""Tests unreadable pages, hanging reads and shortages in the journal and on the real disk."""

from __future__ import annotations

import asyncio
import errno
import os
import threading
from pathlib import Path
from random import Random

import pytest

from raftlog.errors import DamagedData
from raftlog.storage import disk_watchdog
from raftlog.storage.disk import Write
from raftlog.storage.real_disk import RealDisk
from raftlog.storage.store import BrokerStore
from raftlog.storage.unreadable import PAGE_BYTES, unreadable_ranges
from simulator.environment.disk import CrashMode, SimDisk
from tests.storage.storage_kit import DISK_ID, Writer, append, run, spec
from tests.storage.test_flush_interval import CALM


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


def test_a_bad_page_spoils_only_itself_and_can_be_written_again(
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
        await disk.write([Write(file, PAGE_BYTES + 9, [b"new"])])
        assert await file.read(PAGE_BYTES + 9, 3) == b"new"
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
