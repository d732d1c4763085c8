"""Helpers for timelines. A timeline is the history of a Raft log since its bootstrap or its last forced
recovery.

``raftlog recover`` starts a new timeline when a Raft group has permanently lost its majority.
"""

from typing import Final

from raftlog.storage.replica_log import RecoveredLogState

TERMS_PER_TIMELINE: Final = 1_000_000
"""The range of Raft terms that is reserved for each timeline (a log's history between two forced recoveries).

When a group is recovered without its majority, its term jumps to the next multiple of this number. The new
term is then higher than any that the lost replicas may have reached. Consumers can therefore tell from the
term that records which they have read are gone.
"""


def lacks_timeline_start(recovered: RecoveredLogState) -> bool:
    """Return whether this replica has yet to receive its first entry since a forced recovery
    (``raftlog recover``).

    Its log then still has the configuration from before the recovery. Under that configuration, the replicas
    that missed the recovery could form a majority. This replica must therefore neither vote nor campaign
    until a leader has sent it the first new entry. Until then it is treated as amnesiac, like a replica that
    may have lost entries.
    """
    last_term = recovered.prev_term
    if recovered.terms:
        _, last_term = recovered.terms[-1]
    return recovered.hard_state.term // TERMS_PER_TIMELINE > last_term // TERMS_PER_TIMELINE
