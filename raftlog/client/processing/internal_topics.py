"""Creates the topics between the stages of a pipeline, and deletes the records that have been processed."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from contextlib import AsyncExitStack
from typing import Final

from raftlog.client.admin.groups import GroupAdmin
from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.admin.topics import Admin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.processing.dead_letters import EXTRA_BYTES, replication_factor_like
from raftlog.client.processing.state.topic import SEGMENT_BYTES
from raftlog.client.processing.work import Stage, Work
from raftlog.client.producer.routes import DEFAULT_MESSAGE_BYTES_MAX
from raftlog.errors import RaftlogError
from raftlog.net.rpc import TopicRow
from raftlog.record.batch import BATCH_BYTES_LIMIT
from raftlog.record.state_records import STATE_SUFFIX
from raftlog.record.types import TopicPartition
from raftlog.util.names import name_with_suffix

log = logging.getLogger("raftlog.client")

TRIM_S: Final = 60.0
"""How often a worker deletes what its stage has committed. It also does so when it ends."""
_LAST_TRIM_S: Final = 5.0
"""The longest time by which that may delay the end of a worker."""


def _plain_sources(work: Work, stage: Stage) -> list[str]:
    return [name for name in stage.source if name not in work.internal_topics]


def partitions_for(work: Work, reader: Stage, topics: Mapping[str, TopicRow]) -> int:
    """Return the number of partitions that all sources of a stage need. Every worker finds the same number.

    Args:
        topics: the existing topics, which include all sources that are not internal.
    """
    state = name_with_suffix(reader.group, STATE_SUFFIX)
    origins = [name for each in work.stages for name in _plain_sources(work, each)]
    existing = [name for name in (*reader.source, state) if name in topics]
    return max(len(topics[name].partitions) for name in _plain_sources(work, reader) or existing or origins)


async def create_internal_topics(cluster: ClusterClient, work: Work, topics: Mapping[str, TopicRow]) -> None:
    """Create those internal topics of the pipeline that are not among ``topics``."""
    origins = [name for each in work.stages for name in _plain_sources(work, each)]
    for reader in work.stages:
        for name in [each for each in reader.source if each not in topics]:
            limits = (
                topics[each].config.get("max_message_bytes", DEFAULT_MESSAGE_BYTES_MAX) for each in origins
            )
            config = {
                "max_message_bytes": min(max(map(int, limits)) + EXTRA_BYTES, BATCH_BYTES_LIMIT),
                "segment_bytes": SEGMENT_BYTES,  # disk space is freed in whole segments
            }
            replicas = await replication_factor_like(cluster, origins)
            count = partitions_for(work, reader, topics)
            await Admin(cluster).create_topic(name, count, replicas, config, True, CALL_TIMEOUT_S)


async def start_trimming(cluster: ClusterClient, work: Work, stack: AsyncExitStack) -> None:
    """Keep deleting the committed records from a stage's internal sources, until ``stack`` is closed.

    Raises:
        PermissionDenied: the worker may not delete records, so the topics would grow for ever.
    """
    if not work.regrouped:
        return
    deleted: dict[TopicPartition, int] = {}

    async def trim(timeout: float) -> None:
        try:
            async with asyncio.timeout(timeout):
                for name in work.regrouped:
                    views = (await cluster.topic(name, timeout=CALL_TIMEOUT_S)).partitions
                    places = [TopicPartition(name, view.index) for view in views]
                    committed = await GroupAdmin(cluster).committed(work.group, places, CALL_TIMEOUT_S)
                    new = {
                        each: committed[each]
                        for each in places
                        if committed.get(each, 0) > deleted.get(each, 0)
                    }
                    if new:
                        deleted.update(await Admin(cluster).delete_records(name, dict(new.items())))
        except (RaftlogError, TimeoutError) as error:  # the next attempt deletes these records too
            log.info("group %s: cannot delete processed records yet: %r", work.group, error)

    async def keep_trimming() -> None:
        while True:
            await asyncio.sleep(TRIM_S)
            await trim(TRIM_S)

    async def trim_at_end(kind: object, _error: object, _trace: object) -> None:
        if kind is None:
            await trim(_LAST_TRIM_S)

    for name in work.regrouped:  # this deletes nothing, and only checks the permission
        await Admin(cluster).delete_records(name, {(name, 0): 0})
    stack.push_async_exit(trim_at_end)
    stack.callback(asyncio.create_task(keep_trimming()).cancel)
