"""Reads records directly from the archive. This is the part of a read task that needs no broker.

Several requests are in flight at once, because each takes tens of milliseconds regardless of its size.
"""

import asyncio
import logging
import os
from collections import deque
from collections.abc import Coroutine, Iterable, Iterator
from concurrent.futures import Future
from dataclasses import replace
from functools import lru_cache
from math import inf
from random import Random
from time import monotonic
from typing import Any, Final, NamedTuple

from raftlog.api.extension import Backoff, io_thread, result_of, retry
from raftlog.archive.bucket import Bucket, missing_object_error
from raftlog.archive.cuts import ObjectRange
from raftlog.archive.open_bucket import open_bucket
from raftlog.archive.topics import ArchivedPartition, ArchivedTopics
from raftlog.archive.volumes import Aborted, ArchivedVolume, GranuleRange
from raftlog.data.spans import Span
from raftlog.errors import (
    ArchiveRefused,
    ArchiveUnavailable,
    ConfigError,
    DamagedData,
    OffsetOutOfRange,
    UnknownTopic,
)
from raftlog.record.frame import Buffer
from raftlog.util.commands import UNKNOWN_CLUSTER, shell_command

logger = logging.getLogger("raftlog.data")

PART_BYTES: Final = 4 << 20
PREFETCH_REQUESTS: Final = 4
"""The number of archive requests that stay in flight while an earlier response is decoded."""
PATIENCE_S: Final = 60.0
"""How long to retry an unresponsive object store when there are no brokers to fall back on."""
PAUSE_S: Final = 60.0
"""How long a process reads only from brokers after a read from the archive has failed."""
_BACKOFF: Final = Backoff(1.0, 2.0, 10.0)

_retry_archive_at: dict[str, float] = {}
"""Maps the URL of each archive that this process failed to read to the monotonic time at which to try it
again.
"""


class Frames(NamedTuple):
    """Encoded log entries (frames) that were read from a volume, an archive file with older records of one
    partition.
    """

    data: Buffer
    end_offset: int
    """The offset after the last record that these frames cover."""


def read_archived(span: Span) -> Iterator[Frames]:
    """Yield the encoded log entries of an offset range (span) from the archive, for as long as reading
    succeeds.

    Archive errors end the iteration early, and the caller fetches the remaining records from the brokers.
    """
    if monotonic() < _retry_archive_at.get(span.archive, 0.0):
        return
    try:
        yield from _read_volumes(span, 0.0)
    except (ArchiveRefused, ArchiveUnavailable, ConfigError, DamagedData, FileNotFoundError) as error:
        if span.archive not in _retry_archive_at:
            logger.warning(
                "cannot read the archive from this process, falling back to the brokers: %s", error
            )
        is_permanent = isinstance(error, (ArchiveRefused, ConfigError))
        _retry_archive_at[span.archive] = inf if is_permanent else monotonic() + PAUSE_S


def read_without_brokers(span: Span, isolation: str) -> Iterator[Frames]:
    """Yield the encoded log entries of an offset range (span) from the archive's volume files.

    Use this when there is no running cluster. Archive errors are raised, because the caller cannot fall back
    on brokers.

    Args:
        isolation: The isolation level that was passed to :func:`~raftlog.data.archive_spans.find_archived`.

    Raises:
        OffsetOutOfRange, UnknownTopic: The cluster has removed the records in the meantime.
        ArchiveUnavailable, ArchiveRefused, ConfigError, DamagedData.
    """
    offset = span.start
    while offset < span.archived_end:
        try:
            for frames in _read_volumes(replace(span, start=offset), PATIENCE_S):
                yield frames
                offset = frames.end_offset
        # The archive file was removed. A newer cluster snapshot may list another file with the same records.
        except FileNotFoundError as error:
            reloaded = io_thread().call(_reload_partition(replace(span, start=offset), isolation))
            renewed = replace(span, volumes=reloaded.volumes).between(offset, span.end)
            if renewed.volumes == span.between(offset, span.end).volumes:
                raise missing_object_error(error, str(error)) from error
            span = renewed


class NewestFrames(NamedTuple):
    """Encoded log entries (frames) that were archived recently, and have not been moved to their partition's
    own archive files (volumes) yet.
    """

    data: Buffer
    aborted: list[Aborted]
    start: int
    """The first offset to use. Earlier records in ``data`` are skipped."""


def read_newest(span: Span, isolation: str) -> Iterator[NewestFrames]:
    """Yield the encoded log entries for the newest part of an offset range (span).

    That part has not been moved to volume files yet, and exists only in tails (files of recent log entries in
    the archive).

    Raises:
        The same errors as :func:`read_without_brokers`.
    """
    bucket = bucket_at(span.archive)
    newest = span.newest
    assert newest is not None, "without a tail, the volumes must cover the whole span"

    async def read(place: ObjectRange) -> Buffer:
        deadline = asyncio.get_running_loop().time() + PATIENCE_S
        return await retry(lambda: bucket.read(*place), random=Random(), deadline=deadline, backoff=_BACKOFF)

    try:
        chunks = list(_prefetch(read(place) for place in newest.places))
    except FileNotFoundError as error:
        # The archived log file was removed, because newer cluster snapshots no longer need it.
        reloaded = io_thread().call(_reload_partition(span, isolation))
        # If the newest snapshot still names the same files, the missing file was not replaced but lost.
        if reloaded.newest == newest:
            raise missing_object_error(error, str(error)) from error
        renewed = replace(span, volumes=reloaded.volumes, newest=reloaded.newest)

        # Some of the records may have moved to volume files in the meantime.
        if renewed.start < renewed.archived_end:
            for frames in read_without_brokers(renewed, isolation):
                # Volume files omit aborted records, so the list of aborted transactions is empty.
                yield NewestFrames(frames.data, [], renewed.start)
        if renewed.archived_end < renewed.end:
            yield from read_newest(
                replace(renewed, start=max(renewed.start, renewed.archived_end)), isolation
            )
    else:
        for data in chunks:
            yield NewestFrames(data, list(newest.aborted), span.start)


async def _reload_partition(span: Span, isolation: str) -> ArchivedPartition:
    """Load the partition of an offset range (span) from the archive's newest cluster snapshot, to find the
    files that now hold its records.

    Raises:
        OffsetOutOfRange, UnknownTopic: The archive no longer has the whole span.
        ArchiveUnavailable, ArchiveRefused, DamagedData.
    """
    # If the user asked to read a specific restore point (``span.cut``), fail, because the newest snapshot may
    # contain different data.
    if span.cut is not None:
        raise OffsetOutOfRange(
            f"the archive no longer has {span.topic}[{span.partition}] as of restore point {span.cut}",
            hint="that point has expired or is damaged; see "
            f"{shell_command('raftlog archive points', cluster=UNKNOWN_CLUSTER)}",
        )

    topics = await ArchivedTopics.read(bucket_at(span.archive))
    topic = topics.topic(span.topic)
    if topic.topic_id != span.topic_id:
        raise UnknownTopic(
            f"topic {span.topic!r} was deleted and created again, so this Dataset's offsets no longer "
            "apply: create a new Dataset"
        )

    partition = await topics.partition(topic, span.partition, isolation)
    if partition.start > span.start or partition.end < span.end:
        raise OffsetOutOfRange(
            f"cannot read from the archive: {partition} now has offsets {partition.start} to "
            f"{partition.end}, but the read needs {span.start} to {span.end}",
            start=partition.start,
            end=partition.end,
        )
    return partition


def _read_volumes(span: Span, patience_s: float) -> Iterator[Frames]:
    """Yield the encoded log entries from the archive files (volumes) that an offset range (span) lists, in
    order.

    Args:
        patience_s: How long to retry if the object store does not respond.

    Raises:
        FileNotFoundError: A volume file was removed.
        ArchiveUnavailable, ArchiveRefused, ConfigError, DamagedData.
    """
    bucket = bucket_at(span.archive)
    random = Random()

    async def with_retries(work: Any) -> Any:
        deadline = asyncio.get_running_loop().time() + patience_s
        return await retry(work, random=random, deadline=deadline, backoff=_BACKOFF)

    async def open_one(volume: Any) -> ArchivedVolume:
        # The first volume's records are needed at once, so fetch them together with its index.
        wanted_range = (span.start, span.archived_end) if volume is volumes[0] else None
        opened: ArchivedVolume = await with_retries(
            lambda: ArchivedVolume.open(bucket, span.topic_id, span.partition, volume, wanted_range)
        )
        return opened

    async def read(volume: ArchivedVolume, part: GranuleRange) -> Frames:
        return Frames(await with_retries(lambda: volume.read(part)), part.end_offset)

    volumes = span.between(span.start, span.archived_end).volumes
    opened = _prefetch(open_one(volume) for volume in volumes)
    yield from _prefetch(
        read(volume, part)
        for volume in opened
        for part in volume.parts(span.start, span.archived_end, PART_BYTES)
    )


def _prefetch[T](coroutines: Iterable[Coroutine[Any, Any, T]]) -> Iterator[T]:
    """Yield the results of the coroutines in order, running the next few on the I/O thread in the
    meantime.
    """
    loop = io_thread().loop
    pending: deque[Future[T]] = deque()
    try:
        for work in coroutines:
            pending.append(asyncio.run_coroutine_threadsafe(work, loop))
            if len(pending) > PREFETCH_REQUESTS:
                yield _pop_first_result(pending)
        while pending:
            yield _pop_first_result(pending)
    finally:
        for future in pending:
            future.cancel()


def _pop_first_result[T](pending: deque[Future[T]]) -> T:
    result = result_of(pending[0])
    pending.popleft()
    return result


def bucket_at(url: str) -> Bucket:
    """Return the bucket for ``url``. It is cached per process, so that tasks share its connections.

    Raises:
        ConfigError: A package that this kind of store needs is not installed.
    """
    return _bucket_of(os.getpid(), url)


@lru_cache(maxsize=16)
def _bucket_of(process: int, url: str) -> Bucket:
    """Open a bucket. ``process`` is only a part of the cache's key, so that a forked child opens its own."""
    return open_bucket(url)
