"""The broker actor, its arguments, and how to find it.

The metadata actor and clients import this module, so it must not import the broker. The implementation is in
``hosted_broker.py``, which is imported only in the actor's own process.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec
import ray

from raftlog.actors.delegate import Delegate, runs_version_1, version_1_error
from raftlog.actors.options import NAMESPACE, Actor, broker_name

if TYPE_CHECKING:
    from raftlog.broker.bootstrap.founding import FoundingPlan
    from raftlog.broker.replication.peers import Address


class BrokerLaunch(msgspec.Struct, frozen=True):
    """The constructor arguments of a broker actor.

    Args:
        cluster: The name of the cluster.
        broker_id: The id of the broker.
        data_dir: The cluster's data directory on the node. The broker uses a subfolder of it.
        host: The node's address. The server binds to it, and peers and clients connect to it.
        plan: The plan with which the cluster was bootstrapped.
        zone: The node's availability zone, or empty if it is unknown.
        config: The broker's settings.
        ephemeral: True if the data is deleted when the cluster stops.
        is_transient: True if the node may be reclaimed at any time, like a spot instance.
    """

    cluster: str
    broker_id: int
    data_dir: str
    host: str
    plan: FoundingPlan
    zone: str = ""
    config: dict[str, object] = {}
    ephemeral: bool = False
    is_transient: bool = False


class BrokerInfo(msgspec.Struct, frozen=True):
    """The id, address, node and process id of a running broker."""

    broker_id: int
    address: Address
    node_id: str
    pid: int


class BrokerHost(Delegate):
    """The class of the broker actor. Its host is a :class:`HostedBroker`.

    Ray names the process after this class, and the scripts in deploy/machines look for that name.
    """

    def __init__(self, launch: BrokerLaunch) -> None:
        from raftlog.actors.brokers.hosted_broker import HostedBroker

        self.host = HostedBroker(launch)


BrokerActor: Any = ray.remote(BrokerHost)


def running_brokers(cluster: str) -> list[int]:
    """Return the ids of the cluster's brokers that have a named actor. Some of the actors may have just
    died.
    """
    prefix = broker_name(cluster, 0).removesuffix("0")
    named = ray.util.list_named_actors(all_namespaces=True)
    return sorted(
        int(row["name"].removeprefix(prefix))
        for row in named
        if row["namespace"] == NAMESPACE and row["name"].startswith(prefix)
    )


def find_broker(cluster: str, broker_id: int) -> Actor | None:
    """Look up a broker's actor by name, or return None if there is none.

    The actor may be dead, so ping it before relying on it.

    Raises:
        IncompatibleVersion: raftlog 1.x has started the broker.
    """
    try:
        actor = ray.get_actor(broker_name(cluster, broker_id), namespace=NAMESPACE)
    except ValueError:
        return None
    if runs_version_1(actor):
        raise version_1_error(cluster)
    return actor
