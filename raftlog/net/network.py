"""The ``Network`` interface, and ``Runtime``, through which all asynchronous code reaches the outside.

Code above the Raft core uses only four things from outside: the running loop's clock (``loop.time()``,
``loop.call_later``), :class:`Network`, :class:`raftlog.storage.disk.Disk`, and a seeded ``random.Random``.
Production uses real ones. Simulated ones run a whole cluster in one process in virtual time.
"""

from __future__ import annotations

import asyncio
import random
import ssl
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeAlias

from raftlog.errors import ConnectionLost
from raftlog.net.first_byte import FirstByteListener, listening_sockets
from raftlog.net.tls import ClientTls, ServerTls, untrusted

StreamProtocol: TypeAlias = asyncio.Protocol | asyncio.BufferedProtocol


def deliver(protocol: StreamProtocol, data: bytes) -> None:
    """Pass received bytes to a protocol, as an event loop does."""
    if isinstance(protocol, asyncio.Protocol):
        protocol.data_received(data)
        return
    left = memoryview(data)
    while left:
        with memoryview(protocol.get_buffer(len(left))) as buffer:
            count = min(len(buffer), len(left))
            buffer[:count] = left[:count]
        protocol.buffer_updated(count)
        left = left[count:]


class Listener(Protocol):
    """A listening socket."""

    @property
    def address(self) -> tuple[str, int]:
        """(host, port) on which it listens."""

    async def prepare_tls(self) -> None:
        """Make the certificates before a client needs them."""

    def close(self) -> None:
        """Stop accepting connections. Open ones stay open."""


class Network(Protocol):
    """Byte streams between processes, with asyncio's protocols and transports."""

    async def listen(
        self,
        protocol_factory: Callable[[], StreamProtocol],
        host: str,
        port: int,
        tls: ServerTls | None = None,
    ) -> Listener:
        """Accept connections on (host, port); port 0 chooses a free one. With ``tls`` the port takes clients
        that begin with TLS, and others too.

        Raises:
            OSError: the address is in use, or does not belong to this machine.
        """

    async def connect(
        self,
        protocol_factory: Callable[[], StreamProtocol],
        host: str,
        port: int,
        *,
        timeout: float,
        tls: ClientTls | None = None,
    ) -> tuple[asyncio.Transport, StreamProtocol]:
        """Open a connection within ``timeout`` seconds; with ``tls`` an encrypted one.

        Raises:
            ConnectionLost: refused, unreachable, or no answer in time.
            UntrustedCertificate: the server's certificate was refused.
        """


async def compute_here(work: Callable[[], Any]) -> Any:
    """Do the work at once, as simulations do, where nothing may depend on threads."""
    return work()


@dataclass(frozen=True, slots=True)
class Runtime:
    """How a broker, controller or client reaches the outside. Brokers get a Disk as well."""

    network: Network
    random: random.Random
    wall_ms: Callable[[], int]
    """Wall clock, milliseconds since the epoch; may jump."""
    clock_s: Callable[[], float]
    """Clock for measuring, in seconds. It never goes back, and also advances within a turn of the event loop,
    while the loop's own time does not."""
    compute: Callable[[Callable[[], Any]], Awaitable[Any]] = compute_here
    """Does work that would hold up the event loop: in production, in a thread."""
    processor_s: Callable[[], float] = float
    """Processor time that the process has used, in seconds. Simulated ones use none."""


class RealListener:
    """A Listener over an asyncio server."""

    def __init__(self, server: asyncio.Server) -> None:
        self._server = server
        host, port = server.sockets[0].getsockname()[:2]
        self._address = (str(host), int(port))

    @property
    def address(self) -> tuple[str, int]:
        return self._address

    async def prepare_tls(self) -> None:
        """It has none."""

    def close(self) -> None:
        self._server.close()


@dataclass(frozen=True, slots=True)
class RealNetwork:
    """TCP through the running loop (uvloop in production)."""

    backlog: int = field(default=512)

    async def listen(
        self,
        protocol_factory: Callable[[], StreamProtocol],
        host: str,
        port: int,
        tls: ServerTls | None = None,
    ) -> Listener:
        if tls is not None:
            return FirstByteListener(await listening_sockets(host, port, self.backlog), protocol_factory, tls)
        loop = asyncio.get_running_loop()
        server = await loop.create_server(protocol_factory, host, port, backlog=self.backlog)
        return RealListener(server)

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
                return await loop.create_connection(protocol_factory, host, port, **options)


@contextmanager
def connecting(host: str, port: int) -> Iterator[None]:
    """Raise the errors of an attempt to connect as :meth:`Network.connect` does."""
    try:
        yield
    except ssl.SSLCertVerificationError as error:
        raise untrusted(error, host, port) from error
    except (OSError, TimeoutError) as error:
        raise ConnectionLost(
            f"cannot connect to {host}:{port}: {str(error) or 'no answer in time'}"
        ) from error


def real_runtime(seed: int | None = None) -> Runtime:
    """The runtime for production. Tests may pass a ``seed``; by default the Random is seeded by the operating
    system."""
    return Runtime(
        RealNetwork(),
        random.Random(seed),
        lambda: time.time_ns() // 1_000_000,
        time.perf_counter,
        asyncio.to_thread,
        time.process_time,
    )


def ignore_exception(done: asyncio.Future[Any]) -> None:
    """Done callback for a future whose error nobody needs: without it, asyncio logs that the error was never
    retrieved."""
    if not done.cancelled():
        done.exception()
