"""Base classes for the mixins that provide administrative methods.

``raftlog.aio.Log`` inherits the mixins' async methods. The blocking methods of ``raftlog.Log`` are generated
wrappers around them (``sync_methods.py``).
"""

import logging
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from functools import lru_cache
from typing import ClassVar, Final, TypeVar

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.errors import NoRestorePoint
from raftlog.net.rpc import NO_POINT, POINT_IF_POSSIBLE, PointWanted

log = logging.getLogger("raftlog.client")

T = TypeVar("T")
CALL_TIMEOUT_S: Final = 30.0
ELECTION_WAIT_S: Final = 5.0
"""How long a call that can do without a partition waits for it to elect a leader."""
_warn_once: Final = lru_cache(maxsize=1_000)(log.warning)


class ClusterMethods(ABC):
    """Base class for mixins whose methods send requests to a cluster."""

    _takes_points: ClassVar[bool] = True
    """Whether destructive methods take a restore point first. raftlog turns this off for its own internal
    cleanup.
    """

    @property
    @abstractmethod
    def _cluster(self) -> ClusterClient:
        """The cluster client that belongs to the running event loop."""

    async def _with_point(
        self, change: Callable[[PointWanted], Awaitable[T]], timeout: float, *, is_required: bool
    ) -> T:
        """Take a restore point, and then make a destructive change.

        If no restore point can be taken, raise NoRestorePoint if ``is_required`` is set. Otherwise log a
        warning and make the change anyway.
        """
        if not self._takes_points:
            return await change(NO_POINT)

        # The restore point may take at most half of the timeout, which leaves the rest for the change itself.
        half_timeout_ms = timeout * 1000 / 2
        wait_ms = max(int(min(POINT_IF_POSSIBLE.wait_ms, half_timeout_ms)), 1)
        try:
            return await change(PointWanted(wait_ms, is_required=True, is_always_new=is_required))
        except NoRestorePoint as error:
            if is_required:
                raise
            # Repeated ``delete_records`` calls on a topic get only one restore point an hour, and the other
            # calls end up here with ``is_repeated_trim`` set. A program may make such a call every second, so
            # warn about those only once.
            warn = _warn_once if error.details.get("is_repeated_trim") else log.warning
            warn("%s. Continuing without one, so an undo may lack the newest data", error.message)
        return await change(NO_POINT)


class OfCluster(ClusterMethods):
    """Base class that lets the administrative methods be used without a Log, through one given cluster
    client.

    Args:
        cluster: The client through which all requests are sent.
    """

    def __init__(self, cluster: ClusterClient) -> None:
        self._client = cluster

    @property
    def _cluster(self) -> ClusterClient:
        return self._client
