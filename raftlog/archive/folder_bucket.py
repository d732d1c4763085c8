"""Stores an archive in a folder on a file system that all nodes share (``file://``).

Each object is a file. The file is first written under a temporary name and synced. It then gets its final
name, either by a hard link, which fails if the name exists, or by a rename. Both are atomic, even on NFS.

A writer that is killed leaves its temporary file behind. Once that file is a day old, any other writer that
lists the folder removes it. If the original writer turns out to be alive, its write fails and is retried.
"""

import asyncio
import contextlib
import errno
import os
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import islice
from pathlib import Path
from secrets import token_hex
from typing import Final, TypeVar

from raftlog.archive.bucket import ListedObject
from raftlog.errors import ArchiveRefused, ArchiveUnavailable, RaftlogError
from raftlog.record.frame import Buffer
from raftlog.util.durable_folders import make_folder
from raftlog.util.portable_calls import sync

T = TypeVar("T")

_TEMP_PREFIX: Final = ".partial-"
"""The name prefix of temporary files that are still being written."""
_ABANDONED_S: Final = 86_400
_LIST_PAGE_SIZE: Final = 1000
_THREADS: Final = 16
"""The size of the bucket's thread pool. The pool is not shared, because its threads block while a network
file system hangs.
"""
_PERMANENT_ERRORS: Final = PermissionError, NotADirectoryError, IsADirectoryError


class FolderBucket:
    """A Bucket that stores objects as files in a folder.

    Args:
        folder: The root folder, which is created on the first write.
        private: If True, only the owner may read the files.
        exists: If True, the folder is known to have been created earlier. A missing folder then means that
            the file system is not mounted, and operations fail, because data written to the node's local disk
            would be invisible to all other nodes.
    """

    def __init__(self, folder: Path, private: bool = True, exists: bool = False) -> None:
        self._folder = folder
        self._exists = exists
        self._threads = ThreadPoolExecutor(_THREADS, "archive")
        self._clock_offset_s: float | None = None
        """The offset of the file system's clock from the monotonic clock. The value is None until the first
        write.
        """
        self._file_mode = 0o600 if private else 0o666
        self._folder_mode = 0o700 if private else 0o777

    @property
    def url(self) -> str:
        return self._folder.as_uri()

    @property
    def keeps_versions(self) -> bool:
        return False

    async def create(self, name: str, data: Buffer) -> None:
        await self._run(self._write, name, [data], os.link)

    async def put(self, name: str, *parts: Buffer) -> None:
        await self._run(self._write, name, parts, os.replace)

    async def read(self, name: str, start: int = 0, size: int | None = None) -> bytes:
        return await self._run(self._read, name, start, size)

    async def list(self, folder: str, after: str = "") -> AsyncIterator[Sequence[ListedObject]]:
        objects = self._walk(folder, after)
        while part := await self._run(lambda: list(islice(objects, _LIST_PAGE_SIZE))):
            yield part

    async def remove(self, names: Sequence[str]) -> None:
        await self._run(self._remove, names)

    async def _run(self, work: Callable[..., T], *arguments: object) -> T:
        """Run ``work`` in a thread. Permanent file system errors are raised as ArchiveRefused, and possibly
        temporary ones as ArchiveUnavailable.
        """
        try:
            return await asyncio.get_running_loop().run_in_executor(
                self._threads, partial(self._call_with_folder_check, work, *arguments)
            )
        except FileNotFoundError, FileExistsError, RaftlogError:
            raise
        except OSError as error:
            if isinstance(error, _PERMANENT_ERRORS) or error.errno == errno.EROFS:
                raise ArchiveRefused(f"cannot access the archive {self.url}: {error}") from error
            raise ArchiveUnavailable(
                f"cannot access the archive {self.url}: {error}", indeterminate=True
            ) from error

    def _call_with_folder_check(self, work: Callable[..., T], *arguments: object) -> T:
        if self._exists and not self._folder.is_dir():
            raise ArchiveUnavailable(f"{self.url} does not exist: is its file system mounted on this node?")
        return work(*arguments)

    def _path(self, name: str) -> Path:
        return self._folder / name

    def _write(self, name: str, parts: Sequence[Buffer], publish: Callable[[Path, Path], object]) -> None:
        """Write an object atomically and durably, through a temporary file.

        ``publish`` gives that file its final name. It is ``os.link`` to fail if the name exists, or
        ``os.replace`` to overwrite it.
        """
        path = self._path(name)
        unfinished = path.with_name(_TEMP_PREFIX + token_hex(8))
        try:
            self._make_folder(path.parent)
            descriptor = os.open(unfinished, os.O_WRONLY | os.O_CREAT | os.O_EXCL, self._file_mode)
            with open(descriptor, "wb") as file:
                file.writelines(parts)
                file.flush()
                sync(file.fileno())
                # Note the file system's clock, by which abandoned temporary files are judged.
                self._clock_offset_s = os.fstat(file.fileno()).st_mtime - time.monotonic()
            publish(unfinished, path)
        except OSError as error:
            # Report the object's path. A disk-full error has no file name, and other errors name the
            # temporary file. An error without a number would lose its message if it had a file name.
            if error.errno is not None:
                error.filename = str(path)
            if isinstance(error, FileNotFoundError):  # The folder was removed during the write.
                raise ArchiveUnavailable(
                    f"cannot write to the archive {self.url}: {error}", indeterminate=True
                ) from error
            raise
        finally:
            # The file has its final name by now, or else the original error is the one to report.
            with contextlib.suppress(OSError):
                unfinished.unlink()

        # The new name is durable only once its folder is synced.
        folder = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
        try:
            sync(folder)
        finally:
            os.close(folder)

    def _make_folder(self, folder: Path) -> None:
        """Create a folder and its parents, and restrict access to all of them."""
        try:
            make_folder(folder, self._folder_mode, parents_mode=self._folder_mode)
        except FileExistsError as error:
            raise NotADirectoryError(f"{error.filename} is not a directory") from error

    def _read(self, name: str, start: int, size: int | None) -> bytes:
        with self._path(name).open("rb", buffering=0) as file:
            file.seek(start)
            parts = []
            while size is None or size > 0:
                part = file.read(-1 if size is None else size)
                if not part:
                    break
                parts.append(part)
                if size is not None:
                    size -= len(part)
            return b"".join(parts)

    def _walk(self, folder: str, after: str) -> Iterator[ListedObject]:
        """Yield the objects under a folder. They are sorted by name, unless a folder has more entries than
        fit on one page of a listing.

        A subfolder sorts as if its name ended in "/", as in object stores. Hidden files are skipped, because
        file systems create their own. NFS, for example, does so for a file that is removed while it is open.
        """
        prefix = f"{folder}/" if folder else ""
        for entry_name, entry in _scan_in_pages(self._path(folder)):
            name = prefix + entry_name
            if entry_name.startswith("."):
                if entry_name.startswith(_TEMP_PREFIX):
                    self._remove_if_abandoned(entry)
            elif name.endswith("/"):
                if name > after or after.startswith(name):
                    yield from self._walk(name[:-1], after)
            elif name > after:
                with contextlib.suppress(FileNotFoundError):
                    status = entry.stat()
                    yield ListedObject(name, status.st_size, status.st_mtime_ns // 1_000_000)

    def _remove_if_abandoned(self, unfinished: os.DirEntry[str]) -> None:
        if self._clock_offset_s is None:
            return
        with contextlib.suppress(OSError):  # The next listing tries again.
            if unfinished.stat().st_mtime < self._clock_offset_s + time.monotonic() - _ABANDONED_S:
                os.unlink(unfinished)

    def _remove(self, names: Sequence[str]) -> None:
        for name in names:
            self._path(name).unlink(missing_ok=True)


def _scan_in_pages(path: Path) -> Iterator[tuple[str, os.DirEntry[str]]]:
    """Yield a (name, directory entry) pair for everything in a folder. A subfolder's name ends in "/".

    The entries are read in pages of limited size, and are sorted only within each page. A partition's folder
    can have millions of files. Sorting all of them would take gigabytes of memory, and would hold the GIL for
    seconds.
    """
    with contextlib.suppress(FileNotFoundError), os.scandir(path) as entries:
        while page := list(islice(entries, _LIST_PAGE_SIZE)):
            yield from sorted((f"{entry.name}/" if entry.is_dir() else entry.name, entry) for entry in page)
