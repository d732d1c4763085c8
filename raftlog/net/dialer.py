"""Opens connections to the brokers of a cluster, and switches to TLS as soon as the cluster requires it."""

from collections.abc import Awaitable, Callable, Sequence
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Any

from raftlog.errors import TlsRequired, UntrustedCertificate
from raftlog.net.connection import RpcConnection
from raftlog.net.handshake import LocalIdentity
from raftlog.net.network import Network, Runtime
from raftlog.net.tls import ClientTls, is_name_mismatch
from raftlog.security.credentials import Credentials


class Dialer:
    """Opens connections to brokers, authenticating with either the cluster's secret or a user's credentials.

    Args:
        runtime: Provides the network and randomness.
        secret: The cluster's secret.
        uses_tls: Whether to use TLS from the start.
        credentials: A user's credentials. With these, no secret is needed.
        servers: The hosts that the user gave for the cluster. A certificate for one of them is accepted from
            every broker.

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
        servers: Sequence[str] = (),
    ) -> None:
        self.uses_tls = uses_tls
        self._runtime = runtime
        self._secret = secret
        self._credentials = credentials
        self._servers = servers
        if credentials is None:
            self._tls = ClientTls.by_secret(secret)
        else:
            self._tls = ClientTls(lambda: credentials.authority, credentials.server_name)
            self.uses_tls = uses_tls or credentials.needs_tls or credentials.authority is not None
        self._last_accepted_tls = self._tls
        """The settings with which a certificate was last accepted. The next connection tries them first."""

    def over(self, network: Network) -> Dialer:
        """Return a copy of this dialer that uses another network."""
        other = copy(self)
        other._runtime = replace(self._runtime, network=network)
        return other

    async def open(self, host: str, port: int, local: LocalIdentity, **options: Any) -> RpcConnection:
        """Open a connection to a broker. See :meth:`RpcConnection.open` for the options and errors."""
        if self._credentials is not None:
            options["credentials"] = await self._credentials.renew(self._runtime.compute)
        attempt = partial(RpcConnection.open, self._runtime, host, port, local, self._secret, **options)

        if not self.uses_tls:
            try:
                return await attempt()
            except TlsRequired:
                self.uses_tls = True
        return await self._open_with_tls(attempt, host)

    async def _open_with_tls(
        self, attempt: Callable[..., Awaitable[RpcConnection]], host: str
    ) -> RpcConnection:
        """Connect with TLS, trying each name that the broker's certificate may have been issued for."""
        # ``_tls`` expects the dialed host's name in the certificate. Its alternatives expect the other names
        # that the user gave, or the cluster's internal name. Start with whichever was accepted last.
        first_choice = self._last_accepted_tls
        try:
            return await attempt(tls=first_choice)
        except UntrustedCertificate as error:
            # Another name helps only if the name was the problem, or if an alternative name was tried first.
            if first_choice is self._tls and not is_name_mismatch(error):
                raise
            rejection = error

        other_servers = [server for server in self._servers if server != host]
        for tls in (self._tls, *self._tls.alternatives(other_servers)):
            if tls is first_choice:
                continue
            try:
                connection = await attempt(tls=tls)
            except UntrustedCertificate as error:
                if tls is self._tls:  # Report the error for the dialed host, whichever name came first.
                    rejection = error
            else:
                self._last_accepted_tls = tls
                return connection
        raise rejection
