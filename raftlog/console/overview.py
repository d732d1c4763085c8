"""The API of the Overview page, and of the cluster health banner that appears on every page."""

from collections import Counter
from typing import Any, Final

from aiohttp import web

from raftlog.client.admin.descriptions import BrokerDescription
from raftlog.console.replicas import LagCause, broker_state, lag_causes
from raftlog.console.sampler import Sample
from raftlog.console.site import SITE, json_response
from raftlog.util.totals import Total

routes = web.RouteTableDef()

CAUSES_MAX: Final = 10
"""The maximum number of causes of replica lag on the Overview page. The broker pages show the rest."""


@routes.get("/api/status")
async def status(request: web.Request) -> web.Response:
    """Return the cluster's health, for the banner above every page."""
    site = request.app[SITE]
    sample = await site.sampler.sample()
    health = sample.health if sample is not None and sample.has_response else None
    return json_response(
        {
            "cluster": site.log.name,
            "state": "unknown" if health is None else health.state,
            "says": "" if health is None else str(health),
            "problems": [] if health is None else health.problems,
            "trouble": site.sampler.last_error,
            "is_login_rejected": site.sampler.is_login_rejected,
            "at": site.sampler.last_response_at,
            "may_write": site.may_write,
            "shows_deployments": site.deployments is not None,
            "variables": site.shell.variables,
        }
    )


@routes.get("/api/overview")
async def overview(request: web.Request) -> web.Response:
    """Return the brokers, totals and traffic rates for the Overview page."""
    site = request.app[SITE]
    sample = await site.sampler.sample()
    if sample is None:
        return json_response({"trouble": site.sampler.last_error})

    partitions = [partition for topic in sample.topics.values() for partition in topic.partitions]
    internal = sum(len(topic.partitions) for topic in sample.cluster.internal)
    behind = lag_causes(sample)

    dead = _dead_letters_by_topic(sample)
    has_all_leaders = all(partition.records is not None for partition in partitions)

    return json_response(
        {
            "trouble": site.sampler.last_error,
            "cluster_id": sample.cluster.cluster_id,
            "brokers": [_broker(broker, sample, behind) for broker in sample.cluster.brokers],
            "behind": behind[:CAUSES_MAX],
            "more_behind": max(len(behind) - CAUSES_MAX, 0),
            "topics": len(sample.topics),
            "partitions": len(partitions),
            "internal": internal,
            "records": Total.of(partition.records for partition in partitions),
            "size_bytes": Total.of(partition.size_bytes for partition in partitions),
            "groups": Total(len(sample.pipelines), sample.has_coordinators),
            "dead": Total(sum(dead.values()), has_all_leaders) if dead else None,
            # The count links to the list of queues if this is true, and otherwise to the list of groups. It
            # links to the groups only if they have dead letters (``sample.dead_letters``) and no queue has
            # any.
            "dead_in_queues": not sample.dead_letters or any(queue.dead for queue in sample.queues),
            "traffic": {name: series.points() for name, series in site.sampler.traffic.items()},
        }
    )


def _dead_letters_by_topic(sample: Sample) -> dict[str, int]:
    """Count the dead letters once for each topic, because all groups of a topic share them."""
    of_queues = {queue.topic: queue.dead for queue in sample.queues if queue.dead is not None}
    by_topic = Counter[str]()
    for letters in sample.dead_letters:  # these also cover topics that only consumer groups read
        by_topic[letters.topic] += letters.count
    return of_queues | by_topic


def _broker(broker: BrokerDescription, sample: Sample, lag_causes_of_all: list[LagCause]) -> dict[str, Any]:
    """Return a broker's row for the Overview page. ``lag_causes_of_all`` has the lagging replicas of all
    brokers, grouped by cause.
    """
    return {
        "id": broker.id,
        "state": broker_state(broker, sample),
        "node": broker.node_id,
        "pod": broker.pod,
        "worker_group": broker.worker_group,
        "address": "" if broker.is_joining else broker.address,
        "kafka": broker.kafka,
        "free_bytes": broker.free_bytes,
        "storage_fault": broker.storage_fault,
        "replicas": broker.replicas,
        "leaders": broker.leaders if sample.has_response else None,
        "behind": sum(
            cause.partitions + cause.internal + cause.has_metadata
            for cause in lag_causes_of_all
            if cause.broker == broker.id
        ),
        "rates": sample.brokers.get(broker.id),
    }
