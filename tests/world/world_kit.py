"""A helper that finds the processes of a stress test."""

import os
from pathlib import Path


def processes_of(folder: Path) -> list[int]:
    """Return the ids of the processes that have files open in a world's folder."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            files = [os.readlink(each) for each in (process / "fd").iterdir()]
        except OSError:  # The process has just exited.
            continue
        if any(each.startswith(str(folder)) for each in files):
            found.append(int(process.name))
    return found
