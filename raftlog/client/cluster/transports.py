"""The transports by which a client reaches brokers: TCP streams to their ports, or calls of their Ray
actors."""

import asyncio
import logging
from collections.abc import Callable
from typing import Final, Protocol

from raftlog.client.cluster.connections import Address, Bootstrap
from raftlog.errors import ConnectionLost
from raftlog.net.network import Listener, Network, RealNetwork, StreamProtocol, ignore_exception
from raftlog.net.tls import ClientTls, ServerTls
from raftlog.util.shielding import shield

log = logging.getLogger("raftlog.client")

PORT_PROBE_TIMEOUT_S: Final = 1.0
"""How long ``transport="auto"`` waits for a TCP connection to a broker's port."""

_ConnectResult = tuple[asyncio.Transport, StreamProtocol]
_Factory = Callable[[], StreamProtocol]


class Tunnels(Protocol):
    """Opens connections that are tunnelled through Ray actor calls. See ``raftlog.actors.tunnels``."""

    async def addresses(self) -> list[Address]:
        """Return the addresses of the brokers whose actors can be called now."""

    async def connect(
        self, protocol_factory: _Factory, host: str, port: int, *, timeout: float
    ) -> _ConnectResult:
        """Connect as :meth:`Network.connect` does."""


class ChosenNetwork:
    """A Network that uses the transport which the user has chosen.

    With "auto" it normally uses TCP streams. If no broker's port is reachable but the brokers' Ray actors
    respond, it uses actor calls instead, for the rest of the client's lifetime.

    Args:
        wanted: The requested transport, "actor" or "auto".
        cluster: The cluster's name, for log messages.
        streams: The network that opens TCP connections.
        tunnels: Opens connections through actor calls.

    Attributes:
        transport: "streams" or "actor", or "auto" until one of them has been chosen.
    """

    def __init__(self, wanted: str, cluster: str, streams: Network, tunnels: Tunnels) -> None:
        self.transport = wanted
        self._cluster = cluster
        self._streams = streams
        self._tunnels = tunnels
        self._transport_choice_task: asyncio.Task[None] | None = None

    async def listen(
        self, protocol_factory: _Factory, host: str, port: int, tls: ServerTls | None = None
    ) -> Listener:
        """Listen at a port, as :meth:`Network.listen` does."""
        return await self._streams.listen(protocol_factory, host, port, tls)

    async def connect(
        self,
        protocol_factory: _Factory,
        host: str,
        port: int,
        *,
        timeout: float,
        tls: ClientTls | None = None,
    ) -> _ConnectResult:
        """Connect as :meth:`Network.connect` does. Actor calls need no TLS.

        Raises:
            ConnectionLost: the broker cannot be reached by either transport.
        """
        if self.transport == "auto":
            try:
                connected = await self._streams.connect(
                    protocol_factory, host, port, timeout=min(timeout, PORT_PROBE_TIMEOUT_S), tls=tls
                )
            except ConnectionLost:
                await self._choose_transport()
            else:
                self._select_transport("streams", f"{host}:{port} answers")
                return connected
        if self.transport == "actor":
            return await self._tunnels.connect(protocol_factory, host, port, timeout=timeout)
        return await self._streams.connect(protocol_factory, host, port, timeout=timeout, tls=tls)

    async def _choose_transport(self) -> None:
        if self._transport_choice_task is None or self._transport_choice_task.done():
            self._transport_choice_task = asyncio.get_running_loop().create_task(self._probe_transports())
            self._transport_choice_task.add_done_callback(ignore_exception)
        # All callers share the task that chooses the transport, so one caller's timeout must not cancel it.
        await shield(self._transport_choice_task)

    async def _probe_transports(self) -> None:
        addresses = await self._tunnels.addresses()
        if not addresses:
            raise ConnectionLost(
                "cannot connect to any broker: neither the ports nor the actors of cluster "
                f"{self._cluster!r} respond"
            )
        answers = await asyncio.gather(*(self._port_responds(address) for address in addresses))
        if any(answers):
            self._select_transport("streams", "a broker's port answers")
        else:
            self._select_transport(
                "actor", f"the actors respond, but none of the {len(addresses)} brokers' ports does"
            )

    async def _port_responds(self, address: Address) -> bool:
        try:
            transport, _ = await self._streams.connect(
                asyncio.Protocol, *address, timeout=PORT_PROBE_TIMEOUT_S
            )
        except ConnectionLost:
            return False
        transport.abort()
        return True

    def _select_transport(self, transport: str, reason: str) -> None:
        if self.transport == "auto":
            self.transport = transport
            log.info("cluster %r is reached over transport=%r: %s", self._cluster, transport, reason)


def network_for(bootstrap: Bootstrap, has_undelivered: Callable[[], bool] = lambda: False) -> Network:
    """Create the Network for the transport that the bootstrap specifies.

    Args:
        has_undelivered: Returns whether the client's producers have records to deliver.
    """
    if bootstrap.transport in (None, "streams"):
        return RealNetwork()
    from raftlog.actors.tunnels import ActorTunnels

    return ChosenNetwork(
        bootstrap.transport, bootstrap.name, RealNetwork(), ActorTunnels(bootstrap.name, has_undelivered)
    )


def transport_of(network: Network) -> str:
    """Return the network's transport: "streams", "actor", or "auto" if it has not been chosen yet."""
    return network.transport if isinstance(network, ChosenNetwork) else "streams"
