"""The API of the pages that list consumer groups, show one group and reset its offsets."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import pairwise
from operator import attrgetter
from typing import Annotated, Final

import msgspec
from aiohttp import web
from msgspec import Meta

from raftlog.api.extension import cluster_of
from raftlog.client.admin.descriptions import GroupDescription, GroupOffsetDescription
from raftlog.client.admin.groups import GroupAdmin, ResetTo
from raftlog.client.admin.stages import find_slowest, processor_state
from raftlog.console.flow import describe_flow
from raftlog.console.listing import OFFSET_MAX, int_param, paginate
from raftlog.console.sampler import Sampler
from raftlog.console.series import POINTS_MAX
from raftlog.console.site import SITE, decode_body, json_response
from raftlog.errors import ConfigError, UnknownGroup
from raftlog.record.gap import offsets_between
from raftlog.record.pipeline_layout import internal_topic_of
from raftlog.record.worker_status import WORKING

routes = web.RouteTableDef()

SPARKLINE_POINTS: Final = 40
"""The maximum number of points in a sparkline in a table."""
TREND_WINDOW_S: Final = 60.0
"""The time window over which the trend of a group's lag is computed."""


class GroupRow(msgspec.Struct, frozen=True):
    """One row of the list of consumer groups."""

    name: str
    state: str
    members: int
    topics: list[str]
    lag: int
    doubt: str
    """A label that warns that the group's lag may be wrong. See :attr:`GroupDescription.doubt`."""
    trend: float | None
    """The growth of the lag in records per second, or None if it is too early to say."""
    history: list[tuple[float, float]]
    """The group's lag over the last hour, as (time, lag) points."""
    processor: str | None
    """The state of the group's processor, or None if it has none."""
    dead: int | None
    """The number of the group's dead letters, or None if it is unknown."""
    held_back: int
    """The number of offsets that open transactions hold back."""


@routes.get("/api/groups")
async def groups(request: web.Request) -> web.Response:
    """Return one page of the list of consumer groups."""
    site = request.app[SITE]
    sample = await site.latest_sample()
    found = paginate(
        request,
        sample.pipelines.values(),
        lambda stages: " ".join([stages[0].name, *_topics(stages)]),
        {
            "name": lambda stages: stages[0].name,
            "state": lambda stages: stages[0].state,
            "members": lambda stages: sum(len(each.members) for each in stages),
            "lag": lambda stages: sum(each.lag for each in stages),
            "dead": _dead,
            "trend": lambda stages: _growth_per_s(stages, site.sampler),
        },
        lambda stages: _row(stages, site.sampler),
    )
    return json_response(found)


def _topics(stages: Sequence[GroupDescription]) -> list[str]:
    """Return the topics that a pipeline reads, without those between its stages."""
    internal = {internal_topic_of(group.name) for group in stages}
    return sorted({each.topic for group in stages for each in group.offsets} - internal)


def _row(stages: Sequence[GroupDescription], sampler: Sampler, history: int = SPARKLINE_POINTS) -> GroupRow:
    """Summarize a group together with its stages, which follow it in ``stages``."""
    series = sampler.lag.get(stages[0].name)
    return GroupRow(
        stages[0].name,
        stages[0].state,
        sum(len(each.members) for each in stages),
        _topics(stages),
        sum(each.lag for each in stages),
        stages[0].doubt,
        _growth_per_s(stages, sampler),
        [] if series is None else series.points(history),
        processor_state(stages),
        _dead(stages),
        sum(each.held_back for each in stages),
    )


def _dead(stages: Sequence[GroupDescription]) -> int | None:
    if any(group.dead_letters is None for group in stages):
        return None
    return sum(each.count for group in stages for each in group.dead_letters or ())


def _is_starting(stages: Sequence[GroupDescription]) -> bool:
    """Return whether a pipeline's recent lag includes its start, unless a stage is clearly too slow."""
    running = [each.processor for each in stages if each.processor and each.processor.state == WORKING]
    return any(each.for_s < TREND_WINDOW_S for each in running) and find_slowest(stages) is None


def _growth_per_s(stages: Sequence[GroupDescription], sampler: Sampler) -> float | None:
    """Return how much a pipeline's lag has recently grown per second, or None if it is too early to say."""
    series = sampler.lag.get(stages[0].name)
    points = [] if series is None else series.points()
    earlier = [each for each in points if each[0] < points[-1][0]]
    if not earlier:
        return None
    to, last = points[-1]
    since, first = next((each for each in earlier if each[0] >= to - TREND_WINDOW_S), earlier[-1])
    if last > first and _is_starting(stages):
        return None
    # The lag of a group that keeps up rises between commits, and drops at each. Such a rise is not a trend.
    drop = max(before - after for (at, before), (_, after) in pairwise(points) if at >= since)
    return 0.0 if 0 < last - first <= 2 * drop else (last - first) / (to - since)


# -- one group -----------------------------------------------------------------------------------------------


class OffsetRow(msgspec.Struct, frozen=True):
    """A group's committed offset and lag in one partition."""

    topic: str
    partition: int
    committed: int | None
    end: int
    lag: int
    member: str | None
    metadata: str
    history: list[tuple[float, float]]
    oldest_s: float | None
    held_back: int


@routes.get("/api/group")
async def group(request: web.Request) -> web.Response:
    """Return the details of one group, with one page of its partitions.

    The group's name is a query parameter, not part of the path, because it can contain any character.
    """
    site = request.app[SITE]
    sample = await site.latest_sample()
    name = request.query.get("name", "")
    # Ask the brokers if the group was created after the console last polled the cluster.
    found = sample.groups.get(name) or await site.log.describe_group(name)
    offsets = paginate(
        request,
        found.offsets,
        lambda each: f"{each.topic} {each.partition}",
        _OFFSET_SORTS,
        lambda each: _offset(name, each, site.sampler),
    )
    by_topic: Counter[str] = Counter()
    by_member: Counter[str | None] = Counter()
    for each in found.offsets:
        by_topic[each.topic] += each.lag
        by_member[each.member_id] += each.lag
    stages = sample.with_stages(found)
    return json_response(
        {
            "summary": _row(stages, site.sampler, POINTS_MAX),
            "flow": describe_flow(found, sample),
            "has_current_error": found.processor is not None and found.processor.has_current_error,
            "epoch": found.epoch,
            "assignor": found.assignor,
            "protocol": found.protocol,
            "processor": found.processor,
            "dead_letters": [each for stage in stages for each in stage.dead_letters or ()],
            "members": [
                {
                    "id": member.member_id,
                    "client": member.client_id,
                    "host": member.host,
                    "state": member.state,
                    "partitions": _by_topic(member.partitions),
                    "lag": by_member[member.member_id],
                }
                for member in found.members
            ],
            "topics": sorted(by_topic.items()),
            "offsets": offsets,
        }
    )


_OFFSET_SORTS: Final = {
    name: attrgetter(name) for name in ("topic", "partition", "committed", "end", "lag", "member_id")
}


def _offset(group: str, offset: GroupOffsetDescription, sampler: Sampler) -> OffsetRow:
    series = sampler.partition_lag.get((group, offset.topic, offset.partition))
    return OffsetRow(
        offset.topic,
        offset.partition,
        offset.committed,
        offset.end,
        offset.lag,
        offset.member_id,
        offset.metadata,
        [] if series is None else series.points(SPARKLINE_POINTS),
        offset.oldest_s,
        offset.held_back,
    )


def _by_topic(partitions: Sequence[tuple[str, int]]) -> dict[str, list[int]]:
    found: dict[str, list[int]] = {}
    for topic, index in partitions:
        found.setdefault(topic, []).append(index)
    return found


# -- reset ---------------------------------------------------------------------------------------------------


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
    name, topic = request.query.get("name", ""), request.query.get("topic", "")
    targets = await GroupAdmin(cluster_of(site.log)).targets(topic, _target(request, topic))
    try:
        described = await site.log.describe_group(name)
    except UnknownGroup:
        committed = {}
    else:
        committed = {(each.topic, each.partition): each.committed for each in described.offsets}
    rows = []
    for place, offset in sorted(targets.items()):
        # The offset would be a tuple only if it came with commit metadata, which the console never sends.
        assert isinstance(offset, int)
        at = committed.get(place)
        moves = 0 if at is None else offsets_between(at, offset) - offsets_between(offset, at)
        rows.append(PreviewRow(place.partition, at, offset, moves))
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
