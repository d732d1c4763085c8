"""Sends the requests that create and delete topics. The admin methods for topics and for groups share this
code.
"""

import msgspec

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.retry import UncertainAttempts
from raftlog.errors import RaftlogError, RequestTimeout, UnknownTopic
from raftlog.net.rpc import PointWanted, Request
from raftlog.net.rpc_metadata import DeleteTopicRequest
from raftlog.util.names import validate_topic_name


async def change_topic[R: msgspec.Struct](
    cluster: ClusterClient, request: Request[R], timeout: float, attempts: UncertainAttempts
) -> R:
    """Send a request to create or delete a topic to the metadata leader.

    Raises:
        RequestTimeout: The leader made the change, but cannot confirm that all brokers know about it.
        RaftlogError: The error of the last attempt.
    """
    view = cluster.metadata_view
    try:
        answer, _ = await cluster.call_leader(view, request, timeout=timeout, retriable=attempts.retriable)
    except RaftlogError as error:
        if attempts.reason and error.retriable:
            raise RequestTimeout(attempts.reason) from error
        raise
    return answer


async def remove_topic(
    cluster: ClusterClient, name: str, timeout: float, point: PointWanted, *, topic_id: bytes = b""
) -> None:
    """Delete a topic. See :meth:`raftlog.Log.delete_topic`.

    If ``topic_id`` is given, another topic of that name is kept, and UnknownTopic is raised.
    """
    await cluster.metadata([validate_topic_name(name)], timeout=timeout)
    topic = await cluster.topic(name, timeout=timeout)
    attempts = UncertainAttempts()
    request = DeleteTopicRequest(name, topic_id or topic.topic_id, point)
    try:
        version = (await change_topic(cluster, request, timeout, attempts)).version
    except UnknownTopic as error:
        if not attempts.has_any:
            raise
        # An earlier attempt deleted the topic, but its response was lost.
        version = error.details.get("version", topic.version)
    cluster.topic_deleted(name, version)
