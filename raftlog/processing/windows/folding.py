"""The shortcut that adds (*folds*) many records into windows with named aggregates at once.

Each state entry is decoded and encoded only once for a whole run of records. A run must give exactly the same
state as processing its records one at a time. It therefore ends before any record that might fail or whose
timestamp might be an outlier. With fixed windows, it also ends after the first record that makes a timer due.

A run in which a sum or an entry may become too large is discarded. The records are parsed ahead
(``columns``), so an invalid one has its witness at once.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

import msgspec

from raftlog.processing.aggregates import held_sets
from raftlog.processing.aggregates.aggregates import result_of
from raftlog.processing.engine.columns import Columns
from raftlog.processing.engine.step import Step
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.item import Item
from raftlog.processing.stored_state.layout import SLOT_PREFIX, address_of, time_slot, timer_of
from raftlog.processing.stored_state.store import Store
from raftlog.processing.stored_state.window_blocks import (
    Bounds,
    bounds_in,
    decode_windows,
    encode_windows,
    entry_of,
    forms_in,
)
from raftlog.processing.windows.closing import keep_early_results
from raftlog.stateful import FOREVER, NEVER

if TYPE_CHECKING:
    from raftlog.processing.windows.named_windows import NamedFixedWindows, NamedSessionWindows, NamedWindows

_NUMBERS_BYTES_MAX: Final = 400
"""An upper bound on the encoded size of the numbers in one accumulator.

The size check reserves this much room, because a number may be longer midway through a batch than at its end.
"""

_Selection: TypeAlias = tuple[Sequence[bytes], Sequence[int], list[Sequence[Any]]]
"""The keys, times and fields of the records that count in one window, in their order of arrival."""


class SlotChanges(NamedTuple):
    """The updated state entries of several record keys for the same group of windows."""

    entries: dict[bytes, Any]
    """The new entry of each address, or None for one that is deleted."""
    timer: int | None
    """The time at which the timers of all these entries fire. The value is None for hopping windows and
    sessions, where each entry may have a different timer.
    """


class Folder(ABC):
    """Folds one run of a partition's records. A subclass finds the run, and computes its changes."""

    def __init__(self, window: NamedWindows, step: Step, part: PartitionState) -> None:
        self._window = window
        self._aggregates = window.aggregates
        self._step = step
        self._part = part
        self._bytes_max = step.call.bytes_max
        self._late_positions: list[int] = []
        """The positions of the run's late records."""
        self._partly_late_positions: list[list[int]] = []
        """Lists with the positions of the records that miss some of their windows, but not all."""

    @abstractmethod
    def _find_run(self, columns: Columns, start: int, stop: int) -> int:
        """Return the end of the longest run that begins at ``start``, which is at most ``stop``."""

    @abstractmethod
    def _changes(self, columns: Columns, run: slice) -> list[SlotChanges] | None:
        """Return the changes that the run causes, or None if an entry may become too large.

        Raises:
            OverflowError: a sum has overflowed.
            ValueError: a sum is an integer with too many digits for Python to encode.
        """

    def consume(self) -> bool:
        """Add as many waiting records as possible to their windows at once, and return whether there was at
        least one.
        """
        step = self._step
        part = self._part
        # Large ``agg.distinct`` sets are cached. Adding records to the cache one by one is cheaper than
        # decoding those sets for each run.
        cached_sets = held_sets.current.get() if self._aggregates.has_distinct else None
        if cached_sets is not None and cached_sets.is_cheaper_than_folding(part.store):
            return False

        regular_run = step.columns(part)
        if regular_run is None:  # The next record could not be parsed in bulk.
            return False
        # Folding computes the partition's watermark from the input's, so the former must have caught up.
        if part.inputs[0].clock.watermark > part.watermark:
            return False

        columns, start, stop = regular_run
        run = slice(start, self._find_run(columns, start, stop))
        if run.stop == start:
            return False

        # Folding reads the raw entries, so the cached sets must be written back first.
        step.write_back()
        changes = self._writable_changes(columns, run)
        if changes is None:
            # A record of the run might fail, so process records one at a time up to the end of the run. With
            # ``agg.distinct`` (``cached_sets``), do so up to the end of the batch: its sets only grow, so
            # every later run would fail too.
            last_single = columns.records[run.stop - 1 if cached_sets is None else -1]
            step.no_bulk_until_offset[part] = last_single.offset
            return False

        if cached_sets is not None:
            entries = chain.from_iterable(change.entries.values() for change in changes)
            cached_sets.note_folded(part.store, entries)
        self._note_optional_fields(columns, run)
        self._write(changes)
        self._pass_records(columns, run)
        return True

    def _note_optional_fields(self, columns: Columns, run: slice) -> None:
        """If an optional field has never had a value in this partition, check whether the run gives it
        one.
        """
        if self._part.unseen_events:
            self._window.note_fields(self._part, [column[run] for column in columns.fields])

    def _writable_changes(self, columns: Columns, run: slice) -> list[SlotChanges] | None:
        """Return the run's changes and keep its early results. Return None if a record might fail."""
        try:
            changes = self._changes(columns, run)
        except OverflowError, ValueError:
            return None
        if changes is not None and self._window.batches_results:
            entries = chain.from_iterable(change.entries.items() for change in changes)
            if not keep_early_results(self._window, self._step, self._part, entries):
                return None
        return changes

    def _write(self, changes: list[SlotChanges]) -> None:
        store = self._part.store
        changed_before = len(store.undo)
        for entries, timer in changes:
            if timer is not None:
                store.update_all(timer, entries)
            else:
                for address, entry in entries.items():
                    store.put(address, entry)
        self._step.bulk_entries[self._part] += len(store.undo) - changed_before

    def _pass_records(self, columns: Columns, run: slice) -> None:
        """Advance the input and the watermark over the run, and add its items to the step."""
        # ``_late_positions`` has the positions in ``columns`` of the records whose windows have all closed.
        # ``_partly_late_positions`` has lists of those that have missed only some of their hopping windows.
        step = self._step
        part = self._part
        source = self._part.inputs[0]

        # A late record is written to the late-records topic along with the watermark at which it arrived. To
        # get that value, advance the watermark over the records up to the late one, instead of over the whole
        # run at once.
        late = set(self._late_positions)
        noted_until = run.start
        for position in sorted(chain(late, *self._partly_late_positions)):
            part.note_time(source, max(columns.times[noted_until : position + 1]))
            self._window.note_behind(part, columns.times[position], is_late=position in late)
            if position in late:
                item = Item(columns.records[position])
                step.send_to_late_topic(part, item)
                step.add(item, 0)
            noted_until = position

        part.note_time(source, max(columns.times[noted_until : run.stop]))
        source.pass_records(run.stop - run.start)
        added = run.stop - run.start - len(late)
        if added:
            step.add(Item(columns.records[run.stop - 1], size=added), added)

    def _has_room(
        self, columns: Columns, old: Iterable[bytes | None], new: dict[bytes, bytes], windows: int
    ) -> bool:
        """Return whether entries, in each of which this many windows have changed, stay within the limit."""
        # Only the final size of each state entry is known here, but an entry may have been larger in between,
        # for example if it held a long string that a later record replaced. Processing the records one at a
        # time could then exceed the size limit, and this bulk path must behave the same. So leave room for
        # the largest value that may have been replaced.
        replaced = (columns.value_bytes_max + _NUMBERS_BYTES_MAX) * len(self._aggregates) * windows
        room = self._bytes_max - max(map(len, new)) - max(map(len, new.values())) - replaced
        return room >= 0 and all(
            _results_bytes(entry) <= room for entry in old if entry and len(entry) > room
        )


class FixedFolder(Folder):
    """Folds a run of records during which no tumbling or hopping window closes."""

    _window: NamedFixedWindows
    _takes_late_records = True

    def __init__(self, window: NamedFixedWindows, step: Step, part: PartitionState) -> None:
        super().__init__(window, step, part)
        self._positions_by_grain: dict[int, list[int]] = {}
        """The positions of the records, grouped by *grain*. A grain is a time interval that is so short that
        all its timestamps belong to the same windows.
        """
        self._grains_by_block_and_window: dict[bytes, dict[Bounds, list[int]]] = {}
        """The open windows that receive records, each with its grains, grouped by the end of their address.
        """

    def _find_run(self, columns: Columns, start: int, stop: int) -> int:
        """Group the records from ``start`` on by grain, and return the position at which the run ends.

        A *grain* is a time interval so short that all its timestamps belong to the same windows. The run ends
        before a record whose time is invalid or may be an outlier, or after one that makes a timer due.
        """
        part = self._part
        call = self._step.call
        times = columns.times
        grain_ms = self._window.grain_ms
        clock = part.inputs[0].clock
        time_max = self._step.time_max(part.inputs[0])
        timer = part.store.first_timer(FOREVER)
        # A record with this time or a later one makes a timer due, and so is the last of the run.
        closing_at = FOREVER if timer is None else clock.time_reaching(timer[0] + 1, call.now_ms)

        # Times in [low, high) take a fast path: they are valid, close no window, and belong to the same
        # windows as the previous record, whose grain has the list ``positions``. The range starts empty, so
        # the initial value of ``positions`` is never used.
        low = high = 0
        positions = self._late_positions
        watermark = part.watermark
        noted_until = start

        for position in range(start, stop):
            if low <= times[position] < high:
                positions.append(position)
                continue

            at = times[position]
            # The limit for outliers rises with the watermark, so update it before ending the run.
            if at > time_max and position > start:
                time_max = min(call.time_max, clock.ordinary_time_max_after(times[position - 1], call.now_ms))
            if not 0 <= at <= time_max:
                return position

            grain = at // grain_ms
            if grain not in self._positions_by_grain:
                # ``_add_grain`` needs the current watermark to decide which of this record's windows are
                # still open. For speed, the loop does not update the watermark for every record, so catch up
                # now with the records since the last update.
                newest = max(times[noted_until : position + 1])
                noted_until = position
                watermark = max(watermark, clock.watermark_after(newest, call.now_ms))
                first_end = self._add_grain(grain, at, watermark)
                closing_at = min(closing_at, clock.time_reaching(first_end, call.now_ms))

            # All grains whose windows have closed share the list ``_late_positions``.
            positions = self._positions_by_grain[grain]
            if positions is self._late_positions and not self._takes_late_records:
                return position
            positions.append(position)
            if at >= closing_at:
                return position + 1

            low = grain * grain_ms
            high = min(low + grain_ms, closing_at, time_max + 1)
        return stop

    def _add_grain(self, grain: int, at: int, watermark: int) -> int:
        """Add the time interval ``grain``, which includes the time ``at``, to each open window that contains
        it.

        Also choose the list that will collect the positions of the grain's records. If all of its windows
        have closed, that is the shared list of late records. If only some have, its own list is noted as
        partly late.

        Return the earliest end of the open windows, or FOREVER if there is none.
        """
        first_open_end = FOREVER
        plan = self._window.plan(at)
        for share in plan:
            for bounds in share.bounds:
                _, end = bounds
                if end > watermark:
                    self._grains_by_block_and_window.setdefault(share.address_end, {}).setdefault(
                        bounds, []
                    ).append(grain)
                    first_open_end = min(first_open_end, end)

        self._positions_by_grain[grain] = self._late_positions if first_open_end == FOREVER else []
        _, earliest_end = plan[0].bounds[0]
        if earliest_end < first_open_end < FOREVER:  # Some of the windows have closed, but not all.
            self._partly_late_positions.append(self._positions_by_grain[grain])
        return first_open_end

    def _changes(self, columns: Columns, run: slice) -> list[SlotChanges] | None:
        """Return the new state entries for the run, or None if one of them may become too large.

        A key's windows are stored in *blocks*, one entry each. ``_grains_by_block_and_window`` lists the
        windows of each block that receive records, each with its *grains*, the short time intervals by which
        ``_positions_by_grain`` groups those records.
        """
        changes = []
        # A *selection* is the keys, times and fields of the records that a window receives. Overlapping
        # windows often receive exactly the same records, and then share one selection.
        selections: dict[tuple[int, ...], _Selection] = {}
        # ``address_end`` identifies a block: it is what follows the key in the entry's address.
        for address_end, grains_by_window in self._grains_by_block_and_window.items():
            selection_by_window = self._select_for_windows(columns, grains_by_window, selections)

            # Collect the keys (element 0) of all these windows, going through each shared selection only
            # once.
            keys_by_selection = {id(selection): selection[0] for selection in selection_by_window.values()}
            keys = list(dict.fromkeys(chain.from_iterable(keys_by_selection.values())))
            addresses = [SLOT_PREFIX + key + address_end for key in keys]
            old = list(map(self._part.store.entries.get, addresses))

            windows = decode_windows(keys, old)
            for bounds, selection in selection_by_window.items():
                window = windows.setdefault(bounds, {})
                own_keys = keys if len(keys_by_selection) == 1 else set(selection[0])
                stored = {key: window.get(key, self._aggregates.empty) for key in own_keys}
                window.update(self._aggregates.fold(stored, *selection))

            new = dict(zip(addresses, encode_windows(keys, windows), strict=True))
            if not self._has_room(columns, old, new, len(selection_by_window)):
                return None
            # If the block has a single window, all its entries have the same timer, and can be written in
            # bulk.
            timer = timer_of(new[addresses[0]]) if len(windows) == 1 else None
            changes.append(SlotChanges(new, timer))
        return changes

    def _select_for_windows(
        self,
        columns: Columns,
        grains_by_window: Mapping[tuple[int, int], list[int]],
        cache: dict[tuple[int, ...], _Selection],
    ) -> dict[tuple[int, int], _Selection]:
        """Return the keys, times and fields of the records that each window of a block receives."""
        selections = {}
        for bounds, grain_list in grains_by_window.items():
            grains = tuple(grain_list)
            if grains not in cache:
                cache[grains] = _select(columns, [self._positions_by_grain[grain] for grain in grains])
            selections[bounds] = cache[grains]
        return selections


def _select(columns: Columns, grains: list[list[int]]) -> _Selection:
    positions = grains[0] if len(grains) == 1 else sorted(chain.from_iterable(grains))
    pick: Callable[[list[Any]], Sequence[Any]]
    # Consecutive positions can be taken as a slice.
    if positions[-1] - positions[0] < len(positions):
        pick = itemgetter(slice(positions[0], positions[-1] + 1))
    else:
        pick = itemgetter(*positions)
    return pick(columns.keys), pick(columns.times), list(map(pick, columns.fields))


def _results_bytes(entry: bytes) -> int:
    return len(msgspec.json.encode(list(map(result_of, forms_in(entry)))))


@dataclass(slots=True, eq=False)
class _Session:
    key: bytes
    start: int
    end: int
    previous_end: int
    """The end of the key's session before this one, or NEVER."""
    address: bytes | None = None
    """Where the session is stored, or None if it begins in this run."""


class SessionFolder(Folder):
    """Folds a run of records, each of which extends its key's latest session or begins a later one.

    Sessions of different keys close all the time, so here a run continues while timers become due. That
    changes no result, because the run ends before any record that touches a session which the watermark has
    passed. It also ends before a record that is too old for its key's latest session, or could connect two
    sessions.
    """

    def __init__(self, window: NamedSessionWindows, step: Step, part: PartitionState) -> None:
        super().__init__(window, step, part)
        self._gap_ms = window._gap_ms
        self._session_of_each_record: list[Any] = []
        """The session of each record."""

    def _find_run(self, columns: Columns, start: int, stop: int) -> int:
        """Assign the records from ``start`` on to sessions, and return the position at which the run ends.

        The session of each record is appended to ``_session_of_each_record``.
        """
        part = self._part
        gap = self._gap_ms
        now_ms = self._step.call.now_ms
        clock = part.inputs[0].clock
        time_max = self._step.time_max(part.inputs[0])
        latest: dict[bytes, _Session] = {}
        # ``newest`` rises with the times of the run's records, and is an upper bound of the watermark.
        newest = part.watermark

        for position in range(start, stop):
            key = columns.keys[position]
            at = columns.times[position]
            session = latest.get(key) or _latest_session(part.store, key)
            # Begin a new session unless the record reaches the key's latest one. The last argument is the end
            # of the session before it.
            if session is None:
                session = _Session(key, at, at + gap, NEVER)
            elif at > session.end:
                session = _Session(key, at, at + gap, session.end)

            # End the run at a record that reaches back into the key's previous session, or lies too far
            # before this one.
            fits_session = session.previous_end < at and session.start <= at + gap
            if not (fits_session and 0 <= at <= time_max):
                return position
            # End the run if the watermark has passed the session. The cheap comparison with the upper bound
            # comes first, so that the watermark rarely has to be computed.
            if session.end <= newest and session.end <= max(
                part.watermark, clock.watermark_after(newest, now_ms)
            ):
                return position

            if at < session.start:
                session.start = at
            elif at + gap > session.end:
                session.end = at + gap
            if at > newest:
                newest = at
            latest[key] = session
            self._session_of_each_record.append(session)
        return stop

    def _changes(self, columns: Columns, run: slice) -> list[SlotChanges] | None:
        """Return the new state entries of the run's sessions, or None if one of them may become too large."""
        # ``_session_of_each_record`` has the session of each record. Start each with its stored accumulators,
        # or with empty ones if it is new.
        stored = dict.fromkeys(self._session_of_each_record, self._aggregates.empty)
        old = {}
        for session in stored:
            if session.address is not None:
                old[session.address] = entry = self._part.store.entries[session.address]
                stored[session] = forms_in(entry)[0]

        fields = [column[run] for column in columns.fields]
        # The sessions take the place of the keys, because one key may have several in this run.
        folded: Any = self._aggregates.fold(stored, self._session_of_each_record, columns.times[run], fields)
        new = {}
        for session, accumulators in folded.items():
            address = address_of(session.key, time_slot(session.end))
            new[address] = entry_of(session.end - 1, [(session.start, session.end)], [accumulators])

        if not self._has_room(columns, old.values(), new, 1):
            return None
        # A session's address contains its end, so a session that has grown leaves its old address.
        return [SlotChanges(dict.fromkeys(old.keys() - new.keys()) | new, None)]


def _latest_session(store: Store, key: bytes) -> _Session | None:
    slots = store.slots_of(key)
    if not slots:
        return None
    address = address_of(key, slots[-1])
    ((start, end),) = bounds_in(store.entries[address])
    previous_end = int.from_bytes(slots[-2]) if len(slots) > 1 else NEVER
    return _Session(key, start, end, previous_end=previous_end, address=address)
