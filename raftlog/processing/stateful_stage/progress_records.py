"""Reads a state topic, and finds the last progress record of each of its partitions."""

from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import Final

import msgspec

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.metadata_cache import PartitionView
from raftlog.client.consumer.aio_consumer import Consumer
from raftlog.client.consumer.missed_tombstones import raise_missed
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S, OffsetFinder
from raftlog.client.work.retries import is_listed
from raftlog.config import ConsumerConfig
from raftlog.model.pipeline_layout import state_topic_of
from raftlog.net.rpc_records import OFFSET_EARLIEST, OFFSET_LATEST, READ_COMMITTED, READ_UNCOMMITTED
from raftlog.processing.engine.function import NO_STATE
from raftlog.processing.stored_state.layout import PROGRESS_KEY, Progress
from raftlog.record.types import Record, TopicPartition

_LOAD_RECORDS: Final = 10_000
_LOAD_POLL_S: Final = 0.05
_TAIL_OFFSETS: Final = 16
"""How far before the end the search for the last progress record begins."""


async def last_progress_record(cluster: ClusterClient, isolation: int, view: PartitionView) -> Record | None:
    """Return the last progress record of a partition, or None if it has none.

    With READ_UNCOMMITTED as ``isolation``, wait for the open transactions. Otherwise search only below them.
    """
    finder = OffsetFinder(cluster, isolation)
    place = TopicPartition(view.topic, view.index)
    first = await finder.find(view, OFFSET_EARLIEST)
    end = await finder.find(view, OFFSET_LATEST)
    progress_record = None
    count = _TAIL_OFFSETS

    # Search backwards in growing ranges, because aborted transactions may follow the record.
    while progress_record is None and end > first:
        start = max(first, end - count)
        async with aclosing(read_batches(cluster, place, start, end)) as batches:
            async for records in batches:
                for record in records:
                    if record.key == PROGRESS_KEY:
                        progress_record = record
        end = start
        count = count * _TAIL_OFFSETS
    return progress_record


async def progress_by_partition(
    cluster: ClusterClient, group: str, isolation: int = READ_UNCOMMITTED
) -> dict[int, Progress]:
    """Return the progress of each partition of a group's state. See :func:`last_progress_record`."""
    name = state_topic_of(group)
    by_partition = {}
    if await is_listed(cluster, name):
        for view in (await cluster.topic(name, timeout=LOOKUP_TIMEOUT_S)).partitions:
            record = await last_progress_record(cluster, isolation, view)
            # Skip a partition without a valid progress record. It is either unused, or damaged, which the
            # worker reports when it loads the state.
            with suppress(msgspec.DecodeError):
                by_partition[view.index] = msgspec.json.decode(
                    (record and record.value) or b"", type=Progress
                )
    return by_partition


async def stored_progress(
    cluster: ClusterClient, group: str, isolation: int = READ_UNCOMMITTED
) -> list[Progress]:
    """Return the progress records of :func:`progress_by_partition`, without their partitions."""
    return list((await progress_by_partition(cluster, group, isolation)).values())


async def stored_watermarks(cluster: ClusterClient, group: str) -> dict[int, int]:
    """Return the watermark that each partition of a group's state has committed."""
    progress = await progress_by_partition(cluster, group)
    return {index: stored.watermark for index, stored in progress.items()}


async def stored_partitioner(cluster: ClusterClient, group: str) -> str | None:
    """Return the partitioner that a group's state names, without waiting for open transactions."""
    stored = await stored_progress(cluster, group, READ_COMMITTED)
    return next((progress.partitioner for progress in stored if progress.partitioner), None)


async def sources_of_state(cluster: ClusterClient, group: str) -> set[str]:
    """Return the topics that a group's keyed state was built from, ignoring any version of the program that
    never processed a record successfully.
    """
    owners = [
        progress.owner if progress.former is msgspec.UNSET else progress.former
        for progress in await stored_progress(cluster, group)
    ]
    return {name for owner in owners if owner.identity != NO_STATE for name in owner.sources}


async def read_batches(
    cluster: ClusterClient,
    place: TopicPartition,
    start: int | None,
    end: int,
    *,
    needs_tombstones: bool = False,
) -> AsyncGenerator[list[Record]]:
    """Yield the committed records of a partition from ``start``, or from its beginning, up to ``end``.

    Raises:
        MissedTombstones: ``needs_tombstones`` is set, and compaction has removed tombstones before they were
            read.
    """
    config = ConsumerConfig(assign=(place,), auto_offset_reset="earliest")
    async with Consumer[bytes](cluster, (), config) as consumer:
        consumer._core.poll_stop_offsets = {place: end}
        consumer._core.tombstones.is_enabled = needs_tombstones
        consumer._core.on_missed_tombstones = raise_missed
        if start is not None:
            await consumer.seek(place, start)
        while await consumer.position(place) < end:
            yield await consumer.poll(_LOAD_POLL_S, _LOAD_RECORDS)
