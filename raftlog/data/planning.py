"""Finds, on the driver, the offset ranges (spans) that a Dataset reads from a cluster, and estimates their
sizes.

Offsets give the number of records but not their size, which is estimated from a sample of each partition. The
estimate determines only how the work is split, never what is read.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import ceil
from statistics import fmean
from typing import TYPE_CHECKING, Any, Final

from raftlog.api.extension import (
    ISOLATIONS,
    LOOKUP_TIMEOUT_S,
    OFFSET_EARLIEST,
    UNKNOWN_TERM,
    OffsetFinder,
    PartitionView,
    ReadEnds,
    client_of,
)
from raftlog.config import is_compacted
from raftlog.data.gaps import split_at_gaps
from raftlog.data.groups import committed_offsets
from raftlog.data.reading import TABLE_BYTES, Sample, fetch, measure
from raftlog.data.spans import Span, Where, resolve
from raftlog.errors import ConfigError, OffsetOutOfRange
from raftlog.model.losses import recovery_advice
from raftlog.record.frame import Buffer
from raftlog.record.gap import offsets_between
from raftlog.record.types import TopicPartition
from raftlog.util.names import validate_topic_name

if TYPE_CHECKING:
    from raftlog.api.extension import ClusterClient, Log

SAMPLE_BYTES: Final = 256 * 1024
COMPACTED_SAMPLES: Final = 4
"""The number of positions at which a compacted partition is sampled."""
DENSE_TABLE_BYTES_MAX: Final = 64 * 1024 * 1024
"""The approximate maximum size of one Arrow table that is read from a compacted partition.

Each such table covers a fixed number of offsets. Without this cap, that number would be very large if
compaction has removed most of the partition's records. The tables from the part that is not compacted yet
would then be huge.
"""


# -- finding -------------------------------------------------------------------------------------------------


def find_spans(
    log: Log,
    topics: Sequence[str],
    start: Where,
    end: Where,
    group: str | None,
    isolation: str,
    positions: Mapping[Any, int] | None = None,
    *,
    is_bounded: bool = False,
) -> list[Span]:
    """Return the offset ranges (spans) to read from the topics.

    Each partition normally gets one span, which may be empty. A partition that has skipped a large range of
    offsets after data loss gets a span on each side of that gap.

    Args:
        topics: The names of the topics.
        start: Where to start. With a group, this applies only to partitions without a committed offset.
        end: Where to stop: the first offset that is not read.
        group: Start at this group's committed offsets. The call waits while an open transaction may change
            them.
        isolation: With "read_committed", a partition ends where its first open transaction begins.
        positions: The group's committed offsets, if the caller already has them.
        is_bounded: Whether these spans are all that the user will get. They then include the committed
            records behind an open transaction, or IncompleteRead is raised (see ``ReadEnds``).

    Raises:
        The same errors as :func:`~raftlog.data.spans.resolve`.
    """
    runtime = client_of(log)
    cluster = runtime.cluster
    views = runtime.io.call(_partitions_of(cluster, topics))
    names = [TopicPartition(view.topic, view.index) for view in views]
    if positions is None:
        positions = {} if group is None else committed_offsets(log, group, names)

    finder = OffsetFinder(cluster, ISOLATIONS[isolation])
    ends = ReadEnds(cluster, ISOLATIONS[isolation]) if is_bounded else None
    try:
        return runtime.io.call(
            _resolve_and_split_at_gaps(finder, views, start=start, end=end, committed=positions, ends=ends)
        )
    except OffsetOutOfRange as error:
        # If retention has deleted records beyond the group's committed offsets, say so and explain how to
        # recover.
        log_starts = zip(names, runtime.io.call(finder.find_each(views, OFFSET_EARLIEST)), strict=True)
        overtaken = {name: first for name, first in log_starts if positions.get(name, first) < first}
        if not overtaken:
            raise
        recovery = recovery_advice(min(overtaken).topic, log.name)
        raise OffsetOutOfRange(
            f"{error.message}: records were removed before group {group!r} processed them",
            **error.details,
            hint=f"{recovery}. To skip them without reading any record twice, "
            f"call {format_reset_calls(group, overtaken)}",
        ) from error


def format_reset_calls(group: str | None, offsets: Mapping[TopicPartition, int]) -> str:
    """Format the ``log.reset_offsets`` calls that would move the group to these offsets, for an error hint.

    The calls leave the group's other offsets unchanged.
    """
    by_topic: dict[str, dict[tuple[str, int], int]] = {}
    for (topic, partition), offset in offsets.items():
        by_topic.setdefault(topic, {})[topic, partition] = offset
    return "; ".join(f"log.reset_offsets({group!r}, {topic!r}, {to})" for topic, to in by_topic.items())


async def _resolve_and_split_at_gaps(
    finder: OffsetFinder,
    views: Sequence[PartitionView],
    start: Where,
    end: Where,
    committed: Mapping[Any, int],
    ends: ReadEnds | None,
) -> list[Span]:
    async def split(span: Span, view: PartitionView) -> list[Span]:
        async def read(offset: int) -> Buffer:
            frames, _ = await finder.read_at(view, offset)
            return frames

        return await split_at_gaps(span, read)

    spans = await resolve(finder, views, start, end, committed=committed, read_ends=ends)
    parts = await asyncio.gather(*map(split, spans, views, strict=False))
    return [part for span_parts in parts for part in span_parts]


async def _partitions_of(cluster: ClusterClient, topics: Sequence[str]) -> list[PartitionView]:
    if not topics:
        raise ConfigError("topics must contain at least one topic name, but it is empty")
    names = dict.fromkeys(validate_topic_name(name) for name in topics)
    # Refresh the metadata, because partitions may have been added.
    await cluster.metadata(list(names), timeout=LOOKUP_TIMEOUT_S)
    views = [await cluster.topic(name, timeout=LOOKUP_TIMEOUT_S) for name in names]
    return [view for topic in views for view in topic.partitions]


# -- sizes ---------------------------------------------------------------------------------------------------


async def estimate_sizes(cluster: ClusterClient, spans: Sequence[Span], isolation: str) -> list[Span]:
    """Estimate the size of each offset range (span) by sampling its records, and return the updated spans."""
    return await asyncio.gather(*(_estimate_size(cluster, span, isolation) for span in spans))


async def _estimate_size(cluster: ClusterClient, span: Span, isolation: str) -> Span:
    if span.start >= span.end:
        return span
    view = await cluster.partition(span.topic, span.partition, timeout=LOOKUP_TIMEOUT_S)
    compacted = is_compacted((await cluster.topic(span.topic, timeout=LOOKUP_TIMEOUT_S)).config)

    offsets = sample_offsets(span, compacted)
    level = ISOLATIONS[isolation]
    fetches = [
        fetch(cluster, view, offset, last_term=UNKNOWN_TERM, isolation=level, bytes_max=SAMPLE_BYTES)
        for offset in offsets
    ]
    samples = [measure(span.topic, span.partition, fetched) for fetched in await asyncio.gather(*fetches)]
    return with_size_estimates(span, samples, compacted)


def sample_offsets(span: Span, compacted: bool) -> list[int]:
    """Return the offsets at which to fetch sample records, in order to estimate the size of an offset range
    (span).
    """
    if compacted:  # Sample at several offsets, because compaction leaves fewer records in the older part.
        count = COMPACTED_SAMPLES
        return sorted({span.start + (span.end - span.start) * number // count for number in range(count)})
    if not span.volumes:
        return [span.start]
    # Sample at the end, because brokers have the newest records in memory but would have to fetch the oldest
    # ones from the archive.
    sample_records = max(int(SAMPLE_BYTES / _archived_bytes(span)), 1)
    return [max(span.start, span.end - sample_records)]


def with_size_estimates(span: Span, samples: Sequence[Sample], compacted: bool) -> Span:
    """Return a copy of an offset range (span), with its size estimated from the sampled records."""
    log_bytes = fmean(sample.log_bytes / sample.offsets for sample in samples)
    memory_bytes = fmean(sample.memory_bytes / sample.offsets for sample in samples)

    if compacted:
        records = max(sum(sample.records for sample in samples), 1)
        record_bytes = sum(sample.memory_bytes for sample in samples) / records
        wanted = min(TABLE_BYTES / max(memory_bytes, 1e-9), DENSE_TABLE_BYTES_MAX / max(record_bytes, 1))
        return replace(span, log_bytes=log_bytes, memory_bytes=memory_bytes, table_offsets=ceil(wanted))

    if span.volumes:
        # The sample comes from the end of the span. Correct it by the known size of the archived records.
        archived_share = (span.archived_end - span.start) / (span.end - span.start)
        mean_log_bytes = archived_share * _archived_bytes(span) + (1 - archived_share) * log_bytes
        memory_bytes *= mean_log_bytes / log_bytes
    return replace(span, log_bytes=log_bytes, memory_bytes=memory_bytes)


def _archived_bytes(span: Span) -> float:
    """Return the average number of bytes per offset in the archive files that hold an offset range (span)."""
    offsets = offsets_between(span.volumes[0].base_offset, span.volumes[-1].end_offset)
    return sum(volume.length for volume in span.volumes) / max(offsets, 1)
