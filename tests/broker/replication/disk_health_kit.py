"""Helpers that test_disk_health.py shares with other tests."""

from __future__ import annotations

from raftlog.net.connection import RpcConnection
from raftlog.net.handshake import LocalIdentity
from raftlog.net.rpc import BrokerStatusRequest, ReplicaRow
from simulator.environment.sim_cluster import PORT, broker_name
from tests.broker.host_kit import TOPIC, Host


def status(host: Host, broker_id: int) -> list[ReplicaRow]:
    """Return the topic's replicas from the broker's response to BrokerStatus."""

    async def ask() -> list[ReplicaRow]:
        client = host.client("operator")
        host_name, port = broker_name(broker_id), PORT
        local = LocalIdentity(host.cluster.plan.cluster_id, "client", client_id="operator")
        connection = await RpcConnection.open(
            client.runtime, host_name, port, local, host.cluster.plan.secret, purpose="control", timeout=5.0
        )
        answer, _ = await connection.call(BrokerStatusRequest([TOPIC]), timeout=5.0)
        connection.close()
        await client.close()
        return list(answer.replicas)

    return host.cluster.run(ask(), node="operator")
