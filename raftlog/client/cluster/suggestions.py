"""Suggests the topic or group that the user may have meant by a mistyped name.

The candidates are the names that brokers list for this client, so users never see a name that they are not
allowed to describe.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable
from math import inf
from typing import Final

from raftlog.errors import RaftlogError
from raftlog.util.names import did_you_mean

LIST_TIMEOUT_S: Final = 2.0
"""The timeout for listing candidate names. It is short because the names only improve an error message."""
TOPIC_LIST_TTL_S: Final = 10.0
"""The topic list is cached for this time, so that a program that polls for a missing topic does not list all
topics each time.
"""
_GROUPS_KEPT_MAX: Final = 1000

Lister = Callable[[], Awaitable[list[str]]]


class Suggestions:
    """Builds "did you mean" hints for one client, in the format of
    :func:`raftlog.util.names.did_you_mean`.
    """

    def __init__(self) -> None:
        self._topics: list[str] = []
        self._listed_at = -inf
        self._groups_used: set[str] = set()

    async def for_topic(self, name: str, known: Iterable[str], list_all: Lister) -> str:
        """Suggest one of the topics that the client knows, or that ``list_all`` returns."""
        now = asyncio.get_running_loop().time()
        if now - self._listed_at >= TOPIC_LIST_TTL_S:
            self._listed_at = now
            self._topics = await _list_or_empty(list_all)
        # "orders.dead" and "orders.results" are created on demand, so do not treat them as typos for
        # "orders".
        names = {topic for topic in (*known, *self._topics) if not name.startswith(f"{topic}.")}
        return did_you_mean(name, names)

    async def for_group(self, name: str, list_all: Lister) -> str:
        """Suggest one of the groups that ``list_all`` returns."""
        return did_you_mean(name, await _list_or_empty(list_all))

    def is_first_use(self, group: str) -> bool:
        """Record that this client uses the group, and return whether this is the first time."""
        if group in self._groups_used:
            return False
        if len(self._groups_used) >= _GROUPS_KEPT_MAX:
            self._groups_used.clear()
        self._groups_used.add(group)
        return True


async def _list_or_empty(list_all: Lister) -> list[str]:
    with contextlib.suppress(RaftlogError, TimeoutError):
        async with asyncio.timeout(LIST_TIMEOUT_S):
            return await list_all()
    return []
