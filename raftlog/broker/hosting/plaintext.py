"""Switches a running cluster to TLS when its setting ``tls`` becomes "required"."""

import asyncio
from collections.abc import Iterable
from typing import Final, Protocol

from raftlog.broker.replication.peers import Peers
from raftlog.errors import TlsRequired
from raftlog.net.server import RpcServer

PREPARE_S: Final = 1.0
"""The time that all brokers get to create their certificates before the first plaintext connections are
closed.
"""
BROKERS_S: Final = 10.0
"""The time that other brokers get to learn of the setting and to reconnect with TLS, before their plaintext
connections are closed.
"""


class KafkaPort(Protocol):
    """The listener for Kafka clients. This is a protocol because :mod:`raftlog.kafka` is a higher layer than
    this package.
    """

    address: tuple[str, int]

    def client_ids(self, *, only_active: bool = False) -> Iterable[str]:
        """Return the client ids of the connected clients, or only of those that produce or consume."""

    def close_inactive(self) -> None:
        """Close the connections of the clients that neither produce nor consume."""

    def close_plaintext(self) -> None:
        """Close the connections that do not use TLS."""

    async def close(self) -> None:
        """Stop listening, and close all connections."""


async def end_plaintext(server: RpcServer, peers: Peers, kafka: KafkaPort | None) -> None:
    """Replace the existing connections that do not use TLS. New plaintext connections are already being
    rejected.

    Clients reconnect immediately, and resend their unanswered requests.
    """
    await server.prepare_tls()
    await asyncio.sleep(PREPARE_S)
    peers.use_tls()
    if kafka is not None:
        kafka.close_plaintext()
    _close(server, brokers=False)
    await asyncio.sleep(BROKERS_S)
    _close(server, brokers=True)


def _close(server: RpcServer, *, brokers: bool) -> None:
    for connection in list(server.connections):
        if not connection.is_private and (brokers or connection.peer.role != "broker"):
            connection.close(TlsRequired("the cluster no longer accepts connections without TLS"))
