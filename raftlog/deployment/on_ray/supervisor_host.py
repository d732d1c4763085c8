"""Runs the deployment supervisor inside the process of its actor."""

import asyncio
import logging
import os
from typing import Any

from raftlog.actors.logs import log_to_file
from raftlog.actors.metrics import RayMetrics, export
from raftlog.actors.options import supervisor_name
from raftlog.api import aio_log
from raftlog.client.cluster.cluster_client import Bootstrap, ClusterClient
from raftlog.client.cluster.process_client import refresh_through_ray
from raftlog.config import BrokerConfig
from raftlog.deployment.on_ray.ray_jobs import RayJobs
from raftlog.deployment.supervisor import Supervisor
from raftlog.net.network import real_runtime

logger = logging.getLogger("raftlog.actors")


def start_supervisor(
    bootstrap: Bootstrap, settings: dict[str, Any]
) -> tuple[Supervisor, list[asyncio.Task[None]]]:
    """Start a deployment supervisor on the running loop, and return it together with its background tasks.

    The tasks supervise the deployments, rotate their output, watch their memory and export metrics. The
    caller must keep the list, because asyncio holds only weak references to tasks. ``bootstrap`` says how to
    connect to the cluster, and ``settings`` are the brokers' settings.
    """
    name = supervisor_name(bootstrap.name)
    config = BrokerConfig.model_validate(settings)
    log_to_file(name, config)

    # With the controller's role, the client may change the metadata, and does not prevent a shutdown.
    client = ClusterClient(real_runtime(), bootstrap, name, refresh_through_ray(bootstrap), role="controller")
    jobs = RayJobs(bootstrap.name)
    supervisor = Supervisor(aio_log.Log(bootstrap, lambda _: client), jobs)

    loop = asyncio.get_running_loop()
    coroutines = supervisor.run(), jobs.limit_output(), jobs.memory_guard.run()
    tasks = [loop.create_task(duty) for duty in coroutines]
    if config.metrics_interval_ms:
        metrics = RayMetrics(cluster=bootstrap.name)
        interval_s = config.metrics_interval_ms / 1000
        tasks.append(loop.create_task(export(metrics, interval_s, lambda _: list(supervisor.samples()))))
    for task in tasks:
        task.add_done_callback(_exit_on_bug)
    return supervisor, tasks


def _exit_on_bug(task: asyncio.Task[None]) -> None:
    """Exit the process after an unexpected error, so that Ray restarts the actor."""
    if not task.cancelled():
        logger.critical("the deployment supervisor has failed", exc_info=task.exception())
        os._exit(1)
