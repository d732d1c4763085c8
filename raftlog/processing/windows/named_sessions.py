"""Sessions with named aggregates.

A step takes the sessions that its records touch out of the state (``session_entries``), adds the records to
them at once, and puts them back. A session whose timer is due counts as closed, so the timers can wait.
"""

from bisect import bisect_left, insort
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice
from operator import attrgetter
from typing import Any, Final

from raftlog import serde as serdes
from raftlog.client.work.runner import Raised
from raftlog.client.work.work import Output
from raftlog.model.stateful import FOREVER
from raftlog.processing.aggregates.aggregate_set import AggregateSet
from raftlog.processing.aggregates.aggregates import Column
from raftlog.processing.aggregates.blocks import Block
from raftlog.processing.engine.operator import LATE, Scope
from raftlog.processing.engine.step import Step
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.item import Item
from raftlog.processing.stored_state.layout import split_address, time_slot
from raftlog.processing.stored_state.store import Store
from raftlog.processing.windows.closing import close_each
from raftlog.processing.windows.earlier_formats import convert_sessions
from raftlog.processing.windows.named_windows import EARLY_TEMPLATE, NamedWindows
from raftlog.processing.windows.session_entries import SLOT_BYTES, put_session, sessions_from, take_session
from raftlog.processing.windows.window_operators import Early, Rekey, SessionWindows
from raftlog.record.types import Record

_END: Final = attrgetter("end")


@dataclass(slots=True, eq=False)
class _Session:
    key: bytes
    start: int
    end: int
    next_start: int = FOREVER
    """The start of the key's next session, as of the last search for this one."""


class _TakenSessions:
    """A :class:`~.partition.Buffer` of the sessions that a step has taken out of the state."""

    def __init__(self, gap_ms: int, aggregates: AggregateSet, store: Store, bytes_max: int) -> None:
        self.until = FOREVER
        self._gap_ms = gap_ms
        self._aggregates = aggregates
        self._store = store
        self._bytes_max = bytes_max
        self._clear()

    def _clear(self) -> None:
        self._totals = self._aggregates.totals()
        self._by_key: dict[bytes, list[_Session]] = {}
        self._latest: dict[bytes, _Session] = {}
        """The session of each key's latest record."""
        self._unloaded: dict[_Session, dict[str, Any]] = {}
        self._originals: list[tuple[bytes, int, int, dict[str, Any]]] = []
        self._added: list[tuple[Column, Column, Column, Sequence[Column]]] = []

    def bounds_with(self, key: bytes, at: int, watermark: int) -> tuple[int, int] | None:
        """Return the bounds that a record's session would have, or None if it is late. This changes
        nothing.
        """
        lowest_end = max(at, watermark + 1)
        end = at + self._gap_ms
        taken = self._by_key.get(key, [])
        nearest = taken[bisect_left(taken, lowest_end, key=_END) :][:3]
        candidates = [(each.start, each.end) for each in nearest]
        candidates += islice(sessions_from(self._store, key, lowest_end), 3)
        touched = [bounds for bounds in candidates if bounds[0] <= end]
        if not touched and end <= watermark:
            return None
        starts, ends = zip((at, end), *touched, strict=True)
        return min(starts), max(ends)

    def _touched(self, key: bytes, at: int, watermark: int) -> tuple[list[_Session], int]:
        """Return the open sessions that a record touches, and the start of the one after them."""
        lowest_end = max(at, watermark + 1)
        taken = self._by_key.setdefault(key, [])
        next_start = FOREVER
        ends = []
        for start, end in sessions_from(self._store, key, lowest_end):
            if start > at + self._gap_ms:
                next_start = start
                break
            ends.append(end)
        for end in ends:
            start, _, forms = take_session(self._store, key, time_slot(end))
            session = _Session(key, start, end)
            insort(taken, session, key=_END)
            self._unloaded[session] = forms
            self._originals.append((key, start, end, forms))

        touched: list[_Session] = []
        for index in range(bisect_left(taken, lowest_end, key=_END), len(taken)):
            if taken[index].start > at + self._gap_ms:
                return touched, min(next_start, taken[index].start)
            touched.append(taken[index])
        return touched, next_start

    def add(self, keys: Column, times: Column, watermarks: Column, fields: Sequence[Column]) -> list[int]:
        """Add records to their sessions, given the watermark that each meets. Return the late positions."""
        self._added.append((keys, times, watermarks, fields))
        gap_ms = self._gap_ms
        latest = self._latest
        sessions: list[_Session | None] = []
        late = []
        added_until = 0

        for key, at, watermark in zip(keys, times, watermarks, strict=True):
            session = latest.get(key)
            end = at + gap_ms
            # Usually the record only extends the session of the key's previous record.
            if session and session.start <= at <= session.end > watermark and end < session.next_start:
                session.end = max(session.end, end)
                sessions.append(session)
                continue

            touched, next_start = self._touched(key, at, watermark)
            if not touched and end <= watermark:
                late.append(len(sessions))
                sessions.append(None)
                continue

            session = latest[key] = touched[0] if touched else _Session(key, at, end)
            sessions.append(session)
            if not touched:
                insort(self._by_key[key], session, key=_END)
            for other in touched[1:]:
                # Sums are merged after the record that connects the sessions has been added to the first.
                self._add_rows(sessions, times, fields, added_until)
                added_until = len(sessions)
                self._totals.add(Block([session], self._totals.tables([self._totals.numbers[other]])))  # type: ignore[list-item]
                self._by_key[key].remove(other)
            session.start = min(session.start, at)
            session.end = max(end, touched[-1].end if touched else end)
            session.next_start = next_start
        self._add_rows(sessions, times, fields, added_until)
        return late

    def _add_rows(self, sessions: Column, times: Column, fields: Sequence[Column], start: int) -> None:
        """Add the records from ``start`` on that have been assigned. The late ones have the session None."""
        if self._unloaded:
            self._totals.load(self._unloaded, list(self._unloaded.values()))
            self._unloaded.clear()
        rows = slice(start, len(sessions))
        columns = [column[rows] for column in fields]
        self._totals.add(self._aggregates.block_of(sessions[rows], times[rows], columns))

    def latest_value(self, key: bytes) -> bytes:
        """Return the value so far of the session of a key's latest record, as JSON."""
        return self._aggregates.encoded(self._totals.results([self._totals.numbers[self._latest[key]]]))[0]

    def take_back(self) -> None:
        """Undo the latest call of :meth:`add`, by starting again with the earlier ones."""
        for original in self._originals:
            put_session(self._store, *original, self._bytes_max)
        earlier = self._added[:-1]
        self._clear()
        for arguments in earlier:
            self.add(*arguments)

    def flush(self) -> None:
        """Put the sessions back into the state."""
        sessions = [session for taken in self._by_key.values() for session in taken]
        forms = self._totals.forms([self._totals.numbers[session] for session in sessions])
        for session, own in zip(sessions, forms, strict=True):
            put_session(self._store, session.key, session.start, session.end, own, self._bytes_max)


class NamedSessionWindows(NamedWindows, SessionWindows):
    """Sessions with named aggregates."""

    def __init__(self, gap_ms: int, aggregates: AggregateSet, key: Rekey | None, early: Early) -> None:
        super().__init__(gap_ms, aggregates.merge, aggregates.add, aggregates.empty, serdes.json, key, early)
        self.aggregates = aggregates

    def upgrade(self, part: PartitionState, bytes_max: int) -> None:
        """Store each session's forms under their definitions."""
        convert_sessions(part.store, part.saved.identity or "", bytes_max)

    def _taken(self, part: PartitionState, bytes_max: int) -> _TakenSessions:
        if isinstance(part.buffer, _TakenSessions):
            return part.buffer
        return _TakenSessions(self._gap_ms, self.aggregates, part.store, bytes_max)

    def on_record(self, scope: Scope, record: Record) -> Any:
        """Run the user's code for a record. It is late if it touches no open session, and its own would be
        closed.
        """
        at = record.timestamp_ms
        bounds = None
        if self._early or at + self._gap_ms <= scope.watermark:
            bounds = self._taken(scope.part, scope.bytes_max).bounds_with(scope.key, at, scope.watermark)
            if bounds is None:
                return LATE
        columns = list(zip(self._fields_of(scope, record)))
        early = (*bounds, self._output_key(scope.key, *bounds)) if self._early and bounds else None
        scope.pending = at, columns, early
        return None

    def apply(self, step: Step, part: PartitionState, item: Item[Record], pending: Any) -> Any:
        """Add a record to its session, and return the early result."""
        at, columns, early = pending
        key = item.record.key or b""
        taken = part.buffer = self._taken(part, step.call.bytes_max)
        taken.add([key], [at], [part.watermark], columns)
        self._note_fields(part, columns)
        if early is None:
            return None

        start, end, output_key = early
        value = EARLY_TEMPLATE % (start, end, taken.latest_value(key))
        outputs = self._checked(step, item, [Output(value, output_key, None, (), None, end - 1)])
        if isinstance(outputs, Raised):
            taken.take_back()
            step.flush()
        else:
            self._flush_when_due(part, taken, end)
        return outputs

    def consume_run(self, step: Step, part: PartitionState) -> bool:
        """Add the next records to their sessions, as far as they are valid and no outliers."""
        # The run computes the partition's watermark from the input's, so the former must have caught up.
        if part.inputs[0].clock.watermark > part.watermark or (run := step.next_run(part)) is None:
            return False
        taken = part.buffer = self._taken(part, step.call.bytes_max)
        late = taken.add(run.keys, run.times.tolist(), run.watermarks.tolist(), run.fields)
        self._note_fields(part, run.fields)
        self._pass_run(step, part, run, dict.fromkeys(late, True))
        return True

    def _is_ordinary(self, slot: bytes) -> bool:
        return len(slot) != SLOT_BYTES

    def fire_run(self, step: Step, part: PartitionState) -> bool:
        """Close the due sessions at once, unless closed entries are due."""
        closed: list[tuple[bytes, int, int, Any]] = []
        count_max = step.remaining_count
        while len(closed) < count_max and (due := part.store.first_timer(part.watermark)):
            key, slot = split_address(due[1])
            if len(slot) != SLOT_BYTES:
                break
            closed.append((key, *take_session(part.store, key, slot)))
        if not closed:
            return close_each(self, step, part)

        keys, starts, ends, forms = zip(*closed, strict=True)
        totals = self.aggregates.totals()
        totals.load(range(len(keys)), forms)
        self._write_results(step, part, starts, ends, keys, self.aggregates.encoded(totals.results()))
        return True
