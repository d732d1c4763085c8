"""The API of the Overview page, and of the cluster health banner that appears on every page."""

from __future__ import annotations

from typing import Any, Final

from aiohttp import web

from raftlog.client.admin.descriptions import BrokerDescription
from raftlog.console.replicas import Cause, causes
from raftlog.console.sampler import Sample
from raftlog.console.site import SITE, answer

routes = web.RouteTableDef()

CAUSES_MAX: Final = 10
"""The maximum number of causes of replica lag on the Overview page. The broker pages show the rest."""


@routes.get("/api/status")
async def status(request: web.Request) -> web.Response:
    """Return the cluster's health, for the banner above every page."""
    site = request.app[SITE]
    seen = await site.sampler.sample()
    return answer(
        {
            "cluster": site.log.name,
            "state": "unknown" if seen is None else seen.health.state,
            "says": "" if seen is None else str(seen.health),
            "problems": [] if seen is None else seen.health.problems,
            "trouble": site.sampler.trouble,
            "at": None if seen is None else seen.at,
            "may_write": site.may_write,
            "variables": site.shell.variables,
        }
    )


@routes.get("/api/overview")
async def overview(request: web.Request) -> web.Response:
    """Return the brokers, totals and traffic rates for the Overview page."""
    site = request.app[SITE]
    seen = await site.sampler.sample()
    if seen is None:
        return answer({"trouble": site.sampler.trouble})
    partitions = [each for topic in seen.topics.values() for each in topic.partitions]
    internal = sum(len(topic.partitions) for topic in seen.cluster.internal)
    behind = causes(seen)
    # Count dead letters once per topic, because all groups of a topic share them.
    dead = {each.topic: each.dead for each in seen.queues if each.dead is not None}
    return answer(
        {
            "trouble": site.sampler.trouble,
            "cluster_id": seen.cluster.cluster_id,
            "brokers": [_broker(each, seen, behind) for each in seen.cluster.brokers],
            "behind": behind[:CAUSES_MAX],
            "more_behind": max(len(behind) - CAUSES_MAX, 0),
            "topics": len(seen.topics),
            "partitions": len(partitions),
            "internal": internal,
            "records": sum(each.records for each in partitions),
            "size_bytes": sum(each.size_bytes for each in partitions),
            "groups": len(seen.groups),
            "dead": sum(dead.values()) if dead else None,
            "traffic": {name: series.points() for name, series in site.sampler.traffic.items()},
        }
    )


def _broker(broker: BrokerDescription, seen: Sample, behind: list[Cause]) -> dict[str, Any]:
    return {
        "id": broker.id,
        "state": broker.state,
        "node": broker.node_id,
        "address": broker.address,
        "kafka": broker.kafka,
        "free_bytes": broker.free_bytes,
        "storage_fault": broker.storage_fault,
        "replicas": broker.replicas,
        "leaders": broker.leaders,
        "behind": sum(each.partitions + each.internal for each in behind if each.broker == broker.id),
        "rates": seen.brokers.get(broker.id),
    }
