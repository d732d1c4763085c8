"""Connections that any thread may write to, and whose writes reach the kernel before the call returns.

The kernel then sends the bytes even if the process never runs again. An event loop cannot guarantee that: its
transports belong to its thread, and may buffer writes until the end of the loop iteration.

A direct connection is meant for small one-way messages. It has no buffer of its own, so it is closed if the
kernel's buffer is full.
"""

import asyncio
import socket
import ssl
from collections.abc import Callable, Iterable
from contextlib import suppress
from threading import RLock
from typing import Any

from raftlog.net.addresses import close_unused
from raftlog.net.network import RealNetwork, StreamProtocol, connecting
from raftlog.net.tls import ClientTls
from raftlog.util.shielding import shield

_CLOSE_RETRY_S = 0.01
_WOULD_BLOCK_ERRORS = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class DirectTransport(asyncio.Transport):
    """A transport that writes immediately, in the calling thread. The event loop does the reading, and
    notifies the protocol when the connection ends.

    Args:
        connected: A connected non-blocking socket. With TLS, the handshake must be complete.
        protocol: Receives the data that is read.
    """

    def __init__(self, connected: socket.socket, protocol: asyncio.BufferedProtocol) -> None:
        encrypted = connected if isinstance(connected, ssl.SSLSocket) else None
        super().__init__({"socket": connected, "ssl_object": encrypted})
        self._socket = connected
        self._protocol: asyncio.BufferedProtocol = protocol
        self._loop = asyncio.get_running_loop()
        self._lock = RLock()
        """Guards the socket. The lock is reentrant because a signal handler may interrupt a write and write
        too. The handler may also wait for the event loop, so the loop never blocks on this lock.
        """
        self._is_closing = False
        self._loop.add_reader(connected.fileno(), self._read)
        protocol.connection_made(self)

    def collect(self) -> None:
        """Allow the kernel to delay writes by up to 200 ms (TCP_CORK), so that many messages share one
        packet.
        """
        if hasattr(socket, "TCP_CORK"):
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Write data to the socket. Any thread may call this.

        If the transport is still open afterwards, the kernel has accepted all of the data.
        """
        with self._lock:
            if self._is_closing:
                return
            try:
                if self._socket.send(data) < len(data):
                    raise BlockingIOError(
                        "cannot send the message: the socket's buffer is full, because the peer is not "
                        "reading from the connection"
                    )
            except OSError as error:
                self._begin_close(error)

    def writelines(self, list_of_data: Iterable[bytes | bytearray | memoryview]) -> None:
        self.write(b"".join(list_of_data))

    def _read(self) -> None:
        """Read what the socket has received, and pass it to the protocol. The event loop calls this method.

        The lock keeps another thread from writing to the socket during a read.
        """
        while not self._is_closing:  # Loop, because TLS may have buffered more data than it returned.
            # A writer holds the lock. The event loop will call this method again.
            if not self._lock.acquire(blocking=False):
                return

            try:
                count = self._socket.recv_into(self._protocol.get_buffer(-1))
            except _WOULD_BLOCK_ERRORS:
                return
            except OSError as error:
                self._begin_close(error)
                return
            finally:
                self._lock.release()

            if count:
                self._protocol.buffer_updated(count)
            else:
                # A read of zero bytes means that the peer has closed the connection.
                self._begin_close(None)

    def _begin_close(self, error: Exception | None) -> None:
        if not self._is_closing:
            self._is_closing = True
            with suppress(RuntimeError):  # RuntimeError means that the event loop is already closed.
                self._loop.call_soon_threadsafe(self._finish_close, error)

    def _finish_close(self, error: Exception | None) -> None:
        # Two threads ended the connection at the same time, and it is already closed.
        if self._socket.fileno() < 0:
            return
        self._loop.remove_reader(self._socket.fileno())
        if not self._lock.acquire(blocking=False):
            self._loop.call_later(_CLOSE_RETRY_S, self._finish_close, error)
            return
        try:
            self._socket.close()
        finally:
            self._lock.release()
        self._protocol.connection_lost(error)

    def close(self) -> None:
        self._begin_close(None)

    abort = close

    def is_closing(self) -> bool:
        return self._is_closing

    def set_protocol(self, protocol: Any) -> None:
        self._protocol = protocol

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing, because this transport has no write buffer."""

    def get_write_buffer_size(self) -> int:
        return 0


class DirectNetwork(RealNetwork):
    """A network whose connections use a :class:`DirectTransport`."""

    async def connect(
        self,
        protocol_factory: Callable[[], StreamProtocol],
        host: str,
        port: int,
        *,
        timeout: float,
        tls: ClientTls | None = None,
    ) -> tuple[asyncio.Transport, StreamProtocol]:
        loop = asyncio.get_running_loop()
        with connecting(host, port):
            async with asyncio.timeout(timeout):
                options = {} if tls is None else await tls.options(host)
                dial = loop.run_in_executor(None, _dial, host, port, timeout, options)
                try:
                    connected = await shield(dial)
                except asyncio.CancelledError:
                    dial.add_done_callback(close_unused)
                    raise

        protocol = protocol_factory()
        assert isinstance(protocol, asyncio.BufferedProtocol)
        return DirectTransport(connected, protocol), protocol


def _dial(host: str, port: int, timeout: float, tls: dict[str, Any]) -> socket.socket:
    connected = socket.create_connection((host, port), timeout)
    if tls:  # If the TLS handshake fails, wrap_socket() closes the socket.
        connected = tls["ssl"].wrap_socket(connected, server_hostname=tls["server_hostname"])
    connected.setblocking(False)
    return connected
