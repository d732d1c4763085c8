"""Finds the fetch session of a request, and limits how many partitions the sessions remember.

A session belongs to its connection. Its requests and responses therefore arrive in order, and if one is lost,
the session is lost too. Partitions beyond the limit are not remembered. The next response has a row for each
of them even if there are no records, and the consumer requests them again after a pause.
"""

import logging
from collections.abc import Callable, Coroutine, Hashable
from typing import Any, Final

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.requests.fetch import FetchSession, PartitionBudget
from raftlog.errors import PermissionDenied
from raftlog.net.rpc_records import FetchRequest
from raftlog.net.server import Reply
from raftlog.storage.read_turns import ReadTurns
from raftlog.telemetry.counters import Counters

logger = logging.getLogger("raftlog.broker")

CONNECTION_MAX: Final = 100_000
"""The maximum number of partitions in all sessions of one connection. Each takes less than 1 KB."""
BROKER_MAX: Final = 400_000
"""The maximum number of partitions in all fetch sessions of a broker."""


class _ConnectionSessions:
    """The sessions of one connection."""

    __slots__ = ("budget", "by_number", "has_warned")

    def __init__(self, budget: PartitionBudget) -> None:
        self.by_number: dict[int, FetchSession] = {}
        self.budget = budget
        self.has_warned = False
        """True once a warning has been logged that this connection reached the partition limit."""


class FetchSessions:
    """The fetch sessions of a broker.

    Args:
        find, spawn, counters, turns: see :class:`~raftlog.broker.requests.fetch.FetchSession`.
    """

    def __init__(
        self,
        find: Callable[[bytes, int], PartitionReplica],
        spawn: Callable[[Coroutine[Any, Any, None]], object],
        counters: Counters,
        turns: ReadTurns,
    ) -> None:
        self._find = find
        self._spawn = spawn
        self._counters = counters
        self._turns = turns
        self._budget = PartitionBudget(BROKER_MAX)
        self._connections: dict[Hashable, _ConnectionSessions] = {}

    def fetch(
        self,
        request: FetchRequest,
        reply: Reply,
        connection: Hashable,
        find: Callable[[bytes, int], PartitionReplica] | None = None,
        refused: Callable[[PermissionDenied], None] = lambda error: None,
    ) -> None:
        """Serve a fetch request that arrived on ``connection``.

        Args:
            find: A replica lookup that checks permissions, for a client that may not read everything. A
                session keeps the one from its first request.
            refused: Called for each partition that is rejected with PermissionDenied. A session also keeps
                this from its first request.
        """
        find = find or self._find
        # A session number of 0 means that the client wants no session, so nothing is remembered.
        if not request.session:
            session = FetchSession(
                find, self._spawn, self._counters, self._turns, request.isolation, refused=refused
            )
            self._add_partitions_and_respond(session, request, reply)
            return

        sessions = self._connections.get(connection)
        if sessions is None:
            budget = PartitionBudget(CONNECTION_MAX, self._budget)
            sessions = self._connections[connection] = _ConnectionSessions(budget)
        existing_session = sessions.by_number.get(request.session)
        session = existing_session or FetchSession(
            find,
            self._spawn,
            self._counters,
            self._turns,
            request.isolation,
            budget=sessions.budget,
            refused=refused,
        )
        session.forget(request.forget)

        if sessions.budget.is_full and not sessions.has_warned:
            sessions.has_warned = True
            _warn_too_many_partitions(connection)

        self._add_partitions_and_respond(session, request, reply)
        # A session is kept only while it remembers partitions. The session itself counts as one partition
        # against the limit.
        if existing_session is None and not session.is_empty:
            sessions.by_number[request.session] = session
            sessions.budget.take(1)
        elif existing_session is not None and session.is_empty:
            del sessions.by_number[request.session]
            sessions.budget.take(-1)

    def _add_partitions_and_respond(self, session: FetchSession, request: FetchRequest, reply: Reply) -> None:
        for number, wanted in enumerate(request.partitions, request.first):
            session.want(number, wanted)
        session.answer(reply, request.wait_ms, request.bytes_max)

    def connection_lost(self, connection: Hashable) -> None:
        """Forget the sessions of a connection."""
        held = self._connections.pop(connection, None)
        if held is not None:
            for session in held.by_number.values():
                session.forget()
                session.end_wait()
                held.budget.take(-1)


def _warn_too_many_partitions(connection: Hashable) -> None:
    logger.warning(
        "%r wants more partitions than fetch sessions can remember for one client (%d) or for all "
        "clients (%d), so it has to keep polling for the rest",
        connection,
        CONNECTION_MAX,
        BROKER_MAX,
    )
