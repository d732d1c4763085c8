"""Base classes for the mixins that provide administrative methods.

``raftlog.aio.Log`` inherits the mixins' async methods. The blocking methods of ``raftlog.Log`` are generated
wrappers around them (``sync_methods.py``).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Final

from raftlog.client.cluster.cluster_client import ClusterClient

CALL_TIMEOUT_S: Final = 30.0


class ClusterMethods(ABC):
    """Base class for mixins whose methods send requests to a cluster."""

    @property
    @abstractmethod
    def _cluster(self) -> ClusterClient:
        """The cluster client that belongs to the running event loop."""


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
