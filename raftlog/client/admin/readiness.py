"""Whether the brokers of one machine can stand in for another machine that is taken away.

This is the question of a readiness probe beside a disruption budget, and of whoever restarts one node after
another. It leaves out all that an eviction would not make worse: groups, queues, certificates, the archive,
the metadata actor, and the replicas of other machines, which answer for themselves.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from raftlog.telemetry.visible import visible

if TYPE_CHECKING:
    from raftlog.client.admin.descriptions import ClusterDescription, TopicDescription


def is_of_this_machine(address: str) -> bool:
    """Whether the host in "host:port" is an address of this machine."""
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
) -> str:
    """Say why others cannot rely on the brokers of this machine; empty: they can.

    Args:
        cluster: what ``log.describe_cluster()`` returns.
        topics: what ``log.describe_topic(name)`` returns for each topic.
        is_here: (a broker's address) -> whether it is on this machine.
    """
    here = {broker.id: broker for broker in cluster.brokers if is_here(broker.address)}
    for broker in here.values() or cluster.brokers:
        if broker.state == "lost" and broker.replicas:
            # A machine that is back at another address has no broker until its own has started.
            whose = "" if here else ", and may be this machine's"
            return f"broker {broker.id} does not answer{whose}"
    for broker in here.values():
        if broker.storage_fault:
            return f"broker {broker.id} cannot write to its disk ({visible(broker.storage_fault)})"
    every = (*topics, *cluster.internal)
    partitions = [(f"{topic.name}[{each.index}]", each) for topic in every for each in topic.partitions]
    if cluster.metadata is not None:
        partitions.append(("the metadata", cluster.metadata))
    for name, partition in partitions:
        for each in partition.replica_states if len(partition.replicas) > 1 else ():
            if each.broker in here and each.broker in partition.replicas and not each.is_well:
                return f"the replica of {name} on broker {each.broker} is not in sync: {visible(each.reason)}"
    return ""
