"""How much memory this process takes."""

from __future__ import annotations

import os
import resource
import sys
from pathlib import Path
from typing import Final

_STATM: Final = Path("/proc/self/statm")
"""Sizes in pages: all that is mapped, what of it is resident, … (proc_pid_statm(5))."""
_PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")


def resident_bytes() -> int:
    """What the process has in memory, as ``top`` shows it (RES). Cached files do not count. Without
    ``/proc``, as on macOS, the most that it ever had."""
    try:
        return int(_STATM.read_bytes().split()[1]) * _PAGE_BYTES
    except FileNotFoundError:
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
