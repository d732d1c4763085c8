"""Keeps forked children from holding this process's connections open.

Brokers learn from the end of a connection that its worker has died, and a connection ends only when the last
process has closed it. So a child lets go of those that it has inherited. It does not shut them down, which
would end them for the parent, too. And their numbers stay taken, by /dev/null: the inherited objects may
still close them.
"""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress

count = 0
"""Grows whenever this process forks."""

_sockets: dict[int, os.stat_result] = {}
"""File descriptor -> the socket that it was. It may be another file by now."""


def keep_from_children(transport: asyncio.BaseTransport | None) -> None:
    """Children that are forked from now on do not keep this connection."""
    socket = None if transport is None or transport.is_closing() else transport.get_extra_info("socket")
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
        number, socket = _sockets.popitem()
        with suppress(OSError):  # it is closed
            if os.path.samestat(os.fstat(number), socket):
                os.dup2(null, number, inheritable=False)
    os.close(null)


if hasattr(os, "register_at_fork"):
    # counted twice, because other threads run between each of these and the fork itself
    os.register_at_fork(before=_count, after_in_parent=_count, after_in_child=_after_fork_in_child)
