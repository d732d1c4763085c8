"""A mirror of a topic in another team's Kafka, and a window on the copy."""

import asyncio
import json
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from typing import Final

import raftlog
from raftlog import agg, aio
from simulator.environment.outside_kafka import SETTINGS, OutsideKafka
from simulator.year.incidents import Incident
from simulator.year.site import HOUR_MS, Site
from simulator.year.workloads.workload import Workload

_TOPIC: Final = "imports"
_MIRROR: Final = "mirror"
_WINDOW: Final = "imports-by-hour"


def _start_and_count(value: bytes) -> tuple[int, int]:
    window = json.loads(value)
    return window["start"], window["value"]


class Mirrors(Workload):
    """On a busy day, Kafka receives a few transactions. Their window closes while Kafka is quiet."""

    name = "mirrors"

    def set_up(self, stack: ExitStack) -> None:
        self._kafka = OutsideKafka(partitions=1)
        stack.enter_context(self._kafka.serving_mirrors())
        self._copies = self.site.add_results("copies of Kafka's records", _MIRROR)
        self.site.audit(_TOPIC, _WINDOW.encode(), self._copies.arrive)
        self._counts = self.add_outputs(_WINDOW, _MIRROR, _WINDOW, decode=_start_and_count)
        self.site.add_program(_MIRROR, self._copy)
        window = raftlog.windows.tumbling("1h", agg.count())
        self.add_processor(_WINDOW, _TOPIC, window, event_time=raftlog.EventTime("1h", idle="1s"))

    async def _copy(self, log: aio.Log) -> None:
        await (await log.mirror(_TOPIC, SETTINGS)).wait()

    async def feed(self) -> None:
        (partition,), now_ms = self._kafka.partitions, self.site.now_ms
        values, hour_ms = self.new_values(self.site.random.randint(2, 6)), now_ms - now_ms % HOUR_MS
        self._counts.expect((hour_ms, len(values)), hour_ms + 2 * HOUR_MS, needs_watermark=True)
        for value in values:
            self._copies.expect(value)
            partition.append(value, now_ms, _WINDOW.encode())
            partition.end += 1  # the transaction's marker
            await asyncio.sleep(0.2)

    def visit(self) -> None:
        # Kafka's retention deletes what has been copied, which the mirror must not report as a loss.
        if _MIRROR not in self.site.away:
            self._kafka.partitions[0].delete_before(self._kafka.partitions[0].end)

    def incidents(self) -> Iterable[Incident]:
        return [
            Incident("mirrored Kafka restarts", self._restart_kafka),
            Incident("a leader of mirrored Kafka is unreachable", self._cut_off_leader),
        ]

    def _cut_off_leader(self, site: Site) -> Iterator[None]:
        (partition,) = self._kafka.partitions
        partition.is_reachable = False
        yield
        partition.truncate(partition.end)  # a clean election, which begins a new leader epoch
        partition.is_reachable = True

    def _restart_kafka(self, site: Site) -> Iterator[None]:
        self._kafka.is_down = True
        yield
        self._kafka.is_down = False
