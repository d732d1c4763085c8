"""The production implementation of ``Disk``, and a store on it."""

import asyncio
import errno
import os
import stat
import subprocess
import sys
import threading
from functools import partial
from pathlib import Path
from typing import NoReturn

import pytest

from raftlog.errors import DataDirError, DataDirLocked, StorageFailed, StorageFull
from raftlog.storage import real_disk, system_calls
from raftlog.storage.disk import DiskFile, Write
from raftlog.storage.identity import Identity, store_identity
from raftlog.storage.real_disk import RealDisk
from raftlog.storage.store import BrokerStore
from raftlog.storage.verify import verify_files
from tests.storage.storage_kit import DISK_ID, SMALL, Writer, contents, grow, spec, submit


@pytest.mark.slow
def test_store_on_a_real_directory(tmp_path: Path) -> None:
    async def main() -> None:
        store = await BrokerStore.open(RealDisk(tmp_path), SMALL, disk_id=DISK_ID)
        small, large = await store.create_many([spec(1), spec(2)])
        expected = [[bytes(e.frame) for e in await grow(store, small, 60)]]
        expected.append([bytes(e.frame) for e in await grow(store, large, 8, size=3000)])
        await store.flush()
        assert [await contents(small), await contents(large)] == expected
        await store.close()
        assert not (await verify_files(RealDisk(tmp_path))).problems
        # The second store is not stopped cleanly. Normally, only the end of its process would release the
        # directory's lock.
        store = await BrokerStore.open(RealDisk(tmp_path), SMALL, disk_id=DISK_ID)
        assert store.was_clean
        assert [await contents(log) for log in store.logs.values()] == expected
        await grow(store, store.logs[1], 3)
        store._disk._lock_fd = _close(store._disk._lock_fd)  # type: ignore[attr-defined]
        again = await BrokerStore.open(RealDisk(tmp_path), SMALL, disk_id=DISK_ID)
        assert not again.was_clean
        assert len(await contents(again.logs[1])) == 63
        await again.close()

    asyncio.run(main())


def test_abort_has_the_same_effect_as_a_kill(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Acknowledged entries survive, nothing is logged, no task keeps running, and the directory is
    unlocked.
    """
    # Run every write in a thread, so that one can be in flight during the abort.
    monkeypatch.setattr(real_disk, "_SHORT_SYNCED_BYTES_MAX", -1)

    async def main() -> None:
        store = await BrokerStore.open(RealDisk(tmp_path), SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        expected = [bytes(entry.frame) for entry in await grow(store, log, 80, size=900)]
        last = Writer(log).entry(1)
        late = submit(store, log, [last])
        # This task is waiting for the journal during the abort.
        waiting = asyncio.ensure_future(store._journal.checkpoint([log]))
        await store.abort()
        await store.abort()
        if late.done():  # The entry's sync finished before the abort.
            expected.append(bytes(last.frame))
        assert waiting.cancelled() or waiting.cancelling() or not waiting.done()
        assert {task.get_name() for task in asyncio.all_tasks()} & {
            "raftlog-journal",
            "raftlog-flusher",
        } == set()
        again = await BrokerStore.open(RealDisk(tmp_path), SMALL, disk_id=DISK_ID)
        assert not again.was_clean
        assert (await contents(again.logs[1]))[: len(expected)] == expected
        await again.close()

    asyncio.run(main())
    # Ignore the warnings that unclosed producers of other tests log when they are garbage-collected.
    assert not [each for each in caplog.records if each.name != "raftlog.client"]


def _close(fd: int) -> int:
    os.close(fd)
    return -1


def test_commits_are_served_in_order_and_short_writes_are_finished(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    written: list[int] = []
    pwritev = os.pwritev

    def short(fd: int, buffers: list[bytes], position: int) -> int:
        written.append(position)
        joined = b"".join(buffers)
        return pwritev(fd, [joined[: max(1, len(joined) * 2 // 3)]], position)

    monkeypatch.setattr(real_disk.os, "pwritev", short)

    async def main() -> None:
        disk = RealDisk(tmp_path)
        file = await disk.open("a/b", create=True)
        parts = [bytes([n % 256]) * (n % 50) for n in range(3000)]
        first = asyncio.ensure_future(disk.commit([Write(file, 0, parts)]))
        second = asyncio.ensure_future(disk.commit([Write(file, 0, [b"later"])]))
        await asyncio.gather(first, second)
        expected = b"later" + b"".join(parts)[5:]
        assert await disk.read_file("a/b") == expected
        assert await file.read(3, 10) == expected[3:13]
        assert await file.read(len(expected) - 2, 10) == expected[-2:]
        assert file.try_read(0, 20) in (None, expected[:20])
        file.close()
        file.close()
        await disk.close()

    asyncio.run(main())
    assert len(written) > 10


def test_file_and_directory_operations_work(tmp_path: Path) -> None:
    async def main() -> None:
        disk = RealDisk(tmp_path / "new" / "dir")
        with pytest.raises(FileNotFoundError):
            await disk.open("missing")
        file = await disk.open("x/one", create=True, allocate=8192)
        assert await disk.file_size("x/one") == 8192
        await disk.truncate(file, 100)
        assert await disk.file_size("x/one") == 100
        await disk.replace_file("x/two", b"content")
        assert await disk.list("x") == ["one", "two"]
        assert await disk.list("y") == []
        await disk.rename("x/two", "y/three")
        assert await disk.read_file("y/three") == b"content"
        assert await disk.exists("y/three")
        assert not await disk.exists("x/two")
        await disk.remove("y/three")
        await disk.remove("y/three")
        await disk.remove_tree("x")
        await disk.remove_tree("x")
        assert await disk.list("x") == []
        assert await disk.free_bytes() > 0
        file.close()
        await disk.close()
        await disk.close()

    asyncio.run(main())


def test_the_identity_file_is_readable_only_by_its_owner(tmp_path: Path) -> None:
    async def main() -> None:
        disk = RealDisk(tmp_path)
        await store_identity(disk, Identity("c", "name", 1, DISK_ID, 1, b"secret", 1))
        await disk.close()

    asyncio.run(main())
    assert stat.S_IMODE((tmp_path / "IDENTITY").stat().st_mode) == 0o600


def test_errors_are_typed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After each error, the next valid request succeeds."""

    async def main() -> None:
        disk = RealDisk(tmp_path)
        file = await disk.open("a", create=True)

        def no_room(*_: object) -> int:
            raise OSError(28, "No space left on device")

        def broken(*_: object) -> None:
            raise OSError(5, "Input/output error")

        with monkeypatch.context() as patch:
            patch.setattr(real_disk.os, "pwritev", no_room)
            with pytest.raises(StorageFull):
                await disk.commit([Write(file, 0, [b"x"])])
            with pytest.raises(StorageFull):
                await disk.write([Write(file, 0, [b"x"])])
            with pytest.raises(StorageFull):
                await disk.replace_file("b", b"y")
        with monkeypatch.context() as patch:
            patch.setattr(real_disk.os, "fdatasync", broken)
            with pytest.raises(StorageFailed):
                await disk.commit([Write(file, 0, [b"x"])])
        await disk.commit([Write(file, 0, [b"xyz"])])
        assert await disk.read_file("a") == b"xyz"
        assert await disk.list(".") == ["a"]
        await disk.close()
        with pytest.raises(StorageFailed):
            await disk.commit([Write(file, 0, [b"x"])])

    asyncio.run(main())


def test_a_file_is_recreated_with_its_directory_entry_after_running_out_of_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[Path] = []
    monkeypatch.setattr(system_calls, "_sync_folder", synced.append)

    def no_room(*_: object) -> None:
        raise OSError(28, "No space left on device")

    async def main() -> None:
        disk = RealDisk(tmp_path)
        with monkeypatch.context() as patch:
            patch.setattr(real_disk.os, "posix_fallocate", no_room)
            with pytest.raises(StorageFull):
                await disk.open("journal/1", create=True, allocate=8192)
        assert await disk.list("journal") == []
        synced.clear()
        file = await disk.open("journal/1", create=True, allocate=8192)
        assert synced == [tmp_path / "journal"]
        file.close()
        await disk.close()

    asyncio.run(main())


@pytest.mark.slow
def test_a_directory_in_use_names_the_process(tmp_path: Path) -> None:
    holder = subprocess.Popen(
        [
            sys.executable,
            "-c",
            "import asyncio, pathlib, sys\n"
            "from raftlog.storage.real_disk import RealDisk\n"
            f"asyncio.run(RealDisk(pathlib.Path({str(tmp_path)!r})).lock())\n"
            "print('locked', flush=True)\n"
            "sys.stdin.read()\n",
        ],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=Path(real_disk.__file__).parents[2],
    )
    assert holder.stdin is not None
    assert holder.stdout is not None

    async def main() -> None:
        disk = RealDisk(tmp_path)
        with pytest.raises(DataDirLocked, match=str(holder.pid)):
            await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        holder.communicate("")
        store = await BrokerStore.open(RealDisk(tmp_path), SMALL, disk_id=DISK_ID)
        await store.close()

    try:
        assert holder.stdout.readline() == "locked\n"
        asyncio.run(main())
    finally:
        holder.kill()
        holder.wait()


@pytest.mark.skipif(os.geteuid() == 0, reason="root may write everywhere")
def test_an_unwritable_directory_is_refused(tmp_path: Path) -> None:
    tmp_path.chmod(0o500)
    with pytest.raises(DataDirError, match="not writable"):
        RealDisk(tmp_path)


def test_a_path_that_is_no_directory_is_refused(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(DataDirError, match="cannot create"):
        RealDisk(tmp_path / "file" / "data")


def test_files_closed_under_an_operation_stay_open_until_it_ends(tmp_path: Path) -> None:
    async def main() -> None:
        disk = RealDisk(tmp_path)
        file = await disk.open("a", create=True)
        write = asyncio.ensure_future(disk.commit([Write(file, 0, [b"x" * 100_000])]))
        await asyncio.sleep(0)
        file.close()
        # If "a" were really closed, "b" would reuse its descriptor and receive the pending write.
        other = await disk.open("b", create=True)
        await write
        assert await disk.file_size("a") == 100_000
        assert await disk.file_size("b") == 0
        with pytest.raises(StorageFailed):
            await disk.commit([Write(file, 0, [b"x"])])
        other.close()
        await disk.close()

    asyncio.run(main())


def test_group_commit_on_a_real_disk(tmp_path: Path) -> None:
    async def main() -> None:
        store = await BrokerStore.open(RealDisk(tmp_path), SMALL, disk_id=DISK_ID)
        logs = await store.create_many([spec(n) for n in range(1, 30)])
        await asyncio.gather(*(submit(store, log, [Writer(log).entry(1)]) for log in logs))
        assert all(log.durable_index == 1 for log in logs)
        await store.close()

    asyncio.run(main())


def test_sync_durations_are_measured(tmp_path: Path) -> None:
    async def main() -> None:
        disk = RealDisk(tmp_path)
        file = await disk.open("journal", create=True)
        for number in range(3):
            await disk.commit([Write(file, number, (b"x",))])
        await disk.commit([Write(file, 3, (b"y",))], sync=False)
        assert disk.syncs.count == 3, "a write without a sync should not be counted"
        taken = disk.syncs.take()
        assert len(taken) == 3
        assert all(seconds > 0 for seconds in taken)
        file.close()
        await disk.close()

    asyncio.run(main())


def test_background_writes_are_sent_to_the_device_immediately(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise Linux would buffer the writes for seconds, and a sync would then have to wait for all of
    them.
    """
    advised: list[tuple[int, int, int]] = []
    monkeypatch.setattr(os, "posix_fadvise", lambda _fd, *advice: advised.append(advice))

    async def main() -> None:
        disk = RealDisk(tmp_path)
        file = await disk.open("volume", create=True)
        await disk.write([Write(file, 5, (b"ab", b"c"))], sync=False)
        assert advised == [(5, 3, os.POSIX_FADV_DONTNEED)]
        await disk.write([Write(file, 8, (b"d",))])
        assert len(advised) == 1, "a synced write should need no fadvise call"
        file.close()
        await disk.close()

    asyncio.run(main())


@pytest.fixture
def clock(monkeypatch):
    """Provide the fake clock that times commits, on a machine that is never short of CPUs."""
    clock = Clock()
    monkeypatch.setattr(real_disk.time, "perf_counter", clock)
    monkeypatch.setattr(real_disk.CpuWait, "total_s", lambda _: 0.0)
    return clock


class Clock:
    """A fake ``perf_counter`` that makes each commit appear to take ``seconds``."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self.now = 0.0

    def __call__(self) -> float:
        self.now += self.seconds
        return self.now


async def lanes(disk: RealDisk, file: DiskFile, sizes: list[int], *, sync: bool = True) -> list[str]:
    """Start commits of the given sizes back to back, and return where each ran: "loop" or "thread"."""
    loop = asyncio.get_running_loop()
    here = threading.current_thread()
    found: list[str] = []
    ends = [loop.create_future() for _ in sizes]

    def done(number: int, error: BaseException | None) -> None:
        assert error is None
        assert threading.current_thread() is here, "the callback should run on the event loop's thread"
        ends[number].set_result(None)

    for number, size in enumerate(sizes):
        disk.begin_commit([Write(file, 0, [bytes(size)])], partial(done, number), sync)
        found.append("loop" if ends[number].done() else "thread")
    await asyncio.gather(*ends)
    return found


def test_a_small_commit_runs_inline_and_a_large_one_in_a_thread(tmp_path: Path, clock: Clock) -> None:
    async def main() -> None:
        disk = RealDisk(tmp_path)
        file = await disk.open("a", create=True)
        assert await lanes(disk, file, [400, 400]) == ["loop", "loop"]
        # Commits stay in order, so a small one does not overtake a large one.
        assert await lanes(disk, file, [1 << 20, 400]) == ["thread", "thread"]
        assert await lanes(disk, file, [400]) == ["loop"]
        file.close()
        await disk.close()

    asyncio.run(main())


def test_unsynced_writes_run_inline_unless_they_are_slow(tmp_path: Path, clock: Clock) -> None:
    """When the kernel has too many dirty pages, it blocks writers, so even an unsynced write can be slow."""

    async def main() -> None:
        disk = RealDisk(tmp_path)
        file = await disk.open("a", create=True)
        clock.seconds = 0.002  # This would be too slow for a sync on the event loop.
        assert await lanes(disk, file, [1 << 20] * 30, sync=False) == ["loop"] * 30
        assert await lanes(disk, file, [3 << 20, 400], sync=False) == ["thread", "thread"]
        clock.seconds = 0.1
        assert await lanes(disk, file, [1 << 20, 1 << 20], sync=False) == ["loop", "thread"]
        clock.seconds = 0.0
        assert await lanes(disk, file, [400]) == ["loop"], (
            "slow unsynced writes should not move synced writes to a thread"
        )
        file.close()
        await disk.close()

    asyncio.run(main())


def test_unsynced_writes_are_written_back_before_many_accumulate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    advised: list[tuple[int, int, int]] = []
    monkeypatch.setattr(os, "posix_fadvise", lambda _fd, *advice: advised.append(advice))

    async def main() -> None:
        disk = RealDisk(tmp_path)
        file = await disk.open("a", create=True)
        size = 1 << 20

        async def write(count: int, *, sync: bool = False) -> None:
            for number in range(count):
                await disk.commit([Write(file, number * size, (bytes(size),))], sync=sync)

        await write(3)
        await write(1, sync=True)
        await write(3)
        assert disk._awaiting_write_back, "the writes since the last sync should be waiting for write-back"
        await write(1)
        file.close()
        await disk.close()  # Closing waits for the disk's threads.
        assert advised == [(number * size, size, os.POSIX_FADV_DONTNEED) for number in (0, 1, 2, 0)]
        with pytest.raises(OSError, match="Bad file descriptor"):
            os.fstat(file.fd)  # type: ignore[attr-defined]

    asyncio.run(main())


def test_waiting_for_a_cpu_does_not_move_commits_to_a_thread(tmp_path, monkeypatch, clock):
    waiting = Clock()
    monkeypatch.setattr(real_disk.CpuWait, "total_s", lambda _: waiting())

    async def main():
        disk = RealDisk(tmp_path)
        file = await disk.open("a", create=True)
        clock.seconds, waiting.seconds = 0.0203, 0.02
        assert await lanes(disk, file, [400] * 30) == ["loop"] * 30
        clock.seconds = 0.04  # Now the device is slow as well.
        assert await lanes(disk, file, [400, 400]) == ["loop", "thread"]
        clock.seconds = 0.0203
        found = [(await lanes(disk, file, [400]))[0] for _ in range(60)]
        assert found[-1] == "loop", "commits should return to the loop while the machine is still busy"
        file.close()
        await disk.close()

    asyncio.run(main())


def test_a_slow_device_does_not_block_the_event_loop(tmp_path: Path, clock: Clock) -> None:
    async def main() -> None:
        disk = RealDisk(tmp_path)
        file = await disk.open("a", create=True)
        clock.seconds = 0.1
        assert await lanes(disk, file, [400]) == ["loop"], (
            "the first commit should run on the loop, because the device's speed is still unknown"
        )
        assert await lanes(disk, file, [400]) == ["thread"]
        clock.seconds = 0.0001
        found = [(await lanes(disk, file, [400]))[0] for _ in range(60)]
        assert found[0] == "thread", "one fast commit should not be enough to regard the device as fast"
        assert found[-1] == "loop"
        file.close()
        await disk.close()

    asyncio.run(main())


def test_a_sync_failure_on_the_loop_is_reported_like_one_in_a_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(fd: int) -> None:
        raise OSError(5, "Input/output error")

    async def main() -> None:
        disk = RealDisk(tmp_path)
        file = await disk.open("a", create=True)
        told: list[BaseException | None] = []
        with monkeypatch.context() as patch:
            patch.setattr(real_disk.os, "fdatasync", broken)
            disk.begin_commit([Write(file, 0, [b"x"])], told.append)
        assert [type(error) for error in told] == [StorageFailed]
        file.close()
        await disk.close()

    asyncio.run(main())


@pytest.mark.parametrize(
    ("call", "number", "kind"),
    [
        ("open", errno.EROFS, StorageFailed),
        ("ftruncate", errno.EIO, StorageFailed),
        ("pwrite", errno.ENOSPC, StorageFull),
    ],
)
def test_a_directory_that_cannot_be_locked_says_why(
    call: str, number: int, kind: type[Exception], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For example, the file system has become read-only. The failed attempt leaves the directory unlocked."""

    async def main() -> None:
        disk = RealDisk(tmp_path)
        with monkeypatch.context() as patch:
            patch.setattr(os, call, partial(_fail, number))
            with pytest.raises(kind, match="LOCK"):
                await disk.lock()
        await disk.lock()
        await disk.close()

    asyncio.run(main())


def _fail(number: int, *_: object) -> NoReturn:
    raise OSError(number, os.strerror(number))


def test_cached_pages_are_read_without_a_copy(tmp_path: Path) -> None:
    """The returned view is read-only."""

    async def main() -> None:
        disk = RealDisk(tmp_path)
        file = await disk.open("a", create=True)
        await disk.commit([Write(file, 0, [bytes(range(200))])])
        found = file.try_read(50, 100)
        if found is None:
            pytest.skip("this file system has no reads that do not block")
        assert isinstance(found, memoryview)
        assert found.readonly
        assert (len(found), len(found.obj)) == (100, 100)
        assert found == bytes(range(50, 150))
        assert file.try_read(150, 100) == bytes(range(150, 200)), (
            "a read at the end of the file should be short"
        )
        file.close()
        await disk.close()

    asyncio.run(main())


def test_the_files_of_a_journal_write_are_synced_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each sync blocks at a barrier until all three are in flight."""
    meeting = threading.Barrier(3, timeout=30)
    monkeypatch.setattr(os, "fdatasync", lambda _: meeting.wait())

    async def main() -> None:
        disk = RealDisk(tmp_path)
        files = [await disk.open(name, create=True) for name in "abc"]
        for _ in range(2):
            await disk.commit([Write(file, 0, [b"x"]) for file in files])
        for file in files:
            file.close()
        await disk.close()

    asyncio.run(main())


@pytest.mark.parametrize("broken", [0, 1, 2])
def test_a_journal_write_fails_if_any_sync_fails_but_only_after_all_have_finished(
    broken: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The caller may close the files as soon as the write has failed."""
    meeting = threading.Barrier(3, timeout=30)
    ended: list[int] = []

    def sync(fd: int) -> None:
        is_broken = os.readlink(f"/proc/self/fd/{fd}").endswith("abc"[broken])
        meeting.wait()
        if is_broken:
            raise OSError(5, "Input/output error")
        ended.append(fd)

    monkeypatch.setattr(os, "fdatasync", sync)

    async def main() -> None:
        disk = RealDisk(tmp_path)
        files = [await disk.open(name, create=True) for name in "abc"]
        with pytest.raises(StorageFailed, match=f"{'abc'[broken]}: a sync failed"):
            await disk.commit([Write(file, 0, [b"x"]) for file in files])
        assert len(ended) == 2
        for file in files:
            file.close()
        await disk.close()

    asyncio.run(main())
