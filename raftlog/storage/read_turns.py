"""Lets consumers' reads take turns, so that the event loop serves writes and heartbeats between them.

A *turn* is one iteration of the event loop. A read visits each log entry in Python, which takes about a
microsecond. The *cost* of a read is the number of those entries, plus one for every 4 KiB that it copies or
checks. Each turn has a budget for the reads of all logs of a broker, and a read that finds the budget spent
waits for a later turn. No read is much larger than the budget, so a large response takes several reads.

All reads for one response use the same :class:`ReadTicket`. The oldest ticket is served first. Responses are
therefore built one after another, and few unfinished ones take memory. A response that has cost little so far
has a queue and a budget of its own, so a reader at the end of a log does not wait for readers that catch up.
"""

from __future__ import annotations

import asyncio
from heapq import heappop, heappush
from itertools import count
from typing import Final

from raftlog.record.frame import Buffer

BYTES_PER_COST: Final = 4096
"""Copying and checking this many bytes takes about as long as visiting one entry."""
READ_COST: Final = 8
"""The cost of a read without its entries and bytes."""
ANY_ENTRIES: Final = 1 << 62
"""The limit of entries for a read that does not take turns."""

_SMALL_BUDGET_FACTOR: Final = 4
"""Small responses have this many times the budget of large ones, because one record can wake many readers."""
_USUAL_TURN_S: Final = 0.004
_BUDGET_FACTOR_MAX: Final = 8
"""If a turn takes longer than ``_USUAL_TURN_S``, the next budget grows in proportion, up to this factor.

With a fixed budget, writers that fill long turns could append faster than their consumers may read.
"""


class PartialFrames(list[Buffer]):
    """The encoded entries of a read that has ended at its limit of entries, before its limit of bytes.

    Attributes:
        next_offset: The record offset at which the next read continues.
    """

    __slots__ = ("next_offset",)

    def __init__(self, frames: list[Buffer], next_offset: int) -> None:
        super().__init__(frames)
        self.next_offset = next_offset


class _ReadQueue:
    """The budget for one kind of response, and the reads that wait for it."""

    __slots__ = ("_budget", "_is_renewal_scheduled", "left", "waiting")

    def __init__(self, budget: int) -> None:
        self._budget = budget
        self._is_renewal_scheduled = False
        self.left = budget
        """What is left of the budget. The last read of a turn may exceed it. Reads wait only while it is not
        positive, so a new read cannot overtake them.
        """
        self.waiting: list[tuple[int, int, asyncio.Future[None]]] = []
        """A heap of (ticket number, cost, future). A ticket waits for only one read at a time."""

    def schedule_renewal(self) -> None:
        """Renew the budget in the next turn."""
        if not self._is_renewal_scheduled:
            self._is_renewal_scheduled = True
            loop = asyncio.get_running_loop()
            loop.call_soon(self._renew, loop.time())

    def _renew(self, scheduled_at: float) -> None:
        self._is_renewal_scheduled = False
        turn_s = asyncio.get_running_loop().time() - scheduled_at
        factor = min(max(turn_s / _USUAL_TURN_S, 1), _BUDGET_FACTOR_MAX)
        self.left = int(self._budget * factor)

        while self.waiting and self.left > 0:
            _, cost, admission = heappop(self.waiting)
            if not admission.cancelled():
                admission.set_result(None)
                self.left -= cost

        # The admitted tasks resume before this renewal runs. One that needs a further read is therefore back
        # in the queue in time, and keeps its place at the front.
        if self.left <= 0:
            self.schedule_renewal()


class ReadTurns:
    """Limits what consumers read from one broker in each turn of its event loop.

    Args:
        budget: The cost that large responses may have in one turn, and the most entries in one read.
    """

    __slots__ = ("entries_max", "large", "numbers", "small", "small_cost_max")

    def __init__(self, budget: int) -> None:
        self.entries_max = budget
        self.small_cost_max = budget // 2
        """A response is small until its reads have cost this much."""
        self.small = _ReadQueue(_SMALL_BUDGET_FACTOR * budget)
        self.large = _ReadQueue(budget)
        self.numbers = count(1)


class ReadTicket:
    """The place of one response among those that take turns. Only one task may use it.

    Attributes:
        entries_max: The number of entries after which a read has to end.
    """

    __slots__ = ("_cost", "_number", "_turns", "entries_max")

    def __init__(self, turns: ReadTurns) -> None:
        self._turns = turns
        self._cost = 0
        self._number = 0
        """The position in the queues, or 0 until the first wait."""
        self.entries_max = turns.entries_max

    @property
    def is_crowded(self) -> bool:
        """Whether other large responses are waiting for a turn."""
        return bool(self._turns.large.waiting)

    def try_spend(self, cost: int) -> bool:
        """Count a read and return True if it may run now. Otherwise return False."""
        turns = self._turns
        total = self._cost + cost
        queue = turns.small if total <= turns.small_cost_max else turns.large
        if queue.left <= 0:
            return False

        self._cost = total
        queue.left -= cost
        if queue.left <= 0:
            queue.schedule_renewal()
        return True

    async def spend(self, cost: int) -> None:
        """Wait until a read may run, and count it."""
        if not self.try_spend(cost):
            turns = self._turns
            self._cost += cost
            await self._wait(turns.small if self._cost <= turns.small_cost_max else turns.large, cost)

    async def spend_on_partitions(self, cost: int) -> None:
        """Wait until a request may visit its partitions, and count that.

        This cost does not make the response large, or a reader at the end of many partitions would wait for
        all readers that catch up.
        """
        queue = self._turns.small
        if queue.left <= 0:
            await self._wait(queue, cost)
            return

        queue.left -= cost
        if queue.left <= 0:
            queue.schedule_renewal()

    async def _wait(self, queue: _ReadQueue, cost: int) -> None:
        self._number = self._number or next(self._turns.numbers)
        admission = asyncio.get_running_loop().create_future()
        heappush(queue.waiting, (self._number, cost, admission))
        await admission
