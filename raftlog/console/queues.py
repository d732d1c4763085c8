"""The page Queues: how many tasks wait and run, and who takes them."""

from __future__ import annotations

from operator import attrgetter
from typing import Final

import msgspec
from aiohttp import web

from raftlog.client.admin.queues import WORKERS, QueueDescription
from raftlog.console.listing import page_of
from raftlog.console.sampler import Sampler
from raftlog.console.series import POINTS_MAX
from raftlog.console.site import SITE, answer

routes = web.RouteTableDef()

SPARK_POINTS: Final = 40
"""How many values a small line in a table has."""


class ConsoleQueueRow(msgspec.Struct, frozen=True):
    """A queue in the list."""

    topic: str
    group: str
    waiting: int
    running: int
    delayed: int
    failed: int
    dead: int | None
    """Dead letters, which the groups of a topic share; None: not known."""
    oldest_s: float | None
    workers: int
    idle_s: float
    """Seconds since there was a worker; 0: there are some."""
    history: list[tuple[float, float]]
    """(time, tasks that are not finished) over the last hour."""


@routes.get("/api/queues")
async def queues(request: web.Request) -> web.Response:
    """One page of the queues."""
    site = request.app[SITE]
    seen = await site.look()
    found = page_of(
        request,
        seen.queues,
        lambda each: f"{each.topic} {each.group}",
        _SORTS,
        lambda each: _row(each, site.sampler),
    )
    return answer(found)


_SORTS: Final = {
    name: attrgetter(name)
    for name in ("topic", "group", "waiting", "running", "delayed", "failed", "dead", "oldest_s")
} | {"workers": lambda each: len(each.workers)}


def _row(found: QueueDescription, sampler: Sampler, history: int = SPARK_POINTS) -> ConsoleQueueRow:
    series = sampler.tasks.get((found.topic, found.group))
    return ConsoleQueueRow(
        found.topic,
        found.group,
        found.waiting,
        found.running,
        found.delayed,
        found.failed,
        found.dead,
        found.oldest_s,
        len(found.workers),
        found.idle_s,
        [] if series is None else series.points(history),
    )


@routes.get("/api/queue")
async def queue(request: web.Request) -> web.Response:
    """One queue, with its workers and one page of its partitions. Its names are parameters, because that of
    the group may be any text."""
    topic, group = request.query.get("topic", ""), request.query.get("group", WORKERS)
    site = request.app[SITE]
    seen = await site.look()
    known = (each for each in seen.queues if (each.topic, each.group) == (topic, group))
    found = next(known, None) or await site.log.describe_queue(
        topic, group
    )  # it may be newer than the sample
    partitions = page_of(request, found.partitions, lambda each: str(each.partition), _PARTITION_SORTS)
    workers = sorted(found.workers.items(), key=lambda each: (-each[1], each[0]))
    return answer(
        {
            "summary": _row(found, site.sampler, POINTS_MAX),
            "workers": workers,
            "partitions": partitions,
        }
    )


_PARTITION_SORTS: Final = {
    name: attrgetter(name)
    for name in ("partition", "start", "end", "waiting", "running", "delayed", "failed")
}
