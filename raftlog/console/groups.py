"""The API of the pages that list consumer groups and show one group."""

from collections.abc import Sequence
from itertools import pairwise
from operator import attrgetter
from typing import Final

import msgspec
from aiohttp import web

from raftlog.api.extension import GROUPS_TOPIC
from raftlog.client.admin.descriptions import LAG_UNKNOWN, GroupDescription, GroupOffsetDescription
from raftlog.client.admin.stages import find_slowest, processor_state
from raftlog.client.admin.unknown import UNKNOWN_STATE, total_lag
from raftlog.console.flow import describe_flow
from raftlog.console.listing import paginate
from raftlog.console.sampler import TREND_WINDOW_S, Sampler
from raftlog.console.series import POINTS_MAX
from raftlog.console.site import SITE, json_response
from raftlog.model.pipeline_layout import internal_topic_of
from raftlog.model.worker_status import WORKING
from raftlog.util.totals import Total

routes = web.RouteTableDef()

SPARKLINE_POINTS: Final = 40
"""The maximum number of points in a sparkline in a table."""


class GroupRow(msgspec.Struct, frozen=True):
    """One row of the list of consumer groups."""

    name: str
    state: str
    members: Total
    topics: list[str]
    lag: Total
    doubt: str
    """A label that warns that the group's lag may be wrong. See :attr:`GroupDescription.doubt`."""
    trend: float | None
    """The growth of the lag in offsets per second, or None if it is too early to say."""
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
    # Each row is a pipeline: a list of its stages' groups, with the main group first. An ordinary group is a
    # list of one.
    page = paginate(
        request,
        sample.pipelines.values(),
        search_text=lambda stages: " ".join([stages[0].name, *_topics(stages)]),
        sorts={
            "name": lambda stages: stages[0].name,
            "state": lambda stages: stages[0].state,
            "members": lambda stages: sum(len(stage.members) for stage in stages),
            "lag": total_lag,
            "dead": _dead,
            "trend": lambda stages: _growth_per_s(stages, site.sampler),
        },
        convert=lambda stages: _row(stages, site.sampler),
    )
    if not sample.has_coordinators:
        page["incomplete"] = "The coordinators of the groups do not respond, so this list may lack groups."
    return json_response(page)


def _topics(stages: Sequence[GroupDescription]) -> list[str]:
    """Return the topics that a pipeline reads, without those between its stages."""
    internal = {internal_topic_of(group.name) for group in stages}
    return sorted({offset.topic for group in stages for offset in group.offsets} - internal)


def _row(stages: Sequence[GroupDescription], sampler: Sampler, history: int = SPARKLINE_POINTS) -> GroupRow:
    """Summarize a group together with its stages, which follow it in ``stages``."""
    series = sampler.lag.get(stages[0].name)
    lag = total_lag(stages)
    return GroupRow(
        name=stages[0].name,
        state=stages[0].state,
        members=Total(sum(len(stage.members) for stage in stages), stages[0].state != UNKNOWN_STATE),
        topics=_topics(stages),
        lag=lag,
        doubt=stages[0].doubt if lag.is_complete else LAG_UNKNOWN,
        trend=_growth_per_s(stages, sampler),
        history=[] if series is None else series.points(history),
        processor=processor_state(stages),
        dead=_dead(stages),
        held_back=sum(stage.held_back for stage in stages),
    )


def _dead(stages: Sequence[GroupDescription]) -> int | None:
    if any(group.dead_letters is None for group in stages):
        return None
    return sum(letters.count for group in stages for letters in group.dead_letters or ())


def _is_starting(stages: Sequence[GroupDescription]) -> bool:
    """Return whether a pipeline's recent lag includes its start, unless a stage is clearly too slow."""
    running = [stage.processor for stage in stages if stage.processor and stage.processor.state == WORKING]
    return any(processor.for_s < TREND_WINDOW_S for processor in running) and find_slowest(stages) is None


def _growth_per_s(stages: Sequence[GroupDescription], sampler: Sampler) -> float | None:
    """Return how much a pipeline's lag has recently grown per second, or None if it is too early to say."""
    series = sampler.recent_lag.get(stages[0].name)
    points = [] if series is None else series.points()
    if not points:
        return None
    last_at, last_lag = points[-1]
    baseline = _trend_baseline(points)
    if baseline is None:
        return None
    first_at, first_lag = baseline
    growth = last_lag - first_lag
    # Lag that grows while the processor is still starting says nothing about whether it can keep up.
    if growth > 0 and _is_starting(stages):
        return None

    # The lag of a group that keeps up rises between commits, and drops at each. Such a rise is not a trend.
    largest_drop = max(before - after for (at, before), (_, after) in pairwise(points) if at >= first_at)
    if 0 < growth <= 2 * largest_drop:
        return 0.0
    return growth / (last_at - first_at)


def _trend_baseline(points: Sequence[tuple[float, float]]) -> tuple[float, float] | None:
    """Return the (time, lag) with which to compare the last point, or None if there is no earlier point.

    This is the oldest point in the trend's window or, if that has none, the newest point before it.
    """
    last_at, _ = points[-1]
    earlier = [(at, lag) for at, lag in points if at < last_at]
    if not earlier:
        return None
    in_window = [(at, lag) for at, lag in earlier if at >= last_at - TREND_WINDOW_S]
    return in_window[0] if in_window else earlier[-1]


# -- one group -----------------------------------------------------------------------------------------------


class OffsetRow(msgspec.Struct, frozen=True):
    """A group's committed offset and lag in one partition."""

    group: str
    topic: str
    partition: int
    committed: int | None
    end: int | None
    lag: int | None
    member: str | None
    metadata: str
    history: list[tuple[float, float]]
    oldest_s: float | None
    held_back: int


@routes.get("/api/group")
async def group(request: web.Request) -> web.Response:
    """Return the details of one group, with the members and one page of the partitions of all its stages.

    The group's name is a query parameter, not part of the path, because it can contain any character.
    """
    site = request.app[SITE]
    sample = await site.latest_sample()
    name = request.query.get("name", "")
    described = sample.groups.get(name)
    if described is None:  # The group may have been created after the console last polled the cluster.
        await site.require_leaders(GROUPS_TOPIC)
        described = await site.log.describe_group(name)

    stages = sample.with_stages(described)
    offsets = paginate(
        request,
        [_offset(stage.name, offset) for stage in stages for offset in stage.offsets],
        search_text=lambda offset: f"{offset.topic} {offset.partition}",
        sorts=_OFFSET_SORTS,
        convert=lambda offset: _with_history(offset, site.sampler),
    )

    lags_by_member: dict[str | None, list[int | None]] = {}
    lag_by_topic: dict[str, int] = {}
    for offset in (offset for stage in stages for offset in stage.offsets):
        lags_by_member.setdefault(offset.member_id, []).append(offset.lag)
    for offset in described.offsets:
        lag_by_topic[offset.topic] = lag_by_topic.get(offset.topic, 0) + (offset.lag or 0)

    return json_response(
        {
            "summary": _row(stages, site.sampler, POINTS_MAX),
            "flow": describe_flow(described, sample),
            "has_current_error": described.processor is not None and described.processor.has_current_error,
            "epoch": described.epoch,
            "assignor": described.assignor,
            "protocol": described.protocol,
            "processor": described.processor,
            "dead_letters": [letters for stage in stages for letters in stage.dead_letters or ()],
            "members": [
                {
                    "id": member.member_id,
                    "client": member.client_id,
                    "host": member.host,
                    "state": member.state,
                    "partitions": _by_topic(member.partitions),
                    "lag": Total.of(lags_by_member.get(member.member_id, ())),
                }
                for stage in stages
                for member in stage.members
            ],
            "topics": sorted(lag_by_topic.items()),
            "offsets": offsets,
        }
    )


_OFFSET_SORTS: Final = {
    name: attrgetter(name) for name in ("topic", "partition", "committed", "end", "lag", "member")
}


def _with_history(row: OffsetRow, sampler: Sampler) -> OffsetRow:
    series = sampler.partition_lag_history.get((row.group, row.topic, row.partition))
    return row if series is None else msgspec.structs.replace(row, history=series.points(SPARKLINE_POINTS))


def _offset(group: str, offset: GroupOffsetDescription) -> OffsetRow:
    return OffsetRow(
        group=group,
        topic=offset.topic,
        partition=offset.partition,
        committed=offset.committed,
        end=offset.end,
        lag=offset.lag,
        member=offset.member_id,
        metadata=offset.metadata,
        history=[],
        oldest_s=offset.oldest_s,
        held_back=offset.held_back,
    )


def _by_topic(partitions: Sequence[tuple[str, int]]) -> dict[str, list[int]]:
    indexes: dict[str, list[int]] = {}
    for topic, index in partitions:
        indexes.setdefault(topic, []).append(index)
    return indexes
