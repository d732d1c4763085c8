"""Computes the effect of many records on sessions with named aggregates, like ``folding`` for fixed windows.

Sessions of different keys close all the time, so here a run continues while timers become due. That changes
no result, because the run ends before any record that touches a session which the watermark has passed. It
also ends before a record that is too old for its key's latest session, or could connect two sessions.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec

from raftlog.processing.state.columns import Columns
from raftlog.processing.state.folding import Folder, Run, SlotChanges
from raftlog.processing.state.layout import address_of, time_slot
from raftlog.processing.state.outliers import ordinary_time_max
from raftlog.processing.state.partition import PartitionState
from raftlog.processing.state.store import Store
from raftlog.processing.state.window_blocks import bounds_in
from raftlog.stateful import FOREVER, NEVER


@dataclass(slots=True, eq=False)
class _Session:
    key: bytes
    start: int
    end: int
    previous_end: int
    """The end of the key's session before this one, or NEVER."""
    address: bytes | None = None
    """Where the session is stored, or None if it begins in this run."""


@dataclass(slots=True)
class _SessionRun(Run):
    sessions: list[Any] = field(default_factory=list)
    """The session of each record."""


class SessionFolder(Folder):
    """Adds many records at once, each of which extends its key's latest session or begins a later one."""

    def find_run(
        self, part: PartitionState, columns: Columns, start: int, stop: int, time_max: int, now_ms: int
    ) -> Run:
        """Return the longest range of records from ``start`` up to ``stop`` that can be added at once."""
        run, gap, watermark = _SessionRun(start, stop), self._window._gap_ms, part.watermark
        lag = FOREVER if (lateness_ms := part.inputs[0].clock.lateness_ms) is None else lateness_ms
        time_max, latest = min(time_max, ordinary_time_max(part.inputs[0])), dict[bytes, _Session]()
        for position in range(start, stop):
            key, at = columns.keys[position], columns.times[position]
            session = latest.get(key) or _latest_session(part.store, key)
            if session is None or at > session.end:
                session = _Session(key, at, at + gap, NEVER if session is None else session.end)
            if (
                not (session.previous_end < at and 0 <= at <= time_max and session.start <= at + gap)
                or session.end <= watermark
            ):
                run.stop = position
                break
            if at < session.start:
                session.start = at
            elif at + gap > session.end:
                session.end = at + gap
            if at - lag > watermark:
                watermark = at - lag
            latest[key] = session
            run.sessions.append(session)
        return run

    def changes(
        self, entries: Mapping[bytes, bytes], columns: Columns, run: Run, bytes_max: int
    ) -> list[SlotChanges] | None:
        """Return the changes of the sessions, or None if a sum may overflow or an entry become too large."""
        assert isinstance(run, _SessionRun), "the run comes from find_run"
        sessions, empty, some = (
            dict.fromkeys(run.sessions),
            self._aggregates.empty,
            slice(run.start, run.stop),
        )
        old = {each.address: entries[each.address] for each in sessions if each.address}
        stored = {
            each: msgspec.json.decode(old[each.address].partition(b";")[2])[0] if each.address else empty
            for each in sessions
        }
        try:
            folded: Any = self._aggregates.fold(
                stored, run.sessions, columns.times[some], [each[some] for each in columns.fields]
            )
            new = {
                address_of(each.key, time_slot(each.end)): b"%d %d,%d;[%s]"
                % (each.end - 1, each.start, each.end, msgspec.json.encode(form))
                for each, form in folded.items()
            }
        except (OverflowError, ValueError):  # see Folder.changes
            return None
        if not self._has_room(columns, old.values(), new, 1, bytes_max):
            return None
        # A session's address contains its end, so a session that has grown leaves its old address.
        return [SlotChanges(dict.fromkeys(old.keys() - new.keys()) | new, None)]


def _latest_session(store: Store, key: bytes) -> _Session | None:
    if not (slots := store.slots_of(key)):
        return None
    address = address_of(key, slots[-1])
    ((start, end),) = bounds_in(store.entries[address].partition(b";")[0])
    return _Session(key, start, end, int.from_bytes(slots[-2]) if len(slots) > 1 else NEVER, address)
