"""Lets consumers' reads take turns, so that the event loop serves writes and heartbeats between them.

A *turn* is one iteration of the loop (``util/turns.py``). A read visits each log entry in Python, which takes
about a microsecond. The *cost* of a read is the number of those entries, plus one for every 16 KiB that it
copies or checks. Each turn has a budget for the reads of all logs of a broker, and a read that finds the
budget spent waits for a later turn. A read has a limited number of entries, so a response may need several.

All reads for one response use the same :class:`ReadTicket`. The oldest ticket is served first. Responses are
therefore built one after another, and few unfinished ones take memory. A response that has cost little so far
has a queue and a budget of its own, so a reader at the end of a log does not wait for readers that catch up.
"""

from itertools import count
from typing import Final

from raftlog.record.frame import Buffer
from raftlog.util.turns import TurnBudget

BYTES_PER_COST: Final = 16 << 10
"""Copying and checking this many bytes takes as long as visiting a few entries. They are counted as one, so
that a usual response of large batches fits into one turn, and needs no task.
"""
READ_COST: Final = 8
"""The cost of a read without its entries and bytes."""
ANY_ENTRIES: Final = 1 << 62
"""The limit of entries for a read that does not take turns."""

_SMALL_BUDGET_FACTOR: Final = 4
"""Small responses have this many times the budget of large ones, because one record can wake many readers."""
_GROWTH_MAX: Final = 8
"""How far the budgets may grow after a long turn. With fixed budgets, writers that fill long turns could
append faster than their consumers may read.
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
        self.small = TurnBudget(_SMALL_BUDGET_FACTOR * budget, _GROWTH_MAX)
        self.large = TurnBudget(budget, _GROWTH_MAX)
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
        """The position in the queues, or 0 until it is needed."""
        self.entries_max = turns.entries_max

    @property
    def is_crowded(self) -> bool:
        """Whether other large responses are waiting for a turn."""
        return self._turns.large.has_waiters

    def try_spend(self, cost: int) -> bool:
        """Count a read and return True if it may run now. Otherwise return False."""
        turns = self._turns
        total = self._cost + cost
        budget = turns.small if total <= turns.small_cost_max else turns.large
        if not budget.try_spend(cost):
            return False
        self._cost = total
        return True

    async def spend(self, cost: int) -> None:
        """Wait until a read may run, and count it."""
        if not self.try_spend(cost):
            turns = self._turns
            self._cost += cost
            self._number = self._number or next(turns.numbers)
            budget = turns.small if self._cost <= turns.small_cost_max else turns.large
            await budget.spend(cost, rank=self._number)

    async def spend_on_partitions(self, cost: int) -> None:
        """Wait until the request may visit some of its partitions, and count that.

        This cost does not make the response large, or a reader at the end of many partitions would wait for
        all readers that catch up.
        """
        self._number = self._number or next(self._turns.numbers)
        await self._turns.small.spend(cost, rank=self._number)
