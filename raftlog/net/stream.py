"""The code that both ends of a connection share: reading and writing frames, and backpressure.

A write on uvloop is a system call of about 5 us, so writes are batched adaptively. A single frame is sent
immediately. Further frames in the same event loop iteration are buffered, and sent together at its end.
Frames that are written while received frames are being processed are sent together after the last received
one.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Final, cast

import msgspec

from raftlog.errors import ConnectionLost, ProtocolError
from raftlog.net.frames import FRAME_BYTES_MAX, HANDSHAKE_BYTES_MAX, Buffer, Frame, FrameParser
from raftlog.net.tls import break_tls_reference_cycle

logger = logging.getLogger("raftlog.net")

JOIN_BYTES_MAX: Final = 32 * 1024
"""The maximum total size of outgoing frames that are copied into one buffer before they are sent.

Up to this size, a copy is cheaper than many iovecs. Beyond it, the buffers are passed to the transport as
they are.
"""
COLLECT_BYTES_MAX: Final = 1024 * 1024
"""Once the buffered frames exceed this size, they are sent without waiting for the end of the event loop
iteration.
"""


class Limits(msgspec.Struct, frozen=True):
    """Limits on everything that a peer can make this process hold in memory.

    Reading from a connection pauses while any of these holds:

    - The connection has more than ``connection_bytes`` of unanswered requests.
    - It has more than ``write_buffer_bytes`` of responses that the peer has not read.
    - The whole broker has more than ``broker_bytes`` of unanswered requests, and this connection has some of
      them.

    Reading resumes below half of each limit. One frame per connection, of at most ``frame_bytes_max``, may
    exceed the limits. Connections between brokers are never paused: they carry the Raft acknowledgements
    without which the pending requests could never be answered. Raft's in-flight windows limit those
    connections instead.
    """

    frame_bytes_max: int = FRAME_BYTES_MAX
    connection_bytes: int = 32 * 1024 * 1024
    broker_bytes: int = 256 * 1024 * 1024
    write_buffer_bytes: int = 1024 * 1024
    handshake_bytes: int = HANDSHAKE_BYTES_MAX
    handshake_seconds: float = 5.0
    handshakes_max: int = 256
    """The maximum number of connections that may be in the handshake at the same time."""
    linger_seconds: float = 5.0
    """How long a closing connection may take to flush its buffered data."""


class FrameStream(asyncio.BufferedProtocol):
    """An asyncio protocol that reads and writes frames. Subclasses define ``_on_frame``, ``_on_chunk_end``,
    ``_on_protocol_error`` and ``_on_lost``."""

    __slots__ = (
        "_closing",
        "_collected_buffers",
        "_collected_bytes",
        "_corked",
        "_drain_waiters",
        "_handshake_bytes_left",
        "_limits",
        "_loop",
        "_on_frame",
        "_parser",
        "_reason",
        "_timer",
        "_transport",
        "_write_paused",
    )

    def __init__(self, limits: Limits) -> None:
        self._loop = asyncio.get_running_loop()
        self._limits = limits
        self._parser = FrameParser(limits.handshake_bytes)
        self._handshake_bytes_left = limits.handshake_bytes
        self._transport: asyncio.Transport | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._closing = False
        self._reason: Exception | None = None
        self._corked = False
        self._collected_buffers: list[Buffer] = []
        self._collected_bytes = 0
        self._write_paused = False
        self._drain_waiters: list[asyncio.Future[None]] = []
        self._on_frame: Callable[[Frame], None]

    # -- what subclasses add ---------------------------------------------------------------------------------

    def _on_chunk_end(self) -> None:
        """Run after all frames of a received chunk have been processed (a hook for subclasses)."""

    def _on_protocol_error(self, error: ProtocolError) -> None:
        """Handle a protocol violation by the peer. The subclass must close the connection."""

    def _on_lost(self, error: Exception | None) -> None:
        """Run when the connection has ended (a hook for subclasses)."""

    # -- reading ---------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=self._limits.write_buffer_bytes)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._parser.buffer()

    def buffer_updated(self, nbytes: int) -> None:
        """Process the ``nbytes`` bytes that the transport has received, and dispatch every complete frame."""
        if self._closing:
            return

        # Collect the frames that are written while this chunk is processed, and send them together at its
        # end.
        was_corked = self._corked
        self._corked = True
        try:
            # Before the peer has authenticated, it may send only a limited number of bytes.
            if self._handshake_bytes_left >= 0:  # The value is -1 once the handshake is complete.
                self._count_handshake_bytes(nbytes)
            parser = self._parser
            parser.filled(nbytes)
            while not self._closing and (frame := parser.next()) is not None:
                self._on_frame(frame)
        except ProtocolError as error:
            self._on_protocol_error(error)
        finally:
            # This hook lets the server pause reading if the chunk's requests have exceeded a memory budget.
            self._on_chunk_end()

        self._corked = was_corked
        if self._collected_buffers:
            self._flush()

    def _count_handshake_bytes(self, size: int) -> None:
        self._handshake_bytes_left -= size
        if self._handshake_bytes_left < 0:
            raise ProtocolError(
                f"received more than {self._limits.handshake_bytes} bytes before the handshake ended"
            )

    def _allow_handshake(self, more: int) -> None:
        """Allow ``more`` additional bytes to be read before the handshake completes."""
        self._handshake_bytes_left += more
        self._parser.frame_bytes_max = more

    def _handshake_done(self) -> None:
        """Lift the handshake's size limits and cancel its timer, now that it is complete."""
        self._handshake_bytes_left = -1
        self._parser.frame_bytes_max = self._limits.frame_bytes_max
        self._cancel_timer()

    # -- writing ---------------------------------------------------------------------------------------------

    @property
    def buffered_bytes(self) -> int:
        """The number of bytes that were written but not sent yet. This is 0 once the connection is
        closing.
        """
        transport = self._transport
        if transport is None or self._closing:  # uvloop raises an exception if the transport is closed.
            return 0
        return self._collected_bytes + transport.get_write_buffer_size()

    def _write(
        self, head: bytes, payload: Sequence[Buffer], size: int, *, skip_batching: bool = False
    ) -> None:
        """Write one frame. ``size`` is the size of ``payload``, whose buffers must not be modified
        afterwards.

        ``skip_batching`` means that the caller expects no other frame in this event loop iteration, so no
        write batching is set up.
        """
        # While the stream is "corked", frames are collected and sent together later, to save system calls.
        if self._corked:
            collected = self._collected_buffers
            collected.append(head)
            if size:
                collected.extend(payload)
            self._collected_bytes += len(head) + size
            if self._collected_bytes > COLLECT_BYTES_MAX:
                self._flush()
            return

        transport = self._transport
        assert transport is not None, "write before the connection was made"
        if not size:
            transport.write(head)
        # Pass a large payload on without copying it. For a small one, a copy is cheaper than several buffers.
        elif size > JOIN_BYTES_MAX:
            transport.writelines((head, *payload))
        else:
            transport.write(b"".join((head, *payload)))

        # This frame was sent at once. Collect any further ones until the end of this event loop iteration.
        if not skip_batching:
            self._corked = True
            self._loop.call_soon(self._uncork)

    def _uncork(self) -> None:
        self._corked = False
        self._flush()

    def _flush(self) -> None:
        collected = self._collected_buffers
        if not collected:
            return
        transport = self._transport
        size = self._collected_bytes
        self._collected_bytes = 0
        self._collected_buffers = []
        if transport is None or transport.is_closing():
            return
        if size > JOIN_BYTES_MAX:
            transport.writelines(collected)
        else:
            transport.write(b"".join(collected))

    def pause_writing(self) -> None:
        self._write_paused = True

    def resume_writing(self) -> None:
        self._write_paused = False
        self._wake_drainers()

    async def drain(self) -> None:
        """Wait until the write buffer is no longer above its high-water mark. Returns immediately on a closed
        connection.
        """
        if self._write_paused and not self._closing:
            waiter = self._loop.create_future()
            self._drain_waiters.append(waiter)
            await waiter

    def _wake_drainers(self) -> None:
        waiters = self._drain_waiters
        self._drain_waiters = []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)

    # -- closing ---------------------------------------------------------------------------------------------

    def _start_timer(self, seconds: float, callback: Callable[[], None]) -> None:
        self._cancel_timer()
        self._timer = self._loop.call_later(seconds, callback)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _shut(self, reason: Exception | None, *, flush: bool) -> None:
        """Start closing the connection. ``_on_lost`` is called later. Without ``flush``, unsent data is
        dropped.
        """
        if self._closing:
            return
        self._closing = True
        self._reason = reason
        transport = self._transport
        if transport is None:
            return
        if flush:
            self._flush()
            self._start_timer(self._limits.linger_seconds, transport.abort)
            transport.close()
        else:
            transport.abort()

    def eof_received(self) -> None:
        """Close the connection after the peer has closed its side.

        Half-closed connections are not supported, so unsent data would never be read and is dropped.
        """
        is_whole = self._parser.is_between_frames
        self._shut(None if is_whole else ConnectionLost("the stream ended inside a frame"), flush=False)

    def connection_lost(self, exc: Exception | None) -> None:
        self._closing = True
        self._cancel_timer()
        self._collected_buffers.clear()
        self._collected_bytes = 0
        self._wake_drainers()
        self._on_lost(self._reason or exc)
        # Break the reference cycle, so that the connection is freed immediately instead of by the garbage
        # collector.
        self._on_frame = _ignore
        break_tls_reference_cycle(self._transport)


def _ignore(_frame: Frame) -> None:
    """Discard a frame that arrives after the connection has ended."""
