"""A simulated disk: power cuts, full devices, failed syncs and reads, and bit flips, all from a seed.

Every file has a *durable* layer and a list of *pending* writes that were not synced (see
:mod:`simulator.environment.page_cache`). Reads return both. A crash keeps the durable layer and a part of the
pending writes, which depends on the mode and is torn at sectors of 512 bytes. Creating, renaming, removing
and replacing a file is durable when the call returns, as ``Disk`` requires.

``trace`` records every change in order, so that a test can rebuild the disk as it was after any of them.
"""

from __future__ import annotations  # The class member `list` would hide the type of that name.

import asyncio
import errno
import os
import random as random_module
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from enum import Enum
from functools import partial
from typing import Final

from raftlog.errors import DataDirLocked, RaftlogError, StorageFailed, StorageFull
from raftlog.storage import system_calls, unreadable
from raftlog.storage.disk import Disk, DiskFile, Write
from raftlog.storage.disk_watchdog import HUNG_READ, DiskWatchdog
from simulator.environment.page_cache import PAGE_BYTES, FilePages, put

SECTOR_BYTES: Final = 512
_HANG_POLL_S: Final = 0.1


class CrashMode(Enum):
    """What a crash keeps of the writes that were not synced."""

    NONE = "none"
    ALL = "all"
    PREFIX = "prefix"
    """The first sectors of the pending writes, in the order written."""
    RANDOM = "random"
    """Any subset of the sectors."""


class Op(Enum):
    """Kinds of change in a trace."""

    CREATE = "create"
    WRITE = "write"
    SYNC = "sync"
    TRUNCATE = "truncate"
    REPLACE = "replace"
    REMOVE = "remove"
    REMOVE_TREE = "remove tree"
    RENAME = "rename"
    NOTE = "note"
    """A note added by the test, for example that an entry was acknowledged."""


@dataclass(frozen=True, slots=True)
class Step:
    """One change to the disk, as recorded in the trace."""

    op: Op
    path: str = ""
    position: int = 0
    data: bytes = b""
    note: object = None


class Lane(Enum):
    """The writers of a file. Each has its own file descriptors, which matters because Linux reports a
    write-back error once per descriptor."""

    JOURNAL = "journal"
    LAZY = "lazy"


class SimFile:
    """An open file of a SimDisk. As on a real one, operations in progress continue after ``close``, and no
    new ones start."""

    __slots__ = ("_closed", "_disk", "_heard", "_node", "_path")

    def __init__(self, disk: SimDisk, path: str, node: FilePages) -> None:
        self._disk = disk
        self._path = path
        self._node = node
        self._closed = False
        self._heard: dict[Lane, int] = {}
        """For each writer, the file's error count when the writer last checked. A higher count means that
        there is a new error to report to it.
        """

    def start_write(self, lane: Lane) -> None:
        """Register a writer on its first write. All later errors will be reported to it."""
        if lane not in self._heard:
            node = self._node
            self._heard[lane] = node.errors - (not node.is_error_seen)

    def reports_error(self, lane: Lane) -> bool:
        """Return whether there is an error that this writer has not seen, and mark it as seen."""
        node = self._node
        missed = self._heard[lane] < node.errors
        self._heard[lane] = node.errors
        node.is_error_seen = True
        return missed

    @property
    def path(self) -> str:
        return self._path

    def check_open(self) -> None:
        """Raise StorageFailed if the file is closed. Every operation calls this first."""
        if self._closed:
            raise StorageFailed(f"{self._path} is closed")

    def try_read(self, position: int, size: int) -> bytes | None:
        self._disk._check_alive()
        is_cached = self._disk.cached and not self._disk.reads_hang and self._node.is_readable(position, size)
        if self._closed or not is_cached:
            return None
        return bytes(self._node.live[position : position + size])

    async def read(self, position: int, size: int) -> bytes:
        self.check_open()
        await self._disk._wait_for_read()
        return _read(self._path, self._node.read, position, size)

    def close(self) -> None:
        self._closed = True


class SimDisk:
    """A ``Disk`` in memory. It uses no threads, and all delays use the time of the running event loop.

    Args:
        random: decides what a crash keeps.
        latency: seconds that a synced write takes.
        read_latency: seconds that an uncached read takes.
        capacity: the size of the disk in bytes, or None for no limit.
        immediate: ``begin_commit`` finishes at once, as on a fast RealDisk, unless the disk stalls or is
            busy.
        record: whether to record every change in ``trace``.

    Attributes:
        boot_id: stays the same after a kill, and changes after a crash.
    """

    def __init__(
        self,
        random: random_module.Random | None = None,
        *,
        latency: float = 0.0,
        read_latency: float = 0.0,
        capacity: int | None = None,
        immediate: bool = False,
        record: bool = False,
    ) -> None:
        self.random = random or random_module.Random(0)
        self.latency = latency
        self.read_latency = read_latency
        self.capacity = capacity
        self.immediate = immediate
        self.cached = True
        """If False, ``try_read`` always misses the page cache."""
        self.reads_hang = False
        """While True, no read finishes. A restart ends the fault."""
        self.lacks_descriptors = False
        """While True, no file can be opened. A restart ends the fault."""
        self.watchdog = DiskWatchdog()
        self.uncached_bytes_read = 0
        self.syncs = 0
        """The number of file syncs so far."""
        self.commits = 0
        """The number of commits that started to write data, including failed ones. A commit that is retried
        because the disk was full counts once."""
        self.commits_done = 0
        """The number of the last commit that was synced. Its sync also made all earlier commits durable."""
        self.commits_written = 0
        """The last commit that was written, and synced if required."""
        self.commits_marked = -1
        """The number of the last commit whose sync is recorded on the disk itself. Each commit records which
        earlier commits had been synced when it began.
        """
        self._errors_in_flight = 0
        self.lost_syncs = 0
        """The number of failed write-backs, including those before a kill or a crash."""
        self.boot_id = "boot 1"
        self.trace: list[Step] | None = [] if record else None
        self._nodes: dict[str, FilePages] = {}
        self._failing_syncs = 0
        self._failing_writes = 0
        self._rejects_syncs = False
        self._is_retry = False
        self._stalled_until = 0.0
        self._dead = False
        self._note = b""
        self._survivors: dict[str, FilePages] | None = None
        """The files that the next mount will find. The value is None until :meth:`shut_down` is called."""
        self._locked = False
        self._lane = asyncio.Lock()
        self._begun: dict[asyncio.Task[None], float] = {}

    # -- faults ----------------------------------------------------------------------------------------------

    def crash(self, mode: CrashMode = CrashMode.RANDOM) -> SimDisk:
        """Cut the power. This disk and its open files are dead; the returned disk holds what survived."""
        disk = self._successor()
        disk.boot_id = f"boot {int(self.boot_id.split()[1]) + 1}"
        disk._nodes = self._surviving(mode) if self._survivors is None else self._survivors
        self._dead = True
        return disk

    def shut_down(self, mode: CrashMode = CrashMode.RANDOM) -> None:
        """Shut the file system down, as ext4 and XFS do after an error.

        Every operation fails until the file system is mounted again, before the next process starts. The
        machine keeps running, but unsynced writes may be lost.
        """
        if self._survivors is None:
            self._survivors = self._surviving(mode)
            self.lost_syncs += 1

    def _surviving(self, mode: CrashMode) -> dict[str, FilePages]:
        """Return the contents of each file on the device after a crash."""
        found: dict[str, FilePages] = {}
        budget = _prefix_budget(self._nodes, self.random) if mode is CrashMode.PREFIX else 0
        for path, node in self._nodes.items():
            content = bytearray(node.durable)
            for position, data in node.pending:
                for start, part in _sectors(position, data):
                    if mode is CrashMode.PREFIX:
                        budget -= 1
                    keep = (
                        mode is CrashMode.ALL
                        or (mode is CrashMode.PREFIX and budget >= 0)
                        or (mode is CrashMode.RANDOM and self.random.random() < 0.5)
                    )
                    if keep and start // PAGE_BYTES not in node.lost:
                        put(content, start, part)
            found[path] = FilePages(content)
            found[path].inherit_faults(node)
        return found

    def kill(self) -> SimDisk:
        """Kill the process only. Everything that was written stays, synced or not, unless the file system has
        shut itself down."""
        disk = self._successor()
        disk._note = self._note
        if self._survivors is not None:
            disk._nodes = self._survivors
        else:
            disk._nodes = {path: node.copy() for path, node in self._nodes.items()}
        self._dead = True
        return disk

    def _successor(self) -> SimDisk:
        disk = SimDisk(
            self.random,
            latency=self.latency,
            read_latency=self.read_latency,
            capacity=self.capacity,
            immediate=self.immediate,
            record=self.trace is not None,
        )
        disk.boot_id = self.boot_id
        disk.cached = self.cached
        disk._rejects_syncs = self._rejects_syncs
        disk.lost_syncs = self.lost_syncs
        return disk

    def fail_sync(self, count: int = 1) -> None:
        """Make the next ``count`` syncs fail. The data that they cover never reaches the device."""
        self._failing_syncs = count

    def reject_syncs(self, refuses: bool) -> None:
        """Start or stop simulating a thin-provisioned device that has run out of space.

        Meanwhile, every sync that needs new blocks fails. Some unsynced writes are also lost, because the
        kernel's background write-back fails.
        """
        if self._rejects_syncs and not refuses:
            for node in self._nodes.values():
                if node.needs_room and self.random.random() < 0.5:
                    node.fail_write_back()
                    self.lost_syncs += 1
        self._rejects_syncs = refuses

    def evict_pages(self) -> None:
        """Evict clean pages from memory, so that reads return the data on the device."""
        for node in self._nodes.values():
            node.evict()

    def fail_write(self, count: int = 1) -> None:
        """Make the next ``count`` writes fail."""
        self._failing_writes = count

    def stall(self, seconds: float) -> None:
        """Block all operations for this long (loop time)."""
        self._stalled_until = asyncio.get_running_loop().time() + seconds

    def flip(self, path: str, position: int, mask: int = 1) -> None:
        """Flip bits of one byte, in memory and on the device."""
        node = self._nodes[path]
        node.live[position] ^= mask
        if position < len(node.durable):
            node.durable[position] ^= mask

    def flip_on_device(self, path: str, position: int) -> None:
        """Flip a bit on the device only, so that the page cache hides the damage."""
        self._nodes[path].durable[position] ^= 1

    def make_unreadable(self, path: str, position: int) -> None:
        """Make reads of the page at ``position`` fail with EIO, until the whole page is overwritten."""
        self._nodes[path].unreadable.add(position // PAGE_BYTES)
        self._nodes[path].passing.discard(position // PAGE_BYTES)

    def begin_read_errors(self, path: str, pages: Iterable[int]) -> None:
        """Make these pages unreadable until :meth:`end_read_errors`. Their content stays intact. Pages with
        unsynced writes are in memory, so they are not affected.
        """
        node = self._nodes[path]
        dirty = node.lost.union(
            *(range(at // PAGE_BYTES, (at + len(data)) // PAGE_BYTES + 1) for at, data in node.pending)
        )
        failing = {page for page in pages if page * PAGE_BYTES < len(node.live)} - dirty - node.unreadable
        node.unreadable |= failing
        node.passing |= failing

    def end_read_errors(self) -> None:
        """End the faults of :meth:`begin_read_errors`."""
        for node in (*self._nodes.values(), *(self._survivors or {}).values()):
            node.unreadable -= node.passing
            node.passing.clear()

    @property
    def has_read_errors(self) -> bool:
        """Whether a fault of :meth:`begin_read_errors` has yet to end."""
        return any(node.passing for node in self._nodes.values())

    def overwrite(self, path: str, position: int, data: bytes) -> None:
        """Overwrite bytes in memory and on the device. The file's length stays the same."""
        node = self._nodes[path]
        for layer in (node.live, node.durable):
            part = data[: max(0, len(layer) - position)]
            layer[position : position + len(part)] = part

    def note(self, note: object) -> None:
        """Add a note from the test to the trace."""
        self._log(Step(Op.NOTE, note=note))

    # -- inspection ------------------------------------------------------------------------------------------

    def paths(self) -> list[str]:
        """The paths of all files."""
        return sorted(self._nodes)

    def content(self, path: str) -> bytes:
        """Return the file's content as a read would see it."""
        return bytes(self._nodes[path].live)

    def is_readable(self, path: str) -> bool:
        """Return whether the device can read the whole file."""
        return not self._nodes[path].unreadable

    def put(self, path: str, data: bytes) -> None:
        """Set a file's durable content."""
        self._nodes[path] = FilePages(data)

    def inherit_memory(self, other: SimDisk) -> None:
        """Copy the state that lasts until a reboot from ``other``: the boot id, and the bytes passed to
        ``remember``. This simulates swapping the disk of a running machine.
        """
        self.boot_id, self._note = other.boot_id, other._note

    def copy(self) -> SimDisk:
        """An independent disk with the same content, all of it durable."""
        disk = self._successor()
        for path, node in self._nodes.items():
            disk._nodes[path] = FilePages(node.live)
            disk._nodes[path].inherit_faults(node)
        return disk

    @property
    def fails_soon(self) -> bool:
        """Whether an injected sync failure has yet to happen, or has not reached the broker yet."""
        if self._failing_syncs or self._rejects_syncs or self._errors_in_flight:
            return True
        return not all(node.is_error_seen for node in self._nodes.values())

    @property
    def busy_since(self) -> float | None:
        """The start time of the oldest unfinished commit while the device stalls, and None otherwise."""
        if asyncio.get_running_loop().time() >= self._stalled_until:
            return None
        return min(self._begun.values(), default=None)

    @property
    def used_bytes(self) -> int:
        return sum(max(len(node.live), node.reserved) for node in self._nodes.values())

    @property
    def unsynced_bytes(self) -> int:
        """Bytes that were written and not synced."""
        return sum(len(data) for node in self._nodes.values() for _, data in node.pending)

    # -- Disk ------------------------------------------------------------------------------------------------

    async def open(self, path: str, *, create: bool = False, allocate: int = 0) -> DiskFile:
        await self._wait_for_descriptor(path)
        await (self._delay(self.read_latency) if create else self._wait_for_read())
        node = self._nodes.get(path)
        if node is None:
            if not create:
                raise FileNotFoundError(path)
            node = FilePages()
            self._room(allocate)
            self._nodes[path] = node
            self._log(Step(Op.CREATE, path))
        if allocate > max(node.reserved, len(node.live)):
            self._room(allocate - max(node.reserved, len(node.live)))
            node.reserved = allocate
        return SimFile(self, path, node)

    async def commit(self, writes: Sequence[Write], *, sync: bool = True) -> None:
        _check_open(writes)
        await self._commit(writes, sync)

    async def _commit(self, writes: Sequence[Write], sync: bool) -> None:
        async with self._lane:
            with self._counted(writes, sync):
                await self._write(writes, Lane.JOURNAL, sync=sync)

    @contextmanager
    def _counted(self, writes: Sequence[Write], sync: bool) -> Iterator[None]:
        """Update the commit counters for the commit that runs in this block."""
        has_bytes = any(write.buffers for write in writes)
        # A commit that only syncs is not counted, because it carries no data. Neither is a retry, which
        # carries no new data.
        if has_bytes and not self._is_retry:
            self.commits += 1
        ordinal, synced = self.commits, self.commits_done
        if self._is_retry and not has_bytes:
            ordinal -= 1  # A sync between two attempts does not cover the commit that is being retried.
        try:
            yield
        except StorageFull, unreadable.UnreadablePage:
            self._is_retry = True
            raise
        if has_bytes:
            self._is_retry = False
            self.commits_marked = synced
        self.commits_written = ordinal
        if sync:
            self.commits_done = ordinal

    def begin_commit(
        self, writes: Sequence[Write], done: Callable[[BaseException | None], None], sync: bool = True
    ) -> None:
        loop = asyncio.get_running_loop()
        try:
            _check_open(writes)
        except StorageFailed as error:
            loop.call_soon(done, error)
            return
        stalls = loop.time() < self._stalled_until
        if self.immediate and not (stalls or self._begun or self._lane.locked()):
            try:
                with self._counted(writes, sync):
                    files = self._put_all(writes, Lane.JOURNAL)
                    if sync:
                        self._sync_all(files, Lane.JOURNAL)
            except RaftlogError as error:
                done(error)
            else:
                done(None)
            return
        work = loop.create_task(self._commit(writes, sync))
        self._begun[work] = loop.time()
        work.add_done_callback(partial(self._commit_ended, done))

    def _commit_ended(self, done: Callable[[BaseException | None], None], work: asyncio.Task[None]) -> None:
        del self._begun[work]
        if not work.cancelled():
            done(work.exception())

    async def write(self, writes: Sequence[Write], *, sync: bool = True) -> None:
        _check_open(writes)
        try:
            await self._write(writes, Lane.LAZY, sync=sync)
        except StorageFailed:
            # On a real disk, the error has to travel from a thread to the event loop. The journal can sync
            # the same file meanwhile.
            self._errors_in_flight += 1
            try:
                await self._delay(2 * self.latency)
            finally:
                self._errors_in_flight -= 1
            raise

    async def _write(self, writes: Sequence[Write], lane: Lane, *, sync: bool) -> None:
        files = self._put_all(writes, lane)
        await self._delay(self.latency if sync else 0.0)
        if sync:
            self._sync_all(files, lane)

    def _put_all(self, writes: Sequence[Write], lane: Lane) -> dict[str, SimFile]:
        self._check_alive()
        files: dict[str, SimFile] = {}
        for write in writes:
            file = write.file
            assert isinstance(file, SimFile)
            assert file._disk is self, "the file was opened before the disk's last kill or crash"
            file.start_write(lane)
            if write.buffers:
                self._put_pending(file, write.position, b"".join(write.buffers))
            files[file.path] = file
        return files

    def _sync_all(self, files: dict[str, SimFile], lane: Lane) -> None:
        for path, file in files.items():
            try:
                self._sync(path, file._node)
                if file.reports_error(lane):  # an error of an earlier sync or write-back
                    raise StorageFailed(f"{path}: Input/output error", path=path)
            except StorageFailed:
                file.reports_error(lane)
                if lane is Lane.LAZY:
                    file._node.evict()
                raise

    def _put_pending(self, file: SimFile, position: int, data: bytes) -> None:
        if self._failing_writes:
            self._failing_writes -= 1
            raise StorageFailed(f"{file.path}: Input/output error", path=file.path)
        node = file._node
        held = max(len(node.live), node.reserved)
        self._room(max(0, position + len(data) - held))
        try:
            node.write(position, data)
        except OSError as error:
            raise system_calls.change_error(error, file.path, position, position + len(data)) from error
        self._log(Step(Op.WRITE, file.path, position, data))

    def _sync(self, path: str, node: FilePages) -> None:
        self.syncs += 1
        if self._failing_syncs or (self._rejects_syncs and node.needs_room):
            self._failing_syncs = max(0, self._failing_syncs - 1)
            node.fail_write_back()
            self.lost_syncs += 1
            raise StorageFailed(f"{path}: Input/output error", path=path)
        node.write_back()
        self._log(Step(Op.SYNC, path))

    async def truncate(self, file: DiskFile, size: int) -> None:
        assert isinstance(file, SimFile)
        file.check_open()
        await self._delay(self.latency)
        node = file._node
        file.start_write(Lane.LAZY)
        try:
            node.truncate(size)
        except OSError as error:
            raise system_calls.change_error(error, file.path, size) from error
        self._sync_all({file.path: file}, Lane.LAZY)
        node.cut(size)
        self._log(Step(Op.TRUNCATE, file.path, size))

    async def file_size(self, path: str) -> int:
        await self._delay(self.read_latency)
        return len(self._existing(path).live)

    async def read_file(self, path: str) -> bytes:
        await self._wait_for_descriptor(path)
        await self._wait_for_read()
        node = self._existing(path)
        return _read(path, node.read, 0, len(node.live))

    async def read_uncached(self, path: str, position: int, size: int) -> bytes:
        await self._wait_for_descriptor(path)
        await self._wait_for_read()
        data = _read(path, partial(self._existing(path).read, is_cached=False), position, size)
        self.uncached_bytes_read += len(data)
        return data

    async def drop_cache(self, path: str) -> None:
        await self._wait_for_descriptor(path)
        self._existing(path).evict()

    async def replace_file(self, path: str, data: bytes) -> None:
        await self._wait_for_descriptor(path)
        await self._delay(self.latency)
        if self._failing_writes:
            self._failing_writes -= 1
            raise StorageFailed(f"{path}: Input/output error", path=path)
        self._room(len(data))
        self.syncs += 1
        # A failed sync loses no data here, because the old file stays in place. The caller can simply retry.
        if self._rejects_syncs:
            raise StorageFull(f"{path}: no room on the simulated device")
        self._nodes[path] = FilePages(data)
        self._log(Step(Op.REPLACE, path, 0, bytes(data)))

    async def list(self, folder: str) -> list[str]:
        await self._wait_for_descriptor(folder)
        await self._delay(self.read_latency)
        prefix = folder.rstrip("/") + "/"
        return sorted({path[len(prefix) :].split("/")[0] for path in self._nodes if path.startswith(prefix)})

    async def exists(self, path: str) -> bool:
        await self._delay(self.read_latency)
        return path in self._nodes or any(name.startswith(path + "/") for name in self._nodes)

    async def remove(self, path: str) -> None:
        await self._wait_for_descriptor(path)
        await self._delay(self.latency)
        self._nodes.pop(path, None)
        self._log(Step(Op.REMOVE, path))

    async def remove_tree(self, folder: str) -> None:
        await self._delay(self.latency)
        _remove_tree(self._nodes, folder)
        self._log(Step(Op.REMOVE_TREE, folder))

    async def rename(self, old: str, new: str) -> None:
        await self._delay(self.latency)
        self._existing(old)
        self._nodes[new] = self._nodes.pop(old)
        self._log(Step(Op.RENAME, old, note=new))

    async def free_bytes(self) -> int:
        await self._delay(self.read_latency)
        return (1 << 40) if self.capacity is None else max(0, self.capacity - self.used_bytes)

    async def device_bytes(self) -> int:
        await self._delay(self.read_latency)
        return (1 << 40) if self.capacity is None else self.capacity

    async def run_in_subprocess(
        self, work: Callable[[Disk, bytes], Awaitable[bytes]], request: bytes
    ) -> bytes:
        return await work(self, request)

    async def recall(self, key: bytes) -> bytes:
        return self._note

    def remember(self, note: bytes) -> None:
        self._note = note

    def forget(self) -> None:
        self._note = b""

    async def lock(self) -> None:
        await self._delay(self.read_latency)
        if self._locked:
            raise DataDirLocked("the data directory is in use by this process", holder="simulation")
        self._locked = True

    async def close(self) -> None:
        self._locked = False

    # -- helpers ---------------------------------------------------------------------------------------------

    def _existing(self, path: str) -> FilePages:
        node = self._nodes.get(path)
        if node is None:
            raise FileNotFoundError(path)
        return node

    def _check_alive(self) -> None:
        if self._dead:
            raise StorageFailed("the disk crashed")
        if self._survivors is not None:
            raise StorageFailed("the file system is shut down: Input/output error")

    async def _delay(self, seconds: float) -> None:
        self._check_alive()
        loop = asyncio.get_running_loop()
        await asyncio.sleep(max(seconds, self._stalled_until - loop.time(), 0.0))
        self._check_alive()

    async def _wait_for_read(self) -> None:
        end = self.watchdog.begin(HUNG_READ)
        try:
            await self._delay(self.read_latency)
            while self.reads_hang:
                await self._delay(_HANG_POLL_S)
        finally:
            end()

    async def _wait_for_descriptor(self, path: str) -> None:
        async def attempt() -> None:
            if self.lacks_descriptors:
                raise system_calls.storage_error(OSError(errno.EMFILE, os.strerror(errno.EMFILE)), path)

        await self.watchdog.retry_shortages(attempt)

    def _room(self, count: int) -> None:
        if count > 0 and self.capacity is not None and self.used_bytes + count > self.capacity:
            raise StorageFull("no room on the simulated device")

    def _log(self, step: Step) -> None:
        if self.trace is not None:
            self.trace.append(step)


def replay(trace: Sequence[Step], mode: CrashMode, random: random_module.Random) -> SimDisk:
    """The disk as a crash right after the last step of ``trace`` would leave it."""
    disk = SimDisk(random)
    nodes = disk._nodes
    for step in trace:
        if step.op is Op.CREATE:
            nodes[step.path] = FilePages()
        elif step.op is Op.WRITE:
            nodes[step.path].write(step.position, step.data)
        elif step.op is Op.SYNC:
            nodes[step.path].write_back()
        elif step.op is Op.TRUNCATE:
            nodes[step.path].truncate(step.position)
            nodes[step.path].cut(step.position)
        elif step.op is Op.REPLACE:
            nodes[step.path] = FilePages(step.data)
        elif step.op is Op.REMOVE:
            nodes.pop(step.path, None)
        elif step.op is Op.REMOVE_TREE:
            _remove_tree(nodes, step.path)
        elif step.op is Op.RENAME:
            assert isinstance(step.note, str)
            nodes[step.note] = nodes.pop(step.path)
    return disk.crash(mode)


def _read(path: str, read: unreadable.ReadAt, position: int, size: int) -> bytes:
    try:
        return unreadable.read_with_filler(read, position, size)
    except OSError as error:
        raise system_calls.storage_error(error, path) from error


def _check_open(writes: Sequence[Write]) -> None:
    for write in writes:
        assert isinstance(write.file, SimFile)
        write.file.check_open()


def _remove_tree(nodes: dict[str, FilePages], folder: str) -> None:
    prefix = folder.rstrip("/") + "/"
    for path in [path for path in nodes if path.startswith(prefix)]:
        del nodes[path]


def _sectors(position: int, data: bytes) -> list[tuple[int, bytes]]:
    """Split ``data`` at the device's sector boundaries."""
    parts: list[tuple[int, bytes]] = []
    start = 0
    while start < len(data):
        end = min(len(data), start + SECTOR_BYTES - (position + start) % SECTOR_BYTES)
        parts.append((position + start, data[start:end]))
        start = end
    return parts


def _prefix_budget(nodes: dict[str, FilePages], random: random_module.Random) -> int:
    total = sum(len(_sectors(position, data)) for node in nodes.values() for position, data in node.pending)
    return random.randint(0, total)
