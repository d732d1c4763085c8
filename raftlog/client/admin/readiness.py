"""Checks whether this machine's brokers are responsive and in sync, so that another machine can safely be
stopped.

A Kubernetes readiness probe needs this check when it is combined with a disruption budget, and so does a
rolling restart. The check ignores everything that an eviction would not make worse: groups, queues,
certificates, the archive and the metadata actor. It also ignores replicas on other machines, which run their
own checks.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from raftlog.util.visible import visible

if TYPE_CHECKING:
    from raftlog.client.admin.descriptions import BrokerDescription, ClusterDescription, TopicDescription


def is_of_this_machine(address: str) -> bool:
    """Return whether the host in "host:port" is an address of this machine."""
    host = address.rpartition(":")[0].strip("[]")
    if not host:
        return False
    try:
        socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET).close()
    except OSError:
        return False
    return True


def why_not_ready(
    cluster: ClusterDescription,
    topics: Sequence[TopicDescription],
    is_here: Callable[[str], bool] = is_of_this_machine,
    *,
    stored: Mapping[int, str | None] | None = None,
) -> str:
    """Return the reason why the brokers on this machine are not ready, or an empty string if they are.

    Args:
        cluster: The result of ``log.describe_cluster()``.
        topics: The result of ``log.describe_topic(name)`` for each topic.
        is_here: Takes a broker's address and returns whether it is on this machine.
        stored: Maps each broker whose data is on this machine to its cluster id, or to None if that is
            unreadable. Brokers that the cluster has removed are ignored.
    """
    stored = stored or {}
    # Data whose cluster id is unreadable is assumed to belong to this cluster.
    brokers_on_disk = {
        broker for broker, cluster_id in stored.items() if cluster_id in (None, cluster.cluster_id)
    }
    if stored and not brokers_on_disk:
        return (
            f"this machine holds the data of broker {min(stored)} of another cluster "
            f"({stored[min(stored)]}), which is not running"
        )

    for broker in cluster.brokers:
        if broker.id in brokers_on_disk and broker.state == "lost":
            return f"broker {broker.id}, whose data is on this machine, is not running or does not answer"

    # Find the local brokers by their addresses. A lost broker may match only because this machine has taken
    # over its address. If there is data on disk, lost brokers are therefore left out: the loop above has
    # shown that none of them has its data here.
    local_brokers = {
        broker.id: broker
        for broker in cluster.brokers
        if is_here(broker.address) and not (brokers_on_disk and broker.state == "lost")
    }
    return _why_brokers_unwell(cluster, local_brokers) or _why_replicas_lag(cluster, topics, local_brokers)


def _why_brokers_unwell(cluster: ClusterDescription, local_brokers: Mapping[int, BrokerDescription]) -> str:
    """Return why a broker of this machine does not work, or an empty string if all of them do."""
    for broker in local_brokers.values() or cluster.brokers:
        if broker.state == "lost" and broker.replicas:
            # If this machine has restarted with a new address, the metadata lists no broker at that address
            # until the local broker has restarted too. In the meantime, any lost broker could be the local
            # one.
            whose = "" if local_brokers else ", and may belong to this machine"
            return f"broker {broker.id} does not answer{whose}"

    for broker in local_brokers.values():
        if broker.storage_fault:
            return f"broker {broker.id} cannot write to its disk ({visible(broker.storage_fault)})"
    return ""


def _why_replicas_lag(
    cluster: ClusterDescription,
    topics: Sequence[TopicDescription],
    local_brokers: Mapping[int, BrokerDescription],
) -> str:
    """Return why a replica on this machine is not in sync, or an empty string if all of them are."""
    partitions = [
        (f"{topic.name}[{partition.index}]", partition)
        for topic in (*topics, *cluster.internal)
        for partition in topic.partitions
    ]
    if cluster.metadata is not None:
        partitions.append(("the metadata", cluster.metadata))

    for name, partition in partitions:
        if len(partition.replicas) <= 1:
            continue  # Stopping another machine cannot harm a partition whose only replica is here.
        for replica in partition.replica_states:
            if (
                replica.broker in local_brokers
                and replica.broker in partition.replicas
                and not replica.is_well
            ):
                reason = visible(replica.reason)
                return f"the replica of {name} on broker {replica.broker} is not in sync: {reason}"
    return ""
