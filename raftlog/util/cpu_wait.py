"""Measures how long a thread has waited for a CPU, to tell a busy machine from a slow device."""

from __future__ import annotations

import os
from typing import Final

_PATH: Final = "/proc/thread-self/schedstat"
"""Has the nanoseconds on a CPU, the nanoseconds on a run queue, and the number of time slices (proc(5))."""
_NOT_OPENED: Final = -1
_UNAVAILABLE: Final = -2


class CpuWait:
    """Reads the time that one thread has spent waiting for a CPU. Each reading takes about 2 microseconds.

    The object measures the thread that first calls :meth:`total_s`.
    """

    __slots__ = ("_fd",)

    def __init__(self) -> None:
        self._fd = _NOT_OPENED

    def total_s(self) -> float:
        """Return the total wait so far, or always 0 on systems that do not report it, such as macOS."""
        if self._fd == _UNAVAILABLE:
            return 0.0
        try:
            if self._fd == _NOT_OPENED:
                self._fd = os.open(_PATH, os.O_RDONLY)
            return int(os.pread(self._fd, 96, 0).split()[1]) / 1e9
        except (OSError, IndexError, ValueError):
            self.close()
            return 0.0

    def close(self) -> None:
        """Close the file. The wait is 0 from then on."""
        fd, self._fd = self._fd, _UNAVAILABLE
        if fd >= 0:
            os.close(fd)
