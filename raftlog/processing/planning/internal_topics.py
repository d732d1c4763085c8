"""Creates and inspects the topics between the stages of a pipeline, and deletes their processed records."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Container, Iterable, Mapping
from contextlib import AsyncExitStack, aclosing
from typing import Final, TypeAlias

from raftlog.client.admin.groups import GroupAdmin
from raftlog.client.admin.methods import CALL_TIMEOUT_S
from raftlog.client.admin.topics import Admin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.consumer.offsets import OffsetFinder
from raftlog.client.producer.routes import DEFAULT_MESSAGE_BYTES_MAX
from raftlog.client.work.dead_letters import (
    EXTRA_BYTES,
    dead_letter_topic_for,
    exists,
    original_record,
    replication_factor_like,
)
from raftlog.client.work.work import Stage, Work
from raftlog.errors import RaftlogError
from raftlog.net.rpc import OFFSET_EARLIEST, OFFSET_LATEST, READ_UNCOMMITTED, TopicRow
from raftlog.processing.stateful_stage.topic import SEGMENT_BYTES, read_batches
from raftlog.processing.stored_state.layout import is_watermark
from raftlog.record.batch import BATCH_BYTES_LIMIT
from raftlog.record.pipeline_layout import state_topic_of
from raftlog.record.types import Record, TopicPartition

log = logging.getLogger("raftlog.client")

TRIM_S: Final = 60.0
"""How often a worker deletes the processed records from its internal topics. It also does so when it
stops.
"""
_LAST_TRIM_S: Final = 5.0
"""The time limit for deleting processed records while a worker is stopping."""
_UNTOUCHED_OFFSETS_MAX: Final = 20_000
"""The number of consumed offsets beyond which an internal topic is trimmed even if all its records have
failed.

Normally, no records are deleted until one of them has been processed successfully, so that a failed deploy
can be undone.
"""
_CATCH_UP_CHECK_S: Final = 0.1

Offsets: TypeAlias = dict[TopicPartition, int]


def _plain_sources(work: Work, stage: Stage) -> list[str]:
    return [name for name in stage.source if name not in work.internal_topics]


def partitions_for(work: Work, reader: Stage, topics: Mapping[str, TopicRow]) -> int:
    """Return the number of partitions that each source topic of the stage ``reader`` begins with.

    The result is the same in every worker.

    Args:
        topics: the existing topics, which include all sources that are not internal.
    """
    state = state_topic_of(reader.group)
    origins = [name for each in work.stages for name in _plain_sources(work, each)]
    existing = [name for name in (*reader.source, state) if name in topics]
    if reader.partitions and not existing:
        return reader.partitions
    return max(len(topics[name].partitions) for name in _plain_sources(work, reader) or existing or origins)


async def create_internal_topics(cluster: ClusterClient, work: Work, topics: Mapping[str, TopicRow]) -> None:
    """Create the pipeline's missing internal topics. ``topics`` holds the topics that already exist."""
    origins = [name for each in work.stages for name in _plain_sources(work, each)]
    for reader in work.stages:
        for name in [each for each in reader.source if each not in topics]:
            limits = (
                topics[each].config.get("max_message_bytes", DEFAULT_MESSAGE_BYTES_MAX) for each in origins
            )
            config = {
                "max_message_bytes": min(max(map(int, limits)) + EXTRA_BYTES, BATCH_BYTES_LIMIT),
                # Use small segments, because the space of processed records is freed only when a whole
                # segment can be deleted.
                "segment_bytes": SEGMENT_BYTES,
            }
            replicas = await replication_factor_like(cluster, origins)
            count = partitions_for(work, reader, topics)
            await Admin(cluster).create_topic(name, count, replicas, config, True, CALL_TIMEOUT_S)


async def offsets_at(cluster: ClusterClient, topic: str, which: int) -> Offsets:
    """Return the first offsets of a topic for OFFSET_EARLIEST, or its high watermarks for OFFSET_LATEST."""
    views = list((await cluster.topic(topic, timeout=CALL_TIMEOUT_S)).partitions)
    found = await OffsetFinder(cluster, READ_UNCOMMITTED).find_each(views, which)
    return {TopicPartition(topic, view.index): at for view, at in zip(views, found, strict=True)}


async def committed_in(cluster: ClusterClient, group: str, topic: str) -> Offsets:
    """Return a group's committed offsets in a topic, after waiting for open transactions that may change
    them.
    """
    views = (await cluster.topic(topic, timeout=CALL_TIMEOUT_S)).partitions
    places = [TopicPartition(topic, view.index) for view in views]
    found = await GroupAdmin(cluster).committed(group, places, CALL_TIMEOUT_S)
    return {place: found[place] for place in places if place in found}


async def _read(
    cluster: ClusterClient, topic: str, starts: Offsets, ends: Offsets | None
) -> AsyncGenerator[list[Record], None]:
    first = await offsets_at(cluster, topic, OFFSET_EARLIEST)
    for place, end in (await offsets_at(cluster, topic, OFFSET_LATEST) if ends is None else ends).items():
        if (start := max(starts.get(place, 0), first[place])) < end:
            async with aclosing(read_batches(cluster, place, start, end)) as batches:
                async for records in batches:
                    yield records


async def has_records(
    cluster: ClusterClient,
    topic: str,
    starts: Offsets,
    ends: Offsets | None = None,
    ignored: Container[tuple[int, int]] = (),
) -> bool:
    """Return whether a topic has a data record, as opposed to a watermark record, in a range of offsets.

    Args:
        starts, ends: the range in each partition. If ``ends`` is None, the range extends to the topic's end.
        ignored: the (partition, offset) pairs of data records that do not count.
    """
    async with aclosing(_read(cluster, topic, starts, ends)) as batches:
        async for records in batches:
            if not all(is_watermark(each) or (each.partition, each.offset) in ignored for each in records):
                return True
    return False


async def dead_lettered(cluster: ClusterClient, topic: str) -> set[tuple[int, int]]:
    """Return the (partition, offset) pairs of the records of ``topic`` that were dead-lettered.

    Only the default dead-letter topic is read, and only until about ``_UNTOUCHED_OFFSETS_MAX`` records are
    found.
    """
    name, found = dead_letter_topic_for(topic), set[tuple[int, int]]()
    if await exists(cluster, name):
        async with aclosing(_read(cluster, name, {}, None)) as batches:
            async for letters in batches:
                found.update(
                    (each.partition, each.offset)
                    for each in map(original_record, letters)
                    if each is not None
                )
                if len(found) > _UNTOUCHED_OFFSETS_MAX:
                    break
    return found


async def _is_trimmed(cluster: ClusterClient, topic: str) -> bool:
    return any((await offsets_at(cluster, topic, OFFSET_EARLIEST)).values())


async def is_untouched(
    cluster: ClusterClient,
    topic: str,
    position: Offsets | None = None,
    ignored: Container[tuple[int, int]] = (),
) -> bool:
    """Return whether an internal topic has never had a data record before ``position``.

    ``position`` defaults to the topic's end. If any records have been deleted, there is no way to tell, and
    the result is False.
    """
    # The order of the two checks matters, because a worker may delete processed records at any time. If we
    # checked for deletions first, it could delete all records just afterwards. We would then find neither
    # deletions nor records, and wrongly return True.
    return not (await has_records(cluster, topic, {}, position, ignored) or await _is_trimmed(cluster, topic))


async def wait_until_caught_up(
    cluster: ClusterClient, work: Work, has_ended: Callable[[], bool], timeout: float
) -> None:
    """Wait until a stage has processed and committed all records that are now in its internal source topics.

    Return early if the stage ends, or if the timeout passes.
    """
    try:
        async with asyncio.timeout(timeout):
            for name in () if has_ended() else work.regrouped:
                ends = await offsets_at(cluster, name, OFFSET_LATEST)
                while not has_ended():
                    if not await has_records(
                        cluster, name, await committed_in(cluster, work.group, name), ends
                    ):
                        break
                    await asyncio.sleep(_CATCH_UP_CHECK_S)
    except (RaftlogError, TimeoutError) as error:
        # It is safe to stop waiting, because the unprocessed records stay in the topic until the next start.
        log.info("group %s: stopping before all regrouped records are processed: %r", work.group, error)


class Trimmer:
    """Runs in each worker, and deletes the records that its stage has processed from the internal topics.

    If a failed deploy is undone, a newly added stage is removed and its input is read again (see
    ``reshaping``). As long as that is possible, the stage's input and the record of its start offsets are not
    deleted.
    """

    def __init__(self, cluster: ClusterClient, work: Work) -> None:
        self._cluster = cluster
        self._work = work
        self._own = [each for each in work.stages if each.group == work.group]
        self._checked: dict[str, Offsets] = {}
        """For each internal topic, the offsets up to which it has been searched without finding a
        successfully processed record.
        """

    async def start(self, stack: AsyncExitStack) -> None:
        """Start deleting processed records in the background, until ``stack`` is closed.

        Raises:
            PermissionDenied: the worker may not delete records, so the topics would grow for ever.
        """
        # Check at startup that the worker has permission to delete records. The request deletes the records
        # below offset 0, so it removes nothing.
        for name in self._work.regrouped:
            await Admin(self._cluster).delete_records(name, {(name, 0): 0})
        stack.push_async_exit(self._trim_at_end)
        stack.callback(asyncio.create_task(self._keep_trimming()).cancel)

    async def _keep_trimming(self) -> None:
        while True:
            await asyncio.sleep(TRIM_S)
            await self._trim(self._own, TRIM_S)

    async def _trim_at_end(self, kind: object, _error: object, _trace: object) -> None:
        # On a clean exit, delete the processed records from the internal topics one last time. The last stage
        # stops after all others, so its worker also cleans up the topics of the other stages.
        if kind is None:
            is_last = self._work.group == self._work.pipeline
            await self._trim(reversed(self._work.stages) if is_last else self._own, _LAST_TRIM_S)

    async def _trim(self, readers: Iterable[Stage], timeout: float) -> None:
        try:
            async with asyncio.timeout(timeout):
                for stage in readers:
                    for name in stage.source:
                        if name in self._work.internal_topics and not await self._may_be_taken_back(stage):
                            await self._trim_topic(stage.group, name)
        except (RaftlogError, TimeoutError) as error:
            # Failing to delete the processed records is harmless, because the next attempt deletes them too.
            log.info("group %s: cannot delete processed records yet: %r", self._work.group, error)

    async def _may_be_taken_back(self, stage: Stage) -> bool:
        if stage.group == self._work.pipeline or await _is_trimmed(self._cluster, str(stage.sink)):
            return False
        return await has_records(self._cluster, str(stage.sink), {})

    async def _trim_topic(self, reader: str, name: str) -> None:
        cluster, checked = self._cluster, self._checked.get(name, {})
        committed = await committed_in(cluster, reader, name)
        if committed != checked and (
            sum(committed.values()) > _UNTOUCHED_OFFSETS_MAX
            or await _is_trimmed(cluster, name)
            or await has_records(cluster, name, checked, committed, await dead_lettered(cluster, name))
        ):
            await Admin(cluster).delete_records(name, dict(committed.items()))
        self._checked[name] = committed
