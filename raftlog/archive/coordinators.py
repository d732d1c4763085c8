"""Reads the outcomes of transactions, and the offsets of groups, from a cut (cluster snapshot).

A cut may be taken after a transaction has committed, but before all of its commit markers are written. In
that case some partitions lack the marker, and only the transaction coordinator's log says how the transaction
ended. A transaction that is undecided in the cut counts as aborted.
"""

import asyncio
from collections.abc import Iterator
from typing import Final, NamedTuple

from raftlog.archive.cuts import Cut, CutIndex, Group
from raftlog.errors import DataNotFound
from raftlog.state.groups import GroupsState, Key, Offset
from raftlog.state.metadata import MetadataState
from raftlog.state.restored import restored_state
from raftlog.state.transactions import TransactionsState
from raftlog.util.commands import UNKNOWN_CLUSTER, shell_command

_GROUPS: Final = "__groups"
_TRANSACTIONS: Final = "__transactions"


class ArchivedGroup(NamedTuple):
    """A consumer group as of a cut (cluster snapshot)."""

    offsets: dict[Key, Offset]
    """The committed offsets, by topic id and partition."""
    is_processor: bool
    """Whether the group belongs to ``log.process`` or to a Ray Data pipeline."""


class ArchivedCoordinators:
    """The state of the group and transaction coordinators in one cut (cluster snapshot).

    The state is read from the archive on first use.
    """

    def __init__(self, cut: Cut, pieces: CutIndex, metadata: MetadataState) -> None:
        self._cut = cut
        self._pieces = pieces
        self._metadata = metadata
        self._committed: set[tuple[int, int, int]] | None = None
        self._lock = asyncio.Lock()

    async def is_committed(self, producer_id: int, epoch: int, number: int) -> bool:
        """Return whether the coordinator had committed this transaction at the time of the cluster snapshot.

        Use this method for a transaction whose marker has not reached some partition or group.

        Raises:
            DataNotFound: The snapshot lacks the log of a coordinator.
            DamagedData, ArchiveUnavailable, ArchiveRefused: The archive could not be read.
        """
        async with self._lock:
            if self._committed is None:
                committed: set[tuple[int, int, int]] = set()
                for log in self._logs_of(_TRANSACTIONS):
                    state = restored_state(TransactionsState, *await self._pieces.contents(*log))
                    committed.update(state.known_commits())
                self._committed = committed
        return (producer_id, epoch, number) in self._committed

    async def groups(self) -> dict[str, ArchivedGroup]:
        """Return all consumer groups by name. Raises the same errors as :meth:`is_committed`."""
        by_name: dict[str, ArchivedGroup] = {}
        for log in self._logs_of(_GROUPS):
            state = restored_state(GroupsState, *await self._pieces.contents(*log))
            for name in state.groups:
                by_name[name] = ArchivedGroup(state.offsets.get(name, {}), name in state.kept)

            # Add the offsets of transactions that had committed, but whose markers had not arrived yet.
            for producer_id, pending in state.pending.items():
                if await self.is_committed(producer_id, pending.epoch, pending.number):
                    for (name, topic_id, index), new in pending.offsets.items():
                        known = by_name[name].offsets.get((topic_id, index))
                        if known is None or known.index < new.index:
                            by_name[name].offsets[topic_id, index] = new
        return by_name

    def _logs_of(self, name: str) -> Iterator[Group]:
        if (topic := self._metadata.topics.get(name)) is None:
            return
        for index in range(len(topic.partitions)):
            if (topic.topic_id, index) in self._cut.left_out:
                raise DataNotFound(
                    f"restore point {self._cut.number} does not say what was committed, because "
                    f"{name}[{index}] had no leader at that time",
                    hint="choose another point from "
                    f"{shell_command('raftlog archive points', cluster=UNKNOWN_CLUSTER)}",
                )
            if self._pieces.has(topic.topic_id, index):
                yield topic.topic_id, index
