"""Plans, on the driver, which parts of a Dataset are read from the archive.

Without a running cluster, everything is read from the archive. With one, the records that are already
archived are read from there, which takes load off the brokers.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from raftlog.api.extension import (
    LOOKUP_TIMEOUT_S,
    OFFSET_EARLIEST,
    UNKNOWN_TERM,
    ArchivedVolumesRequest,
    end_offset_and_term_of,
)
from raftlog.archive.bucket import Bucket
from raftlog.archive.cuts import CUTS, newest_cut
from raftlog.archive.point import PointName
from raftlog.archive.points import resolve_point
from raftlog.archive.topics import ArchivedPartition, ArchivedTopics, list_clusters
from raftlog.archive.volumes import ArchivedVolume, find_time_in
from raftlog.config import TopicConfig
from raftlog.data.archived import bucket_at
from raftlog.data.gaps import split_at_gaps
from raftlog.data.planning import SAMPLE_BYTES, sample_offsets, with_size_estimates
from raftlog.data.reading import Fetched, Sample, measure
from raftlog.data.spans import Span, Where, resolve
from raftlog.errors import ConfigError, CorruptBatch, DataNotFound, IncompleteRead, RaftlogError
from raftlog.model.consents import covers
from raftlog.model.runs import Runs
from raftlog.record.frame import Buffer
from raftlog.util.names import validate_topic_name

if TYPE_CHECKING:
    from raftlog.api.extension import ClusterClient
    from raftlog.model.volume import Volume

logger = logging.getLogger("raftlog.data")

_CONCURRENT_PARTITIONS: Final = 16
"""The number of partitions whose archive files the driver reads concurrently."""
_LOAD_BATCH_PARTITIONS: Final = 64
"""The maximum number of partitions whose state the driver loads at once from the archive's newest cluster
snapshot.
"""
_LOAD_BATCH_BYTES: Final = 64 << 20
HELD_BACK_WAIT_S: Final = 90.0
"""How long after a restore point a read waits for a later one in which an open transaction has ended. This
exceeds the default timeout of a transaction.
"""
_HELD_BACK_POLL_S: Final = 2.0


# -- without a cluster ---------------------------------------------------------------------------------------


async def find_archived(
    archive: str,
    cluster: str,
    topics: Sequence[str],
    start: Where,
    end: Where,
    isolation: str = "read_committed",
    at: PointName | None = None,
    *,
    is_sample: bool = False,
) -> list[Span]:
    """Return the offset ranges to read from an archive for all partitions of the topics, with size estimates.

    Args:
        archive: The URL of the archive.
        cluster: The name of the cluster that wrote the archive.
        topics, start, end, isolation: See :func:`~raftlog.data.planning.find_spans`.
        at: The restore point to read. The default is the newest one.
        is_sample: True if the caller does not need the committed records behind an open transaction.

    Raises:
        IncompleteRead: An open transaction holds back committed records, and has not ended in time.
        DataNotFound: The archive has no complete data for that cluster.
        UnknownTopic, OffsetOutOfRange, ConfigError, IncompatibleVersion.
        ArchiveUnavailable, ArchiveRefused, DamagedData.
    """
    if not topics:
        raise ConfigError("topics must contain at least one topic name, but it is empty")

    root = archive.rstrip("/")
    bucket = bucket_at(f"{root}/{cluster}")
    names = list(dict.fromkeys(validate_topic_name(name) for name in topics))

    async def plan(archived: ArchivedTopics) -> _Plan:
        partitions = [each for name in names for each in await _load_partitions(archived, name, isolation)]
        # There are no committed offsets without a cluster.
        resolved = await resolve(_Finder(bucket), partitions, start, end, committed={})
        return _Plan(archived, partitions, resolved)

    found = await plan(await _topics_of_cluster(bucket, root, cluster, at))
    if not is_sample:
        found = await _wait_for_held_back(bucket, found, end, plan)
    archived, partitions, resolved = found
    settings = {name: TopicConfig.model_validate(archived.topic(name).config) for name in names}

    # A range is split wherever its partition skipped a huge run of offsets after data loss.
    spans: list[Span] = []
    for span, partition in zip(resolved, partitions, strict=True):
        spans += await split_at_gaps(span, partial(_read_from, bucket, partition))

    by_name = {(partition.topic, partition.index): partition for partition in partitions}
    sampling_slots = asyncio.Semaphore(_CONCURRENT_PARTITIONS)

    async def complete(span: Span) -> Span:
        """Add to an offset range (span) the archive files that hold its records, and an estimate of its
        size.
        """
        if span.start >= span.end:
            return span

        partition = by_name[span.name]
        with_files = replace(
            span,
            archive=bucket.url,
            volumes=partition.volumes,
            newest=partition.newest,
            cut=None if at is None else archived.cut.number,
        )
        # Keep only the files that overlap the range.
        with_files = with_files.between(span.start, span.end)
        # A topic that allows unclean leader elections accepts the loss of records, so it is not checked.
        if not settings[span.topic].unclean_leader_election:
            _check_no_lost_records(with_files, archived.accepted_losses(partition))

        is_compacted = settings[span.topic].is_compacted
        async with sampling_slots:
            samples = [
                await _sample(bucket, with_files, offset)
                for offset in sample_offsets(with_files, is_compacted)
            ]
        return with_size_estimates(with_files, samples, is_compacted)

    return await asyncio.gather(*map(complete, spans))


async def _load_partitions(archived: ArchivedTopics, name: str, isolation: str) -> list[ArchivedPartition]:
    """Load what the archive has for each partition of a topic, several partitions at a time."""
    topic = archived.topic(name)
    partitions: list[ArchivedPartition] = []
    sizes = [archived.size(topic, index) for index in range(len(topic.partitions))]
    for indexes in _partition_batches(sizes):
        partitions += await asyncio.gather(
            *(archived.partition(topic, index, isolation) for index in indexes)
        )
    return partitions


class _Plan(NamedTuple):
    """The offset range (span) that a read has in each partition of one restore point."""

    archived: ArchivedTopics
    partitions: list[ArchivedPartition]
    spans: list[Span]

    def held_back(self, end: Where) -> list[ArchivedPartition]:
        """Return the partitions in which an open transaction keeps committed records out of the read."""
        # A read that stops at an offset which the user has named lacks nothing that was asked for.
        if isinstance(end, int):
            return []
        named = end if isinstance(end, Mapping) else {}
        return [
            partition
            for span, partition in zip(self.spans, self.partitions, strict=True)
            if partition.held_back and span.end == partition.end and span.name not in named
        ]


async def _wait_for_held_back(
    bucket: Bucket, first: _Plan, end: Where, plan: Callable[[ArchivedTopics], Awaitable[_Plan]]
) -> _Plan:
    """Return ``first``, or the plan for a later restore point that includes what ``first`` holds back.

    Records that only the later point holds back do not count, or a read of a busy topic would never begin.
    """
    blocked = first.held_back(end)
    if not blocked:
        return first

    needed_ends = {(each.topic_id, each.index): each.held_back.stop for each in blocked}
    # The wait counts from the restore point, so the archive of a cluster that is long gone fails at once.
    age_s = max(0.0, time.time() - first.archived.cut.wall_ms / 1000)
    deadline = time.monotonic() + HELD_BACK_WAIT_S - age_s
    if age_s < HELD_BACK_WAIT_S:
        logger.warning("this read waits for a later restore point, because %s", _describe_blocked(blocked))

    latest = first
    while blocked and time.monotonic() < deadline:
        await asyncio.sleep(_HELD_BACK_POLL_S)
        cut = await newest_cut(bucket)
        if cut is not None and cut.number != latest.archived.cut.number:
            latest = await plan(await ArchivedTopics.read(bucket))
            blocked = [
                each
                for each in latest.held_back(end)
                if each.end < needed_ends.get((each.topic_id, each.index), 0)
            ]
    if not blocked:
        return latest

    stable_ends = {(each.topic, each.index): each.end for each in latest.held_back(end)}
    raise IncompleteRead(
        f"cannot read the archive to its end, because {_describe_blocked(blocked)}",
        hint=f"pass at={latest.archived.cut.number} to get all committed records of the newest restore "
        f"point. If a later read will continue at this one's offsets, pass end={stable_ends} instead",
    )


def _describe_blocked(blocked: Sequence[ArchivedPartition]) -> str:
    first, *others = blocked
    also = f", and records of {len(others)} more partitions" if others else ""
    offsets = f"{first.held_back[0]} to {first.held_back[-1]}"
    return f"an open transaction holds back the offsets {offsets} of {first}{also}"


async def _topics_of_cluster(bucket: Bucket, root: str, cluster: str, at: PointName | None) -> ArchivedTopics:
    """Read a cluster's archived topics. If it has none, say in the error what the archive has instead."""
    try:
        return await _topics_at(bucket, at)
    except DataNotFound as error:
        others = [name for name in await list_clusters(bucket_at(root)) if name != cluster]
        # Keep the original error if it already gives advice, or if there is no other cluster to suggest.
        if error.hint or not others:
            raise
        # CUTS is the name of the folder in which a cluster keeps its snapshots. If it is listed like a
        # cluster, the given path is one level too deep.
        if CUTS in others:
            raise DataNotFound(
                f"{root} is the folder of a single cluster, not the root of an archive",
                path=bucket.url,
                hint="pass its parent folder as the archive",
            ) from error
        raise DataNotFound(
            f"the archive {root} has no data for cluster {cluster!r}",
            path=bucket.url,
            hint=f"it contains {', '.join(others)}: choose one with cluster=…",
        ) from error


async def _topics_at(bucket: Bucket, at: PointName | None) -> ArchivedTopics:
    if at is None:
        return await ArchivedTopics.read(bucket)
    point, cut = await resolve_point(bucket, at, time.time_ns() // 1_000_000)
    if point.understood:
        logger.warning("reading %s", point)
    if point.left_out:
        logger.warning("%s may lack the newest records of %s", point, ", ".join(point.left_out))
    return await ArchivedTopics.read(bucket, cut)


def _partition_batches(sizes: Sequence[int]) -> Iterator[list[int]]:
    """Group partition indexes into batches that are small enough to load into memory together, given their
    sizes.
    """
    batch: list[int] = []
    batch_bytes = 0
    for index, size in enumerate(sizes):
        batch.append(index)
        batch_bytes += size
        if len(batch) >= _LOAD_BATCH_PARTITIONS or batch_bytes >= _LOAD_BATCH_BYTES:
            yield batch
            batch = []
            batch_bytes = 0
    yield batch


def _check_no_lost_records(span: Span, accepted: Runs) -> None:
    """Check that no record in an offset range (span) was lost before it was archived, unless a user has
    accepted that loss.

    Raises:
        CorruptBatch: Some records were lost.
    """
    for volume in span.volumes:
        if volume.is_lost and not covers(accepted, volume.base_offset, volume.end_offset):
            raise CorruptBatch(
                f"cannot read {span.topic}[{span.partition}]: the records from offset "
                f"{volume.base_offset} to {volume.end_offset - 1} are lost, and no copy of them remains",
                topic=span.topic,
                partition=span.partition,
                offset=volume.base_offset,
                next_offset=volume.end_offset,
                hint="read the records before and after them separately, with end=… and start=…",
            )


async def _read_from(bucket: Bucket, partition: ArchivedPartition, offset: int) -> Buffer:
    """Read some consecutive log entries of a partition from the archive.

    They include the batch that contains ``offset`` or, if there is no such batch, the next one.
    """
    for volume in partition.volumes:
        if volume.end_offset > offset:
            opened = await ArchivedVolume.open(bucket, partition.topic_id, partition.index, volume)
            for part in opened.parts(offset, volume.end_offset, SAMPLE_BYTES):
                frames = await opened.read(part)
                if _extends_past(frames, offset):
                    return frames

    if partition.newest is not None:
        for place in partition.newest.places:
            frames = await bucket.read(*place)
            if _extends_past(frames, offset):
                return frames
    return b""


def _extends_past(frames: Buffer, offset: int) -> bool:
    last = end_offset_and_term_of(memoryview(frames))
    if last is None:
        return False
    end_offset, _ = last
    return end_offset > offset


async def _sample(bucket: Bucket, span: Span, offset: int) -> Sample:
    volume = next(iter(span.between(offset, offset + 1).volumes), None)
    if volume is None:
        assert span.newest is not None, "without a tail, the volumes must cover the whole span"
        size = sum(place.size for place in span.newest.places)
        offsets = span.end - span.archived_end
        return Sample(offsets=offsets, records=offsets, log_bytes=size, memory_bytes=size)

    opened = await ArchivedVolume.open(bucket, span.topic_id, span.partition, volume)
    part = next(opened.parts(offset, volume.end_offset, SAMPLE_BYTES))
    data = memoryview(await opened.read(part))
    fetched = Fetched(data, aborted=[], start=offset, end=part.end_offset, term=UNKNOWN_TERM)
    return measure(span.topic, span.partition, fetched)


class _Finder:
    """Looks up offsets in an archive."""

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self._limit = asyncio.Semaphore(_CONCURRENT_PARTITIONS)

    async def find_each(self, views: Sequence[ArchivedPartition], timestamp_ms: int) -> list[int]:
        """Return each partition's start offset if ``timestamp_ms`` is OFFSET_EARLIEST, and otherwise its end
        offset.
        """
        return [view.start if timestamp_ms == OFFSET_EARLIEST else view.end for view in views]

    async def find_each_by_time(self, views: Sequence[ArchivedPartition], timestamp_ms: int) -> list[int]:
        """Return each partition's first offset at or after the timestamp, or its end offset if there is
        none.
        """
        return await asyncio.gather(*(self._first_offset_since(view, timestamp_ms) for view in views))

    async def _first_offset_since(self, view: ArchivedPartition, timestamp_ms: int) -> int:
        """Return the offset of a partition's first record at or after the timestamp, or its end offset if
        there is none.

        The older records are in the partition's own archive files (volumes), which are searched first.
        ``view.newest`` locates the records that have not been moved to a volume yet.
        """
        async with self._limit:
            for volume in view.volumes:
                if volume.max_timestamp >= timestamp_ms and volume.end_offset > view.start:
                    opened = await ArchivedVolume.open(self._bucket, view.topic_id, view.index, volume)
                    offset = await opened.find_time(timestamp_ms, view.start)
                    if offset is not None:
                        return offset

            if view.newest is not None:
                start = view.volumes[-1].end_offset if view.volumes else view.start
                for place in view.newest.places:
                    data = await self._bucket.read(*place)
                    offset = find_time_in(data, timestamp_ms, start, view.newest.aborted)
                    if offset is not None:
                        return min(offset, view.end)
        return view.end


# -- with a cluster ------------------------------------------------------------------------------------------


async def attach_archived_volumes(cluster: ClusterClient, spans: Sequence[Span]) -> list[Span]:
    """Find the archive files that hold the records of each offset range (span), and return the spans with
    those files listed.

    Read tasks can then read those files instead of fetching from the brokers.
    """
    attached = list(spans)
    first = next((number for number, span in enumerate(attached) if span.start < span.end), None)
    if first is None:
        return attached

    attached[first] = await _with_volumes(cluster, attached[first])
    # The first lookup shows whether the cluster has an archive. If it has none, skip the other lookups.
    if attached[first].archive:
        others = [number for number, span in enumerate(attached) if span.start < span.end and number != first]
        more = await asyncio.gather(*(_with_volumes(cluster, attached[number]) for number in others))
        for number, span in zip(others, more, strict=True):
            attached[number] = span
    return attached


async def _with_volumes(cluster: ClusterClient, span: Span) -> Span:
    """Ask the partition's leader which archive files (volumes) hold an offset range (span), and return the
    span with those files listed.

    The files may cover only the beginning of the span, or none of it. The rest is read from the brokers.
    """
    archive = ""
    start = span.start
    volumes: list[Volume] = []
    try:
        view = await cluster.partition(span.topic, span.partition, timeout=LOOKUP_TIMEOUT_S)
        # One response may list only some of the files, so continue after the last one until no more are
        # returned.
        while start < span.end:
            request = ArchivedVolumesRequest(span.topic_id, span.partition, start, span.end)
            response, _ = await cluster.call_leader(view, request, timeout=LOOKUP_TIMEOUT_S)
            archive = response.archive
            if not response.volumes:
                break
            volumes += response.volumes
            start = volumes[-1].end_offset
    # Falling back is safe, because brokers can serve every record.
    except RaftlogError as error:
        logger.debug(
            "reading %s[%d] from brokers instead of the archive: %s", span.topic, span.partition, error
        )
    return replace(span, archive=archive, volumes=tuple(volumes))
