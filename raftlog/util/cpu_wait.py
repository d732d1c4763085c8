"""Measures how long a thread has waited for a CPU, to tell a busy machine from a slow device."""

import os
from typing import Final

_PATH: Final = "/proc/thread-self/schedstat"
"""The file with the current thread's scheduler statistics (see proc(5)). It has three numbers: nanoseconds
spent on a CPU, nanoseconds spent waiting for a CPU, and the number of time slices.
"""
_READ_BYTES: Final = 96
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
        """Return the total seconds that the thread has waited for a CPU. The result is always 0 on systems
        that do not report this time, such as macOS.
        """
        if self._fd == _UNAVAILABLE:
            return 0.0
        try:
            if self._fd == _NOT_OPENED:
                self._fd = os.open(_PATH, os.O_RDONLY)
            waiting_ns = int(os.pread(self._fd, _READ_BYTES, 0).split()[1])
            return waiting_ns / 1e9
        except OSError, IndexError, ValueError:
            self.close()
            return 0.0

    def close(self) -> None:
        """Close the statistics file. Afterwards, :meth:`total_s` always returns 0."""
        fd = self._fd
        self._fd = _UNAVAILABLE
        if fd >= 0:
            os.close(fd)
