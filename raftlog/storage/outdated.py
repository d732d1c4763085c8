"""The file ``OUTDATED``, which marks a data directory as an old copy of a broker's directory.

Other brokers detect such a copy (:mod:`raftlog.broker.replication.old_copies`). The mark keeps the copy out
of the cluster even while those brokers are away. Only ``raftlog recover`` removes it.
"""

from typing import Final

from raftlog.errors import DamagedData
from raftlog.storage.disk import Disk

OUTDATED_PATH: Final = "OUTDATED"


def outdated_error() -> DamagedData:
    """Return the error with which a broker refuses to run on an old copy of its directory."""
    return DamagedData(
        "the data directory lacks writes that this broker had synced, so it is probably an old snapshot or "
        "copy, and using it could lose acknowledged records: move it away and start the broker with an empty "
        "directory, so that it copies the data from the other brokers. If too few brokers would remain, "
        "stop them all and run `raftlog recover` with the directories of all brokers, including this one",
        path=OUTDATED_PATH,
    )


async def mark_outdated(disk: Disk, evidence: str) -> None:
    """Durably mark the directory. The file contains ``evidence`` as text, for the operator."""
    await disk.replace_file(OUTDATED_PATH, f"{evidence}\n".encode())


async def check_not_outdated(disk: Disk) -> None:
    """Raise DamagedData if the directory is marked as an old copy."""
    if await disk.exists(OUTDATED_PATH):
        raise outdated_error()
