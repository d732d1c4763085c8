"""The API of the Queues pages, which show waiting and running tasks and the workers that process them."""

from __future__ import annotations

from operator import attrgetter
from typing import Final

import msgspec
from aiohttp import web

from raftlog.client.admin.queues import WORKERS, QueueDescription
from raftlog.console.listing import paginate
from raftlog.console.sampler import Sampler
from raftlog.console.series import POINTS_MAX
from raftlog.console.site import SITE, json_response

routes = web.RouteTableDef()

SPARKLINE_POINTS: Final = 40
"""The maximum number of points in a sparkline in a table."""


class ConsoleQueueRow(msgspec.Struct, frozen=True):
    """One row of the list of queues."""

    topic: str
    group: str
    waiting: int
    running: int
    delayed: int
    failed: int
    dead: int | None
    """The number of dead letters, which all groups of a topic share, or None if it is unknown."""
    oldest_s: float | None
    workers: int
    idle_s: float
    """Seconds since the queue last had a worker, or 0 if it has one now."""
    history: list[tuple[float, float]]
    """The number of unfinished tasks over the last hour, as (time, count) points."""


@routes.get("/api/queues")
async def queues(request: web.Request) -> web.Response:
    """Return one page of the list of queues."""
    site = request.app[SITE]
    sample = await site.latest_sample()
    page = paginate(
        request,
        sample.queues,
        search_text=lambda queue: f"{queue.topic} {queue.group}",
        sorts=_SORTS,
        convert=lambda queue: _row(queue, site.sampler),
    )
    return json_response(page)


_SORTS: Final = {
    name: attrgetter(name)
    for name in ("topic", "group", "waiting", "running", "delayed", "failed", "dead", "oldest_s")
} | {"workers": lambda queue: len(queue.workers)}


def _row(queue: QueueDescription, sampler: Sampler, history: int = SPARKLINE_POINTS) -> ConsoleQueueRow:
    series = sampler.task_count_history.get((queue.topic, queue.group))
    return ConsoleQueueRow(
        topic=queue.topic,
        group=queue.group,
        waiting=queue.waiting,
        running=queue.running,
        delayed=queue.delayed,
        failed=queue.failed,
        dead=queue.dead,
        oldest_s=queue.oldest_s,
        workers=len(queue.workers),
        idle_s=queue.idle_s,
        history=[] if series is None else series.points(history),
    )


@routes.get("/api/queue")
async def queue(request: web.Request) -> web.Response:
    """Return the details of one queue, with its workers and one page of its partitions.

    The topic and group are query parameters, not parts of the path, because a group's name can contain any
    character.
    """
    topic = request.query.get("topic", "")
    group = request.query.get("group", WORKERS)
    site = request.app[SITE]
    sample = await site.latest_sample()

    sampled = (queue for queue in sample.queues if (queue.topic, queue.group) == (topic, group))
    # Ask the brokers if the queue was created after the console last polled the cluster.
    described = next(sampled, None) or await site.log.describe_queue(topic, group)

    partitions = paginate(request, described.partitions, lambda row: str(row.partition), _PARTITION_SORTS)
    workers = sorted(described.workers.items(), key=_busiest_first)
    return json_response(
        {
            "summary": _row(described, site.sampler, POINTS_MAX),
            "settings": described.settings,
            "workers": workers,
            "failing_tasks": described.failing_tasks,
            "partitions": partitions,
        }
    )


def _busiest_first(worker: tuple[str, int]) -> tuple[int, str]:
    name, tasks = worker
    return -tasks, name


_PARTITION_SORTS: Final = {
    name: attrgetter(name)
    for name in ("partition", "start", "end", "waiting", "running", "delayed", "failed")
}
