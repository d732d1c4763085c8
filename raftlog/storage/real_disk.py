"""The production ``Disk``: a directory on a local file system.

Short journal (WAL) writes run directly on the event loop's thread, because handing them to another thread and
back takes as long as the write, and much longer on a busy machine. A synced write counts as short if it is
small. An unsynced write counts as short unless it is huge, because the kernel only copies it.

Other journal writes go, in order, to a dedicated thread while the event loop continues. So do short writes
while the device is slow. Time in which a write waits for a CPU does not count as slowness of the device,
because a thread would wait just as long, and would cost processor time when it is scarce. If a write touches
several files, helper threads sync them concurrently.

A small thread pool handles background writes and directory operations. Blocking reads have a pool of their
own, so that a broker whose reads hang still works as a follower.
"""

from __future__ import annotations  # The class member `list` would hide the type of that name.

import asyncio
import contextlib
import os
import threading
import time
import uuid
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from enum import IntEnum
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import Final, ParamSpec, TypeVar

from raftlog.errors import DataDirError, StorageFailed
from raftlog.record.frame import Buffer
from raftlog.storage import system_calls
from raftlog.storage.background_process import run_in_process
from raftlog.storage.disk import Disk, DiskFile, Write
from raftlog.storage.disk_watchdog import HUNG_READ, DiskWatchdog
from raftlog.storage.removal import FileRemover
from raftlog.storage.volatile_note import VolatileNote
from raftlog.telemetry.counters import Latency
from raftlog.util.buffers import uninitialized_buffer
from raftlog.util.cpu_wait import CpuWait
from raftlog.util.durable_folders import make_folder
from raftlog.util.ensure import ensure
from raftlog.util.shielding import shield

P = ParamSpec("P")
T = TypeVar("T")

_POOL_THREADS: Final = 4
_SYNC_THREADS: Final = 16
"""The number of additional files that one journal (WAL) write can sync concurrently with the first."""
_NOWAIT: Final[int] = getattr(os, "RWF_NOWAIT", 0)
_BOOT_ID_PATH: Final = Path("/proc/sys/kernel/random/boot_id")
_SHORT_SYNCED_BYTES_MAX: Final = 32 << 10
"""The largest synced journal (WAL) write that may run directly on the event loop instead of in a thread. The
write must go to a single file.
"""
_SHORT_UNSYNCED_BYTES_MAX: Final = 2 << 20
"""The largest unsynced journal (WAL) write that may run directly on the event loop instead of in a thread."""
_WRITE_BACK_BYTES: Final = 4 << 20
"""Write-back to the device is started once this much has been written without a sync."""
_INLINE_LATENCY_MAX_S: Final = 0.005, 0.001
"""Small journal (WAL) writes run directly on the event loop only while their average duration is below a
limit. The limits are given as (unsynced writes, synced writes).
"""
_EWMA_WEIGHT: Final = 0.125
"""The weight of the newest measurement in the moving average of write durations."""


class _WritePath(IntEnum):
    """The kind of writes for which a file descriptor is used."""

    JOURNAL = 0
    BACKGROUND = 1


_JOURNAL: Final = _WritePath.JOURNAL  # Looking up an enum member is too slow for every journal write.


class RealFile:
    """An open file of a :class:`RealDisk`.

    Its descriptors are closed only after all operations that use them have finished. Otherwise their numbers
    could be reused, and those operations would hit another file.

    Linux reports a failed write-back once per open file description (errseq_t), regardless of which one wrote
    the data. Journal writes and background writes therefore each use their own descriptor, opened before
    their first write. With a shared descriptor, one side's sync could succeed because the other side's sync
    had already consumed the error about the same data.
    """

    __slots__ = ("_closed", "_disk", "_full_path", "_path", "_use_count", "_writers", "fd")

    def __init__(self, disk: RealDisk, path: str, fd: int) -> None:
        self._full_path = disk.root / path
        self._path = path
        self.fd = fd
        self._writers = [-1, -1]
        """The file's two descriptors for writing: one for journal (WAL) writes and one for background writes,
        indexed by :class:`_WritePath`.

        An item is -1 until its first use. The first one to be used is ``fd`` itself, and the other is opened
        separately.
        """
        self._disk = disk
        self._use_count = 0
        self._closed = False

    @property
    def path(self) -> str:
        return self._path

    def writer(self, write_path: _WritePath) -> int:
        """Return the descriptor for this kind of write, opening it if necessary. Call this on the event
        loop's thread.
        """
        fd = self._writers[write_path]
        if fd < 0:
            self._check_open()
            if self.fd not in self._writers:
                fd = self.fd
            else:
                fd = system_calls.open_second_descriptor(self._full_path, self._path)
            self._writers[write_path] = fd
        return fd

    def _check_open(self) -> None:
        if self._closed:
            raise StorageFailed(f"cannot access {self._path}: the file is closed")

    def acquire(self) -> None:
        """Keep the file open for an operation until :meth:`release`. Call this on the event loop's thread."""
        self._check_open()
        self._use_count += 1

    def release(self) -> None:
        """End an operation on the file, and complete a pending close if it was the last one."""
        self._use_count -= 1
        if self._closed and self._use_count == 0:
            self._close_all()

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            if self._use_count == 0:
                self._close_all()

    def _close_all(self) -> None:
        for fd in {self.fd, *self._writers} - {-1}:
            os.close(fd)

    def try_read(self, position: int, size: int) -> Buffer | None:
        if not _NOWAIT or self._closed:
            return None
        try:
            buffer = uninitialized_buffer(size)
            count = os.preadv(self.fd, [buffer], position, _NOWAIT)
        except OSError, MemoryError:
            # The non-blocking read has failed, usually because the data is not cached or RWF_NOWAIT is
            # unsupported. Return None, so that the caller reads in a thread, where any real error is handled.
            return None
        if count < size and position + count < os.fstat(self.fd).st_size:
            return None  # Only the first part of the range is in the page cache.
        return memoryview(buffer).toreadonly()[:count]

    async def read(self, position: int, size: int) -> bytes:
        return await self._disk.run_read([self], system_calls.read, self.fd, self._path, position, size)


class RealDisk:
    """A Disk backed by a directory on a local file system.

    Args:
        root: The directory, which is created if it is missing.

    Raises:
        DataDirError: The directory cannot be created, or is not writable.
    """

    def __init__(self, root: Path) -> None:
        self.root = Path(root)
        try:
            make_folder(self.root, system_calls.FOLDER_MODE)
        except OSError as error:
            raise DataDirError(f"cannot create the data directory {root}: {error.strerror}") from error
        if not os.access(self.root, os.R_OK | os.W_OK | os.X_OK):
            raise DataDirError(f"the data directory {root} is not writable by this user")

        self._queue: SimpleQueue[_Commit | None] = SimpleQueue()
        self._writer: threading.Thread | None = None
        self._commits_in_thread = 0
        """The number of journal (WAL) writes that the writer thread has not finished yet."""
        self._average_write_s = [0.0, 0.0]
        """Two moving averages of how long the device takes for a short journal (WAL) write. The first is for
        writes without a sync, and the second for writes with a sync.
        """
        self._cpu_wait = CpuWait()
        self._awaiting_write_back: list[_Commit] = []
        """The unsynced journal (WAL) writes whose write-back has not been started. Their files are held
        open.
        """
        # When the journal's thread began its current write, or None if it is idle.
        self.busy_since: float | None = None

        self._pool = ThreadPoolExecutor(_POOL_THREADS, thread_name_prefix="raftlog-disk")
        self._sync_pool = ThreadPoolExecutor(_SYNC_THREADS, thread_name_prefix="raftlog-sync")
        self._read_pool = ThreadPoolExecutor(_POOL_THREADS, thread_name_prefix="raftlog-read")
        self._idle_readers = asyncio.Semaphore(_POOL_THREADS)
        self.watchdog: Final = DiskWatchdog()
        self._remover = FileRemover()

        self._lock_fd = -1
        self._closed = False
        self.boot_id: Final = _boot_id()
        # A few bytes in shared memory that outlive the process. See ``Disk.remember``.
        self._volatile_note: VolatileNote | None = None
        self.syncs: Final = Latency()
        """The latencies of synced journal (WAL) writes."""

    async def _run(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        ensure(not kwargs)
        loop = asyncio.get_running_loop()
        return await self.watchdog.retry_shortages(lambda: loop.run_in_executor(self._pool, function, *args))

    async def run_read(self, files: list[RealFile], function: Callable[..., T], *args: object) -> T:
        """Run ``function``, which reads these files, in a thread. The watchdog reports the read if
        it hangs.
        """

        async def attempt() -> T:
            # Keep the files open until the read has finished.
            for file in files:
                file.acquire()
            try:
                # Wait for a free thread before the watchdog's timer starts. Otherwise a long queue of reads
                # on a busy disk would count as a read that hangs.
                await self._idle_readers.acquire()
                if self._closed:
                    self._idle_readers.release()
                    raise StorageFailed("the disk is closed")
            except BaseException:  # Release the files, also on cancellation, and then re-raise.
                _release(files)
                raise
            future = asyncio.get_running_loop().run_in_executor(self._read_pool, function, *args)
            stop_watching = self.watchdog.begin(HUNG_READ)
            # The watchdog must track this read until its thread finishes, and not just until the caller stops
            # waiting. If the caller is cancelled, a read that hangs is still hanging, and must still be
            # reported.
            future.add_done_callback(lambda _: finish(stop_watching))
            return await shield(future)

        def finish(stop_watching: Callable[[], object]) -> None:
            stop_watching()
            _release(files)
            self._idle_readers.release()

        return await self.watchdog.retry_shortages(attempt)

    async def open(self, path: str, *, create: bool = False, allocate: int = 0) -> DiskFile:
        # Opening an existing file reads its inode, which can hang on a failing disk. Run the call through
        # ``run_read``, so that the disk watchdog reports such a hang.
        run = self._run if create else partial(self.run_read, [])
        fd = await run(system_calls.open_file, self.root, path, create, allocate)
        return RealFile(self, path, fd)

    async def commit(self, writes: Sequence[Write], *, sync: bool = True) -> None:
        async def attempt() -> None:
            done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self.begin_commit(writes, partial(_settle, done), sync)
            await done

        await self.watchdog.retry_shortages(attempt)

    def begin_commit(
        self, writes: Sequence[Write], done: Callable[[BaseException | None], None], sync: bool = True
    ) -> None:
        """Start a journal (WAL) write, and call ``done`` with its error or None when it has finished.

        A short write runs directly on the event loop, which is faster than handing it to a thread. All others
        go to the journal's thread, in order.
        """
        try:
            if self._closed:
                raise StorageFailed("the disk is closed")
            files, fds = _acquire(writes)
        except StorageFailed as error:
            asyncio.get_running_loop().call_soon(done, error)
            return

        commit = _Commit(writes=writes, fds=fds, sync=sync, files=files, done=done)
        # An inline write must not overtake those in the thread, or block the loop on a slow device. Both
        # sequences are indexed by ``sync``, because synced and unsynced writes are measured separately.
        if (
            commit.is_short
            and not self._commits_in_thread
            and self._average_write_s[sync] < _INLINE_LATENCY_MAX_S[sync]
        ):
            commit.execute(self._cpu_wait)
            self._finish(commit)
            return

        if self._writer is None:
            self._writer = threading.Thread(
                target=_serve_commits,
                args=(self, self._queue, asyncio.get_running_loop(), self._on_thread_done, self._sync_pool),
                name="raftlog-journal",
                daemon=True,
            )
            self._writer.start()
        self._commits_in_thread += 1
        self._queue.put(commit)

    def _on_thread_done(self, commit: _Commit) -> None:
        """Handle a journal write that the writer thread has finished."""
        self._commits_in_thread -= 1
        self._finish(commit)

    def _finish(self, commit: _Commit) -> None:
        """Record a finished journal (WAL) write's duration, release its files, and call its callback."""
        if commit.error is None:
            if commit.sync:
                syncs = self.syncs
                syncs.count += 1
                # Only a sample of the syncs is added to the histogram.
                if syncs.count >= syncs.next:
                    syncs.add(commit.took_s)
            # This moving average decides whether short writes may run on the event loop. It judges the
            # device, so it uses ``device_s``, which is ``took_s`` without the time spent waiting for a CPU.
            if commit.is_short:
                average_s = self._average_write_s[commit.sync]
                self._average_write_s[commit.sync] += (commit.device_s - average_s) * _EWMA_WEIGHT

        # *Write-back* asks the kernel to start writing unsynced data to the device, so that the next sync is
        # quick. It is started for several large writes together, which keep their files open until then. The
        # limit for short synced writes is reused here only to define "large".
        if commit.error is None and not commit.sync and commit.size > _SHORT_SYNCED_BYTES_MAX:
            self._awaiting_write_back.append(commit)
        else:
            _release(commit.files)
        commit.done(commit.error)
        # Handle write-back after the callback, so that it does not delay the response. If this commit was a
        # sync, the waiting writes have no more use for write-back, and only release their files.
        if self._awaiting_write_back:
            self._write_back(is_synced=commit.sync)

    def _write_back(self, *, is_synced: bool) -> None:
        """Ask the kernel to start writing unsynced data to the device once enough has accumulated, so that
        the next sync is quick.

        Pass ``is_synced=True`` after a sync. No write-back is needed then, and the files that were held open
        for it are released.
        """
        commits = self._awaiting_write_back
        if not is_synced and sum([commit.size for commit in commits]) < _WRITE_BACK_BYTES:
            return

        self._awaiting_write_back = []
        files = [file for commit in commits for file in commit.files]
        if is_synced or self._closed:
            _release(files)
            return

        writes = [write for commit in commits for write in commit.writes]
        fds = [fd for commit in commits for fd in commit.fds]
        write_back = asyncio.get_running_loop().run_in_executor(
            self._pool, system_calls.begin_write_back, writes, fds
        )
        write_back.add_done_callback(lambda _: _release(files))

    async def write(self, writes: Sequence[Write], *, sync: bool = True) -> None:
        files = [_as_real_file(write.file) for write in writes]
        await self._change(files, lambda fds: system_calls.write_in_background(writes, fds, sync))

    async def truncate(self, file: DiskFile, size: int) -> None:
        await self._change([_as_real_file(file)], lambda fds: system_calls.truncate(fds[0], file.path, size))

    async def _change(self, files: list[RealFile], change: Callable[[list[int]], None]) -> None:
        """Run ``change`` in a thread, and pass it the file descriptors that these files use for background
        writes.
        """

        async def attempt() -> None:
            fds = [file.writer(_WritePath.BACKGROUND) for file in files]
            await shield(_start_in_thread(self._pool, files, change, fds))

        await self.watchdog.retry_shortages(attempt)

    async def file_size(self, path: str) -> int:
        return await self._run(system_calls.file_size, self.root, path)

    async def read_file(self, path: str) -> bytes:
        return await self.run_read([], system_calls.read_file, self.root, path)

    async def read_uncached(self, path: str, position: int, size: int) -> bytes:
        return await self.run_read([], system_calls.read_uncached, self.root, path, position, size)

    async def drop_cache(self, path: str) -> None:
        await self._run(system_calls.drop_cache, self.root, path)

    async def replace_file(self, path: str, data: bytes) -> None:
        await self._run(system_calls.replace_file, self.root, path, data)

    async def list(self, folder: str) -> list[str]:
        return await self._run(system_calls.list_names, self.root / folder)

    async def exists(self, path: str) -> bool:
        return await self._run(system_calls.exists, self.root, path)

    async def remove(self, path: str) -> None:
        await self._run(system_calls.remove, self.root, path, self._remover)

    async def remove_tree(self, folder: str) -> None:
        await self._run(system_calls.remove_tree, self.root, folder, self._remover)

    async def rename(self, old: str, new: str) -> None:
        await self._run(system_calls.rename, self.root, old, new)

    async def free_bytes(self) -> int:
        stats = await self._run(os.statvfs, self.root)
        return stats.f_bavail * stats.f_frsize

    async def device_bytes(self) -> int:
        stats = await self._run(os.statvfs, self.root)
        return stats.f_blocks * stats.f_frsize

    async def run_in_subprocess(
        self, work: Callable[[Disk, bytes], Awaitable[bytes]], request: bytes
    ) -> bytes:
        return await run_in_process(RealDisk, self.root, work, request)

    async def recall(self, key: bytes) -> bytes:
        self._volatile_note = VolatileNote(self.root, self.boot_id, key)
        return await self._run(self._volatile_note.read)

    def remember(self, note: bytes) -> None:
        assert self._volatile_note is not None, "recall() must be called first"
        self._volatile_note.write(note)

    def forget(self) -> None:
        if self._volatile_note is not None:
            self._volatile_note.remove()

    async def lock(self) -> None:
        if self._lock_fd < 0:
            self._lock_fd = await self._run(system_calls.lock, self.root)

    async def close(self) -> None:
        if self._closed:
            return
        self._closed = True

        self._cpu_wait.close()
        # Pretend that a sync has happened, which only releases the files that were held open for write-back.
        if self._awaiting_write_back:
            self._write_back(is_synced=True)
        if self._volatile_note is not None:
            self._volatile_note.close()
        if self._writer is not None:
            # None tells the journal's thread to exit.
            self._queue.put(None)
            await self._run(self._writer.join)

        for pool in (self._sync_pool, self._pool):
            await asyncio.get_running_loop().run_in_executor(None, pool.shutdown)
        await asyncio.get_running_loop().run_in_executor(None, self._remover.close)
        # If the watchdog reports a problem, a read may be hanging, so do not wait for the reader threads to
        # exit. A read cannot modify any file, and waiting for it would keep the data directory locked.
        stop_reading = partial(self._read_pool.shutdown, wait=not self.watchdog.problem)
        await asyncio.get_running_loop().run_in_executor(None, stop_reading)

        if self._lock_fd >= 0:
            os.close(self._lock_fd)  # closing the descriptor releases the lock
            self._lock_fd = -1


# -- the journal's lane --------------------------------------------------------------------------------------


class _Commit:
    __slots__ = ("device_s", "done", "error", "fds", "files", "is_short", "size", "sync", "took_s", "writes")

    def __init__(
        self,
        writes: Sequence[Write],
        fds: Sequence[int],
        sync: bool,
        files: list[RealFile],
        done: Callable[[BaseException | None], None],
    ) -> None:
        self.writes = writes
        self.fds = fds
        self.sync = sync
        self.files = files
        self.done = done

        # A short write may run directly on the event loop instead of in a thread.
        self.size = 0
        for write in writes:
            self.size += sum(map(len, write.buffers))
        if sync:
            self.is_short = len(writes) == 1 and self.size <= _SHORT_SYNCED_BYTES_MAX
        else:
            self.is_short = self.size <= _SHORT_UNSYNCED_BYTES_MAX

        self.took_s = 0.0
        self.device_s = 0.0
        """The part of ``took_s`` in which the thread was not waiting for a CPU."""
        self.error: BaseException | None = None

    def execute(self, cpu_wait: CpuWait, helpers: ThreadPoolExecutor | None = None) -> None:
        """Perform the write and the sync on the calling thread."""
        began = time.perf_counter()
        waited_s = cpu_wait.total_s()
        try:
            system_calls.write_all(self.writes, self.fds, self.sync, helpers)
        except BaseException as caught:  # noqa: BLE001 - every error must reach the waiter
            self.error = caught
        waited_s = cpu_wait.total_s() - waited_s
        self.took_s = time.perf_counter() - began
        self.device_s = max(self.took_s - waited_s, 0.0)


def _settle(future: asyncio.Future[None], error: BaseException | None) -> None:
    """Complete the future of a commit, unless it was cancelled."""
    if future.done():
        return
    if error is None:
        future.set_result(None)
    else:
        future.set_exception(error)


def _serve_commits(
    disk: RealDisk,
    queue: SimpleQueue[_Commit | None],
    loop: asyncio.AbstractEventLoop,
    on_done: Callable[[_Commit], None],
    helpers: ThreadPoolExecutor,
) -> None:
    with contextlib.closing(CpuWait()) as cpu_wait:
        while (commit := queue.get()) is not None:
            disk.busy_since = time.monotonic()  # This is the same clock that event loops use.
            commit.execute(cpu_wait, helpers)
            disk.busy_since = None
            with contextlib.suppress(RuntimeError):  # the loop was closed during the write
                loop.call_soon_threadsafe(on_done, commit)


def _start_in_thread[T](
    pool: ThreadPoolExecutor, files: list[RealFile], function: Callable[..., T], *args: object
) -> asyncio.Future[T]:
    """Start ``function`` in a thread, and keep these files open until the returned future is done.

    The caller must shield the future from cancellation. Cancelling the future would release the files while
    the thread is still using them.
    """
    for file in files:
        file.acquire()
    future = asyncio.get_running_loop().run_in_executor(pool, function, *args)
    future.add_done_callback(lambda _: _release(files))
    return future


def _acquire(writes: Sequence[Write]) -> tuple[list[RealFile], list[int]]:
    """Keep the files of these journal writes open until they are released. Return (the files, the descriptors
    to write to).
    """
    files: list[RealFile] = []
    fds: list[int] = []
    for write in writes:
        file = _as_real_file(write.file)
        files.append(file)
        fds.append(file.writer(_JOURNAL))
    for file in files:  # Acquire them last, so that none is held if opening a descriptor fails.
        file.acquire()
    return files, fds


def _release(files: list[RealFile]) -> None:
    for file in files:
        file.release()


def _as_real_file(file: DiskFile) -> RealFile:
    assert isinstance(file, RealFile), "the file belongs to another kind of disk"
    return file


def _boot_id() -> str:
    """Return Linux's id of the current boot. Other systems have no reliable one, so there each process gets a
    random id, as if the machine had rebooted.
    """
    try:
        return _BOOT_ID_PATH.read_text(encoding="ascii").strip()
    except OSError:
        return str(uuid.uuid4())
