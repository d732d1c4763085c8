"""The offset ranges (spans) that a Dataset reads: their types, how their bounds are resolved, and how they
are split into read tasks.

``planning.py`` finds the spans in a running cluster and estimates their sizes.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from itertools import pairwise
from math import ceil
from typing import TYPE_CHECKING, Any, Final, Literal, Protocol, TypeAlias, TypeVar

from raftlog.api.extension import OFFSET_EARLIEST, OFFSET_LATEST, to_ms
from raftlog.errors import ConfigError, OffsetOutOfRange
from raftlog.model.volume import Volume
from raftlog.record.gap import GAP_OFFSETS
from raftlog.record.types import TopicPartition

if TYPE_CHECKING:
    from raftlog.archive.topics import NewestRecords

Where: TypeAlias = Literal["earliest", "latest"] | int | datetime | Mapping[Any, int]
"""A position in every partition: its start or end, an offset, a time, or an offset for each (topic,
partition)."""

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
    """For a compacted topic, how many offsets a read task puts into each Arrow table that it yields. The
    value 0 means that the task splits its output by size instead.
    """
    archive: str = ""
    """The URL of the cluster's folder in the archive, or "" if everything is read from the brokers."""
    volumes: tuple[Volume, ...] = ()
    """The archive files (volumes) that hold the records of this offset range, from ``start`` onwards."""
    newest: NewestRecords | None = None
    """Where the archive holds the newest records, which are not in any of ``volumes`` yet. Only reads without
    a running cluster use this.
    """
    position: int | None = None
    """The offset at which the previous read ended, if unused offsets lie between it and ``start``. Otherwise
    the value is None.

    A partition skips a large range of offsets (a gap) after data loss.
    """
    snapshot_end: int = 0
    """If the Dataset must have every key of a compacted partition, the offset at which the whole Dataset ends
    in that partition. Otherwise the value is 0.
    """
    cut: int | None = None
    """The number of the restore point that the user asked to read, or None if the records may come from any
    newer cluster snapshot.
    """

    @property
    def name(self) -> TopicPartition:
        """The topic and partition of this span."""
        return TopicPartition(self.topic, self.partition)

    @property
    def begin(self) -> int:
        """The offset at which the previous read ended. It normally equals ``start``, but is lower if the
        partition skipped unused offsets just before ``start``.
        """
        return self.start if self.position is None else self.position

    @property
    def lost(self) -> range:
        """The offsets of records that were consumed before this range, and that the topic has since lost.

        After a data loss, a partition skips a large run of offsets, called a gap. A reader's offset can lie
        inside a gap only if it has read records that were lost later. If ``begin`` is outside all gaps, the
        range is empty.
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
        return min(self.volumes[-1].end_offset, self.end) if self.volumes else self.start

    def between(self, start: int, end: int) -> Span:
        """Return the part of this offset range from ``start`` to ``end``. The result lists only the archive
        files that overlap that part.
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
        {span.name: span.end for span in spans},
        {span.name: span.begin for span in reversed(spans)},
        {span.topic: span.topic_id for span in spans},
    )


# -- resolving -----------------------------------------------------------------------------------------------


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
    async def find_each_by_time(self, views: Sequence[P_contra], timestamp_ms: int, /) -> list[int]: ...


class Ends(Protocol[P]):
    """Finds the end of a bounded read, as :class:`ReadEnds` does."""

    async def find_stable(self, views: Sequence[P], /) -> list[int]: ...
    async def wait_for_committed(self, views: Sequence[P], /) -> dict[P, int]: ...


async def resolve[P: Place](
    finder: Finder[P],
    views: Sequence[P],
    start: Where,
    end: Where,
    committed: Mapping[Any, int],
    read_ends: Ends[P] | None = None,
) -> list[Span]:
    """Resolve one span (offset range) for each of the partitions.

    Args:
        finder: Looks up offsets. With READ_COMMITTED, a partition ends where its first open transaction
            begins.
        start: Where to start in the partitions that are not in ``committed``.
        end: Where to stop.
        committed: The offsets at which to start, by (topic, partition).
        read_ends: If given, a span that is cut short by an open transaction waits for the committed records
            behind it, or warns.

    Raises:
        OffsetOutOfRange: A partition does not have these offsets, or no longer has them.
        UnknownTopic, UnknownPartition, ConfigError, ConnectionLost, RequestTimeout.
    """
    _check_partitions(views, start, end)
    log_starts, log_ends = await asyncio.gather(
        finder.find_each(views, OFFSET_EARLIEST),
        finder.find_each(views, OFFSET_LATEST) if read_ends is None else read_ends.find_stable(views),
    )

    names = [(view.topic, view.index) for view in views]
    requested_starts = [committed.get(name, _position_in(start, name, "earliest")) for name in names]
    requested_ends = [_position_in(end, name, "latest") for name in names]
    # ``log_ends`` may advance below, while the read waits for open transactions. Fix a start of "latest" at
    # the present end now, so that the read includes the records that it waits for.
    requested_starts = [
        last if begin == "latest" else begin for begin, last in zip(requested_starts, log_ends, strict=True)
    ]
    ends = await _find_offsets(finder, views, requested_ends, log_starts, log_ends)

    # In these partitions, the read runs up to the present end and not to an explicit offset, so an open
    # transaction may be cutting it short. Wait for such transactions.
    open_ended = [
        view
        for view, requested_end, end_offset, log_end in zip(
            views, requested_ends, ends, log_ends, strict=True
        )
        if end_offset == log_end and _follows_log_end(requested_end)
    ]
    ends_after_wait = {} if read_ends is None else await read_ends.wait_for_committed(open_ended)
    new_log_ends = [ends_after_wait.get(view, last) for view, last in zip(views, log_ends, strict=True)]
    if new_log_ends != log_ends:  # Open transactions have ended during the wait.
        log_ends = new_log_ends
        ends = await _find_offsets(finder, views, requested_ends, log_starts, log_ends)
    starts = await _find_offsets(finder, views, requested_starts, log_starts, log_ends)

    spans = []
    for view, name, first, last, start_offset, end_offset in zip(
        views, names, log_starts, log_ends, starts, ends, strict=True
    ):
        _check_in_range(view, (start_offset, end_offset), first, last)
        # With a committed offset or a time as a bound, the end may legitimately precede the start.
        allows_empty = name in committed or isinstance(start, datetime) or isinstance(end, datetime)
        spans.append(_span_of(view, start_offset, end_offset, allows_empty=allows_empty))
    return spans


def _follows_log_end(end: Where) -> bool:
    """Return whether this end of a read can move when an open transaction ends."""
    return end == "latest" or isinstance(end, datetime)


def _span_of[P: Place](view: P, start: int, end: int, *, allows_empty: bool) -> Span:
    """Return a partition's span. An end before the start gives an empty span, or else raises ConfigError."""
    if end < start and not allows_empty:
        raise ConfigError(f"cannot read {view}: start offset {start} is above end offset {end}")
    return Span(view.topic, view.topic_id, view.index, start=start, end=max(end, start))


def _check_in_range(view: Place, offsets: Sequence[int], first: int, last: int) -> None:
    for offset in offsets:
        if not first <= offset <= last:
            raise OffsetOutOfRange(
                f"offset {offset} is out of range: {view} has offsets {first} to {last}",
                start=first,
                end=last,
            )


def _position_in(where: Where, name: tuple[str, int], otherwise: Where) -> Where:
    """Return the start or end position that ``where`` gives for one partition.

    If ``where`` is a mapping without that partition, return ``otherwise``.
    """
    return where.get(name, otherwise) if isinstance(where, Mapping) else where


def _check_partitions(views: Sequence[Place], *wheres: Where) -> None:
    known = {(view.topic, view.index) for view in views}
    for where in wheres:
        if isinstance(where, Mapping):
            for place in where:
                if place not in known:
                    raise ConfigError(
                        f"start= or end= gives an offset for {place!r}, which is not a partition of the "
                        "topics being read"
                    )


async def _find_offsets[P: Place](
    finder: Finder[P],
    views: Sequence[P],
    positions: Sequence[Where],
    log_starts: Sequence[int],
    log_ends: Sequence[int],
) -> list[int]:
    """Convert each partition's start or end position (such as "earliest" or a time) to an offset. Partitions
    with the same timestamp are looked up together.
    """
    # ``log_starts`` and ``log_ends`` are the offsets at which the partitions begin and end.
    offsets_by_time = await _find_offsets_of_times(finder, views, positions)

    offsets = []
    for view, where, first, last in zip(views, positions, log_starts, log_ends, strict=True):
        if where == "earliest":
            offsets.append(first)
        elif where == "latest":
            offsets.append(last)
        elif isinstance(where, datetime):
            offsets.append(min(offsets_by_time[view], last))
        elif isinstance(where, int) and not isinstance(where, bool):
            offsets.append(where)
        else:
            raise ConfigError(
                "start and end must be 'earliest', 'latest', an offset, a datetime, or a dict of offsets "
                f"by (topic, partition), got {where!r}"
            )
    return offsets


async def _find_offsets_of_times[P: Place](
    finder: Finder[P], views: Sequence[P], positions: Sequence[Where]
) -> dict[P, int]:
    """Look up the offsets of the partitions whose position is a time. Equal times share a lookup."""
    offsets: dict[P, int] = {}
    for when in dict.fromkeys(where for where in positions if isinstance(where, datetime)):
        timed = [view for view, where in zip(views, positions, strict=True) if where == when]
        offsets |= zip(timed, await finder.find_each_by_time(timed, to_ms(when)), strict=True)
    return offsets


# -- splitting -----------------------------------------------------------------------------------------------


def split_spans(spans: Sequence[Span], parallelism: int) -> list[list[Span]]:
    """Distribute spans over about ``parallelism`` tasks of about the same size, in order.

    Large spans are split into equal pieces, and small ones share a task. The result depends only on the
    arguments.
    """
    total = sum(span.size for span in spans)
    share = max(total / max(parallelism, 1), TASK_BYTES_MIN)
    tasks: list[list[Span]] = []
    open_size = 0.0
    """The estimated size of the offset ranges that have been assigned to the last task so far."""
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
    # Round to the nearest count, so that an offset range that is only slightly larger than a task's target
    # size is not split.
    count = max(1, min(records, round(span.size / share)))
    edges = [span.start + records * number // count for number in range(count + 1)]
    return [span.between(low, high) for low, high in pairwise(edges)]
