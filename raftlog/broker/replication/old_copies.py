"""Detects a broker that has started on an old copy of its data directory, such as a disk snapshot.

Such a broker has forgotten entries and votes, and could form a majority with a replica that is behind. The
directory itself looks intact, so the other brokers have to be the witnesses:

1. Each heartbeat says how far the sender's journal (WAL) is synced, and the receiver remembers that position.
2. The first message on each connection between brokers reminds the receiver of its last position. Votes and
   vote requests follow on the same connection, so they cannot overtake the reminder.
3. A broker whose journal ended below that position when it started is outdated, and stops.

The positions are kept only in memory. If all brokers restart, no witness is left. Restoring a backup of the
whole cluster relies on that.
"""

from __future__ import annotations

from collections.abc import Callable

from raftlog.storage.store import BrokerStore


class OldCopyDetector:
    """Remembers the other brokers' journal positions, and checks this broker's against their memory.

    Args:
        store: The broker's storage.
        on_outdated: Called once, with the evidence, if this broker runs on an old copy.
    """

    def __init__(self, store: BrokerStore, on_outdated: Callable[[str], None]) -> None:
        self._store = store
        self._on_outdated = on_outdated
        self._positions: dict[int, int] = {}
        self._checked_with: set[int] = set()
        """The brokers whose reminder this process has received."""
        self.is_outdated = False

    def position_for(self, broker_id: int) -> int:
        """Return the position to report in a heartbeat to a broker, or 0 to report none.

        The report waits for that broker's reminder, because it would overwrite the evidence.
        """
        return self._store.synced_position if broker_id in self._checked_with else 0

    def remember(self, broker_id: int, position: int) -> None:
        """Store the position from another broker's heartbeat."""
        if position:
            self._positions[broker_id] = position

    def reminder_for(self, broker_id: int) -> int:
        """Return the last position that a broker has reported, or 0 if there is none."""
        return self._positions.get(broker_id, 0)

    def check(self, broker_id: int, position: int) -> None:
        """Handle another broker's reminder of the position that this broker had reported."""
        # Later reminders from the same broker are about this process, and not about an earlier one.
        if self.is_outdated or broker_id in self._checked_with:
            return
        recovered = self._store.recovered_position
        if recovered is None or position <= recovered:
            self._checked_with.add(broker_id)
            return
        self.is_outdated = True
        self._on_outdated(
            f"this broker had told broker {broker_id} that its journal was synced up to byte {position}, "
            f"but the journal in this directory ended at byte {recovered} or earlier"
        )
