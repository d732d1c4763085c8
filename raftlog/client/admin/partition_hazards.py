"""Finds out whether adding partitions to a topic would make results wrong.

The check runs in the client. For Kafka's clients, the brokers enforce only the rule for compacted topics.
"""

import asyncio
from collections.abc import Container, Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from raftlog.client.admin.groups import GroupAdmin
from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.admin.queues import QueueAdmin
from raftlog.client.admin.state_progress import recent_progress
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.coordinators import GROUPS_TOPIC
from raftlog.client.consumer.offsets import OffsetFinder
from raftlog.errors import ConfigError, PermissionDenied, UnknownGroup, UnknownTopic
from raftlog.model.pipeline_layout import group_of_state
from raftlog.model.state_records import NO_STATE
from raftlog.model.table_findings import has_upserts
from raftlog.model.task_records import RESULTS_SUFFIX
from raftlog.net.rpc_metadata import TopicRow
from raftlog.net.rpc_records import OFFSET_EARLIEST, OFFSET_LATEST, READ_UNCOMMITTED
from raftlog.util.commands import shell_command
from raftlog.util.names import name_with_suffix

_GUIDE: Final = "See *Add partitions to a topic* in docs/operate/scale.md"


class Hazard(NamedTuple):
    """What would go wrong if a topic got more partitions, and what to do instead."""

    consequence: str
    remedy: str

    def error(self, topic: str) -> ConfigError:
        """Build the error that rejects the change."""
        return ConfigError(
            f"cannot add partitions to topic {topic!r}: {self.consequence}",
            hint=f"{self.remedy}. {_GUIDE}. To add the partitions anyway, pass force=True (--force)",
        )


async def find_hazard(cluster: ClusterClient, name: str, timeout: float) -> Hazard | None:
    """Return what adding partitions to this topic would break, or None if nothing is known to break.

    Queues and pipelines that the user may not see are not considered.
    """
    metadata = await cluster.metadata(None, timeout=timeout)
    topics = {row.name: row for row in metadata.topics}
    topic = topics.get(name)
    if topic is None or topic.internal:
        return None  # the brokers reject the change, and say why

    if _is_compacted(topic) and await _has_records(cluster, name, timeout):
        return Hazard(
            "it is compacted, and most keys would move away from the partitions that hold their records, so "
            "old values and deleted keys would reappear",
            "create a new topic with more partitions, and copy the records to it by key",
        )

    if queue := await _queue_that_would_lose_results(cluster, topic, topics.values(), timeout):
        return Hazard(
            f"it holds the results of the queue {queue!r}, which could no longer find all of them",
            "stop the queue's workers, and add the partitions once the results have expired or were "
            f"deleted with {shell_command('raftlog topics delete-records', cluster=cluster.name)}",
        )

    if states := await _states_of_readers(cluster, topic, topics.values(), timeout):
        return Hazard(
            f"a pipeline with state reads it, and would stop, because most keys would move away from their "
            f"state in {', '.join(map(repr, states))}",
            "let the pipeline read raftlog.regroup(topic, partitions=N) in place of the topic, which needs a "
            "rewind; or delete the state topic if its pipeline is no longer used",
        )

    if group := await _upserting_reader(cluster, topic, topics):
        return Hazard(
            f"group {group!r} upserts its records into a table, where a key's older record could then "
            "replace a newer one",
            "create a new topic with more partitions, and copy the records to it by key; or delete the group "
            "if its table is no longer written",
        )
    return None


async def _queue_that_would_lose_results(
    cluster: ClusterClient, topic: TopicRow, topics: Iterable[TopicRow], timeout: float
) -> str | None:
    """Return the topic of a queue that stores its results in ``topic`` and would lose some, or None.

    A result is in the partition of its task, modulo the number of partitions of the results topic. More
    partitions therefore change where a result is looked for, if the results topic has fewer than the queue.
    """
    for tasks_topic in topics:
        if (
            name_with_suffix(tasks_topic.name, RESULTS_SUFFIX) == topic.name
            and len(tasks_topic.partitions) > len(topic.partitions)
            and await _has_records(cluster, topic.name, timeout)
            and await QueueAdmin(cluster).describe_queues(tasks_topic.name)
        ):
            return tasks_topic.name
    return None


async def _states_of_readers(
    cluster: ClusterClient, topic: TopicRow, topics: Iterable[TopicRow], timeout: float
) -> list[str]:
    """Return the sorted names of the state topics of the pipelines that read ``topic``."""
    states = [row.name for row in topics if group_of_state(row.name) and _is_compacted(row)]
    reads = await asyncio.gather(*(holds_state_of(cluster, state, topic, timeout) for state in states))
    return sorted(state for state, is_reader in zip(states, reads, strict=True) if is_reader)


async def _upserting_reader(cluster: ClusterClient, topic: TopicRow, topics: Container[str]) -> str | None:
    """Return a group that upserts this topic's records into a table, or None if none is known."""
    if GROUPS_TOPIC not in topics:  # no group exists, and a lookup would create that topic
        return None
    views = (await cluster.topic(GROUPS_TOPIC, timeout=CALL_TIMEOUT_S)).partitions
    for groups in await asyncio.gather(*map(GroupAdmin(cluster)._groups_with_offsets, views)):
        for group in groups:
            if any(
                offset.topic_id == topic.topic_id and has_upserts(offset.metadata) for offset in group.offsets
            ):
                return group.group_id
    return None


def _is_compacted(topic: TopicRow) -> bool:
    return "compact" in topic.config.get("cleanup_policy", "")


async def _has_records(cluster: ClusterClient, name: str, timeout: float) -> bool:
    views = (await cluster.topic(name, timeout=timeout)).partitions
    finder = OffsetFinder(cluster, READ_UNCOMMITTED, timeout)
    starts = await finder.find_each(views, OFFSET_EARLIEST)
    ends = await finder.find_each(views, OFFSET_LATEST)
    return starts != ends


async def holds_state_of(cluster: ClusterClient, name: str, source: TopicRow, timeout: float) -> bool:
    """Return whether the topic ``name`` holds the keyed state of a pipeline that reads ``source``."""
    try:
        for view in (await cluster.topic(name, timeout=timeout)).partitions:
            if (progress := await recent_progress(cluster, view, timeout)) is not None:
                stored = progress.inputs.get(source.name)
                is_source = stored is not None and stored.topic_id == source.topic_id.hex()
                return is_source and progress.identity != NO_STATE
    except PermissionDenied:  # the user may still be allowed to see what the group reads
        with suppress(PermissionDenied, UnknownGroup):
            group = await GroupAdmin(cluster).describe_group(group_of_state(name) or name)
            return any(offset.topic == source.name for offset in group.offsets)
    except UnknownTopic:
        pass
    return False
