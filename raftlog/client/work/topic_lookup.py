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

    During a deploy, the old version is still running at this time, so the check must change nothing. Opening
    the source instead would join the group or replace the queue's settings.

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
