"""Defines the ``Disk`` interface, through which storage accesses all files. Tests pass a simulated disk.

A Disk is rooted in one broker's data directory. Paths are relative to that directory, with "/" as the
separator. Writes are positional, and come in two kinds. ``commit`` is for the journal (WAL): it is fast, and
runs in call order. ``write`` is for background work (segments and snapshots), and may run concurrently. Data
written without a sync survives a process crash, but not a machine crash. The next sync of the same file makes
it durable.

Errors:

- StorageFull: The device is out of space. Nothing was lost, and the same call may be retried later.
- StorageFailed: Any other device failure, and every failed sync, whatever its cause. The data that the sync
  covered may be lost even if a read still returns it, and so may data that is rewritten at the same position
  in the same file. ``commit`` and ``write`` each report every failure that affects them, even if the other
  has already reported it.
- UnreadablePage: A kind of StorageFailed after which nothing is lost. A write or truncation had to change a
  part of a page that the device cannot read.
- FileNotFoundError: A path that must exist does not.

Two failures are not errors. A page that the device cannot read is returned as filler
(:mod:`raftlog.storage.unreadable`), and an operation waits while the process is short of file descriptors or
memory (:mod:`raftlog.storage.disk_watchdog`). Only ``begin_commit`` reports such a shortage at once.
"""

from __future__ import annotations  # The class member `list` would hide the type of that name.

from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Protocol

import msgspec

from raftlog.record.frame import Buffer
from raftlog.storage.disk_watchdog import DiskWatchdog

PART_BYTES: Final = 128 << 10
"""Background work writes at most this much at a time. Producers wait for the journal's (WAL's) syncs, and
those take longer the more other data the device has queued.
"""


class ReadableFile(Protocol):
    """A file that is open for reading. Closing it twice is allowed."""

    @property
    def path(self) -> str:
        """The file's path, relative to the disk's root."""

    def try_read(self, position: int, size: int) -> Buffer | None:
        """Return the bytes if they are in the page cache, or None if reading would block. Fewer bytes are
        returned at the end of the file.
        """

    async def read(self, position: int, size: int) -> Buffer:
        """Read up to ``size`` bytes. Fewer are returned at the end of the file."""

    def close(self) -> None: ...


class DiskFile(ReadableFile, Protocol):
    """An open file on a :class:`Disk`."""

    async def read(self, position: int, size: int) -> bytes: ...


class Write(msgspec.Struct, frozen=True):
    """One vectored write of ``buffers``, starting at ``position``. A Write without buffers only names a file
    to sync.
    """

    file: DiskFile
    position: int
    buffers: Sequence[Buffer]


class Disk(Protocol):
    """The file operations on one broker's data directory."""

    @property
    def boot_id(self) -> str:
        """Identifies the current boot of the operating system. Unsynced writes may be lost after a reboot.
        They may also be lost within the same boot if the file system was remounted.
        """

    @property
    def busy_since(self) -> float | None:
        """The event loop time at which the device started the current journal (WAL) write, or None if no such
        write is in flight.

        The value is accurate even if a busy event loop is slow to notice that the write has finished.
        """

    @property
    def watchdog(self) -> DiskWatchdog:
        """The object that detects and reports disk operations that take too long."""

    async def open(self, path: str, *, create: bool = False, allocate: int = 0) -> DiskFile:
        """Open a file for reading and writing.

        Args:
            create: Durably create the file and its folder if they are missing.
            allocate: Preallocate this many bytes, so that later syncs need not grow the file.
        """

    async def commit(self, writes: Sequence[Write], *, sync: bool = True) -> None:
        """Perform journal (WAL) writes in order, and then, if ``sync`` is set, sync each file once. Calls are
        served in order.
        """

    def begin_commit(
        self, writes: Sequence[Write], done: Callable[[BaseException | None], None], sync: bool = True
    ) -> None:
        """Start a :meth:`commit` without a coroutine. ``done`` is called on the event loop, immediately or
        later, with None or with the error that ``commit`` would raise.
        """

    async def write(self, writes: Sequence[Write], *, sync: bool = True) -> None:
        """Perform background writes, and then, if ``sync`` is set, sync each file. Without ``sync``,
        write-back to the device is started but not awaited.
        """

    async def truncate(self, file: DiskFile, size: int) -> None:
        """Truncate the file to ``size`` and sync it."""

    async def file_size(self, path: str) -> int: ...

    async def read_file(self, path: str) -> bytes: ...

    async def read_uncached(self, path: str, position: int, size: int) -> bytes:
        """Read up to ``size`` bytes from the device itself, bypassing the page cache."""

    async def drop_cache(self, path: str) -> None:
        """Drop a file from the page cache, so that ordinary reads return what is on the device."""

    async def replace_file(self, path: str, data: bytes) -> None:
        """Replace the content of ``path`` atomically and durably: write a temporary file, sync it, rename it,
        and sync the folder.
        """

    async def list(self, folder: str) -> list[str]:
        """Return the sorted names in the folder, or an empty list if the folder does not exist."""

    async def exists(self, path: str) -> bool: ...

    async def remove(self, path: str) -> None:
        """Remove a file durably, if it exists."""

    async def remove_tree(self, folder: str) -> None:
        """Remove a folder and its contents, if it exists."""

    async def rename(self, old: str, new: str) -> None:
        """Rename a file durably (the folder is synced)."""

    async def free_bytes(self) -> int:
        """Return how many bytes can still be written."""

    async def device_bytes(self) -> int:
        """Return the total size of the device."""

    async def run_in_subprocess(
        self, work: Callable[[Disk, bytes], Awaitable[bytes]], request: bytes
    ) -> bytes:
        """Run ``work(disk, request)`` in a separate, lowest-priority process, with a Disk for the same
        directory. That process ends when this call is cancelled, or when the calling process ends.

        Args:
            work: A module-level function. A RaftlogError that it raises is re-raised here.
        """

    async def recall(self, key: bytes) -> bytes:
        """Return the note that the previous broker process in this directory stored with :meth:`remember`, or
        b"" if it is unavailable. The note says how far the journal (WAL) was written and synced. It survives
        a process crash and a failure of the directory's file system, but not a reboot.

        Args:
            key: The directory's random id.
        """

    def remember(self, note: bytes) -> None:
        """Store a 16-byte note in memory that outlives this process, replacing the previous note. The next
        broker process reads it with :meth:`recall`.

        This process must have called ``recall`` first. This method never blocks or fails.
        """

    def forget(self) -> None:
        """Discard the bytes stored by :meth:`remember`, because the next process will not need them."""

    async def lock(self) -> None:
        """Lock the directory for this process until ``close``. If it is already locked, raise DataDirLocked,
        which names the holder.
        """

    async def close(self) -> None:
        """Wait for running operations, close files and release the lock."""
