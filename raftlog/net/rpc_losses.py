"""RPCs that store and acknowledge losses. They go to the leader of the metadata, whose status lists them.

Brokers of release 1.2 reject these requests with IncompatibleVersion.
"""

from __future__ import annotations

from raftlog.net.rpc import Empty, Request


class StoreLossRequest(Request[Empty], frozen=True):
    """Stores a loss. A repeated request counts it again, so a count is an upper bound."""

    group_id: str
    cause: str
    count: int

    api = 160
    response = Empty


class AcknowledgeLossesRequest(Request[Empty], frozen=True):
    """Acknowledges losses. Repeating the request changes nothing."""

    seen: dict[int, int]
    """Maps the number of each loss to its total as the operator has seen it."""

    api = 161
    response = Empty
