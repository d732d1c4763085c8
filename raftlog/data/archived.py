"""Reads records from an archive: the part of a read task that needs no broker.

Several requests are under way at a time, because each takes tens of milliseconds, however much it gets.
"""

from __future__ import annotations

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
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

from raftlog.archive.bucket import Bucket
from raftlog.archive.cuts import Place
from raftlog.archive.open_bucket import open_bucket
from raftlog.archive.topics import ArchivedPartition, ArchivedTopics
from raftlog.archive.volumes import Aborted, ArchivedVolume, Part
from raftlog.client.extension import Backoff, io_thread, retry
from raftlog.errors import (
    ArchiveRefused,
    ArchiveUnavailable,
    ConfigError,
    DamagedData,
    OffsetOutOfRange,
    UnknownTopic,
)
from raftlog.record.frame import Buffer

if TYPE_CHECKING:
    from raftlog.data.spans import Span

T = TypeVar("T")

logger = logging.getLogger("raftlog.data")

PART_BYTES: Final = 4 << 20
AHEAD: Final = 4
"""So many requests are under way while the frames of one are decoded."""
PATIENCE_S: Final = 60.0
"""For a store that does not answer, where nobody else has the records."""
PAUSE_S: Final = 60.0
"""How long a process asks brokers for everything after an archive has failed."""
_BACKOFF: Final = Backoff(1.0, 2.0, 10.0)

_avoided: dict[str, float] = {}
"""URL of an archive that this process cannot read -> when to try again."""


class Frames(NamedTuple):
    """Log frames of a volume."""

    data: Buffer
    end_offset: int
    """Record offset after the last one that they cover."""


def read_archived(span: Span) -> Iterator[Frames]:
    """The frames of a span that a running cluster has in its archive, as far as this process can get them.
    The rest is to be fetched from brokers."""
    if monotonic() < _avoided.get(span.archive, 0.0):
        return
    try:
        yield from _read_volumes(span, 0.0)
    except (ArchiveRefused, ArchiveUnavailable, ConfigError, DamagedData, FileNotFoundError) as error:
        if span.archive not in _avoided:
            logger.warning("brokers are asked for records that this process cannot get itself: %s", error)
        stays = isinstance(error, (ArchiveRefused, ConfigError))
        _avoided[span.archive] = inf if stays else monotonic() + PAUSE_S


def read_without_brokers(span: Span, isolation: str) -> Iterator[Frames]:
    """The frames of a span that are all in an archive.

    Args:
        isolation: as :func:`~raftlog.data.archive_spans.find_archived` had it.

    Raises:
        OffsetOutOfRange, UnknownTopic: the cluster has removed the records meanwhile.
        ArchiveUnavailable, ArchiveRefused, ConfigError, DamagedData.
    """
    offset = span.start
    while offset < span.archived_end:
        try:
            for frames in _read_volumes(replace(span, start=offset), PATIENCE_S):
                yield frames
                offset = frames.end_offset
        except FileNotFoundError as error:  # a newer cut may name another volume with these records
            found = io_thread().call(_look_again(replace(span, start=offset), isolation))
            renewed = replace(span, volumes=found.volumes).between(offset, span.end)
            if renewed.volumes == span.between(offset, span.end).volumes:
                raise DamagedData(f"{error} is missing", path=str(error), position=0) from error
            span = renewed


class NewestFrames(NamedTuple):
    """Log frames that are not in volumes."""

    data: Buffer
    aborted: list[Aborted]
    start: int
    """The records before this offset do not count."""


def read_newest(span: Span, isolation: str) -> Iterator[NewestFrames]:
    """Log frames with the records of a span that no volume has yet.

    Raises:
        As :func:`read_without_brokers`.
    """
    bucket, newest = bucket_at(span.archive), span.newest
    assert newest is not None, "else volumes have everything"

    async def read(place: Place) -> Buffer:
        deadline = asyncio.get_running_loop().time() + PATIENCE_S
        return await retry(lambda: bucket.read(*place), random=Random(), deadline=deadline, backoff=_BACKOFF)

    try:
        chunks = list(_ahead(read(place) for place in newest.places))
    except FileNotFoundError as error:  # newer cuts do without this tail
        found = io_thread().call(_look_again(span, isolation))
        if found.newest == newest:
            raise DamagedData(f"{error} is missing", path=str(error), position=0) from error
        again = replace(span, volumes=found.volumes, newest=found.newest)
        for frames in read_without_brokers(again, isolation) if again.start < again.archived_end else ():
            yield NewestFrames(frames.data, [], again.start)
        if again.archived_end < again.end:
            yield from read_newest(replace(again, start=max(again.start, again.archived_end)), isolation)
    else:
        for data in chunks:
            yield NewestFrames(data, list(newest.aborted), span.start)


async def _look_again(span: Span, isolation: str) -> ArchivedPartition:
    """What the newest cut has of the partition.

    Raises:
        OffsetOutOfRange, UnknownTopic: it does not have all of the span any more.
        ArchiveUnavailable, ArchiveRefused, DamagedData.
    """
    topics = await ArchivedTopics.read(bucket_at(span.archive))
    topic = topics.topic(span.topic)
    if topic.topic_id != span.topic_id:
        raise UnknownTopic(
            f"topic {span.topic!r} was deleted and created again since the Dataset was created"
        )
    found = await topics.partition(topic, span.partition, isolation)
    if found.start > span.start or found.end < span.end:
        raise OffsetOutOfRange(
            f"{found} has offsets {found.start} to {found.end} now, and not all from {span.start} to "
            f"{span.end}",
            start=found.start,
            end=found.end,
        )
    return found


def _read_volumes(span: Span, patience_s: float) -> Iterator[Frames]:
    """The frames of a span's volumes, in order.

    Args:
        patience_s: for a store that does not answer.

    Raises:
        FileNotFoundError: a volume was removed.
        ArchiveUnavailable, ArchiveRefused, ConfigError, DamagedData.
    """
    bucket, random = bucket_at(span.archive), Random()

    async def patiently(work: Any) -> Any:
        deadline = asyncio.get_running_loop().time() + patience_s
        return await retry(work, random=random, deadline=deadline, backoff=_BACKOFF)

    async def open_one(volume: Any) -> ArchivedVolume:
        opened: ArchivedVolume = await patiently(
            lambda: ArchivedVolume.open(
                bucket,
                span.topic_id,
                span.partition,
                volume,
                (span.start, span.archived_end) if volume is wanted[0] else None,
            )
        )
        return opened

    async def read(volume: ArchivedVolume, part: Part) -> Frames:
        return Frames(await patiently(lambda: volume.read(part)), part.end_offset)

    wanted = span.between(span.start, span.archived_end).volumes
    opened = _ahead(open_one(volume) for volume in wanted)
    yield from _ahead(
        read(volume, part)
        for volume in opened
        for part in volume.parts(span.start, span.archived_end, PART_BYTES)
    )


def _ahead(works: Iterable[Coroutine[Any, Any, T]]) -> Iterator[T]:
    """The results of these coroutines, in order. Some run while one is used."""
    loop = io_thread().loop
    pending: deque[Future[T]] = deque()
    try:
        for work in works:
            pending.append(asyncio.run_coroutine_threadsafe(work, loop))
            if len(pending) > AHEAD:
                yield _first(pending)
        while pending:
            yield _first(pending)
    finally:
        for future in pending:
            future.cancel()


def _first(pending: deque[Future[T]]) -> T:
    result = pending[0].result()
    pending.popleft()
    return result


def bucket_at(url: str) -> Bucket:
    """The folder at ``url``. The tasks of a process share its connections.

    Raises:
        ConfigError: a package is missing.
    """
    return _bucket_of(os.getpid(), url)


@lru_cache(maxsize=16)
def _bucket_of(process: int, url: str) -> Bucket:
    return open_bucket(url)
