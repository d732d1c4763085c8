"""The interface through which a mirror talks to Kafka.

The test simulator has its own implementation, which runs in virtual time.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, Protocol, TypeAlias

from raftlog.errors import RaftlogError

Start: TypeAlias = Literal["earliest", "latest"] | int
"""Where a mirror starts to copy: at the start or end of each partition, or at a time in epoch milliseconds.
"""
OffsetQuery: TypeAlias = Start | Literal["high watermark"]
KafkaRecord: TypeAlias = tuple[
    int, int | None, int, bytes | None, bytes | None, list[tuple[str, bytes | None]] | None
]
"""A record's offset, leader epoch, timestamp, key, value and headers."""


class KafkaTopic(NamedTuple):
    """The metadata of Kafka's topic."""

    topic_id: str
    partitions: int
    leaderless: frozenset[int] = frozenset()


@dataclass(frozen=True, slots=True, eq=False)
class Cursor:
    """Identifies one continuous read of a Kafka partition, which starts at this offset.

    Cursors are compared by identity, so a new cursor makes the client start the partition again.
    """

    partition: int
    offset: int
    epoch: int | None
    """The leader epoch of the record just before ``offset``. Kafka uses the epoch to detect log truncation.
    """


class InvalidOffset(NamedTuple):
    """Kafka has rejected the fetch offset, because it is out of range or the log was truncated."""

    diverges_at: int | None = None
    """The offset to which Kafka has truncated its log, or -1 if Kafka cannot tell where. The value is None if
    the leader epochs show no truncation.
    """


@dataclass(slots=True)
class Fetched:
    """The result of one fetch from one Kafka partition."""

    records: list[KafkaRecord] = field(default_factory=list)
    end: int = 0
    """The partition's last stable offset if the fetch has reached it, and otherwise 0."""
    failure: InvalidOffset | RaftlogError | None = None
    """The error that prevents reading beyond ``records``, or None if there was no error."""


class KafkaClient(Protocol):
    """A client for one Kafka topic. Each coroutine returns or raises a RaftlogError within seconds."""

    async def describe(self) -> KafkaTopic:
        """Request the topic's metadata from a broker."""

    async def topic_settings(self) -> Mapping[str, str]:
        """Return the topic's settings, under Kafka's names."""

    async def offsets(
        self, partitions: Collection[int], at: OffsetQuery, *, is_patient: bool
    ) -> dict[int, int]:
        """Look up an offset in each partition, and leave out the partitions whose leaders do not respond.

        A patient lookup waits for several seconds, but delays no other request. Any other waits only briefly.

        "latest" means the last stable offset, so that a mirror which starts there copies all of a transaction
        that is still open. A time that is later than all records gives -1.
        """

    async def assign(self, cursors: Collection[Cursor]) -> None:
        """Choose what :meth:`read` fetches. A cursor that is already assigned keeps its position.

        A new cursor's leader epoch is validated only if the client learns of a newer epoch afterwards.
        """

    async def seek(self, cursor: Cursor) -> None:
        """Return an assigned cursor to its offset, and make Kafka validate its leader epoch."""

    async def read(self) -> dict[Cursor, Fetched]:
        """Fetch a limited amount of committed records for each cursor, waiting briefly if there are none."""

    def close(self) -> None:
        """Release the connections, without waiting."""
