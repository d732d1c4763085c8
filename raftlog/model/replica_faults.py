"""Describes why a replica is out of service or does not vote. Both clients and brokers use these
definitions.
"""

from typing import Final, NamedTuple, Self

from raftlog.errors import RaftlogError

WAITS_FOR_BROKERS: Final = "brokers"
"""The replica's repair waits for brokers that are down, and that may have its damaged records."""
WAITS_FOR_DISK: Final = "disk"
"""The replica's repair waits for a disk's read errors to end."""
WAITS_FOR_ARCHIVE: Final = "archive"
"""The replica's repair waits for the archive to respond."""
WAITS_FOR_LEADER: Final = "leader"
"""The replica may have lost acknowledged writes, and does not vote until it has caught up with a leader. This
happens with ``flush="interval"`` after the replica's machine went down.
"""


class ReplicaFault(NamedTuple):
    """The fault of one replica."""

    message: str
    waits_for: str = ""
    """One of the ``WAITS_FOR`` constants, or an empty string if none of them applies."""
    awaited_brokers: tuple[int, ...] = ()
    """With WAITS_FOR_BROKERS, the ids of those brokers."""

    @classmethod
    def of_postponed_repair(cls, error: Exception) -> Self:
        """Describe a repair that an error has postponed, using the details ``waits_for`` and ``brokers``."""
        details = error.details if isinstance(error, RaftlogError) else {}
        return cls(
            f"cannot be repaired now: {error}",
            details.get("waits_for", ""),
            tuple(details.get("brokers", ())),
        )


AMNESIAC: Final = ReplicaFault(
    "waits for a leader before it votes: a reboot may have lost its last writes", WAITS_FOR_LEADER
)
