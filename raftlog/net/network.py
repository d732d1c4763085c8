"""The ``Network`` interface, and the ``Runtime`` through which all asynchronous code reaches the outside
world.

Code above the Raft core depends on only four external things: the running loop's clock (``loop.time()``,
``loop.call_later``), :class:`Network`, :class:`raftlog.storage.disk.Disk`, and a seeded ``random.Random``.
Production uses real implementations. With simulated ones, a whole cluster runs in one process in virtual
time.
"""

from __future__ import annotations  # The class member `random` would hide the type of that name.

import asyncio
import random
import ssl
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeAlias

from raftlog.errors import ConnectionLost
from raftlog.net.addresses import connect_to_name, is_ip_address
from raftlog.net.first_byte import FirstByteListener, listening_sockets
from raftlog.net.reachability import probe_idle_connections
from raftlog.net.tls import ClientTls, ServerTls, untrusted_certificate_error
from raftlog.util.off_loop import run_off_loop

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
        """The (host, port) on which the socket listens."""

    async def prepare_tls(self) -> None:
        """Create the certificates ahead of time, before a client needs them."""

    def close(self) -> None:
        """Stop accepting connections. Existing connections stay open."""


class Network(Protocol):
    """Provides byte streams between processes, using asyncio's protocols and transports."""

    async def listen(
        self,
        protocol_factory: Callable[[], StreamProtocol],
        host: str,
        port: int,
        tls: ServerTls | None = None,
    ) -> Listener:
        """Accept connections on (host, port). Port 0 chooses a free port.

        With ``tls``, the port accepts both TLS and plaintext clients.

        Raises:
            OSError: The address is in use, or does not belong to this machine.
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
        """Open a connection within ``timeout`` seconds. With ``tls``, the connection is encrypted.

        Raises:
            ConnectionLost: The connection was refused or timed out, or the host is unreachable.
            UntrustedCertificate: The server's certificate was rejected.
        """


async def compute_inline(work: Callable[[], Any]) -> Any:
    """Run ``work`` inline instead of in a thread. Simulations use this, because they must be
    deterministic.
    """
    return work()


@dataclass(frozen=True, slots=True)
class Runtime:
    """The network, clocks and randomness that a broker, controller or client uses. Brokers also get a
    Disk.
    """

    network: Network
    random: random.Random
    wall_ms: Callable[[], int]
    """Returns the wall-clock time in milliseconds since the epoch. This clock may jump."""
    clock_s: Callable[[], float]
    """Returns monotonic seconds, for measuring durations. Unlike the event loop's own time, this clock also
    advances within a loop iteration.
    """
    compute: Callable[[Callable[[], Any]], Awaitable[Any]] = compute_inline
    """Runs a function that would block the event loop. In production, the function runs in a thread."""
    processor_s: Callable[[], float] = float
    """Returns the CPU time that the process has used, in seconds. Simulated processes always report 0."""
    process: str = ""
    """Tells apart the simulated processes that share one real process."""


class RealListener:
    """A Listener that is backed by an asyncio server."""

    def __init__(self, server: asyncio.Server) -> None:
        self._server = server
        host, port = server.sockets[0].getsockname()[:2]
        self._address = (str(host), int(port))

    @property
    def address(self) -> tuple[str, int]:
        return self._address

    async def prepare_tls(self) -> None:
        """Do nothing, because this listener does not support TLS."""

    def close(self) -> None:
        self._server.close()


@dataclass(frozen=True, slots=True)
class RealNetwork:
    """A Network that uses TCP through the running event loop (uvloop in production)."""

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
        for listening in server.sockets:
            probe_idle_connections(listening)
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
                if is_ip_address(host):
                    return await loop.create_connection(protocol_factory, host, port, **options)
                connected = await connect_to_name(host, port)
                return await loop.create_connection(protocol_factory, sock=connected, **options)


@contextmanager
def connecting(host: str, port: int) -> Iterator[None]:
    """Translate the errors of a connection attempt into those that :meth:`Network.connect` raises."""
    try:
        yield
    except ssl.SSLCertVerificationError as error:
        raise untrusted_certificate_error(error, host, port) from error
    except (OSError, TimeoutError) as error:
        raise ConnectionLost(
            f"cannot connect to {host}:{port}: {str(error) or 'no answer in time'}"
        ) from error


def real_runtime(seed: int | None = None) -> Runtime:
    """Return the runtime for production.

    Tests may pass a ``seed``. By default, the operating system seeds the random generator.
    """
    return Runtime(
        network=RealNetwork(),
        random=random.Random(seed),
        wall_ms=lambda: time.time_ns() // 1_000_000,
        clock_s=time.perf_counter,
        compute=run_off_loop,
        processor_s=time.process_time,
    )


def ignore_exception(done: asyncio.Future[Any]) -> None:
    """Mark a future's exception as retrieved, so that asyncio does not log it. Use this as a done
    callback.
    """
    if not done.cancelled():
        done.exception()
