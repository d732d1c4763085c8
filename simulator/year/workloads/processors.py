"""``log.process`` in each of its modes, and with keyed state and timers."""

from contextlib import ExitStack
from functools import partial
from typing import Any, Final

from raftlog import Output
from raftlog.config import DAY_MS
from raftlog.model.stateful import KeyState, State
from raftlog.record.types import Record
from simulator.year.workloads.workload import Workload

_TOPIC: Final = "orders"
_MODES: Final[dict[str, dict[str, Any]]] = {
    "exactly-once": {},
    "at-least-once": {"semantics": "at-least-once"},
    "at-most-once": {"semantics": "at-most-once"},
    "fixed-id": {"transactional_id": "fixed-id", "batch_size": 2},
    "by-key": {"order": "key"},
    "unordered": {"order": "none", "threads": 2},
}
"""The settings of the processors that copy their input."""
_REMINDERS: Final = "reminders"
_REMINDER_MS: Final = 10 * DAY_MS
"""A reminder can be the first thing that its processor commits after more than a week."""


async def _copy(key: bytes, given: Record[bytes] | list[Record[bytes]]) -> Output | list[Output]:
    if isinstance(given, list):
        return [Output(record.value, key=key) for record in given]
    return Output(given.value, key=key)


def _set_reminder(record: Record[bytes], state: KeyState) -> None:
    state.value, state.timer_ms = record.value, record.timestamp_ms + _REMINDER_MS


def _remind(key: bytes, state: KeyState) -> Output:
    value, state.value = state.value, None
    return Output(value, key=_REMINDERS.encode())


class Processors(Workload):
    """All processors read the same topic."""

    name = "processors"

    def set_up(self, stack: ExitStack) -> None:
        self.site.create_topic(_TOPIC, 2)
        self._copies = []
        for name, settings in _MODES.items():
            semantics = settings.get("semantics", "exactly-once")
            self._copies.append(self.add_outputs(name, name, semantics=semantics))
            self.add_processor(name, _TOPIC, partial(_copy, name.encode()), **settings)
        self._reminders = self.add_outputs(_REMINDERS, _REMINDERS)
        self.add_processor(_REMINDERS, _TOPIC, _set_reminder, state=State(_remind))

    async def feed(self) -> None:
        now_ms = self.site.now_ms
        for value in self.new_values(3):
            for copies in self._copies:
                copies.expect(value)
            self._reminders.expect(value, now_ms + _REMINDER_MS)
            await self.producer.send(_TOPIC, value, key=value, timestamp_ms=now_ms)
        await self.producer.flush()
