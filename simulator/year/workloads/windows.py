"""Pipelines in event time: windows, an interval join, and a window behind a hand-built stage."""

import json
import operator
from contextlib import ExitStack
from typing import Final

import raftlog
from raftlog.record.types import Record
from simulator.year.site import HOUR_MS, OUTPUTS
from simulator.year.workloads.workload import Workload

EVENT_TIME: Final = raftlog.EventTime("1h", idle="1s")
"""No incident delays a record by an hour. A leap of the clocks is not observed silence, so the watermark
passes a visit's records only when the next visit has lasted for ``idle``.
"""
_CLICKS: Final = "clicks"
_SALES: Final = "sales"
_BY_PAGE: Final = "by-page"
_PANES: Final = 32
_PANE_MS: Final = 2 * HOUR_MS // _PANES
_PAGE: Final = b"home"


def _count(count: int, record: Record[bytes]) -> int:
    return count + 1


def _to_page(record: Record[bytes]) -> raftlog.Output:
    return raftlog.Output(record.value, key=_PAGE)


def _pair(click: Record[bytes], sale: Record[bytes] | None) -> raftlog.Output:
    return raftlog.Output(b"%s %s" % (click.value, b"nothing" if sale is None else sale.value), key=b"pairs")


def _start_and_count(value: bytes) -> tuple[int, int]:
    window = json.loads(value)
    return window["start"], window["value"]


class Windows(Workload):
    """On a busy day, one new user clicks once, and another clicks twice and buys something."""

    name = "windows"

    def set_up(self, stack: ExitStack) -> None:
        windows = raftlog.windows
        for topic in (_CLICKS, _SALES, _BY_PAGE):
            self.site.create_topic(topic)

        self._sessions = self.add_outputs("sessions", "sessions", decode=_start_and_count)
        sessions = windows.session("1h", _count, 0, merge=operator.add, key=lambda *_: b"sessions")
        self.add_processor("sessions", _CLICKS, sessions, event_time=EVENT_TIME)

        self._pairs = self.add_outputs("pairs", "pairs")
        join = raftlog.joins.interval(_pair, before=0, after="1h", how="left")
        self.add_processor("pairs", [_CLICKS, _SALES], join, event_time=EVENT_TIME)

        self._pages = self.add_outputs("pages", _BY_PAGE, "pages", decode=_start_and_count)
        forwarding = raftlog.EventTime("1h", idle="1s", forward=True)
        self.add_processor(_BY_PAGE, _CLICKS, _to_page, sink=_BY_PAGE, event_time=forwarding)
        hopping = windows.hopping("2h", "1h", _count, 0, key=lambda *_: b"pages")
        self.add_processor("pages", _BY_PAGE, hopping, event_time=raftlog.EventTime("upstream"))

        self._panes = self.add_outputs("panes", _BY_PAGE, "panes", decode=_start_and_count)
        panes = windows.hopping("2h", f"{_PANE_MS}ms", raftlog.agg.count(), key=lambda *_: b"panes")
        self.add_processor("panes", _BY_PAGE, panes, event_time=raftlog.EventTime("upstream"))

        self._so_far = self.site.add_results("so-far", "so-far")
        self.site.audit(OUTPUTS, b"so-far", self._note_so_far)
        early = windows.tumbling("1h", raftlog.agg.count(), key=lambda *_: b"so-far", early="batch")
        self.add_processor("so-far", _SALES, early, event_time=EVENT_TIME)

    def _note_so_far(self, value: bytes) -> None:
        # After an outage, a window may open and close in one transaction, and then has no early result. Each
        # window has one sale, so an early result with another count is reported as unexpected.
        if (window := json.loads(value))["final"] or window["value"] != 1:
            self._so_far.arrive(_start_and_count(value))

    async def feed(self) -> None:
        now_ms = self.site.now_ms
        hour_ms = now_ms - now_ms % HOUR_MS
        # A result is due when the watermark, which is an hour behind the clock, passes the window's end.
        self._pages.expect((hour_ms - HOUR_MS, 3), hour_ms + 2 * HOUR_MS, needs_watermark=True)
        self._pages.expect((hour_ms, 3), hour_ms + 3 * HOUR_MS, needs_watermark=True)
        for number in range(_PANES):
            start_ms = now_ms - now_ms % _PANE_MS - number * _PANE_MS
            self._panes.expect((start_ms, 3), start_ms + 3 * HOUR_MS, needs_watermark=True)
        self._so_far.expect((hour_ms, 1), hour_ms + 2 * HOUR_MS, needs_watermark=True)
        visitor, buyer, sale = self.new_values(3)
        for user, clicks in ((visitor, 1), (buyer, 2)):
            self._sessions.expect((now_ms, clicks), now_ms + 2 * HOUR_MS, needs_watermark=True)
            for click in self.new_values(clicks):
                if user == buyer:
                    self._pairs.expect(b"%s %s" % (click, sale))
                else:
                    self._pairs.expect(b"%s nothing" % click, now_ms + 2 * HOUR_MS, needs_watermark=True)
                await self.producer.send(_CLICKS, click, key=user, timestamp_ms=now_ms)
        await self.producer.send(_SALES, sale, key=buyer, timestamp_ms=now_ms)
        await self.producer.flush()
