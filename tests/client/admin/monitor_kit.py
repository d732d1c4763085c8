"""Runs the periodic health check against a simulated cluster."""

from raftlog.api.extension import cluster_of
from raftlog.client.admin.health_monitor import HealthMonitor
from raftlog.client.admin.losses import store_loss
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.telemetry import catalogue


async def _no_problems():
    return []


def start_monitor(world, node):
    """Start a monitor on a node that exists, and return it."""
    started = []

    async def run():
        cluster = world.cluster
        client = ClusterClient(
            cluster.runtime(node, "health"), cluster.bootstrap, "health", role="controller"
        )
        started.append(HealthMonitor(client, _no_problems))
        await started[0].run()

    world.loop.run_as(node, run())
    world.loop.run_for(1)
    return started[0]


def store(world, group, cause, count=1):
    """Store a loss, as a worker or a table's writer does."""

    async def send():
        assert await store_loss(cluster_of(world.admin), group, cause, count)

    world.run(send())


def problems_of(monitor):
    """Return the kinds whose metric is not 0, with their values."""
    samples = (each for each in monitor.samples() if each.metric is catalogue.HEALTH_PROBLEMS)
    return {each.tags[0]: each.values[0] for each in samples if each.values[0]}
