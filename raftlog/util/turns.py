"""Limits how much work of one kind runs in each *turn*, which is one iteration of the event loop.

A broker is a single event loop, so nothing is replicated or acknowledged during a turn. Yielding at fixed
intervals does not bound a turn, because any number of tasks can each do their share in it. Tasks that use the
same :class:`TurnBudget` share one limit, however many they are.

Work is counted instead of timed, so that a simulated run repeats. One unit of *cost* stands for about a
microsecond.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from heapq import heappop, heappush
from itertools import count
from typing import Final, TypeVar

T = TypeVar("T")

DEFAULT_BUDGET: Final = 5000
_USUAL_TURN_S: Final = 0.004


class TurnBudget:
    """The work that some tasks may do in each turn, and the tasks that wait for a later one.

    Work may start as long as any budget is left, so the last piece of a turn can exceed the budget.

    Args:
        budget: The cost that one turn may have.
        growth_max: After a turn that took longer than ``_USUAL_TURN_S``, the budget grows in proportion, by
            at most this factor. The work then keeps its share of a loop that is busy with other things.
    """

    __slots__ = (
        "_arrivals",
        "_budget",
        "_growth_max",
        "_is_renewal_scheduled",
        "_left",
        "_renewal_level",
        "_waiting",
    )

    def __init__(self, budget: int = DEFAULT_BUDGET, growth_max: int = 1) -> None:
        self._budget = budget
        self._growth_max = growth_max
        self._renewal_level = budget // 2
        """A renewal costs a callback, so light work shares one budget over several turns. Renewing at half
        keeps a turn from beginning with almost nothing left.
        """
        self._left = budget
        """Tasks wait only while this is not positive, so new work cannot overtake them."""
        self._waiting: list[tuple[int, int, int, asyncio.Future[None]]] = []
        """A heap of (rank, arrival, cost, future)."""
        self._arrivals = count()
        self._is_renewal_scheduled = False

    @property
    def has_waiters(self) -> bool:
        """Whether any task is waiting for a later turn."""
        return bool(self._waiting)

    def try_spend(self, cost: int) -> bool:
        """Count work and return True if it may run now. Otherwise return False."""
        if self._left <= 0:
            return False
        self._left -= cost
        if self._left <= self._renewal_level:
            self._schedule_renewal()
        return True

    async def spend(self, cost: int, rank: int = 0) -> None:
        """Wait until work may run, and count it. The lowest rank goes first, and then the earliest call."""
        if not self.try_spend(cost):
            admission = asyncio.get_running_loop().create_future()
            heappush(self._waiting, (rank, next(self._arrivals), cost, admission))
            await admission

    def charge(self, cost: int) -> None:
        """Count work that has already run, because its cost was not known before."""
        self._left -= cost
        if self._left <= self._renewal_level:
            self._schedule_renewal()

    async def paced(self, items: Iterable[T], cost: int | Callable[[T], int]) -> AsyncIterator[T]:
        """Yield each item as soon as the work on it may run.

        Other tasks run in between, so ``items`` must not be a collection that they change.
        """
        for item in items:
            item_cost = cost if isinstance(cost, int) else cost(item)
            if not self.try_spend(item_cost):
                await self.spend(item_cost)
            yield item

    def _schedule_renewal(self) -> None:
        if not self._is_renewal_scheduled:
            self._is_renewal_scheduled = True
            loop = asyncio.get_running_loop()
            loop.call_soon(self._renew, loop.time())

    def _renew(self, scheduled_at: float) -> None:
        self._is_renewal_scheduled = False
        turn_s = asyncio.get_running_loop().time() - scheduled_at
        growth = min(max(turn_s / _USUAL_TURN_S, 1), self._growth_max)
        self._left = int(self._budget * growth)

        while self._waiting and self._left > 0:
            _, _, cost, admission = heappop(self._waiting)
            if not admission.cancelled():
                admission.set_result(None)
                self._left -= cost

        # The admitted tasks resume before this renewal runs. One that has further work is therefore back in
        # the queue in time, and keeps its rank.
        if self._left <= self._renewal_level:
            self._schedule_renewal()
