"""The handshake, in which both sides prove that they know the cluster's secret before anything else is sent.

::

    dialing side                                      accepting side
      HELLO      identity, nonce            ->
                                            <-        CHALLENGE  identity, nonce
      PROOF      mac("dialer", transcript)  ->        checks it, then cluster, versions, incarnation
      checks it                             <-        WELCOME    mac("acceptor", transcript)
                                                      or REFUSED with a typed error, and the connection closes

The transcript is the exact bytes of both hellos, including the nonces. A proof is therefore useless on
another connection, for another identity, or in the other direction. The MAC is HMAC-SHA256 with the secret as
its key, and the secret itself is never sent. The acceptor proves that it knows the secret only after the
dialer has done so.

A user does not know the secret, and logs in instead (:mod:`raftlog.security.login`)::

      HELLO      user name                  ->
                                            <-        CHALLENGE  mechanism
      LOGIN      first login message        ->
                                            <-        LOGIN      the response, and so on
      LOGIN      last login message         ->
                                            <-        WELCOME    the final response, or REFUSED

The handshake itself encrypts nothing. That is left to TLS underneath it. Each hello states whether its
sender's end uses TLS, so a man in the middle cannot eavesdrop by stripping TLS from one end of a connection.

This module does no I/O and has no clock: it only takes and returns frame headers.
"""

import hashlib
import hmac
import random
from typing import Final

import msgspec

from raftlog.errors import AuthenticationFailed, IncompatibleVersion, ProtocolError, RaftlogError
from raftlog.net.frames import UNDECODABLE, Buffer, Kind, encode_head
from raftlog.net.rpc import RPC_VERSION_MAX, RPC_VERSION_MIN, Struct, WireError
from raftlog.util.wire_errors import from_wire, to_wire
from raftlog.version import software_version

HANDSHAKE_VERSION: Final = 1
"""The value of the version byte in all handshake frames. Unlike the RPC version, it cannot be negotiated."""
NONCE_BYTES: Final = 32
ROLES: Final = ("broker", "client", "controller")
PURPOSES: Final = ("control", "bulk", "client")


class LocalIdentity(msgspec.Struct, frozen=True):
    """The identity that this process presents on all its connections.

    ``role`` is "broker", "client" or "controller". ``broker_id`` is -1 unless the role is "broker".
    ``incarnation`` increases with each start of a broker. ``address`` is where the process listens.
    """

    cluster_id: str
    role: str
    broker_id: int = -1
    client_id: str = ""
    incarnation: int = 0
    address: tuple[str, int] | None = None
    version_min: int = RPC_VERSION_MIN
    version_max: int = RPC_VERSION_MAX


class Hello(Struct, frozen=True):
    """The identity that one side sends in the handshake, and that the handshake authenticates.

    ``purpose`` is "control", "bulk" or "client".
    """

    cluster_id: str
    role: str
    broker_id: int
    client_id: str
    incarnation: int
    purpose: str
    address: tuple[str, int] | None
    version_min: int
    version_max: int
    software: str
    nonce: bytes
    uses_tls: bool = False
    user: str | None = None
    """The name of the user who wants to log in. An empty string means that a token identifies the user. None
    means that this side authenticates with the cluster's secret instead.
    """
    mechanism: str = ""
    """In the server's response, the mechanism with which the user must log in."""

    def __str__(self) -> str:
        if self.role == "broker":
            return f"broker {self.broker_id}.{self.incarnation} ({self.purpose})"
        return f"{self.role} {self.client_id!r}"


class Proof(Struct, frozen=True):
    """A handshake message with a MAC, which proves that the sender knows the cluster's secret.

    The MAC covers the Hello messages of both sides, so it is valid on this connection only. When a user logs
    in, this struct carries the login messages instead.
    """

    mac: bytes


_encoder = msgspec.msgpack.Encoder()
_hello_decoder = msgspec.msgpack.Decoder(Hello)
_proof_decoder = msgspec.msgpack.Decoder(Proof)
_error_decoder = msgspec.msgpack.Decoder(WireError)


def encode_handshake_frame(kind: Kind, header: Struct) -> bytes:
    """Encode a whole frame of the handshake. Such frames have no API number, correlation id or payload."""
    return encode_head(kind, api=0, version=HANDSHAKE_VERSION, correlation=0, header=header)


def encode_error(error: RaftlogError) -> WireError:
    """Encode an error for the wire. If msgpack cannot encode its details, they are converted to strings."""
    name, message, details = to_wire(error)
    try:
        _encoder.encode(details)
    except TypeError, ValueError, OverflowError:
        details = {key: str(value) for key, value in details.items()}
    return WireError(name, message, details)


def decode_error(header: Buffer) -> RaftlogError:
    """Decode the error in the header of an ERROR or REFUSED frame.

    Raises:
        ProtocolError: The header is not a valid error.
    """
    try:
        error = _error_decoder.decode(header)
    except UNDECODABLE as cause:
        raise ProtocolError(f"cannot decode the error that the peer sent: {cause}") from cause
    return from_wire(error.name, error.message, error.details)


def decode_proof(header: Buffer) -> bytes:
    """Decode the header of a PROOF, LOGIN or WELCOME frame.

    Raises:
        ProtocolError: The header is not a valid proof.
    """
    try:
        return _proof_decoder.decode(header).mac
    except UNDECODABLE as cause:
        raise ProtocolError(
            f"the handshake failed: cannot decode the peer's authentication message: {cause}"
        ) from cause


class Handshake:
    """The state of one side of a handshake.

    Args:
        local: The identity of this process. A user who gives no cluster id accepts whichever cluster
            responds.
        secret: The cluster's secret, or empty if a user logs in.
        purpose: The purpose of the connection, on the dialing side.
        rng: The source of the nonce. It need not be unpredictable, because the nonce is a MAC of its output.
        user: See :attr:`Hello.user`.

    Attributes:
        peer: The other side's Hello. Trust it only once the handshake is complete.
        version: The RPC version for this connection, once the handshake is complete.
    """

    __slots__ = ("_own_hello", "_peer_hello", "_secret", "hello", "peer", "version")

    def __init__(
        self,
        local: LocalIdentity,
        secret: bytes,
        purpose: str,
        rng: random.Random,
        user: str | None = None,
    ) -> None:
        self._secret = secret
        self.hello = Hello(
            cluster_id=local.cluster_id,
            role=local.role,
            broker_id=local.broker_id,
            client_id=local.client_id,
            incarnation=local.incarnation,
            purpose=purpose,
            address=local.address,
            version_min=local.version_min,
            version_max=local.version_max,
            software=software_version(),
            # The nonce is a MAC of random bytes, so it is unpredictable even if the generator is not.
            nonce=hmac.digest(secret, b"raftlog nonce" + rng.randbytes(NONCE_BYTES), hashlib.sha256),
            user=user,
        )
        # The proofs cover the exact bytes of both hellos, so keep them in encoded form.
        self._own_hello = _encoder.encode(self.hello)
        self._peer_hello = b""
        self.peer: Hello | None = None
        self.version = 0

    def note_tls(self) -> None:
        """Record in the hello that the connection uses TLS. Call this before the hello is sent."""
        self.hello = msgspec.structs.replace(self.hello, uses_tls=True)
        self._own_hello = _encoder.encode(self.hello)

    def ask_for_login(self, mechanism: str) -> None:
        """Require the peer to log in with ``mechanism``. Call this before the challenge is sent."""
        self.hello = msgspec.structs.replace(self.hello, mechanism=mechanism)
        self._own_hello = _encoder.encode(self.hello)

    def receive_hello(self, header: Buffer) -> Hello:
        """Decode and store the other side's HELLO or CHALLENGE.

        Raises:
            ProtocolError: The header cannot be decoded, or its values are invalid.
        """
        try:
            peer = _hello_decoder.decode(header)
        except UNDECODABLE as cause:
            raise ProtocolError(f"invalid hello message in the handshake: {cause}") from cause
        if peer.role not in ROLES or peer.purpose not in PURPOSES or len(peer.nonce) != NONCE_BYTES:
            raise ProtocolError(
                f"invalid hello message in the handshake: its role ({peer.role!r}) or purpose "
                f"({peer.purpose!r}) is unknown, or its nonce has the wrong length"
            )

        self._peer_hello = bytes(header)
        self.peer = peer
        return peer

    def proof(self, *, of_dialer: bool) -> Proof:
        """Return this side's proof. ``of_dialer`` says whether this side opened the connection."""
        return Proof(self._mac(dialer=of_dialer, ours=True))

    def verify(self, header: Buffer, *, dialer: bool) -> None:
        """Verify the other side's proof. ``dialer`` says whether the other side opened the connection.

        Raises:
            AuthenticationFailed: The other side does not know the secret.
            ProtocolError: The header is not a valid proof.
        """
        if not hmac.compare_digest(decode_proof(header), self._mac(dialer=dialer, ours=False)):
            raise AuthenticationFailed("the peer does not know the secret of this cluster")

    def _mac(self, *, dialer: bool, ours: bool) -> bytes:
        """Compute the MAC with which one side of the connection proves that it knows the cluster's secret.

        ``dialer`` selects the side that opened the connection, rather than the side that accepted it.
        ``ours`` says whether the selected side is this process.
        """
        # The transcript always begins with the dialer's hello.
        is_dialer_here = dialer == ours
        first = self._own_hello if is_dialer_here else self._peer_hello
        second = self._peer_hello if is_dialer_here else self._own_hello

        label = b"raftlog dialer" if dialer else b"raftlog acceptor"
        # The length prefix ensures that no other pair of hellos has the same transcript.
        size = len(first).to_bytes(4, "big")
        return hmac.digest(self._secret, label + size + first + second, hashlib.sha256)

    def check_peer_and_choose_version(self) -> None:
        """Check that both sides belong to the same cluster, and choose the RPC version.

        Raises:
            AuthenticationFailed: The peer belongs to another cluster, or an intermediary has removed or added
                TLS.
            IncompatibleVersion: The two sides have no RPC version in common.
        """
        peer = self.peer
        assert peer is not None, "agree() before receive_hello()"
        ours = self.hello

        if peer.uses_tls != ours.uses_tls:
            raise AuthenticationFailed(
                "only one end of the connection uses TLS: a proxy must pass TLS through, not terminate it"
            )

        # A user who logs in without naming a cluster accepts whichever one responds. Both sides run this
        # check, so find the hello that names a user, which only a dialer's does. If neither names one, the
        # cluster ids must match.
        login_hello = peer if ours.user is None else ours
        accepts_any_cluster = login_hello.user is not None and not login_hello.cluster_id
        if peer.cluster_id != ours.cluster_id and not accepts_any_cluster:
            raise AuthenticationFailed(
                f"the peer belongs to cluster {peer.cluster_id!r}, expected {ours.cluster_id!r}"
            )

        version = min(ours.version_max, peer.version_max)
        if version < max(ours.version_min, peer.version_min):
            raise IncompatibleVersion(
                f"this side (raftlog {ours.software}) speaks rpc versions {ours.version_min} to "
                f"{ours.version_max}, but the peer (raftlog {peer.software}) speaks {peer.version_min} to "
                f"{peer.version_max}"
            )
        self.version = version
