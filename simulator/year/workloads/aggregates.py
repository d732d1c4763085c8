"""A window with named aggregates, whose records have their time in a field and are sometimes bad."""

from __future__ import annotations

import json
from contextlib import ExitStack
from datetime import UTC, datetime
from typing import Any, Final

import raftlog
from raftlog import agg
from raftlog.client.admin.health import Problem
from simulator.year.dead_letters import remove_dead_letters
from simulator.year.site import HOUR_MS, RETENTION
from simulator.year.workloads.workload import Workload

_TOPIC: Final = "receipts"
_REVENUE: Final = "takings"
_AGGREGATES: Final = {
    "orders": agg.count(),
    "revenue": agg.sum("order.cents"),
    "average": agg.mean("order.cents"),
    "buyers": agg.distinct("buyer"),
}
_BAD_CHANCE: Final = 0.3


def _start_and_results(value: bytes) -> tuple[Any, ...]:
    window = json.loads(value)
    return window["start"], *(window["value"][name] for name in _AGGREGATES)


class Aggregates(Workload):
    """On a busy day, a new shop has a few orders. They count in two windows, which close while it is idle."""

    name = "aggregates"

    def set_up(self, stack: ExitStack) -> None:
        self.site.create_topic(_TOPIC)
        self.site.create_topic(f"{_TOPIC}.dead", retention_ms=RETENTION)
        self._bad: list[bytes] = []
        self._results = self.add_outputs(_REVENUE, _REVENUE, decode=_start_and_results)
        window = raftlog.windows.hopping("2h", "1h", _AGGREGATES, key=lambda *_: _REVENUE.encode())
        self.add_processor(_REVENUE, _TOPIC, window, event_time=raftlog.EventTime("1h", "at", idle="1s"))

    async def feed(self) -> None:
        rng, now_ms, (shop,) = self.site.random, self.site.now_ms, self.new_values(1)
        if rng.random() < _BAD_CHANCE:
            self.site.counts["invalid fields"] += 1
            self._bad.append(b'{"at":%d,"order":{"cents":"12"},"buyer":0}' % now_ms)
            await self.producer.send(_TOPIC, self._bad[-1], key=shop)
        prices = [rng.randrange(10_000) for _ in range(rng.randint(2, 8))]
        results = len(prices), sum(prices), sum(prices) / len(prices), 2
        hour_ms = now_ms - now_ms % HOUR_MS
        for start_ms in (hour_ms - HOUR_MS, hour_ms):
            self._results.expect((start_ms, *results), start_ms + 3 * HOUR_MS, needs_watermark=True)
        times = now_ms, datetime.fromtimestamp(now_ms / 1000, UTC).isoformat()
        for number, cents in enumerate(prices):
            order = {"at": rng.choice(times), "order": {"cents": cents}, "buyer": number % 2}
            await self.producer.send(_TOPIC, json.dumps(order).encode(), key=shop)
        await self.producer.flush()

    def visit(self) -> None:
        if self._bad and _REVENUE not in self.site.away:
            remove_dead_letters(self.site, _TOPIC, self._bad)
            self._bad = []

    def explains(self, problem: Problem) -> bool:
        return problem.kind == "dead" and _TOPIC in problem.what and bool(self._bad)
