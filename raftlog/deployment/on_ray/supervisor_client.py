"""Calls a cluster's deployment supervisor, for the Python API and the commands."""

import time
import uuid
from typing import Any, Final

import ray
from ray.exceptions import GetTimeoutError, RayActorError, RayTaskError

from raftlog.actors import ray_connection
from raftlog.actors.cluster import discovery
from raftlog.actors.options import Actor
from raftlog.deployment.declaration import PREPARE_TIMEOUT_S, Package, Program, check_copies
from raftlog.deployment.status import DeploymentStatus, DeployTicket
from raftlog.errors import NotRunning, RaftlogError, UnknownDeployment
from raftlog.util.commands import for_cluster

_TIMEOUT_S: Final = 120.0
_UPLOAD_TIMEOUT_S: Final = 600.0
_POLL_S: Final = 0.2


class SupervisorClient:
    """The blocking methods of one cluster's deployment supervisor.

    Every method attaches to Ray if necessary, and waits while Ray restarts the supervisor.
    They raise NotRunning if the cluster is not running or the supervisor does not respond, and
    DeploymentsUnavailable if the supervisor cannot reach the brokers or Ray's dashboard.

    Args:
        cluster: The name of the raftlog cluster.
    """

    def __init__(self, cluster: str) -> None:
        self.cluster = cluster
        self._actor: Actor | None = None

    def check_deploy(self, name: str, program: Program, *, replace: bool = False) -> None:
        """Raise the error with which ``deploy`` would be rejected, so that nothing is uploaded in vain.

        Raises:
            ConfigError: The name or the program is invalid, or the cluster has too many deployments.
            DeployInProgress: Another version is being deployed, and ``replace`` is false.
        """
        self._call("check_deploy", name, program, replace, creates=True)

    def deploy(
        self,
        name: str,
        program: Program,
        package: Package,
        *,
        timeout_s: float = PREPARE_TIMEOUT_S,
        stop_first: bool = False,
        replace: bool = False,
        replace_groups: bool = False,
    ) -> DeployTicket:
        """Store a version and begin to deploy it. Its outcome later appears in ``status(name).versions``.

        Raises the same errors as ``check_deploy``, and ConfigError if the package is too large.
        """
        check_copies(program, package)
        arguments = (name, program, package, timeout_s, stop_first, replace, uuid.uuid4().hex, replace_groups)
        ticket: DeployTicket = self._call("deploy", *arguments, creates=True, timeout=_UPLOAD_TIMEOUT_S)
        return ticket

    def rollback(
        self,
        name: str,
        to: int | None = None,
        *,
        timeout_s: float = PREPARE_TIMEOUT_S,
        stop_first: bool = False,
        replace: bool = False,
    ) -> DeployTicket:
        """Start rolling a deployment back to a stored version, which keeps its original version number.

        Args:
            to: The version's number. The default is the version that ran before the current one.
        """
        arguments = (name, to, timeout_s, stop_first, replace, uuid.uuid4().hex)
        ticket: DeployTicket = self._call("rollback", *arguments, required_deployment=name)
        return ticket

    def pause(self, name: str) -> None:
        """Pause a deployment, and wait until its programs have stopped. A deploy in progress fails."""
        self._call("pause", name, required_deployment=name)

    def resume(self, name: str) -> None:
        """Start a deployment that is paused, held or failed. Do not wait until it is running."""
        self._call("resume", name, required_deployment=name)

    def resume_held(self) -> list[str]:
        """Release all held deployments, and return their names. Those that were paused stay paused."""
        names: list[str] = self._call("resume_held") or []
        return names

    def delete(self, name: str) -> None:
        """Stop a deployment's programs and delete it, and wait until both have happened."""
        self._call("delete", name, required_deployment=name)

    def status(self, name: str) -> DeploymentStatus:
        """Return the status of one deployment, or raise UnknownDeployment."""
        status: DeploymentStatus = self._call("status", name, required_deployment=name)
        return status

    def statuses(self, timeout: float = _TIMEOUT_S) -> list[DeploymentStatus]:
        """Return the status of every deployment, sorted by name."""
        statuses: list[DeploymentStatus] = self._call("statuses", timeout=timeout) or []
        return statuses

    def _call(
        self,
        method: str,
        *arguments: object,
        creates: bool = False,
        required_deployment: str | None = None,
        timeout: float = _TIMEOUT_S,
    ) -> Any:
        """Call a method of the supervisor, and repeat the call if the supervisor dies meanwhile.

        Args:
            creates: Whether to create the supervisor if the cluster has no deployments. Otherwise the result
                is None in that case.
            required_deployment: The deployment that must exist.
        """
        ray_connection.attach_ray()
        deadline = time.monotonic() + timeout

        while True:
            remaining_s = max(deadline - time.monotonic(), _POLL_S)
            try:
                self._actor = self._actor or self._find(creates, remaining_s)
                if self._actor is not None:
                    return ray.get(self._actor.call.remote(method, *arguments), timeout=remaining_s)
                if required_deployment is not None:
                    raise for_cluster(
                        UnknownDeployment(f"there is no deployment {required_deployment!r}"), self.cluster
                    )
                return None
            except (RayTaskError, RayActorError, GetTimeoutError) as error:
                cause = error.cause if isinstance(error, RayTaskError) else error
                if isinstance(cause, RaftlogError):
                    raise for_cluster(cause, self.cluster) from None
                # Retry only if the supervisor has died or timed out. Those errors can also arrive wrapped in
                # a RayTaskError, if the metadata actor hit them while it was creating the supervisor.
                if not isinstance(cause, RayActorError | TimeoutError):
                    raise

                self._actor = None
                if time.monotonic() >= deadline:
                    raise NotRunning(
                        f"the deployment supervisor of cluster {self.cluster!r} did not respond within "
                        f"{timeout:g} s",
                        hint="check its log on Ray's head node",
                        indeterminate=True,
                    ) from error
                time.sleep(_POLL_S)

    def _find(self, creates: bool, timeout: float) -> Actor | None:
        """Return the supervisor, or None if the cluster has no deployments and ``creates`` is false."""
        metadata = discovery.metadata_actor(self.cluster)
        return ray.get(metadata.call.remote("deployment_supervisor", creates), timeout=timeout)
