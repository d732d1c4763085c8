"""The client (dialing) side of a connection, which can have any number of requests in flight."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, TypeVar

import msgspec

from raftlog.errors import ConfigError, ConnectionLost, ProtocolError, RaftlogError, RequestTimeout
from raftlog.net.activity import WORK_APIS
from raftlog.net.catalogue import REQUESTS
from raftlog.net.frames import UNDECODABLE, Buffer, Frame, Kind, encode_head
from raftlog.net.handshake import (
    Handshake,
    Hello,
    LocalIdentity,
    Proof,
    decode_error,
    decode_proof,
    encode_handshake_frame,
)
from raftlog.net.network import Runtime, ignore_exception
from raftlog.net.rpc import Request
from raftlog.net.rpc_peers import OneWay
from raftlog.net.stream import FrameStream, Limits, logger
from raftlog.net.tls import ClientTls, is_encrypted
from raftlog.security.credentials import ClientLogin, Credentials
from raftlog.util.commands import UNKNOWN_CLUSTER, for_cluster
from raftlog.util.ensure import ensure

R = TypeVar("R", bound=msgspec.Struct)
Answered = Callable[[R | None, memoryview | None, RaftlogError | None], None]
"""A callback that receives either the response and its payload, or the error."""

_RESPONSE_DECODERS: Final = {api: msgspec.msgpack.Decoder(cls.response) for api, cls in REQUESTS.items()}
_REQUEST: Final = int(Kind.REQUEST)
_RESPONSE: Final = int(Kind.RESPONSE)
_ONE_WAY: Final = int(Kind.ONE_WAY)
_PART: Final = int(Kind.PART)
_CORRELATION_MAX: Final = 2**32 - 1
_DEFAULT_LIMITS: Final = Limits()


class RpcConnection(FrameStream):
    """An outgoing RPC connection. Create one with :meth:`open`.

    Attributes:
        peer: The server's identity, as authenticated by the handshake.
        rpc_version: The RPC version that was negotiated in the handshake.
        has_sent_work: Becomes True whenever a request that produces or consumes is sent. The owner resets it.
        cluster_name: The cluster's name, which a client sets. If an error from the server suggests a
            ``raftlog`` command, this name is inserted into the command.
    """

    __slots__ = (
        "_address",
        "_callbacks_by_correlation_id",
        "_credentials",
        "_handshake",
        "_handshake_result",
        "_is_open",
        "_last_correlation_id",
        "_login",
        "_on_close",
        "_proof_task",
        "_run_off_loop",
        "cluster_name",
        "has_sent_work",
        "peer",
        "rpc_version",
    )

    def __init__(
        self,
        handshake: Handshake,
        address: str,
        on_close: Callable[[RpcConnection, Exception | None], None] | None,
        limits: Limits,
        credentials: Credentials | None,
        compute: Callable[[Callable[[], Any]], Awaitable[Any]],
    ) -> None:
        super().__init__(limits)
        self._credentials = credentials
        # ``compute`` runs slow work, such as hashing a password, off the event loop.
        self._run_off_loop = compute
        self._login: ClientLogin
        self._proof_task: asyncio.Task[None]
        self._handshake = handshake
        self._address = address
        self._on_close = on_close
        # ``_on_frame`` is the handler for the next frame, and so is the state of the handshake.
        self._on_frame = self._on_challenge
        self._is_open = False
        self._handshake_result: asyncio.Future[None] = self._loop.create_future()
        # The connecting task may be cancelled before it awaits this future.
        self._handshake_result.add_done_callback(ignore_exception)
        # The callback of each request in flight, by correlation id.
        self._callbacks_by_correlation_id: dict[int, Answered[Any]] = {}
        self._last_correlation_id = 0
        self.rpc_version = 0
        self.cluster_name = UNKNOWN_CLUSTER
        # This is set whenever a request that produces or consumes is sent. The client resets it, to find out
        # whether it has been idle.
        self.has_sent_work = False
        self.peer: Hello

    @classmethod
    async def open(
        cls,
        runtime: Runtime,
        host: str,
        port: int,
        local: LocalIdentity,
        secret: bytes,
        *,
        purpose: str = "client",
        timeout: float = 5.0,
        on_close: Callable[[RpcConnection, Exception | None], None] | None = None,
        limits: Limits = _DEFAULT_LIMITS,
        tls: ClientTls | None = None,
        credentials: Credentials | None = None,
    ) -> RpcConnection:
        """Connect to a server and complete the handshake.

        Args:
            runtime: Provides the network and randomness.
            host: The server's host.
            port: The server's port.
            local: The identity of this process.
            secret: The cluster's secret.
            purpose: "control", "bulk" or "client".
            timeout: The seconds allowed for connecting and the handshake together.
            on_close: Called once when the open connection has ended. It gets the error, or None if either
                side closed the connection normally.
            limits: Limits on what the server can make this process hold in memory.
            tls: How to verify the server's certificate, or None to connect without TLS.
            credentials: If given, log in as this user instead of proving knowledge of the secret.

        Raises:
            ConnectionLost: The connection was refused, broke or timed out, or the host is unreachable.
            AuthenticationFailed: One side does not know the secret or belongs to another cluster, or the
                login failed.
            IncompatibleVersion: The two sides have no RPC version in common.
            UntrustedCertificate: The server's certificate was rejected.
            TlsRequired: The cluster does not accept connections without TLS.
            StaleIncarnation: This process is a broker that has been fenced by a newer process.
            RaftlogError: The server rejected the connection with some other error.
        """
        address = f"{host}:{port}"
        user = None if credentials is None else credentials.user
        handshake = Handshake(local, secret, purpose=purpose, rng=runtime.random, user=user)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout

        def create_protocol() -> RpcConnection:
            return cls(
                handshake,
                address,
                on_close=on_close,
                limits=limits,
                credentials=credentials,
                compute=runtime.compute,
            )

        _, connection = await runtime.network.connect(create_protocol, host, port, timeout=timeout, tls=tls)
        assert isinstance(connection, cls)

        try:
            async with asyncio.timeout_at(deadline):
                await connection._handshake_result
        # This includes cancellation, because nothing else would close the connection.
        except BaseException as error:
            # The handshake may have completed just now, but the caller will never see this connection.
            connection._on_close = None
            connection._shut(None, flush=False)
            if type(error) is TimeoutError:
                raise ConnectionLost(f"no handshake from {address} within {round(timeout, 3):g} s") from None
            raise
        return connection

    @property
    def closed(self) -> bool:
        """Whether the connection is closed or closing."""
        return self._closing

    @property
    def has_requests_in_flight(self) -> bool:
        """Whether any request is waiting for its response."""
        return bool(self._callbacks_by_correlation_id)

    def __repr__(self) -> str:
        return f"<RpcConnection to {getattr(self, 'peer', None) or '?'} at {self._address}>"

    # -- handshake -------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        if is_encrypted(transport):
            self._handshake.note_tls()

        head = encode_handshake_frame(Kind.HELLO, self._handshake.hello)
        # The server's limit covers all frames of the handshake, so the hello may take only half of it.
        if 2 * len(head) > self._limits.handshake_bytes:
            self._fail_open(
                ConfigError(
                    f"the handshake's hello message is too long ({len(head)} bytes): shorten client_id"
                )
            )
            return
        self._write(head, (), 0)

    def _on_challenge(self, frame: Frame) -> None:
        if not self._check_frame_kind(frame, Kind.CHALLENGE):
            return
        *_, header, _payload = frame
        peer = self._handshake.receive_hello(header)
        if self._credentials is not None:
            self._log_in(self._credentials, peer.mechanism)
            return

        self._on_frame = self._on_welcome
        proof = self._handshake.proof(of_dialer=True)
        self._write(encode_handshake_frame(Kind.PROOF, proof), (), 0)

    def _log_in(self, credentials: Credentials, mechanism: str) -> None:
        try:
            self._login = credentials.begin(mechanism)
            message = self._login.first()
        except RaftlogError as error:
            self._fail_open(error)
            return
        self._on_frame = self._on_login
        self._send_login(message)

    def _send_login(self, message: bytes) -> None:
        self._write(encode_handshake_frame(Kind.LOGIN, Proof(message)), (), 0)

    def _on_login(self, frame: Frame) -> None:
        kind, *_, header, _payload = frame
        if kind == Kind.LOGIN:
            self._on_frame = self._on_welcome
            self._proof_task = self._loop.create_task(self._answer_login_challenge(decode_proof(header)))
        else:
            self._on_welcome(frame)

    async def _answer_login_challenge(self, challenge: bytes) -> None:
        try:
            proof = await self._run_off_loop(partial(self._login.prove, challenge))
        except RaftlogError as error:
            self._fail_open(error)
            return
        if not self._closing:
            self._send_login(proof)

    def _on_welcome(self, frame: Frame) -> None:
        """Complete the handshake: verify the server's proof of its identity, and open the connection.

        WELCOME is the server's last handshake frame. It proves that the server knows the cluster's secret or,
        in a user's login, carries the login's final message.
        """
        if not self._check_frame_kind(frame, Kind.WELCOME):
            return

        *_, header, _payload = frame
        handshake = self._handshake
        try:
            if self._credentials is None:
                # ``dialer`` says whose proof this is. Here it comes from the side that has accepted the
                # connection.
                handshake.verify(header, dialer=False)
            else:
                self._login.check(decode_proof(header))
            # Check that both sides belong to the same cluster, and choose the RPC version.
            handshake.check_peer_and_choose_version()
        except ProtocolError:
            # The caller reports a violation of the protocol, and closes the connection.
            raise
        except RaftlogError as error:
            self._fail_open(error)
            return

        assert handshake.peer is not None, "received WELCOME before CHALLENGE"
        self.peer = handshake.peer
        self.rpc_version = handshake.version
        self._is_open = True
        self._on_frame = self._on_message
        self._handshake_done()
        if not self._handshake_result.done():
            self._handshake_result.set_result(None)

    def _check_frame_kind(self, frame: Frame, kind: Kind) -> bool:
        """Return whether the handshake continues. If the server has rejected it, fail the connection
        instead.
        """
        received_kind, *_, header, _payload = frame
        if received_kind == Kind.REFUSED:
            self._fail_open(decode_error(header))
            return False
        if received_kind != kind:
            raise ProtocolError(
                f"the handshake failed: expected a {kind.name} frame from the server, got a frame of "
                f"kind {received_kind}"
            )
        return True

    def _fail_open(self, error: RaftlogError) -> None:
        if not self._handshake_result.done():
            self._handshake_result.set_exception(error)
        self._shut(error, flush=False)

    # -- requests --------------------------------------------------------------------------------------------

    def request(
        self, request: Request[R], payload: Sequence[Buffer] = ()
    ) -> asyncio.Future[tuple[R, memoryview]]:
        """Send a request, and return a future for the response and its payload.

        The future fails with the error that the server returned, or with ConnectionLost. That error is
        ``indeterminate`` if the request may have been executed, because it was sent and the connection broke
        before the response.

        Args:
            request: The request's header.
            payload: Raw bytes that follow the header. The buffers must not be modified afterwards.
        """
        future: asyncio.Future[tuple[R, memoryview]] = self._loop.create_future()
        self.ask(request, payload, partial(_settle, future))
        return future

    def ask(self, request: Request[R], payload: Sequence[Buffer], answered: Answered[R]) -> None:
        """Send a request like :meth:`request`, but deliver the result to the callback ``answered``.

        The callback is called as soon as the response is read, or with an error if no response will come, but
        never before this method returns. If the response comes in parts, the callback is called for each
        part. It must not raise.
        """
        if self._closing:
            self._loop.call_soon(answered, None, None, self._lost_error(sent=False))
            return

        correlation = self._last_correlation_id = (self._last_correlation_id + 1) & _CORRELATION_MAX
        ensure(correlation not in self._callbacks_by_correlation_id, "more than 2^32 requests in flight")
        size = sum(map(len, payload)) if payload else 0
        head = encode_head(_REQUEST, request.api, self.rpc_version, correlation, request, size)
        # With no other request in flight, another frame is unlikely to follow in this loop iteration.
        skip_batching = not self._callbacks_by_correlation_id
        self._callbacks_by_correlation_id[correlation] = answered
        if request.api in WORK_APIS:
            self.has_sent_work = True
        self._write(head, payload, size, skip_batching=skip_batching)

    async def call(
        self, request: Request[R], payload: Sequence[Buffer] = (), *, timeout: float
    ) -> tuple[R, memoryview]:
        """Send a request like :meth:`request`, and wait at most ``timeout`` seconds for the response.

        Raises:
            RequestTimeout: No response arrived in time.
            ConnectionLost: See :meth:`request`.
            RaftlogError: The server responded with this error.
        """
        future = self.request(request, payload)
        timer = self._loop.call_later(timeout, self._expire, future, type(request).__name__, timeout)
        try:
            return await future
        finally:
            timer.cancel()

    def _expire(self, future: asyncio.Future[Any], what: str, timeout: float) -> None:
        if not future.done():
            future.set_exception(
                RequestTimeout(f"no answer to {what} from {self._address} within {round(timeout, 3):g} s")
            )

    def send(self, message: OneWay, payload: Sequence[Buffer] = (), *, skip_batching: bool = False) -> None:
        """Send a one-way message (one of ``catalogue.ONE_WAY``).

        Set ``skip_batching`` if no other frame is about to follow, so that no write batching is set up.

        Raises:
            ConnectionLost: The connection is closed, and nothing was sent.
        """
        if self._closing:
            raise self._lost_error(sent=False)
        size = sum(map(len, payload)) if payload else 0
        head = encode_head(_ONE_WAY, message.api, self.rpc_version, 0, message, size)
        if message.api in WORK_APIS:
            self.has_sent_work = True
        self._write(head, payload, size, skip_batching=skip_batching)

    @property
    def is_writable(self) -> bool:
        """Whether the connection is still open for writing.

        If the connection uses a :mod:`~raftlog.net.direct` transport, any thread may read this property.
        """
        return self._transport is not None and not self._transport.is_closing()

    def send_directly(self, message: OneWay) -> bool:
        """Write a one-way message straight to the socket, bypassing the event loop. Any thread may call this.

        The connection must use a :mod:`~raftlog.net.direct` transport. Returns True if the message was handed
        to the kernel.
        """
        transport = self._transport
        assert transport is not None, "an open connection has a transport"
        transport.write(encode_head(_ONE_WAY, message.api, self.rpc_version, 0, message, 0))
        return not transport.is_closing()

    def _on_message(self, frame: Frame) -> None:
        """Pass a response or an error from the server to the callback of its request."""
        kind, api, _, correlation, header, payload = frame
        callback = self._callbacks_by_correlation_id.get(correlation)
        if callback is None:
            raise ProtocolError(f"received a response to an unknown request (correlation id {correlation})")

        if kind in (_RESPONSE, _PART):
            try:
                response = _RESPONSE_DECODERS[api].decode(header)
            except (KeyError, *UNDECODABLE) as cause:
                raise ProtocolError(
                    f"received an invalid response to a request with API number {api}, which cannot be "
                    f"decoded: {cause}"
                ) from cause
            # A partial response is followed by further frames, so its request stays pending.
            if kind == _RESPONSE:
                del self._callbacks_by_correlation_id[correlation]
            callback(response, payload, None)
        elif kind == Kind.ERROR:
            error = for_cluster(decode_error(header), self.cluster_name)
            del self._callbacks_by_correlation_id[correlation]
            callback(None, None, error)
        else:
            raise ProtocolError(f"expected a response from the server, got a frame of kind {kind}")

    # -- closing ---------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Flush buffered data and close the connection. Requests in flight fail with ConnectionLost."""
        self._shut(None, flush=True)
        self._fail_pending()

    def _lost_error(self, *, sent: bool) -> ConnectionLost:
        reason = f": {self._reason}" if self._reason is not None else ""
        return ConnectionLost(f"connection to {self._address} is closed{reason}", indeterminate=sent)

    def _fail_pending(self) -> None:
        pending = self._callbacks_by_correlation_id
        self._callbacks_by_correlation_id = {}
        for answered in pending.values():
            self._loop.call_soon(answered, None, None, self._lost_error(sent=True))

    def _on_protocol_error(self, error: ProtocolError) -> None:
        logger.warning("closed %r: %s", self, error)
        if self._is_open:
            self._shut(error, flush=False)
        else:
            self._fail_open(error)

    def _on_lost(self, error: Exception | None) -> None:
        self._reason = error
        self._fail_pending()
        if not self._is_open:
            if not self._handshake_result.done():
                self._handshake_result.set_exception(
                    ConnectionLost(f"{self._address} closed the connection during the handshake")
                )
            return
        self._is_open = False
        if self._on_close is not None:
            self._on_close(self, error)


def _settle(
    future: asyncio.Future[Any], response: Any, payload: memoryview | None, error: RaftlogError | None
) -> None:
    if future.done():
        return
    if error is None:
        future.set_result((response, payload))
    else:
        future.set_exception(error)
