"""A listener that accepts both TLS and plaintext connections on the same port.

A TLS client sends 0x16 as its first byte. Neither raftlog's protocol nor Kafka's begins with that byte. The
listener therefore accepts sockets itself, peeks at the first byte, and then passes the socket to the event
loop.
"""

import asyncio
import contextlib
import errno
import logging
import socket
from collections.abc import Callable
from functools import partial
from typing import Final

from raftlog.net.reachability import probe_idle_connections
from raftlog.net.tls import ServerTls

logger = logging.getLogger("raftlog.net")

FIRST_BYTE_S: Final = 10.0
"""How long a client may take to send its first byte."""
HANDSHAKE_S: Final = 10.0
"""How long a client may take to complete the TLS handshake."""
WAITING_MAX: Final = 1024
"""The maximum number of accepted connections that may be waiting for the client's first byte.

The same limit applies separately to connections in the TLS handshake. Above either limit, the oldest
connections are closed.
"""
_ACCEPTS_AT_ONCE: Final = 64
_PAUSE_S: Final = 0.1
"""How long to stop accepting connections after an error such as "too many open files"."""
_TLS_FIRST_BYTE: Final = b"\x16"
_NO_SUCH_FAMILY: Final = (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL)


class FirstByteListener:
    """Accepts connections, and detects from the first byte whether each one uses TLS.

    Args:
        sockets: Sockets that are already listening.
        factory: Creates the protocol for a connection.
        tls: Provides the server's certificates.
    """

    def __init__(
        self, sockets: list[socket.socket], factory: Callable[[], asyncio.BaseProtocol], tls: ServerTls
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._sockets = sockets
        self._factory = factory
        self._tls = tls
        self._sockets_awaiting_first_byte: dict[socket.socket, asyncio.TimerHandle] = {}
        """Accepted sockets that have sent nothing yet, in the order of their arrival."""
        self._sockets_being_opened: dict[asyncio.Task[None], socket.socket] = {}
        """The connections that are being set up. Nearly all of them are in the TLS handshake, because
        plaintext setup takes only one event loop iteration.
        """
        host, port = sockets[0].getsockname()[:2]
        self._address = (str(host), int(port))
        for listening in sockets:
            self._loop.add_reader(listening, self._accept, listening)

    @property
    def address(self) -> tuple[str, int]:
        return self._address

    async def prepare_tls(self) -> None:
        """Create the certificates ahead of time, before a client needs them."""
        await self._tls.context()

    def close(self) -> None:
        """Stop accepting connections, and close the sockets that are not fully set up yet."""
        for listening in self._sockets:
            self._loop.remove_reader(listening)
            listening.close()
        self._sockets = []
        for silent in tuple(self._sockets_awaiting_first_byte):
            self._drop(silent)
        for opening in self._sockets_being_opened.values():
            _abort_opening(opening)

    def _accept(self, listening: socket.socket) -> None:
        for _ in range(_ACCEPTS_AT_ONCE):
            try:
                accepted, _ = listening.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError:
                return
            except OSError as error:
                logger.warning("cannot accept connections now: %s", error)
                self._loop.remove_reader(listening)
                self._loop.call_later(_PAUSE_S, self._resume, listening)
                return
            accepted.setblocking(False)
            self._peek(accepted)

    def _resume(self, listening: socket.socket) -> None:
        if listening in self._sockets:
            self._loop.add_reader(listening, self._accept, listening)

    def _peek(self, accepted: socket.socket) -> None:
        """Peek at the socket's first byte, and hand the socket to the event loop once that byte has
        arrived.
        """
        try:
            first_byte = accepted.recv(1, socket.MSG_PEEK)
        except BlockingIOError, InterruptedError:
            if accepted not in self._sockets_awaiting_first_byte:
                self._wait_for_first_byte(accepted)
            return
        except OSError:
            # Treat an error like a client that has closed the connection.
            first_byte = b""

        if accepted in self._sockets_awaiting_first_byte:
            self._stop_waiting_for_first_byte(accepted)
        if not first_byte:
            accepted.close()
            return

        # Close the oldest unfinished connection, so that clients that stall in the TLS handshake cannot lock
        # others out.
        if len(self._sockets_being_opened) >= WAITING_MAX:
            oldest = next(iter(self._sockets_being_opened))
            _abort_opening(self._sockets_being_opened.pop(oldest))
        task = self._loop.create_task(self._open(accepted, first_byte == _TLS_FIRST_BYTE))
        self._sockets_being_opened[task] = accepted
        task.add_done_callback(partial(self._on_open_done, accepted))

    def _wait_for_first_byte(self, accepted: socket.socket) -> None:
        if len(self._sockets_awaiting_first_byte) >= WAITING_MAX:
            self._drop(next(iter(self._sockets_awaiting_first_byte)))
        self._sockets_awaiting_first_byte[accepted] = self._loop.call_later(
            FIRST_BYTE_S, self._drop, accepted
        )
        self._loop.add_reader(accepted, self._peek, accepted)

    def _stop_waiting_for_first_byte(self, accepted: socket.socket) -> None:
        self._sockets_awaiting_first_byte.pop(accepted).cancel()
        self._loop.remove_reader(accepted)

    def _drop(self, accepted: socket.socket) -> None:
        self._stop_waiting_for_first_byte(accepted)
        accepted.close()

    async def _open(self, accepted: socket.socket, uses_tls: bool) -> None:
        """Hand an accepted socket to the event loop, which performs the TLS handshake first if ``uses_tls``
        is set.
        """
        remote: object = "a client"
        try:
            if not uses_tls:
                await self._loop.connect_accepted_socket(self._factory, accepted)
                return

            remote = accepted.getpeername()
            await self._loop.connect_accepted_socket(
                self._factory, accepted, ssl=await self._tls.context(), ssl_handshake_timeout=HANDSHAKE_S
            )
        except OSError as error:  # This includes ssl.SSLError.
            accepted.close()
            if self._sockets:  # Log nothing if the listener has closed and ended the connection itself.
                is_gone = isinstance(error, ConnectionResetError)  # A reset is normal when a client exits.
                reason = "the client disconnected" if is_gone else error
                level = logging.INFO if is_gone else logging.WARNING
                logger.log(level, "closed %s: its TLS handshake failed: %s", remote, reason)

    def _on_open_done(self, accepted: socket.socket, task: asyncio.Task[None]) -> None:
        self._sockets_being_opened.pop(task, None)
        error = None if task.cancelled() else task.exception()
        if task.cancelled() or error is not None:
            # The task may have been cancelled before it started, without closing the socket.
            accepted.close()
        if error is not None:
            logger.error("a connection could not be opened", exc_info=error)


def _abort_opening(opening: socket.socket) -> None:
    """Abort a connection that is being set up, by shutting down its socket.

    If the connection already has an asyncio protocol, that protocol is then told of the loss. Cancelling the
    setup task would not tell it.
    """
    with contextlib.suppress(OSError):
        opening.shutdown(socket.SHUT_RDWR)


async def listening_sockets(host: str, port: int, backlog: int) -> list[socket.socket]:
    """Return sockets that listen on all addresses of ``host``. Port 0 chooses a free port.

    Raises:
        OSError: The address is in use, or does not belong to this machine.
    """
    loop = asyncio.get_running_loop()
    addresses = await loop.getaddrinfo(host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)

    sockets: list[socket.socket] = []
    family_error: OSError | None = None
    for family, _, _, _, address in dict.fromkeys(addresses):
        try:
            ip, _, *ipv6_fields = address
            opened = socket.create_server((ip, port, *ipv6_fields), family=family, backlog=backlog)
        except OSError as error:
            # This machine lacks the address family, such as IPv6. That is an error only if no address works.
            if error.errno in _NO_SUCH_FAMILY:
                family_error = error
                continue
            for earlier in sockets:
                earlier.close()
            raise
        opened.setblocking(False)
        probe_idle_connections(opened)
        # With port 0, the first socket chooses the port, and the others must use the same one.
        port = opened.getsockname()[1]
        sockets.append(opened)

    if not sockets:
        raise family_error or OSError(errno.EADDRNOTAVAIL, f"host {host!r} has no address to listen on")
    return sockets
