"""Assigns partitions to brokers, in place of the cluster's controller."""

import asyncio
from collections.abc import Callable, Sequence

from raftlog.client.cluster.cluster_client import Bootstrap, ClusterClient
from raftlog.net.network import real_runtime
from raftlog.net.rpc_cluster import ImageRequest
from raftlog.net.rpc_metadata import MetadataCommandRequest
from raftlog.state.metadata import MetadataState
from raftlog.state.metadata_commands import AlterPartition, TakeControl

Command = TakeControl | AlterPartition
Wanted = Callable[[int, Sequence[int]], Sequence[int]]
"""A function that maps a partition and its current replicas to the desired replicas, with the preferred
leader first.
"""


def assign(bootstrap: Bootstrap, topic: str, wanted: Wanted, timeout: float = 10) -> None:
    """Set the desired replicas of each partition of a topic. The cluster then moves the replicas.

    Raises:
        RaftlogError: The metadata group did not respond in time, or rejected the change.
    """
    asyncio.run(_assign(bootstrap, topic, wanted, timeout))


async def _assign(bootstrap: Bootstrap, topic: str, wanted: Wanted, timeout: float) -> None:
    client = ClusterClient(real_runtime(), bootstrap, "published-cases", role="controller")

    async def order(command: Command) -> object:
        payload = (MetadataState.codec.encode(command),)
        answer, _ = await client.call_leader(
            client.metadata_view, MetadataCommandRequest(), payload, timeout=timeout
        )
        return answer.result

    try:
        await client.metadata([], timeout=timeout)
        _, image = await client.call_leader(client.metadata_view, ImageRequest(-1), timeout=timeout)
        found = next(each for each in MetadataState.restore(image).topics.values() if each.name == topic)
        epoch = await order(TakeControl())
        assert isinstance(epoch, int)
        for index, partition in enumerate(found.partitions):
            replicas = {broker: replica for replica, broker in partition.replicas + partition.leaving}
            held = [broker for _, broker in partition.replicas]
            places = [(broker, replicas.get(broker, 0)) for broker in wanted(index, held)]
            await order(AlterPartition(epoch, found.topic_id, index, places))
    finally:
        await client.close()
