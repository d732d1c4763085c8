"""Checks that a processing loop's topics exist, before a new version of a deployment takes over from the old
one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.outages import is_outage, no_deadline
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S
from raftlog.errors import RaftlogError


async def look_up_topics(
    cluster: ClusterClient, topics: Iterable[str], is_stopped: Callable[[], bool]
) -> None:
    """Check that the topics exist, and wait for the brokers if they are unreachable.

    Before the gate, a loop must not change anything. Opening its source would join the group or replace the
    queue's settings, and so disturb the version that is still running.

    Raises:
        UnknownTopic, PermissionDenied, Closed.
    """
    try:
        with no_deadline(is_stopped):
            for name in topics:
                if not is_stopped():
                    await cluster.topic(name, timeout=LOOKUP_TIMEOUT_S)
    except RaftlogError as error:
        # The lookup waits out outages, so it raises an outage's error only if the caller was stopped. Ignore
        # that case.
        if not is_outage(error):
            raise
