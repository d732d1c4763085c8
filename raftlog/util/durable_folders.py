"""Creates and renames folders so that a power failure cannot undo it. The functions raise OSError on failure.

A new name is durable only once the folder that holds it has been synced (fsync(2)).
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from raftlog.util.portable_calls import sync


def make_folder(folder: Path, mode: int, *, parents_mode: int = 0o777) -> None:
    """Create a folder and its parents, unless they exist."""
    if folder.is_dir():
        return
    make_folder(folder.parent, parents_mode, parents_mode=parents_mode)
    with syncing(folder.parent):
        folder.mkdir(mode=mode, exist_ok=True)


def rename_folder(folder: Path, target: Path) -> None:
    """Give a folder another name within the same parent."""
    with syncing(folder.parent):
        folder.rename(target)


@contextmanager
def syncing(folder: Path) -> Iterator[None]:
    """Sync a folder after the block has changed its entries."""
    # Open the folder first. If that failed after the change, a retry would find nothing to do, and would
    # return without a sync.
    fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        yield
        sync(fd)
    finally:
        os.close(fd)
