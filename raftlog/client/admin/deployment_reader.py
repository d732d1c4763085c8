"""Reads the status of deployments through Ray, for a client that was connected for another purpose."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from raftlog.client.cluster import process_client
from raftlog.client.cluster.cluster_client import Bootstrap
from raftlog.errors import NotRunning

if TYPE_CHECKING:
    from raftlog.deployment.status import DeploymentStatus

CODE_TOPIC: Final = "raftlog.code"
"""The topic that stores deployed code. A cluster without this topic has never had a deployment."""


class DeploymentReader:
    """Asks one cluster's deployment supervisor for its statuses. Create one with :func:`reader_for`.

    Args:
        bootstrap: The connection details of the cluster.
        attach: A function that attaches this process to Ray, or None if the process is already attached.
    """

    def __init__(self, bootstrap: Bootstrap, attach: Callable[[], None] | None) -> None:
        self._bootstrap = bootstrap
        self._attach = attach

    def statuses(self, timeout: float) -> list[DeploymentStatus]:
        """Return the status of every deployment, sorted by name. This method blocks.

        No supervisor is created for a cluster that has no deployments.

        Raises:
            NotRunning: Ray, the cluster or its supervisor does not respond.
            DeploymentsUnavailable: The supervisor cannot reach the brokers or Ray's dashboard.
        """
        if self._attach is not None:
            self._attach()
        elif not process_client.is_attached():
            # The calls below would attach again, although the program has chosen to leave Ray.
            raise NotRunning("this process is no longer connected to its Ray cluster")
        from raftlog.actors.cluster import discovery
        from raftlog.deployment.on_ray.supervisor_client import SupervisorClient

        name = self._bootstrap.name
        if discovery.find(name, timeout).cluster_id != self._bootstrap.cluster_id:
            raise NotRunning(f"the name {name!r} now belongs to a different cluster")
        return SupervisorClient(name).statuses(timeout)


def reader_for(bootstrap: Bootstrap) -> DeploymentReader | None:
    """Return a reader, or None if this client has logged in as a user or has no access to the cluster's Ray.

    This function does not contact Ray.
    """
    # Only a cluster that was found through Ray has a transport.
    if bootstrap._credentials is not None or bootstrap.transport is None:
        return None
    attach = process_client.attach  # a command that has connected to cached addresses attaches on demand
    if attach is None and not process_client.is_attached():
        return None
    return DeploymentReader(bootstrap, attach)
