"""Opens connections to the brokers of a cluster, with TLS as soon as the cluster wants it."""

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
    """For those who know the cluster's secret, and for users.

    Args:
        runtime: network and randomness.
        secret: the cluster's.
        uses_tls: begin with TLS.
        credentials: those of a user, who needs no secret.

    Attributes:
        uses_tls: becomes true when a broker refuses a connection without TLS, and stays so.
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
        """The same, with another network."""
        other = copy(self)
        other._runtime = replace(self._runtime, network=network)
        return other

    async def open(self, host: str, port: int, local: LocalIdentity, **options: Any) -> RpcConnection:
        """:meth:`RpcConnection.open`, which explains the options and errors."""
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
