"""The API of the dialog that resets a group's offsets."""

from __future__ import annotations

from typing import Annotated

import msgspec
from aiohttp import web
from msgspec import Meta

from raftlog.api.extension import cluster_of
from raftlog.client.admin.groups import GroupAdmin, ResetTo
from raftlog.console.listing import OFFSET_MAX, int_param
from raftlog.console.site import SITE, decode_body, json_response
from raftlog.errors import ConfigError, UnknownGroup
from raftlog.record.gap import offsets_between

routes = web.RouteTableDef()


class ResetRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The body of a request to reset a group's offsets to those that the user saw in the preview."""

    group: str
    topic: str
    offsets: dict[Annotated[int, Meta(ge=0)], Annotated[int, Meta(ge=0, le=OFFSET_MAX)]]
    """Maps each partition to the offset of the next record that the group should read."""
    without_point: bool = False
    """Whether the user has agreed to continue although no restore point can be taken."""


class PreviewRow(msgspec.Struct, frozen=True):
    """The effect that an offset reset would have on one partition."""

    partition: int
    committed: int | None
    offset: int
    moves: int
    """How far the reset would move the group's offset: positive is forward, and negative is backward. Unused
    offsets that the partition skipped after data loss are not counted.
    """


@routes.get("/api/group/reset")
async def preview(request: web.Request) -> web.Response:
    """Preview an offset reset: return the committed offset and the new offset of each partition.

    The parameter ``to`` is "earliest", "latest", "time" (with ``ms`` since the epoch) or "offset" (with
    ``partition`` and ``offset``).
    """
    site = request.app[SITE]
    name = request.query.get("name", "")
    topic = request.query.get("topic", "")
    targets = await GroupAdmin(cluster_of(site.log)).targets(topic, _target(request, topic))

    try:
        described = await site.log.describe_group(name)
    except UnknownGroup:
        committed = {}
    else:
        committed = {(offset.topic, offset.partition): offset.committed for offset in described.offsets}

    rows = []
    for place, offset in sorted(targets.items()):
        # The offset would be a tuple only if it came with commit metadata, which the console never sends.
        assert isinstance(offset, int)
        current = committed.get(place)
        # ``offsets_between`` is 0 if its arguments are in descending order, so this is a signed distance. It
        # leaves out the unused offsets that a partition skips after data loss.
        moves = 0 if current is None else offsets_between(current, offset) - offsets_between(offset, current)
        rows.append(PreviewRow(place.partition, current, offset, moves))

    return json_response(
        {
            "rows": rows,
            "skips": sum(max(row.moves, 0) for row in rows),
            "repeats": sum(max(-row.moves, 0) for row in rows),
        }
    )


def _target(request: web.Request, topic: str) -> ResetTo:
    match request.query.get("to"):
        case "earliest":
            return "earliest"
        case "latest":
            return "latest"
        case "time":
            return int_param(request, "ms", 0, lowest=0)
        case "offset":
            place = (topic, int_param(request, "partition", 0, lowest=0))
            return {place: int_param(request, "offset", 0, lowest=0)}
        case to:
            raise ConfigError(f"to must be earliest, latest, time or offset, got {to!r}")


@routes.post("/api/group/reset")
async def reset(request: web.Request) -> web.Response:
    """Reset the group to the offsets that were shown in the preview."""
    body = await decode_body(request, ResetRequest)
    offsets = {(body.topic, partition): offset for partition, offset in body.offsets.items()}
    done = await request.app[SITE].log.reset_offsets(
        body.group, body.topic, offsets, require_point=not body.without_point
    )
    await request.app[SITE].refresh_after_change()
    return json_response({"partitions": len(done)})
