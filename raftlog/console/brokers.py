"""The API of the page for a single broker, which shows its replicas and settings."""

from collections.abc import Callable
from typing import Any, Final

from aiohttp import web

from raftlog.client.admin.descriptions import BrokerDescription, ClusterDescription
from raftlog.config import BrokerConfig
from raftlog.console.listing import paginate, parse_number
from raftlog.console.replicas import ReplicaRow, broker_state, replica_rows
from raftlog.console.settings import setting_rows
from raftlog.console.site import SITE, json_response
from raftlog.errors import ConfigError
from raftlog.util.totals import Total

routes = web.RouteTableDef()

_SORTS: Final[dict[str, Callable[[ReplicaRow], Any]]] = {
    "topic": lambda row: (row.topic, row.partition),
    "state": lambda row: (row.replica.is_well, row.is_internal, row.replica.state != "leader"),
    "lag": lambda row: row.replica.lag,
}


@routes.get("/api/brokers/{broker}")
async def broker(request: web.Request) -> web.Response:
    """Return the details of one broker, with one page of its replicas."""
    sample = await request.app[SITE].latest_sample()
    number = parse_number(request.match_info["broker"], "broker")
    described = _find_broker(sample.cluster, number)

    rows = [row for row in replica_rows(sample) if row.replica.broker == number]
    # A replica of the cluster metadata has no topic, and is listed only if it is not well.
    shown = [row for row in rows if row.topic or not row.replica.is_well]
    replicas = paginate(request, shown, lambda row: f"{row.topic} {row.replica.state}", _SORTS)
    if not sample.has_response:
        replicas["incomplete"] = "The states of the replicas are unknown."
    settings = None if described.settings is None else setting_rows(BrokerConfig, described.settings)
    return json_response(
        {
            "state": broker_state(described, sample),
            "address": "" if described.is_joining else described.address,
            "kafka": described.kafka,
            "node": described.node_id,
            "pod": described.pod,
            "worker_group": described.worker_group,
            "free_bytes": described.free_bytes,
            "storage_fault": described.storage_fault,
            "holds": Total(len(shown), sample.has_response),
            "leads": Total(sum(row.replica.state == "leader" for row in shown), sample.has_response),
            "behind": Total(sum(not row.replica.is_well for row in shown), sample.has_response),
            "replicas": replicas,
            "settings": settings,
        }
    )


def _find_broker(cluster: ClusterDescription, number: int) -> BrokerDescription:
    for described in cluster.brokers:
        if described.id == number:
            return described
    raise ConfigError(f"broker {number} does not exist")
