"""Timelines of a log. ``raftlog recover`` starts a new timeline when a group has permanently lost its
majority.
"""

from __future__ import annotations

from typing import Final

from raftlog.storage.replica_log import RecoveredLogState

TERMS_PER_TIMELINE: Final = 1_000_000
"""When a group is recovered without its majority, its new timeline starts at the next term that is a multiple
of this number. Consumers can then tell from the term that the records they read are gone, even if the lost
replicas had reached terms that no survivor knows.
"""


def lacks_timeline_start(recovered: RecoveredLogState) -> bool:
    """Return whether a forced recovery has started a new timeline of which this log holds no entry yet.

    The log then still has the configuration of the old timeline, in which the replicas that lack the new
    timeline may form a majority. This replica must therefore neither vote nor campaign until a leader has
    sent it the start of the new timeline. It counts as amnesiac until then.
    """
    last_term = recovered.terms[-1][1] if recovered.terms else recovered.prev_term
    return recovered.hard_state.term // TERMS_PER_TIMELINE > last_term // TERMS_PER_TIMELINE
