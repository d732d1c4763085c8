"""The API of the Records page, which browses and searches a topic.

Responses are streams of JSON lines. This lets the page show results while the search is running, and stops
the search when the page is closed. The server remembers recent searches and their positions. The first line
of a response contains the search's id, and a request with ``next=<id>`` resumes that search. The page says
how much it has received, because the end of an aborted response is lost.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncGenerator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, Final

import msgspec
from aiohttp import web

from raftlog.api.extension import READ_UNCOMMITTED, OffsetFinder, cluster_of, window_results
from raftlog.console.listing import bool_param, int_param, parse_number
from raftlog.console.record_follow import Follower
from raftlog.console.record_rows import DETAIL_BYTES, record_at, to_display_data
from raftlog.console.record_scan import Scan
from raftlog.console.site import SITE, Site, json_response
from raftlog.errors import ConfigError, OffsetOutOfRange, RaftlogError
from raftlog.util.names import validate_topic_name
from raftlog.util.record_search import Filter, Pattern, encode_pattern, parse_pattern

if TYPE_CHECKING:
    from raftlog.api.extension import PartitionView, TopicView
    from raftlog.record.types import Record

DEFAULT_PAGE_SIZE: Final = 50
ROWS_MAX: Final = 1000
SCANS_MAX: Final = 50
"""The number of recently used searches that the server keeps so that they can be resumed."""
PROGRESS_INTERVAL_S: Final = 0.2
"""The interval between progress reports while a search finds nothing."""
TIMEOUT_S: Final = 30.0
_SEARCH_EXECUTOR: Final = ThreadPoolExecutor(1, "raftlog-console-search")
"""The single thread that runs all searches.

More threads would only compete for the GIL, and would make the event loop wait longer for it.
"""

routes = web.RouteTableDef()


@routes.get("/api/records")
async def records(request: web.Request) -> web.StreamResponse:
    """Stream the records of a topic. The query parameters are:

    - topic: The topic's name.
    - partitions: Partition numbers separated by commas. The default is all partitions.
    - from: "start", "end", an offset, or "@" followed by milliseconds since the epoch.
    - order: "oldest" or "newest" first. The default is "newest" when starting from the end, and "oldest"
      otherwise.
    - key, search: Filters, as described in ``raftlog.util.record_search``.
    - hidden=1: Include transaction markers and the records of aborted and open transactions.
    - count: The number of rows to return.
    - follow=1: Stream new records indefinitely.
    - next: The id of an earlier search to resume.
    - received: With ``next``, the number of rows that the page has received from the search so far. For a
      live view, this is the number of the last update.
    """
    site = request.app[SITE]
    count = min(int_param(request, "count", DEFAULT_PAGE_SIZE), ROWS_MAX)

    received = None
    scan_id = request.query.get("next", "")
    if scan_id:
        received = parse_number(request.query.get("received", ""), "received")
        scan = site.scans.pop(scan_id, None)
        if scan is None:
            raise ConfigError("this search has expired and cannot be resumed: start it again")
    else:
        scan = await _new_scan(request)
        scan_id = secrets.token_urlsafe(9)

    _remember_scan(site, scan_id, scan)
    if isinstance(scan, Follower):
        return await _stream(request, _follow_lines(site, scan, scan_id, received))
    return await _stream(request, _search_lines(scan, scan_id, count, received or 0))


async def _new_scan(request: web.Request) -> Scan | Follower:
    site = request.app[SITE]
    query = request.query
    await site.require_leaders()
    views = await _partitions(site, query)
    record_filter = _filter(query)
    show_aborted = bool_param(request, "hidden")
    cluster = cluster_of(site.log)
    if bool_param(request, "follow"):
        return Follower(cluster, views, record_filter, show_aborted, _SEARCH_EXECUTOR)

    begin = query.get("from", "end")
    order = query.get("order", "newest" if begin == "end" else "oldest")
    if order not in ("newest", "oldest"):
        raise ConfigError(f"order must be newest or oldest, got {order!r}")
    scan = Scan(
        cluster, record_filter, newest=order == "newest", show_aborted=show_aborted, executor=_SEARCH_EXECUTOR
    )
    offset, time_ms = _parse_start(begin)
    await scan.begin(views, offset, time_ms)
    return scan


def _remember_scan(site: Site, scan_id: str, scan: Scan | Follower) -> None:
    """Keep a scan so that it can be resumed, and forget the least recently used ones beyond SCANS_MAX.

    The caller removes a scan to resume it and inserts it again here, so the first key is the least recently
    used.
    """
    site.scans[scan_id] = scan
    while len(site.scans) > SCANS_MAX:
        del site.scans[next(iter(site.scans))]


@routes.get("/api/record")
async def one_record(request: web.Request) -> web.Response:
    """Return one record for the detail view, with a higher truncation limit than in the list."""
    record = await _record(request)
    return json_response(
        {
            "key": to_display_data(record.key, DETAIL_BYTES),
            "value": to_display_data(record.value, DETAIL_BYTES),
            "windows": to_display_data(window_results(record), DETAIL_BYTES),
            "headers": [(name, to_display_data(value, DETAIL_BYTES)) for name, value in record.headers],
        }
    )


@routes.get("/api/record/{part:key|value}")
async def part_of_record(request: web.Request) -> web.Response:
    """Return the complete raw bytes of a record's key or value."""
    record = await _record(request)
    content = record.key if request.match_info["part"] == "key" else record.value
    return web.Response(body=content or b"", content_type="application/octet-stream")


async def _record(request: web.Request) -> Record:
    site = request.app[SITE]
    query = request.query
    partition = parse_number(query.get("partitions", ""), "partitions")
    offset = parse_number(query.get("offset", ""), "offset")
    view = await _partition(site, query, partition)
    frames, _ = await OffsetFinder(cluster_of(site.log), READ_UNCOMMITTED).read_at(view, offset, 1)
    record = record_at(frames, offset)
    if record is None:
        raise OffsetOutOfRange(f"{view} has no record at offset {offset}: the record may have been deleted")
    return record


# -- streams -------------------------------------------------------------------------------------------------


async def _stream(request: web.Request, lines: AsyncGenerator[dict[str, Any]]) -> web.StreamResponse:
    """Stream ``lines`` as newline-delimited JSON, until they end or the browser disconnects."""
    response = web.StreamResponse(headers={"Content-Type": "application/x-ndjson"})
    await response.prepare(request)
    # Register this task, so that the server can cancel an endless stream when it shuts down.
    streams = request.app[SITE].streams
    task = asyncio.current_task()
    streams.add(task)

    try:
        async with aclosing(lines):
            try:
                async for line in lines:
                    await response.write(_json_line(line))
            except RaftlogError as error:
                # The HTTP status has been sent already, so report the error as the stream's last line.
                await response.write(_json_line({"error": error.message}))
        await response.write_eof()
    except ConnectionResetError:  # the browser has disconnected
        pass
    finally:
        streams.discard(task)
    return response


def _json_line(content: dict[str, Any]) -> bytes:
    return msgspec.json.encode(content) + b"\n"


async def _search_lines(
    scan: Scan, scan_id: str, count: int, received: int
) -> AsyncGenerator[dict[str, Any]]:
    """Yield the next rows of a search, together with progress reports."""
    loop = asyncio.get_running_loop()
    # The page may resume the search before the server has noticed that the previous request was aborted.
    async with scan.lock:
        scan.resume_after(received)
        omitted = {"unavailable": scan.unavailable, "held_back": scan.held_back}
        yield {"next": scan_id, "total": scan.total_offsets, "looked_at": scan.offsets_scanned} | omitted
        reported_at = loop.time()
        unsent = []
        async with aclosing(scan.rows(count)) as pieces:
            async for rows in pieces:
                unsent += rows
                interval_s = PROGRESS_INTERVAL_S / 4 if unsent else PROGRESS_INTERVAL_S
                if loop.time() - reported_at > interval_s:
                    yield {"rows": unsent, "looked_at": scan.offsets_scanned}
                    reported_at = loop.time()
                    unsent = []
        yield {"rows": unsent, "looked_at": scan.offsets_scanned, "end": scan.is_at_end}


async def _follow_lines(
    site: Site, follower: Follower, scan_id: str, received: int | None
) -> AsyncGenerator[dict[str, Any]]:
    """Yield the updates of a live view, each with what the view cannot show at the moment."""
    async with aclosing(follower.updates(received)) as updates:
        async for update in updates:
            topic = (await site.latest_sample()).topics.get(follower.views[0].topic)
            followed = {view.index for view in follower.views}
            partitions = [each for each in topic.partitions if each.index in followed] if topic else []
            yield msgspec.structs.asdict(update) | {
                "next": scan_id,
                "unavailable": [each.index for each in partitions if each.leader is None],
                "held_back": 0 if follower.shows_aborted else sum(each.held_back for each in partitions),
            }


# -- parameters ----------------------------------------------------------------------------------------------


async def _partitions(site: Site, query: Mapping[str, str]) -> Sequence[PartitionView]:
    """Return the partitions that the query selects.

    If the query names no partitions, return the client's own list of all partitions. That list grows when
    partitions are added to the topic.
    """
    numbers = [
        parse_number(text, "partitions") for text in query.get("partitions", "").split(",") if text.strip()
    ]
    named = [await _partition(site, query, index) for index in dict.fromkeys(numbers)]
    return named or (await _topic(site, query)).partitions


async def _partition(site: Site, query: Mapping[str, str], index: int) -> PartitionView:
    name = validate_topic_name(query.get("topic", ""))
    return await cluster_of(site.log).partition(name, index, timeout=TIMEOUT_S)


async def _topic(site: Site, query: Mapping[str, str]) -> TopicView:
    name = validate_topic_name(query.get("topic", ""))
    return await cluster_of(site.log).topic(name, timeout=TIMEOUT_S)


def _filter(query: Mapping[str, str]) -> Filter:
    key = query.get("key", "")
    text = query.get("search", "")
    return Filter(encode_pattern(key) if key else None, Pattern(parse_pattern(text)) if text else None)


def _parse_start(given: str) -> tuple[int | None, int | None]:
    """Parse the ``from`` parameter into (offset, timestamp in ms). Both are None for "start" and "end"."""
    if given in ("start", "end"):
        return None, None
    try:
        place = parse_number(given.removeprefix("@"), "from")
    except ConfigError:
        raise ConfigError(
            f"from must be start, end, an offset, or @ followed by a Unix time in ms, got {given[:40]!r}"
        ) from None
    return (None, place) if given.startswith("@") else (place, None)
