"""A regrouped window with ``idle``, whose records arrive long after their time."""

import itertools
import json
from contextlib import ExitStack
from typing import Final

import raftlog
from simulator.year.workloads.workload import Workload

_TOPIC: Final = "device-uploads"
_DEVICE: Final = "device"
_WINDOW_MS: Final = 500


class Uploads(Workload):
    """On each busy day, a device uploads the next window's record. The silence between two uploads must close
    the last window and no later one, and the pipeline must wake up from its rest.
    """

    name = "uploads"

    def set_up(self, stack: ExitStack) -> None:
        self.site.create_topic(_TOPIC)
        self._starts = itertools.count(self.site.now_ms // 1000 * 1000 - 86_400_000, _WINDOW_MS)
        self._windows = self.add_outputs(_DEVICE, _DEVICE, decode=lambda value: json.loads(value)["start"])
        window = raftlog.windows.tumbling(f"{_WINDOW_MS}ms", raftlog.agg.count())
        self.add_processor(
            _DEVICE, raftlog.regroup(_TOPIC), window, event_time=raftlog.EventTime("1s", idle="2s")
        )

    async def feed(self) -> None:
        self._windows.expect(start := next(self._starts))
        await self.producer.send(_TOPIC, b"{}", key=_DEVICE.encode(), timestamp_ms=start)
        await self.producer.flush()
