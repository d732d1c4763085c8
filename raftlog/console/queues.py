"""The API of the Queues pages, which show waiting and running tasks and the workers that process them."""

from operator import attrgetter
from typing import Final

import msgspec
from aiohttp import web

from raftlog.client.admin.health.phrases import format_names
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
    unavailable: list[int]
    """The partitions without a leader, which the other fields leave out."""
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
    if sample.unseen_topics:
        topics = format_names(sorted(sample.unseen_topics))
        page["incomplete"] = f"This list may lack queues, because no leader responds for {topics}."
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
        unavailable=queue.unavailable,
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
    described = next(sampled, None)
    if described is None:  # The queue may have been created after the console last polled the cluster.
        await site.require_leaders(topic)
        described = await site.log.describe_queue(topic, group)

    partitions = paginate(request, described.partitions, lambda row: str(row.partition), _PARTITION_SORTS)
    if described.unavailable:
        numbers = format_names([f"{topic}[{index}]" for index in described.unavailable])
        partitions["incomplete"] = f"The tasks in {numbers} are unknown, because no leader responds."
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
