"""Checks that a processing loop's topics exist, before a new version of a deployment takes over from the old
one.
"""

from collections.abc import Callable, Iterable

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.outages import is_outage, no_deadline
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S
from raftlog.errors import RaftlogError


async def look_up_topics(
    cluster: ClusterClient, topics: Iterable[str], is_stopped: Callable[[], bool]
) -> None:
    """Check that the topics exist, and wait for the brokers if they are unreachable.

    During a deploy, this runs while the old version is still processing, so it must have no side effects.
    Simply opening the consumer or queue would not do, because that joins the group or replaces the queue's
    settings.

    Raises:
        UnknownTopic, PermissionDenied, Closed.
    """
    try:
        with no_deadline(is_stopped):
            for name in topics:
                if not is_stopped():
                    await cluster.topic(name, timeout=LOOKUP_TIMEOUT_S)
    except RaftlogError as error:
        # Ignore an error that is caused by a broker outage. The lookup above retries such errors until
        # ``is_stopped`` returns True, so one can get here only if the caller is stopping anyway.
        if not is_outage(error):
            raise
