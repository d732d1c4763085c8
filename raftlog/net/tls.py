"""TLS for the streams of :mod:`raftlog.net.network`: the certificates of a broker's port, and how a client
verifies them.

A broker signs its own certificate with a certificate authority that is derived from the cluster's secret
(:mod:`raftlog.security.authority`). Certificate files may replace it for clients that do not know the secret.
Peers that do know the secret request CLUSTER_NAME as the server name (SNI), and get the broker's own
certificate. They need not verify the host name, because only a holder of the secret can create such a
certificate.

Nothing is loaded or generated before the first TLS connection.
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
from copy import copy
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

from raftlog.errors import ConfigError, UntrustedCertificate
from raftlog.security.verifying_context import verifying_context
from raftlog.util.commands import UNKNOWN_CLUSTER, shell_command
from raftlog.util.off_loop import run_off_loop

if TYPE_CHECKING:
    from raftlog.security.settings import SecurityConfig

logger = logging.getLogger("raftlog.net")

CLUSTER_NAME: Final = "broker.raftlog.internal"
_AUTHORITY_PREFIX: Final = "raftlog cluster "
"""How the common name of a cluster's own certificate authority begins."""
CHECK_S: Final = 1.0
"""The minimum interval between checks whether the certificate files have changed. A check runs when a client
connects.
"""
RENEW_S: Final = 30 * 86_400.0
"""A broker's self-issued certificate is renewed at this age, a year before it expires."""

_NOT_YET_VALID: Final = 9  # OpenSSL's X509_V_ERR_CERT_NOT_YET_VALID.
_EXPIRED: Final = 10  # OpenSSL's X509_V_ERR_CERT_HAS_EXPIRED.
_NO_CHECK_TIME: Final = 0x200000  # OpenSSL's X509_V_FLAG_NO_CHECK_TIME.
_HOST_MISMATCH_CODES: Final = (62, 64)  # OpenSSL's X509_V_ERR_HOSTNAME_MISMATCH and …_IP_ADDRESS_MISMATCH.


def is_encrypted(transport: asyncio.BaseTransport) -> bool:
    """Return whether a connection uses TLS."""
    return transport.get_extra_info("ssl_object") is not None


def break_tls_reference_cycle(transport: asyncio.BaseTransport | None) -> None:
    """Break the reference cycle between a closed TLS transport and its protocol.

    Otherwise 400 KB of buffers would stay allocated until the garbage collector runs.
    """
    if transport is not None and is_encrypted(transport):
        transport.set_protocol(asyncio.BufferedProtocol())


def client_certificate(transport: asyncio.BaseTransport) -> bytes | None:
    """Return the verified certificate (DER) that a client has presented, or None if it presented none."""
    connection: ssl.SSLObject | None = transport.get_extra_info("ssl_object")
    return connection.getpeercert(binary_form=True) if isinstance(connection, ssl.SSLObject) else None


def is_private(transport: asyncio.BaseTransport) -> bool:
    """Return whether a connection satisfies ``tls="required"``.

    It does if it uses TLS, or if it is tunnelled through Ray's calls, which Ray encrypts if configured to
    (RAY_USE_TLS).
    """
    return is_encrypted(transport) or transport.get_extra_info("tunnel") is not None


@dataclass(frozen=True, slots=True)
class CertificateFiles:
    """The PEM files that are named in a broker's settings.

    Args:
        certificate: The server's certificate, followed by any intermediate certificates. If None, the
            cluster's own authority issues one.
        key: The private key of that certificate.
        authority: The authority that signs client certificates. If None, the cluster's own authority is used.
    """

    certificate: str | None = None
    key: str | None = None
    authority: str | None = None

    def stamp(self) -> tuple[object, ...]:
        """Return a fingerprint of the files that changes when one is replaced, even through a symbolic link.

        Raises:
            OSError: A file is missing.
        """
        stats = (os.stat(path) for path in (self.certificate, self.key, self.authority) if path)
        return tuple((stat.st_dev, stat.st_ino, stat.st_size, stat.st_mtime_ns) for stat in stats)

    def __str__(self) -> str:
        names = {"tls_cert_file": self.certificate, "tls_key_file": self.key, "tls_ca_file": self.authority}
        return ", ".join(f"{name}={path}" for name, path in names.items() if path)


class ServerTls:
    """Provides the certificates for a listening port, according to the cluster's TLS settings.

    Args:
        secret: The cluster's secret.
        names: The host names and addresses at which clients reach the port.
        settings: Returns the cluster's current security settings.
        files: The certificate files from the broker's settings.
        uses_client_certificates: Whether the setting ``client_certificates`` applies to this port.
    """

    def __init__(
        self,
        secret: bytes,
        names: Iterable[str],
        settings: Callable[[], SecurityConfig],
        files: CertificateFiles = CertificateFiles(),
        *,
        uses_client_certificates: bool = False,
    ) -> None:
        self._secret = secret
        self._names = tuple(names)
        self._settings = settings
        self._files = files
        self._uses_client_certificates = uses_client_certificates

        self._context_inputs: tuple[object, ...] = ()
        self._context_built_s = 0.0
        self._last_error = ""
        # ``_own_authority_context`` presents the certificate from the cluster's own authority. ``_context``
        # is what a new connection starts with: the same context, or one for the configured certificate file.
        self._own_authority_context: ssl.SSLContext
        self._context: ssl.SSLContext | None = None
        self._last_check_s = 0.0
        self._checked_policy = ""
        """The value of the ``client_certificates`` setting at the time of the last check."""
        self._renew_lock = asyncio.Lock()
        self._expires_ms = 0

    @property
    def is_required(self) -> bool:
        """Whether the port rejects connections without TLS."""
        return self._settings().tls == "required"

    async def check(self) -> None:
        """Verify that the certificate files can be loaded, if any are configured.

        Raises:
            ConfigError: The files cannot be used.
        """
        if self._files != CertificateFiles():
            try:
                await self._renew()
            except (OSError, ValueError) as error:  # ssl.SSLError is a subclass of OSError.
                raise ConfigError(f"{self._files} cannot be used: {error}") from error

    async def context(self) -> ssl.SSLContext:
        """Return the SSL context for the next connection, reloading the certificates first if necessary."""
        is_due = self._is_due()
        while is_due:
            async with self._renew_lock:
                if self._is_due():  # Another caller may have renewed the context in the meantime.
                    client_policy = self._client_certificate_policy
                    await self._renew_or_keep()
                    self._last_check_s = time.monotonic()
                    self._checked_policy = client_policy
            # Repeat if the setting changed during the reload.
            is_due = self._checked_policy != self._client_certificate_policy
        assert self._context is not None, "the context must have been created by now"
        return self._context

    async def expires_ms(self) -> int:
        """Return the wall-clock time at which the broker's certificate file expires, or 0 if there is no such
        file.

        Certificates that the cluster issues itself are renewed automatically.
        """
        if self._files.certificate is not None:
            await self.context()
        return self._expires_ms

    def _is_due(self) -> bool:
        if self._context is None or time.monotonic() - self._last_check_s > CHECK_S:
            return True
        return self._checked_policy != self._client_certificate_policy

    @property
    def _client_certificate_policy(self) -> str:
        """The client certificate policy that currently applies to this port, such as "none" or "required"."""
        return self._settings().client_certificates if self._uses_client_certificates else "none"

    async def _renew_or_keep(self) -> None:
        try:
            await self._renew()
            self._last_error = ""
        except (OSError, ValueError) as error:
            if self._context is None:
                raise
            if str(error) != self._last_error:
                self._last_error = str(error)
                logger.warning("%s cannot be used, keeping the previous certificate: %s", self._files, error)

    async def _renew(self) -> None:
        """Rebuild the SSL context if the certificate is due for renewal, or if a file or setting has changed.

        Raises:
            OSError, ValueError: A file cannot be used.
        """
        await asyncio.to_thread(self._build_context, self._client_certificate_policy)

    def _build_context(self, client_policy: str) -> None:
        """Build the SSL contexts for new connections, unless the existing ones are still current.

        ``client_policy`` says whether clients must present a certificate: "none", "optional" or "required".
        The broker always issues itself a certificate from the cluster's own authority. If a certificate file
        is configured, that is presented instead, except to peers that request the cluster's internal name
        (SNI).
        """
        context_inputs = (client_policy, *self._files.stamp())
        if context_inputs == self._context_inputs and 0 <= time.time() - self._context_built_s < RENEW_S:
            # Keep the certificate: it is not yet due for renewal, and the clock has not been set back since
            # it was issued.
            return

        from raftlog.security.authority import Authority

        authority = Authority(self._secret)
        own_context = context = _server_context()
        _load_certificate(own_context, authority.issue((CLUSTER_NAME, *self._names), datetime.now(UTC)))

        if self._files.certificate is not None:
            context = _server_context()
            context.load_cert_chain(self._files.certificate, self._files.key, password=_refuse_password)
            context.sni_callback = self._select_certificate
            self._expires_ms = _expiry_of(self._files.certificate)

        if client_policy != "none":
            context.verify_mode = ssl.CERT_REQUIRED if client_policy == "required" else ssl.CERT_OPTIONAL
            if self._files.authority is None:
                context.load_verify_locations(cadata=authority.certificate.decode())
            else:
                context.load_verify_locations(self._files.authority)

        if self._context_inputs and self._files != CertificateFiles():
            logger.info("%s: reloaded for new connections", self._files)
        self._own_authority_context = own_context
        self._context = context
        self._context_inputs = context_inputs
        self._context_built_s = time.time()

    def _select_certificate(self, connection: ssl.SSLObject, name: str | None, _: ssl.SSLContext) -> None:
        """Select the broker's self-issued certificate for peers that request the cluster's internal name
        (SNI).
        """
        if name == CLUSTER_NAME:
            connection.context = self._own_authority_context


def _load_certificate(context: ssl.SSLContext, pem: bytes) -> None:
    """Load a PEM certificate and key into ``context`` through a temporary file, because Python can only load
    them from files.

    On Linux the file is in memory. Elsewhere it is on disk, and readable only by this user. Either way, it is
    deleted when it is closed.
    """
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
    """Return when the server's certificate expires, in ms. That certificate is the first in the file, before
    those of its issuers.
    """
    from cryptography import x509

    with open(path, "rb") as file:
        certificate = x509.load_pem_x509_certificates(file.read())[0]
    return int(certificate.not_valid_after_utc.timestamp() * 1000)


def _refuse_password() -> str:
    raise ValueError(
        "the TLS private key is protected by a password, which raftlog does not support: store the key "
        "unencrypted, in a file that only its owner can read"
    )


class ClientTls:
    """Defines how a client verifies a server's certificate.

    Args:
        authority: Returns the trusted authority's certificate (PEM), or None to use this machine's trust
            store.
        name: The name that the server's certificate must have. If empty, the dialed host name is used.
    """

    def __init__(self, authority: Callable[[], bytes | None], name: str = "") -> None:
        self._authority = authority
        self._name = name
        self._context: ssl.SSLContext | None = None

    @classmethod
    def by_secret(cls, secret: bytes) -> ClientTls:
        """Create the settings for a client that knows the cluster's secret, and trusts the authority derived
        from it.
        """

        def authority() -> bytes:
            from raftlog.security.authority import Authority

            return Authority(secret).certificate

        return cls(authority, CLUSTER_NAME)

    def alternatives(self, servers: Iterable[str]) -> list[ClientTls]:
        """Return settings that check for other names, after a certificate did not match the dialed host.

        A client reaches one cluster both under the names that its user gave, such as that of a Kubernetes
        Service, and at each broker's own address. A certificate rarely lists all of these. It also proves the
        broker's identity if it has one of the user's names, or if the cluster's own authority has issued it.

        Args:
            servers: The hosts that the user gave for the cluster.
        """
        # There are no alternatives if a fixed name is expected, or if no connection has been attempted yet.
        if self._name or self._context is None:
            return []

        names = list(servers)
        if _trusts_cluster_authority(self._context):
            names.append(CLUSTER_NAME)

        variants = []
        for name in dict.fromkeys(names):
            other = copy(self)  # The copy shares the context, and so still checks the validity dates.
            other._name = name
            variants.append(other)
        return variants

    async def options(self, host: str) -> dict[str, Any]:
        """Return the TLS keyword arguments for ``loop.create_connection``."""
        if self._context is None:
            await run_off_loop(self._build_context)
        return {"ssl": self._context, "server_hostname": self._name or host}

    def _build_context(self) -> None:
        """Create and store the SSL context.

        The context is stored here so that it survives if the caller has timed out. On a busy machine,
        creating the first one takes seconds.
        """
        authority = self._authority()
        context = verifying_context() if authority is None else trust(authority)
        if self._name == CLUSTER_NAME:
            # Skip the validity dates, so that wrong clocks cannot keep brokers apart. This is safe because
            # any holder of the secret could issue a new certificate.
            context.verify_flags |= _NO_CHECK_TIME
        self._context = context


def _trusts_cluster_authority(context: ssl.SSLContext) -> bool:
    """Return whether the context trusts a cluster's own authority, which certifies CLUSTER_NAME."""
    subjects: list[Any] = [certificate.get("subject", ()) for certificate in context.get_ca_certs()]
    return any(
        key == "commonName" and value.startswith(_AUTHORITY_PREFIX)
        for subject in subjects
        for part in subject
        for key, value in part
    )


def trust(authority: bytes) -> ssl.SSLContext:
    """Return a client SSL context that trusts only the given PEM certificates.

    Raises:
        ValueError: The data contains no certificates.
    """
    # Comments between the certificates may contain non-ASCII characters.
    text = authority.decode("ascii", "ignore")
    if not text:  # With empty data, Python would fall back to this machine's trust store.
        raise ValueError("there are no certificates in the certificate authority's PEM data")
    try:
        return verifying_context(text)
    except ssl.SSLError as error:
        raise ValueError(
            f"there are no certificates in the certificate authority's PEM data: {error}"
        ) from error


def is_name_mismatch(error: UntrustedCertificate) -> bool:
    """Return whether a certificate was rejected because it was issued for another name."""
    return getattr(error.__cause__, "verify_code", None) in _HOST_MISMATCH_CODES


def untrusted_certificate_error(
    error: ssl.SSLCertVerificationError, host: str, port: int
) -> UntrustedCertificate:
    """Build the error for a rejected server certificate, which says what is wrong with it and how to
    fix it.
    """
    code = error.verify_code
    if code == _EXPIRED:
        what = "has expired"
        hint = "renew it, and compare the clocks of both machines"
    elif code == _NOT_YET_VALID:
        what = "is not valid yet"
        hint = "compare the clocks of both machines"
    elif code in _HOST_MISMATCH_CODES:
        what = f"is not valid for {host!r}"
        hint = (
            "connect using a name that is in the certificate, or give the broker a certificate for this name"
        )
    else:
        what = f"was not signed by an authority that this client trusts ({error.verify_message})"
        hint = (
            f"{shell_command('raftlog ca', cluster=UNKNOWN_CLUSTER)} prints the certificate of the "
            "cluster's authority: save it to a file, and set ca_file or RAFTLOG_CA_FILE to that file"
        )
    return UntrustedCertificate(f"the certificate of {host}:{port} {what}", hint=hint)


def certificate_names(*hosts: str) -> list[str]:
    """Return the names for a broker's certificate: the given hosts, this machine's host name, and the
    loopback names.

    Non-ASCII names are omitted, because certificates cannot contain them unencoded.
    """
    return list(filter(str.isascii, [*hosts, socket.gethostname(), "localhost", "127.0.0.1", "::1"]))
