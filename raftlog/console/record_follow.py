"""Follows a topic and streams new records as they arrive, for the Live view of the Records page."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from concurrent.futures import Executor
from functools import partial
from typing import Final

from raftlog.api.extension import (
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
"""The maximum number of rows in one update. If more records have arrived, only the last ones are shown."""
UPDATE_INTERVAL_S: Final = 0.2
"""The minimum time between two updates with new records."""
HEARTBEAT_INTERVAL_S: Final = 1.0
"""The interval between empty updates while the topic is idle. Sending them lets the server notice that the
browser has disconnected.
"""
_WAIT_MS: Final = 5_000
_PREFETCH_BYTES: Final = 8 << 20


async def follow(
    cluster: ClusterClient,
    views: Sequence[PartitionView],
    record_filter: Filter,
    show_aborted: bool,
    executor: Executor,
) -> AsyncGenerator[tuple[list[Row], int]]:
    """Yield new records indefinitely, as (rows, number of offsets scanned since the previous update).

    The first update is empty and signals that following has started. Every record written after it is
    scanned.

    Args:
        cluster: The cluster client. The generator must run on this client's event loop.
        views: The partitions to follow. Partitions appended to this list later are read from their beginning.
        record_filter: The filter that records must match.
        show_aborted: Whether to include transaction markers and the records of open transactions.
        executor: The executor that decodes and filters fetched data, so that the event loop is not blocked.

    Raises:
        RaftlogError: The topic was deleted, or the fetched data is corrupt.
    """
    loop = asyncio.get_running_loop()
    arrived = asyncio.Event()
    config = ConsumerConfig(
        isolation="read_uncommitted" if show_aborted else "read_committed",
        fetch_wait_ms=_WAIT_MS,
        prefetch_bytes=_PREFETCH_BYTES,
    )
    # Use a consumer's fetcher without the consumer, because the page needs the raw batches, including
    # transaction markers. The fetcher sets ``arrived`` when it has buffered data.
    fetcher = Fetcher(cluster, loop, config, arrived.set, loop.call_soon)
    positions: dict[AssignedPartition, int] = {}

    async def start_reading(new_views: Sequence[PartitionView], where: int) -> None:
        offsets = await fetcher.offsets.find_each(new_views, where)
        for view, offset in zip(new_views, offsets, strict=True):
            partition = AssignedPartition(view, where, fetcher.partitions_to_reexamine)
            partition.jump(offset)
            positions[partition] = offset
        fetcher.assign(positions)

    try:
        # Pass a copy, because ``views`` may grow while the offsets are looked up.
        await start_reading(views[:], OFFSET_LATEST)
        yield [], 0

        while True:
            # Partitions were added to the topic. All of their records are new.
            if len(views) > len(positions):
                await start_reading(views[len(positions) :], OFFSET_EARLIEST)

            try:
                async with asyncio.timeout(HEARTBEAT_INTERVAL_S):
                    await arrived.wait()
            except TimeoutError:
                yield [], 0
                continue
            arrived.clear()

            rows: list[Row] = []
            scanned = 0
            while fetcher.updated_partitions:
                partition, _ = fetcher.updated_partitions.popitem()
                scanned += await _search_buffer(
                    partition, positions, rows, record_filter, show_aborted=show_aborted, executor=executor
                )
                # ``partitions_to_reexamine`` is an ordered set of the partitions that the fetcher should
                # consider fetching again.
                fetcher.partitions_to_reexamine[partition] = None

            fetcher.wake()
            yield rows, scanned
            await asyncio.sleep(UPDATE_INTERVAL_S)
    finally:
        fetcher.stop()


async def _search_buffer(
    partition: AssignedPartition,
    positions: dict[AssignedPartition, int],
    rows: list[Row],
    record_filter: Filter,
    *,
    show_aborted: bool,
    executor: Executor,
) -> int:
    """Search all data that was fetched for a partition, and return the number of offsets that it covered.

    The partition's entry in ``positions`` advances. Matches are appended to ``rows``, which keeps only the
    newest ROWS_MAX.
    """
    loop = asyncio.get_running_loop()
    scanned = 0
    buffer = partition.buffer
    while buffer.chunks:
        frames, aborted = buffer.chunks.popleft()
        # Count the chunk as taken, which gives the fetcher room to buffer more.
        buffer.taken_bytes += len(frames)
        first = positions[partition]
        search = partial(
            find_rows,
            frames,
            aborted,
            partition=partition.view.index,
            first=first,
            end=buffer.fetch_offset,
            record_filter=record_filter,
            rows_max=ROWS_MAX,
            newest=True,
            # A last stable offset of 0 shows markers too, and labels every transactional record
            # as open.
            last_stable_offset=0 if show_aborted else None,
        )
        result = await loop.run_in_executor(executor, search)
        rows[:] = [*rows, *result.rows][-ROWS_MAX:]
        scanned += result.next - first
        positions[partition] = result.next

    # Handle the error last, because it occurred after the buffered records were fetched.
    if buffer.error is not None:
        positions[partition] = _resume_offset(positions[partition], buffer.error)
        partition.jump(positions[partition])
    return scanned


def _resume_offset(position: int, error: Exception) -> int:
    """Return the offset to resume from after the record at ``position`` was truncated or deleted.

    Re-raise ``error`` if it has any other cause.
    """
    # Go back to where the log was truncated, because new records will reuse the offsets from there on.
    if isinstance(error, LogTruncated):
        return int(error.offset)
    if isinstance(error, OffsetOutOfRange):
        return int(min(max(position, error.start), error.end))
    raise error
