"""Stores a few bytes in a file in ``/dev/shm``, where they survive a process crash but not a reboot.

If that folder is not memory-backed, or the file is gone, the note is unknown and the caller has to assume the
worst. Containers in a Kubernetes pod keep the folder across restarts. Docker creates a new one each time a
container starts. systemd may empty it when a user logs out, unless that is a system user (``RemoveIPC``).
"""

import contextlib
import fcntl
import os
import stat
from hashlib import sha256
from pathlib import Path
from typing import Final

_FOLDER: Final = Path("/dev/shm")
_MOUNTS: Final = Path("/proc/self/mounts")
_PREFIX: Final = "raftlog-"
_NOTE_BYTES: Final = 16


class VolatileNote:
    """A few bytes in shared memory that belong to one data directory and outlive the broker process.

    Args:
        root: The data directory.
        boot_id: The operating system's boot id. Notes from other boots are not found.
        key: The directory's own random id.
    """

    def __init__(self, root: Path, boot_id: str, key: bytes) -> None:
        self._owner = os.fsencode(os.path.realpath(root))
        digest = sha256(b"\0".join([boot_id.encode(), key, self._owner])).hexdigest()
        self._path = _FOLDER / f"{_PREFIX}{digest[:32]}"
        self._fd = -1
        self._is_disabled = False

    def read(self) -> bytes:
        """Return the note, or b"" if there is none."""
        try:
            fd = _open(self._path, 0)
        except OSError:
            return b""
        try:
            return os.pread(fd, _NOTE_BYTES, 0) if _is_in_memory() else b""
        finally:
            os.close(fd)

    def write(self, note: bytes) -> None:
        """Replace the note. A killed process leaves either the old note or the new one. Does nothing if
        shared memory is unavailable.
        """
        if self._fd < 0:
            if self._is_disabled or not self._create():
                self._is_disabled = True
                return
            note += self._owner
        try:
            os.pwrite(self._fd, note, 0)
        except OSError:  # Memory is exhausted. Remove the note, because a stale one would be wrong.
            self._is_disabled = True
            self.remove()

    def _create(self) -> bool:
        """Open the note's file, after removing the notes of directories that no longer exist. Return False on
        failure.
        """
        if not _is_in_memory():
            return False
        try:
            for path in _FOLDER.glob(f"{_PREFIX}*"):
                _remove_if_orphaned(path)
            self._fd = _open(self._path, os.O_CREAT)
            fcntl.flock(self._fd, fcntl.LOCK_SH)  # The lock shows other processes that the note is in use.
        except OSError:
            self.close()
            return False
        return True

    def remove(self) -> None:
        """Remove the note (this directory's file in shared memory), because it is no longer needed or no
        longer accurate.
        """
        self.close()
        with contextlib.suppress(OSError):
            self._path.unlink()

    def close(self) -> None:
        """Close the file, but keep the note for the next process."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def _open(path: Path, flags: int) -> int:
    """Open a note that belongs to the current user. Raises OSError if it is missing or belongs to another
    user.
    """
    fd = os.open(path, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC | flags, 0o600)
    status = os.fstat(fd)
    if not stat.S_ISREG(status.st_mode) or status.st_uid != os.geteuid():
        os.close(fd)
        raise PermissionError(f"{path} is not a regular file owned by this user")
    return fd


def _remove_if_orphaned(path: Path) -> None:
    """Remove a note if its data directory is gone and no process has the note open."""
    with contextlib.suppress(OSError):
        fd = _open(path, 0)
        try:
            owner = os.pread(fd, 1 << 16, _NOTE_BYTES)
            if owner and not os.path.lexists(owner):
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                path.unlink()
        finally:
            os.close(fd)


def _is_in_memory() -> bool:
    """Return whether ``/dev/shm`` is memory-backed. A disk-backed folder could fail together with the data's
    file system.
    """
    try:
        mounts = [line.split() for line in _MOUNTS.read_text(encoding="utf-8").splitlines()]
    except OSError, UnicodeDecodeError:
        return False
    # A line holds the device, the mount point and the type. The last mount on a folder hides the others.
    kinds = [mount[2] for mount in mounts if len(mount) > 2 and mount[1] == str(_FOLDER)]
    return bool(kinds) and kinds[-1] in ("tmpfs", "ramfs")
