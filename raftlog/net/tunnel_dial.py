"""The client end of a connection that is tunnelled through actor calls. See ``tunnel``."""

import asyncio
import uuid
from collections.abc import Callable
from functools import partial
from typing import Final, TypeAlias

from raftlog.errors import ConnectionLost, ProtocolError
from raftlog.net.network import StreamProtocol, ignore_exception
from raftlog.net.tunnel import (
    CALLS_MAX,
    CHUNK_BYTES,
    GONE,
    HOLD_S,
    OPEN,
    RESPONSE_GRACE_S,
    Message,
    TunnelEnd,
    as_protocol,
)
from raftlog.util.shielding import shield

Call: TypeAlias = Callable[[bytes], asyncio.Future[bytes]]
"""A function that makes one actor call, and returns a future for its result. The future is never
cancelled.
"""

_LARGE_RESPONSE_BYTES: Final = CHUNK_BYTES // 2
"""The size of a tunnel response above which the client expects more data to follow.

The client then keeps the maximum number of actor calls pending, so that the server can return that data
without waiting.
"""


async def dial(
    call: Call, protocol_factory: Callable[[], StreamProtocol], peer: str, *, timeout: float
) -> tuple[asyncio.Transport, StreamProtocol]:
    """Open a connection that is tunnelled through actor calls, as ``Network.connect`` does for TCP.

    Args:
        call: Sends a message to the serving side.
        protocol_factory: Creates the protocol.
        peer: A description of the serving side, for log lines.
        timeout: The seconds to wait for the first response.

    Raises:
        ConnectionLost: The call failed or timed out, or the actor has no running broker.
    """
    tunnel = DialedTunnel(call, peer)
    try:
        opened = call(tunnel.opening())
        opened.add_done_callback(ignore_exception)
        async with asyncio.timeout(timeout):
            # The future of an actor call must never be cancelled, so shield it from the timeout.
            first = Message.decode(await shield(opened))
    except TimeoutError:
        raise ConnectionLost(f"{peer} did not respond within {round(timeout, 3):g} s") from None
    except Exception as error:  # Any failure of the call means that there is no connection.
        raise ConnectionLost(f"cannot call {peer}: {_first_line(error)}") from error

    if first.flags & GONE:
        raise ConnectionLost(f"cannot connect through {peer}: the actor has no running broker")
    protocol = as_protocol(protocol_factory())
    tunnel.begin(protocol, first)
    return tunnel, protocol


def _first_line(error: BaseException) -> str:
    """Return the first line of an error's message, without the remote traceback that follows it."""
    lines = str(error).splitlines()
    return lines[0] if lines else type(error).__name__


class DialedTunnel(TunnelEnd):
    """The client end of a tunnel, which makes the actor calls.

    Args:
        call: Makes one actor call.
        peer: A description of the serving side, for log lines.
    """

    def __init__(self, call: Call, peer: str) -> None:
        super().__init__(uuid.uuid4().bytes, peer)
        self._call = call
        self._peer = peer
        self._calls: dict[int, float] = {}
        """Maps the number of each pending call to the time when it was made, oldest first."""
        self._target_pending_calls = 1
        """The number of calls to keep pending, so that the server can return data at any time."""
        self._serial = 0
        self._is_gone = False
        self._answer_timer: asyncio.TimerHandle | None = None

    def opening(self) -> bytes:
        """Return the message that opens the tunnel."""
        return self._message(OPEN)

    def begin(self, protocol: StreamProtocol, first: Message) -> None:
        """Attach the protocol to the opened tunnel, and process the server's first response."""
        self._answer_timer = self._loop.call_later(HOLD_S, self._check_oldest_call)
        self._begin(protocol)
        self._take_answer(first)

    def _send_messages(self) -> None:
        if self._is_gone:
            return
        while not self._ended and len(self._calls) < CALLS_MAX and self._is_message_due():
            self._send()
        # The server can return data only in response to a call, so keep calls pending even with nothing to
        # send.
        while not self._ended and len(self._calls) < self._target_pending_calls:
            self._send()
        # Send the last message even if the maximum number of calls is pending.
        if not self._ended and self._closing and not self._unsent_bytes:
            self._send()

    def _send(self) -> None:
        self._serial += 1
        self._calls[self._serial] = self._loop.time()
        message = self._message()
        try:
            self._call(message).add_done_callback(partial(self._on_call_done, self._serial))
        except Exception as error:  # noqa: BLE001 - any error of a call ends the connection
            self._fail(error)

    def _on_call_done(self, serial: int, future: asyncio.Future[bytes]) -> None:
        del self._calls[serial]
        error = ConnectionLost("cancelled") if future.cancelled() else future.exception()
        if self._ended:
            return
        if error is not None:
            self._fail(error)
            return
        try:
            self._take_answer(Message.decode(future.result()))
        except ProtocolError as wrong:
            self._fail(wrong)

    def _take_answer(self, answer: Message) -> None:
        if answer.flags & GONE or self._is_gone:
            self._is_gone = True
            if not answer.flags & GONE:
                self._receive(answer)
            if not self._calls:  # While calls are pending, the server's last message may still arrive.
                self._fail(ConnectionLost(f"{self._peer} no longer knows the connection"))
            return
        self._target_pending_calls = CALLS_MAX if len(answer.data) > _LARGE_RESPONSE_BYTES else 1
        self._receive(answer)
        self._schedule_send()

    def _check_oldest_call(self) -> None:
        oldest = next(iter(self._calls.values()), None)
        if oldest is not None and self._loop.time() - oldest > HOLD_S + RESPONSE_GRACE_S:
            self._fail(ConnectionLost(f"{self._peer} does not answer"))
        else:
            self._answer_timer = self._loop.call_later(RESPONSE_GRACE_S, self._check_oldest_call)

    def _fail(self, error: BaseException) -> None:
        if not isinstance(error, ConnectionLost):
            error = ConnectionLost(f"{self._peer}: {_first_line(error)}")
        self._finish(error)

    def _finish(self, error: Exception | None) -> None:
        if self._answer_timer is not None:
            self._answer_timer.cancel()
        super()._finish(error)
