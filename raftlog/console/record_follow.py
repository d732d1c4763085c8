"""Follows a topic and streams new records as they arrive, for the Live view of the Records page."""

import asyncio
import heapq
from collections import deque
from collections.abc import AsyncGenerator, Mapping, Sequence
from concurrent.futures import Executor
from functools import partial
from typing import Final

import msgspec

from raftlog.api.extension import (
    OFFSET_EARLIEST,
    OFFSET_LATEST,
    AssignedPartition,
    ClusterClient,
    Fetcher,
    PartitionView,
    ignore_exception,
)
from raftlog.config import ConsumerConfig
from raftlog.console.record_rows import Marker, Row, find_rows
from raftlog.errors import ConfigError, LogTruncated, OffsetOutOfRange
from raftlog.util.record_search import Filter

ROWS_MAX: Final = 50
"""The maximum number of rows in one update. If more records have arrived, the last ones of each partition are
shown.
"""
UPDATE_INTERVAL_S: Final = 0.2
"""The minimum time between two updates with new records."""
HEARTBEAT_INTERVAL_S: Final = 1.0
"""The interval between empty updates while the topic is idle. Sending them lets the server notice that the
browser has disconnected.
"""
_CHECKPOINTS_MAX: Final = 100
"""The number of updates that may be lost between the server and a browser that then resumes."""
_WAIT_MS: Final = 5_000
_PREFETCH_BYTES: Final = 8 << 20


class Update(msgspec.Struct):
    """What has arrived since the previous update."""

    number: int
    """Identifies the position after this update, for :meth:`Follower.updates`."""
    rows: list[Row] = []
    """The matching rows, oldest first."""
    records: int = 0
    """The number of new records, including those that do not match or for which there is no room."""
    markers: list[Marker] = []
    """The transactions that have ended, if the records of open transactions are shown."""


class Follower:
    """A resumable view of the records that are written to a topic.

    Args:
        cluster: The cluster client. The follower must run on this client's event loop.
        views: The partitions to follow. Partitions appended to this list later are read from their beginning.
        record_filter: The filter that records must match.
        show_aborted: Whether to include transaction markers and the records of open transactions.
        executor: The executor that decodes and filters fetched data, so that the event loop is not blocked.
    """

    def __init__(
        self,
        cluster: ClusterClient,
        views: Sequence[PartitionView],
        record_filter: Filter,
        show_aborted: bool,
        executor: Executor,
    ) -> None:
        self.views: Final = views
        self.shows_aborted: Final = show_aborted
        self._cluster = cluster
        self._filter = record_filter
        self._executor = executor
        self._first_views = frozenset(views)
        self._started_ms = cluster.runtime.wall_ms()
        self._checkpoints: deque[tuple[int, dict[PartitionView, int]]] = deque(maxlen=_CHECKPOINTS_MAX)
        """The number of each recent update, with the next offset of each partition after that update."""

    async def updates(self, after: int | None = None) -> AsyncGenerator[Update]:
        """Yield updates indefinitely. The first is empty, and every record written after it is scanned.

        Args:
            after: The number of the last update that the browser has received, if it resumes.

        Raises:
            RaftlogError: The topic was deleted, the fetched data is corrupt, or ``after`` is too old.
        """
        loop = asyncio.get_running_loop()
        arrived = asyncio.Event()
        config = ConsumerConfig(
            isolation="read_uncommitted" if self.shows_aborted else "read_committed",
            fetch_wait_ms=_WAIT_MS,
            prefetch_bytes=_PREFETCH_BYTES,
        )
        # Use a consumer's fetcher without the consumer, because the page needs the raw batches, including
        # transaction markers. The fetcher sets ``arrived`` when it has buffered data.
        fetcher = Fetcher(self._cluster, loop, config, arrived.set, loop.call_soon)
        positions: dict[AssignedPartition, int] = {}
        lookup: asyncio.Task[dict[PartitionView, int]] | None = None

        try:
            if after is None:
                # Pass a copy, because the list may grow while the offsets are looked up.
                _assign(fetcher, positions, await _find_offsets(fetcher, self.views[:], OFFSET_LATEST))
            else:
                _assign(fetcher, positions, self._offsets_after(after))
            yield Update(self._save_checkpoint(positions))

            while True:
                # Look for the missing partitions in the background, because they may stay offline for long.
                if lookup is not None and lookup.done():
                    _assign(fetcher, positions, lookup.result())
                    lookup = None
                if lookup is None and len(self.views) > len(positions):
                    assigned = {partition.view for partition in positions}
                    lookup = loop.create_task(self._find_missing_starts(fetcher, assigned))
                    lookup.add_done_callback(ignore_exception)

                try:
                    async with asyncio.timeout(HEARTBEAT_INTERVAL_S):
                        await arrived.wait()
                except TimeoutError:
                    yield Update(self._save_checkpoint(positions))
                    continue
                arrived.clear()
                yield await self._read_update(fetcher, positions)
                await asyncio.sleep(UPDATE_INTERVAL_S)
        finally:
            if lookup is not None:
                lookup.cancel()
            fetcher.stop()

    def _offsets_after(self, number: int) -> dict[PartitionView, int]:
        offsets = dict(self._checkpoints).get(number)
        if offsets is None:
            raise ConfigError("the live view cannot be resumed where it stopped: start it again")
        return offsets

    def _save_checkpoint(self, positions: Mapping[AssignedPartition, int]) -> int:
        """Remember the current positions, and return the number under which they are stored."""
        offsets = {partition.view: offset for partition, offset in positions.items()}
        number, previous = self._checkpoints[-1] if self._checkpoints else (0, None)
        if offsets != previous:
            number += 1
            self._checkpoints.append((number, offsets))
        return number

    async def _find_missing_starts(
        self, fetcher: Fetcher, assigned: set[PartitionView]
    ) -> dict[PartitionView, int]:
        """Return where to start in the partitions that were added, or that were offline at the start."""
        missing = [view for view in self.views if view not in assigned]
        added, returned = await asyncio.gather(
            _find_offsets(
                fetcher, [view for view in missing if view not in self._first_views], OFFSET_EARLIEST
            ),
            _find_offsets(fetcher, [view for view in missing if view in self._first_views], self._started_ms),
        )
        return added | returned

    async def _read_update(self, fetcher: Fetcher, positions: dict[AssignedPartition, int]) -> Update:
        """Search everything that the fetcher has buffered, and advance ``positions``."""
        update = Update(0)
        rows_by_partition: dict[AssignedPartition, deque[Row]] = {}
        while fetcher.updated_partitions:
            partition, _ = fetcher.updated_partitions.popitem()
            rows = rows_by_partition.setdefault(partition, deque(maxlen=ROWS_MAX))
            positions[partition] = await self._search_buffer(partition, positions[partition], rows, update)
            # ``partitions_to_reexamine`` is an ordered set of the partitions that the fetcher should
            # consider fetching again.
            fetcher.partitions_to_reexamine[partition] = None
        fetcher.wake()

        update.rows = _merge_newest(list(rows_by_partition.values()))
        update.number = self._save_checkpoint(positions)
        return update

    async def _search_buffer(
        self, partition: AssignedPartition, position: int, rows: deque[Row], update: Update
    ) -> int:
        """Search all data that was fetched for a partition, and return the partition's new position.

        Matches are appended to ``rows``. The records and markers are counted in ``update``.
        """
        loop = asyncio.get_running_loop()
        buffer = partition.buffer
        while buffer.chunks:
            frames, aborted = buffer.chunks.popleft()
            # Count the chunk as taken, which gives the fetcher room to buffer more.
            buffer.taken_bytes += len(frames)
            search = partial(
                find_rows,
                frames,
                aborted,
                partition=partition.view.index,
                first=position,
                end=buffer.fetch_offset,
                record_filter=self._filter,
                rows_max=ROWS_MAX,
                newest=True,
                # A last stable offset of 0 labels every transactional record as open. The page corrects the
                # label when it receives the transaction's marker.
                last_stable_offset=0 if self.shows_aborted else None,
                now_ms=self._cluster.runtime.wall_ms(),
            )
            result = await loop.run_in_executor(self._executor, search)
            rows.extend(result.rows)
            update.records += result.records
            update.markers += result.markers
            position = result.next

        # Handle the error last, because it occurred after the buffered records were fetched.
        if buffer.error is not None:
            position = _resume_offset(position, buffer.error)
            partition.jump(position)
        return position


async def _find_offsets(
    fetcher: Fetcher, views: Sequence[PartitionView], timestamp_ms: int
) -> dict[PartitionView, int]:
    responses = await fetcher.offsets.find_available(views, timestamp_ms)
    return {view: response.offset for view, response in responses.items()}


def _assign(
    fetcher: Fetcher, positions: dict[AssignedPartition, int], offsets: Mapping[PartitionView, int]
) -> None:
    """Start fetching further partitions at these offsets, and add them to ``positions``."""
    for view, offset in offsets.items():
        partition = AssignedPartition(view, OFFSET_LATEST, fetcher.partitions_to_reexamine)
        partition.jump(offset)
        positions[partition] = offset
    fetcher.assign(positions)


def _merge_newest(rows_by_partition: list[deque[Row]]) -> list[Row]:
    """Return at most ROWS_MAX rows in time order, with an equal share of the last rows of each partition."""
    kept: list[list[Row]] = []
    room = ROWS_MAX
    # The partitions with the fewest rows come first, and leave the rest of their share to the others.
    for done, rows in enumerate(sorted(rows_by_partition, key=len)):
        share = min(len(rows), room // (len(rows_by_partition) - done))
        kept.append(list(rows)[len(rows) - share :])
        room -= share
    return list(heapq.merge(*kept, key=lambda row: row.merge_ms or 0))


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
