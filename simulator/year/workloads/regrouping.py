"""A pipeline with a regrouping by a field, a join with a table, and a window over all keys.

The join and the window grow to more partitions early in the year, and later versions ask for fewer.
"""

import json
from contextlib import ExitStack
from typing import Final

import raftlog
from raftlog import aio
from raftlog.record.types import Record
from simulator.year.site import HOUR_MS, OUTPUTS
from simulator.year.workloads.windows import EVENT_TIME
from simulator.year.workloads.workload import CONSUMER, Workload

_PURCHASES: Final = "purchases"
_PRICES: Final = "item-prices"
_REVENUE: Final = "revenue"
_PARTITIONS: Final = (None, 2, None, 1)


def _price(purchase: Record[bytes], price: Record[bytes]) -> raftlog.Output:
    return raftlog.Output(price.value, key=_REVENUE.encode())


def _add(total: int, price: Record[bytes]) -> int:
    return total + int(price.value or b"")


def _start_and_total(value: bytes) -> tuple[int, int]:
    window = json.loads(value)
    return window["start"], window["value"]


class Regrouping(Workload):
    """On a busy day, two items get new prices, and three new customers buy them. Gifts are left out."""

    name = "regrouping"

    def set_up(self, stack: ExitStack) -> None:
        for topic in (_PURCHASES, _PRICES):
            self.site.create_topic(topic)
        self._revenue = self.add_outputs(_REVENUE, _REVENUE, decode=_start_and_total)
        self._version = 0
        self._edit = self.add_edited_processor(_REVENUE, self._start_version)

    def _start_version(self, log: aio.Log) -> aio.Processing:
        partitions = _PARTITIONS[self._version % len(_PARTITIONS)]
        paid = raftlog.regroup(
            _PURCHASES,
            key="item",
            where=lambda purchase: b"gift" not in (purchase.value or b""),
            partitions=partitions,
        )
        join = raftlog.joins.as_of(_price)
        priced = raftlog.regroup([paid, raftlog.regroup(_PRICES)], join, partitions=partitions)
        window = raftlog.windows.tumbling("1h", _add, 0)
        return log.process(priced, OUTPUTS, _REVENUE, window, event_time=EVENT_TIME, consumer=CONSUMER)

    async def feed(self) -> None:
        now_ms = self.site.now_ms
        hour_ms = now_ms - now_ms % HOUR_MS
        prices, items = {b"tea": 100 + self.site.day, b"jam": 500 + self.site.day}, (b"tea", b"tea", b"jam")
        total = sum(prices[each] for each in items)
        self._revenue.expect((hour_ms, total), hour_ms + 2 * HOUR_MS, needs_watermark=True)
        for item, price in prices.items():
            await self.producer.send(_PRICES, b"%d" % price, key=item, timestamp_ms=now_ms)
        for customer, item in zip(self.new_values(3), items, strict=True):
            await self.producer.send(_PURCHASES, b'{"item": "%s"}' % item, key=customer, timestamp_ms=now_ms)
        await self.producer.send(_PURCHASES, b'{"item": "tea", "gift": true}', timestamp_ms=now_ms)
        await self.producer.flush()
        self._version += 1
        self._edit()
