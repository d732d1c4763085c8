"""Scans a topic forwards or backwards in timestamp order, and returns the records that match a filter.

The scan keeps a cursor for each partition. It always reads next from the cursor with the
earliest timestamp (or the latest, when the newest records come first). This merges all partitions into one
order without having to read any of them to the end first. Memory holds only the data of a few fetches and the
rows that will be shown next.

A partition's rows always come in offset order, but its timestamps need not rise. A late record must not make
the newer records behind it wait for its own time. A row therefore comes as early as any buffered row behind
it. Beyond the buffer, a backward scan regularly asks the leaders which partitions still have newer records
than the rows that it is returning, and lets these partitions take turns with the others.

To read backwards, a cursor fetches a range of offsets just below its position. It estimates from the previous
fetch how many offsets fit into the next one.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Iterator, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass, field
from functools import partial
from heapq import heapify, heappop, heapreplace
from typing import Final, NamedTuple

from raftlog.api.extension import (
    LOOKUP_TIMEOUT_S,
    OFFSET_EARLIEST,
    OFFSET_LATEST,
    READ_COMMITTED,
    READ_UNCOMMITTED,
    Aborted,
    ClusterClient,
    FetchPartition,
    FetchRequest,
    OffsetFinder,
    PartitionView,
    RpcConnection,
    end_offset_and_term_of,
)
from raftlog.console.record_rows import Row, SearchResult, find_rows
from raftlog.errors import ConfigError, OffsetOutOfRange, RaftlogError
from raftlog.record.batch import BatchHeader
from raftlog.record.frame import BATCH, FRAME_HEADER_BYTES, iter_frames
from raftlog.record.gap import offsets_between
from raftlog.util.record_search import Filter

SEARCH_BYTES: Final = 1 << 20
"""The size of each fetch when the scan has a filter."""
BROWSE_BYTES: Final = 4 << 20
"""The approximate total size of the first fetches from all partitions when the scan has no filter."""
BROWSE_BYTES_MIN: Final = 16 << 10
PREFETCH_PARTITIONS_MAX: Final = 16
"""A scan of at most this many partitions prefetches: it requests a partition's next records while it is still
searching the previous ones.
"""
_COMBINED_FETCHES_MAX: Final = 200
"""The maximum number of partitions whose first fetches are combined into one request.

Fetches are combined only if the scan has more than ``PREFETCH_PARTITIONS_MAX`` partitions.
"""
_FETCHES_MAX: Final = 8
"""The maximum number of fetches for one range of offsets when a scan reads backwards. If the range needs
more, the scan retries with a smaller range.
"""
_TURN_ROWS: Final = 10
"""After this many rows in timestamp order, the partitions that late records hold up get as many rows."""
_STEP_GROWTH_MAX: Final = 8
_STEP_GROWTH_IN_GAP: Final = 64

_Fetched = tuple[memoryview, Aborted]


class _Prefetch(NamedTuple):
    """A fetch that was started before the scan needs its data."""

    offset: int
    future: asyncio.Future[_Fetched]


@dataclass(eq=False, slots=True)
class _PartitionCursor:
    """The scan's cursor in one partition.

    Args:
        view: The partition.
        position: The offset of the next record to scan. When scanning backwards, the offset after that
            record.
        stop_offset: The offset at which the cursor stops. This is the offset after the last record, or the
            offset of the first record when scanning backwards.
    """

    view: PartitionView
    position: int
    stop_offset: int
    position_ms: int | None = None
    """The record timestamp at the current position, or None if nothing has been read yet."""
    rows: deque[Row] = field(default_factory=deque)
    """The rows that were found but not returned yet, in the order in which they will be returned."""
    offsets_per_fetch: int = 0
    """The number of offsets to read in one step when scanning backwards."""
    prefetch: _Prefetch | None = None
    """The pending prefetch, or None if there is none."""
    rows_in_turn: int = 0
    """The number of rows that the cursor may return next, whatever their timestamps."""

    @property
    def is_at_end(self) -> bool:
        return self.position == self.stop_offset and not self.rows

    def rewind(self, newest: bool) -> None:
        """Discard the rows that were found but not returned, and move the cursor back so that they are read
        again.
        """
        if self.rows:
            self.move_to(self.rows[0].offset, self.rows[0].merge_ms, newest)

    def move_to(self, offset: int, merge_ms: int | None, newest: bool) -> None:
        """Discard the buffered rows, and continue at the row with this offset and time."""
        self.position = offset + 1 if newest else offset
        self.position_ms = merge_ms
        self.rows.clear()

    def advance_late_rows(self, newest: bool) -> None:
        """Give each buffered row the time of the most urgent row behind it, if that is more urgent."""
        most_urgent = max if newest else min
        behind_ms = None
        for row in reversed(self.rows):
            known = (time_ms for time_ms in (row.merge_ms, behind_ms) if time_ms is not None)
            behind_ms = row.merge_ms = most_urgent(known, default=None)

    def cancel_prefetch(self) -> None:
        """Cancel the pending prefetch, if there is one."""
        if self.prefetch is not None:
            self.prefetch.future.cancel()
            self.prefetch = None


def _browse_fetch_bytes(partition_count: int) -> int:
    """Return the size of a fetch without a filter. Every record matches, so less is needed than in a
    search.
    """
    share = BROWSE_BYTES // max(partition_count, 1)
    return min(max(share, BROWSE_BYTES_MIN), SEARCH_BYTES)


class Scan:
    """A resumable search through a topic, which returns matching records one page at a time.

    Args:
        cluster: The cluster client. The scan must run on this client's event loop.
        record_filter: The filter that records must match.
        newest: Whether the newest records come first.
        show_aborted: Whether to include transaction markers and the records of aborted and open transactions.
        executor: The executor that decodes and filters fetched data, so that the event loop is not blocked.
    """

    def __init__(
        self,
        cluster: ClusterClient,
        record_filter: Filter,
        newest: bool,
        show_aborted: bool,
        executor: Executor,
    ) -> None:
        self._cluster = cluster
        self.is_newest_first = newest
        self.lock = asyncio.Lock()
        """Callers must hold this lock while they read from the scan."""
        self._filter = record_filter
        self._show_aborted = show_aborted
        self._executor = executor
        self._committed_offset_finder = OffsetFinder(cluster, READ_COMMITTED)
        self._uncommitted_offset_finder = OffsetFinder(cluster, READ_UNCOMMITTED)
        self._cursors: list[_PartitionCursor] = []
        self._last_stable_offsets: dict[int, int] = {}
        """Maps each partition to its last stable offset. Transactions at or after that offset count as
        open.
        """
        self._fetch_bytes = SEARCH_BYTES
        """The size of each fetch, in bytes."""
        self.total_offsets = 0
        """The total number of offsets to scan, over all partitions."""
        self.unavailable: list[int] = []
        """The partitions that the scan leaves out, because they had no leader when it began."""
        self.held_back = 0
        """The number of offsets that the scan leaves out, because open transactions hold them back."""
        self._confirmed_rows = 0
        self._unconfirmed: list[tuple[_PartitionCursor, int, int | None]] = []
        """The cursor, offset and time of each returned row that the browser may not have received."""
        self._rows_since_turn = 0

    @property
    def offsets_scanned(self) -> int:
        """The number of offsets that have been scanned so far."""
        return self.total_offsets - sum(abs(cursor.stop_offset - cursor.position) for cursor in self._cursors)

    @property
    def is_at_end(self) -> bool:
        """Whether all partitions have been scanned and all rows have been returned."""
        return all(cursor.is_at_end for cursor in self._cursors)

    async def begin(self, views: Sequence[PartitionView], offset: int | None, time_ms: int | None) -> None:
        """Look up the range of offsets to scan in each partition.

        Args:
            views: The partitions to scan.
            offset: The offset to start from in every partition. If it is None, the scan starts at the first
                record, or at the last record if the newest come first.
            time_ms: A timestamp to start from. It takes precedence over ``offset``.

        Raises:
            RaftlogError: The topic was deleted, or the user may not read it.
        """
        finder = self._committed_offset_finder
        firsts, lasts = await asyncio.gather(
            finder.find_available(views, OFFSET_EARLIEST), finder.find_available(views, OFFSET_LATEST)
        )
        available = firsts.keys() & lasts.keys()
        self.unavailable = [view.index for view in views if view not in available]
        views = [view for view in views if view in available]

        if self._show_aborted:
            ends = await self._uncommitted_offset_finder.find_each(views, OFFSET_LATEST)
        else:
            ends = [lasts[view].offset for view in views]
            self.held_back = sum(offsets_between(last.offset, last.committed_end) for last in lasts.values())
        begins: Sequence[int | None] = [offset] * len(views)
        if time_ms is not None:
            begins = await finder.find_each_by_time(views, time_ms)

        for view, end, begin in zip(views, ends, begins, strict=True):
            start = firsts[view].offset
            self._last_stable_offsets[view.index] = lasts[view].offset
            if begin is None:
                begin = end if self.is_newest_first else start
            begin = min(max(begin, start), end)
            # The last argument is the cursor's limit, the offset at which it stops.
            cursor = _PartitionCursor(view, begin, start if self.is_newest_first else end)
            if not cursor.is_at_end:
                self._cursors.append(cursor)
        self.total_offsets = sum(abs(cursor.stop_offset - cursor.position) for cursor in self._cursors)

    def resume_after(self, received_rows: int) -> None:
        """Continue after the rows that the browser has received, counted from the start of the scan.

        If a response was aborted, the scan has returned further rows that never arrived.

        Raises:
            ConfigError: The scan cannot continue after that number of rows.
        """
        arrived = received_rows - self._confirmed_rows
        if not 0 <= arrived <= len(self._unconfirmed):
            raise ConfigError(f"this search cannot be resumed after {received_rows} rows: start it again")
        # Going backwards leaves each cursor at its first lost row.
        for cursor, offset, merge_ms in reversed(self._unconfirmed[arrived:]):
            cursor.move_to(offset, merge_ms, self.is_newest_first)
        self._confirmed_rows = received_rows
        self._unconfirmed.clear()

    async def rows(self, count: int) -> AsyncGenerator[list[Row]]:
        """Yield the next ``count`` rows, in lists, as they are found.

        Some lists are empty, which lets the caller report progress. The next call resumes after these rows.

        Raises:
            RaftlogError: A partition could not be read.
        """
        cursors = [cursor for cursor in self._cursors if not cursor.is_at_end]
        # A search through a few partitions requests each one's next records while it is still filtering the
        # previous ones.
        is_searching = bool(self._filter)
        prefetch = is_searching and len(cursors) <= PREFETCH_PARTITIONS_MAX
        # Each read buffers about twice its partition's share of the requested rows.
        rows_max = 1 + 2 * count // max(len(cursors), 1)
        self._fetch_bytes = SEARCH_BYTES if is_searching else _browse_fetch_bytes(len(cursors))

        ready_rows: list[Row] = []
        try:
            # With many partitions, a request for each would be slow. Fetch their first batches together, with
            # one request per leader.
            if len(cursors) > PREFETCH_PARTITIONS_MAX:
                for connection, led_cursors in self._unread_cursors_by_leader(cursors):
                    await self._fetch_combined(connection, led_cursors, rows_max)
                    for cursor in led_cursors:
                        await self._read_next_range(cursor, rows_max, prefetch)
                    yield []

            # Merge the partitions by timestamp. The top of the heap is the cursor whose row comes next, or
            # which has to read more before that can be known.
            heap = self._heap_of(cursors)
            while heap and count:
                _, number = heap[0]
                cursor = cursors[number]
                if cursor.rows and self._rows_since_turn == _TURN_ROWS:
                    await self._give_turns(cursors, cursor.rows[0].merge_ms)
                    heap = self._heap_of(cursors)
                    continue
                if cursor.rows:
                    ready_rows.append(self._take_row(cursor))
                    count -= 1
                elif cursor.is_at_end:
                    heappop(heap)
                    continue
                else:
                    yield ready_rows
                    ready_rows = []
                    await self._read_next_range(cursor, rows_max, prefetch)
                heapreplace(heap, (self._heap_key(cursor), number))
            yield ready_rows
        finally:
            # Drop the rows that were read but not returned, and move back, so that the next call reads them
            # again.
            for cursor in cursors:
                cursor.cancel_prefetch()
                cursor.rewind(self.is_newest_first)

    def _take_row(self, cursor: _PartitionCursor) -> Row:
        row = cursor.rows.popleft()
        self._unconfirmed.append((cursor, row.offset, row.merge_ms))
        if cursor.rows_in_turn:
            cursor.rows_in_turn -= 1
        else:
            self._rows_since_turn += 1
        return row

    async def _give_turns(self, cursors: list[_PartitionCursor], reached_ms: int | None) -> None:
        """Give a turn to each partition whose next rows are older than ``reached_ms``, the time that the
        merge has reached, although a newer record lies behind them.
        """
        self._rows_since_turn = 0
        if not self.is_newest_first or reached_ms is None:
            return
        waiting = [
            cursor
            for cursor in cursors
            if cursor.position != cursor.stop_offset and self._heap_key(cursor) > -reached_ms
        ]
        if not waiting:
            return
        finder = self._uncommitted_offset_finder
        newer = await finder.find_available([cursor.view for cursor in waiting], reached_ms + 1)
        held_up = [
            cursor
            for cursor in waiting
            if cursor.view in newer and newer[cursor.view].offset < cursor.position
        ]
        for cursor in held_up:
            cursor.rows_in_turn = max(_TURN_ROWS // len(held_up), 1)

    def _heap_of(self, cursors: list[_PartitionCursor]) -> list[tuple[float, int]]:
        heap = [(self._heap_key(cursor), number) for number, cursor in enumerate(cursors)]
        heapify(heap)
        return heap

    def _heap_key(self, cursor: _PartitionCursor) -> float:
        """Return the heap key of a partition's cursor. The cursor with the lowest key is read next."""
        time_ms = cursor.rows[0].merge_ms if cursor.rows else cursor.position_ms
        if time_ms is None or cursor.rows_in_turn:
            return float("-inf")
        return -time_ms if self.is_newest_first else time_ms

    # -- reading ---------------------------------------------------------------------------------------------

    async def _read_next_range(self, cursor: _PartitionCursor, rows_max: int, prefetch: bool) -> None:
        """Read the next range of offsets from one partition, and buffer the matching rows in ``cursor``."""
        try:
            if self.is_newest_first:
                await self._read_backward(cursor, rows_max, prefetch)
            else:
                await self._read_forward(cursor, rows_max, prefetch)
            cursor.advance_late_rows(self.is_newest_first)
        # Old records were deleted during the scan, or the newest ones were lost in a power failure.
        except OffsetOutOfRange:
            cursor.cancel_prefetch()
            start = await self._uncommitted_offset_finder.find(cursor.view, OFFSET_EARLIEST)
            end = await self._uncommitted_offset_finder.find(cursor.view, OFFSET_LATEST)
            cursor.position = min(max(cursor.position, start), end)
            cursor.stop_offset = min(max(cursor.stop_offset, start), end)

    async def _read_forward(self, cursor: _PartitionCursor, rows_max: int, prefetch: bool) -> None:
        fetched = await self._fetch(cursor, cursor.position)
        frames, _ = fetched
        fetched_end = _end_offset(frames)
        if fetched_end is None:
            cursor.position = cursor.stop_offset
            return
        if prefetch and fetched_end < cursor.stop_offset:
            self._start_prefetch(cursor, fetched_end)

        result = await self._find_rows(cursor, fetched, cursor.position, rows_max)
        cursor.position = result.next
        if result.last_ms is not None:
            cursor.position_ms = result.last_ms
        cursor.rows.extend(result.rows)

    async def _read_backward(self, cursor: _PartitionCursor, rows_max: int, prefetch: bool) -> None:
        """Read a range of offsets that ends at the cursor's position, and buffer its newest matches.

        Fetches only go forwards, so the range is read from ``first`` up to ``end``, and ``at`` is the next
        offset to fetch. The cursor then moves down to ``first``, but never below its ``stop_offset``, which
        is the partition's first offset. The range's length is ``cursor.offsets_per_fetch``, an estimate of
        what fits into one fetch, which this call adjusts for the next one.
        """
        end = cursor.position
        first = self._start_of_backward_range(cursor, rows_max)

        rows: deque[Row] = deque(maxlen=rows_max)
        at = first
        fetches = 0
        fetched_bytes = 0
        while at < end:
            if fetches == _FETCHES_MAX:  # The offset range holds more data than estimated, so halve it.
                # Keep the upper half, which is nearer to the cursor. A later call reads the rest.
                first = at = (at + end) // 2
                fetches = fetched_bytes = 0
                rows.clear()

            fetched = await self._fetch(cursor, at)
            frames, _ = fetched
            fetches += 1
            fetched_bytes += len(frames)

            fetched_end = _end_offset(frames)
            is_first_fetch = at == first
            fetched_start = end if fetched_end is None else _first_offset(frames)
            # The fetch returned no batch, or only batches beyond the range: compaction has removed the
            # range's remaining records. If the whole range was empty, make the next one much longer, to cross
            # the gap in few calls.
            if fetched_end is None or fetched_start >= end:
                if is_first_fetch:
                    cursor.offsets_per_fetch *= _STEP_GROWTH_IN_GAP
                break

            # A fetch returns whole batches, so the data may begin before the requested offset.
            if is_first_fetch:
                at = first = max(min(first, fetched_start), cursor.stop_offset)
            # This fetch completes the range. Estimate the next range from its size, and start fetching that.
            if fetched_end >= end:
                cursor.offsets_per_fetch = _next_step(
                    cursor.offsets_per_fetch, fetched_bytes, fetched_end - first
                )
                if prefetch and first > cursor.stop_offset:
                    self._start_prefetch(cursor, max(first - cursor.offsets_per_fetch, cursor.stop_offset))

            result = await self._find_rows(cursor, fetched, at, rows_max)
            rows.extend(result.rows)
            if is_first_fetch and result.first_ms is not None:
                cursor.position_ms = result.first_ms
            at = max(fetched_end, at + 1)

        cursor.position = first
        # ``rows`` is full and may have dropped older rows, so resume the scan at the oldest row that it kept.
        if len(rows) == rows_max:
            cursor.position = rows[0].offset
            cursor.position_ms = rows[0].merge_ms
        cursor.rows.extend(reversed(rows))

    def _start_of_backward_range(self, cursor: _PartitionCursor, rows_max: int) -> int:
        """Return the first offset of the next range to read below the cursor's position."""
        end = cursor.position
        # ``offsets_per_fetch`` is the estimated number of offsets that fit into one fetch, or 0 before the
        # first read.
        cursor.offsets_per_fetch = cursor.offsets_per_fetch or rows_max
        first = (
            max(end - cursor.offsets_per_fetch, cursor.stop_offset)
            if cursor.prefetch is None
            else cursor.prefetch.offset
        )
        # Stop the range at the last stable offset, because the two sides of it are fetched with different
        # isolation levels.
        last_stable = self._last_stable_offsets[cursor.view.index]
        return last_stable if first < last_stable < end else first

    def _unread_cursors_by_leader(
        self, cursors: list[_PartitionCursor]
    ) -> Iterator[tuple[RpcConnection, list[_PartitionCursor]]]:
        """Yield (connection to a leader, cursors of some of its partitions) for the partitions that the scan
        has not read yet. Each pair can be served by one fetch request.
        """
        cursors_by_leader: dict[RpcConnection, list[_PartitionCursor]] = {}
        for cursor in cursors:
            connection = self._cluster.route(cursor.view) if cursor.position_ms is None else None
            if connection is not None:
                cursors_by_leader.setdefault(connection, []).append(cursor)
        for connection, led_cursors in cursors_by_leader.items():
            for first in range(0, len(led_cursors), _COMBINED_FETCHES_MAX):
                yield connection, led_cursors[first : first + _COMBINED_FETCHES_MAX]

    async def _fetch_combined(
        self, connection: RpcConnection, cursors: list[_PartitionCursor], rows_max: int
    ) -> None:
        """Prefetch the first batch of many partitions with one request.

        Errors are ignored here. A partition that gets no data sends its own request later, which reports the
        error.
        """
        # A backward scan starts reading ``rows_max`` offsets below its position.
        offsets = [
            max(cursor.position - rows_max, cursor.stop_offset) if self.is_newest_first else cursor.position
            for cursor in cursors
        ]
        requested = [
            (cursor, at)
            for cursor, at in zip(cursors, offsets, strict=True)
            # Offsets from the last stable offset on need a separate read_uncommitted fetch.
            if at < self._last_stable_offsets[cursor.view.index]
        ]

        # A limit of one byte makes the broker return just the first batch of each partition.
        fetch_partitions = [
            FetchPartition(cursor.view.topic_id, cursor.view.index, offset=at, last_term=-1, bytes_max=1)
            for cursor, at in requested
        ]
        try:
            request = FetchRequest(0, BROWSE_BYTES, fetch_partitions, READ_COMMITTED)
            response, payload = await self._cluster.call(connection, request, timeout=LOOKUP_TIMEOUT_S)
        except RaftlogError:
            return

        # The payload is the partitions' data, one after another. Store each part as a completed prefetch.
        begin = 0
        for (cursor, at), row in zip(requested, response.partitions, strict=True):
            if row.error is None and row.length:
                fetched = asyncio.get_running_loop().create_future()
                fetched.set_result((payload[begin : begin + row.length], row.aborted))
                cursor.prefetch = _Prefetch(at, fetched)
            begin += row.length

    async def _find_rows(
        self, cursor: _PartitionCursor, fetched: _Fetched, first: int, rows_max: int
    ) -> SearchResult:
        frames, aborted = fetched
        search = partial(
            find_rows,
            frames,
            aborted,
            partition=cursor.view.index,
            first=first,
            end=cursor.position if self.is_newest_first else cursor.stop_offset,
            record_filter=self._filter,
            rows_max=rows_max,
            newest=self.is_newest_first,
            last_stable_offset=self._last_stable_offsets[cursor.view.index] if self._show_aborted else None,
            now_ms=self._cluster.runtime.wall_ms(),
        )
        return await asyncio.get_running_loop().run_in_executor(self._executor, search)

    async def _fetch(self, cursor: _PartitionCursor, offset: int) -> _Fetched:
        if cursor.prefetch is not None:
            begin, task = cursor.prefetch
            if begin == offset:
                cursor.prefetch = None
                return await task
            cursor.cancel_prefetch()
        return await self._request(cursor.view, offset)

    def _start_prefetch(self, cursor: _PartitionCursor, offset: int) -> None:
        task = asyncio.get_running_loop().create_task(self._request(cursor.view, offset))
        cursor.prefetch = _Prefetch(offset, task)

    async def _request(self, view: PartitionView, offset: int) -> _Fetched:
        is_stable = offset < self._last_stable_offsets[view.index]
        finder = self._committed_offset_finder if is_stable else self._uncommitted_offset_finder
        return await finder.read_at(view, offset, self._fetch_bytes)


def _first_offset(frames: memoryview) -> int:
    """Return the base offset of the first batch in ``frames``, which must contain at least one batch."""
    begins = (at for frame, at in iter_frames(frames, check=False) if frame.kind == BATCH)
    return BatchHeader.parse(frames, next(begins) + FRAME_HEADER_BYTES).base_offset


def _end_offset(frames: memoryview) -> int | None:
    """Return the offset after the last batch in ``frames``, or None if they contain no batch."""
    end = end_offset_and_term_of(frames)
    return None if end is None else end[0]


def _next_step(before: int, size: int, offsets: int) -> int:
    """Return how many offsets a backward scan should read next, given that the previous ``offsets`` offsets
    held ``size`` bytes.

    The estimate is deliberately lower than what fits into one fetch, because data fetched beyond the end of
    the range is wasted.
    """
    fitting = offsets * SEARCH_BYTES * 3 // (size * 4)  # The offsets that fill three quarters of a fetch.
    return max(min(fitting, before * _STEP_GROWTH_MAX), 1)
