"""The API of the page for a single broker, which shows its replicas and settings."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from aiohttp import web

from raftlog.config import BrokerConfig
from raftlog.console.listing import paginate, parse_number
from raftlog.console.replicas import ReplicaRow, replica_rows
from raftlog.console.settings import setting_rows
from raftlog.console.site import SITE, json_response
from raftlog.errors import ConfigError

routes = web.RouteTableDef()

_SORTS: Final[dict[str, Callable[[ReplicaRow], Any]]] = {
    "topic": lambda row: (row.topic, row.partition),
    "state": lambda row: (row.replica.is_well, row.is_internal, row.replica.state != "leader"),
    "lag": lambda row: row.replica.lag,
}


@routes.get("/api/brokers/{broker}")
async def broker(request: web.Request) -> web.Response:
    """Return the details of one broker, with one page of its replicas."""
    sample, number = (
        await request.app[SITE].latest_sample(),
        parse_number(request.match_info["broker"], "broker"),
    )
    found = next((each for each in sample.cluster.brokers if each.id == number), None)
    if found is None:
        raise ConfigError(f"broker {number} does not exist")
    mine = [row for row in replica_rows(sample) if row.replica.broker == number]
    of_topics = [row.replica for row in mine if row.topic]
    shown = [row for row in mine if row.topic or not row.replica.is_well]
    return json_response(
        {
            "state": found.state,
            "address": found.address,
            "kafka": found.kafka,
            "node": found.node_id,
            "pod": found.pod,
            "worker_group": found.worker_group,
            "free_bytes": found.free_bytes,
            "storage_fault": found.storage_fault,
            "holds": len(of_topics),
            "leads": sum(each.state == "leader" for each in of_topics),
            "behind": sum(not each.is_well for each in of_topics),
            "replicas": paginate(request, shown, lambda row: f"{row.topic} {row.replica.state}", _SORTS),
            "settings": None if found.settings is None else setting_rows(BrokerConfig, found.settings),
        }
    )
