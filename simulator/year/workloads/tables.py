"""A compacted topic whose keys come and go, with a lookup table and a join that follow it."""

import asyncio
from contextlib import ExitStack
from typing import Final

import raftlog
from raftlog import aio
from raftlog.client.admin.health import Problem
from raftlog.record.types import Record
from simulator.checks.observed_state import Violation
from simulator.year.site import HOUR_MS, OPERATOR
from simulator.year.workloads.windows import EVENT_TIME
from simulator.year.workloads.workload import Workload

_PRICES: Final = "prices"
_PURCHASES: Final = "unpriced"
_PRICED: Final = "priced"
_LOOKUP: Final = "lookup"
_ROWS: Final = 2
_RESPONSE_S: Final = 0.1
_COMPACTION_S: Final = 30.0
"""Within this time, the leader compacts, and learns that its followers have switched to the result."""
_VISITS_TO_ACKNOWLEDGE: Final = 2
"""The number of visits after the join's return in which an operator acknowledges its missed deletions."""


def _price(purchase: Record[bytes], price: Record[bytes] | None) -> raftlog.Output:
    value = b"%s %s" % (purchase.value, b"unknown" if price is None else price.value)
    return raftlog.Output(value, key=_PRICED.encode())


class Tables(Workload):
    """Each busy day adds a product and deletes the oldest. A reader that is away misses the tombstone."""

    name = "tables"

    def set_up(self, stack: ExitStack) -> None:
        site = self.site
        # Compaction runs in every visit, as it would if the topic were busy.
        site.create_topic(_PRICES, cleanup_policy="compact", max_compaction_lag_ms="1h")
        site.create_topic(_PURCHASES)
        self._prices: dict[bytes, bytes] = {}
        self._deleted: list[bytes] = []
        self._table: aio.Table | None = None
        self._visits_since_away = _VISITS_TO_ACKNOWLEDGE
        site.add_program(_LOOKUP, self._keep_table)
        self._priced = self.add_outputs(_PRICED, _PRICED)
        join = raftlog.joins.as_of(_price, how="left")
        self.add_processor(_PRICED, [_PURCHASES, _PRICES], join, event_time=EVENT_TIME)

    async def _keep_table(self, log: aio.Log) -> None:
        self._table = None
        async with log.table(_PRICES) as self._table:
            await asyncio.Event().wait()

    async def feed(self) -> None:
        now_ms = self.site.now_ms
        product, price = self.new_values(2)
        self._prices[product] = price
        await self.producer.send(_PRICES, price, key=product, timestamp_ms=now_ms - 1)
        if _LOOKUP in self.site.away:
            # A suspended reader still has a fetch in flight, whose response must not include the tombstone.
            await self.producer.flush()
            await asyncio.sleep(_RESPONSE_S)
        if len(self._prices) > _ROWS:
            self._deleted.append(next(iter(self._prices)))
            del self._prices[self._deleted[-1]]
            await self.producer.send(_PRICES, None, key=self._deleted[-1], timestamp_ms=now_ms - 1)
        # Compaction removes the history that a join would need for the purchases in its backlog.
        if _PRICED not in self.site.away:
            for product in (*self._prices, *self._deleted[-6:]):
                (purchase,) = self.new_values(1)
                result = b"%s %s" % (purchase, self._prices.get(product, b"unknown"))
                self._priced.expect(result, now_ms + HOUR_MS, needs_watermark=True)
                await self.producer.send(_PURCHASES, purchase, key=product, timestamp_ms=now_ms)
        await self.producer.flush()

    def explains(self, problem: Problem) -> bool:
        # A join that was away reports the rows that it has removed when it rebuilt its table.
        is_about_join = problem.kind == "skipped" and problem.what.startswith(f"group {_PRICED} ")
        return is_about_join and self._visits_since_away < _VISITS_TO_ACKNOWLEDGE

    def visit(self) -> None:
        self._visits_since_away = 0 if _PRICED in self.site.away else self._visits_since_away + 1
        if 0 < self._visits_since_away <= _VISITS_TO_ACKNOWLEDGE:
            self._acknowledge()
        if self._deleted and not self.site.away.isdisjoint({_LOOKUP, _PRICED}):
            # Only a later compaction removes a tombstone, and each compaction needs a new record.
            self.site.run(self.writer, self._repeat_newest_price())
            self.site.run_for(_COMPACTION_S)
        if _LOOKUP not in self.site.away:
            self.site.wait(lambda: [_LOOKUP] if self._table is None else [], "table does not open")
            rows = self.site.run(_LOOKUP, self._read_table())
            if rows != self._prices:
                raise Violation(f"wrong result: the lookup table has {rows}, expected {self._prices}")

    async def _repeat_newest_price(self) -> None:
        product, price = next(reversed(self._prices.items()))
        await self.producer.send(_PRICES, price, key=product, timestamp_ms=self.site.now_ms)
        await self.producer.flush()

    def _acknowledge(self) -> None:
        site, log = self.site, self.site.connect(OPERATOR)
        for loss in site.run(OPERATOR, log.describe_cluster()).losses or ():
            if loss.group == _PRICED:
                site.run(OPERATOR, log.acknowledge(loss.id))
                site.counts["losses acknowledged"] += 1

    async def _read_table(self) -> dict[bytes, bytes]:
        assert self._table is not None
        await self._table.catch_up()
        return dict(self._table)
