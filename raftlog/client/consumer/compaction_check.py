"""Detects that compaction has passed the offsets at which a reader wants to stop.

Compaction may then have removed a key's record in favour of a newer one beyond the stop offset, so a reader
that stopped there would have neither. A reader has every key once it has read as far as compaction has come.
"""

import asyncio
from collections.abc import Mapping

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S
from raftlog.errors import OffsetOutOfRange, UnknownTopic
from raftlog.net.rpc_records import ArchivedVolumesRequest
from raftlog.record.types import TopicPartition


def is_compacted(cluster: ClusterClient, topic: str) -> bool:
    """Return whether the topic is compacted, according to the cached metadata."""
    view = cluster.cache.topics.get(topic)
    return view is not None and "compact" in view.config.get("cleanup_policy", "")


async def compacted_beyond(
    cluster: ClusterClient, stops: Mapping[PartitionView, int]
) -> dict[TopicPartition, int]:
    """Return the offset that compaction has reached in each partition where that is beyond the stop
    offset.
    """

    async def reached(view: PartitionView, stop: int) -> int:
        request = ArchivedVolumesRequest(view.topic_id, view.index, stop, stop)
        try:
            response, _ = await cluster.call_leader(view, request, timeout=LOOKUP_TIMEOUT_S)
        except OffsetOutOfRange, UnknownTopic:
            # The records have been deleted anyway.
            return 0
        return response.volumes_end

    ends = await asyncio.gather(*(reached(view, stop) for view, stop in stops.items()))
    return {
        TopicPartition(view.topic, view.index): end
        for (view, stop), end in zip(stops.items(), ends, strict=True)
        if end > stop
    }
