"""Creates and inspects the topics between the stages of a pipeline, and deletes their processed records."""

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Container, Iterable, Mapping, Sequence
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
from raftlog.model.pipeline_layout import state_topic_of
from raftlog.net.rpc_metadata import TopicRow
from raftlog.net.rpc_records import OFFSET_EARLIEST, OFFSET_LATEST, READ_UNCOMMITTED
from raftlog.processing.stateful_stage.progress_records import read_batches
from raftlog.processing.stateful_stage.topic import SEGMENT_BYTES
from raftlog.processing.stored_state.layout import BlockHeader, block_header_in, is_watermark
from raftlog.record.batch import BATCH_BYTES_LIMIT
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
    origins = [name for stage in work.stages for name in _plain_sources(work, stage)]

    existing = [name for name in (*reader.source, state) if name in topics]
    if reader.partitions and not existing:
        return reader.partitions
    # Prefer the user's topics that the stage reads, then its own existing topics, and then the pipeline's
    # sources.
    models = _plain_sources(work, reader) or existing or origins
    return max(len(topics[name].partitions) for name in models)


async def create_internal_topics(cluster: ClusterClient, work: Work, topics: Mapping[str, TopicRow]) -> None:
    """Create the pipeline's missing internal topics. ``topics`` holds the topics that already exist."""
    # The user's own source topics decide the record size limit and the replication factor of the internal
    # ones.
    origins = [name for stage in work.stages for name in _plain_sources(work, stage)]
    for reader in work.stages:
        missing = [source for source in reader.source if source not in topics]
        for name in missing:
            config = _config_like([topics[origin] for origin in origins])
            replicas = await replication_factor_like(cluster, origins)
            count = partitions_for(work, reader, topics)
            await Admin(cluster).create_topic(
                name,
                partitions=count,
                replication_factor=replicas,
                config=config,
                exist_ok=True,
                timeout=CALL_TIMEOUT_S,
            )


def _config_like(origins: Sequence[TopicRow]) -> dict[str, int]:
    """Return the settings of an internal topic that has room for any record of these topics."""
    limits = (origin.config.get("max_message_bytes", DEFAULT_MESSAGE_BYTES_MAX) for origin in origins)
    return {
        "max_message_bytes": min(max(map(int, limits)) + EXTRA_BYTES, BATCH_BYTES_LIMIT),
        # Use small segments, because the space of processed records is freed only when a whole
        # segment can be deleted.
        "segment_bytes": SEGMENT_BYTES,
    }


async def offsets_at(cluster: ClusterClient, topic: str, which: int) -> Offsets:
    """Return the first offsets of a topic for OFFSET_EARLIEST, or its high watermarks for OFFSET_LATEST."""
    views = list((await cluster.topic(topic, timeout=CALL_TIMEOUT_S)).partitions)
    offsets = await OffsetFinder(cluster, READ_UNCOMMITTED).find_each(views, which)
    return {TopicPartition(topic, view.index): at for view, at in zip(views, offsets, strict=True)}


async def committed_in(cluster: ClusterClient, group: str, topic: str) -> Offsets:
    """Return a group's committed offsets in a topic, after waiting for open transactions that may change
    them.
    """
    views = (await cluster.topic(topic, timeout=CALL_TIMEOUT_S)).partitions
    places = [TopicPartition(topic, view.index) for view in views]
    committed = await GroupAdmin(cluster).committed(group, places, CALL_TIMEOUT_S)
    return {place: committed[place] for place in places if place in committed}


async def _read(
    cluster: ClusterClient, topic: str, starts: Offsets, ends: Offsets | None
) -> AsyncGenerator[list[Record]]:
    log_starts = await offsets_at(cluster, topic, OFFSET_EARLIEST)
    if ends is None:
        ends = await offsets_at(cluster, topic, OFFSET_LATEST)

    for place, end in ends.items():
        start = max(starts.get(place, 0), log_starts[place])
        if start < end:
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
            if not all(
                is_watermark(record) or (record.partition, record.offset) in ignored for record in records
            ):
                return True
    return False


async def first_block(cluster: ClusterClient, topic: str, starts: Offsets) -> BlockHeader | None:
    """Return the header of a block that waits in a topic at or after these offsets, or None if none does."""
    async with aclosing(_read(cluster, topic, starts, None)) as batches:
        async for records in batches:
            for header in filter(None, map(block_header_in, records)):
                return header
    return None


async def dead_lettered(cluster: ClusterClient, topic: str) -> set[tuple[int, int]]:
    """Return the (partition, offset) pairs of the records of ``topic`` that were dead-lettered.

    Only the default dead-letter topic is read, and only until about ``_UNTOUCHED_OFFSETS_MAX`` records are
    found.
    """
    name = dead_letter_topic_for(topic)
    places = set[tuple[int, int]]()
    if await exists(cluster, name):
        async with aclosing(_read(cluster, name, {}, None)) as batches:
            async for dead_letters in batches:
                places.update(
                    (record.partition, record.offset)
                    for record in map(original_record, dead_letters)
                    if record is not None
                )
                if len(places) > _UNTOUCHED_OFFSETS_MAX:
                    break
    return places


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
    if await has_records(cluster, topic, starts={}, ends=position, ignored=ignored):
        return False
    return not await _is_trimmed(cluster, topic)


async def wait_until_caught_up(
    cluster: ClusterClient, work: Work, has_ended: Callable[[], bool], timeout: float
) -> None:
    """Wait until a stage has processed and committed all records that are now in its internal source topics.

    Return early if the stage ends, or if the timeout passes.
    """
    try:
        async with asyncio.timeout(timeout):
            if has_ended():
                return
            for name in work.regrouped:
                ends = await offsets_at(cluster, name, OFFSET_LATEST)
                while not has_ended():
                    committed = await committed_in(cluster, work.group, name)
                    if not await has_records(cluster, name, committed, ends):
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
        self._own = [stage for stage in work.stages if stage.group == work.group]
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
        checked = self._checked.get(name, {})
        committed = await committed_in(self._cluster, reader, name)
        if committed != checked and await self._may_trim(name, checked, committed):
            await Admin(self._cluster).delete_records(name, dict(committed.items()))
        self._checked[name] = committed

    async def _may_trim(self, name: str, checked: Offsets, committed: Offsets) -> bool:
        """Return False while all consumed records of a topic have failed. See ``_UNTOUCHED_OFFSETS_MAX``."""
        cluster = self._cluster
        if sum(committed.values()) > _UNTOUCHED_OFFSETS_MAX or await _is_trimmed(cluster, name):
            return True
        failed = await dead_lettered(cluster, name)
        return await has_records(cluster, name, starts=checked, ends=committed, ignored=failed)
