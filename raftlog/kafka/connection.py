"""A Kafka client's connection: reads request frames, and writes the responses in request order.

Consecutive Produce requests are pipelined, because appending is synchronous and one disk sync can cover many
of them. The next one starts as soon as all batches of the previous one have been appended. As in Kafka, every
other request starts only when all earlier ones have been answered, and clients may rely on this. A waiting
Fetch would therefore block the requests behind it, so it ends its wait as soon as another request arrives
(:attr:`raftlog.kafka.session.Session.interrupted`).

The memory that a client can make this process use is limited. A frame's buffer grows with the bytes that have
arrived, regardless of the length that the frame claims. Reading pauses while the in-flight requests of this
connection, or of all connections, exceed their limit. While the client does not read its responses, reading
pauses and no request is started. There is also a limit on the incomplete requests and unread responses of all
clients together. When it is exceeded, the connection that holds the most is closed.
"""

from __future__ import annotations

import asyncio
import datetime
import functools
import io
import logging
import math
import struct
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec

from raftlog.errors import AuthenticationFailed, Busy, ProtocolError, RaftlogError, TlsRequired
from raftlog.kafka.apis import APIS, BEFORE_LOGIN, Api, reject_anonymous, unsupported_version
from raftlog.kafka.encoding import NO_TAGS
from raftlog.kafka.entities import API_KEYS, Schema, find_null, load_schema
from raftlog.kafka.errors import refuse
from raftlog.kafka.lengths import check_lengths, skip_header_tags
from raftlog.kafka.partial_frame import PartialFrame
from raftlog.kafka.produce import PendingProduce
from raftlog.kafka.produce_request import FLEXIBLE_VERSION, decode_produce
from raftlog.kafka.session import Session
from raftlog.kafka.write_permits import WritePermits
from raftlog.net.activity import ACTIVE_S
from raftlog.net.budget import REQUEST_BYTES
from raftlog.net.frames import FRAME_BYTES_MAX, Buffer, thread_inbox
from raftlog.net.read_pauses import OVER_BROKER_BUDGET, OVER_CONNECTION_BUDGET, RESPONSES_UNREAD, ReadPauses
from raftlog.net.stream import JOIN_BYTES_MAX
from raftlog.net.tls import break_tls_reference_cycle, client_certificate, is_encrypted
from raftlog.security.client_quotas import PAUSE_MAX_S, PRODUCED
from raftlog.util.step_hooks import run_with_step_hooks

if TYPE_CHECKING:
    from raftlog.kafka.listener import KafkaListener

logger = logging.getLogger("raftlog.kafka")

_LENGTH: Final = struct.Struct(">i")
_LENGTH_AND_API_KEY: Final = struct.Struct(">ih")  # The start of a request: its length and its API key.
# A request header: API key, API version, correlation id, and the length of the client id.
_HEADER: Final = struct.Struct(">hhih")
_RESPONSE: Final = struct.Struct(">ii")  # The start of a response: its length and its correlation id.
_NO_BYTES: Final = memoryview(b"")
_PRODUCE: Final = API_KEYS["produce"]
_AUTHENTICATE: Final = API_KEYS["sasl_authenticate"]
_GROUP_MEMBER_API_KEYS: Final = frozenset(
    API_KEYS[name]
    for name in ("consumer_group_heartbeat", "heartbeat", "join_group", "share_group_heartbeat", "sync_group")
)
"""The API keys of group membership requests. A client that sends them is removed from its group if the
connection is paused for too long.
"""
_REQUEST_BYTES_MAX: Final = 1 << 20
"""The maximum size of any request other than Produce."""
TLS_REQUIRED: Final = TlsRequired(
    "the cluster does not accept connections without TLS: set security.protocol=SSL"
)
FIRST_REQUEST_TIMEOUT_S: Final = 60.0
"""A connection that has not yet sent a complete request is closed after this long without data."""
CLOSE_AFTER_FAILED_LOGIN_S: Final = 1.0
"""The delay between sending the response to a failed login and closing the connection. A client that finds
the connection closed before it reads the response would not report the reason.
"""
_LOGIN_BYTES_MAX: Final = 1 << 16
"""The maximum size of a raw SASL token."""
_WORK_APIS: Final = frozenset(
    {"produce", "fetch", "offset_commit", "join_group", "heartbeat", "consumer_group_heartbeat"}
    | {"share_fetch", "share_acknowledge", "share_group_heartbeat", "txn_offset_commit", "end_txn"}
)
"""The requests with which Kafka clients produce and consume."""


class _Call(msgspec.Struct, eq=False):
    """A request that has not been answered yet.

    Attributes:
        is_raw_token: True for a raw SASL token, which has no request header. Its response has none either.
        produce: the state of a Produce request, from its start until its response has been encoded.
    """

    api: Api
    version: int
    correlation: int
    body: memoryview
    size: int
    is_raw_token: bool = False
    produce: PendingProduce | None = None
    is_done: bool = False
    answer: Sequence[Buffer] = ()


class KafkaConnection(asyncio.BufferedProtocol):
    """An accepted connection from a Kafka client.

    Args:
        listener: the listener that accepted the connection.
        serial: the connection's sequence number within the listener.

    Attributes:
        buffered_bytes: the size of the incomplete request and the unread responses, as of the last count.
        is_encrypted: whether the connection uses TLS.
        last_active_s: the loop time at which the client last sent data.
    """

    def __init__(self, listener: KafkaListener, serial: int) -> None:
        self._listener = listener
        self._serial = serial
        self._limits = listener.limits
        self._budget = listener.budget
        self._quotas = listener.quotas
        self._loop = asyncio.get_running_loop()

        self._transport: asyncio.Transport | None = None
        self._partial_frame: PartialFrame | None = None
        self._is_reading_in_place = False
        """True if the socket is being read directly into the buffer of a partly received request, instead of
        into the shared read buffer.
        """

        # A request waits in the first queue until it may start, and stays in the second until its response is
        # sent. ``_unfinished_request_bytes`` is the size of the unfinished requests, which counts towards the
        # memory limits.
        self._waiting_calls: deque[_Call] = deque()
        self._started_calls: deque[_Call] = deque()
        self._unfinished_request_bytes = 0
        self._pauses: ReadPauses
        self._closed = False
        # The client counts as active until this loop time. Producing or consuming moves it forward.
        self._active_until_s = 0.0
        self._accepted_before_ready = not listener.is_open

        self._session: Session
        self._permits: WritePermits
        self._has_blocked_produce = False
        """True while a Produce request has a batch that cannot be appended yet."""
        self._timer: asyncio.TimerHandle | None = None
        """A single timer that enforces the deadlines of all Produce requests on this connection. The timer
        keeps running even if the request for which it was set completes in time.
        """
        self._timer_at = math.inf

        self._shared_read_buffer = thread_inbox()
        self.buffered_bytes = 0
        self.is_encrypted = False
        self.last_active_s = self._loop.time()
        self._first_request_timer: asyncio.TimerHandle | None = None
        """The timer that closes a silent connection. It is cancelled when the first request arrives."""

    def __hash__(self) -> int:
        # Hash by serial number instead of memory address, so that sets of connections have the same order in
        # every run.
        return self._serial

    def __eq__(self, other: object) -> bool:
        return self is other

    def __repr__(self) -> str:
        session = self._session
        return f"<KafkaConnection {self._serial} {session.client_id!r} from {session.host}:{session.port}>"

    @property
    def client_id(self) -> str:
        """The client id and the client's host, as "id@host"."""
        return f"{self._session.client_id or 'kafka'}@{self._session.host}"

    @property
    def closed(self) -> bool:
        """Whether the connection is closed or closing."""
        return self._closed

    @property
    def is_active(self) -> bool:
        """Whether the client has recently produced or consumed. See :mod:`raftlog.net.activity`."""
        return self._loop.time() < self._active_until_s

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Create the client's session, and close the connection at once if the broker cannot serve it."""
        self._transport = cast(asyncio.Transport, transport)
        self._pauses = ReadPauses(self._transport)
        self._transport.set_write_buffer_limits(high=self._limits.write_buffer_bytes)
        host, port = (transport.get_extra_info("peername") or ("?", 0))[:2]

        self._session = self._listener.session(str(host), int(port))
        self._permits = WritePermits(self._session)
        self.is_encrypted = is_encrypted(transport)
        self._session.connected(self, is_encrypted=self.is_encrypted)

        self._first_request_timer = self._loop.call_later(
            FIRST_REQUEST_TIMEOUT_S, self._check_first_request_timeout
        )
        self._listener.opened(self)

        # Close the connection to make the client retry. Some responses have no way to say "try again later",
        # but every client reconnects after a close.
        if self._accepted_before_ready:
            self.close(Busy("the broker is starting, and has not loaded the permissions yet"))
            return
        if self._listener.tls.is_required and not self.is_encrypted:
            self.close(TLS_REQUIRED)
        self._log_in_with_certificate(transport)

    def _log_in_with_certificate(self, transport: asyncio.BaseTransport) -> None:
        """Authenticate the client as the user that its TLS certificate names, if it has presented one."""
        certificate = client_certificate(transport)
        if certificate is not None:
            try:
                self._session.log_in_with_certificate(certificate)
            except AuthenticationFailed as error:
                self._session.reject_login(error)
                self.close(error)

    def _check_first_request_timeout(self) -> None:
        seconds_left = self.last_active_s + FIRST_REQUEST_TIMEOUT_S - self._loop.time()
        if seconds_left > 0:
            self._first_request_timer = self._loop.call_later(seconds_left, self._check_first_request_timeout)
        else:
            self.close(ProtocolError(f"no request arrived within {FIRST_REQUEST_TIMEOUT_S:.0f} s"))

    def _cancel_first_request_timer(self) -> None:
        if self._first_request_timer is not None:
            self._first_request_timer.cancel()
            self._first_request_timer = None

    # -- reading ---------------------------------------------------------------------------------------------

    def get_buffer(self, sizehint: int) -> memoryview:
        room = None if self._partial_frame is None else self._partial_frame.room()
        self._is_reading_in_place = room is not None
        return self._shared_read_buffer if room is None else room

    def buffer_updated(self, nbytes: int) -> None:
        """Handle newly received bytes: start the requests that are complete, and pause reading if the client
        is over a memory limit or its quota.
        """
        # ``is_closing`` means that the connection is about to close, for example after a failed login.
        if self._closed or self._session.is_closing:
            return
        self.last_active_s = self._loop.time()

        data = b""
        # The bytes went either straight into the buffer of a partly received request, or into the shared read
        # buffer, from which they must be copied.
        if self._is_reading_in_place:
            assert self._partial_frame is not None
            self._partial_frame.received_bytes += nbytes
        else:
            data = self._shared_read_buffer[:nbytes].tobytes()
        try:
            self._split_frames(data)
        except ProtocolError as error:
            self.close(error)
            return

        self._start_ready_calls()
        if self._session.disconnected.done():  # A request was invalid, and has closed the connection.
            return

        if self._unfinished_request_bytes > self._limits.connection_bytes:
            self._pauses.pause(OVER_CONNECTION_BUDGET)
        # If all connections together hold too much, pause only those that have unfinished requests.
        if self._budget.used > self._budget.limit and self._unfinished_request_bytes:
            self._budget.wait(self)
            self._pauses.pause(OVER_BROKER_BUDGET)
        if self._quotas.is_set:
            self._pause_for_quota()
        # A partly received request takes memory too. Update this connection's share, and close the largest
        # connections if all of them together buffer too much.
        if self._partial_frame is not None or self.buffered_bytes:
            self._enforce_buffer_limit()

    def _split_frames(self, data: bytes) -> None:
        """Split received bytes into frames, queue the complete ones, and keep the start of the next one."""
        partial = self._partial_frame
        position = 0
        end = len(data)
        view = memoryview(data)

        # ``prefix`` is the part of a frame that must have arrived before its size can be validated.
        if self._session.expects_raw_sasl_tokens:
            prefix = _LENGTH
            frame_size: Callable[[Buffer, int], int] = _token_size
        else:
            prefix = _LENGTH_AND_API_KEY
            frame_size = self._frame_size

        if partial is not None:
            # Copy only the bytes that complete the partial frame. That frame is then copied just once, and
            # the frames after it are not copied at all.
            # A size of 0 means that too little of the frame has arrived to know its size.
            if not partial.size:
                position = partial.fill(prefix.size, data, position)
                if partial.received_bytes < prefix.size:
                    return
                partial.size = frame_size(partial.view(), 0)
            position = partial.fill(partial.size, data, position)
            if partial.received_bytes < partial.size:
                return
            self._partial_frame = None
            self._accept_frame(partial.view()[_LENGTH.size :])

        while end - position >= prefix.size:
            size = frame_size(data, position)
            if size > end - position:
                self._buffer_partial_frame(data, position, size)
                return
            self._accept_frame(view[position + _LENGTH.size : position + size])
            position += size

        # The remaining bytes are too few to give the next frame's size, so pass 0 for it.
        if position < end:
            self._buffer_partial_frame(data, position, 0)

    def _frame_size(self, data: Buffer, position: int) -> int:
        """Return the size of the request frame at ``position``, including its length prefix."""
        length: int
        length, key = _LENGTH_AND_API_KEY.unpack_from(data, position)
        limit = FRAME_BYTES_MAX if key == _PRODUCE else _REQUEST_BYTES_MAX
        if not _HEADER.size <= length <= limit:
            raise ProtocolError(
                f"a request of {length} bytes is not a valid Kafka request: the size must be from "
                f"{_HEADER.size} to {limit} bytes"
            )

        size: int = _LENGTH.size + length
        if size > _REQUEST_BYTES_MAX and self._session.must_log_in:
            raise ProtocolError(
                f"a request of {size} bytes is too large: the limit is {_REQUEST_BYTES_MAX} bytes until the "
                "client has logged in"
            )
        return size

    def _buffer_partial_frame(self, data: bytes, position: int, size: int) -> None:
        """Buffer the start of an incomplete frame. ``size`` is the frame's total size, or 0 if that is not
        known yet.
        """
        partial = self._partial_frame = PartialFrame()
        partial.fill(size or _LENGTH_AND_API_KEY.size, data, position)
        partial.size = size

    def _accept_frame(self, frame: memoryview) -> None:
        """Parse the header of a complete request, given without its length prefix, and queue the request."""
        if self._first_request_timer is not None:
            self._cancel_first_request_timer()

        # After SaslHandshake version 0, the client sends its login messages without request headers.
        if self._session.expects_raw_sasl_tokens:
            self._enqueue_raw_sasl_token(frame)
            return

        key, version, correlation, client_id_length = _HEADER.unpack_from(frame)
        position = _HEADER.size
        api = APIS.get(key)
        if api is None:
            raise ProtocolError(f"API key {key} is not supported")

        if client_id_length > 0:
            try:
                self._session.client_id = str(frame[position : position + client_id_length], "utf-8")
            except UnicodeDecodeError as error:
                raise ProtocolError("the client id is not valid UTF-8") from error
            position += client_id_length

        if not api.lowest <= version <= api.highest:
            if api.name != "api_versions":
                raise ProtocolError(
                    f"{api.name} version {version} is not supported: expected {api.lowest} to {api.highest}"
                )
            # The layout of this version is unknown, so the body is ignored. The response will list the
            # supported versions.
            position = len(frame)
        elif load_schema(key, version).has_request_tags:
            position = skip_header_tags(frame, position)

        # A group member that is paused for long misses its heartbeats, so shorten this connection's quota
        # pauses.
        if key in _GROUP_MEMBER_API_KEYS:
            self._session.pause_max_s = PAUSE_MAX_S
        if key == _PRODUCE and self._quotas.is_set:
            self._session.use_quota(PRODUCED, len(frame))
        # The last argument is the memory that the request holds. REQUEST_BYTES is the overhead of its
        # objects.
        self._enqueue(_Call(api, version, correlation, frame[position:], len(frame) + REQUEST_BYTES))

    def _enqueue_raw_sasl_token(self, frame: memoryview) -> None:
        # A raw SASL token with its length prefix is the body of a SaslAuthenticate v0 request.
        body = memoryview(_LENGTH.pack(len(frame)) + frame)
        call = _Call(
            APIS[_AUTHENTICATE],
            version=0,
            correlation=0,
            body=body,
            size=len(frame) + REQUEST_BYTES,
            is_raw_token=True,
        )
        self._enqueue(call)

    def _enqueue(self, call: _Call) -> None:
        if call.api.name in _WORK_APIS:
            self._active_until_s = self.last_active_s + ACTIVE_S
        self._waiting_calls.append(call)
        self._unfinished_request_bytes += call.size
        self._budget.used += call.size

    # -- serving ---------------------------------------------------------------------------------------------

    def _start_ready_calls(self) -> None:
        started = self._started_calls
        waiting = self._waiting_calls
        while waiting and not self._has_blocked_produce and not self._pauses.reasons & RESPONSES_UNREAD:
            is_produce = waiting[0].api.key == _PRODUCE
            # Only a Produce request may start before the earlier requests have been answered, and only if
            # those are Produce requests too.
            if started and not (is_produce and started[-1].api.key == _PRODUCE):
                self._session.interrupt_wait()
                return
            call = waiting.popleft()
            started.append(call)
            if is_produce and self._permits.refresh():
                self._start_produce(call)
            else:
                self._session.reset_interrupt()
                self._spawn(functools.partial(self._serve, call))

    def _spawn(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._listener.spawn(self._run_with_quota(work) if self._quotas.is_set else work())

    async def _run_with_quota(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run ``work``, and charge the time that it spends on the event loop to the client's quota."""
        await run_with_step_hooks(work(), self._session.begin_step, self._end_step)

    def _end_step(self) -> None:
        self._session.end_step()
        self._pause_for_quota()

    async def _serve(self, call: _Call) -> None:
        """Serve a request other than Produce, and send its response once all earlier ones have been sent."""
        api = call.api
        version = call.version
        try:
            if api.lowest <= version <= api.highest:
                schema = load_schema(api.key, version)
                request = _decode(call, schema)
                response = await self._answer(api, request)
            else:
                # Only ApiVersions is accepted in an unsupported version. Its response lists the versions to
                # retry with.
                schema = load_schema(api.key, 0)
                response = unsupported_version()

            if self._quotas.is_set:
                response = self._with_throttle(response)
            if not call.is_raw_token:
                call.answer = _encode(call.correlation, schema, response)
            # The response to a raw SASL token has no header. After a failed login (``is_closing``), none is
            # sent.
            elif not self._session.is_closing:
                call.answer = [_LENGTH.pack(len(response.auth_bytes)), response.auth_bytes]
        except Exception as error:  # noqa: BLE001 - it must not take the other connections down
            self._fail(call, error)
        finally:
            self._finish(call)
        self._send_finished_responses()

    def _start_produce(self, call: _Call) -> None:
        """Decode a Produce request and append its batches. For speed, this uses no task unless a batch has to
        wait. :meth:`_answer_produces` sends the response later.
        """
        session = self._session
        # Time on the event loop is charged to the client's quota in steps. If a request that has just ended
        # starts this one, a step is already being measured.
        is_timed = self._quotas.is_set and not session.is_in_step
        if is_timed:
            session.begin_step()

        # Take the raw bytes out of the call, which lives until its response is sent, so that they can be
        # freed. Decoding copies the batches.
        body = call.body
        call.body = _NO_BYTES
        try:
            request = decode_produce(call.version, body)
            deadline = self._loop.time() + request.timeout_ms / 1000
            call.produce = PendingProduce(session, self._permits, request, deadline, self._answer_produces)
            # If a batch has to wait, start no later request meanwhile, so that batches stay in order.
            if not call.produce.append_batches():
                self._has_blocked_produce = True
                self._spawn(functools.partial(self._append_blocked, call.produce))
            elif deadline < self._timer_at:
                self._set_timer(deadline)
        except Exception as error:  # noqa: BLE001 - it must not take the other connections down
            self._fail(call, error)
            self._finish(call)
            self._send_finished_responses()

        if is_timed:
            self._end_step()

    async def _append_blocked(self, produce: PendingProduce) -> None:
        await produce.append_remaining_batches()
        self._has_blocked_produce = False
        if produce.deadline < self._timer_at:
            self._set_timer(produce.deadline)
        self._start_ready_calls()
        if self._closed and not self._has_blocked_produce:
            self._drop_waiting_calls()

    def _answer_produces(self) -> None:
        """Send the responses of the finished Produce requests, in request order.

        Also set the timeout timer for the first unfinished request. Later requests need no timer yet, because
        their responses cannot be sent before the response to that request.
        """
        # If quotas are set, the time that this takes on the event loop is charged to the client.
        is_timed = self._quotas.is_set
        if is_timed:
            self._session.begin_step()

        for call in self._started_calls:
            produce = call.produce
            if produce is None:
                continue
            if not produce.is_finished:
                # Set the timeout timer only if the Produce request has appended all its batches, and is
                # waiting for replication. A request that is still appending its batches checks its own
                # deadline.
                if produce.is_appended and produce.deadline < self._timer_at:
                    self._set_timer(produce.deadline)
                break

            call.produce = None
            try:
                body = produce.response()
                # A request with acks=0 gets no response.
                if body is not None:
                    tags = NO_TAGS if call.version >= FLEXIBLE_VERSION else b""
                    size = _RESPONSE.size - _LENGTH.size + len(tags) + len(body)
                    call.answer = (_RESPONSE.pack(size, call.correlation) + tags + body,)
            except Exception as error:  # noqa: BLE001 - it must not take the other connections down
                self._fail(call, error)
            self._finish(call)

        self._send_finished_responses()
        if is_timed:
            self._end_step()

    def _set_timer(self, deadline: float) -> None:
        self._cancel_timer()
        self._timer = self._loop.call_at(deadline, self._time_out_produces)
        self._timer_at = deadline

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self._timer_at = math.inf

    def _time_out_produces(self) -> None:
        # A timer may fire slightly before its time, because the event loop rounds it.
        now = max(self._timer_at, self._loop.time())
        self._cancel_timer()
        for call in self._started_calls:
            produce = call.produce
            if produce is not None and produce.is_appended and not produce.is_finished:
                if produce.deadline > now:
                    self._set_timer(produce.deadline)
                    break
                produce.finish()

    def _fail(self, call: _Call, error: Exception) -> None:
        """Close the connection because a request cannot be answered, and report the error if it is a bug."""
        if not isinstance(error, RaftlogError):
            message = f"error in the handler of {call.api.name} {call.version} for {self!r}"
            self._loop.call_exception_handler({"message": message, "exception": error, "protocol": self})
        self.close(error)

    def _with_throttle(self, response: Any) -> Any:
        """Return the response with its ``throttle_time`` set. A response that is already encoded is returned
        unchanged.
        """
        if not hasattr(response, "throttle_time"):
            return response
        throttle_ms = self._session.throttle_ms()
        if not throttle_ms:
            return response
        return replace(response, throttle_time=datetime.timedelta(milliseconds=throttle_ms))

    async def _answer(self, api: Api, request: Any) -> Any:
        session = self._session
        try:
            # A Produce request gets here only if the client has not logged in.
            if api.handler is None or (session.must_log_in and api.key not in BEFORE_LOGIN):
                return await reject_anonymous(session, request)
            return await api.handler(session, request)
        except RaftlogError as error:
            return refuse(request, error)
        except Exception as bug:
            # The decoder accepts some nulls that the protocol forbids. If the handler failed on a request
            # with such a null, report an invalid request instead of a bug.
            if (invalid := _null_error(api, request)) is not None:
                raise invalid from bug
            raise

    def _send_finished_responses(self) -> None:
        """Send the finished responses in request order, and start the requests that were waiting for them."""
        started = self._started_calls
        buffers: list[Buffer] = []
        while started and started[0].is_done:
            buffers.extend(started.popleft().answer)

        assert self._transport is not None
        if self._closed or self._transport.is_closing():
            # The timer for Produce deadlines outlives the connection, so that the remaining requests can time
            # out and release their memory. Cancel it once the last one has ended.
            if not started:
                self._cancel_timer()
            return

        # Small responses are joined into one write. Large ones are passed on without a copy.
        if len(buffers) == 1:
            self._transport.write(buffers[0])
        elif sum(map(len, buffers)) > JOIN_BYTES_MAX:
            self._transport.writelines(buffers)
        elif buffers:
            self._transport.write(b"".join(buffers))

        if self.buffered_bytes or self._transport.get_write_buffer_size():
            self._enforce_buffer_limit()
        # A login has failed. Close after a delay, so that the client can read the error first.
        if self._session.is_closing:
            self._drop_waiting_calls()
            self._loop.call_later(CLOSE_AFTER_FAILED_LOGIN_S, self.close)
        elif self._waiting_calls:
            self._start_ready_calls()

    # -- limits ----------------------------------------------------------------------------------------------

    def _finish(self, call: _Call) -> None:
        """Mark a request as done, and release its share of the memory limits."""
        call.is_done = True
        self._unfinished_request_bytes -= call.size
        self._budget.release(call.size)
        # Resume only at half of the limit, so that reading does not pause again after the next request.
        if self._pauses.reasons and 2 * self._unfinished_request_bytes <= self._limits.connection_bytes:
            self._pauses.resume(OVER_CONNECTION_BUDGET)

    def _pause_for_quota(self) -> None:
        """Pause reading from the client until its quota allows more requests."""
        if self._quotas.is_set and not self._closed:
            pause_s = self._session.pause_until - self._loop.time()
            if pause_s > 0:
                self._quotas.throttled_s += self._pauses.pause_for_quota(pause_s, self._session.pause_max_s)

    def count_buffered(self) -> None:
        """Update ``buffered_bytes`` of this connection, and the total in the listener."""
        size = 0 if self._partial_frame is None else self._partial_frame.held_bytes
        if self._transport is not None and not self._transport.is_closing():
            size += self._transport.get_write_buffer_size()
        self._listener.buffered_bytes += size - self.buffered_bytes
        self.buffered_bytes = size

    def _enforce_buffer_limit(self) -> None:
        self.count_buffered()
        if self._listener.buffered_bytes > self._limits.broker_bytes:
            self._listener.enforce_buffer_limit()

    def resume_within_budget(self) -> None:
        self._pauses.resume(OVER_BROKER_BUDGET)

    def pause_writing(self) -> None:
        self._pauses.pause(RESPONSES_UNREAD)

    def resume_writing(self) -> None:
        self._pauses.resume(RESPONSES_UNREAD)
        self._start_ready_calls()

    # -- the end ---------------------------------------------------------------------------------------------

    def close(self, error: Exception | None = None) -> None:
        """Close the connection immediately, discarding any unsent data."""
        if self._closed:
            return
        if error is not None:
            logger.warning("closed %r: %s", self, error)
        assert self._transport is not None
        self._transport.abort()
        self._end()

    def connection_lost(self, exc: Exception | None) -> None:
        self._end()
        self._listener.lost(self)
        break_tls_reference_cycle(self._transport)

    def _end(self) -> None:
        self._closed = True
        self._cancel_first_request_timer()
        self._partial_frame = None
        self.count_buffered()
        self._budget.forget(self)
        # Drop the requests that have not started yet, unless they are waiting behind a blocked Produce
        # request. Those must still run, because a producer with acks=0 may disconnect right after sending,
        # and expects its records to be appended.
        if not self._has_blocked_produce:
            self._drop_waiting_calls()
        self._session.end()
        # Keep the timeout timer running if any requests are still in progress. They count against the
        # broker's memory limit until they end, so they must still be able to time out.
        if not self._started_calls:
            self._cancel_timer()

    def _drop_waiting_calls(self) -> None:
        for call in self._waiting_calls:
            self._finish(call)
        self._waiting_calls.clear()


def _null_error(api: Api, request: Any) -> ProtocolError | None:
    """Return the error for a request that has null where the protocol does not allow it, or else None."""
    name = find_null(request)
    return None if name is None else ProtocolError(f"{name} must not be null in a {api.name} request")


def _token_size(data: Buffer, position: int) -> int:
    """Return the size of the raw SASL token at ``position``, including its length prefix."""
    (length,) = _LENGTH.unpack_from(data, position)
    if not 0 <= length <= _LOGIN_BYTES_MAX:
        raise ProtocolError(
            f"{length} bytes is not a valid size for a SASL token: the limit is {_LOGIN_BYTES_MAX} bytes"
        )
    return _LENGTH.size + cast(int, length)


def _decode(call: _Call, schema: Schema) -> Any:
    """Decode the request, and release the call's reference to the raw bytes.

    Raises:
        ProtocolError: the bytes are not a valid request of this version.
    """
    body = call.body
    call.body = _NO_BYTES
    body = check_lengths(schema.step, body)
    try:
        return schema.read(body, 0)[0]
    except Exception as error:  # Catch everything, because kio's decoder raises errors of many classes.
        message = f"{call.api.name} {call.version} cannot be decoded: {type(error).__name__} {error}"
        raise ProtocolError(message) from error


def _encode(correlation: int, schema: Schema, response: Any) -> Sequence[Buffer]:
    """Encode the response frame. A handler may have returned the body already encoded, as a list of
    buffers.
    """
    if response is None:
        return ()
    if isinstance(response, list):
        body: list[Buffer] = response
    else:
        buffer = io.BytesIO()
        schema.write(buffer, response)
        body = [buffer.getvalue()]

    tags = NO_TAGS if schema.has_response_tags else b""
    size = _RESPONSE.size - _LENGTH.size + len(tags) + sum(map(len, body))
    return [_RESPONSE.pack(size, correlation) + tags, *body]
