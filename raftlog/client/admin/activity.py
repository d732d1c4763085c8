"""Reports the activity of each topic: its write rate, and the lag of the groups that read it.

Each broker receives only a few requests, regardless of the number of topics.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

import msgspec

from raftlog.client.admin.descriptions import PartitionDescription, Reader, TopicDescription, readers_by_topic
from raftlog.client.admin.groups import GroupAdmin
from raftlog.client.admin.topics import Admin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.coordinators import GROUPS_TOPIC
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.client.cluster.process_client import HasProcessClient
from raftlog.client.consumer.offsets import OffsetFinder
from raftlog.errors import RaftlogError
from raftlog.net.rpc_records import READ_UNCOMMITTED
from raftlog.record.gap import offsets_between

RATE_S: Final = 60
"""A topic's write rate is averaged over this many seconds."""


class TopicActivity(msgspec.Struct, frozen=True):
    """The write rate and the readers of one topic. A field is None if the brokers did not respond in time."""

    topic: TopicDescription
    records_per_s: float | None
    """The offsets per second over the last minute, by the records' timestamps. Markers have offsets too."""
    readers: list[Reader] | None
    """The consumer groups that read the topic, sorted by descending lag."""


def activity_of(log: HasProcessClient, timeout: float) -> list[TopicActivity]:
    """Describe all topics and their activity, sorted by name.

    Args:
        log: The Log of the cluster.
        timeout: The timeout in seconds. It applies once to listing the topics, and again to fetching the
            rates and groups.

    Raises:
        ConnectionLost, RequestTimeout: No broker responds.
    """
    client = log._connected()
    return client.io.call(_describe(client.cluster, timeout))


async def _describe(cluster: ClusterClient, timeout: float) -> list[TopicActivity]:
    described, topics = await Admin(cluster).survey(timeout)
    has_groups = any(topic.name == GROUPS_TOPIC for topic in described.internal)
    measuring = _rates(cluster, topics, timeout)
    # Asking for the groups would create their internal topic if it does not exist yet.
    listing = _readers(cluster, topics, timeout) if has_groups else _no_readers()
    rates, readers = await asyncio.gather(measuring, listing)

    activities = []
    for topic in topics:
        topic_readers = None if readers is None else readers.get(topic.name, [])
        activities.append(TopicActivity(topic, rates.get(topic.name), topic_readers))
    return activities


async def _no_readers() -> dict[str, list[Reader]]:
    return {}


async def _readers(
    cluster: ClusterClient, topics: Sequence[TopicDescription], timeout: float
) -> dict[str, list[Reader]] | None:
    try:
        async with asyncio.timeout(timeout):
            return readers_by_topic(await GroupAdmin(cluster).describe_all(topics))
    except RaftlogError, TimeoutError:
        return None


async def _rates(
    cluster: ClusterClient, topics: Sequence[TopicDescription], timeout: float
) -> dict[str, float]:
    """Return the records per second of each topic over the last minute.

    A topic's rate is the sum over its partitions, so the whole topic is omitted if one of them has no leader
    or its leader does not respond.
    """
    since_ms = cluster.runtime.wall_ms() - RATE_S * 1000
    views: dict[PartitionView, PartitionDescription] = {}
    rates: dict[str, float] = {}
    for topic in topics:
        if any(partition.records is None for partition in topic.partitions):
            continue
        try:
            views |= {
                await cluster.partition(topic.name, partition.index, timeout=timeout): partition
                for partition in topic.partitions
                if partition.records
            }
        except RaftlogError:  # the topic was just deleted
            continue
        rates[topic.name] = 0.0

    # Look up each partition's first offset of the last minute, by timestamp. The rate follows from the
    # distance between that offset and the end.
    offsets_at_start = await OffsetFinder(cluster, READ_UNCOMMITTED, timeout).find_all(views, since_ms)
    for view, partition in views.items():
        offset = offsets_at_start[view]
        if isinstance(offset, RaftlogError):
            rates.pop(view.topic, None)
        elif view.topic in rates:  # no other partition of the topic has failed so far
            rates[view.topic] += offsets_between(offset, partition.committed) / RATE_S
    return rates
