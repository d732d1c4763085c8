"""New records of a topic as they come."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from concurrent.futures import Executor
from functools import partial
from typing import Final

from raftlog.client.extension import (
    OFFSET_EARLIEST,
    OFFSET_LATEST,
    AssignedPartition,
    ClusterClient,
    Fetcher,
    PartitionView,
)
from raftlog.config import ConsumerConfig
from raftlog.console.record_rows import Row, find_rows
from raftlog.errors import LogTruncated, OffsetOutOfRange
from raftlog.record.search import Filter

ROWS_MAX: Final = 50
"""Of records that come faster than this with each report, only the last ones are shown."""
EVERY_S: Final = 0.2
"""How often new records are reported at most."""
BEAT_S: Final = 1.0
"""How often nothing is reported while there is nothing new, so that the caller notices that its reader has
gone."""
_WAIT_MS: Final = 5_000
_PREFETCH_BYTES: Final = 8 << 20


async def follow(
    cluster: ClusterClient, views: Sequence[PartitionView], wanted: Filter, hidden: bool, searcher: Executor
) -> AsyncGenerator[tuple[list[Row], int]]:
    """Yield new records for ever: (rows, how many offsets have passed since the last ones). The first answer
    has none; records that are written after it are not missed.

    Args:
        cluster: the client on whose event loop this runs.
        views: the partitions. If there are more later, their records are shown from the beginning.
        wanted: which records.
        hidden: also those of open transactions, and the markers at their ends.
        searcher: looks through what was fetched, so that the event loop is not blocked.

    Raises:
        RaftlogError: the topic was deleted, or what was fetched is damaged.
    """
    loop = asyncio.get_running_loop()
    arrived = asyncio.Event()
    config = ConsumerConfig(
        isolation="read_uncommitted" if hidden else "read_committed",
        fetch_wait_ms=_WAIT_MS,
        prefetch_bytes=_PREFETCH_BYTES,
    )
    fetcher = Fetcher(cluster, loop, config, arrived.set, loop.call_soon)
    positions: dict[AssignedPartition, int] = {}

    async def add(some: Sequence[PartitionView], where: int) -> None:
        for view, offset in zip(some, await fetcher.offsets.find_each(some, where), strict=True):
            each = AssignedPartition(view, where, fetcher.changed)
            each.jump(offset)
            positions[each] = offset
        fetcher.assign(positions)

    try:
        await add(views[:], OFFSET_LATEST)
        yield [], 0
        while True:
            if len(views) > len(positions):
                await add(views[len(positions) :], OFFSET_EARLIEST)
            try:
                async with asyncio.timeout(BEAT_S):
                    await arrived.wait()
            except TimeoutError:
                yield [], 0
                continue
            arrived.clear()
            rows: list[Row] = []
            passed = 0
            while fetcher.news:
                each, _ = fetcher.news.popitem()
                buffer = each.buffer
                while buffer.chunks:
                    frames, aborted = buffer.chunks.popleft()
                    buffer.taken_bytes += len(frames)
                    first = positions[each]
                    search = partial(
                        find_rows,
                        frames,
                        aborted,
                        each.view.index,
                        first,
                        buffer.fetch_offset,
                        wanted,
                        rows_max=ROWS_MAX,
                        newest=True,
                        stable=0 if hidden else None,
                    )
                    found = await loop.run_in_executor(searcher, search)
                    rows = [*rows, *found.rows][-ROWS_MAX:]
                    passed += found.next - first
                    positions[each] = found.next
                if buffer.error is not None:  # it comes after what was fetched
                    positions[each] = _go_on(positions[each], buffer.error)
                    each.jump(positions[each])
                fetcher.changed[each] = None
            fetcher.wake()
            yield rows, passed
            await asyncio.sleep(EVERY_S)
    finally:
        fetcher.stop()


def _go_on(position: int, error: Exception) -> int:
    """Where the records are that were not shown yet, if the one at the position is gone."""
    if isinstance(error, LogTruncated):  # others are written there now
        return int(error.offset)
    if isinstance(error, OffsetOutOfRange):
        return int(min(max(position, error.start), error.end))
    raise error
