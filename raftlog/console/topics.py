"""The API of the pages that list topics and show one topic."""

from functools import lru_cache
from operator import attrgetter
from typing import Final

import msgspec
from aiohttp import web

from raftlog.client.admin.descriptions import LAG_UNKNOWN, PartitionDescription, TopicDescription
from raftlog.client.admin.replicas import ReplicaDescription
from raftlog.config import TopicConfig, is_compacted
from raftlog.console.listing import paginate
from raftlog.console.sampler import Sample
from raftlog.console.settings import setting_rows
from raftlog.console.site import SITE, json_response
from raftlog.model.pipeline_layout import late_topic_of, pipeline_of_stage
from raftlog.util.totals import Total
from raftlog.util.units import format_setting

routes = web.RouteTableDef()

GROUPS_SHOWN: Final = 3
"""The maximum number of groups listed next to a topic. The groups with the highest lag are chosen."""


class ReaderRow(msgspec.Struct, frozen=True, omit_defaults=True):
    """A consumer group or a queue's worker group that reads a topic."""

    group: str
    lag: Total
    """The lag of a consumer group in offsets, or the number of unfinished tasks of a queue."""
    doubt: str
    held_back: int = 0
    is_queue: bool = False
    dead: int | None = None
    """The number of dead letters of a queue. The value is None for a consumer group, or if it is unknown."""


class TopicRow(msgspec.Struct, frozen=True):
    """One row of the list of topics."""

    name: str
    partitions: int
    replicas: int
    """The number of replicas per partition. If the partitions differ, this is the smallest number."""
    records: Total
    size_bytes: Total
    rate: float | None
    """The records written per second, or None unless two samples have all of the topic's partitions."""
    cleanup: str
    leaderless: int
    """The number of partitions that have no leader and therefore cannot accept writes."""
    behind: int
    """The number of partitions that have a leader and at least one lagging replica."""
    kept: list[str]
    """The topic's retention limits, formatted as a user would type them, such as "7d"."""
    lag: int | None
    """The highest lag of any group that reads the topic, or None if no group reads it."""
    groups: list[ReaderRow]
    """The groups with the highest lag, up to ``GROUPS_SHOWN`` of them."""
    more_groups: int
    has_all_groups: bool
    """False if an outage may hide groups or queues that read the topic."""


_SORTS: Final = {
    name: attrgetter(name) for name in ("name", "partitions", "records", "size_bytes", "rate", "lag")
}


@routes.get("/api/topics")
async def topics(request: web.Request) -> web.Response:
    """Return one page of the list of topics."""
    sample = await request.app[SITE].latest_sample()
    return json_response(paginate(request, _rows(sample), lambda row: row.name, _SORTS))


# Cache the rows, because many requests use the same sample (snapshot) of the cluster's state.
@lru_cache(maxsize=1)
def _rows(sample: Sample) -> list[TopicRow]:
    return [_row(topic, sample) for topic in sample.topics.values()]


def _readers(topic: str, sample: Sample) -> list[ReaderRow]:
    """Return the groups and queues that read ``topic``, sorted by lag in descending order."""
    readers = sample.readers.get(topic, [])
    rows = [
        ReaderRow(
            _pipeline_name(reader.group, sample),
            Total(reader.lag, reader.doubt != LAG_UNKNOWN),
            reader.doubt,
            reader.held_back,
        )
        for reader in readers
    ]
    queues = sample.queues_by_topic.get(topic, [])
    rows += [
        ReaderRow(
            queue.group, Total(queue.size, not queue.unavailable), doubt="", is_queue=True, dead=queue.dead
        )
        for queue in queues
    ]
    return sorted(rows, key=lambda row: -row.lag.known)


def _writers(topic: str, sample: Sample) -> list[str]:
    """Return the pipelines that write their results, dead letters or late records to ``topic``."""
    writers = set()
    for group in sample.groups.values():
        if group.processor is not None:
            dead = [letters.dead_letter_topic for letters in group.dead_letters or ()]
            if topic in (group.processor.sink, late_topic_of(group.name), *dead):
                writers.add(_pipeline_name(group.name, sample))
    return sorted(writers)


def _pipeline_name(group: str, sample: Sample) -> str:
    """Return the name under which the list of groups shows this group."""
    return group if group in sample.pipelines else pipeline_of_stage(group) or group


def _row(topic: TopicDescription, sample: Sample) -> TopicRow:
    """Return a topic's row for the list of topics. ``sample`` is the console's latest snapshot of the
    cluster.
    """
    readers = _readers(topic.name, sample)
    config = topic.config
    limits = [name for name in ("retention_ms", "retention_bytes") if config.get(name) is not None]
    policy = config.get("cleanup_policy", "delete")
    return TopicRow(
        name=topic.name,
        partitions=len(topic.partitions),
        replicas=min((len(partition.replicas) for partition in topic.partitions), default=0),
        records=Total.of(partition.records for partition in topic.partitions),
        size_bytes=Total.of(partition.size_bytes for partition in topic.partitions),
        rate=sample.topic_rates.get(topic.name),
        cleanup="compact" if is_compacted(config) else "delete",
        leaderless=sum(partition.leader is None for partition in topic.partitions),
        behind=sum(
            partition.leader is not None and bool(partition.lagging) for partition in topic.partitions
        ),
        # Retention limits apply only if the cleanup policy includes "delete".
        kept=[format_setting(name, config[name]) for name in limits if "delete" in policy],
        # The readers are sorted by lag, highest first.
        lag=readers[0].lag.known if readers else None,
        groups=readers[:GROUPS_SHOWN],
        more_groups=max(len(readers) - GROUPS_SHOWN, 0),
        has_all_groups=sample.has_coordinators and topic.name not in sample.unseen_topics,
    )


@routes.get("/api/topic-settings")
async def defaults(_: web.Request) -> web.Response:
    """Return the default settings for a new topic."""
    return json_response(setting_rows(TopicConfig, {}))


# -- one topic -----------------------------------------------------------------------------------------------


class PartitionRow(msgspec.Struct, frozen=True):
    """One row of a topic's list of partitions."""

    index: int
    leader: int | None
    replicas: list[int]
    lagging: list[int]
    states: list[ReplicaDescription]
    start_offset: int
    end_offset: int
    records: int | None
    size_bytes: int | None
    rate: float | None
    held_back: int


@routes.get("/api/topics/{topic}")
async def topic(request: web.Request) -> web.Response:
    """Return the details of one topic, with one page of its partitions."""
    site = request.app[SITE]
    sample = await site.latest_sample()
    name = request.match_info["topic"]
    described = sample.topics.get(name)
    if described is None:
        # The topic may have been created since the console last polled the cluster.
        described = await site.log.describe_topic(name)

    def rate(partition: PartitionDescription) -> float | None:
        return sample.records.get((name, partition.index))

    sorts = {column: attrgetter(column) for column in ("index", "leader", "records", "size_bytes")} | {
        "rate": rate
    }
    partitions = paginate(
        request,
        described.partitions,
        search_text=lambda partition: str(partition.index),
        sorts=sorts,
        convert=lambda partition: _partition(partition, rate(partition)),
    )
    series = site.sampler.records.get(name)
    return json_response(
        {
            "summary": _row(described, sample),
            "topic_id": described.topic_id,
            "groups": _readers(name, sample),
            "writers": _writers(name, sample),
            "settings": setting_rows(TopicConfig, described.config),
            "traffic": [] if series is None else series.points(),
            "partitions": partitions,
        }
    )


def _partition(partition: PartitionDescription, rate: float | None) -> PartitionRow:
    return PartitionRow(
        index=partition.index,
        leader=partition.leader,
        replicas=partition.replicas,
        lagging=partition.lagging,
        states=partition.replica_states,
        start_offset=partition.start_offset,
        end_offset=partition.committed,
        records=partition.records,
        size_bytes=partition.size_bytes,
        rate=rate,
        held_back=partition.held_back,
    )
