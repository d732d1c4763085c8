"""The API of the Tasks and Dead letters pages, which list the individual tasks and dead letters of a
queue.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec
from aiohttp import web

from raftlog.api.extension import cluster_of, dead_letter_admin
from raftlog.client.admin.queues import WORKERS, QueueAdmin
from raftlog.console.listing import DEFAULT_PAGE_SIZE
from raftlog.console.record_rows import DETAIL_BYTES, to_display_data
from raftlog.console.site import SITE, json_response
from raftlog.errors import RequestTimeout
from raftlog.model.task_records import DEAD_LETTER_SUFFIX
from raftlog.util.names import name_with_suffix

if TYPE_CHECKING:
    from raftlog.api.extension import DeadLetter, TaskDetails, Unfinished

routes = web.RouteTableDef()

LIST_PREVIEW_BYTES: Final = 400
"""In the lists of tasks and dead letters, each key and value is truncated to this many bytes."""
TIMEOUT_S: Final = 30.0


@routes.get("/api/tasks")
async def tasks(request: web.Request) -> web.Response:
    """Return one page of unfinished tasks, optionally filtered by ``state`` and starting ``after`` a
    task id.
    """
    query = request.query
    await request.app[SITE].require_leaders(query.get("topic", ""))
    lookup = request.app[SITE].log.tasks(
        query.get("topic", ""),
        query.get("group", WORKERS),
        state=cast("Unfinished | None", query.get("state")),
        limit=DEFAULT_PAGE_SIZE + 1,
        after=query.get("after"),
    )
    return _page(await _with_timeout(lookup))


@routes.get("/api/task")
async def task(request: web.Request) -> web.Response:
    """Return the details of the task with the given ``id``, even if it has finished."""
    query = request.query
    lookup = request.app[SITE].log.describe_task(
        query.get("topic", ""), query.get("id", ""), query.get("group", WORKERS), source=query.get("source")
    )
    return json_response(_details(await _with_timeout(lookup)))


@routes.get("/api/dead-letters")
async def dead_letters(request: web.Request) -> web.Response:
    """Return one page of the dead letters of a ``group`` or of all, optionally ``after`` an id."""
    query = request.query
    source = query.get("source") or name_with_suffix(query.get("topic", ""), DEAD_LETTER_SUFFIX)
    await request.app[SITE].require_leaders(source)
    lookup = request.app[SITE].log.dead_letters(
        query.get("topic", ""),
        source=query.get("source"),
        limit=DEFAULT_PAGE_SIZE + 1,
        after=query.get("after"),
        group=query.get("group"),
    )
    return _page(await _with_timeout(lookup))


@routes.get("/api/dead-letters/owner")
async def dead_letter_owner(request: web.Request) -> web.Response:
    """Return whether a ``group`` reads a topic as a queue, and the topic that has its dead letters."""
    log = request.app[SITE].log
    topic = request.query.get("topic", "")
    group = request.query.get("group")
    await request.app[SITE].require_leaders()
    default = await dead_letter_admin(log, topic, None, group).chosen_source()
    queues = [
        queue for queue in await QueueAdmin(cluster_of(log)).describe_available(topic) if queue.group == group
    ]
    stored = (queues[0].settings or {}).get("dead_letters") if queues else None
    # Naming a dead-letter topic also selects the dead letters of other topics in it, so that is done only if
    # the default is wrong. A custom topic does not exist until it gets its first dead letter.
    source = stored if stored not in (None, default) and stored in await log.topics() else None
    return json_response({"is_queue": bool(queues), "source": source, "usual_source": source or default})


@routes.get("/api/dead-letter")
async def dead_letter(request: web.Request) -> web.Response:
    """Return the details of the dead letter with the given ``id``."""
    query = request.query
    lookup = request.app[SITE].log.describe_dead_letter(
        query.get("topic", ""), query.get("id", ""), source=query.get("source")
    )
    return json_response(_details(await _with_timeout(lookup)))


async def _with_timeout[T](lookup: Awaitable[T]) -> T:
    """Await a lookup, and raise RequestTimeout if it takes longer than ``TIMEOUT_S``.

    Finding a few tasks among millions is slow, and the lookup would otherwise continue after the page is
    closed.
    """
    try:
        async with asyncio.timeout(TIMEOUT_S):
            return await lookup
    except TimeoutError as error:
        raise RequestTimeout(
            f"the search timed out after {TIMEOUT_S:g}s: use the command line, which has no time limit"
        ) from error


def _page(items: Sequence[TaskDetails | DeadLetter]) -> web.Response:
    """Return a page of ``items``, which has one item more than a page if the list continues."""
    rows: list[dict[str, Any]] = [
        _fields(item, LIST_PREVIEW_BYTES) | {"headers": []} for item in items[:DEFAULT_PAGE_SIZE]
    ]
    return json_response({"rows": rows, "has_more": len(items) > DEFAULT_PAGE_SIZE})


def _details(item: TaskDetails | DeadLetter) -> dict[str, Any]:
    headers = [(name, to_display_data(value, DETAIL_BYTES)) for name, value in item.headers]
    return _fields(item, DETAIL_BYTES) | {"headers": headers}


def _fields(item: TaskDetails | DeadLetter, size_max: int) -> dict[str, Any]:
    fields = msgspec.structs.asdict(item)
    return {
        name: to_display_data(value, size_max) if isinstance(value, bytes) else value
        for name, value in fields.items()
    }
