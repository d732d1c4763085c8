"""Removes large files without delaying the syncs of other files.

With the mount option ``discard``, which is common in cloud images, the file system notifies the device of
every block that it frees. On some devices that takes 50 ms for a 128 MB file, and every sync has to wait. A
file is therefore unlinked immediately, but its space is freed in small steps.

A thread takes these steps, because they last minutes for a large topic. Until then, only an open descriptor
keeps the space allocated. After a crash, the kernel or the file system's recovery therefore frees it.
"""

import contextlib
import os
import resource
import threading
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Final

from raftlog.util.portable_calls import is_only_open_descriptor

STEP_BYTES: Final = 1 << 20
_PAUSE_FACTOR: Final = 2
"""The pause after each truncation step is this multiple of the step's duration, so removal is fast on a fast
device.
"""
PAUSE_S_MAX: Final = 2.0
"""Without this limit, a step during which the process was suspended would delay the removal twice as long."""
NEARLY_FULL_BYTES: Final = 1 << 30
"""With less free space than this, the space of a removed file is freed at once."""
_DESCRIPTOR_SHARE: Final = 0.25
"""The part of the limit on open files that removed files may use. Further ones are freed at once."""


class FileRemover:
    """Removes the files of one device. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._unlinked: deque[tuple[int, int]] = deque()
        """The descriptor and size of each file whose space has yet to be freed, oldest first."""
        self._unlinked_bytes = 0
        self._thread: threading.Thread | None = None
        """The thread that frees the space. It runs only while there are such files."""
        self._is_closed = False

    def remove(self, path: Path) -> None:
        """Remove a file. If it is large, its space is freed in the background.

        Raises:
            FileNotFoundError: The file does not exist.
        """
        size = path.lstat().st_size
        # On a device that is nearly full, the caller's next write may need this space.
        if size <= STEP_BYTES or _free_bytes(path) < NEARLY_FULL_BYTES or not self._may_keep_descriptor():
            path.unlink()
            return

        # An open descriptor keeps the file's space allocated after the unlink. A thread then frees the space
        # in small steps, because freeing it at once would delay the syncs of other files.
        with contextlib.ExitStack() as on_error:
            fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
            on_error.callback(os.close, fd)
            path.unlink()
            on_error.pop_all()

        with self._lock:
            self._unlinked.append((fd, size))
            self._unlinked_bytes += size
            if self._thread is None:
                thread = threading.Thread(target=self._free_all, name="raftlog-freeing", daemon=True)
                thread.start()
                self._thread = thread

    def _may_keep_descriptor(self) -> bool:
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return limit == resource.RLIM_INFINITY or len(self._unlinked) < limit * _DESCRIPTOR_SHARE

    def close(self) -> None:
        """Free all remaining space at once, and wait for that."""
        self._is_closed = True
        if (thread := self._thread) is not None:
            thread.join()

    def _free_all(self) -> None:
        while True:
            with self._lock:
                if not self._unlinked:
                    self._thread = None
                    return
                fd, size = self._unlinked.popleft()
            # Closing the file frees any remaining space.
            with contextlib.suppress(OSError), open(fd, "rb", buffering=0):
                if _is_unused(fd):
                    _free_in_steps(fd, self._is_urgent)
            with self._lock:
                self._unlinked_bytes -= size

    def _is_urgent(self, fd: int) -> bool:
        # Retention may remove files faster than the steps free them, and the backlog would fill the device.
        return self._is_closed or _free_bytes(fd) < max(self._unlinked_bytes, NEARLY_FULL_BYTES)


def _free_bytes(file: Path | int) -> int:
    stats = os.statvfs(file)
    return stats.f_bavail * stats.f_frsize


def _is_unused(fd: int) -> bool:
    """Return whether the file is safe to truncate: it has no other name (as in a hard-link backup), and no
    earlier reader still has it open.
    """
    return not os.fstat(fd).st_nlink and is_only_open_descriptor(fd)


def _free_in_steps(fd: int, is_urgent: Callable[[int], bool]) -> None:
    size = os.fstat(fd).st_size
    while size > STEP_BYTES and not is_urgent(fd):
        began = time.perf_counter()
        size -= STEP_BYTES
        os.ftruncate(fd, size)
        os.fsync(fd)  # Without this, the file system would merge the steps into one large discard.
        step_s = time.perf_counter() - began
        time.sleep(min(_PAUSE_FACTOR * step_s, PAUSE_S_MAX))
