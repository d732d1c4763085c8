"""The metadata actor's part in deployments: it creates the supervisor, and stops programs at a shutdown."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final

import ray
from ray.exceptions import RayError

from raftlog.actors.brokers.broker_processes import RayBrokerProcesses
from raftlog.actors.delegate import runs_version_1
from raftlog.actors.deployment_supervisor import SupervisorActor
from raftlog.actors.options import NAMESPACE, Actor, supervisor_name, supervisor_options
from raftlog.client.admin.health import Problem
from raftlog.client.admin.health.deployments import deployment_problem, deployment_problems
from raftlog.client.cluster.cluster_client import Bootstrap
from raftlog.controller.controller import Controller
from raftlog.errors import DeploymentsUnavailable, NotRunning, RaftlogError

logger = logging.getLogger("raftlog.actors")

_CHECK_INTERVAL_S: Final = 2.0
_CALL_TIMEOUT_S: Final = 60.0
_STATUS_TIMEOUT_S: Final = 10.0
_STOP_TIMEOUT_S: Final = 120.0
_DISCONNECT_S: Final = 10.0
"""How long Ray gets to end the actors of the stopped programs, which are clients too."""
_POLL_S: Final = 0.5


class DeploymentKeeper:
    """Keeps a deployment supervisor running while the cluster has deployments.

    Args:
        cluster: The name of the cluster.
        processes: The cluster's brokers.
        bootstrap: Returns how to reach the cluster, once it is running.
    """

    def __init__(
        self, cluster: str, processes: RayBrokerProcesses, bootstrap: Callable[[], Bootstrap]
    ) -> None:
        self._cluster = cluster
        self._bootstrap = bootstrap
        self._processes = processes
        self._controller: Controller | None = None
        self._task: asyncio.Task[None] | None = None
        self._lock = asyncio.Lock()
        self._verified_supervisor: Actor | None = None
        """The supervisor that is known to serve this cluster, and not to be in the middle of a shutdown."""
        self._is_stopped = False

    def start(self, controller: Controller) -> None:
        """Begin to watch the metadata for deployments. Call this once the cluster is running."""
        self._controller = controller
        self._task = asyncio.get_running_loop().create_task(self._watch(controller))

    async def supervisor(self, creates: bool) -> Actor | None:
        """Return the supervisor, or None if the cluster has no deployments and ``creates`` is false.

        Raises:
            RaftlogError: The metadata could not be read from any broker.
        """
        assert self._controller is not None, "the cluster must have started"
        if (
            self._verified_supervisor is not None
            and await self._find_supervisor() == self._verified_supervisor
        ):
            return self._verified_supervisor
        image = await self._controller.newest_metadata()
        if not creates and not image.deployments:
            return None
        return await self._ensure_supervisor()

    async def problems(self) -> list[Problem]:
        """Return the problems of the deployments, for the periodic health check."""
        # Just after the cluster has started, the background task has not created the deployment supervisor
        # yet. A missing supervisor is therefore not reported as a problem.
        actor = self._verified_supervisor
        if actor is None:
            return []
        try:
            async with asyncio.timeout(_STATUS_TIMEOUT_S):
                statuses = await actor.call.remote("statuses")
        except (RayError, RaftlogError, TimeoutError) as error:
            return [
                deployment_problem(
                    f"deployments are not being supervised ({error!r})", "check Ray's head node"
                )
            ]
        return list(deployment_problems(statuses, self._cluster))

    @asynccontextmanager
    async def programs_stopped(self, force: bool, ignored_client_ids: tuple[str, ...]) -> AsyncIterator[None]:
        """Stop the deployed programs, for a block that stops the cluster. Start them again if it raises.

        Args:
            force: Continue even if the programs cannot be stopped.
            ignored_client_ids: The ids of clients whose connections do not prevent the stop.
        """
        async with self._lock:
            actor = await self._find_supervisor()
            try:
                has_stopped_programs = actor is not None and await self._stop_programs(actor, force)
                if has_stopped_programs and not force:
                    # The stopped programs' Ray actors are clients too, and need some time to disconnect.
                    await self._processes.check_no_clients(ignored_client_ids, wait_s=_DISCONNECT_S)
                yield
            except BaseException:
                # Forget that the supervisor was checked. If ``start_programs`` fails below, the periodic
                # ``_ensure_supervisor`` then calls it again.
                self._verified_supervisor = None
                if actor is not None:
                    with suppress(RayError, TimeoutError):
                        await asyncio.wait_for(actor.call.remote("start_programs"), _CALL_TIMEOUT_S)
                raise

            # The block has stopped the cluster. End the supervisor, and do not create another one.
            self._is_stopped = True
            self._verified_supervisor = None
            if self._task is not None:
                self._task.cancel()
            if actor is not None:
                ray.kill(actor)

    async def _stop_programs(self, actor: Actor, force: bool) -> bool:
        """Ask the supervisor to stop all deployed programs, and return whether any were running.

        If the supervisor fails, raise DeploymentsUnavailable. With ``force``, only log the failure and return
        False.
        """
        try:
            return bool(await asyncio.wait_for(actor.call.remote("stop_programs"), _STOP_TIMEOUT_S))
        except (RayError, TimeoutError) as error:
            view = None if self._controller is None else self._controller.view
            if view is not None and not view.image.deployments:
                return False  # There is nothing to stop, so the supervisor's failure does not matter.

            cause = getattr(error, "cause", None)
            why = cause.message if isinstance(cause, RaftlogError) else "their supervisor does not respond"
            if not force:
                raise DeploymentsUnavailable(
                    f"cannot stop the deployed programs of cluster {self._cluster!r}: {why}",
                    hint="try again; force=True (--force) stops the cluster and leaves the programs running",
                ) from None
            logger.warning("the deployed programs of cluster %s were not stopped: %s", self._cluster, why)
            return False

    async def _watch(self, controller: Controller) -> None:
        while True:
            has_deployments = controller.view is not None and bool(controller.view.image.deployments)
            try:
                if has_deployments:
                    await self._ensure_supervisor()
            except Exception as error:  # noqa: BLE001 - no failure of deployments may affect the controller
                logger.warning("the deployment supervisor of %s is not running yet: %r", self._cluster, error)
            await asyncio.sleep(_CHECK_INTERVAL_S if controller.view is not None else _POLL_S)

    async def _ensure_supervisor(self) -> Actor:
        """Return the supervisor, after creating it if there is none."""
        async with self._lock:
            if self._is_stopped:
                raise NotRunning(f"cluster {self._cluster!r} has been shut down")
            # ``_verified_supervisor`` is the supervisor that an earlier call has verified. It needs no new
            # check as long as Ray still has the same actor under the supervisor's name.
            if (
                self._verified_supervisor is not None
                and await self._find_supervisor() == self._verified_supervisor
            ):
                return self._verified_supervisor

            bootstrap = self._bootstrap()
            while True:
                # If an actor with the supervisor's name exists, Ray returns it instead of creating one.
                create = SupervisorActor.options(**supervisor_options(self._cluster)).remote
                actor = await asyncio.to_thread(create, bootstrap, self._processes.spec.config)
                if await _serves(actor, bootstrap.cluster_id):
                    break
                ray.kill(actor)  # it is left over from an earlier cluster of this name, or from raftlog 1.x
                await asyncio.sleep(_POLL_S)

            # An earlier metadata actor may have died during a shutdown, and left the programs stopped.
            await asyncio.wait_for(actor.call.remote("start_programs"), _CALL_TIMEOUT_S)
            self._verified_supervisor = actor
            return actor

    async def _find_supervisor(self) -> Actor | None:
        try:
            actor = await asyncio.to_thread(ray.get_actor, supervisor_name(self._cluster), NAMESPACE)
        except ValueError:
            return None
        return None if runs_version_1(actor) else actor


async def _serves(supervisor: Actor, cluster_id: str) -> bool:
    """Return whether a supervisor belongs to the cluster with this id."""
    if runs_version_1(supervisor):
        return False
    return bool(await asyncio.wait_for(supervisor.call.remote("cluster_id"), _CALL_TIMEOUT_S) == cluster_id)
