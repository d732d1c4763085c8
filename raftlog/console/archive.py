"""The API of the Archive page, which shows how much data would be lost if all disks failed now.

The page shows only what the brokers report. It does not open the object store, because this machine may have
no credentials for it.
"""

from typing import Any, Final

from aiohttp import web

from raftlog.client.admin.descriptions import BrokerDescription, ClusterDescription
from raftlog.client.admin.health import archive_problems, knows_cut, unsaved_s
from raftlog.console.replicas import broker_state
from raftlog.console.sampler import Sample
from raftlog.console.site import SITE, json_response
from raftlog.errors import ConnectionLost
from raftlog.util.visible import redact_address

routes = web.RouteTableDef()

CACHE_TTL_S: Final = 1.5


@routes.get("/api/archive")
async def archive(request: web.Request) -> web.Response:
    """Return the state of the archive. ``url`` is None if the cluster has no archive."""
    site = request.app[SITE]
    await site.require_leaders()
    sample = await site.latest_sample()
    cluster = sample.cluster

    url = _archive_url(cluster)
    # ``unsaved_s`` is how many seconds of writes the archive lacks, or None if no broker reports that.
    if url is None and unsaved_s(cluster) is None:
        if all(broker.state == "lost" for broker in cluster.brokers):
            raise ConnectionLost("cannot tell whether the cluster has an archive, because no broker responds")
        # Brokers hide the archive from users who may not describe the cluster. This request needs the same
        # permission, so such a user gets PermissionDenied instead of being told that there is no archive.
        await site.response_cache.get("security", CACHE_TTL_S, site.log.describe_security)
        return json_response({"url": None})

    return json_response(
        {
            "url": redact_address(url or ""),
            "unsaved_s": unsaved_s(cluster),
            # The figure is exact only if a broker knows when the last cut (cluster snapshot) was saved.
            "is_exact": knows_cut(cluster),
            "history": site.sampler.archive_lag.points(),
            # This counts the partitions that are missing from the archive because they have no leader.
            "left_out": max(broker.left_out for broker in cluster.brokers),
            # These topics acknowledge a write only once it is in the archive.
            "waiting_topics": sum(topic.config.get("flush") == "archive" for topic in sample.topics.values()),
            "problems": list(archive_problems(cluster)),
            "brokers": [_broker_row(broker, sample) for broker in cluster.brokers],
        }
    )


def _archive_url(cluster: ClusterDescription) -> str | None:
    urls = [broker.archive for broker in cluster.brokers]
    # Fall back to the configured URL, for brokers that have not opened the archive yet.
    urls += [(broker.settings or {}).get("archive", "") for broker in cluster.brokers]
    return next(filter(None, urls), None)


def _broker_row(broker: BrokerDescription, sample: Sample) -> dict[str, Any]:
    return {
        "id": broker.id,
        "state": broker_state(broker, sample),
        "checked_s": broker.archive_checked_s,
        "fault": broker.archive_fault,
        "unremoved": broker.archive_unremoved,
        "taken_by": broker.archive_taken_by,
        "missing": broker.archive_missing,
        "rewritten": broker.archive_rewritten,
    }
