"""Finds out whether a directory would lose its files with the machine's memory or with its container."""

import enum
import os
import re
from pathlib import Path
from typing import Final

_MOUNTS: Final = Path("/proc/self/mounts")
_IN_MEMORY: Final = frozenset({"tmpfs", "ramfs"})
_CONTAINER_LAYERS: Final = frozenset({"overlay", "fuse.fuse-overlayfs", "aufs"})
_ESCAPE: Final = re.compile(r"\\([0-7]{3})")


class Storage(enum.Enum):
    """The kind of storage that holds a directory. The values complete the phrase "the directory is"."""

    DISK = "on a disk, as far as raftlog can tell"
    MEMORY = "in memory, so its data would be lost when the machine restarts"
    POD = "in a container's own layer on Kubernetes, so its data would be lost when the container restarts"
    CONTAINER = "in a container's own layer, so its data would be lost when the container is replaced"


def storage_of(folder: Path) -> Storage:
    """Return the kind of storage on which this folder is, or would be created."""
    file_system = _file_system_of(folder)
    if file_system in _IN_MEMORY:
        return Storage.MEMORY
    if file_system in _CONTAINER_LAYERS:
        return Storage.POD if "KUBERNETES_SERVICE_HOST" in os.environ else Storage.CONTAINER
    return Storage.DISK


def _file_system_of(folder: Path) -> str:
    """Return the type of a folder's file system, or "" if the system does not list its mounts."""
    try:
        lines = os.fsdecode(_MOUNTS.read_bytes()).splitlines()
    except OSError:
        return ""

    # A line holds the device, the mount point and the type. The last mount on a folder hides the others.
    types = {}
    for line in lines:
        _, mount_point, file_system, *_ = line.split(" ")
        types[_ESCAPE.sub(lambda code: chr(int(code[1], 8)), mount_point)] = file_system
    path = Path(os.path.realpath(folder))
    return next((types[str(each)] for each in (path, *path.parents) if str(each) in types), "")
