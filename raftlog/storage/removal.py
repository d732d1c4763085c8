"""Removes large files without holding up the syncs of others.

A file system that tells the device about every block that it frees (the mount option ``discard``, usual in
images for clouds) takes 50 ms for a file of 128 MB on some devices, and every sync waits for it. So a file
loses its name at once, and its space little by little.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from raftlog.portable_calls import is_open_once

STEP_BYTES: Final = 1 << 20
_PAUSES: Final = 2
"""Pauses are so many times as long as the steps. Where steps are quick, so is the whole."""


def remove_file(path: Path, is_urgent: Callable[[], bool]) -> None:
    """Remove a file.

    Args:
        is_urgent: whether to free the rest of its space at once.

    Raises:
        FileNotFoundError: there is none.
    """
    if path.lstat().st_size <= STEP_BYTES:
        path.unlink()
        return
    fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        path.unlink()
        if _is_unused(fd):
            with contextlib.suppress(OSError):  # what is left is freed when the file is closed
                _free_in_steps(fd, is_urgent)
    finally:
        os.close(fd)


def _is_unused(fd: int) -> bool:
    """Whether nobody else can read the file: under another name, as in a backup of hard links, or because it
    is open, for a read that has begun before."""
    return not os.fstat(fd).st_nlink and is_open_once(fd)


def _free_in_steps(fd: int, is_urgent: Callable[[], bool]) -> None:
    size = os.fstat(fd).st_size
    while size > STEP_BYTES and not is_urgent():
        began = time.perf_counter()
        size -= STEP_BYTES
        os.ftruncate(fd, size)
        os.fsync(fd)  # or the file system would collect the steps
        time.sleep(_PAUSES * (time.perf_counter() - began))
