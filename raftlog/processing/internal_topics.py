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
from raftlog.processing.state.layout import is_watermark
from raftlog.processing.state.topic import SEGMENT_BYTES, read_batches
from raftlog.record.batch import BATCH_BYTES_LIMIT
from raftlog.record.state_records import STATE_SUFFIX
from raftlog.record.types import Record, TopicPartition
from raftlog.util.names import name_with_suffix

log = logging.getLogger("raftlog.client")

TRIM_S: Final = 60.0
"""How often a worker deletes the processed records from its internal topics. It also does so when it
stops.
"""
_LAST_TRIM_S: Final = 5.0
"""The time limit for deleting processed records while a worker is stopping."""
_UNTOUCHED_OFFSETS_MAX: Final = 20_000
"""An internal topic is not trimmed until one of its records succeeds, so that a failed deploy can be undone.
Beyond this many consumed offsets, it is trimmed anyway.
"""
_CATCH_UP_CHECK_S: Final = 0.1

Offsets: TypeAlias = dict[TopicPartition, int]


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
    """Return a group's offsets in a topic, once no open transaction can change them."""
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
    """Return whether a topic has anything but watermarks from ``starts`` up to ``ends`` or to its end.

    Args:
        ignored: the partitions and offsets of further records that do not count.
    """
    async with aclosing(_read(cluster, topic, starts, ends)) as batches:
        async for records in batches:
            if not all(is_watermark(each) or (each.partition, each.offset) in ignored for each in records):
                return True
    return False


async def dead_lettered(cluster: ClusterClient, topic: str) -> set[tuple[int, int]]:
    """Return the partitions and offsets of the first records in a topic's default dead-letter topic."""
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
    """Return whether an internal topic provably has had no data records before ``position``, which defaults
    to its end.
    """
    # Look for records first, and for deletions second. In the other order, a worker could delete processed
    # records between the two checks, and the topic would seem unused.
    return not (await has_records(cluster, topic, {}, position, ignored) or await _is_trimmed(cluster, topic))


async def wait_until_caught_up(
    cluster: ClusterClient, work: Work, has_ended: Callable[[], bool], timeout: float
) -> None:
    """Wait until a stage has committed the records that its internal sources hold now, or has ended."""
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
        # Giving up is safe, because the unprocessed records stay in the topic for the next run.
        log.info("group %s: stopping before all regrouped records are processed: %r", work.group, error)


class Trimmer:
    """Deletes the committed records from the internal topics, as part of one worker.

    As long as a stage may have to be taken back (see ``reshaping``), its start record and its input stay.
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
        # Deleting the records below offset 0 removes nothing, but fails at once if the worker lacks the
        # permission.
        for name in self._work.regrouped:
            await Admin(self._cluster).delete_records(name, {(name, 0): 0})
        stack.push_async_exit(self._trim_at_end)
        stack.callback(asyncio.create_task(self._keep_trimming()).cancel)

    async def _keep_trimming(self) -> None:
        while True:
            await asyncio.sleep(TRIM_S)
            await self._trim(self._own, TRIM_S)

    async def _trim_at_end(self, kind: object, _error: object, _trace: object) -> None:
        # After a clean exit, delete the processed records once more. The last stage stops after all others,
        # so it does this for the whole pipeline.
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
            # A failure is harmless, because the next attempt also deletes these records.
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
