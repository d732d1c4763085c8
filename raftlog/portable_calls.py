"""System calls that only Linux has, and what takes their place on macOS. They raise OSError."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
from typing import Final

_NO_FULL_SYNC: Final = (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL)
"""How file systems say that they lack F_FULLFSYNC: SMB, ZFS and WebDAV each in its own way."""


def sync(fd: int) -> None:
    """Have a file or folder on the device. The fsync of macOS leaves it in the drive's cache."""
    full_sync: int | None = getattr(fcntl, "F_FULLFSYNC", None)
    if full_sync is not None:
        try:
            fcntl.fcntl(fd, full_sync)
        except OSError as error:
            if error.errno not in _NO_FULL_SYNC:
                raise  # the write has failed, and a second sync could hide that
        else:
            return
    os.fsync(fd)


def sync_data(fd: int) -> None:
    """As :func:`sync`, but the file's times may be left out."""
    if hasattr(os, "fdatasync"):
        os.fdatasync(fd)
    else:
        sync(fd)


def allocate(fd: int, size: int) -> None:
    """Lengthen a file to ``size`` bytes, with zeros. Linux sets the space aside. Elsewhere it only has to be
    free now: a file system that copies on write, as APFS does, needs new blocks for each write anyway."""
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(fd, 0, size)
        return
    device = os.fstatvfs(fd)
    if size - os.fstat(fd).st_size > device.f_bavail * device.f_frsize:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    os.ftruncate(fd, size)


def drop_pages(fd: int, position: int = 0, size: int = 0) -> None:
    """Advise the system that it need not cache these bytes; size 0: all from there. Raises nothing."""
    if hasattr(os, "posix_fadvise"):
        with contextlib.suppress(OSError):
            os.posix_fadvise(fd, position, size, os.POSIX_FADV_DONTNEED)


def is_open_once(fd: int) -> bool:
    """Whether this is known to be the only descriptor of its file."""
    if not hasattr(fcntl, "F_SETLEASE"):
        return False
    try:
        # A write lease is only given on a file that is open once (fcntl(2), "Leases").
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
    except OSError:
        return False
    return True
