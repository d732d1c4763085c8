"""Simulated transports: how a connection of the simulated network handles bytes.

Each direction of a connection is a :class:`Pipe`::

    write -> [sender's buffer] -> [in flight] -> (delay) -> [arrived] -> data_received
                                  `--- at most a window of bytes ---'

Bytes beyond the window wait in the sender's buffer. So ``pause_writing`` and ``resume_writing`` are called as
on a real transport whose receiver does not read. Chunks are split and joined at random. The simulation fails
if a buffer changes between ``write`` and its departure.

Network cuts, clogs (long delays) and dead nodes take effect when bytes *arrive*. If packets are being dropped
at that moment, the bytes arrive after the cut has healed.
"""

import asyncio
import random
from collections import deque
from collections.abc import Iterable
from contextvars import Context
from typing import Any, Final

from raftlog.net.frames import Buffer
from raftlog.net.network import StreamProtocol, deliver
from simulator.environment.loop import SimLoop, SimNode

CHUNK_BYTES_MAX: Final = 64 * 1024
ODD_CHUNK_PROBABILITY: Final = 0.1
PROBE_SECONDS: Final = 1.0
PROBES_MAX: Final = 900
"""A connection breaks after this many unanswered retransmissions. At one per second, that takes 15
minutes.
"""
DEFAULT_HIGH_WATER: Final = 64 * 1024


class Link:
    """One direction between two nodes.

    Attributes:
        latency: the minimum and maximum delay, in seconds.
        is_cut: everything is dropped.
        clogged_until: loop time before which nothing arrives.
        read_rate: bytes per second that the receiver reads from each connection, or None for no limit.
    """

    __slots__ = ("clogged_until", "is_cut", "latency", "read_rate")

    def __init__(self, latency: tuple[float, float]) -> None:
        self.latency = latency
        self.is_cut = False
        self.clogged_until = 0.0
        self.read_rate: float | None = None


class StreamEvent:
    """An event (open, end of stream or reset) that travels through a pipe in order with the bytes."""

    __slots__ = ("error", "name")

    def __init__(self, name: str, error: Exception | None = None) -> None:
        self.name = name
        self.error = error


OPENED: Final = StreamEvent("opened")
END: Final = StreamEvent("end")


def reset(why: str) -> StreamEvent:
    """Return the event for a connection that the peer's operating system has reset."""
    return StreamEvent("reset", ConnectionResetError(why))


class Pipe:
    """One direction of a connection, from ``sender`` to ``receiver``."""

    __slots__ = (
        "_acks_owed",
        "_arrived",
        "_buffer",
        "_in_flight",
        "_in_window",
        "_last_arrival",
        "_loop",
        "_network_context",
        "_overdue",
        "_probes",
        "_random",
        "_window",
        "back",
        "buffer_bytes",
        "forth",
        "is_finished",
        "receiver",
        "sender",
    )

    def __init__(
        self, loop: SimLoop, rng: random.Random, context: Context, forth: Link, back: Link, window: int
    ) -> None:
        self._loop = loop
        self._random = rng
        self._network_context = context
        self._window = window
        self._buffer: deque[tuple[memoryview, memoryview | None]] = deque()
        self._in_flight: deque[bytes | StreamEvent] = deque()
        self._arrived: deque[bytes | StreamEvent] = deque()
        self._in_window = 0  # bytes in flight or unread
        self._acks_owed = 0  # bytes that were read, but not acknowledged because the reverse link is cut
        self._overdue = 0
        self._probes = 0
        self._last_arrival = 0.0
        self.forth = forth
        self.back = back
        self.buffer_bytes = 0
        self.is_finished = False
        self.sender: SimTransport
        self.receiver: SimTransport

    # -- departure -------------------------------------------------------------------------------------------

    def put(self, data: Buffer) -> None:
        """Add bytes that the sender wrote."""
        if self.is_finished or not len(data):
            return
        view = memoryview(data).cast("B")
        snapshot = None if isinstance(view.obj, bytes) else memoryview(bytes(view))
        self._buffer.append((view, snapshot))
        self.buffer_bytes += len(view)
        self.pump()

    def pump(self) -> None:
        """Send as much as the window allows."""
        while self.buffer_bytes and self._in_window < self._window:
            chunk = self._take(min(self._window - self._in_window, CHUNK_BYTES_MAX, self.buffer_bytes))
            self._in_window += len(chunk)
            self._depart(chunk)
        self.sender._on_pumped()

    def _take(self, limit: int) -> bytes:
        if self._random.random() < ODD_CHUNK_PROBABILITY:
            limit = self._random.randint(1, limit)
        parts: list[bytes | memoryview] = []
        left = limit
        while left:
            view, snapshot = self._buffer.popleft()
            if len(view) > left:
                self._buffer.appendleft((view[left:], None if snapshot is None else snapshot[left:]))
                view = view[:left]
            if snapshot is not None:
                was = snapshot[: len(view)]
                assert view == was, "a buffer was changed after it was given to write()"
            parts.append(view)
            left -= len(view)
        self.buffer_bytes -= limit
        return b"".join(parts)

    def signal(self, news: StreamEvent) -> None:
        """Send a stream event, which arrives after the bytes already in flight. After an end of stream or a
        reset, the pipe sends nothing more.
        """
        if self.is_finished:
            return
        self._depart(news)
        if news is not OPENED:
            self.drop_buffer()
            self.is_finished = True

    def drop_buffer(self) -> None:
        """Drop the bytes that have not been sent yet."""
        self._buffer.clear()
        self.buffer_bytes = 0

    def _depart(self, item: bytes | StreamEvent) -> None:
        self._in_flight.append(item)
        when = self._loop.time() + self._random.uniform(*self.forth.latency)
        self._last_arrival = max(self._last_arrival, when)
        self._schedule(self._last_arrival)

    def _schedule(self, when: float) -> None:
        self._loop.call_at(when, self._arrive, context=self._network_context)

    # -- arrival ---------------------------------------------------------------------------------------------

    def _arrive(self) -> None:
        if self.forth.is_cut:
            self._overdue += 1
            return
        if self._loop.time() < self.forth.clogged_until:
            self._schedule(self.forth.clogged_until)
            return
        item = self._in_flight.popleft()
        receiver = self.receiver
        if receiver.is_gone:
            if item is not END and not self._probes:
                self._probe()
        elif isinstance(item, StreamEvent) and item.name == "reset":
            self._arrived.clear()
            self._arrived.append(item)
            receiver._wake(even_if_paused=True)
        else:
            self._arrived.append(item)
            receiver._wake()

    def _probe(self) -> None:
        """Handle bytes that arrive at a closed or dead endpoint.

        The endpoint's host responds with a reset once it is up and reachable. Until then the sender
        retransmits, as TCP does.
        """
        self._probes += 1
        is_heard = not (self.receiver.is_silent or self.forth.is_cut or self.back.is_cut)
        if is_heard or self._probes > PROBES_MAX:
            self.sender.incoming.interrupt(reset("the peer is gone"))
        elif not self.sender.is_gone:
            when = self._loop.time() + PROBE_SECONDS
            self._loop.call_at(when, self._probe, context=self._network_context)

    def interrupt(self, news: StreamEvent) -> None:
        """Deliver an event from the receiver's own operating system, without travel time."""
        if not self.receiver.is_gone:
            self._arrived.clear()
            self._arrived.append(news)
            self.receiver._wake(even_if_paused=True)

    def heal(self, delay: float) -> bool:
        """Schedule the items that were held up while the link was down to arrive after ``delay`` seconds.
        Return whether there were any.
        """
        overdue, self._overdue = self._overdue, 0
        for _ in range(overdue):
            self._schedule(self._loop.time() + delay)
        return bool(overdue)

    def acknowledge(self, size: int = 0) -> None:
        """Record that ``size`` more bytes were read. They free space in the window unless the reverse link is
        cut."""
        self._acks_owed += size
        if not self.back.is_cut:
            self._in_window -= self._acks_owed
            self._acks_owed = 0
            self.pump()

    @property
    def has_arrivals(self) -> bool:
        return bool(self._arrived)

    @property
    def read_seconds(self) -> float:
        """How long the receiver takes to read the next item."""
        item = self._arrived[0]
        rate = self.forth.read_rate
        return 0.0 if rate is None or isinstance(item, StreamEvent) else len(item) / rate

    def take_arrived(self) -> bytes | StreamEvent:
        """Return the next event or bytes, sometimes joined with the bytes that follow."""
        item = self._arrived.popleft()
        if isinstance(item, StreamEvent) or not self._arrived or self.forth.read_rate is not None:
            return item
        if self._random.random() < 0.5:
            return item
        parts = [item]
        while self._arrived and not isinstance(self._arrived[0], StreamEvent):
            more = self._arrived.popleft()
            assert isinstance(more, bytes)
            parts.append(more)
        return b"".join(parts)


class SimTransport(asyncio.Transport):
    """One end of a simulated connection.

    Attributes:
        node: the node that owns it; ``peer`` is the other end.
        is_gone: it is closed, or its node is dead.
        is_silent: its host is down and does not respond.
    """

    def __init__(
        self,
        node: SimNode,
        context: Context,
        outgoing: Pipe,
        incoming: Pipe,
        extra: dict[str, Any],
    ) -> None:
        super().__init__(extra)
        self.node = node
        self.context = context
        self.is_gone = False
        self.is_silent = False
        self.peer: SimTransport
        self.opened: asyncio.Future[None] | None = None
        self._loop = outgoing._loop
        self.outgoing = outgoing
        self.incoming = incoming
        self._protocol: StreamProtocol | None = None
        self._is_closing = False
        self._is_reading = True
        self._wake_scheduled = False
        self._urgent = False  # a reset is delivered even while reading is paused
        self._high = DEFAULT_HIGH_WATER
        self._low = DEFAULT_HIGH_WATER // 4
        self._write_paused = False
        outgoing.sender = self
        incoming.receiver = self

    def __repr__(self) -> str:
        return f"<SimTransport {self.node.name} to {self.peer.node.name}>"

    # -- the transport's interface ---------------------------------------------------------------------------

    def write(self, data: Buffer) -> None:
        if self._is_closing or not self.node.alive:
            return
        self.outgoing.put(data)
        if self.outgoing.buffer_bytes > self._high and not self._write_paused:
            self._write_paused = True
            self._get().pause_writing()

    def writelines(self, list_of_data: Iterable[Buffer]) -> None:
        for data in list_of_data:
            self.write(data)

    def get_write_buffer_size(self) -> int:
        return self.outgoing.buffer_bytes

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return self._low, self._high

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high = high if high is not None else 4 * low if low is not None else DEFAULT_HIGH_WATER
        self._low = low if low is not None else self._high // 4
        assert 0 <= self._low <= self._high

    def can_write_eof(self) -> bool:
        return False

    def is_closing(self) -> bool:
        return self._is_closing

    def is_reading(self) -> bool:
        return self._is_reading and not self._is_closing

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        self._wake()

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._get()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        assert isinstance(protocol, asyncio.Protocol | asyncio.BufferedProtocol)
        self._protocol = protocol

    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._on_pumped()

    def abort(self) -> None:
        if not self.is_gone and self.node.alive:
            self._is_closing = True
            self._leave(reset("connection reset by peer"))
            if self._protocol is not None:
                self._loop.call_soon(self._protocol.connection_lost, None, context=self.context)

    # -- from the pipes --------------------------------------------------------------------------------------

    def _get(self) -> StreamProtocol:
        assert self._protocol is not None, "the transport has no protocol yet: made() was not called"
        return self._protocol

    def _leave(self, news: StreamEvent) -> None:
        """Close the socket: notify the peer, and reject whatever it still sends. As on Linux, the peer gets a
        reset instead of an end of stream if there are unread bytes."""
        if news is END and self.incoming.has_arrivals:
            news = reset("connection reset by peer")
        self.outgoing.signal(news)
        self.is_gone = True

    def _on_pumped(self) -> None:
        """Resume writing, or finish closing, if enough bytes have left the buffer."""
        left = self.outgoing.buffer_bytes
        if self._write_paused and left <= self._low and not self.is_gone:
            self._write_paused = False
            self._loop.call_soon(self._get().resume_writing, context=self.context)
        if self._is_closing and not left and not self.is_gone:
            self._leave(END)
            self._loop.call_soon(self._get().connection_lost, None, context=self.context)

    def _wake(self, *, even_if_paused: bool = False) -> None:
        """Schedule a callback on this node that passes the received data to the protocol. If the link has a
        read rate, delay the callback by the time that reading takes.
        """
        self._urgent |= even_if_paused
        if not self._wake_scheduled and self._can_deliver():
            self._wake_scheduled = True
            if self.incoming.forth.read_rate is None:
                self._loop.call_soon(self._deliver, context=self.context)
            else:
                self._loop.call_later(self.incoming.read_seconds, self._deliver, context=self.context)

    def _can_deliver(self) -> bool:
        """Return whether received data or an event can be delivered now. A newly opened connection delivers
        nothing until its protocol has been attached.
        """
        is_ready = self._protocol is not None or (self.opened is not None and not self.opened.done())
        return is_ready and self.incoming.has_arrivals and (self._is_reading or self._urgent)

    def _deliver(self) -> None:
        self._wake_scheduled = False
        if self.is_gone or not self._can_deliver():
            return
        item = self.incoming.take_arrived()
        if isinstance(item, StreamEvent):
            self._on_news(item)
        elif not self._is_closing:
            self.incoming.acknowledge(len(item))
            self._loop.note(item)
            deliver(self._get(), item)
        self._wake()

    def _on_news(self, news: StreamEvent) -> None:
        if news is OPENED:
            assert self.opened is not None, "only the connecting side should receive the OPENED event"
            self.opened.set_result(None)
        elif news is END:
            if not self._is_closing and not self._get().eof_received():
                self.close()
        else:
            self.is_gone = self._is_closing = True
            self.outgoing.drop_buffer()
            self.outgoing.is_finished = True
            if self._protocol is not None:
                self._protocol.connection_lost(news.error)
            elif self.opened is not None and not self.opened.done() and news.error is not None:
                self.opened.set_exception(news.error)

    def made(self, protocol: StreamProtocol) -> None:
        """Attach the protocol to this connection. This runs in the context of the node that owns the
        transport.
        """
        self._protocol = protocol
        protocol.connection_made(self)
        self._wake()

    def die(self, news: StreamEvent | None) -> None:
        """Handle the death of the node by sending ``news`` to the peer. If ``news`` is None, the host is down
        and the peer is not notified."""
        self._is_closing = True
        if news is None:
            self.outgoing.drop_buffer()
            self.outgoing.is_finished = True
            self.is_gone = self.is_silent = True
        elif not self.is_gone:
            self._leave(news)
