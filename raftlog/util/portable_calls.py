"""Wrappers for Linux-only system calls, with fallbacks for macOS. They raise OSError on failure."""

import contextlib
import errno
import fcntl
import os
from typing import Final

_NO_FULL_SYNC: Final = (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL)
"""The errno values by which file systems report that they lack F_FULLFSYNC. SMB, ZFS and WebDAV each use a
different one.
"""


def sync(fd: int) -> None:
    """Flush a file or directory to stable storage. On macOS this uses F_FULLFSYNC, because fsync leaves the
    data in the drive's cache.
    """
    full_sync: int | None = getattr(fcntl, "F_FULLFSYNC", None)
    if full_sync is not None:
        try:
            fcntl.fcntl(fd, full_sync)
        except OSError as error:
            if error.errno not in _NO_FULL_SYNC:
                raise  # The write failed, and falling back to a second sync could hide the failure.
        else:
            return
    os.fsync(fd)


def sync_data(fd: int) -> None:
    """Flush a file's data like :func:`sync`, but skip its timestamps where the system allows it."""
    if hasattr(os, "fdatasync"):
        os.fdatasync(fd)
    else:
        sync(fd)


def allocate(fd: int, size: int) -> None:
    """Extend a file with zeros to ``size`` bytes.

    On Linux the space is reserved. Elsewhere this only checks that the space is free now, because a
    copy-on-write file system such as APFS needs new blocks for every write anyway.
    """
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(fd, 0, size)
        return
    device = os.fstatvfs(fd)
    if size - os.fstat(fd).st_size > device.f_bavail * device.f_frsize:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    os.ftruncate(fd, size)


def drop_pages(fd: int, position: int = 0, size: int = 0) -> None:
    """Advise the kernel to drop a byte range from the page cache. A size of 0 extends to the end of the file.
    Errors are ignored.
    """
    if hasattr(os, "posix_fadvise"):
        with contextlib.suppress(OSError):
            os.posix_fadvise(fd, position, size, os.POSIX_FADV_DONTNEED)


def bypass_cache(fd: int) -> bool:
    """Make reads bypass the page cache, and return False if the system or file system cannot do that.

    Afterwards, the position, size and buffer of each read must be aligned to pages.
    """
    if not hasattr(os, "O_DIRECT"):
        return False
    try:
        fcntl.fcntl(fd, fcntl.F_SETFL, os.O_DIRECT)
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
        return False
    return True


def is_only_open_descriptor(fd: int) -> bool:
    """Return True if ``fd`` is known to be the only open descriptor of its file."""
    if not hasattr(fcntl, "F_SETLEASE"):
        return False
    try:
        # The kernel grants a write lease only if the file has no other open descriptor (fcntl(2), "Leases").
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    except OSError:
        return False
    return True
