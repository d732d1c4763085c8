"""Retries operations that a fault has interrupted."""

from collections.abc import Callable

from raftlog.errors import RaftlogError
from tests.published.client import Client


def trying(client: Client, work: Callable[[], object], pause_s: float = 0.3) -> bool:
    """Retry an operation until it succeeds.

    Returns:
        True if it succeeded, or False if the client was told to stop first.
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
