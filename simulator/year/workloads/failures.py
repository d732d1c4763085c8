"""Processors that call a service which has outages, and whose input has bursts of bad records."""

import json
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from typing import Any, Final

from raftlog import Output
from raftlog.client.admin.health import Problem
from raftlog.config import DAY_MS
from raftlog.errors import InvalidRecord
from raftlog.model.stateful import KeyState, State
from raftlog.record.types import Record
from simulator.year.dead_letters import remove_dead_letters
from simulator.year.incidents import Incident
from simulator.year.site import RETENTION, Site
from simulator.year.workloads.workload import Workload

_TOPIC: Final = "enquiries"
_SERVICE: Final = "service"
_ENRICHED: Final = "enriched"
_FOLLOWED_UP: Final = "followed-up"
_RECORDS: Final = 10
"""Up to five records or timers that fail alone for minutes count as bad, so a busy day has more."""
_SKIPPED_EVERY: Final = 5
_FOLLOW_UP_MS: Final = DAY_MS // 2
_BURST: Final = (6, 40)
_BURST_CHANCE: Final = 0.3


class Failures(Workload):
    """Every good record must be processed exactly once, and every bad one must become a dead letter.

    One processor calls the service for most records, and skips the others. The second calls it from timers.
    """

    name = "failures"

    def set_up(self, stack: ExitStack) -> None:
        self.site.create_topic(_TOPIC)
        self.site.create_topic(f"{_TOPIC}.dead", retention_ms=RETENTION)
        self._is_down = False
        self._bad: list[bytes] = []
        parsing: dict[str, Any] = {"value_deserializer": json.loads, "dead_letter_on": InvalidRecord}
        self._enriched = self.add_outputs(_ENRICHED, _ENRICHED, _SERVICE)
        self.add_processor(_ENRICHED, _TOPIC, self._enrich, **parsing)
        self._followed_up = self.add_outputs(_FOLLOWED_UP, _FOLLOWED_UP, _SERVICE)
        state = State(self._follow_up)
        self.add_processor(_FOLLOWED_UP, _TOPIC, self._remember, state=state, **parsing)

    def _call_service(self, name: str, value: bytes) -> Output:
        if self._is_down:
            raise RuntimeError("the request failed") from ConnectionRefusedError()
        return Output(value, key=name.encode())

    def _enrich(self, record: Record[int]) -> Output | None:
        return self._call_service(_ENRICHED, record.key or b"") if record.value else None

    def _remember(self, record: Record[int], state: KeyState) -> None:
        state.timer_ms = record.timestamp_ms + _FOLLOW_UP_MS

    def _follow_up(self, key: bytes, state: KeyState) -> Output:
        return self._call_service(_FOLLOWED_UP, key)

    async def feed(self) -> None:
        rng, now_ms = self.site.random, self.site.now_ms
        if rng.random() < _BURST_CHANCE:
            self.site.counts["bursts of bad records"] += 1
            for key in self.new_values(rng.randint(*_BURST)):
                self._bad.append(b"<html>%s" % key)
                await self.producer.send(_TOPIC, self._bad[-1], key=key)
        for number, key in enumerate(self.new_values(_RECORDS)):
            if number % _SKIPPED_EVERY:
                self._enriched.expect(key)
            self._followed_up.expect(key, now_ms + _FOLLOW_UP_MS)
            await self.producer.send(_TOPIC, b"%d" % (number % _SKIPPED_EVERY), key=key, timestamp_ms=now_ms)
        await self.producer.flush()

    def visit(self) -> None:
        if self._bad and not self._is_held_up():
            remove_dead_letters(self.site, _TOPIC, 2 * self._bad)  # one for each processor
            self._bad = []

    def _is_held_up(self) -> bool:
        return not self.site.away.isdisjoint({_ENRICHED, _FOLLOWED_UP, _SERVICE})

    def explains(self, problem: Problem) -> bool:
        return problem.kind == "dead" and _TOPIC in problem.what and bool(self._bad)

    def incidents(self) -> Iterable[Incident]:
        return (
            Incident("service fails briefly", self._lose_service),
            Incident("service is down", self._lose_service, True, may_report=("processor", "stalled")),
        )

    def _lose_service(self, site: Site) -> Iterator[None]:
        self._is_down = True
        site.away.add(_SERVICE)
        yield
        self._is_down = False
        site.away.remove(_SERVICE)
