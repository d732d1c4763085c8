"""The offset ranges (spans) that a Dataset reads. They are resolved once on the driver, and split into read
tasks.

Offsets give the number of records but not their size, which is estimated from a sample of each partition. The
estimate determines only how the work is split, never what is read.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from itertools import pairwise
from math import ceil
from statistics import fmean
from typing import TYPE_CHECKING, Any, Final, Literal, Protocol, TypeAlias, TypeVar

from raftlog.client.extension import (
    ISOLATIONS,
    LOOKUP_TIMEOUT_S,
    OFFSET_EARLIEST,
    OFFSET_LATEST,
    OffsetFinder,
    PartitionView,
    client_of,
    partition_of,
    to_ms,
)
from raftlog.config import is_compacted
from raftlog.data.gaps import between_gaps
from raftlog.data.groups import committed_offsets
from raftlog.data.reading import TABLE_BYTES, Sample, fetch, measure
from raftlog.errors import ConfigError, OffsetOutOfRange
from raftlog.names import validate_topic_name
from raftlog.record.frame import Buffer
from raftlog.record.gap import GAP_OFFSETS, offsets_between
from raftlog.record.types import TopicPartition
from raftlog.record.volume import Volume

if TYPE_CHECKING:
    from raftlog import Log
    from raftlog.archive.topics import NewestRecords
    from raftlog.client.extension import ClusterClient

Where: TypeAlias = Literal["earliest", "latest"] | int | datetime | Mapping[Any, int]
"""A position in every partition: its start or end, an offset, a time, or an offset for each (topic,
partition)."""

SAMPLE_BYTES: Final = 256 * 1024
COMPACTED_SAMPLES: Final = 4
"""The number of positions at which a compacted partition is sampled."""
DENSE_TABLE_BYTES_MAX: Final = 64 * 1024 * 1024
"""Caps the approximate size of one Arrow table in the dense part of a compacted partition.

Tables there cover a fixed number of offsets, which a mostly sparse partition would otherwise make too large.
"""
TASK_BYTES_MIN: Final = 1024 * 1024
"""The minimum in-memory size of a read task. A smaller task takes longer to start than to run."""


@dataclass(frozen=True, slots=True)
class Span:
    """Offsets ``start`` to ``end - 1`` of a partition."""

    topic: str
    topic_id: bytes
    partition: int
    start: int
    end: int
    log_bytes: float = 0.0
    """The estimated number of bytes per offset in the log."""
    memory_bytes: float = 0.0
    """The estimated number of bytes per offset after decoding into Arrow columns."""
    table_offsets: int = 0
    """The number of offsets that each Arrow table covers in a compacted topic. With 0, tables are split by
    size.
    """
    archive: str = ""
    """The URL of the cluster's folder in the archive, or "" if everything is read from the brokers."""
    volumes: tuple[Volume, ...] = ()
    """The archived volume files that hold the span's records, from ``start`` onwards."""
    newest: NewestRecords | None = None
    """For reads without brokers, the archive locations of the records that are not in a volume file yet."""
    position: int | None = None
    """If an offset gap precedes ``start``, the offset at which a reader stands before skipping the gap.
    Otherwise None.
    """

    @property
    def name(self) -> TopicPartition:
        """The topic and partition of this span."""
        return TopicPartition(self.topic, self.partition)

    @property
    def begin(self) -> int:
        """A reader's offset when it reaches this span: ``start``, or an earlier offset if a gap precedes the
        span.
        """
        return self.start if self.position is None else self.position

    @property
    def lost(self) -> range:
        """The offsets of lost records that a reader at ``begin`` must already have read.

        The range is empty unless ``begin`` lies inside an offset gap. A reader can only get there by reading
        records that were lost later.
        """
        inside = (self.begin - self.start) % GAP_OFFSETS
        return range(self.begin - inside, self.begin)

    @property
    def size(self) -> int:
        """The estimated size of the span's records as Arrow columns in memory."""
        return ceil((self.end - self.start) * self.memory_bytes)

    @property
    def archived_end(self) -> int:
        """The offset below which records are read from the archive's volume files."""
        volumes = getattr(self, "volumes", ())  # Drivers of older releases send spans without ``volumes``.
        return min(volumes[-1].end_offset, self.end) if volumes else self.start

    def between(self, start: int, end: int) -> Span:
        """Return the part of this span from ``start`` to ``end``, with only the volume files that
        overlap it.
        """
        volumes = self.volumes
        first = bisect_right(volumes, start, key=lambda volume: volume.end_offset)
        last = bisect_left(volumes, end, key=lambda volume: volume.base_offset)
        return replace(self, start=start, end=end, volumes=volumes[first:last])


class Offsets(dict[Any, int]):
    """Maps each partition that a Dataset reads to the offset after the last record read.

    A group commits these offsets when it has processed the Dataset.
    """

    def __init__(
        self,
        ends: Mapping[TopicPartition, int] = {},
        starts: Mapping[TopicPartition, int] | None = None,
        topic_ids: Mapping[str, bytes] | None = None,
    ) -> None:
        super().__init__(ends)
        self.starts: dict[TopicPartition, int] = dict(starts or {})
        """The offsets at which the Dataset starts. A group with a higher committed offset has already
        processed part of the Dataset.
        """
        self.topic_ids: dict[str, bytes] = dict(topic_ids or {})
        """The topic ids by name. They reveal whether a topic was deleted and recreated under the same
        name.
        """

    def copy(self) -> Offsets:
        """Return a copy that includes ``starts`` and ``topic_ids``."""
        return Offsets(self, self.starts, self.topic_ids)

    def __or__(self, other: Mapping[Any, int]) -> Offsets:  # type: ignore[override]
        """Merge the offsets of two Datasets."""
        return Offsets(
            {**self, **other},
            self.starts | getattr(other, "starts", {}),
            self.topic_ids | getattr(other, "topic_ids", {}),
        )

    def __reduce__(self) -> tuple[type[Offsets], tuple[Any, ...]]:
        return Offsets, (dict(self), self.starts, self.topic_ids)


def offsets_of_spans(spans: Sequence[Span]) -> Offsets:
    """Return the start and end offsets of the spans. Several spans of one partition must be consecutive and
    in order.
    """
    return Offsets(
        {each.name: each.end for each in spans},
        {each.name: each.begin for each in reversed(spans)},
        {each.topic: each.topic_id for each in spans},
    )


# -- resolving -----------------------------------------------------------------------------------------------


def find_spans(
    log: Log,
    topics: Sequence[str],
    start: Where,
    end: Where,
    group: str | None,
    isolation: str,
    positions: Mapping[Any, int] | None = None,
) -> list[Span]:
    """Resolve one span for each partition of the topics, or several if the partition has gaps. Spans may be
    empty.

    Args:
        topics: The names of the topics.
        start: Where to start. With a group, this applies only to partitions without a committed offset.
        end: Where to stop: the first offset that is not read.
        group: Start at this group's committed offsets. The call waits while an open transaction may change
            them.
        isolation: With "read_committed", a partition ends where its first open transaction begins.
        positions: The group's committed offsets, if the caller already has them.

    Raises:
        The same errors as :func:`resolve`.
    """
    runtime = client_of(log)
    cluster = runtime.cluster
    views = runtime.io.call(_partitions_of(cluster, topics))
    names = [TopicPartition(view.topic, view.index) for view in views]
    if positions is None:
        positions = {} if group is None else committed_offsets(log, group, names)
    finder = OffsetFinder(cluster, ISOLATIONS[isolation])
    try:
        return runtime.io.call(_resolve_between_gaps(finder, views, start, end, positions))
    except OffsetOutOfRange as error:
        firsts = zip(names, runtime.io.call(finder.find_each(views, OFFSET_EARLIEST)), strict=True)
        overtaken = {name: first for name, first in firsts if positions.get(name, first) < first}
        if not overtaken:
            raise
        raise OffsetOutOfRange(
            f"{error.message}: records were removed before group {group!r} processed them",
            **error.details,
            hint=f"to skip them without reading any record twice, call {_resets(group, overtaken)}",
        ) from error


def _resets(group: str | None, offsets: Mapping[TopicPartition, int]) -> str:
    """Return the Python calls, for an error hint, that reset the group to these offsets and change no
    others.
    """
    by_topic: dict[str, dict[tuple[str, int], int]] = {}
    for (topic, partition), offset in offsets.items():
        by_topic.setdefault(topic, {})[topic, partition] = offset
    return "; ".join(f"log.reset_offsets({group!r}, {topic!r}, {to})" for topic, to in by_topic.items())


async def _resolve_between_gaps(
    finder: OffsetFinder,
    views: Sequence[PartitionView],
    start: Where,
    end: Where,
    committed: Mapping[Any, int],
) -> list[Span]:
    async def split(span: Span, view: PartitionView) -> list[Span]:
        async def read(offset: int) -> Buffer:
            return (await finder.read_at(view, offset))[0]

        return await between_gaps(span, read)

    spans = await resolve(finder, views, start, end, committed)
    parts = await asyncio.gather(*map(split, spans, views))
    return [part for each in parts for part in each]


async def _partitions_of(cluster: ClusterClient, topics: Sequence[str]) -> list[PartitionView]:
    if not topics:
        raise ConfigError("topics must contain at least one topic")
    names = dict.fromkeys(validate_topic_name(name) for name in topics)
    # Refresh the metadata, because partitions may have been added.
    await cluster.metadata(list(names), timeout=LOOKUP_TIMEOUT_S)
    found = [await cluster.topic(name, timeout=LOOKUP_TIMEOUT_S) for name in names]
    return [view for topic in found for view in topic.partitions]


class Place(Protocol):
    """A partition, either in a running cluster or in an archive."""

    @property
    def topic(self) -> str: ...
    @property
    def topic_id(self) -> bytes: ...
    @property
    def index(self) -> int: ...


P = TypeVar("P", bound=Place)
P_contra = TypeVar("P_contra", bound=Place, contravariant=True)


class Finder(Protocol[P_contra]):
    """Looks up offsets, as :class:`OffsetFinder` does."""

    async def find_each(self, views: Sequence[P_contra], timestamp_ms: int, /) -> list[int]: ...
    async def since_each(self, views: Sequence[P_contra], timestamp_ms: int, /) -> list[int]: ...


async def resolve(
    finder: Finder[P], views: Sequence[P], start: Where, end: Where, committed: Mapping[Any, int]
) -> list[Span]:
    """Resolve one span (offset range) for each of the partitions.

    Args:
        finder: Looks up offsets. With READ_COMMITTED, a partition ends where its first open transaction
            begins.
        start: Where to start in the partitions that are not in ``committed``.
        end: Where to stop.
        committed: The offsets at which to start, by (topic, partition).

    Raises:
        OffsetOutOfRange: A partition does not have these offsets, or no longer has them.
        UnknownTopic, UnknownPartition, ConfigError, ConnectionLost, RequestTimeout.
    """
    _check_partitions(views, start, end)
    firsts, lasts = await asyncio.gather(
        finder.find_each(views, OFFSET_EARLIEST), finder.find_each(views, OFFSET_LATEST)
    )
    names = [(view.topic, view.index) for view in views]
    begins = [committed.get(name, _of(start, name, "earliest")) for name in names]
    stops = [_of(end, name, "latest") for name in names]
    starts, ends = await asyncio.gather(
        _find_offsets(finder, views, begins, firsts, lasts),
        _find_offsets(finder, views, stops, firsts, lasts),
    )
    spans = []
    for view, name, first, last, low, high in zip(views, names, firsts, lasts, starts, ends, strict=True):
        for offset in (low, high):
            if not first <= offset <= last:
                raise OffsetOutOfRange(
                    f"offset {offset} is out of range: {view} has offsets {first} to {last}",
                    start=first,
                    end=last,
                )
        # With a committed offset or a time as a bound, the end may legitimately precede the start.
        moments = name in committed or isinstance(start, datetime) or isinstance(end, datetime)
        if high < low and not moments:
            raise ConfigError(f"{view}: start offset {low} is above end offset {high}")
        spans.append(Span(view.topic, view.topic_id, view.index, low, max(high, low)))
    return spans


def _of(where: Where, name: tuple[str, int], otherwise: Where) -> Where:
    """Return the position that ``where`` specifies for one partition, or ``otherwise`` if a mapping
    omits it.
    """
    return where.get(name, otherwise) if isinstance(where, Mapping) else where


def _check_partitions(views: Sequence[Place], *wheres: Where) -> None:
    known = {(view.topic, view.index) for view in views}
    for where in wheres:
        if isinstance(where, Mapping):
            for place in where:
                if place not in known:
                    raise ConfigError(f"{place!r} is not a partition of the topics being read")


async def _find_offsets(
    finder: Finder[P],
    views: Sequence[P],
    wheres: Sequence[Where],
    firsts: Sequence[int],
    lasts: Sequence[int],
) -> list[int]:
    """Convert each partition's position to an offset. Partitions with the same timestamp are looked up
    together.
    """
    since: dict[P, int] = {}
    for when in dict.fromkeys(each for each in wheres if isinstance(each, datetime)):
        timed = [view for view, where in zip(views, wheres, strict=True) if where == when]
        since |= zip(timed, await finder.since_each(timed, to_ms(when)), strict=True)
    found = []
    for view, where, first, last in zip(views, wheres, firsts, lasts, strict=True):
        if where == "earliest":
            found.append(first)
        elif where == "latest":
            found.append(last)
        elif isinstance(where, datetime):
            found.append(min(since[view], last))
        elif isinstance(where, int) and not isinstance(where, bool):
            found.append(where)
        else:
            raise ConfigError(
                "start and end must be 'earliest', 'latest', an offset, a datetime, or a dict of offsets "
                f"by (topic, partition), got {where!r}"
            )
    return found


# -- sizes ---------------------------------------------------------------------------------------------------


async def estimate_sizes(cluster: ClusterClient, spans: Sequence[Span], isolation: str) -> list[Span]:
    """Sample the spans, and return them with their size estimates filled in."""
    return await asyncio.gather(*(_estimate_size(cluster, each, isolation) for each in spans))


async def _estimate_size(cluster: ClusterClient, span: Span, isolation: str) -> Span:
    if span.start >= span.end:
        return span
    topic = await cluster.topic(span.topic, timeout=LOOKUP_TIMEOUT_S)
    view, compacted = partition_of(topic, span.partition), is_compacted(topic.config)
    places, level = sample_places(span, compacted), ISOLATIONS[isolation]
    fetched = await asyncio.gather(
        *(fetch(cluster, view, place, -1, level, SAMPLE_BYTES) for place in places)
    )
    return sized(span, [measure(span.topic, span.partition, each) for each in fetched], compacted)


def sample_places(span: Span, compacted: bool) -> list[int]:
    """Return the offsets at which to sample a span for its size estimate."""
    if compacted:  # Sample at several offsets, because compaction leaves fewer records in the older part.
        count = COMPACTED_SAMPLES
        return sorted({span.start + (span.end - span.start) * each // count for each in range(count)})
    if not span.volumes:
        return [span.start]
    # Sample at the end, because brokers have the newest records in memory but would have to fetch the oldest
    # ones from the archive.
    return [max(span.start, span.end - max(int(SAMPLE_BYTES / _archived_bytes(span)), 1))]


def sized(span: Span, samples: Sequence[Sample], compacted: bool) -> Span:
    """Return the span with size estimates computed from the samples."""
    log_bytes = fmean(each.log_bytes / each.offsets for each in samples)
    memory_bytes = fmean(each.memory_bytes / each.offsets for each in samples)
    if compacted:
        records = max(sum(each.records for each in samples), 1)
        record_bytes = sum(each.memory_bytes for each in samples) / records
        wanted = min(TABLE_BYTES / max(memory_bytes, 1e-9), DENSE_TABLE_BYTES_MAX / max(record_bytes, 1))
        return replace(span, log_bytes=log_bytes, memory_bytes=memory_bytes, table_offsets=ceil(wanted))
    if span.volumes:
        archived = (span.archived_end - span.start) / (span.end - span.start)
        mean = archived * _archived_bytes(span) + (1 - archived) * log_bytes
        memory_bytes *= mean / log_bytes
    return replace(span, log_bytes=log_bytes, memory_bytes=memory_bytes)


def _archived_bytes(span: Span) -> float:
    """Return the average number of bytes per offset in the span's archived volume files."""
    offsets = offsets_between(span.volumes[0].base_offset, span.volumes[-1].end_offset)
    return sum(each.length for each in span.volumes) / max(offsets, 1)


# -- splitting -----------------------------------------------------------------------------------------------


def split_spans(spans: Sequence[Span], parallelism: int) -> list[list[Span]]:
    """Distribute spans over about ``parallelism`` tasks of about the same size, in order.

    Large spans are split into equal pieces, and small ones share a task. The result depends only on the
    arguments.
    """
    total = sum(each.size for each in spans)
    share = max(total / max(parallelism, 1), TASK_BYTES_MIN)
    tasks: list[list[Span]] = []
    open_size = 0.0
    """The total size of the pieces assigned to the last task so far."""
    for span in spans:
        for piece in _pieces(span, share):
            if not tasks or open_size + piece.size > share:
                tasks.append([])
                open_size = 0.0
            tasks[-1].append(piece)
            open_size += piece.size
    return tasks


def _pieces(span: Span, share: float) -> list[Span]:
    records = span.end - span.start
    if records == 0:
        return []
    # Rounding avoids an extra piece for a span that is only slightly larger than one share.
    count = max(1, min(records, round(span.size / share)))
    edges = [span.start + records * each // count for each in range(count + 1)]
    return [span.between(low, high) for low, high in pairwise(edges)]
