"""Tells the brokers when a client has finished producing and consuming, so that it does not block a shutdown.

Ray keeps a worker process, and with it the process's connections, long after its task has ended. A broker
cannot tell such a process from a slow producer, so the client says which of the two it is. See
:mod:`raftlog.net.activity` for the broker's side.
"""

import asyncio
from collections.abc import Callable
from typing import Final
from weakref import WeakSet

from raftlog.client.cluster.connections import Connections
from raftlog.net.activity import ACTIVE_S, FINISHED, STILL_READING
from raftlog.net.connection import RpcConnection
from raftlog.net.network import ignore_exception
from raftlog.net.rpc_metadata import MetadataRequest

CHECK_S: Final = 1.0
"""The interval between checks. A connection is reported as finished after a whole interval without use."""
_RENEW_S: Final = ACTIVE_S / 3


class ActivityReporter:
    """Periodically checks whether a client is still active, and reports changes to the brokers.

    Args:
        connections: The client's connections.
        has_handles: Returns whether the client has an open producer, consumer, queue or run.

    Attributes:
        readers: The objects that consume without regular requests, such as a stream of Ray Datasets whose
            current batch takes minutes. The client stays active while this set is not empty.
    """

    def __init__(self, connections: Connections, has_handles: Callable[[], bool]) -> None:
        self.readers: Final[WeakSet[object]] = WeakSet()
        self._connections = connections
        self._has_handles = has_handles
        self._unreported: set[RpcConnection] = set()
        """The connections that their brokers consider active."""
        self._renew_at = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Schedule the next check on the running loop."""
        self._timer = asyncio.get_running_loop().call_later(CHECK_S, self._check)

    def _check(self) -> None:
        self.start()

        opened = self._connections.open_connections()
        used = {connection for connection in opened if connection.has_sent_work}
        for connection in used:
            connection.has_sent_work = False
        self._unreported = used | self._unreported.intersection(opened)

        if self.readers:
            self._report_still_reading(opened)
        elif not used and not self._has_handles():
            self._report_finished(opened)

    def _report_still_reading(self, opened: list[RpcConnection]) -> None:
        """Keep the brokers from considering this client idle while its readers send no requests."""
        now = asyncio.get_running_loop().time()
        is_due = now >= self._renew_at or not self._unreported
        if opened and is_due:
            self._renew_at = now + _RENEW_S
            self._unreported.update(opened)
            for connection in opened:
                _report(connection, STILL_READING)

    def _report_finished(self, opened: list[RpcConnection]) -> None:
        for connection in opened:
            if connection in self._unreported and not connection.has_requests_in_flight:
                self._unreported.remove(connection)
                _report(connection, FINISHED)

    def close(self) -> None:
        """Stop checking."""
        if self._timer is not None:
            self._timer.cancel()


def _report(connection: RpcConnection, activity: int) -> None:
    request = MetadataRequest([], without_brokers=True, activity=activity)
    connection.request(request).add_done_callback(ignore_exception)
