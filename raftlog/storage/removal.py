"""Removes large files without delaying the syncs of other files.

With the mount option ``discard``, which is common in cloud images, the file system notifies the device of
every block that it frees. On some devices that takes 50 ms for a 128 MB file, and every sync has to wait. A
file is therefore unlinked immediately, but its space is freed in small steps.
"""

from __future__ import annotations

import contextlib
import os
import time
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


def remove_file(path: Path, is_urgent: Callable[[], bool]) -> None:
    """Remove a file, freeing its space gradually if it is large.

    Args:
        is_urgent: Returns True if the remaining space should be freed at once.

    Raises:
        FileNotFoundError: The file does not exist.
    """
    if path.lstat().st_size <= STEP_BYTES:
        path.unlink()
        return
    fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        path.unlink()
        if _is_unused(fd):
            with contextlib.suppress(OSError):  # Any remaining space is freed when the file is closed.
                _free_in_steps(fd, is_urgent)
    finally:
        os.close(fd)


def _is_unused(fd: int) -> bool:
    """Return whether the file is safe to truncate: it has no other name (as in a hard-link backup), and no
    earlier reader still has it open.
    """
    return not os.fstat(fd).st_nlink and is_only_open_descriptor(fd)


def _free_in_steps(fd: int, is_urgent: Callable[[], bool]) -> None:
    size = os.fstat(fd).st_size
    while size > STEP_BYTES and not is_urgent():
        began = time.perf_counter()
        size -= STEP_BYTES
        os.ftruncate(fd, size)
        os.fsync(fd)  # Without this, the file system would merge the steps into one large discard.
        time.sleep(min(_PAUSE_FACTOR * (time.perf_counter() - began), PAUSE_S_MAX))
