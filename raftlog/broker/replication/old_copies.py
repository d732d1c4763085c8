"""Detects a broker that has started on an old copy of its data directory, such as a disk snapshot.

Such a broker has forgotten entries and votes, and could form a majority with a replica that is behind. The
directory itself looks intact, so the other brokers have to be the witnesses:

1. Each heartbeat says how far the sender's journal (WAL) is synced, and the receiver remembers that position.
2. The first message on each connection between brokers reminds the receiver of its last position. Votes and
   vote requests follow on the same connection, so they cannot overtake the reminder.
3. A broker whose journal ended below that position when it started is outdated, and stops.

Each broker also stores the positions, every few seconds and when it stops. After a restart of the whole
cluster, an old copy and a broker that is behind could elect a leader before any reminder arrives. A start
therefore compares the disks first (``bootstrap/metadata_logs.py``).
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from raftlog.errors import StorageFailed, StorageFull
from raftlog.storage.disk import Disk
from raftlog.storage.store import BrokerStore
from raftlog.storage.witnessed import JournalPosition, Witnessed, load_witnessed, store_witnessed

logger = logging.getLogger("raftlog.broker")

SAVE_INTERVAL_S: Final = 10.0
"""How often the positions are stored. If all brokers crash, a copy that is younger than this may go
unnoticed.
"""


class OldCopyDetector:
    """Remembers the other brokers' journal positions, and checks this broker's against their memory.

    Args:
        disk: The broker's data directory.
        store: The broker's storage.
        on_outdated: Called once, with the evidence, if this broker runs on an old copy.
    """

    def __init__(self, disk: Disk, store: BrokerStore, on_outdated: Callable[[str], None]) -> None:
        self._disk = disk
        self._store = store
        self._on_outdated = on_outdated
        self._stored = Witnessed()
        self._at_start = Witnessed()
        """The file as the previous process left it."""
        self._shortened_in = 0
        self._positions: dict[int, JournalPosition] = {}
        self._checked_with: set[int] = set()
        """The brokers whose reminder this process has received."""
        self.is_outdated = False

    async def load(self, incarnation: int) -> None:
        """Read what the broker's previous processes have stored. Call this before any peer connects."""
        self._stored = self._at_start = await load_witnessed(self._disk)
        self._positions = dict(self._stored.positions)
        self._shortened_in = incarnation if self._store.may_have_cut_journal else self._stored.shortened_in
        await self.save()

    async def save(self) -> None:
        """Store the positions if they have changed. After a failure, the next call tries again."""
        witnessed = Witnessed(dict(self._positions), self._shortened_in)
        if witnessed == self._stored:
            return
        try:
            await store_witnessed(self._disk, witnessed)
        except (StorageFull, StorageFailed) as error:
            logger.debug("cannot store the other brokers' journal positions: %s", error)
        else:
            self._stored = witnessed

    async def keep_saving(self) -> None:
        """Store the positions regularly, until cancelled."""
        while True:
            await asyncio.sleep(SAVE_INTERVAL_S)
            await self.save()

    def position_for(self, broker_id: int) -> int:
        """Return the position to report in a heartbeat to a broker, or 0 to report none.

        The report waits for that broker's reminder, because it would overwrite the evidence.
        """
        return self._store.synced_position if broker_id in self._checked_with else 0

    def remember(self, broker_id: int, position: JournalPosition) -> None:
        """Keep the position from another broker's heartbeat."""
        if position.synced:
            self._positions[broker_id] = position

    def reminder_for(self, broker_id: int) -> JournalPosition:
        """Return the last position that a broker has reported, which is 0 if there is none."""
        return self._positions.get(broker_id, JournalPosition())

    def check(self, broker_id: int, position: JournalPosition) -> None:
        """Handle another broker's reminder of the position that this broker had reported."""
        # Later reminders from the same broker are about this process, and not about an earlier one.
        if self.is_outdated or broker_id in self._checked_with:
            return
        recovered = self._store.recovered_position
        if not self._at_start.is_contradicted_by(position, recovered):
            self._checked_with.add(broker_id)
            return
        self.is_outdated = True
        self._on_outdated(
            f"this broker had told broker {broker_id} that its journal was synced up to byte "
            f"{position.synced}, but the journal in this directory ended at byte {recovered} or earlier"
        )
