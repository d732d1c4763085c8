"""Whether the machine at the other end of a connection still answers.

A process may be silent for hours and yet work: a library in C that does not let go of Python's lock keeps all
of its threads from running. Its kernel goes on acknowledging what TCP sends.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from contextlib import suppress
from typing import Final

_PROBE_S: Final = 5
"""The kernel sends a probe when nothing has come for this long."""
_PROBES_MAX: Final = 6
_LAST_ACKNOWLEDGED: Final = struct.Struct("=I")
_LAST_ACKNOWLEDGED_AT: Final = 56
"""Of ``tcpi_last_ack_recv`` in ``struct tcp_info`` (linux/tcp.h): milliseconds since the last
acknowledgement."""


def keep_probing(transport: asyncio.BaseTransport) -> None:
    """Let the kernel find out by itself whether the other machine is there."""
    peer = transport.get_extra_info("socket")
    if peer is None or not hasattr(socket, "TCP_KEEPIDLE"):
        return
    with suppress(OSError):  # it is closed already, or no TCP
        peer.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _PROBE_S)
        peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _PROBE_S)
        peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _PROBES_MAX)


def is_reachable(transport: asyncio.BaseTransport) -> bool:
    """Whether the other machine has answered a probe lately. False if nobody knows, as in simulations.
    Outside of Linux that is known only of this machine itself."""
    peer = transport.get_extra_info("socket")
    if peer is None:
        return False
    if not hasattr(socket, "TCP_INFO"):
        here, there = map(transport.get_extra_info, ("sockname", "peername"))
        return bool(here and there and here[0] == there[0])
    try:
        info = peer.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_ACKNOWLEDGED_AT + 4)
        (silent_ms,) = _LAST_ACKNOWLEDGED.unpack_from(info, _LAST_ACKNOWLEDGED_AT)
    except (OSError, struct.error):
        return False
    return bool(silent_ms < 2 * _PROBE_S * 1000)
