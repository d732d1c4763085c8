"""The actor of the deployment supervisor, which is named, detached, on the head node and restarted by Ray.

Ray imports this module in every process that calls the actor, so the implementation is imported only in the
actor's own process. ``SupervisorClient`` documents the methods.
"""

from __future__ import annotations

import asyncio
import logging
import os
from typing import TYPE_CHECKING, Any

import ray

from raftlog.actors.options import supervisor_name

if TYPE_CHECKING:
    from raftlog.client.cluster.cluster_client import Bootstrap
    from raftlog.deployment.declaration import Package, Program
    from raftlog.deployment.protocol import Instruction, ProgramReport
    from raftlog.deployment.status import DeploymentStatus, DeployTicket

logger = logging.getLogger("raftlog.actors")


class DeploymentSupervisor:
    """The class of the actor. Its methods delegate to :class:`raftlog.deployment.supervisor.Supervisor`.

    Args:
        bootstrap: How to reach the cluster. If the addresses are outdated, the metadata actor is asked.
        settings: The brokers' settings, of which those for logs and metrics apply.
    """

    def __init__(self, bootstrap: Bootstrap, settings: dict[str, Any]) -> None:
        from raftlog import aio
        from raftlog.actors.logs import log_to_file
        from raftlog.actors.metrics import RayMetrics, export
        from raftlog.actors.ray_jobs import RayJobs
        from raftlog.client.cluster.cluster_client import ClusterClient
        from raftlog.client.cluster.process_client import refresh_through_ray
        from raftlog.config import BrokerConfig
        from raftlog.deployment.supervisor import Supervisor
        from raftlog.net.network import real_runtime

        name, config = supervisor_name(bootstrap.name), BrokerConfig.model_validate(settings)
        log_to_file(name, config)
        # With the controller's role, the client may change the metadata, and does not prevent a shutdown.
        client = ClusterClient(
            real_runtime(), bootstrap, name, refresh_through_ray(bootstrap), role="controller"
        )
        self._cluster_id = bootstrap.cluster_id
        self._supervisor = Supervisor(aio.Log(bootstrap, lambda _: client), RayJobs(bootstrap.name))
        loop = asyncio.get_running_loop()
        self._tasks = [loop.create_task(self._supervisor.run())]
        if config.metrics_interval_ms:
            metrics, interval_s = RayMetrics(cluster=bootstrap.name), config.metrics_interval_ms / 1000
            exporting = export(metrics, interval_s, lambda _: list(self._supervisor.samples()))
            self._tasks.append(loop.create_task(exporting))
        for task in self._tasks:
            task.add_done_callback(_exit_on_bug)

    async def report(self, report: ProgramReport) -> Instruction:
        return self._supervisor.report(report)

    async def check_deploy(self, name: str, program: Program, replace: bool) -> None:
        await self._supervisor.check_deploy(name, program, replace)

    async def deploy(
        self,
        name: str,
        program: Program,
        package: Package,
        timeout_s: float,
        stop_first: bool,
        replace: bool,
        request: str,
    ) -> DeployTicket:
        return await self._supervisor.deploy(name, program, package, timeout_s, stop_first, replace, request)

    async def rollback(
        self, name: str, to: int | None, timeout_s: float, stop_first: bool, replace: bool, request: str
    ) -> DeployTicket:
        return await self._supervisor.rollback(name, to, timeout_s, stop_first, replace, request)

    async def pause(self, name: str) -> None:
        await self._supervisor.pause(name)

    async def resume(self, name: str) -> None:
        await self._supervisor.resume(name)

    async def resume_held(self) -> list[str]:
        return await self._supervisor.resume_held()

    async def delete(self, name: str) -> None:
        await self._supervisor.delete(name)

    async def status(self, name: str) -> DeploymentStatus:
        return await self._supervisor.status(name)

    async def statuses(self) -> list[DeploymentStatus]:
        return await self._supervisor.statuses()

    async def stop_programs(self) -> bool:
        return await self._supervisor.stop_programs()

    async def start_programs(self) -> None:
        self._supervisor.start_programs()

    async def cluster_id(self) -> str:
        return self._cluster_id

    async def pid(self) -> int:
        return os.getpid()


SupervisorActor: Any = ray.remote(DeploymentSupervisor)


def _exit_on_bug(task: asyncio.Task[None]) -> None:
    """Exit the process after an unexpected error, so that Ray restarts the actor."""
    if not task.cancelled():
        logger.critical("the deployment supervisor has failed", exc_info=task.exception())
        os._exit(1)
