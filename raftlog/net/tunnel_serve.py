"""The server ends of connections that are tunnelled through actor calls. See ``tunnel``."""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

from raftlog.errors import Busy, ProtocolError
from raftlog.net.frames import Kind
from raftlog.net.handshake import encode_error, encode_handshake_frame
from raftlog.net.network import StreamProtocol
from raftlog.net.stream import logger
from raftlog.net.tunnel import (
    END,
    GONE,
    HELD_MAX,
    HOLD_S,
    OPEN,
    RESPONSE_GRACE_S,
    TUNNELS_MAX,
    Message,
    TunnelEnd,
    as_protocol,
    encode_final_message,
)

SILENT_S: Final = HOLD_S + RESPONSE_GRACE_S
"""How long a tunnel may go without any actor call before the server closes it.

A live client always has a call pending.
"""


class Tunnels:
    """Holds all open tunnels to one server.

    Args:
        accept: Creates the protocol for a new connection.
    """

    def __init__(self, accept: Callable[[], StreamProtocol]) -> None:
        self._accept = accept
        self._open: dict[bytes, ServedTunnel] = {}

    def __len__(self) -> int:
        return len(self._open)

    def exchange(self, encoded: bytes) -> asyncio.Future[bytes]:
        """Handle one actor call, and return a future that completes with the response within HOLD_S.

        Raises:
            ProtocolError: The bytes are not a valid tunnel message.
        """
        message = Message.decode(encoded)
        tunnel = self._open.get(message.tunnel)
        if tunnel is not None:
            return tunnel.exchange(message)

        answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        if not message.flags & OPEN:
            answer.set_result(encode_final_message(message.tunnel, GONE))
        elif len(self._open) >= TUNNELS_MAX:
            answer.set_result(_refusal(message.tunnel))
        else:
            tunnel = ServedTunnel(message.tunnel, self._on_tunnel_ended)
            self._open[message.tunnel] = tunnel
            return tunnel.open(as_protocol(self._accept()), message)
        return answer

    def _on_tunnel_ended(self, tunnel: bytes) -> None:
        self._open.pop(tunnel, None)


def _refusal(tunnel: bytes) -> bytes:
    """Build the response that rejects a new tunnel. The client sees it as a rejected handshake."""
    logger.warning("refused a connection: %d tunnels are open", TUNNELS_MAX)
    error = Busy(
        f"the broker already has the maximum of {TUNNELS_MAX} connections through calls of its actor"
    )
    frame = encode_handshake_frame(Kind.REFUSED, encode_error(error))
    return encode_final_message(tunnel, END, frame)


class ServedTunnel(TunnelEnd):
    """The server end of a tunnel, which responds to the actor calls.

    Args:
        tunnel: The tunnel's id.
        gone: Called with the id when the tunnel ends.
    """

    def __init__(self, tunnel: bytes, gone: Callable[[bytes], None]) -> None:
        super().__init__(tunnel, "a call of the actor")
        self._on_end = gone
        self._held_calls: deque[tuple[asyncio.Future[bytes], asyncio.TimerHandle]] = deque()
        self._last_call_time = self._loop.time()
        self._aborted = False
        self._idle_timer = self._loop.call_later(SILENT_S, self._check_idle)

    def open(self, protocol: StreamProtocol, message: Message) -> asyncio.Future[bytes]:
        """Open the tunnel, and respond to its first call immediately."""
        self._begin(protocol)
        answer = self.exchange(message)
        if self._held_calls:
            self._answer()
        return answer

    def exchange(self, message: Message) -> asyncio.Future[bytes]:
        """Receive a message, and hold its call open until there is something to return."""
        answer: asyncio.Future[bytes] = self._loop.create_future()
        self._last_call_time = self._loop.time()
        timer = self._loop.call_later(HOLD_S, self._on_hold_timeout, answer)
        self._held_calls.append((answer, timer))
        try:
            self._receive(message)
        except ProtocolError as error:
            logger.warning("closed a tunnel: %s", error)
            self._finish(error)
        self._schedule_send()
        return answer

    def abort(self) -> None:
        self._aborted = True
        super().abort()

    def _send_messages(self) -> None:
        while (
            self._held_calls
            and not self._ended
            and (self._is_message_due() or len(self._held_calls) > HELD_MAX)
        ):
            self._answer()
        if self._aborted:
            self._finish(None)

    def _answer(self) -> None:
        answer, timer = self._held_calls.popleft()
        timer.cancel()
        encoded = self._message()
        if not answer.done():  # The caller may have been cancelled.
            answer.set_result(encoded)

    def _on_hold_timeout(self, answer: asyncio.Future[bytes]) -> None:
        """Respond to a call that has been held for HOLD_S. It is the oldest call, because all are held for
        the same time.
        """
        if not self._held_calls:
            return
        oldest_answer, _ = self._held_calls[0]
        if oldest_answer is answer:
            self._answer()

    def _check_idle(self) -> None:
        if not self._held_calls and self._loop.time() - self._last_call_time >= SILENT_S:
            self.abort()
        else:
            self._idle_timer = self._loop.call_later(SILENT_S, self._check_idle)

    def _finish(self, error: Exception | None) -> None:
        if self._ended:
            return
        super()._finish(error)
        self._idle_timer.cancel()
        self._on_end(self._tunnel)
        while self._held_calls:
            answer, timer = self._held_calls.popleft()
            timer.cancel()
            if not answer.done():
                answer.set_result(encode_final_message(self._tunnel, GONE))
