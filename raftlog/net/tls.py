"""TLS for the streams of :mod:`raftlog.net.network`: the certificates of a broker's port, and how a dialer
checks them.

A broker signs its own certificate by the authority that follows from the cluster's secret
(:mod:`raftlog.security.authority`). Files may replace it for everybody who does not know the secret. Those
who do ask for CLUSTER_NAME as the server's name (SNI), and get the broker's own certificate. They need not
check the host, because only who knows the secret can make such a certificate.

Nothing is loaded or made before the first connection with TLS.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import ssl
import tempfile
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

from raftlog.errors import ConfigError, UntrustedCertificate

if TYPE_CHECKING:
    from raftlog.security.settings import SecurityConfig

logger = logging.getLogger("raftlog.net")

CLUSTER_NAME: Final = "broker.raftlog.internal"
CHECK_S: Final = 1.0
"""How old the last look at the files may be when a client connects."""
RENEW_S: Final = 30 * 86_400.0
"""A broker's own certificate is replaced when it is so old, a year before it expires."""

_EXPIRED, _NOT_YET_VALID = 10, 9  # X509_V_ERR_…
_NO_CHECK_TIME: Final = 0x200000  # X509_V_FLAG_NO_CHECK_TIME
_OTHER_HOST: Final = (62, 64)


def is_encrypted(transport: asyncio.BaseTransport) -> bool:
    """Whether a connection uses TLS."""
    return transport.get_extra_info("ssl_object") is not None


def let_go(transport: asyncio.BaseTransport | None) -> None:
    """A connection is lost. With TLS, transport and protocol refer to each other, and 400 KB of buffers would
    stay until Python looks for cycles."""
    if transport is not None and is_encrypted(transport):
        transport.set_protocol(asyncio.BufferedProtocol())


def client_certificate(transport: asyncio.BaseTransport) -> bytes | None:
    """The certificate that a client has shown (DER), if it has; its authority is trusted."""
    connection: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
    return connection.getpeercert(binary_form=True) if isinstance(connection, ssl.SSLObject) else None


def is_private(transport: asyncio.BaseTransport) -> bool:
    """Whether a connection is as protected as ``tls="required"`` wants it: it uses TLS, or travels in Ray's
    calls, which Ray encrypts if it was told to (RAY_USE_TLS)."""
    return is_encrypted(transport) or transport.get_extra_info("tunnel") is not None


@dataclass(frozen=True, slots=True)
class CertificateFiles:
    """The files that a broker's settings name (PEM).

    Args:
        certificate: of the server, with those between it and its authority; None: the cluster's own authority
            signs one.
        key: of that certificate.
        authority: who signs the certificates of clients; None: the cluster's own authority.
    """

    certificate: str | None = None
    key: str | None = None
    authority: str | None = None

    def stamp(self) -> tuple[object, ...]:
        """Changes when a file is replaced, also through a symbolic link.

        Raises:
            OSError: a file is missing.
        """
        found = (os.stat(path) for path in (self.certificate, self.key, self.authority) if path)
        return tuple((each.st_dev, each.st_ino, each.st_size, each.st_mtime_ns) for each in found)

    def __str__(self) -> str:
        names = {"tls_cert_file": self.certificate, "tls_key_file": self.key, "tls_ca_file": self.authority}
        return ", ".join(f"{name}={path}" for name, path in names.items() if path)


class ServerTls:
    """The certificates of a port, and what the cluster's settings say about TLS.

    Args:
        secret: the cluster's.
        names: host names and addresses at which clients reach the port.
        settings: returns the cluster's present settings.
        files: the files in the broker's settings.
        asks_clients: whether the setting ``client_certificates`` concerns this port.
    """

    def __init__(
        self,
        secret: bytes,
        names: Iterable[str],
        settings: Callable[[], SecurityConfig],
        files: CertificateFiles = CertificateFiles(),
        *,
        asks_clients: bool = False,
    ) -> None:
        self._secret = secret
        self._names = tuple(names)
        self._settings = settings
        self._files = files
        self._asks_clients = asks_clients
        self._made_from: tuple[object, ...] = ()
        self._made_s = 0.0
        self._complaint = ""
        self._own: ssl.SSLContext
        self._context: ssl.SSLContext | None = None
        self._checked_s = 0.0
        self._checked_for = ""
        """Which clients were to show a certificate at that time."""
        self._renewing = asyncio.Lock()
        self._expires_ms = 0

    @property
    def is_required(self) -> bool:
        """Whether the port takes no connections without TLS."""
        return self._settings().tls == "required"

    async def check(self) -> None:
        """Read the files, if there are any.

        Raises:
            ConfigError: they cannot be used.
        """
        if self._files != CertificateFiles():
            try:
                await self._renew()
            except (OSError, ValueError) as error:  # ssl.SSLError is an OSError
                raise ConfigError(f"{self._files} cannot be used: {error}") from error

    async def context(self) -> ssl.SSLContext:
        """The certificate for the next connection."""
        is_due = self._is_due()
        while is_due:
            async with self._renewing:
                if self._is_due():
                    asks = self._asks
                    await self._renew_or_keep()
                    self._checked_s, self._checked_for = time.monotonic(), asks
            is_due = self._checked_for != self._asks  # the setting has changed meanwhile
        assert self._context is not None, "it was made"
        return self._context

    async def expires_ms(self) -> int:
        """When the certificate in the broker's files expires, by the wall clock; 0 if there is none. The
        cluster's own certificates are renewed in time."""
        if self._files.certificate is not None:
            await self.context()
        return self._expires_ms

    def _is_due(self) -> bool:
        if self._context is None or time.monotonic() - self._checked_s > CHECK_S:
            return True
        return self._checked_for != self._asks

    @property
    def _asks(self) -> str:
        """Which clients have to show a certificate now."""
        return self._settings().client_certificates if self._asks_clients else "none"

    async def _renew_or_keep(self) -> None:
        try:
            await self._renew()
            self._complaint = ""
        except (OSError, ValueError) as error:
            if self._context is None:
                raise
            if str(error) != self._complaint:
                self._complaint = str(error)
                logger.warning("%s cannot be used, the former certificate stays: %s", self._files, error)

    async def _renew(self) -> None:
        """Make the certificate anew, if it is old or a file or setting has changed.

        Raises:
            OSError, ValueError: a file cannot be used.
        """
        await asyncio.to_thread(self._make, self._asks)

    def _make(self, asks: str) -> None:
        made_from = (asks, *self._files.stamp())
        if made_from == self._made_from and 0 <= time.time() - self._made_s < RENEW_S:
            return  # it is young, and was not made by a clock that was ahead
        from raftlog.security.authority import Authority

        authority = Authority(self._secret)
        own = context = _server_context()
        _load_certificate(own, authority.issue((CLUSTER_NAME, *self._names), datetime.now(UTC)))
        if self._files.certificate is not None:
            context = _server_context()
            context.load_cert_chain(self._files.certificate, self._files.key, password=_refuse_password)
            context.sni_callback = self._choose
            self._expires_ms = _expiry_of(self._files.certificate)
        if asks != "none":
            context.verify_mode = ssl.CERT_REQUIRED if asks == "required" else ssl.CERT_OPTIONAL
            if self._files.authority is None:
                context.load_verify_locations(cadata=authority.certificate.decode())
            else:
                context.load_verify_locations(self._files.authority)
        if self._made_from and self._files != CertificateFiles():
            logger.info("%s: read again, for connections from now on", self._files)
        self._own, self._context = own, context
        self._made_from, self._made_s = made_from, time.time()

    def _choose(self, connection: ssl.SSLObject, name: str | None, _: ssl.SSLContext) -> None:
        """Who knows the cluster's secret asks for its own certificate."""
        if name == CLUSTER_NAME:
            connection.context = self._own


def _load_certificate(context: ssl.SSLContext, pem: bytes) -> None:
    """Python loads certificates from files alone. On Linux this one is in memory. Elsewhere it is a temporary
    file, which only this user may read. Both go when they are closed."""
    in_memory = hasattr(os, "memfd_create")
    with open(os.memfd_create("certificate"), "wb") if in_memory else tempfile.NamedTemporaryFile() as file:
        file.write(pem)
        file.flush()
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}" if in_memory else file.name)


def _server_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    return context


def _expiry_of(path: str) -> int:
    """When a server's certificate expires (ms). It is the first in its file, before its authorities'."""
    from cryptography import x509

    with open(path, "rb") as file:
        certificate = x509.load_pem_x509_certificates(file.read())[0]
    return int(certificate.not_valid_after_utc.timestamp() * 1000)


def _refuse_password() -> str:
    raise ValueError("the key has a password: store it without one, readable for its owner alone")


class ClientTls:
    """How a dialer checks a server's certificate.

    Args:
        authority: returns the certificate of whom it trusts (PEM); None: those whom this machine trusts.
        name: the name that the certificate must have; "": the host that is dialed.
    """

    def __init__(self, authority: Callable[[], bytes | None], name: str = "") -> None:
        self._authority = authority
        self._name = name
        self._context: ssl.SSLContext | None = None

    @classmethod
    def by_secret(cls, secret: bytes) -> ClientTls:
        """For those who know the cluster's secret."""

        def authority() -> bytes:
            from raftlog.security.authority import Authority

            return Authority(secret).certificate

        return cls(authority, CLUSTER_NAME)

    async def options(self, host: str) -> dict[str, Any]:
        """Arguments for ``loop.create_connection``."""
        if self._context is None:
            await asyncio.to_thread(self._make)
        return {"ssl": self._context, "server_hostname": self._name or host}

    def _make(self) -> None:
        """Keep the context even if nobody waits for it any more: on a busy machine the first takes
        seconds."""
        authority = self._authority()
        context = ssl.create_default_context() if authority is None else trust(authority)
        if self._name == CLUSTER_NAME:
            # Whoever knows the secret can make a new one. Wrong clocks must not keep brokers apart.
            context.verify_flags |= _NO_CHECK_TIME
        self._context = context


def trust(authority: bytes) -> ssl.SSLContext:
    """For clients that trust these certificates (PEM) and no others.

    Raises:
        ValueError: there are none.
    """
    text = authority.decode("ascii", "ignore")  # names beside the certificates may have other characters
    if not text:  # Python would trust whom this machine trusts
        raise ValueError("there are no certificates")
    try:
        return ssl.create_default_context(cadata=text)
    except ssl.SSLError as error:
        raise ValueError(f"there are no certificates: {error}") from error


def untrusted(error: ssl.SSLCertVerificationError, host: str, port: int) -> UntrustedCertificate:
    """The error for a server whose certificate was refused: what is wrong with it, and what to do."""
    code = error.verify_code
    if code == _EXPIRED:
        what, hint = "has expired", "renew it, and compare the clocks of both machines"
    elif code == _NOT_YET_VALID:
        what, hint = "is not valid yet", "compare the clocks of both machines"
    elif code in _OTHER_HOST:
        what = f"is not for {host!r}"
        hint = "connect by a name that is in the certificate, or give the broker a certificate with this one"
    else:
        what = f"was not signed by an authority that this client trusts ({error.verify_message})"
        hint = (
            "`raftlog ca` prints that of the cluster's authority: name its file as ca_file or RAFTLOG_CA_FILE"
        )
    return UntrustedCertificate(f"the certificate of {host}:{port} {what}", hint=hint)


def own_names(*hosts: str) -> list[str]:
    """The names for a broker's certificate: where it is reached, and what everybody calls it on its node.
    Names beyond ASCII are left out, because certificates cannot have them as they are."""
    return list(filter(str.isascii, [*hosts, socket.gethostname(), "localhost", "127.0.0.1", "::1"]))
