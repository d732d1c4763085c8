"""Reads and writes snapshots of a replica's state machine. Each file is named after its index, and is stored
next to the replica's segments.

A snapshot file holds everything that a log needs in order to start after it. The same bytes are therefore
sent to a follower that is too far behind.
"""

from typing import Final

import msgspec

from raftlog.errors import DamagedData
from raftlog.raft.types import Snapshot
from raftlog.record.frame import Buffer
from raftlog.storage.checked_file import decode_checked_as, encode_checked
from raftlog.storage.disk import Disk
from raftlog.storage.segments.segment import replica_folder

_MAGIC: Final = b"RLOGSNAP"
_VERSION: Final = 1


class LogSnapshot(Snapshot, frozen=True, array_like=True):
    """A state machine snapshot, plus the values that the log needs in order to continue after it."""

    next_offset: int = 0
    """The record offset after the entry at ``index``."""
    leader_time_ms: int = 0
    """The timestamp that the leader gave to the entry at ``index``."""

    def encode(self) -> bytes:
        """Return the content of the snapshot's file."""
        return encode_checked(_MAGIC, _VERSION, msgspec.msgpack.encode(self))


def snapshot_path(replica_id: int, index: int) -> str:
    """Return the path of the snapshot file at ``index``."""
    return f"{replica_folder(replica_id)}/{index:016x}.snap"


def parse_snapshot_name(name: str) -> int | None:
    """Return the log index in a snapshot file's name, or None if the name is not a snapshot's."""
    stem, _, suffix = name.partition(".")
    if suffix != "snap" or len(stem) != 16:
        return None
    try:
        return int(stem, 16)
    except ValueError:
        return None


async def write_snapshot(disk: Disk, replica_id: int, snapshot: LogSnapshot) -> None:
    """Write the snapshot's file atomically and durably."""
    await disk.replace_file(snapshot_path(replica_id, snapshot.index), snapshot.encode())


async def read_snapshot(disk: Disk, replica_id: int, index: int) -> LogSnapshot:
    """Read the snapshot at ``index``.

    Raises:
        DamagedData: the file is corrupt.
    """
    path = snapshot_path(replica_id, index)
    return parse_snapshot(await disk.read_file(path), index, path)


def parse_snapshot(data: Buffer, index: int, path: str) -> LogSnapshot:
    """Decode the content of a snapshot file.

    Raises:
        DamagedData: The data is corrupt, or is a snapshot at a different index.
    """
    snapshot = decode_checked_as(LogSnapshot, magic=_MAGIC, version=_VERSION, data=data, path=path)
    if snapshot.index != index:
        raise DamagedData(
            f"{path} unexpectedly holds the snapshot at index {snapshot.index}, instead of the one at "
            f"index {index}",
            path=path,
            position=0,
        )
    return snapshot
