"""Detects, with TCP keepalive, whether the machine at the other end of a connection still responds.

A process may be silent for hours and still be working: a C library that holds the GIL keeps all its Python
threads from running. Its kernel still acknowledges TCP packets.
"""

import asyncio
import socket
import struct
from contextlib import suppress
from typing import Final

_PROBE_S: Final = 5
"""The kernel sends a TCP keepalive probe after this number of seconds without traffic."""
_PROBES_MAX: Final = 6
_IDLE_S: Final = 300
_IDLE_PROBE_S: Final = 50
"""The kernel probes any accepted connection after ``_IDLE_S`` without traffic, and then at this interval. A
vanished machine thus loses its connections after ten minutes, which is Kafka's limit for idle connections.
"""
_LAST_ACK_FIELD: Final = struct.Struct("=I")
_LAST_ACK_FIELD_OFFSET: Final = 56
"""The byte offset of ``tcpi_last_ack_recv`` in ``struct tcp_info`` (linux/tcp.h). That field holds the
milliseconds since the last ACK.
"""


def probe_idle_connections(listening: socket.socket) -> None:
    """Make the kernel close the connections of vanished machines. Accepted sockets inherit these options."""
    listening.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if hasattr(socket, "TCP_KEEPIDLE"):
        listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _IDLE_S)
        listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _IDLE_PROBE_S)
        listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _PROBES_MAX)


def enable_keepalive(transport: asyncio.BaseTransport) -> None:
    """Make the kernel check every few seconds whether the other machine is still there."""
    peer = transport.get_extra_info("socket")
    if peer is None or not hasattr(socket, "TCP_KEEPIDLE"):
        return
    with suppress(OSError):  # The socket may already be closed, or may not be a TCP socket.
        peer.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _PROBE_S)
        peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _PROBE_S)
        peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, _PROBES_MAX)


def is_reachable(transport: asyncio.BaseTransport) -> bool:
    """Return whether the other machine has recently acknowledged a TCP packet or keepalive probe.

    Returns False if that is unknown, as in simulations. On systems other than Linux, only a peer on the same
    machine counts as reachable.
    """
    tcp_socket = transport.get_extra_info("socket")
    if tcp_socket is None:
        return False
    if not hasattr(socket, "TCP_INFO"):
        here = transport.get_extra_info("sockname")
        there = transport.get_extra_info("peername")
        return bool(here and there and here[0] == there[0])  # Compare the hosts, without the ports.

    try:
        info = tcp_socket.getsockopt(
            socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_ACK_FIELD_OFFSET + _LAST_ACK_FIELD.size
        )
        (silent_ms,) = _LAST_ACK_FIELD.unpack_from(info, _LAST_ACK_FIELD_OFFSET)
    except OSError, struct.error:
        return False
    # A live machine acknowledges a probe in every interval. Allow a second interval for delays.
    return bool(silent_ms < 2 * _PROBE_S * 1000)
