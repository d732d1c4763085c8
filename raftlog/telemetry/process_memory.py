"""Measures the memory use of this process."""

import os
import resource
import sys
from pathlib import Path
from typing import Final

_STATM: Final = Path("/proc/self/statm")
"""The file that lists this process's memory sizes in pages: first the mapped size, then the resident size
(see proc_pid_statm(5)).
"""
_PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")


def resident_bytes() -> int:
    """Return the resident memory of this process, as ``top`` shows it (RES). Cached files do not count.

    Without ``/proc``, as on macOS, return the peak resident memory instead.
    """
    try:
        resident_pages = int(_STATM.read_bytes().split()[1])
        return resident_pages * _PAGE_BYTES
    except FileNotFoundError:
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak if sys.platform == "darwin" else peak * 1024  # macOS reports bytes, and Linux KiB.
