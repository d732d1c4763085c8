"""How a client finds the coordinators of groups and transactions, which are leaders of internal topics'
partitions.

The name of a group, or a transactional id, hashes to a partition. That partition's leader is the coordinator,
and is found like any other leader (:meth:`raftlog.client.cluster.cluster_client.ClusterClient.call_leader`).
"""

from collections.abc import Callable
from typing import Final, TypeAlias

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.errors import ConfigError
from raftlog.net.rpc_groups import OffsetCommitRequest, StageOffsetsRequest
from raftlog.record.partitioner import murmur2

GROUPS_TOPIC: Final = "__groups"
TRANSACTIONS_TOPIC: Final = "__transactions"
CommitRequest: TypeAlias = Callable[[PartitionView, str, int, int], OffsetCommitRequest | StageOffsetsRequest]
"""A factory for the request that commits offsets or adds them to a transaction. Its arguments are the
partition whose leader coordinates the group, the member's id and epoch, and the commit's sequence number.
"""


async def coordinator(cluster: ClusterClient, topic: str, name: str, *, timeout: float) -> PartitionView:
    """Return the partition whose leader coordinates a group or a transactional id.

    Args:
        topic: GROUPS_TOPIC or TRANSACTIONS_TOPIC. Brokers create the topic when it is first requested.
        name: The group's name, or the transactional id.
        timeout: The timeout in seconds.

    Raises:
        ConfigError: ``name`` is not a string that can be encoded as UTF-8.
        ConnectionLost, RequestTimeout, Busy: The topic could not be found or created in time.
    """
    if not isinstance(name, str):
        raise ConfigError(f"a group name or transactional id must be a string, got {name!r}")
    try:
        encoded = name.encode()
    except UnicodeEncodeError:
        raise ConfigError(f"{name!r} contains characters that cannot be encoded as UTF-8") from None

    partitions = (await cluster.topic(topic, timeout=timeout)).partitions
    non_negative_hash = murmur2(encoded) & 0x7FFFFFFF
    return partitions[non_negative_hash % len(partitions)]
