"""Fetches a mirror's *notes*, which record how far each partition has been copied from Kafka.

``raftlog.record.mirror_notes`` defines their format.
"""

from __future__ import annotations

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.coordinators import GROUPS_TOPIC, coordinator
from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S
from raftlog.net.rpc import DescribeGroupsRequest
from raftlog.record.mirror_notes import Note, decode_note, mirror_group


async def fetch_notes(
    cluster: ClusterClient, topic: TopicView, *, includes_inherited: bool = False
) -> dict[int, Note] | None:
    """Return how far ``log.mirror`` has copied each partition of a topic from Kafka, or None if the topic is
    not mirrored.

    Args:
        includes_inherited: Whether to include progress that was committed before the topic was restored.
    """
    group = mirror_group(topic.name)
    view = await coordinator(cluster, GROUPS_TOPIC, group, timeout=LOOKUP_TIMEOUT_S)
    # Read the mirror's offsets with DescribeGroups instead of an offset fetch. An offset fetch waits for open
    # transactions to end, and a busy mirror almost always has an open transaction.
    request = DescribeGroupsRequest(view.topic_id, view.index, [group])
    response, _ = await cluster.call_leader(view, request, timeout=LOOKUP_TIMEOUT_S)
    if not response.groups:
        return None
    rows = [row for row in response.groups[0].offsets if row.topic_id == topic.topic_id]
    wanted_id = None if includes_inherited else topic.topic_id
    return {row.partition: note for row in rows if (note := decode_note(row.metadata, wanted_id))}
