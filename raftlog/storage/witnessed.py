"""The file ``WITNESSED``, which says how far the other brokers had synced their journals (WALs).

The file is the evidence against an old copy of another broker's directory
(:mod:`raftlog.broker.replication.old_copies`). A broker runs without it. Deleting it does not make such
copies usable, because they could elect a second leader in a term that they have forgotten. Only
``raftlog recover`` does.
"""

import logging
from collections.abc import Mapping
from typing import Final, NamedTuple

import msgspec

from raftlog.errors import DamagedData
from raftlog.storage.checked_file import decode_checked_as, encode_checked
from raftlog.storage.disk import Disk

logger = logging.getLogger("raftlog.storage")

WITNESSED_PATH: Final = "WITNESSED"
_MAGIC: Final = b"RLOGWTNS"
_VERSION: Final = 1


class JournalPosition(NamedTuple):
    """The position up to which a broker had synced its journal in one of its incarnations (runs)."""

    incarnation: int = 0
    synced: int = 0


class Witnessed(msgspec.Struct, frozen=True, array_like=True):
    """The contents of the file."""

    positions: dict[int, JournalPosition] = {}
    """The last position that each other broker has reported, by broker id."""
    shortened_in: int = 0
    """The last incarnation of this broker whose start may have cut off the end of its own journal. The
    replicas know of that loss, so the positions of earlier incarnations prove nothing.
    """

    def is_contradicted_by(self, position: JournalPosition, journal_end: int | None) -> bool:
        """Return whether another broker's memory shows that this file's directory is an old copy.

        Args:
            position: The position that the other broker remembers of this one.
            journal_end: The end of the directory's journal before a start, or None if it is unknown.
        """
        if journal_end is None or position.incarnation < self.shortened_in:
            return False
        return position.synced > journal_end


def find_old_copies(disks: Mapping[int, tuple[Witnessed, int | None]]) -> list[int]:
    """Return the ids of the brokers whose directory lacks writes that another directory has witnessed.

    Args:
        disks: Maps each broker id to its directory's file, and to the end of its journal if that is known.
    """
    return [
        broker_id
        for broker_id, (own, journal_end) in sorted(disks.items())
        if any(
            own.is_contradicted_by(other.positions.get(broker_id, JournalPosition()), journal_end)
            for other, _ in disks.values()
        )
    ]


async def load_witnessed(disk: Disk) -> Witnessed:
    """Read the file. A missing or damaged one counts as empty, and the broker soon writes a new one."""
    if not await disk.exists(WITNESSED_PATH):
        return Witnessed()
    try:
        data = await disk.read_file(WITNESSED_PATH)
        return decode_checked_as(Witnessed, magic=_MAGIC, version=_VERSION, data=data, path=WITNESSED_PATH)
    except DamagedData as error:
        logger.warning("cannot check the other brokers for old copies of their data: %s", error)
        return Witnessed()


async def store_witnessed(disk: Disk, witnessed: Witnessed) -> None:
    """Write the file atomically and durably."""
    await disk.replace_file(
        WITNESSED_PATH, encode_checked(_MAGIC, _VERSION, msgspec.msgpack.encode(witnessed))
    )
