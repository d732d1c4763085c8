"""Whether a partition may have lost acknowledged records in a power cut, as ``flush="interval"`` allows.

Its next leader then begins with a gap (see ``raftlog/record/gap.py``), so that no offset is given out again.
There are two ways to such a leader:

- It has lost records itself. With one or two voters it leads at once, and otherwise after
  ``unclean_leader_election`` has let it vote.
- Others have lost them, and were let vote for one that never had them. That takes a long silence.
"""

from __future__ import annotations

from typing import Final

from raftlog.raft.raw_node import RawNode
from raftlog.raft.types import Entry, Role
from raftlog.storage.replica_log import ReplicaLog

UNCLEAN_AFTER: Final = 30
"""After this many election timeouts without a leader, an election that may lose records is better than
none."""


class PowerCutLosses:
    """What one replica knows of that.

    Attributes:
        has_forgotten: it may lack records that it had acknowledged, and no leader has made up for it yet.
        is_leaving_gap: as leader, it has begun a gap that is not committed. Offsets above the log's end are
            not out of range then, but will soon be in the gap.
    """

    __slots__ = ("_is_loose", "_node", "has_forgotten", "is_leaving_gap")

    def __init__(self, log: ReplicaLog, node: RawNode) -> None:
        self._node = node
        self._is_loose = log.spec.flush_interval_ms > 0
        self.has_forgotten = self._is_loose and log.amnesiac
        self.is_leaving_gap = False

    def needs_gap(self, now_ms: int, silence_ms: int, *, is_unclean: bool) -> bool:
        """Whether this replica, which begins to lead, has to leave a gap.

        Args:
            silence_ms: of a leader, after which an election may lose records.
            is_unclean: the topic allows that.
        """
        is_silent = now_ms - self._node.leader_heard_ms >= silence_ms
        return self.has_forgotten or (self._is_loose and is_unclean and is_silent)

    def applied(self, entry: Entry) -> None:
        """After a loss, an entry was applied. If another replica leads, it has everything, or has left a
        gap. So has one that cured this replica, which may lead before it has applied what it was sent."""
        node = self._node
        if node.was_cured or (node.role is not Role.LEADER and entry.term == node.term):
            self.has_forgotten = False

    def gap_ended(self, *, is_committed: bool) -> None:
        """The gap is committed, or this replica does not lead any more."""
        self.is_leaving_gap = False
        self.has_forgotten = self.has_forgotten and not is_committed
