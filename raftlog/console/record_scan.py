"""Reads the records of a topic in the order of their times, from its beginning or its end, and keeps those
that are wanted.

Each partition is a *lane* with a position. The lane whose position is the earliest (or, when the newest
records come first, the latest) is read next, so that the records of all partitions appear in one order and
none has to be read to its end before another one begins. Only the bytes of a few fetches are in memory, and
the records that will be shown next.

To read backwards, a lane fetches the offsets below its position. How many fit into one fetch it knows from
the one before.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Iterator, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass, field
from functools import partial
from heapq import heapify, heappop, heapreplace
from typing import Final

from raftlog.client.extension import (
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
    end_of,
)
from raftlog.console.record_rows import MARKERS, Found, Row, find_rows
from raftlog.errors import OffsetOutOfRange, RaftlogError
from raftlog.record.batch import BatchHeader
from raftlog.record.frame import BATCH, FRAME_HEADER_BYTES, iter_frames
from raftlog.record.search import Filter

SEARCH_BYTES: Final = 1 << 20
"""The size of a fetch while records are searched."""
BROWSE_BYTES: Final = 4 << 20
"""Without a filter nothing is searched: the first fetches of all partitions together have about this size."""
BROWSE_BYTES_MIN: Final = 16 << 10
LANES_AHEAD_MAX: Final = 16
"""With more partitions than this, no lane fetches while another fetch of it is searched."""
_TOGETHER_MAX: Final = 200
"""With more partitions than that, so many are first fetched with one request."""
_FETCHES_MAX: Final = 8
"""If the offsets below a lane's position need more fetches, fewer offsets are read at once."""
_GROWTH_MAX: Final = 8
_GAP_GROWTH: Final = 64

_Fetched = tuple[memoryview, Aborted]


@dataclass(eq=False, slots=True)
class _Lane:
    """One partition.

    Args:
        view: the partition.
        position: the offset of the next record to look at; backwards, the offset after it.
        limit: where the lane ends: the offset after its last record; backwards, that of the first one.
    """

    view: PartitionView
    position: int
    limit: int
    clock: int | None = None
    """The time at the position; None: nothing was read yet."""
    rows: deque[Row] = field(default_factory=deque)
    """What was found and not returned yet, in the order in which it will be."""
    step: int = 0
    """Backwards: how many offsets to read at once."""
    ahead: tuple[int, asyncio.Future[_Fetched]] | None = None
    """The next fetch, and where it begins."""

    @property
    def is_at_end(self) -> bool:
        return self.position == self.limit and not self.rows

    def forget_rows(self, newest: bool) -> None:
        """Go back to the first row that was not returned."""
        if self.rows:
            self.position = self.rows[0].offset + newest
            self.clock = self.rows[0].timestamp_ms
            self.rows.clear()

    def stop(self) -> None:
        """Give up the next fetch."""
        if self.ahead is not None:
            self.ahead[1].cancel()
            self.ahead = None


class Scan:
    """Finds records page by page.

    Args:
        cluster: the client on whose event loop this runs.
        wanted: which records.
        newest: whether the newest come first.
        hidden: also show markers, and the records of aborted and open transactions.
        searcher: looks through what was fetched, so that the event loop is not blocked.
    """

    def __init__(
        self, cluster: ClusterClient, wanted: Filter, newest: bool, hidden: bool, searcher: Executor
    ) -> None:
        self._cluster = cluster
        self.newest = newest
        self.lock = asyncio.Lock()
        """Held by whoever reads."""
        self._wanted = wanted
        self._hidden = hidden
        self._searcher = searcher
        self._committed = OffsetFinder(cluster, READ_COMMITTED)
        self._uncommitted = OffsetFinder(cluster, READ_UNCOMMITTED)
        self._lanes: list[_Lane] = []
        self._stable: dict[int, int] = {}
        """Partition -> its last stable offset, from which on transactions are open."""
        self._bytes = SEARCH_BYTES
        """The size of a fetch."""
        self.total = 0
        """How many offsets there are to look at."""

    @property
    def looked_at(self) -> int:
        """How many offsets were looked at."""
        return self.total - sum(abs(lane.limit - lane.position) for lane in self._lanes)

    @property
    def is_at_end(self) -> bool:
        """Whether there is nothing left to look at."""
        return all(lane.is_at_end for lane in self._lanes)

    async def begin(self, views: Sequence[PartitionView], offset: int | None, time_ms: int | None) -> None:
        """Find out where to read.

        Args:
            views: the partitions.
            offset: begin at this one in each of them; None: at the first record, or at the last one if the
                newest come first.
            time_ms: begin at this time instead.

        Raises:
            RaftlogError: a partition's leader was not found, or the topic was deleted.
        """
        starts, stable = await asyncio.gather(
            self._committed.find_each(views, OFFSET_EARLIEST), self._committed.find_each(views, OFFSET_LATEST)
        )
        ends = await self._uncommitted.find_each(views, OFFSET_LATEST) if self._hidden else stable
        begins: Sequence[int | None] = [offset] * len(views)
        if time_ms is not None:
            begins = await self._committed.since_each(views, time_ms)
        for view, start, end, last_stable, begin in zip(views, starts, ends, stable, begins, strict=True):
            self._stable[view.index] = last_stable
            if begin is None:
                begin = end if self.newest else start
            begin = min(max(begin, start), end)
            lane = _Lane(view, begin, start if self.newest else end)
            if not lane.is_at_end:
                self._lanes.append(lane)
        self.total = sum(abs(lane.limit - lane.position) for lane in self._lanes)

    async def rows(self, count: int) -> AsyncGenerator[list[Row]]:
        """Yield the next ``count`` rows in lists as they are found, and an empty list now and then, for the
        caller to report progress. The next call goes on behind them.

        Raises:
            RaftlogError: a partition could not be read.
        """
        lanes = self._lanes = [lane for lane in self._lanes if not lane.is_at_end]
        ahead = bool(self._wanted) and len(lanes) <= LANES_AHEAD_MAX
        rows_max = 1 + 2 * count // max(len(lanes), 1)
        self._bytes = SEARCH_BYTES
        if not self._wanted:
            self._bytes = min(max(BROWSE_BYTES // max(len(lanes), 1), BROWSE_BYTES_MIN), SEARCH_BYTES)
        found: list[Row] = []
        try:
            if len(lanes) > LANES_AHEAD_MAX:
                for connection, some in self._not_begun(lanes):
                    await self._fetch_together(connection, some, rows_max)
                    for lane in some:
                        await self._advance(lane, rows_max, ahead)
                    yield []
            order = [(self._place(lane), number) for number, lane in enumerate(lanes)]
            heapify(order)
            while order and count:
                number = order[0][1]
                lane = lanes[number]
                if lane.rows:
                    found.append(lane.rows.popleft())
                    count -= 1
                elif lane.is_at_end:
                    heappop(order)
                    continue
                else:
                    yield found
                    found = []
                    await self._advance(lane, rows_max, ahead)
                heapreplace(order, (self._place(lane), number))
            yield found
        finally:
            for lane in lanes:
                lane.stop()
                lane.forget_rows(self.newest)

    def _place(self, lane: _Lane) -> float:
        """The lane with the lowest one comes next."""
        time_ms = lane.clock
        if lane.rows:
            time_ms = None if lane.rows[0].kind in MARKERS else lane.rows[0].timestamp_ms
        if time_ms is None:
            return float("-inf")
        return -time_ms if self.newest else time_ms

    # -- reading ---------------------------------------------------------------------------------------------

    async def _advance(self, lane: _Lane, rows_max: int, ahead: bool) -> None:
        """Read on in a partition, until there are rows or its end."""
        try:
            await (self._read_back if self.newest else self._read_on)(lane, rows_max, ahead)
        except OffsetOutOfRange:  # old records were deleted meanwhile, or a power cut has taken the last ones
            lane.stop()
            start = await self._uncommitted.find(lane.view, OFFSET_EARLIEST)
            end = await self._uncommitted.find(lane.view, OFFSET_LATEST)
            lane.position = min(max(lane.position, start), end)
            lane.limit = min(max(lane.limit, start), end)

    async def _read_on(self, lane: _Lane, rows_max: int, ahead: bool) -> None:
        fetched = await self._fetch(lane, lane.position)
        last = end_of(fetched[0])
        if last is None:
            lane.position = lane.limit
            return
        if ahead and last[0] < lane.limit:
            self._fetch_ahead(lane, last[0])
        found = await self._find(lane, fetched, lane.position, rows_max)
        lane.position = found.next
        lane.clock = lane.clock if found.last_ms is None else found.last_ms
        lane.rows.extend(found.rows)

    async def _read_back(self, lane: _Lane, rows_max: int, ahead: bool) -> None:
        end = lane.position
        lane.step = lane.step or rows_max
        first = max(end - lane.step, lane.limit) if lane.ahead is None else lane.ahead[0]
        if first < self._stable[lane.view.index] < end:  # these two parts are fetched in different ways
            first = self._stable[lane.view.index]
        rows: deque[Row] = deque(maxlen=rows_max)
        at, fetches, size = first, 0, 0
        while at < end:
            if fetches == _FETCHES_MAX:  # there is more than before: begin nearer to the end
                first = at = (at + end) // 2
                fetches = size = 0
                rows.clear()
            fetched = await self._fetch(lane, at)
            fetches, size = fetches + 1, size + len(fetched[0])
            last = end_of(fetched[0])
            is_first = at == first
            begin = end if last is None else _begin_of(fetched[0])
            if last is None or begin >= end:  # compaction has removed everything up to the end
                lane.step *= _GAP_GROWTH if is_first else 1
                break
            if is_first:  # the whole batch was fetched that contains the offset
                at = first = max(min(first, begin), lane.limit)
            if last[0] >= end:
                lane.step = _next_step(lane.step, size, last[0] - first)
                if ahead and first > lane.limit:
                    self._fetch_ahead(lane, max(first - lane.step, lane.limit))
            found = await self._find(lane, fetched, at, rows_max)
            rows.extend(found.rows)
            if is_first and found.first_ms is not None:
                lane.clock = found.first_ms
            at = max(last[0], at + 1)
        lane.position = first
        if len(rows) == rows_max:  # older ones may have been left out
            lane.position, lane.clock = rows[0].offset, rows[0].timestamp_ms
        lane.rows.extend(reversed(rows))

    def _not_begun(self, lanes: list[_Lane]) -> Iterator[tuple[RpcConnection, list[_Lane]]]:
        """Lanes that were not read yet and have the same leader, some at a time."""
        led: dict[RpcConnection, list[_Lane]] = {}
        for lane in lanes:
            connection = self._cluster.route(lane.view) if lane.clock is None else None
            if connection is not None:
                led.setdefault(connection, []).append(lane)
        for connection, all_led in led.items():
            for first in range(0, len(all_led), _TOGETHER_MAX):
                yield connection, all_led[first : first + _TOGETHER_MAX]

    async def _fetch_together(self, connection: RpcConnection, lanes: list[_Lane], rows_max: int) -> None:
        """Fetch the first batch of many lanes with one request. A lane that it does not bring anything for
        makes its own request later, which also tells why."""
        places = [
            max(lane.position - rows_max, lane.limit) if self.newest else lane.position for lane in lanes
        ]
        asked = [
            (lane, at)
            for lane, at in zip(lanes, places, strict=True)
            if at < self._stable[lane.view.index]  # others are fetched in another way
        ]
        wanted = [FetchPartition(lane.view.topic_id, lane.view.index, at, -1, 1) for lane, at in asked]
        try:
            request = FetchRequest(0, BROWSE_BYTES, wanted, READ_COMMITTED)
            response, payload = await self._cluster.call(connection, request, timeout=LOOKUP_TIMEOUT_S)
        except RaftlogError:
            return
        begin = 0
        for (lane, at), row in zip(asked, response.partitions, strict=True):
            if row.error is None and row.length:
                fetched = asyncio.get_running_loop().create_future()
                fetched.set_result((payload[begin : begin + row.length], row.aborted))
                lane.ahead = at, fetched
            begin += row.length

    async def _find(self, lane: _Lane, fetched: _Fetched, first: int, rows_max: int) -> Found:
        frames, aborted = fetched
        search = partial(
            find_rows,
            frames,
            aborted,
            lane.view.index,
            first,
            lane.position if self.newest else lane.limit,
            self._wanted,
            rows_max=rows_max,
            newest=self.newest,
            stable=self._stable[lane.view.index] if self._hidden else None,
        )
        return await asyncio.get_running_loop().run_in_executor(self._searcher, search)

    async def _fetch(self, lane: _Lane, offset: int) -> _Fetched:
        if lane.ahead is not None:
            begin, task = lane.ahead
            if begin == offset:
                lane.ahead = None
                return await task
            lane.stop()
        return await self._request(lane.view, offset)

    def _fetch_ahead(self, lane: _Lane, offset: int) -> None:
        lane.ahead = offset, asyncio.get_running_loop().create_task(self._request(lane.view, offset))

    async def _request(self, view: PartitionView, offset: int) -> _Fetched:
        is_stable = offset < self._stable[view.index]
        return await (self._committed if is_stable else self._uncommitted).read_at(view, offset, self._bytes)


def _begin_of(frames: memoryview) -> int:
    """The offset where the first batch begins. There has to be one."""
    begins = (at for frame, at in iter_frames(frames, check=False) if frame.kind == BATCH)
    return BatchHeader.parse(frames, next(begins) + FRAME_HEADER_BYTES).base_offset


def _next_step(before: int, size: int, offsets: int) -> int:
    """How many offsets to read at once, after ``offsets`` had ``size`` bytes. Fewer than would fit, for what
    is fetched beyond the last one is of no use."""
    return max(min(offsets * SEARCH_BYTES * 3 // (size * 4), before * _GROWTH_MAX), 1)
