"""Names, creates and deletes the topics of runs.

A run's topic is *spent* if the run has ended, or if retention has deleted the start of its newest checkpoint
(the head record, see ``records``). A spent topic is never written to again, because opening the run creates a
new one. Any client may therefore delete it by id at any later time.
"""

import asyncio
import contextlib
import hashlib
import logging
import re
from collections.abc import Iterable
from typing import Final

from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.admin.topics import Admin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.client.consumer.offsets import OffsetFinder
from raftlog.config import DAY_MS
from raftlog.errors import RaftlogError, UnknownTopic
from raftlog.net.rpc import NO_POINT
from raftlog.net.rpc_cluster import DeleteRecordsRequest
from raftlog.net.rpc_metadata import DeleteTopicRequest
from raftlog.net.rpc_records import OFFSET_EARLIEST, OFFSET_LATEST, READ_UNCOMMITTED

log = logging.getLogger("raftlog.client")

PREFIX: Final = "raftlog.runs."
SWEEP_TOPICS_MAX: Final = 32
"""Each run (a resumable program) has its own topic. When a new one is created, up to this many existing ones
are checked, and deleted if they have expired.

As a result, about one in this many run topics is expired but not yet deleted, regardless of the total number.
"""
CLEANUP_TIMEOUT_S: Final = 5.0
"""How long a program waits for expired run topics to be deleted. A later program deletes any that are
left.
"""
_NOT_IN_TOPIC_NAMES: Final = re.compile(r"[^a-zA-Z0-9._-]")


def topic_of(run: str) -> str:
    """Return the name of a run's topic. Prefixes of the run name are preserved, so that prefix ACLs work."""
    plain = _NOT_IN_TOPIC_NAMES.sub("_", run)
    if plain == run:
        return PREFIX + run
    return f"{PREFIX}{plain}.{hashlib.sha256(run.encode()).hexdigest()[:32]}"


def renewal_ms(retention_ms: int | None) -> int:
    """Return the interval at which an open run rewrites its results to keep them from expiring."""
    return DAY_MS if retention_ms is None else min(DAY_MS, retention_ms // 4)


async def find_or_create(cluster: ClusterClient, name: str, retention_ms: int | None) -> TopicView:
    """Return a run's topic, creating it if needed. An existing topic keeps its settings and requires no
    create permission.
    """
    metadata = await cluster.metadata([name], timeout=CALL_TIMEOUT_S)
    cluster.raise_if_denied(metadata, name)
    if name not in cluster.cache.topics:
        config = {}
        # Extend the retention by one renewal interval. The results are rewritten only once per interval, so
        # they may already be that old when the program exits.
        if retention_ms is not None:
            renewal = renewal_ms(retention_ms)
            config = {"retention_ms": retention_ms + renewal, "segment_ms": renewal}
        await Admin(cluster).create_topic(
            name,
            partitions=1,
            replication_factor="auto",
            config=config,
            exist_ok=True,
            timeout=CALL_TIMEOUT_S,
        )
    return await cluster.topic(name, timeout=CALL_TIMEOUT_S)


async def start_of(cluster: ClusterClient, topic: TopicView) -> int:
    """Return the offset of the topic's oldest remaining record."""
    finder = OffsetFinder(cluster, READ_UNCOMMITTED, CALL_TIMEOUT_S)
    return await finder.find(topic.partitions[0], OFFSET_EARLIEST)


async def delete_before(cluster: ClusterClient, topic: TopicView, offset: int) -> None:
    """Delete the records below ``offset``. The topic is addressed by id, so a recreated topic is not
    affected.
    """
    request = DeleteRecordsRequest(topic.topic_id, 0, offset, NO_POINT)
    await cluster.call_leader(topic.partitions[0], request, timeout=CALL_TIMEOUT_S)


async def delete(cluster: ClusterClient, topic: TopicView) -> None:
    """Delete the topic if it still exists. It is addressed by id, so a recreated topic is not affected."""
    request = DeleteTopicRequest(topic.name, topic.topic_id, NO_POINT)
    try:
        answer, _ = await cluster.call_leader(cluster.metadata_view, request, timeout=CALL_TIMEOUT_S)
        version = answer.version
    except UnknownTopic as error:
        version = error.details.get("version", topic.version)
    if cluster.cache.topics.get(topic.name) is topic:
        cluster.topic_deleted(topic.name, version)


async def sweep(cluster: ClusterClient, names: Iterable[str]) -> None:
    """Check a random sample of these run topics, and delete those that retention has emptied, if
    permitted.
    """
    cached = cluster.cache.topics
    topics = [cached[name] for name in sorted(names) if name.startswith(PREFIX) and name in cached]
    topics = [topic for topic in topics if len(topic.partitions) == 1]
    topics = cluster.runtime.random.sample(topics, min(len(topics), SWEEP_TOPICS_MAX))

    async def delete_if_empty(topic: TopicView) -> None:
        try:
            start = await start_of(cluster, topic)
            finder = OffsetFinder(cluster, READ_UNCOMMITTED, CLEANUP_TIMEOUT_S)
            # A topic that starts at offset 0 may be empty only because its run has just created it.
            if start > 0 and start == await finder.find(topic.partitions[0], OFFSET_LATEST):
                await delete(cluster, topic)
        except RaftlogError as error:
            log.debug("could not check or delete run topic %r: %s", topic.name, error)

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(CLEANUP_TIMEOUT_S):
            await asyncio.gather(*map(delete_if_empty, topics))
