"""Tunnels a connection through actor calls, for clients that can call a broker's actor but cannot reach its
port.

::

    dialing side                                                  serving side

    ordinary    bytes     call 7: new bytes, bytes read so far    bytes   ordinary
    connection  ------->  -------------------------------------->  -----> connection
                <-------  <--------------------------------------  <-----
                          the call returns when there is data to send,
                          when another call arrives, or after HOLD_S

Each call passes bytes to one method of the broker's actor, and returns bytes. Each end of a tunnel is an
asyncio transport, so everything above it (handshake, frames, limits) works as it does on TCP.

- *Long polling.* If there is nothing to return, the call is held until there is, so a request and its
  response cost one call. Each tunnel has at most HELD_MAX held calls, each for at most HOLD_S. There are at
  most TUNNELS_MAX tunnels, because Ray runs only 1,000 calls of an actor at once.
- *Ordering.* Calls may overtake each other, so messages are numbered and processed in that order.
- *Flow control.* Each side reports how much of the other's stream it has read, and at most WINDOW_BYTES may
  be unread. A message has at most CHUNK_BYTES, which Ray still passes inline rather than through its object
  store.
- *Failure.* If a call fails or does not return, or if a client stops calling, the connection is broken.
  Nothing is retransmitted.
"""

import asyncio
import struct
from collections import deque
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from raftlog.errors import ProtocolError
from raftlog.net.frames import Buffer
from raftlog.net.network import StreamProtocol, deliver

CHUNK_BYTES: Final = 96 * 1024
WINDOW_BYTES: Final = 4 * 1024 * 1024
CALLS_MAX: Final = 4
"""The maximum number of concurrent actor calls for one tunnel."""
HELD_MAX: Final = 2
HOLD_S: Final = 10.0
RESPONSE_GRACE_S: Final = 5.0
"""The extra time, beyond the server's long-poll limit (HOLD_S), that a client waits for an actor call to
return.

After that, the call is considered lost.
"""
TUNNELS_MAX: Final = 128

OPEN: Final = 1
"""The flag that marks a tunnel's first message."""
END: Final = 2
"""The flag that marks the last message of each side."""
GONE: Final = 4
"""The flag in a response which means that the tunnel does not exist, or no longer exists."""

_HEAD: Final = struct.Struct(">16sQQB")
_HIGH_WATER: Final = 64 * 1024


class Message(NamedTuple):
    """One tunnel message, which is the argument or the result of an actor call."""

    tunnel: bytes
    """The tunnel's id: 16 bytes that the dialing side chooses."""
    number: int
    """The message's sequence number. Each side numbers its messages from 0."""
    read: int
    """How many bytes of the other side's stream the sender has read, for flow control."""
    flags: int
    data: bytes

    def encode(self) -> bytes:
        """Encode the message as bytes."""
        return _HEAD.pack(self.tunnel, self.number, self.read, self.flags) + self.data

    @classmethod
    def decode(cls, encoded: bytes) -> Message:
        """Decode a message that :meth:`encode` produced.

        Raises:
            ProtocolError: The bytes are not a valid message.
        """
        if len(encoded) < _HEAD.size:
            raise ProtocolError(
                f"invalid tunnel message of {len(encoded)} bytes: its header alone needs {_HEAD.size}"
            )
        tunnel, number, read, flags = _HEAD.unpack_from(encoded)
        return cls(tunnel, number, read, flags, encoded[_HEAD.size :])


def encode_final_message(tunnel: bytes, flags: int, data: bytes = b"") -> bytes:
    """Encode the response to a call whose tunnel was rejected, has ended or does not exist."""
    return Message(tunnel, number=0, read=0, flags=flags, data=data).encode()


class TunnelEnd(asyncio.Transport):
    """The base class for both ends of a tunnel. Subclasses decide in ``_send_messages`` when to send a
    message.

    Args:
        tunnel: The tunnel's id.
        peer: A description of the other end, for log lines.
    """

    def __init__(self, tunnel: bytes, peer: str) -> None:
        super().__init__({"peername": peer, "tunnel": tunnel})
        self._loop = asyncio.get_running_loop()
        self._tunnel = tunnel
        self._protocol: StreamProtocol

        # The state of the outgoing stream.
        self._unsent_chunks: deque[memoryview] = deque()
        self._unsent_bytes = 0
        self._bytes_sent = 0
        self._bytes_read_by_peer = 0
        self._next_number = 0

        # The state of the incoming stream. Calls can overtake each other, so a message waits here until its
        # number is the ``_expected_number`` one.
        self._out_of_order_messages: dict[int, Message] = {}
        self._expected_number = 0
        self._unread_chunks: deque[bytes] = deque()
        self._unread_bytes = 0
        self._bytes_read = 0
        self._reported_read_bytes = 0
        """How many received bytes this end had read when it last told the peer, for flow control."""
        self._is_reading = True

        self._high_water = _HIGH_WATER
        self._low_water = _HIGH_WATER // 4
        self._write_paused = False
        self._send_scheduled = False
        self._closing = False
        self._ended = False
        """True once the last message has been sent, or the peer can no longer receive it."""

    # -- the transport's interface ---------------------------------------------------------------------------

    def write(self, data: Buffer) -> None:
        if self._closing or not data:
            return
        self._unsent_chunks.append(memoryview(data))
        self._unsent_bytes += len(data)
        if self._unsent_bytes > self._high_water and not self._write_paused:
            self._write_paused = True
            self._protocol.pause_writing()
        self._schedule_send()

    def writelines(self, list_of_data: Iterable[Buffer]) -> None:
        for data in list_of_data:
            self.write(data)

    def get_write_buffer_size(self) -> int:
        return self._unsent_bytes

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        # The defaults are those of asyncio's own transports.
        if high is None:
            high = _HIGH_WATER if low is None else 4 * low
        self._high_water = high
        self._low_water = high // 4 if low is None else low

    def is_closing(self) -> bool:
        return self._closing

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        self._loop.call_soon(self._deliver_and_report)

    def close(self) -> None:
        """Flush all buffered data, then close the tunnel."""
        if not self._closing:
            self._closing = True
            self._schedule_send()

    def abort(self) -> None:
        """Close the tunnel immediately, dropping unsent data."""
        self._closing = True
        self._drop()
        self._schedule_send()

    # -- for subclasses --------------------------------------------------------------------------------------

    def _send_messages(self) -> None:
        """Send the messages that are due and can be sent now."""
        raise AssertionError("subclasses must implement this method")

    def _begin(self, protocol: StreamProtocol) -> None:
        self._protocol = protocol
        protocol.connection_made(self)

    def _schedule_send(self) -> None:
        """Schedule a send for the end of this event loop iteration, so that all writes until then are
        batched.
        """
        if not self._send_scheduled and not self._ended:
            self._send_scheduled = True
            self._loop.call_soon(self._run_scheduled_send)

    def _run_scheduled_send(self) -> None:
        self._send_scheduled = False
        if not self._ended:
            self._send_messages()

    def _is_message_due(self) -> bool:
        """Return whether this end of the tunnel has something to send.

        That is either data that fits into the flow control window, a report of how much it has read, or the
        news that it has closed.
        """
        if self._bytes_read - self._reported_read_bytes > WINDOW_BYTES // 2:
            return True
        if not self._unsent_bytes:
            return self._closing
        return self._bytes_sent - self._bytes_read_by_peer < WINDOW_BYTES

    def _message(self, flags: int = 0) -> bytes:
        """Build the next message, with as much unsent data as the size limit and the window allow."""
        data = self._take_unsent_bytes()
        if self._closing and not self._unsent_bytes:
            flags |= END
            self._finish(None)

        number = self._next_number
        self._next_number += 1
        self._reported_read_bytes = self._bytes_read
        return Message(self._tunnel, number, self._bytes_read, flags, data).encode()

    def _take_unsent_bytes(self) -> bytes:
        """Remove and return the data for the next message: as much as fits into one message and into the flow
        control window, which limits the bytes that the peer has not read yet.
        """
        unacknowledged = self._bytes_sent - self._bytes_read_by_peer
        room = min(CHUNK_BYTES, WINDOW_BYTES - unacknowledged)
        pieces = []
        while room > 0 and self._unsent_chunks:
            piece = self._unsent_chunks.popleft()
            if len(piece) > room:
                self._unsent_chunks.appendleft(piece[room:])
                piece = piece[:room]
            pieces.append(piece)
            room -= len(piece)

        data = b"".join(pieces)
        self._bytes_sent += len(data)
        self._unsent_bytes -= len(data)
        if self._write_paused and self._unsent_bytes <= self._low_water:
            self._write_paused = False
            self._loop.call_soon(self._resume_writing)
        return data

    def _resume_writing(self) -> None:
        if not self._ended:
            self._protocol.resume_writing()

    # -- what arrives ----------------------------------------------------------------------------------------

    def _receive(self, message: Message) -> None:
        """Buffer a received message, and process all messages that are next in sequence.

        Raises:
            ProtocolError: The peer has violated the protocol.
        """
        number = message.number
        is_in_range = self._expected_number <= number < self._expected_number + 2 * CALLS_MAX
        if not is_in_range or number in self._out_of_order_messages:
            raise ProtocolError(
                f"received a duplicate or out-of-sequence tunnel message: its number is {number}, but "
                f"the next expected number is {self._expected_number}"
            )

        self._out_of_order_messages[number] = message
        while (
            not self._ended
            and (following := self._out_of_order_messages.pop(self._expected_number, None)) is not None
        ):
            self._expected_number += 1
            self._process_message(following)

    def _process_message(self, message: Message) -> None:
        """Process the peer's next message in sequence: its report of how much it has read, its data, and its
        end flag.
        """
        if not self._bytes_read_by_peer <= message.read <= self._bytes_sent:
            raise ProtocolError(
                f"the peer of a tunnel claims to have read {message.read} bytes, but only {self._bytes_sent} "
                "were sent"
            )
        self._bytes_read_by_peer = message.read

        if message.data:
            self._unread_chunks.append(message.data)
            self._unread_bytes += len(message.data)
            if self._unread_bytes > WINDOW_BYTES:
                raise ProtocolError(
                    f"the peer of a tunnel sent more than its window allows: {self._unread_bytes} bytes "
                    f"are unread, and the limit is {WINDOW_BYTES}"
                )
            self._deliver()

        if message.flags & END:
            # Deliver the remaining data even if reading is paused. The protocol may have paused until the
            # peer reads its responses, and a peer that has closed will never read them.
            self._deliver(even_if_paused=True)
            if not self._closing:
                self._protocol.eof_received()
            self._finish(None)

    def _deliver(self, *, even_if_paused: bool = False) -> None:
        while self._unread_chunks and (self._is_reading or self._closing or even_if_paused):
            data = self._unread_chunks.popleft()
            self._unread_bytes -= len(data)
            self._bytes_read += len(data)
            if not self._closing:
                deliver(self._protocol, data)

    def _deliver_and_report(self) -> None:
        self._deliver()
        self._schedule_send()

    # -- closing ---------------------------------------------------------------------------------------------

    def _drop(self) -> None:
        self._unsent_chunks.clear()
        self._unsent_bytes = 0

    def _finish(self, error: Exception | None) -> None:
        """End the tunnel: drop all buffers, and notify the protocol that the connection is lost."""
        if self._ended:
            return
        self._ended = self._closing = True
        self._drop()
        self._out_of_order_messages.clear()
        self._unread_chunks.clear()
        self._loop.call_soon(self._protocol.connection_lost, error)


def as_protocol(made: Any) -> StreamProtocol:
    """Assert that a protocol factory returned a stream protocol, and return that protocol."""
    assert isinstance(made, asyncio.Protocol | asyncio.BufferedProtocol), "a tunnel needs a stream protocol"
    return made
