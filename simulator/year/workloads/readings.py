"""Windows with little lateness, whose producer keeps producing while the brokers are down."""

import asyncio
import json
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from typing import Final

import raftlog
from simulator.environment.sim_cluster import broker_name
from simulator.year.incidents import Incident
from simulator.year.site import Site
from simulator.year.workloads.workload import Workload

_TOPIC: Final = "readings"
_METER: Final = "meter"
_HOPS: Final = "hops"
_IDLE_S: Final = 6.0
"""This exceeds a brief incident, during which the producer may be waiting for a broker that is cut off."""
_RETURN_S: Final = 3.0
_SETTLE_S: Final = _IDLE_S + 2.0
"""The leap of the clocks counts as an outage, after which the watermark is held back for ``idle``. An outage
that began within that time could not make a reading late, whether or not it counted as idleness.
"""


def _start_and_count(value: bytes) -> tuple[int, int]:
    window = json.loads(value)
    return window["start"], window["value"]


class Readings(Workload):
    """A meter sends a reading in every second, from just before each brief incident until its end."""

    name = "readings"

    def set_up(self, stack: ExitStack) -> None:
        self.site.create_topic(_TOPIC)
        self._counts = self.add_outputs(_METER, _METER, decode=_start_and_count)
        window = raftlog.windows.tumbling("500ms", raftlog.agg.count())
        event_time = raftlog.EventTime("1s", idle=_IDLE_S)
        self.add_processor(_METER, _TOPIC, window, event_time=event_time)
        # Silence closes only the tumbling window of the newest record, but any hopping window. Only hopping
        # windows therefore lose readings if an outage is mistaken for silence.
        self._hops = self.add_outputs(_HOPS, _HOPS, decode=_start_and_count)
        hopping = raftlog.windows.hopping("500ms", "250ms", raftlog.agg.count(), key=lambda *_: b"hops")
        self.add_processor(_HOPS, _TOPIC, hopping, event_time=event_time)

    async def feed(self) -> None:
        while self.site.is_in_brief_incident:
            now_ms = self.site.now_ms
            self._counts.expect((now_ms - now_ms % 500, 1))
            for before_ms in (0, 250):
                self._hops.expect((now_ms - now_ms % 250 - before_ms, 1))
            await self.producer.send(_TOPIC, b"{}", key=_METER.encode(), timestamp_ms=now_ms)
            await asyncio.sleep(1.0)
        await self.producer.flush()

    def incidents(self) -> Iterable[Incident]:
        return [Incident("outage outlasts idle", self._stop_brokers)]

    def _stop_brokers(self, site: Site) -> Iterator[None]:
        """Stop the brokers for longer than ``idle``, and let the meter return after the window's worker."""
        cluster = site.cluster
        site.run_for(_SETTLE_S)
        victims = [each for each in cluster.disks if site.may_restart(broker_name(each))]
        for broker_id in victims:
            cluster.kill_broker(broker_id)
        site.run_for(_IDLE_S)
        yield
        cluster.network.partition([self.writer], list(map(broker_name, cluster.disks)))
        # The window's worker continues as soon as a majority of the brokers is back. A broker may need
        # seconds to start, so reconnect the meter before starting the last broker. Otherwise the meter could
        # be cut off for longer than `idle`, and its records would be late.
        for broker_id in victims[:-1]:
            cluster.start_broker(broker_id)
        site.run_for(_RETURN_S)
        cluster.network.heal(self.writer)
        cluster.start_broker(victims[-1])
