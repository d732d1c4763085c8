"""The actor of the deployment supervisor, which is named, detached, on the head node and restarted by Ray.

Ray imports this module in every process that calls the actor, so the implementation (``supervisor_host.py``)
is imported only in the actor's own process. ``SupervisorClient`` documents the methods.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import ray

from raftlog.actors.delegate import Delegate

if TYPE_CHECKING:
    from raftlog.client.cluster.cluster_client import Bootstrap


class DeploymentSupervisor(Delegate):
    """The class of the actor. Its host is a :class:`raftlog.deployment.supervisor.Supervisor`.

    Args:
        bootstrap: How to reach the cluster. If the addresses are outdated, the metadata actor is asked.
        settings: The brokers' settings, of which those for logs and metrics apply.
    """

    def __init__(self, bootstrap: Bootstrap, settings: dict[str, Any]) -> None:
        from raftlog.deployment.on_ray.supervisor_host import start_supervisor

        self.host, self._tasks = start_supervisor(bootstrap, settings)


SupervisorActor: Any = ray.remote(DeploymentSupervisor)
