"""Verifies a whole volume file."""

from hashlib import sha256
from typing import Final

from raftlog.errors import DamagedData
from raftlog.storage.disk import Disk, DiskFile
from raftlog.storage.volumes.reader import damaged_frames
from raftlog.storage.volumes.volume_file import read_index, sha256_in_name

_READ_BYTES: Final = 4 << 20


async def check_volume(disk: Disk, path: str, read_bytes: int = _READ_BYTES) -> None:
    """Verify the content of a volume file against the SHA-256 in its name.

    Raises:
        DamagedData: The content does not match. ``position`` is that of the first damage, if it can be
            determined.
        FileNotFoundError: The file does not exist.
    """
    file = await disk.open(path)
    try:
        size = await disk.file_size(path)
        digest = sha256()
        for position in range(0, size, read_bytes):
            digest.update(await file.read(position, min(read_bytes, size - position)))
        if digest.digest() != sha256_in_name(path):
            await _find_damage(file, size)
            raise DamagedData(
                f"{path}: the content does not match the SHA-256 in the file name", path=path, position=0
            )
    finally:
        file.close()


async def _find_damage(file: DiskFile, size: int) -> None:
    """Raise DamagedData for the first damage after the header, if there is any."""
    index = await read_index(file.read, file.path, size)
    for slot in range(len(index.positions)):
        position, length = index.extent(slot, 1)
        if not index.valid_bytes(slot, length, await file.read(position, length)):
            raise damaged_frames(file.path, position)
