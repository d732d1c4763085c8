"""Stores the list of the volume files that a replica reads.

The list is a single file that is replaced atomically. After a crash, a replica therefore has either its old
volumes or the new ones, and any other volume files in its folder are removed. The partition's state lists
volumes too, but a replica may not have those yet. Until it has all of them, it keeps reading the volumes that
they replace.
"""

from typing import Final

import msgspec

from raftlog.model.volume import Volume
from raftlog.storage.checked_file import decode_checked_as, encode_checked
from raftlog.storage.disk import Disk
from raftlog.storage.segments.segment import replica_folder

_MAGIC: Final = b"RLOGVOLS"
_VERSION: Final = 2
"""Version 1 has the same layout, but never lists a bundle (an entry that stands for many volume files)."""


def volume_list_path(replica_id: int) -> str:
    """Return the path of a replica's list of volume files. The file does not exist until the replica has
    volumes.
    """
    return f"{replica_folder(replica_id)}/VOLUMES"


async def load_volume_list(disk: Disk, replica_id: int) -> tuple[Volume, ...]:
    """Return the volume files that a replica reads, oldest first.

    Raises:
        DamagedData: The list is corrupt.
    """
    path = volume_list_path(replica_id)
    try:
        data = await disk.read_file(path)
    except FileNotFoundError:
        return ()
    return decode_checked_as(tuple[Volume, ...], magic=_MAGIC, version=_VERSION, data=data, path=path)


async def store_volume_list(disk: Disk, replica_id: int, volumes: tuple[Volume, ...]) -> None:
    """Replace the replica's list of volume files atomically and durably."""
    data = encode_checked(_MAGIC, _VERSION, msgspec.msgpack.encode(volumes))
    await disk.replace_file(volume_list_path(replica_id), data)
