"""The system calls behind the real disk, as plain blocking functions that any thread can call.

They raise StorageFull (nothing was lost, so retry when there is space) or StorageFailed. A failed sync of a
file or folder that is kept always raises StorageFailed, whatever the cause. A call that fails for lack of
file descriptors or memory is safe to repeat, and so is one that raises UnreadablePage.
"""

import contextlib
import errno
import fcntl
import mmap
import os
import shutil
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path
from typing import Final

from raftlog.errors import DataDirLocked, RaftlogError, StorageFailed, StorageFull
from raftlog.record.frame import Buffer
from raftlog.storage.disk import Write
from raftlog.storage.removal import FileRemover
from raftlog.storage.unreadable import (
    PAGE_BYTES,
    UnreadablePage,
    is_unreadable,
    read_with_filler,
    round_up_to_page,
)
from raftlog.util import portable_calls

FOLDER_MODE: Final = 0o700
_FILE_MODE: Final = 0o600
_IOV_MAX: Final = 1024
_READ_CHUNK: Final = 1 << 30
"""The size limit for one read call. Linux transfers at most 2 GiB per call."""
_SHORTAGES: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)


def storage_error(error: OSError, path: str) -> OSError:
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return StorageFull(f"no space on the device of {path}", path=path)
    message = f"{path}: {error.strerror or error}"
    is_shortage = error.errno in _SHORTAGES
    return StorageFailed(message, path=path, errno=error.errno, is_shortage=is_shortage)


def change_error(error: OSError, path: str, *edges: int) -> OSError:
    """Return the error for a failed write or truncation. ``edges`` are the file positions at which the change
    begins and ends.
    """
    if is_unreadable(error) and any(edge % PAGE_BYTES for edge in edges):
        return UnreadablePage(f"{path}: cannot change a page that the disk cannot read", path=path)
    return storage_error(error, path)


def _sync_error(error: OSError, path: str) -> StorageFailed:
    """Return the error for a failed sync, which is fatal even if the cause is lack of space.

    The kernel has marked the affected pages as clean, so no later sync writes them, and ext4 may also lose
    data that is rewritten in place. The only remedy is to write another file.
    """
    return StorageFailed(f"{path}: a sync failed: {error.strerror or error}", path=path, errno=error.errno)


@contextlib.contextmanager
def _storage_errors(path: str, *, allow_missing: bool = True) -> Iterator[None]:
    """Translate OSError into StorageFull or StorageFailed. If ``allow_missing`` is set, FileNotFoundError
    passes through unchanged.
    """
    try:
        yield
    except RaftlogError:
        raise
    except MemoryError as error:
        raise storage_error(OSError(errno.ENOMEM, os.strerror(errno.ENOMEM)), path) from error
    except OSError as error:
        if allow_missing and isinstance(error, FileNotFoundError):
            raise
        raise storage_error(error, path) from error


def write_all(
    writes: Sequence[Write], fds: Sequence[int], sync: bool, helpers: ThreadPoolExecutor | None = None
) -> None:
    """Perform the writes, and then sync each file if ``sync`` is set.

    With ``helpers``, several files are synced concurrently, so that a journaling file system commits its own
    journal once for all of them.
    """
    paths: dict[int, str] = {}
    for write, fd in zip(writes, fds, strict=True):
        paths[fd] = write.file.path
        try:
            _pwritev(fd, write.buffers, write.position)
        except OSError as error:
            if not is_unreadable(error):
                raise storage_error(error, write.file.path) from error
            # The kernel could not read a page that the write changes. Drop the cached pages, and try once
            # more.
            _write_again(fd, write)

    if not sync:
        return
    if helpers is None or len(paths) == 1:
        for fd, path in paths.items():
            _sync_data(fd, path)
        return

    _sync_concurrently(paths, helpers)


def _sync_concurrently(paths: dict[int, str], helpers: ThreadPoolExecutor) -> None:
    """Sync the first file in this thread and the others in ``helpers``. ``paths`` is keyed by descriptor."""
    (fd, path), *others = paths.items()
    other_syncs: list[Future[None]] = []
    try:
        other_syncs.extend(helpers.submit(_sync_data, *other) for other in others)
        _sync_data(fd, path)
    finally:
        # Wait even after an error, because the caller may close the descriptors afterwards.
        wait(other_syncs)
    for future in other_syncs:
        future.result()


def _write_again(fd: int, write: Write) -> None:
    # A failed read may have left an unreadable page in the page cache, as part of a multi-page unit (a
    # folio). The kernel would try to read that whole unit even for a write that covers the page. Drop the
    # file's cached pages to prevent that.
    portable_calls.drop_pages(fd)
    try:
        _pwritev(fd, write.buffers, write.position)
    except OSError as error:
        end = write.position + sum(map(len, write.buffers))
        raise change_error(error, write.file.path, write.position, end) from error


def _sync_data(fd: int, path: str) -> None:
    try:
        portable_calls.sync_data(fd)
    except OSError as error:
        raise _sync_error(error, path) from error


def write_in_background(writes: Sequence[Write], fds: Sequence[int], sync: bool) -> None:
    """Write like :func:`write_all`. Without ``sync``, write-back to the device is started but not awaited."""
    try:
        write_all(writes, fds, sync)
        if not sync:
            begin_write_back(writes, fds)
    except StorageFailed:
        for fd in fds:
            _forget_pages(fd)
        raise


def begin_write_back(writes: Sequence[Write], fds: Sequence[int]) -> None:
    """Start write-back of the written data, so that a later sync has little to do."""
    for write, fd in zip(writes, fds, strict=True):
        # Asking Linux to drop these pages starts their write-back, because it can drop only clean pages.
        portable_calls.drop_pages(fd, write.position, sum(map(len, write.buffers)))


def _forget_pages(fd: int) -> None:
    """Drop the file's cached pages after a failed sync, so that reads return what is really on the device."""
    portable_calls.drop_pages(fd)


def _pwritev(fd: int, buffers: Sequence[Buffer], position: int) -> None:
    for start in range(0, len(buffers), _IOV_MAX):
        group = buffers[start : start + _IOV_MAX] if len(buffers) > _IOV_MAX else buffers
        wanted = sum(map(len, group))
        written = os.pwritev(fd, group, position)
        while written < wanted:  # Continue a short write, caused by a signal, a quota or the 2 GiB limit.
            written += os.pwritev(fd, _drop_leading_bytes(group, written)[:_IOV_MAX], position + written)
        position += wanted


def _drop_leading_bytes(buffers: Sequence[Buffer], count: int) -> list[Buffer]:
    rest: list[Buffer] = []
    for buffer in buffers:
        if count >= len(buffer):
            count -= len(buffer)
        else:
            rest.append(memoryview(buffer)[count:] if count else buffer)
            count = 0
    return rest


def read(fd: int, path: str, position: int, size: int) -> bytes:
    with _storage_errors(path):
        return read_with_filler(partial(_pread, fd), position, size)


def _pread(fd: int, position: int, size: int) -> bytes:
    parts: list[bytes] = []
    while size > 0:
        part = os.pread(fd, min(size, _READ_CHUNK), position)
        if not part:
            break
        parts.append(part)
        position += len(part)
        size -= len(part)
    return parts[0] if len(parts) == 1 else b"".join(parts)


@contextlib.contextmanager
def _opened(path: Path) -> Iterator[int]:
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        yield fd
    finally:
        os.close(fd)


def read_file(root: Path, path: str) -> bytes:
    with _storage_errors(path), _opened(root / path) as fd:
        return read(fd, path, 0, os.fstat(fd).st_size)


def read_uncached(root: Path, path: str, position: int, size: int) -> bytes:
    with _storage_errors(path), _opened(root / path) as fd:
        if portable_calls.bypass_cache(fd):
            return read_with_filler(partial(_pread_aligned, fd), position, size)
        portable_calls.drop_pages(fd)
        return read(fd, path, position, size)


def _pread_aligned(fd: int, position: int, size: int) -> bytes:
    skipped = position % PAGE_BYTES
    pages = max(round_up_to_page(skipped + size) // PAGE_BYTES, 1)
    with mmap.mmap(-1, pages * PAGE_BYTES, mmap.MAP_PRIVATE) as buffer:
        count = os.preadv(fd, [buffer], position - skipped)
        return buffer[skipped : min(count, skipped + size)]


def drop_cache(root: Path, path: str) -> None:
    with _storage_errors(path), _opened(root / path) as fd:
        portable_calls.drop_pages(fd)


def _sync_folder(folder: Path) -> None:
    with _opened(folder) as fd:
        _sync_open_folder(fd, folder)


def _sync_open_folder(fd: int, folder: Path) -> None:
    try:
        portable_calls.sync(fd)
    except OSError as error:
        raise _sync_error(error, str(folder)) from error


def _make_folder(root: Path, folder: Path) -> None:
    if folder.is_dir():
        return
    _make_folder(root, folder.parent)
    # The parent folder must be synced after ``mkdir``, so open it beforehand. Opening can fail for lack of
    # file descriptors. If that happened after ``mkdir``, the retry would find that the folder exists, and
    # would return without ever syncing the parent.
    with _opened(folder.parent) as parent:
        folder.mkdir(mode=FOLDER_MODE, exist_ok=True)
        _sync_open_folder(parent, folder.parent)


def open_second_descriptor(full: Path, path: str) -> int:
    with _storage_errors(path, allow_missing=False):
        return os.open(full, os.O_RDWR | os.O_CLOEXEC)


def open_file(root: Path, path: str, create: bool, allocate: int) -> int:
    """Open a file for reading and writing, and return its descriptor.

    With ``create``, a missing file is created durably. A file that is smaller than ``allocate`` bytes is
    preallocated to that size.
    """
    full_path = root / path
    with _storage_errors(path):
        try:
            fd = os.open(full_path, os.O_RDWR | os.O_CLOEXEC)
            created = False
        except FileNotFoundError:
            if not create:
                raise
            _make_folder(root, full_path.parent)
            fd = os.open(full_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, _FILE_MODE)
            created = True

        try:
            if allocate > os.fstat(fd).st_size:
                portable_calls.allocate(fd, allocate)
                try:
                    portable_calls.sync(fd)
                except OSError as error:
                    if created:
                        # For a new file, a failed sync is not fatal: the file is removed below, and the next
                        # attempt creates another.
                        raise
                    raise _sync_error(error, path) from error
            if created:
                _sync_folder(full_path.parent)
        except BaseException:  # Close the descriptor, and then re-raise.
            os.close(fd)
            # Remove the new file. Otherwise the next attempt would find that it exists, and would skip
            # syncing its folder.
            if created:
                with contextlib.suppress(OSError):
                    full_path.unlink()
            raise
    return fd


def truncate(fd: int, path: str, size: int) -> None:
    with _storage_errors(path):
        try:
            os.ftruncate(fd, size)  # The kernel reads what will be the last page, to zero the end of it.
        except OSError as error:
            raise change_error(error, path, size) from error
        try:
            portable_calls.sync(fd)
        except OSError as error:
            _forget_pages(fd)
            raise _sync_error(error, path) from error


def replace_file(root: Path, path: str, data: bytes) -> None:
    """Replace a file atomically and durably, by writing a temporary file and renaming it."""
    full_path = root / path
    temp_path = full_path.with_name(full_path.name + ".new")
    with _storage_errors(path, allow_missing=False):
        _make_folder(root, full_path.parent)
        try:
            temp_path.unlink(missing_ok=True)  # Do not reuse a file that an earlier failed sync left behind.
            fd = os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, _FILE_MODE)
            try:
                _pwritev(fd, [data], 0)
                portable_calls.sync(fd)
            finally:
                os.close(fd)
            os.replace(temp_path, full_path)
        except OSError:
            with contextlib.suppress(OSError):
                temp_path.unlink()
            raise
        _sync_folder(full_path.parent)


def exists(root: Path, path: str) -> bool:
    # ``Path.exists`` returns False for any error since Python 3.14. A disk that fails for a moment would then
    # look empty, and its broker would count as lost.
    with _storage_errors(path):
        try:
            os.stat(root / path)
        except FileNotFoundError, NotADirectoryError:
            return False
    return True


def file_size(root: Path, path: str) -> int:
    with _storage_errors(path):
        return os.stat(root / path).st_size


def list_names(folder: Path) -> list[str]:
    try:
        with _storage_errors(str(folder)):
            return sorted(os.listdir(folder))
    except FileNotFoundError:
        return []


def remove(root: Path, path: str, remover: FileRemover) -> None:
    full = root / path
    with _storage_errors(path), contextlib.suppress(FileNotFoundError):
        with contextlib.suppress(FileNotFoundError):
            remover.remove(full)
        # Sync even if the file was already gone, because an earlier sync may have failed.
        _sync_folder(full.parent)


def remove_tree(root: Path, folder: str, remover: FileRemover) -> None:
    full = root / folder
    with _storage_errors(folder), contextlib.suppress(FileNotFoundError):
        for parent, _, names in os.walk(full):
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    remover.remove(Path(parent, name))
        with contextlib.suppress(FileNotFoundError):
            shutil.rmtree(full)
        _sync_folder(full.parent)


def rename(root: Path, old: str, new: str) -> None:
    with _storage_errors(old):
        _make_folder(root, (root / new).parent)
        source = (root / old).parent
        target = (root / new).parent
        # Both folders must be synced after the rename, so open them beforehand. Opening can fail for lack of
        # file descriptors, in which case the whole call is retried. If the rename had already happened, the
        # retry would fail, because the old name would no longer exist.
        with _opened(source) as source_fd, _opened(target) as target_fd:
            os.replace(root / old, root / new)
            _sync_open_folder(target_fd, target)
            if source != target:
                _sync_open_folder(source_fd, source)


def lock(root: Path) -> int:
    path = root / "LOCK"
    with _storage_errors(str(path), allow_missing=False):
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, _FILE_MODE)
        try:
            _take_lock(fd, root)
            os.ftruncate(fd, 0)
            os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)
        except BaseException:  # Release the lock, and then re-raise.
            os.close(fd)
            raise
    return fd


def _take_lock(fd: int, root: Path) -> None:
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno not in (errno.EWOULDBLOCK, errno.EACCES):
            raise
        holder = os.pread(fd, 64, 0).decode(errors="replace").strip() or "unknown"
        raise DataDirLocked(
            f"the data directory {root} is in use by process {holder}: shut down the cluster to which that "
            "process belongs, because Ray restarts a killed broker, or choose another directory",
            holder=holder,
        ) from error
