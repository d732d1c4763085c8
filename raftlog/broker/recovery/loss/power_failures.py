"""Detects whether a partition may have lost acknowledged records in a power failure, which
``flush="interval"`` permits.

If it may have, the next leader starts with an offset gap (see ``raftlog/record/gap.py``), so that no offset
is reused. A leader can be missing acknowledged records in two ways:

- The leader lost them itself. With one or two voters it can lead immediately, and otherwise only after
  a user's consent or ``unclean_leader_election`` has allowed it to vote.
- Other replicas lost them, and were allowed to vote for a replica that never had them. This only happens
  after a long time without a leader.
"""

from typing import Final

from raftlog.raft.raw_node import RawNode
from raftlog.raft.types import Entry, Role
from raftlog.storage.replica_log import ReplicaLog

UNCLEAN_AFTER_ELECTION_TIMEOUTS: Final = 30
"""After this many election timeouts without a leader, an unclean election, which may lose records, is
preferred to staying unavailable.
"""


class PowerFailureLosses:
    """Tracks whether one replica may have lost acknowledged records in a power failure.

    Attributes:
        has_forgotten: the replica may be missing records that it acknowledged, and no leader has compensated
            for that yet.
        is_leaving_gap: this leader has proposed an offset gap that is not committed yet. Offsets beyond the
            end of the log are then not out of range, because the gap will soon cover them.
    """

    __slots__ = ("_flushes_by_interval", "_node", "has_forgotten", "is_leaving_gap")

    def __init__(self, log: ReplicaLog, node: RawNode) -> None:
        self._node = node
        self._flushes_by_interval = log.spec.flush_interval_ms > 0
        self.has_forgotten = self._flushes_by_interval and log.amnesiac
        self.is_leaving_gap = False

    def needs_gap(self, now_ms: int, silence_ms: int, *, is_unclean: bool) -> bool:
        """Return whether this replica, which is becoming leader, must skip offsets that may have been used
        before.

        Args:
            silence_ms: the time without a leader after which an election may lose records.
            is_unclean: whether a user's consent or the topic's settings allow an unclean election.
        """
        is_silent = now_ms - self._node.leader_heard_ms >= silence_ms
        return self.has_forgotten or (self._flushes_by_interval and is_unclean and is_silent)

    def applied(self, entry: Entry) -> None:
        """Clear ``has_forgotten``, the flag which says that this replica may have lost acknowledged records.

        The flag is no longer needed once another replica has been leader: that leader either had all records,
        or skipped the lost offsets. There are two signs of this:

        - This replica, as a follower, applies an entry of the current term.
        - A leader has brought this replica up to date, even if this replica has become leader since.
        """
        node = self._node
        follows_current_leader = node.role is not Role.LEADER and entry.term == node.term
        if node.has_caught_up_from_amnesia or follows_current_leader:
            self.has_forgotten = False

    def gap_ended(self, *, is_committed: bool) -> None:
        """Record that the offset gap was committed, or was abandoned because leadership ended."""
        self.is_leaving_gap = False
        if is_committed:
            self.has_forgotten = False
