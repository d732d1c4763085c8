"""Retries operations that a fault has interrupted."""

from __future__ import annotations

from collections.abc import Callable

from raftlog.errors import RaftlogError
from tests.published.client import Client


def trying(client: Client, work: Callable[[], object], pause_s: float = 0.3) -> bool:
    """Do something until it succeeds.

    Returns:
        Whether it has; otherwise the client is to end.
    """
    while not client.over.is_set():
        try:
            work()
        except RaftlogError as error:
            client.history.note("trouble", error=repr(error)[:200])
            client.over.wait(pause_s)
        else:
            return True
    return False
