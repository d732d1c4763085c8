"""Keeps forked children from holding this process's connections open.

Brokers detect that a worker has died when its connection closes, but a socket closes only when the last
process that holds it has closed it. A child therefore releases the sockets that it inherited. It does not
call ``shutdown`` on them, because that would also end the parent's connections. It points their file
descriptors at /dev/null instead of freeing them, because the inherited socket objects may still close these
descriptors later.
"""

import asyncio
import os
from contextlib import suppress

count = 0
"""A counter that increases whenever this process forks."""

_sockets: dict[int, os.stat_result] = {}
"""The ``fstat`` result of each registered socket, by file descriptor. A forked child compares it with a new
``fstat`` to detect a descriptor that has since been reused for another file.
"""


def keep_from_children(transport: asyncio.BaseTransport | None) -> None:
    """Register a connection so that children forked from now on release its socket."""
    if transport is None or transport.is_closing():
        return
    socket = transport.get_extra_info("socket")
    if socket is not None:
        _sockets[socket.fileno()] = os.fstat(socket.fileno())


def _count() -> None:
    global count
    count += 1


def _after_fork_in_child() -> None:
    if not _sockets:
        return
    null = os.open(os.devnull, os.O_RDWR)
    while _sockets:
        descriptor, socket_stat = _sockets.popitem()
        with suppress(OSError):  # the descriptor is already closed
            if os.path.samestat(os.fstat(descriptor), socket_stat):
                os.dup2(null, descriptor, inheritable=False)
    os.close(null)


if hasattr(os, "register_at_fork"):
    # Increment the fork counter both before and after the fork. Other threads can run between either hook and
    # the fork itself, and must still notice it.
    os.register_at_fork(before=_count, after_in_parent=_count, after_in_child=_after_fork_in_child)
