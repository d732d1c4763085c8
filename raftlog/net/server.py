"""The server side of RPC: the server, its connections, and the reply to each request.

Everything runs synchronously on the event loop. A received chunk is split into frames, and each frame is
decoded and passed to the :class:`Handler` without creating a task. A handler that needs time keeps the
:class:`Reply` and responds later, in any order.
"""

import asyncio
from collections.abc import Coroutine, Sequence
from typing import Any, Final, Protocol, cast

import msgspec

from raftlog.errors import (
    AuthenticationFailed,
    Busy,
    ConfigError,
    ConnectionLost,
    IncompatibleVersion,
    ProtocolError,
    RaftlogError,
    StaleIncarnation,
    TlsRequired,
)
from raftlog.net import reachability
from raftlog.net.activity import ACTIVE_S, FINISHED, STILL_READING, WORK_APIS
from raftlog.net.budget import REQUEST_BYTES, Budget
from raftlog.net.catalogue import ONE_WAY, REQUESTS
from raftlog.net.frames import LOGIN_BYTES_MAX, PREFIX_BYTES, UNDECODABLE, Buffer, Frame, Kind, encode_head
from raftlog.net.handshake import (
    HANDSHAKE_VERSION,
    Handshake,
    Hello,
    LocalIdentity,
    Proof,
    decode_proof,
    encode_error,
    encode_handshake_frame,
)
from raftlog.net.network import Listener, Runtime
from raftlog.net.read_pauses import OVER_BROKER_BUDGET, OVER_CONNECTION_BUDGET, RESPONSES_UNREAD, ReadPauses
from raftlog.net.read_permits import ReadPermits
from raftlog.net.rpc import HEADER_BYTES_MAX, Request, Struct, WireError
from raftlog.net.rpc_queues import SettleTasksRequest
from raftlog.net.rpc_records import ProduceRequest
from raftlog.net.stream import FrameStream, Limits, logger
from raftlog.net.tls import ServerTls, is_encrypted, is_private
from raftlog.security.client_quotas import FETCHED, LOOP_TIME, PRODUCED, ClientQuotas
from raftlog.security.login import OAUTHBEARER, Attempt, Authenticator
from raftlog.security.users import TRUSTED, Client
from raftlog.util.ensure import ensure
from raftlog.util.step_hooks import run_with_step_hooks

_EVICTION_LOG_INTERVAL_S: Final = 10.0
"""The minimum interval between log lines which report that unfinished handshakes were closed because there
were too many.
"""
_REQUEST_DECODERS: Final = {api: msgspec.msgpack.Decoder(cls) for api, cls in REQUESTS.items()}
_ONE_WAY_DECODERS: Final = {api: msgspec.msgpack.Decoder(cls) for api, cls in ONE_WAY.items()}
_REQUEST: Final = int(Kind.REQUEST)
_ONE_WAY: Final = int(Kind.ONE_WAY)
_RESPONSE: Final = int(Kind.RESPONSE)
_PART: Final = int(Kind.PART)
_ERROR: Final = int(Kind.ERROR)


class Handler(Protocol):
    """Serves the requests of a server. All methods are synchronous and are called on the event loop."""

    def on_open(self, connection: ServerConnection) -> None:
        """Handle a connection that has completed its handshake.

        Raising RaftlogError rejects the peer, and ``on_close`` is then not called.
        """

    def on_request(
        self, connection: ServerConnection, request: Request[Any], payload: memoryview, reply: Reply
    ) -> None:
        """Serve ``request``, and respond through ``reply`` now or later. A RaftlogError raised here becomes
        the response.
        """

    def on_one_way(self, connection: ServerConnection, message: Struct, payload: memoryview) -> None:
        """Handle a message that gets no response."""

    def on_close(self, connection: ServerConnection, error: Exception | None) -> None:
        """Handle the end of a connection. ``error`` is None if the peer closed it normally."""


class Reply(Protocol):
    """Sends the response to one request: any number of parts, followed by exactly one call of ``ok`` or
    ``fail``.
    """

    @property
    def connection(self) -> ServerConnection | None:
        """The connection on which the request arrived. This is None once the request is answered, or if it
        did not come from a native client.
        """

    @property
    def is_done(self) -> bool:
        """Whether the request has been answered."""

    def ok(self, response: Struct, payload: Sequence[Buffer] = ()) -> None:
        """Respond with ``response`` and ``payload``. The payload's buffers must not be modified
        afterwards.
        """

    def part(self, response: Struct, size: int) -> None:
        """Send a partial response, and release ``size`` bytes of the request from the memory budget.
        :meth:`ok` must follow.
        """

    def fail(self, error: RaftlogError) -> None:
        """Respond with an error. The client raises an exception of the same class."""

    def refusal(self, error: RaftlogError) -> WireError:
        """Encode an error for use in a response, and count it in the server's error statistics."""


class ConnectionReply(msgspec.Struct, eq=False):
    """The :class:`Reply` to a request that arrived on a connection. If the connection has closed since, the
    response is dropped.
    """

    _connection: ServerConnection | None
    _api: int
    _correlation: int
    _bytes: int

    @property
    def connection(self) -> ServerConnection | None:
        return self._connection

    @property
    def is_done(self) -> bool:
        return self._connection is None

    def ok(self, response: Struct, payload: Sequence[Buffer] = ()) -> None:
        self._send(_RESPONSE, response, payload)

    def part(self, response: Struct, size: int) -> None:
        connection = self._connection
        assert connection is not None, "a partial response was sent after the final one"
        ensure(0 <= size < self._bytes, "a partial response must not release the whole request")
        connection._respond(_PART, self._api, self._correlation, response, ())
        self._bytes -= size
        connection._release(size)

    def fail(self, error: RaftlogError) -> None:
        self._send(_ERROR, self.refusal(error), ())

    def refusal(self, error: RaftlogError) -> WireError:
        connection = self._connection
        if connection is not None:
            errors = connection._server.errors
            name = type(error).__name__
            errors[name] = errors.get(name, 0) + 1
        return encode_error(error)

    def _send(self, kind: int, header: Struct, payload: Sequence[Buffer]) -> None:
        connection = self._connection
        assert connection is not None, "a request was answered twice"
        # If this is the only unanswered request, no other response can follow in this loop iteration.
        skip_batching = connection.in_flight_bytes == self._bytes
        connection._respond(kind, self._api, self._correlation, header, payload, skip_batching=skip_batching)
        # Clear the connection only after sending, so that an error can still be sent if encoding the response
        # fails.
        self._connection = None
        connection._release(self._bytes)


class ServerConnection(FrameStream):
    """An accepted connection.

    Attributes:
        peer: The identity of the dialing side, as authenticated by the handshake.
        client: The principal and host, for authorisation decisions.
        in_flight_bytes: The total size of the requests that have not been answered yet.
        is_private: Whether the connection is protected from eavesdropping, by TLS or by a tunnel through Ray.
        host: The peer's IP address.
        remote: The peer's address including the port, for log lines.
        rpc_version: The RPC version that was negotiated in the handshake.
    """

    __slots__ = (
        "_active_until_s",
        "_handler",
        "_handshake",
        "_is_open",
        "_login_attempt",
        "_login_task",
        "_read_pauses",
        "_read_permits",
        "_serial",
        "_server",
        "client",
        "host",
        "in_flight_bytes",
        "is_private",
        "peer",
        "remote",
        "rpc_version",
    )

    def __init__(self, server: RpcServer, serial: int) -> None:
        super().__init__(server.limits)
        self._server = server
        # The server numbers its connections, to tell them apart.
        self._serial = serial
        self._handler = server.handler
        self._handshake = Handshake(server.local, server.secret, "client", server.runtime.random)
        self._is_open = False
        # The peer counts as producing or consuming until this time.
        self._active_until_s = 0.0
        # These two belong to a user's login, and stay unused if the peer knows the cluster's secret.
        self._login_attempt: Attempt | None = None
        self._login_task: asyncio.Task[None]
        # ``_read_pauses`` stops reading from the socket while any reason applies. ``_read_permits`` is
        # unrelated: it limits how many of this connection's requests may read records at once.
        self._read_pauses: ReadPauses
        self._read_permits = ReadPermits()
        self.host = self.remote = "?"
        # ``_on_frame`` is the handler for the next frame, and so is the state of the handshake.
        self._on_frame = self._on_hello
        self.in_flight_bytes = 0
        self.rpc_version = 0
        self.peer: Hello
        self.client: Client

    def __hash__(self) -> int:
        # Do not hash the memory address, so that sets of connections have the same order in every run.
        return self._serial

    def __eq__(self, other: object) -> bool:
        return self is other

    def __repr__(self) -> str:
        return f"<ServerConnection {self._serial} {getattr(self, 'peer', None) or self.remote}>"

    @property
    def closed(self) -> bool:
        """Whether the connection is closed or closing."""
        return self._closing

    def close(self, error: Exception | None = None) -> None:
        """Close the connection immediately, dropping unsent data. ``on_close`` receives ``error``."""
        self._shut(error, flush=False)

    @property
    def read_permits(self) -> ReadPermits | None:
        """The permits that limit this connection's concurrent record reads. This is None for a peer that
        knows the cluster's secret, which is not limited.
        """
        return None if self.client.is_trusted else self._read_permits

    @property
    def is_active(self) -> bool:
        """Whether the peer is producing or consuming. See :mod:`raftlog.net.activity`."""
        return self._loop.time() < self._active_until_s

    def note_activity(self, activity: int) -> None:
        """Apply the client's own report of whether it is active."""
        if activity == FINISHED:
            self._active_until_s = 0.0
        elif activity == STILL_READING:
            self._active_until_s = self._loop.time() + ACTIVE_S

    def enable_keepalive(self) -> None:
        """Enable TCP keepalive, so that :attr:`is_reachable` can tell whether the peer's machine responds."""
        if self._transport is not None:
            reachability.enable_keepalive(self._transport)

    @property
    def is_reading(self) -> bool:
        """Whether the server is currently reading from this connection, rather than having paused it."""
        return not self._read_pauses.reasons

    @property
    def is_reachable(self) -> bool:
        """Whether the peer's machine responds, even if its process does not. This is False if that is
        unknown.
        """
        return self._transport is not None and reachability.is_reachable(self._transport)

    # -- handshake -------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._read_pauses = ReadPauses(cast(asyncio.Transport, transport))
        self.is_private = is_private(transport)
        if is_encrypted(transport):
            self._handshake.note_tls()
        address = transport.get_extra_info("peername")
        self.remote = str(address)
        if address:
            self.host = str(address[0])
        self._server._begin_handshake(self)
        self._start_timer(self._limits.handshake_seconds, self._on_handshake_timeout)

    def _on_handshake_timeout(self) -> None:
        logger.warning("closed %s: no handshake within %g s", self.remote, self._limits.handshake_seconds)
        self.close(ProtocolError("the handshake timed out"))

    def _on_hello(self, frame: Frame) -> None:
        """Handle the first frame of the handshake, in which the peer says who it is, and send the challenge.

        The peer must then prove that it knows the cluster's secret or, if it has named a user, log in.
        """
        kind, _, version, _, header, _ = frame
        if kind != Kind.HELLO:
            raise ProtocolError(
                f"expected a hello message to begin the handshake, got a frame of kind {kind}"
            )
        if version != HANDSHAKE_VERSION:
            self._reject_handshake(
                IncompatibleVersion(f"unsupported handshake version {version}, expected {HANDSHAKE_VERSION}")
            )
            return

        peer = self._handshake.receive_hello(header)
        # Note the progress, because the longest-silent handshake is closed first if there are too many.
        self._server._continue_handshake(self)
        tls = self._server.tls
        # A connection is private if it uses TLS, or is tunnelled through Ray.
        if tls is not None and tls.is_required and not self.is_private:
            self._reject_handshake(TlsRequired("this cluster does not accept connections without TLS"))
            return

        self._on_frame = self._on_proof
        if peer.user is not None:
            try:
                self._begin_login(peer.role, peer.user)
            except RaftlogError as error:
                self._reject_handshake(error)
                return
        self._write(encode_handshake_frame(Kind.CHALLENGE, self._handshake.hello), (), 0)

    def _on_proof(self, frame: Frame) -> None:
        """Verify the peer's proof that it knows the cluster's secret, and open the connection or reject
        it.
        """
        kind, *_, header, _payload = frame
        if kind != Kind.PROOF:
            raise ProtocolError(
                f"expected a proof of the cluster's secret in the handshake, got a frame of kind {kind}"
            )

        handshake = self._handshake
        peer = handshake.peer
        assert peer is not None, "received PROOF before HELLO"
        try:
            # ``dialer`` says whose proof is meant: verify that of the side that has dialed, and then send our
            # own.
            handshake.verify(header, dialer=True)
            # Check that both sides belong to the same cluster, and choose the RPC version.
            handshake.check_peer_and_choose_version()
            # An incarnation counts a broker's starts. This rejects an old process, or fences the older ones.
            if peer.role == "broker":
                self._server.note_incarnation(peer.broker_id, peer.incarnation)
            self._open(Client(TRUSTED, self.host, is_trusted=True), handshake.proof(of_dialer=False))
        except ProtocolError:
            # The caller reports a violation of the protocol, and closes the connection.
            raise
        except RaftlogError as error:
            self._reject_handshake(error)

    def _open(self, client: Client, proof: Proof) -> None:
        """Complete the handshake after the peer has authenticated.

        Raises:
            RaftlogError: The handler rejects the peer.
        """
        peer = self._handshake.peer
        assert peer is not None, "received PROOF before HELLO"
        self.peer = peer
        self.client = client
        self.rpc_version = self._handshake.version
        self._handler.on_open(self)

        self._server._on_connection_opened(self)
        self._is_open = True
        self._on_frame = self._on_message
        self._handshake_done()
        self._write(encode_handshake_frame(Kind.WELCOME, proof), (), 0)

    def _begin_login(self, role: str, user: str) -> None:
        """Choose the login mechanism for a user, and start the login.

        Raises:
            RaftlogError: Logins are not possible yet, or not for this role or on this connection.
        """
        logins = self._server.logins
        if logins is None:
            raise Busy(
                "cannot log in yet: the broker is starting and has not loaded the user accounts; try "
                "again shortly"
            )
        if role != "client":
            raise AuthenticationFailed(f"a {role} cannot log in as a user: it must know the cluster's secret")

        if user:
            mechanism, _ = logins.find(user)
        else:  # A token identifies the user.
            mechanism = OAUTHBEARER
        self._login_attempt = logins.begin(mechanism, host=self.host, is_encrypted=self.is_private)
        self._handshake.ask_for_login(mechanism)
        # Raise the limit on bytes from an unauthenticated peer, because a token can be long.
        self._allow_handshake(LOGIN_BYTES_MAX)
        self._on_frame = self._on_login

    def _on_login(self, frame: Frame) -> None:
        kind, *_, header, _payload = frame
        if kind != Kind.LOGIN:
            raise ProtocolError(f"expected a login message, got a frame of kind {kind}")
        self._on_frame = self._on_unexpected_frame
        self._login_task = self._loop.create_task(self._process_login_message(decode_proof(header)))

    def _on_unexpected_frame(self, frame: Frame) -> None:
        kind, *_ = frame
        raise ProtocolError(
            f"login failed: the client sent a frame of kind {kind} without waiting for the response "
            "to its previous login message"
        )

    async def _process_login_message(self, message: bytes) -> None:
        """Process one message of a user's login, and send the next challenge, or open or reject the
        connection.
        """
        attempt = self._login_attempt
        logins = self._server.logins
        assert attempt is not None, "received LOGIN before HELLO"
        assert logins is not None, "a login began without an authenticator"

        try:
            response = await attempt.step(message)
            if self._closing:
                return
            if attempt.login is None:  # The login needs another round.
                self._on_frame = self._on_login
                self._write(encode_handshake_frame(Kind.LOGIN, Proof(response)), (), 0)
                return
            self._handshake.check_peer_and_choose_version()
            self._open(Client(attempt.login.principal, self.host), Proof(response))
            # Register the connection, so that it can be closed if its login stops being valid.
            logins.watch(self, attempt.login)
        except RaftlogError as error:
            if not self._closing:
                self._reject_handshake(error)

    def _reject_handshake(self, error: RaftlogError) -> None:
        peer = self._handshake.peer
        logins = self._server.logins
        if logins is not None and self._login_attempt is not None and isinstance(error, AuthenticationFailed):
            logins.failed(self.host, self._login_attempt, error)
        else:
            logger.warning("refused %s from %s: %s", peer or "a peer", self.remote, error)
        self._write(encode_handshake_frame(Kind.REFUSED, encode_error(error)), (), 0)
        self._shut(error, flush=True)

    # -- messages --------------------------------------------------------------------------------------------

    def _on_message(self, frame: Frame) -> None:
        """Dispatch a frame that arrives after the handshake, and charge its cost to the client's quotas."""
        kind, api, version, correlation, header, payload = frame
        if version != self.rpc_version:
            raise ProtocolError(
                f"received a frame of rpc version {version}, but version {self.rpc_version} was negotiated"
            )

        # A client that has recently produced or consumed counts as active, which prevents a shutdown.
        if api in WORK_APIS:
            self._active_until_s = self._loop.time() + ACTIVE_S
        quotas = self._server.quotas
        # Skip reading the clock if no quota is set.
        began = quotas.clock() if quotas.is_set else None
        # Decoding a huge header would block the event loop, so only peers that know the secret may send one.
        if len(header) > HEADER_BYTES_MAX and not self.client.is_trusted:
            self._reject_oversized(kind, api, correlation, len(header))
        elif kind == _REQUEST:
            self._on_request(api, correlation, header, payload)
        elif kind == _ONE_WAY:
            self._on_one_way(api, header, payload)
        else:
            raise ProtocolError(
                f"expected a request or a one-way message from the client, got a frame of kind {kind}"
            )

        if began is not None:
            # Settling tasks writes their results, so it counts as producing.
            if api in (ProduceRequest.api, SettleTasksRequest.api):
                self._use_quota(PRODUCED, len(header) + len(payload))
            self._use_quota(LOOP_TIME, quotas.clock() - began)

    async def run_with_quota(self, work: Coroutine[Any, Any, None]) -> None:
        """Run work that continues a request, and charge its time on the event loop to the client's quota."""
        quotas = self._server.quotas
        if not quotas.is_set:
            await work
            return

        began = 0.0

        def begin_step() -> None:
            nonlocal began
            began = quotas.clock()

        def end_step() -> None:
            if not self.closed:
                self._use_quota(LOOP_TIME, quotas.clock() - began)

        await run_with_step_hooks(work, begin_step, end_step)

    def _reject_oversized(self, kind: int, api: int, correlation: int, size: int) -> None:
        """Reject a request whose header is too large to decode quickly."""
        message = f"a request may have at most {HEADER_BYTES_MAX} bytes excluding its records, got {size}"
        if kind != _REQUEST:
            raise ProtocolError(message)
        self._respond(_ERROR, api, correlation, encode_error(ConfigError(message)), ())

    def _use_quota(self, limit: str, amount: float) -> None:
        """Charge ``amount`` to the client's quota, and pause reading its requests if it has exceeded the
        quota.
        """
        quotas = self._server.quotas
        peer = self.peer
        if peer.role == "client" and (pause_s := quotas.use(self.client, peer.client_id, limit, amount)):
            quotas.throttled_s += self._read_pauses.pause_for_quota(pause_s)

    def _on_request(self, api: int, correlation: int, header: memoryview, payload: memoryview) -> None:
        """Decode a request, and pass it to the handler together with the object through which it responds."""
        decoder = _REQUEST_DECODERS.get(api)
        if decoder is None:
            software = self._handshake.hello.software
            error = IncompatibleVersion(f"rpc number {api} is not supported by raftlog {software}")
            self._respond(_ERROR, api, correlation, encode_error(error), ())
            return

        try:
            request = decoder.decode(header)
        except UNDECODABLE as cause:
            raise ProtocolError(
                f"received an invalid request with API number {api}, which cannot be decoded: {cause}"
            ) from cause

        # Charge the request to the memory budgets of the connection and the broker until it is answered.
        # REQUEST_BYTES is a fixed overhead for each request.
        size = REQUEST_BYTES + PREFIX_BYTES + len(header) + len(payload)
        self.in_flight_bytes += size
        self._server.budget.used += size
        reply = ConnectionReply(self, api, correlation, size)

        try:
            self._handler.on_request(self, request, payload, reply)
        except RaftlogError as refusal:
            # If the handler has already responded, the error cannot reach the client, and indicates a bug.
            if reply.is_done:
                self._log_handler_bug("on_request", refusal)
            else:
                reply.fail(refusal)
        except Exception as bug:  # noqa: BLE001 - a bug must not take the connection down
            self._log_handler_bug("on_request", bug)
            if not reply.is_done:
                reply.fail(RaftlogError(f"internal error in the broker: {bug!r}"))

    def _on_one_way(self, api: int, header: memoryview, payload: memoryview) -> None:
        try:
            message = _ONE_WAY_DECODERS[api].decode(header)
        except (KeyError, *UNDECODABLE) as cause:
            raise ProtocolError(
                f"received an invalid one-way message with API number {api}, which cannot be decoded: {cause}"
            ) from cause
        try:
            self._handler.on_one_way(self, message, payload)
        except Exception as bug:  # noqa: BLE001 - one message must not take the connection down
            self._log_handler_bug("on_one_way", bug)

    def _log_handler_bug(self, where: str, error: Exception) -> None:
        """Report an exception from the handler through the event loop, so that the simulator sees it too."""
        message = f"error in the handler's {where} for {self!r}"
        self._loop.call_exception_handler({"message": message, "exception": error, "protocol": self})

    def _respond(
        self,
        kind: int,
        api: int,
        correlation: int,
        header: Struct,
        payload: Sequence[Buffer],
        *,
        skip_batching: bool = False,
    ) -> None:
        if self._closing:
            return
        size = sum(map(len, payload)) if payload else 0
        if size and self._server.quotas.is_set:
            self._use_quota(FETCHED, size)
        head = encode_head(kind, api, self.rpc_version, correlation, header, size)
        self._write(head, payload, size, skip_batching=skip_batching)

    def _on_chunk_end(self) -> None:
        if not (self.in_flight_bytes and self._is_open):
            return
        if self.in_flight_bytes > self._limits.connection_bytes:
            self._pause_reading(OVER_CONNECTION_BUDGET)
        budget = self._server.budget
        if budget.used > budget.limit:
            budget.wait(self)
            self._pause_reading(OVER_BROKER_BUDGET)

    # -- budgets ---------------------------------------------------------------------------------------------

    def _release(self, size: int) -> None:
        """Release the bytes of an answered request from the memory budgets.

        This is also called after the connection has closed, because the request's bytes were held until then.
        """
        self.in_flight_bytes -= size
        # Reading resumes only at half the limit, so that it does not pause again with the next request.
        if self._read_pauses.reasons and 2 * self.in_flight_bytes <= self._limits.connection_bytes:
            self._read_pauses.resume(OVER_CONNECTION_BUDGET)
        self._server.budget.release(size)

    def resume_within_budget(self) -> None:
        self._read_pauses.resume(OVER_BROKER_BUDGET)

    def pause_writing(self) -> None:
        super().pause_writing()
        self._pause_reading(RESPONSES_UNREAD)
        self._read_permits.block(is_blocked=True)

    def resume_writing(self) -> None:
        super().resume_writing()
        self._read_pauses.resume(RESPONSES_UNREAD)
        self._read_permits.block(is_blocked=False)

    def _pause_reading(self, reason: int) -> None:
        # Never pause another broker. It sends the Raft acknowledgements that pending requests wait for.
        if self._is_open and self.peer.role != "broker":
            self._read_pauses.pause(reason)

    # -- closing ---------------------------------------------------------------------------------------------

    def _on_protocol_error(self, error: ProtocolError) -> None:
        logger.warning("closed %r from %s: %s", self, self.remote, error)
        self.close(error)

    def _on_lost(self, error: Exception | None) -> None:
        self._server._on_connection_lost(self)
        if self._login_attempt is not None and self._server.logins is not None:
            self._server.logins.forget(self)
        if self._is_open:
            self._is_open = False
            self._handler.on_close(self, error)
        self._read_permits.block(is_blocked=False)


class RpcServer:
    """Accepts connections, authenticates them, and passes their requests to a handler.

    Args:
        runtime: Provides the network and randomness.
        local: The identity of this process. ``start`` sets its ``address``.
        secret: The cluster's secret.
        handler: Serves the requests.
        limits: Limits on what peers can make this process hold in memory.
        tls: Provides the certificates, or None if the port does not accept TLS.

    Attributes:
        connections: The connections that have completed the handshake.
        budget: Limits the bytes of unanswered requests on all connections.
        errors: Maps an error's class name to the number of requests that were answered with it.
        quotas: The clients' quotas.
        logins: Verifies the logins of users. While this is None, no user can log in.
    """

    def __init__(
        self,
        runtime: Runtime,
        local: LocalIdentity,
        secret: bytes,
        handler: Handler,
        limits: Limits = Limits(),  # noqa: B008 - frozen
        tls: ServerTls | None = None,
    ) -> None:
        self.runtime = runtime
        self.local = local
        self.secret = secret
        self.handler = handler
        self.limits = limits
        self.tls = tls
        self.connections: set[ServerConnection] = set()
        self.budget = Budget(limits.broker_bytes)
        # This counts the error responses, by the name of the error's class.
        self.errors: dict[str, int] = {}
        self.quotas = ClientQuotas(runtime.clock_s)
        # This stays None until the broker has loaded the user accounts, and users cannot log in before that.
        self.logins: Authenticator | None = None
        self._listener: Listener | None = None
        self._serial = 0
        self._connections_in_handshake: dict[ServerConnection, None] = {}
        """The connections that are still in the handshake, ordered so that the longest-silent one is
        first.
        """
        # The handshakes that were closed since the last warning about them, and the earliest time for the
        # next warning.
        self._evicted_handshakes = 0
        self._next_eviction_warning_s = 0.0
        self._incarnations: dict[int, int] = {}
        self._all_connections_closed: asyncio.Future[None] | None = None

    @property
    def in_flight_bytes(self) -> int:
        """The total size of all unanswered requests."""
        return self.budget.used

    async def start(self, host: str, port: int) -> tuple[str, int]:
        """Listen on (host, port), and return the actual address, which is also stored in ``local``. Port 0
        chooses a free port.

        Raises:
            OSError: The address is in use, or does not belong to this machine.
        """
        self._listener = await self.runtime.network.listen(self.accept, host, port, self.tls)
        address = self._listener.address
        self.local = msgspec.structs.replace(self.local, address=address)
        return address

    async def prepare_tls(self) -> None:
        """Create the certificates ahead of time, before a client needs them."""
        if self._listener is not None:
            await self._listener.prepare_tls()

    def accept(self) -> ServerConnection:
        """Create the protocol for a new connection, on any kind of transport."""
        self._serial += 1
        return ServerConnection(self, self._serial)

    def note_incarnation(self, broker_id: int, incarnation: int) -> None:
        """Record a broker's incarnation (epoch), and fence its older incarnations.

        Their connections are closed, and are rejected from now on.

        Raises:
            StaleIncarnation: A newer incarnation is already known.
        """
        newest = self._incarnations.get(broker_id, incarnation)
        if incarnation < newest:
            raise StaleIncarnation(
                f"incarnation {incarnation} of broker {broker_id} may no longer connect: a newer process "
                f"(incarnation {newest}) has replaced it",
                broker_id=broker_id,
                incarnation=incarnation,
                newest=newest,
            )

        if self._incarnations.get(broker_id) == incarnation:
            return
        self._incarnations[broker_id] = incarnation
        for connection in list(self.connections):
            peer = connection.peer
            if peer.role == "broker" and peer.broker_id == broker_id and peer.incarnation < incarnation:
                logger.warning("closed %s: incarnation %d has connected", peer, incarnation)
                connection.close(
                    StaleIncarnation(f"{peer} was fenced by its newer incarnation {incarnation}")
                )

    def _begin_handshake(self, connection: ServerConnection) -> None:
        """Register a connection that is starting its handshake.

        If too many handshakes are in progress, the longest-silent connection is closed, so that idle
        connections cannot lock others out.
        """
        if len(self._connections_in_handshake) >= self.limits.handshakes_max:
            self._evict_longest_silent_handshake()

        self._connections_in_handshake[connection] = None

    def _evict_longest_silent_handshake(self) -> None:
        """Close the connection whose handshake has been silent the longest. The warning is rate-limited."""
        silent = next(iter(self._connections_in_handshake))
        del self._connections_in_handshake[silent]
        self._evicted_handshakes += 1

        now = self.runtime.clock_s()
        if now >= self._next_eviction_warning_s:
            logger.warning(
                "closed %d connections, the last one from %s: too many handshakes are in progress",
                self._evicted_handshakes,
                silent.remote,
            )
            self._evicted_handshakes = 0
            self._next_eviction_warning_s = now + _EVICTION_LOG_INTERVAL_S
        silent.close(
            ProtocolError("too many handshakes are in progress, and this one had been silent the longest")
        )

    def _continue_handshake(self, connection: ServerConnection) -> None:
        """Record that a connection has made progress in its handshake.

        When too many handshakes are in progress, the connection that has been silent the longest is closed
        first.
        """
        if connection in self._connections_in_handshake:
            del self._connections_in_handshake[connection]
            self._connections_in_handshake[connection] = None

    def _on_connection_opened(self, connection: ServerConnection) -> None:
        self._connections_in_handshake.pop(connection, None)
        self.connections.add(connection)

    def _on_connection_lost(self, connection: ServerConnection) -> None:
        self._connections_in_handshake.pop(connection, None)
        self.budget.forget(connection)
        self.connections.discard(connection)
        if (
            self._all_connections_closed is not None
            and not self.connections
            and not self._connections_in_handshake
        ):
            self._all_connections_closed.set_result(None)
            self._all_connections_closed = None

    async def close(self) -> None:
        """Stop listening and close all connections. Returns once ``on_close`` has been called for each of
        them.
        """
        if self._listener is not None:
            self._listener.close()
            self._listener = None
        for connection in (*self.connections, *self._connections_in_handshake):
            connection.close(ConnectionLost("the server closed"))
        if self.connections or self._connections_in_handshake:
            self._all_connections_closed = asyncio.get_running_loop().create_future()
            await self._all_connections_closed
