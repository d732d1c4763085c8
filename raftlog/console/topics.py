"""The pages Topics and One topic."""

from __future__ import annotations

from functools import lru_cache
from operator import attrgetter
from typing import Final

import msgspec
from aiohttp import web

from raftlog.client.admin.descriptions import PartitionDescription, TopicDescription
from raftlog.client.admin.replicas import ReplicaDescription
from raftlog.config import TopicConfig, is_compacted
from raftlog.console.listing import page_of
from raftlog.console.sampler import Sample
from raftlog.console.settings import setting_rows
from raftlog.console.site import SITE, answer
from raftlog.units import say_setting

routes = web.RouteTableDef()

GROUPS_SHOWN: Final = 3
"""How many groups are named beside a topic: those that are furthest behind."""


class ReaderRow(msgspec.Struct, frozen=True, omit_defaults=True):
    """A group that reads a topic, as consumers or as the workers of a queue."""

    group: str
    lag: int
    """How many records it is behind, or how many of its tasks are not finished."""
    doubt: str
    is_queue: bool = False
    dead: int | None = None
    """The dead letters of a queue."""


class TopicRow(msgspec.Struct, frozen=True):
    """A topic in the list."""

    name: str
    partitions: int
    replicas: int
    """Of each partition; the smallest number if they differ."""
    records: int
    size_bytes: int
    rate: float | None
    """Records per second; None: not known yet."""
    cleanup: str
    leaderless: int
    """How many partitions cannot be written."""
    behind: int
    """How many partitions have a replica that is not up to date."""
    kept: list[str]
    """Its limits of retention, as they can be typed."""
    lag: int | None
    """That of the group which is furthest behind; None: no group reads the topic."""
    groups: list[ReaderRow]
    """Those that are furthest behind."""
    more_groups: int


_SORTS: Final = {
    name: attrgetter(name) for name in ("name", "partitions", "records", "size_bytes", "rate", "lag")
}


@routes.get("/api/topics")
async def topics(request: web.Request) -> web.Response:
    """One page of the topics."""
    seen = await request.app[SITE].look()
    return answer(page_of(request, _rows(seen), lambda row: row.name, _SORTS))


@lru_cache(maxsize=1)  # many requests ask about the same sample
def _rows(seen: Sample) -> list[TopicRow]:
    return [_row(topic, seen) for topic in seen.topics.values()]


def _readers(topic: str, seen: Sample) -> list[ReaderRow]:
    """First those that are furthest behind."""
    found = [ReaderRow(each.group, each.lag, each.doubt) for each in seen.readers.get(topic, [])]
    queues = seen.queues_by_topic.get(topic, [])
    found += [ReaderRow(each.group, each.size, "", True, each.dead) for each in queues]
    return sorted(found, key=lambda each: -each.lag)


def _row(topic: TopicDescription, seen: Sample) -> TopicRow:
    readers, config = _readers(topic.name, seen), topic.config
    limits = [name for name in ("retention_ms", "retention_bytes") if config.get(name) is not None]
    policy = config.get("cleanup_policy", "delete")
    return TopicRow(
        name=topic.name,
        partitions=len(topic.partitions),
        replicas=min((len(each.replicas) for each in topic.partitions), default=0),
        records=sum(each.records for each in topic.partitions),
        size_bytes=sum(each.size_bytes for each in topic.partitions),
        rate=seen.topic_rates.get(topic.name),
        cleanup="compact" if is_compacted(config) else "delete",
        leaderless=sum(each.leader is None for each in topic.partitions),
        behind=sum(each.leader is not None and bool(each.lagging) for each in topic.partitions),
        kept=[say_setting(name, config[name]) for name in limits if "delete" in policy],
        lag=readers[0].lag if readers else None,
        groups=readers[:GROUPS_SHOWN],
        more_groups=max(len(readers) - GROUPS_SHOWN, 0),
    )


@routes.get("/api/topic-settings")
async def defaults(_: web.Request) -> web.Response:
    """The settings of a new topic."""
    return answer(setting_rows(TopicConfig, {}))


# -- one topic -----------------------------------------------------------------------------------------------


class PartitionRow(msgspec.Struct, frozen=True):
    """A partition of one topic."""

    index: int
    leader: int | None
    replicas: list[int]
    lagging: list[int]
    states: list[ReplicaDescription]
    start_offset: int
    end_offset: int
    records: int
    size_bytes: int
    rate: float | None


@routes.get("/api/topics/{topic}")
async def topic(request: web.Request) -> web.Response:
    """One topic, with one page of its partitions."""
    site = request.app[SITE]
    seen = await site.look()
    name = request.match_info["topic"]
    found = seen.topics.get(name)
    if found is None:
        found = await site.log.describe_topic(name)  # it may be newer than the sample

    def rate(partition: PartitionDescription) -> float | None:
        return seen.records.get((name, partition.index))

    sorts = {each: attrgetter(each) for each in ("index", "leader", "records", "size_bytes")} | {"rate": rate}
    partitions = page_of(
        request,
        found.partitions,
        lambda each: str(each.index),
        sorts,
        lambda each: _partition(each, rate(each)),
    )
    series = site.sampler.records.get(name)
    return answer(
        {
            "summary": _row(found, seen),
            "topic_id": found.topic_id,
            "groups": _readers(name, seen),
            "settings": setting_rows(TopicConfig, found.config),
            "traffic": [] if series is None else series.points(),
            "partitions": partitions,
        }
    )


def _partition(partition: PartitionDescription, rate: float | None) -> PartitionRow:
    return PartitionRow(
        partition.index,
        partition.leader,
        partition.replicas,
        partition.lagging,
        partition.replica_states,
        partition.start_offset,
        partition.committed,
        partition.records,
        partition.size_bytes,
        rate,
    )
