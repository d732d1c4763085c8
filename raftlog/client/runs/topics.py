"""The topics of runs: their names, and how they come and go.

A topic is *spent* once retention has removed the newest head of its run, or the run has ended. Nobody writes
to a spent topic: who opens the run makes a new one. So anybody may delete it at any later time, by its id.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import re
from collections.abc import Iterable
from typing import Final

from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.admin.topics import Admin
from raftlog.client.cluster.cluster_client import ClusterClient, raise_refusal
from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.client.consumer.offsets import OffsetFinder
from raftlog.config import DAY_MS
from raftlog.errors import RaftlogError, UnknownTopic
from raftlog.net.rpc import OFFSET_EARLIEST, OFFSET_LATEST, READ_UNCOMMITTED, DeleteTopicRequest
from raftlog.net.rpc_cluster import DeleteRecordsRequest

log = logging.getLogger("raftlog.client")

PREFIX: Final = "raftlog.runs."
SWEPT_MAX: Final = 32
"""Topics that are looked at for each new one. So about one in as many is spent, however many there are."""
TIDY_S: Final = 5.0
"""How long a program waits for the deletion of spent topics. What is left, a later one deletes."""
_NOT_IN_TOPIC_NAMES: Final = re.compile(r"[^a-zA-Z0-9._-]")


def topic_of(run: str) -> str:
    """The name of a run's topic. It begins as the run's does, so that ACLs can name a prefix."""
    plain = _NOT_IN_TOPIC_NAMES.sub("_", run)
    if plain == run:
        return PREFIX + run
    return f"{PREFIX}{plain}.{hashlib.sha256(run.encode()).hexdigest()[:32]}"


def renewal_ms(retention_ms: int | None) -> int:
    """How often a program that has a run open writes its results anew."""
    return DAY_MS if retention_ms is None else min(DAY_MS, retention_ms // 4)


async def find_or_create(cluster: ClusterClient, name: str, retention_ms: int | None) -> TopicView:
    """A run's topic. One that exists keeps its settings, and needs no permission to create it."""
    raise_refusal(await cluster.metadata([name], timeout=CALL_TIMEOUT_S), name)
    if name not in cluster.cache.topics:
        config = {}
        if retention_ms is not None:  # the newest head is as much older than the program's end
            renewal = renewal_ms(retention_ms)
            config = {"retention_ms": retention_ms + renewal, "segment_ms": renewal}
        await Admin(cluster).create_topic(name, 1, "auto", config, True, CALL_TIMEOUT_S)
    return await cluster.topic(name, timeout=CALL_TIMEOUT_S)


async def start_of(cluster: ClusterClient, topic: TopicView) -> int:
    """The offset of the oldest record that is left."""
    finder = OffsetFinder(cluster, READ_UNCOMMITTED, CALL_TIMEOUT_S)
    return await finder.find(topic.partitions[0], OFFSET_EARLIEST)


async def delete_before(cluster: ClusterClient, topic: TopicView, offset: int) -> None:
    """Delete the oldest records of this topic, and not those of a later one of its name."""
    request = DeleteRecordsRequest(topic.topic_id, 0, offset)
    await cluster.call_leader(topic.partitions[0], request, timeout=CALL_TIMEOUT_S)


async def delete(cluster: ClusterClient, topic: TopicView) -> None:
    """Delete this topic if it is still there, and not a later one of its name."""
    request = DeleteTopicRequest(topic.name, topic.topic_id)
    try:
        answer, _ = await cluster.call_leader(cluster.metadata_view, request, timeout=CALL_TIMEOUT_S)
        version = answer.version
    except UnknownTopic as error:
        version = error.details.get("version", topic.version)
    if cluster.cache.topics.get(topic.name) is topic:
        cluster.topic_deleted(topic.name, version)


async def sweep(cluster: ClusterClient, names: Iterable[str]) -> None:
    """Delete topics of runs that retention has emptied, of some of these, as far as the user may."""
    known = cluster.cache.topics
    topics = [known[name] for name in sorted(names) if name.startswith(PREFIX) and name in known]
    topics = [each for each in topics if len(each.partitions) == 1]
    topics = cluster.runtime.random.sample(topics, min(len(topics), SWEPT_MAX))

    async def delete_if_empty(topic: TopicView) -> None:
        try:
            start = await start_of(cluster, topic)
            finder = OffsetFinder(cluster, READ_UNCOMMITTED, TIDY_S)
            if start > 0 and start == await finder.find(topic.partitions[0], OFFSET_LATEST):
                await delete(cluster, topic)
        except RaftlogError as error:
            log.debug("topic %r is left to others: %s", topic.name, error)

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(TIDY_S):
            await asyncio.gather(*map(delete_if_empty, topics))
