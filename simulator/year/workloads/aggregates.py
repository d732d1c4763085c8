"""A window with changing aggregates, whose records have their time in a field and are sometimes bad."""

import asyncio
import json
from contextlib import ExitStack
from datetime import UTC, datetime
from typing import Any, Final

import raftlog
from raftlog import agg, aio
from raftlog.client.admin.health import Problem
from raftlog.errors import InvalidRecord
from simulator.year.dead_letters import remove_dead_letters
from simulator.year.site import HOUR_MS, OUTPUTS, RETENTION
from simulator.year.workloads.workload import CONSUMER, Workload

_TOPIC: Final = "receipts"
_REVENUE: Final = "takings"
_AGGREGATES: Final = {
    "orders": agg.count(),
    "revenue": agg.sum("order.cents"),
    "average": agg.mean("order.cents"),
    "buyers": agg.distinct("buyer"),
    "visitors": agg.approx_distinct("buyer", optional=True),
}
_CHANGING: Final = agg.count("buyer"), agg.count("order.cents")
"""Each version has one of these. Its result must be null or the number of orders, and never a part of it."""
_BAD_CHANCE: Final = 0.3


def _start_and_results(value: bytes) -> tuple[Any, ...]:
    window = json.loads(value)
    is_whole = window["value"]["changing"] in (None, window["value"]["orders"])
    return window["start"], is_whole, *(window["value"][name] for name in _AGGREGATES)


class Aggregates(Workload):
    """On a busy day, a new shop has a few orders. They count in two windows, which close while it is idle."""

    name = "aggregates"

    def set_up(self, stack: ExitStack) -> None:
        self.site.create_topic(_TOPIC)
        self.site.create_topic(f"{_TOPIC}.dead", retention_ms=RETENTION)
        self._bad: list[bytes] = []
        self._results = self.add_outputs(_REVENUE, _REVENUE, decode=_start_and_results)
        self._version = 0
        self._edit = self.add_edited_processor(_REVENUE, self._start_version)

    def _start_version(self, log: aio.Log) -> aio.Processing:
        time = raftlog.EventTime("1h", "at", idle="1s")
        named = _AGGREGATES | {"changing": _CHANGING[self._version % 2]}
        window = raftlog.windows.hopping("2h", "1h", named, key=lambda *_: _REVENUE.encode())
        return log.process(
            _TOPIC,
            OUTPUTS,
            _REVENUE,
            window,
            event_time=time,
            consumer=CONSUMER,
            dead_letter_on=InvalidRecord,
        )

    async def _change_aggregates(self) -> None:
        """Replace the version between two orders. The pauses let each version process some of them."""
        await asyncio.sleep(0.5)
        self.site.counts["changes of aggregates"] += 1
        self._version += 1
        self._edit()
        await asyncio.sleep(0.5)

    async def feed(self) -> None:
        rng, now_ms, (shop,) = self.site.random, self.site.now_ms, self.new_values(1)
        if rng.random() < _BAD_CHANCE:
            self.site.counts["invalid fields"] += 1
            self._bad.append(b'{"at":%d,"order":{"cents":"12"},"buyer":0}' % now_ms)
            await self.producer.send(_TOPIC, self._bad[-1], key=shop)
        prices = [rng.randrange(10_000) for _ in range(rng.randint(2, 8))]
        results = True, len(prices), sum(prices), sum(prices) / len(prices), 2, 2
        hour_ms = now_ms - now_ms % HOUR_MS
        for start_ms in (hour_ms - HOUR_MS, hour_ms):
            self._results.expect((start_ms, *results), start_ms + 3 * HOUR_MS, needs_watermark=True)
        times = now_ms, datetime.fromtimestamp(now_ms / 1000, UTC).isoformat()
        for number, cents in enumerate(prices):
            order = {"at": rng.choice(times), "order": {"cents": cents}, "buyer": number % 2}
            await self.producer.send(_TOPIC, json.dumps(order).encode(), key=shop)
            if number == 0:
                await self._change_aggregates()
        await self.producer.flush()

    def visit(self) -> None:
        if self._bad and _REVENUE not in self.site.away:
            remove_dead_letters(self.site, _TOPIC, self._bad)
            self._bad = []

    def explains(self, problem: Problem) -> bool:
        return problem.kind == "dead" and _TOPIC in problem.what and bool(self._bad)
