"""Opens connections to the brokers of a cluster, and switches to TLS as soon as the cluster requires it."""

from __future__ import annotations

from copy import copy
from dataclasses import replace
from typing import Any

from raftlog.errors import TlsRequired
from raftlog.net.connection import RpcConnection
from raftlog.net.handshake import LocalIdentity
from raftlog.net.network import Network, Runtime
from raftlog.net.tls import ClientTls
from raftlog.security.credentials import Credentials


class Dialer:
    """Opens connections to brokers, authenticating with either the cluster's secret or a user's credentials.

    Args:
        runtime: Provides the network and randomness.
        secret: The cluster's secret.
        uses_tls: Whether to use TLS from the start.
        credentials: A user's credentials. With these, no secret is needed.

    Attributes:
        uses_tls: Becomes True, permanently, when a broker rejects a connection without TLS.
    """

    def __init__(
        self,
        runtime: Runtime,
        secret: bytes,
        *,
        uses_tls: bool = False,
        credentials: Credentials | None = None,
    ) -> None:
        self.uses_tls = uses_tls
        self._runtime = runtime
        self._secret = secret
        self._credentials = credentials
        if credentials is None:
            self._tls = ClientTls.by_secret(secret)
        else:
            self._tls = ClientTls(lambda: credentials.authority, credentials.server_name)
            self.uses_tls = uses_tls or credentials.needs_tls or credentials.authority is not None

    def over(self, network: Network) -> Dialer:
        """Return a copy of this dialer that uses another network."""
        other = copy(self)
        other._runtime = replace(self._runtime, network=network)
        return other

    async def open(self, host: str, port: int, local: LocalIdentity, **options: Any) -> RpcConnection:
        """Open a connection to a broker. See :meth:`RpcConnection.open` for the options and errors."""
        if self._credentials is not None:
            options["credentials"] = await self._credentials.renew(self._runtime.compute)
        if not self.uses_tls:
            try:
                return await RpcConnection.open(self._runtime, host, port, local, self._secret, **options)
            except TlsRequired:
                self.uses_tls = True
        return await RpcConnection.open(
            self._runtime, host, port, local, self._secret, tls=self._tls, **options
        )
