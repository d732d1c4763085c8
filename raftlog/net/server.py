"""The accepting side: a server, its connections, and the reply to each request.

Everything is synchronous on the event loop: a received chunk is divided into frames, and each is decoded and
passed to the :class:`Handler`, without a task for any of them. A handler that needs time keeps the
:class:`Reply` and answers later, in any order.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, Final, Protocol, cast

import msgspec

from raftlog.ensure import ensure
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
)
from raftlog.net.network import Listener, Runtime
from raftlog.net.read_pauses import ANSWERS_UNREAD, OVER_BROKER_BUDGET, OVER_CONNECTION_BUDGET, ReadPauses
from raftlog.net.read_turns import ReadTurns
from raftlog.net.rpc import HEADER_BYTES_MAX, ProduceRequest, Request, Struct, WireError
from raftlog.net.rpc_queues import SettleTasksRequest
from raftlog.net.stream import FrameStream, Limits, logger
from raftlog.net.tls import ServerTls, is_encrypted, is_private
from raftlog.security.client_quotas import FETCHED, LOOP_TIME, PRODUCED, ClientQuotas
from raftlog.security.login import OAUTHBEARER, Attempt, Authenticator
from raftlog.security.users import TRUSTED, Client

_REPORT_S: Final = 10.0
"""How often the log may say that connections were closed because of others."""
_REQUEST_DECODERS: Final = {api: msgspec.msgpack.Decoder(cls) for api, cls in REQUESTS.items()}
_ONE_WAY_DECODERS: Final = {api: msgspec.msgpack.Decoder(cls) for api, cls in ONE_WAY.items()}
_REQUEST: Final = int(Kind.REQUEST)
_ONE_WAY: Final = int(Kind.ONE_WAY)
_RESPONSE: Final = int(Kind.RESPONSE)
_PART: Final = int(Kind.PART)
_ERROR: Final = int(Kind.ERROR)


class Handler(Protocol):
    """Serves the requests. All methods are synchronous and called on the event loop."""

    def on_open(self, connection: ServerConnection) -> None:
        """The handshake is complete. Raising RaftlogError refuses the peer; ``on_close`` is then not
        called."""

    def on_request(
        self, connection: ServerConnection, request: Request[Any], payload: memoryview, reply: Reply
    ) -> None:
        """Serve ``request``, and answer through ``reply`` now or later. A RaftlogError raised here becomes
        the answer."""

    def on_one_way(self, connection: ServerConnection, message: Struct, payload: memoryview) -> None:
        """Handle a message that has no answer."""

    def on_close(self, connection: ServerConnection, error: Exception | None) -> None:
        """The connection has ended; ``error`` is None if the peer closed it normally."""


class Reply(Protocol):
    """The answer to one request: any number of parts, then exactly one of ``ok`` and ``fail``."""

    @property
    def connection(self) -> ServerConnection | None:
        """The connection of the request; None once it is answered, and if no native client has sent it."""

    @property
    def is_done(self) -> bool:
        """Whether the request is answered."""

    def ok(self, response: Struct, payload: Sequence[Buffer] = ()) -> None:
        """Answer with ``response`` and ``payload``, whose buffers must not change afterwards."""

    def part(self, response: Struct, size: int) -> None:
        """Send a part of the answer; :meth:`ok` has to follow. ``size`` bytes of the request are no longer
        needed."""

    def fail(self, error: RaftlogError) -> None:
        """Answer with an error. The other side raises the same class."""

    def refusal(self, error: RaftlogError) -> WireError:
        """Encode an error and count it among the answered errors."""


class ConnectionReply:
    """The :class:`Reply` to a request that came through a connection. If that has closed meanwhile, the
    answer is dropped."""

    __slots__ = ("_api", "_bytes", "_connection", "_correlation")

    def __init__(self, connection: ServerConnection, api: int, correlation: int, size: int) -> None:
        self._connection: ServerConnection | None = connection
        self._api = api
        self._correlation = correlation
        self._bytes = size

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
        assert connection is not None, "a part after the whole"
        ensure(0 <= size < self._bytes, "the rest of the request is still to be answered")
        connection._respond(_PART, self._api, self._correlation, response, ())
        self._bytes -= size
        connection._release(size)

    def fail(self, error: RaftlogError) -> None:
        self._send(_ERROR, self.refusal(error), ())

    def refusal(self, error: RaftlogError) -> WireError:
        connection = self._connection
        if connection is not None:
            errors, name = connection._server.errors, type(error).__name__
            errors[name] = errors.get(name, 0) + 1
        return encode_error(error)

    def _send(self, kind: int, header: Struct, payload: Sequence[Buffer]) -> None:
        connection = self._connection
        assert connection is not None, "a request was answered twice"
        is_lone = connection.in_flight_bytes == self._bytes
        connection._respond(kind, self._api, self._correlation, header, payload, is_lone=is_lone)
        self._connection = None  # only now: if encoding had failed, the request could still be answered
        connection._release(self._bytes)


class ServerConnection(FrameStream):
    """An accepted connection.

    Attributes:
        peer: the dialing side, authenticated by the handshake.
        client: who it is, for decisions about what it may do.
        in_flight_bytes: of requests that are not answered yet.
        is_private: nobody can read it on its way.
        host: the address it comes from.
        remote: the same with the port, for log lines.
        rpc_version: agreed in the handshake.
    """

    __slots__ = (
        "_attempt",
        "_handler",
        "_handshake",
        "_is_open",
        "_logging_in",
        "_pauses",
        "_serial",
        "_server",
        "_turns",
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
        self._serial = serial
        self._handler = server.handler
        self._handshake = Handshake(server.local, server.secret, "client", server.runtime.random)
        self._is_open = False
        self._attempt: Attempt | None = None
        self._logging_in: asyncio.Task[None]
        self._pauses: ReadPauses
        self._turns = ReadTurns()
        self.host = self.remote = "?"
        self._on_frame = self._on_hello
        self.in_flight_bytes = 0
        self.rpc_version = 0
        self.peer: Hello
        self.client: Client

    def __hash__(self) -> int:
        return self._serial  # not the address, so that sets of connections have the same order in every run

    def __eq__(self, other: object) -> bool:
        return self is other

    def __repr__(self) -> str:
        return f"<ServerConnection {self._serial} {getattr(self, 'peer', None) or self.remote}>"

    @property
    def closed(self) -> bool:
        """Whether it is closed or closing."""
        return self._closing

    def close(self, error: Exception | None = None) -> None:
        """Close at once and drop what was not sent yet. ``on_close`` gets ``error``."""
        self._shut(error, flush=False)

    @property
    def turns(self) -> ReadTurns | None:
        """At having records read; None: the peer knows the cluster's secret, and waits for none."""
        return None if self.client.is_trusted else self._turns

    def keep_probing(self) -> None:
        """From now on know whether the peer's machine answers."""
        if self._transport is not None:
            reachability.keep_probing(self._transport)

    @property
    def is_read(self) -> bool:
        """Whether what the peer sends is read now."""
        return not self._pauses.reasons

    @property
    def is_reachable(self) -> bool:
        """Whether the peer's machine answers, even if its process does not. False if nobody knows."""
        return self._transport is not None and reachability.is_reachable(self._transport)

    # -- handshake -------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._pauses = ReadPauses(cast(asyncio.Transport, transport))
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
        logger.warning("closed %s: no handshake within %s s", self.remote, self._limits.handshake_seconds)
        self.close(ProtocolError("no handshake in time"))

    def _on_hello(self, frame: Frame) -> None:
        kind, _, version, _, header, _ = frame
        if kind != Kind.HELLO:
            raise ProtocolError(f"expected a hello, got a frame of kind {kind}")
        if version != HANDSHAKE_VERSION:
            self._refuse(
                IncompatibleVersion(f"handshake version {version}; this side speaks {HANDSHAKE_VERSION}")
            )
            return
        peer = self._handshake.receive_hello(header)
        self._server._continue_handshake(self)
        tls = self._server.tls
        if tls is not None and tls.is_required and not self.is_private:
            self._refuse(TlsRequired("this cluster takes no connections without TLS"))
            return
        self._on_frame = self._on_proof
        if peer.user is not None:
            try:
                self._begin_login(peer.role, peer.user)
            except RaftlogError as error:
                self._refuse(error)
                return
        self._write(encode_head(Kind.CHALLENGE, 0, HANDSHAKE_VERSION, 0, self._handshake.hello), (), 0)

    def _on_proof(self, frame: Frame) -> None:
        if frame[0] != Kind.PROOF:
            raise ProtocolError(f"expected a proof, got a frame of kind {frame[0]}")
        handshake = self._handshake
        peer = handshake.peer
        assert peer is not None, "a proof before a hello"
        try:
            handshake.verify(frame[4], dialer=True)
            handshake.agree()
            if peer.role == "broker":
                self._server.note_incarnation(peer.broker_id, peer.incarnation)
            self._open(Client(TRUSTED, self.host, is_trusted=True), handshake.proof(dialer=False))
        except ProtocolError:
            raise
        except RaftlogError as error:
            self._refuse(error)

    def _open(self, client: Client, proof: Proof) -> None:
        """The peer has proved who it is.

        Raises:
            RaftlogError: the handler refuses it.
        """
        peer = self._handshake.peer
        assert peer is not None, "a proof before a hello"
        self.peer = peer
        self.client = client
        self.rpc_version = self._handshake.version
        self._handler.on_open(self)
        self._server._opened(self)
        self._is_open = True
        self._on_frame = self._on_message
        self._handshake_done()
        self._write(encode_head(Kind.WELCOME, 0, HANDSHAKE_VERSION, 0, proof), (), 0)

    def _begin_login(self, role: str, user: str) -> None:
        """Choose how a user has to log in.

        Raises:
            RaftlogError: nobody can now, or not like this.
        """
        logins = self._server.logins
        if logins is None:
            raise Busy("the broker is starting, and does not know the users yet")
        if role != "client":
            raise AuthenticationFailed(f"a {role} has to know the cluster's secret")
        mechanism = logins.find(user)[0] if user else OAUTHBEARER
        self._attempt = logins.begin(mechanism, host=self.host, is_encrypted=self.is_private)
        self._handshake.ask_for_login(mechanism)
        self._allow_handshake(LOGIN_BYTES_MAX)
        self._on_frame = self._on_login

    def _on_login(self, frame: Frame) -> None:
        if frame[0] != Kind.LOGIN:
            raise ProtocolError(f"expected a message of a login, got a frame of kind {frame[0]}")
        self._on_frame = self._on_early
        self._logging_in = self._loop.create_task(self._answer_login(decode_proof(frame[4])))

    def _on_early(self, frame: Frame) -> None:
        raise ProtocolError(f"a frame of kind {frame[0]} before the last one was answered")

    async def _answer_login(self, message: bytes) -> None:
        attempt, logins = self._attempt, self._server.logins
        assert attempt is not None, "a message before the hello"
        assert logins is not None, "a login without users"
        try:
            answer = await attempt.step(message)
            if self._closing:
                return
            if attempt.login is None:
                self._on_frame = self._on_login
                self._write(encode_head(Kind.LOGIN, 0, HANDSHAKE_VERSION, 0, Proof(answer)), (), 0)
                return
            self._handshake.agree()
            self._open(Client(attempt.login.principal, self.host), Proof(answer))
            logins.watch(self, attempt.login)
        except RaftlogError as error:
            if not self._closing:
                self._refuse(error)

    def _refuse(self, error: RaftlogError) -> None:
        peer, logins = self._handshake.peer, self._server.logins
        if logins is not None and self._attempt is not None and isinstance(error, AuthenticationFailed):
            logins.failed(self.host, self._attempt, error)
        else:
            logger.warning("refused %s from %s: %s", peer or "a peer", self.remote, error)
        self._write(encode_head(Kind.REFUSED, 0, HANDSHAKE_VERSION, 0, encode_error(error)), (), 0)
        self._shut(error, flush=True)

    # -- messages --------------------------------------------------------------------------------------------

    def _on_message(self, frame: Frame) -> None:
        kind, api, version, correlation, header, payload = frame
        if version != self.rpc_version:
            raise ProtocolError(f"frame of rpc version {version}; {self.rpc_version} was agreed")
        quotas = self._server.quotas
        began = quotas.clock() if quotas.is_set else None
        if len(header) > HEADER_BYTES_MAX and not self.client.is_trusted:
            self._refuse_long(kind, api, correlation, len(header))
        elif kind == _REQUEST:
            self._on_request(api, correlation, header, payload)
        elif kind == _ONE_WAY:
            self._on_one_way(api, header, payload)
        else:
            raise ProtocolError(f"unexpected frame of kind {kind} from the dialing side")
        if began is not None:
            if api in (ProduceRequest.api, SettleTasksRequest.api):  # these bring results
                self._use_quota(PRODUCED, len(header) + len(payload))
            self._use_quota(LOOP_TIME, quotas.clock() - began)

    def _refuse_long(self, kind: int, api: int, correlation: int, size: int) -> None:
        """Refuse a request that would take long to decode."""
        message = f"a request has at most {HEADER_BYTES_MAX} bytes besides its records, and this one {size}"
        if kind != _REQUEST:
            raise ProtocolError(message)
        self._respond(_ERROR, api, correlation, encode_error(ConfigError(message)), ())

    def _use_quota(self, limit: str, amount: float) -> None:
        """Count what the client has used, and do not read its next requests before it may go on."""
        quotas, peer = self._server.quotas, self.peer
        if peer.role == "client" and (pause_s := quotas.use(self.client, peer.client_id, limit, amount)):
            quotas.throttled_s += self._pauses.pause_for_quota(pause_s)

    def _on_request(self, api: int, correlation: int, header: memoryview, payload: memoryview) -> None:
        decoder = _REQUEST_DECODERS.get(api)
        if decoder is None:
            software = self._handshake.hello.software
            error = IncompatibleVersion(f"no rpc has number {api} in raftlog {software}")
            self._respond(_ERROR, api, correlation, encode_error(error), ())
            return
        try:
            request = decoder.decode(header)
        except UNDECODABLE as cause:
            raise ProtocolError(f"invalid request of rpc {api}: {cause}") from cause
        size = REQUEST_BYTES + PREFIX_BYTES + len(header) + len(payload)
        self.in_flight_bytes += size
        self._server.budget.used += size
        reply = ConnectionReply(self, api, correlation, size)
        try:
            self._handler.on_request(self, request, payload, reply)
        except RaftlogError as refusal:
            if reply.is_done:
                self._report("on_request", refusal)
            else:
                reply.fail(refusal)
        except Exception as bug:  # noqa: BLE001 - a bug must not take the connection down
            self._report("on_request", bug)
            if not reply.is_done:
                reply.fail(RaftlogError(f"internal error of the broker: {bug!r}"))

    def _on_one_way(self, api: int, header: memoryview, payload: memoryview) -> None:
        try:
            message = _ONE_WAY_DECODERS[api].decode(header)
        except (KeyError, *UNDECODABLE) as cause:
            raise ProtocolError(f"invalid one-way message {api}: {cause}") from cause
        try:
            self._handler.on_one_way(self, message, payload)
        except Exception as bug:  # noqa: BLE001 - one message must not take the connection down
            self._report("on_one_way", bug)

    def _report(self, where: str, error: Exception) -> None:
        """Report an error of the handler through the event loop, so that the simulator sees it too."""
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
        is_lone: bool = False,
    ) -> None:
        if self._closing:
            return
        size = sum(map(len, payload)) if payload else 0
        if size and self._server.quotas.is_set:
            self._use_quota(FETCHED, size)
        head = encode_head(kind, api, self.rpc_version, correlation, header, size)
        self._write(head, payload, size, is_lone=is_lone)

    def _on_chunk_end(self) -> None:
        if self._is_open:
            self._check_budgets()

    # -- budgets ---------------------------------------------------------------------------------------------

    def _check_budgets(self) -> None:
        if self.in_flight_bytes > self._limits.connection_bytes:
            self._pause(OVER_CONNECTION_BUDGET)
        budget = self._server.budget
        if budget.is_exceeded and self.in_flight_bytes:
            budget.wait(self)
            self._pause(OVER_BROKER_BUDGET)

    def _release(self, size: int) -> None:
        """A request was answered. This is also called after the connection has closed, because the request's
        bytes were held until then."""
        self.in_flight_bytes -= size
        if self._pauses.reasons and 2 * self.in_flight_bytes <= self._limits.connection_bytes:
            self._pauses.resume(OVER_CONNECTION_BUDGET)
        self._server.budget.release(size)

    def resume_within_budget(self) -> None:
        self._pauses.resume(OVER_BROKER_BUDGET)

    def pause_writing(self) -> None:
        super().pause_writing()
        self._pause(ANSWERS_UNREAD)
        self._turns.block(is_blocked=True)

    def resume_writing(self) -> None:
        super().resume_writing()
        self._pauses.resume(ANSWERS_UNREAD)
        self._turns.block(is_blocked=False)

    def _pause(self, reason: int) -> None:
        if self._is_open and self.peer.role != "broker":
            self._pauses.pause(reason)

    # -- the end ---------------------------------------------------------------------------------------------

    def _on_protocol_error(self, error: ProtocolError) -> None:
        logger.warning("closed %r from %s: %s", self, self.remote, error)
        self.close(error)

    def _on_lost(self, error: Exception | None) -> None:
        self._server._lost(self)
        if self._attempt is not None and self._server.logins is not None:
            self._server.logins.forget(self)
        if self._is_open:
            self._is_open = False
            self._handler.on_close(self, error)
        self._turns.block(is_blocked=False)


class RpcServer:
    """Accepts connections, authenticates them and passes their requests to a handler.

    Args:
        runtime: network and randomness.
        local: this process; ``start`` sets ``address``.
        secret: the cluster's.
        handler: serves the requests.
        limits: on what peers can make this process hold in memory.
        tls: the certificates; None: the port takes no connections with TLS.

    Attributes:
        connections: those that have completed the handshake.
        budget: for the bytes of unanswered requests on all connections.
        errors: class name -> number of requests answered with that error.
        quotas: of the clients.
        logins: checks the logins of users; None: nobody can log in yet.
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
        self.errors: dict[str, int] = {}
        self.quotas = ClientQuotas(runtime.clock_s)
        self.logins: Authenticator | None = None
        self._listener: Listener | None = None
        self._serial = 0
        self._handshaking: dict[ServerConnection, None] = {}
        """Those that were silent for longest come first."""
        self._given_way = 0
        self._quiet_until = 0.0
        self._incarnations: dict[int, int] = {}
        self._all_lost: asyncio.Future[None] | None = None

    @property
    def in_flight_bytes(self) -> int:
        """Bytes of all unanswered requests."""
        return self.budget.used

    async def start(self, host: str, port: int) -> tuple[str, int]:
        """Listen on (host, port), port 0 for a free one. Returns the address and sets it in ``local``.

        Raises:
            OSError: the address is in use, or does not belong to this machine.
        """
        self._listener = await self.runtime.network.listen(self.accept, host, port, self.tls)
        address = self._listener.address
        self.local = msgspec.structs.replace(self.local, address=address)
        return address

    async def prepare_tls(self) -> None:
        """Make the certificates before a client needs them."""
        if self._listener is not None:
            await self._listener.prepare_tls()

    def accept(self) -> ServerConnection:
        """Make the protocol for a new connection, over whatever transport."""
        self._serial += 1
        return ServerConnection(self, self._serial)

    def note_incarnation(self, broker_id: int, incarnation: int) -> None:
        """Note that this incarnation of a broker exists. Connections of older ones are closed, and refused
        from now on.

        Raises:
            StaleIncarnation: a newer one is known.
        """
        newest = self._incarnations.get(broker_id, incarnation)
        if incarnation < newest:
            raise StaleIncarnation(
                f"broker {broker_id} has a newer process (incarnation {newest}, this is {incarnation})",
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
                connection.close(StaleIncarnation(f"{peer} was shut out by its incarnation {incarnation}"))

    def _begin_handshake(self, connection: ServerConnection) -> None:
        """If too many have not finished theirs, the one that was silent for longest gives way: who only waits
        must not keep others out."""
        if len(self._handshaking) >= self.limits.handshakes_max:
            silent = next(iter(self._handshaking))
            del self._handshaking[silent]
            self._given_way += 1
            now = self.runtime.clock_s()
            if now >= self._quiet_until:
                logger.warning(
                    "closed %d connections, the last one from %s: too many wait in their handshakes",
                    self._given_way,
                    silent.remote,
                )
                self._given_way, self._quiet_until = 0, now + _REPORT_S
            silent.close(ProtocolError("too many handshakes, and this one was silent for longest"))
        self._handshaking[connection] = None

    def _continue_handshake(self, connection: ServerConnection) -> None:
        """The connection is not silent."""
        if connection in self._handshaking:
            del self._handshaking[connection]
            self._handshaking[connection] = None

    def _opened(self, connection: ServerConnection) -> None:
        self._handshaking.pop(connection, None)
        self.connections.add(connection)

    def _lost(self, connection: ServerConnection) -> None:
        self._handshaking.pop(connection, None)
        self.budget.forget(connection)
        self.connections.discard(connection)
        if self._all_lost is not None and not self.connections and not self._handshaking:
            self._all_lost.set_result(None)
            self._all_lost = None

    async def close(self) -> None:
        """Stop listening and close all connections. Returns when ``on_close`` was called for each."""
        if self._listener is not None:
            self._listener.close()
            self._listener = None
        for connection in (*self.connections, *self._handshaking):
            connection.close(ConnectionLost("the server closed"))
        if self.connections or self._handshaking:
            self._all_lost = asyncio.get_running_loop().create_future()
            await self._all_lost
