"""A regrouped window over old records, whose sparse partition has to wait for the dense one."""

import itertools
import json
from contextlib import ExitStack
from typing import Final

import raftlog
from simulator.year.site import HOUR_MS
from simulator.year.workloads.workload import Workload

_TOPIC: Final = "meter-history"
_METER: Final = "replay-meter"
_RECORDS: Final = (6, 3)
"""The number of records that each partition has in an hour."""


class Replays(Workload):
    """On each busy day, one more hour of history arrives. Its last records close that hour's window."""

    name = "replays"

    def set_up(self, stack: ExitStack) -> None:
        self.site.create_topic(_TOPIC, len(_RECORDS))
        self._starts = itertools.count((self.site.now_ms // HOUR_MS - 48) * HOUR_MS, HOUR_MS)
        self._windows = self.add_outputs(_METER, _METER, decode=lambda value: json.loads(value)["start"])
        window, time = raftlog.windows.tumbling("1h", raftlog.agg.count()), raftlog.EventTime(0)
        self.add_processor(_METER, raftlog.regroup(_TOPIC), window, event_time=time, batch_records=1)

    async def feed(self) -> None:
        self._windows.expect(start := next(self._starts))
        for partition, count in enumerate(_RECORDS):
            for number in range(1, count + 1):
                at = start + number * HOUR_MS // count
                await self.producer.send(_TOPIC, b"{}", _METER.encode(), (), partition, at)
        await self.producer.flush()
