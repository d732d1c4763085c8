"""Connects to a host name that has several addresses, some of which may be dead.

A headless Kubernetes Service has one address for each pod, and keeps listing a pod whose node has lost power.
Packets to such an address are dropped without an error. The event loop would try the addresses one after
another, and spend the whole timeout on the first dead one.
"""

import asyncio
import ipaddress
import random
import socket
from typing import Any, Final

_STAGGER_S: Final = 0.1
"""How long an attempt may stay unanswered before the next address is tried alongside it."""


def is_ip_address(host: str) -> bool:
    """Return whether ``host`` is an IP address rather than a name."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


async def connect_to_name(host: str, port: int) -> socket.socket:
    """Resolve a name, and return a socket that is connected to whichever of its addresses accepts first.

    The name is resolved on every call. Its addresses are tried in random order, so that a retry can get past
    a server that accepts connections but does not respond.

    Raises:
        OSError: The name cannot be resolved, or the attempts at all of its addresses have failed.
    """
    untried = await _resolve(host, port)
    random.shuffle(untried)

    attempts: set[asyncio.Task[socket.socket]] = set()
    errors: list[OSError] = []
    try:
        # Start one more attempt whenever one fails or a short delay has passed, and keep the earlier ones
        # running.
        while untried or attempts:
            if untried:
                family, address = untried.pop()
                attempts.add(asyncio.create_task(_connect(family, address)))
            timeout = _STAGGER_S if untried else None
            done, _ = await asyncio.wait(attempts, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)

            for attempt in done:
                attempts.remove(attempt)
                try:
                    return attempt.result()
                except OSError as error:
                    errors.append(error)
    finally:
        for attempt in attempts:
            attempt.cancel()
            attempt.add_done_callback(close_unused)

    # "Connection refused" says more than the error of an address family that this machine lacks.
    errors.sort(key=lambda error: not isinstance(error, ConnectionRefusedError))
    raise errors[0] if errors else OSError(f"{host!r} has no address")


async def _resolve(host: str, port: int) -> list[tuple[int, Any]]:
    """Return the (address family, socket address) pairs of a name."""
    found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    return list(dict.fromkeys((family, address) for family, _, _, _, address in found))


async def _connect(family: int, address: Any) -> socket.socket:
    opened = socket.socket(family, socket.SOCK_STREAM)
    try:
        opened.setblocking(False)
        opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await asyncio.get_running_loop().sock_connect(opened, address)
    except BaseException:  # This includes cancellation, after another attempt has succeeded.
        opened.close()
        raise
    return opened


def close_unused(attempt: asyncio.Future[socket.socket]) -> None:
    """Close the socket of a connection attempt that succeeded although it was no longer needed."""
    if not attempt.cancelled() and attempt.exception() is None:
        attempt.result().close()
