"""Windows with named aggregates. They are ordinary windows, whose ``add`` comes from an ``AggregateSet``."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from raftlog import serde as serdes
from raftlog.client.work.work import Work
from raftlog.processing.state.aggregate_set import AggregateSet
from raftlog.processing.state.aggregates import result_of
from raftlog.processing.state.operator import LATE, Scope
from raftlog.processing.state.window_operators import (
    FixedWindows,
    Rekey,
    SessionWindows,
    WindowOperator,
)
from raftlog.record.fields import FieldReader
from raftlog.record.time_field import TimeField
from raftlog.record.types import Record

IDENTITY_START: Final = "the aggregates "
"""Release 1.2 does not take such an identity for a window's, so its ``log.state`` shows no stored forms."""
BATCH_RECORDS: Final = 10_000
"""The default of ``batch_records``. Each entry is decoded once for a batch, so large batches cost less."""


class NamedWindows(WindowOperator):
    """What fixed windows and sessions with named aggregates have in common."""

    needs_new_format = True
    converts_main_entries = False
    aggregates: AggregateSet
    _result_of = staticmethod(result_of)

    def check(self, work: Work) -> None:
        """Raise ConfigError if the time field contains a field of the aggregates, or the reverse."""
        time = work.config.event_time
        if time is not None and isinstance(time.timestamp, TimeField):
            FieldReader([*self.aggregates.reader.fields, time.timestamp.field])

    def adopts(self, value: bytes) -> bool:
        """Return False, because release 1.1 has no named aggregates."""
        return False

    def dead_letter_value(self, slot: bytes, value: bytes) -> bytes:
        """Return the failed window as a list of [start, end, result]."""
        rows = self._codec.decode_list(super().dead_letter_value(slot, value))
        return self._codec.encode_list([[start, end, result_of(each)] for start, end, each in rows])


class NamedFixedWindows(NamedWindows, FixedWindows):
    """Tumbling and hopping windows with named aggregates."""

    def __init__(
        self,
        shape: tuple[int, int, int, str | None],
        aggregates: AggregateSet,
        key: Rekey | None,
        early: bool,
    ) -> None:
        super().__init__(*shape, aggregates.add, aggregates.empty, serdes.json, key, early)
        self.aggregates = aggregates

    @property
    def identity(self) -> str:
        """The aggregates, and the identity of the windows."""
        return f"{IDENTITY_START}{self.aggregates.identity} of {super().identity}"

    def on_record(self, scope: Scope, record: Record) -> Any:
        """Add a record to those of its windows that are open, and parse it only once for all of them."""
        plan = self.plan(record.timestamp_ms)
        if plan[-1].bounds[-1][1] <= scope.watermark:
            return LATE
        fields = self.aggregates.reader.read(scope.deserialized(record).value)
        return self._add_to_plan(scope, plan, partial(self.aggregates.add_fields, fields), record)


class NamedSessionWindows(NamedWindows, SessionWindows):
    """Sessions with named aggregates."""

    def __init__(self, gap_ms: int, aggregates: AggregateSet, key: Rekey | None, early: bool) -> None:
        super().__init__(gap_ms, aggregates.merge, aggregates.add, aggregates.empty, serdes.json, key, early)
        self.aggregates = aggregates

    @property
    def identity(self) -> str:
        """The aggregates, and the identity of the windows."""
        return f"{IDENTITY_START}{self.aggregates.identity} of {super().identity}"
