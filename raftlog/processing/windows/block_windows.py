"""Tumbling and hopping windows with named aggregates.

A step collects its records by pane, and stores each pane's records as one block (``pane_store``). A record
counts in the windows that were open when it arrived, so the timers can wait until the records are stored.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

import msgspec

from raftlog import serde as serdes
from raftlog.client.work.runner import Raised
from raftlog.client.work.work import Output
from raftlog.model.stateful import FOREVER
from raftlog.processing.aggregates.aggregate_set import AggregateSet
from raftlog.processing.aggregates.aggregates import Column
from raftlog.processing.aggregates.blocks import Block, Pick, decode_block, joined, picker
from raftlog.processing.engine.columns import Run
from raftlog.processing.engine.early_results import keep_latest
from raftlog.processing.engine.operator import LATE, Scope
from raftlog.processing.engine.step import Step
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.item import Item
from raftlog.processing.stored_state.layout import CURSOR, BlockHeader
from raftlog.processing.windows.closing import close_each
from raftlog.processing.windows.earlier_formats import convert_fixed_windows
from raftlog.processing.windows.grid import Grid, Pane
from raftlog.processing.windows.named_windows import EARLY_TEMPLATE, NamedWindows
from raftlog.processing.windows.pane_store import PaneStore
from raftlog.processing.windows.window_operators import Early, FixedWindows, Rekey
from raftlog.record.fields import name_of
from raftlog.record.types import Record
from raftlog.util.lazy_numpy import np


class PaneRows:
    """A :class:`~.partition.Buffer` of records by pane, as columns of their keys, their times and each
    field.
    """

    def __init__(self, on_flush: Callable[[dict[Pane, list[Column]]], None]) -> None:
        self.until = FOREVER
        self._on_flush = on_flush
        self._added: Final[dict[Pane, list[Sequence[Column]]]] = {}
        self.singles: Final = defaultdict[Pane, list[Sequence[Any]]](list)
        """The rows of the single records that follow each pane's columns. The caller appends to them."""

    def add(self, pane: Pane, columns: Sequence[Column]) -> None:
        """Append records to a pane."""
        self._settled(pane).append(columns)

    def _settled(self, pane: Pane) -> list[Sequence[Column]]:
        added = self._added.setdefault(pane, [])
        if rows := self.singles.pop(pane, None):
            added.append(list(zip(*rows, strict=True)))
        return added

    def flush(self) -> None:
        """Pass all records on."""
        panes = self._added | self.singles
        self._on_flush({pane: list(map(joined, zip(*self._settled(pane), strict=True))) for pane in panes})


class NamedFixedWindows(NamedWindows, FixedWindows):
    """Tumbling and hopping windows with named aggregates."""

    def __init__(self, grid: Grid, aggregates: AggregateSet, key: Rekey | None, early: Early) -> None:
        super().__init__(grid, aggregates.add, aggregates.empty, serdes.json, key, early)
        self.aggregates = aggregates

    def slowness(self) -> None:
        """Return None, because each record is stored only once."""

    def upgrade(self, part: PartitionState, bytes_max: int) -> None:
        """Replace the entries of each key with blocks."""
        convert_fixed_windows(part.store, part.saved.identity or "", bytes_max)

    def _panes(self, part: PartitionState) -> PaneStore:
        panes: PaneStore = part.index_of_state or PaneStore(part.store, self.grid, self.aggregates)
        part.index_of_state = panes
        return panes

    def _rows(self, step: Step, part: PartitionState) -> PaneRows:
        """Return the step's buffer, which is stored as blocks when it is flushed."""
        if isinstance(part.buffer, PaneRows):
            return part.buffer

        def store(columns_by_pane: dict[Pane, list[Column]]) -> None:
            panes = self._panes(part)
            for pane, (keys, times, *fields) in columns_by_pane.items():
                self._note_fields(part, fields)
                block = self.aggregates.shrunk(self.aggregates.block_of(keys, times, fields))
                panes.add(pane, block, step.call.bytes_max)
            if self._early:
                panes.forget_current(keeping=len(columns_by_pane) + self.grid.size_ms // self.grid.step_ms)

        part.buffer = rows = PaneRows(store)
        return rows

    # -- single records --------------------------------------------------------------------------------------

    def on_record(self, scope: Scope, record: Record) -> Any:
        """Run the user's code for a record, which is late if all its windows have closed."""
        at = record.timestamp_ms
        pane = self.grid.open_pane_at(at, scope.watermark)
        if pane is None:
            return LATE
        row = scope.key, at, *self._fields_of(scope, record)
        output_keys = None
        if self._early:
            output_keys = [
                self._output_key(scope.key, start, end) for end, start in self.grid.windows_in(pane)
            ]
        scope.pending = pane, row, output_keys
        return None

    def apply(self, step: Step, part: PartitionState, item: Item[Record], pending: Any) -> Any:
        """Buffer a record, and return its early results."""
        pane, row, output_keys = pending
        outputs: list[Output] | Raised = []
        if self._early:
            results = zip(self._early_results_of(part, pane, list(zip(row))), output_keys, strict=True)
            outputs = [Output(value, key, None, (), None, at) for (_, value, at), key in results]
            outputs = self._checked(step, item, outputs)
            if isinstance(outputs, Raised):
                self._take_back_early_results(step, part)
                return outputs

        rows = part.buffer if isinstance(part.buffer, PaneRows) else self._rows(step, part)
        rows.singles[pane].append(row)
        if self._early is True:
            self._flush_when_due(part, rows, pane.first[0])
        return outputs

    def _early_results_of(
        self, part: PartitionState, pane: Pane, columns: Sequence[Column]
    ) -> list[tuple[bytes, bytes, int]]:
        """Add records to the cached totals of their windows. Return each changed key, result and
        timestamp.
        """
        keys, times, *fields = columns
        block = self.aggregates.block_of(keys, times, fields)
        results = []
        for end, start in self.grid.windows_in(pane):
            totals = self._panes(part).current((end, start))
            values = self.aggregates.encoded(totals.results(totals.add(block)))
            results += [
                (key, EARLY_TEMPLATE % (start, end, value), end - 1)
                for key, value in zip(block.keys, values, strict=True)
            ]
        return results

    def _take_back_early_results(self, step: Step, part: PartitionState) -> None:
        """Drop the cached totals, which have received records that will not be stored."""
        step.flush()
        self._panes(part).forget_current()

    # -- runs and blocks -------------------------------------------------------------------------------------

    def consume_run(self, step: Step, part: PartitionState) -> bool:
        """Buffer the next records, as far as they are valid and no outliers."""
        # The run computes the partition's watermark from the input's, so the former must have caught up.
        if part.inputs[0].clock.watermark > part.watermark or (run := step.next_run(part)) is None:
            return False

        picks, behind = self._divide(run)
        by_pane = [(pane, list(map(pick, (run.keys, run.times, *run.fields)))) for pane, pick in picks]
        if self._early and not self._keep_early_results(step, part, run, by_pane):
            self._take_back_early_results(step, part)
            step.leave_to_single_calls(part, run)
            return False

        rows = self._rows(step, part)
        for pane, columns in by_pane:
            rows.add(pane, columns)
        self._pass_run(step, part, run, behind)
        return True

    def _divide(self, run: Run) -> tuple[list[tuple[Pane, Pick]], dict[int, bool]]:
        """Return the records of each pane, and whether each record that has missed a window is late."""
        picks = []
        behind = {}
        for pane, positions in self.grid.panes_of(run.times).items():
            # Watermarks only rise, so the records that have missed the pane's first window are its last ones.
            punctual_count = int(run.watermarks[positions].searchsorted(pane.first[0]))
            if punctual_count:
                picks.append((pane, picker(positions[:punctual_count])))

            narrower: dict[Pane, list[int]] = {}
            for position in positions[punctual_count:].tolist():
                open_pane = self.grid.open_pane_at(int(run.times[position]), int(run.watermarks[position]))
                behind[position] = open_pane is None
                if open_pane is not None:
                    narrower.setdefault(open_pane, []).append(position)
            picks += [(open_pane, picker(np.array(some))) for open_pane, some in narrower.items()]
        return picks, behind

    def _keep_early_results(
        self, step: Step, part: PartitionState, run: Run, by_pane: list[tuple[Pane, list[Column]]]
    ) -> bool:
        """Keep a run's results for ``early="batch"``. Return False instead if one cannot be written."""

        def output_keys(_record: Record) -> list[Any]:
            return [
                self._output_key(key, start, end)
                for pane, (keys, *_) in by_pane
                for end, start in self.grid.windows_in(pane)
                for key in dict.fromkeys(keys)
            ]

        # The user's function may hang, so call it before the totals change.
        keys = None if self._key is None else step.attempt(output_keys, Item(part.stand_in))
        if isinstance(keys, Raised):
            return False
        results = [result for pane, rows in by_pane for result in self._early_results_of(part, pane, rows)]
        keys = keys or [key for key, _, _ in results]
        longest = max([len(value) for _, value, _ in results], default=0)
        if (
            set(map(type, keys)) - {bytes}
            or longest + max(map(len, keys), default=0) > step.call.output_bytes_max
        ):
            return False
        for output_key, (key, value, at) in zip(keys, results, strict=True):
            keep_latest(part, key, (value, output_key, at, ()))
        return True

    def add_block(self, step: Step, part: PartitionState, header: BlockHeader, data: bytes) -> bool:
        """Store a block from the previous stage, unless it is damaged, late, or made for other windows or
        fields.
        """
        pane = Pane(*header.pane)
        try:
            block = decode_block(data)
            is_valid = block.is_valid()
        except msgspec.DecodeError, TypeError, ValueError:
            return False
        if header.window != str(self.grid) or pane.first[0] <= part.watermark or not is_valid:
            return False
        # A block cannot show that a new field is misspelt, so a version that has not added a record yet must
        # not drop any of its aggregates.
        is_untried = part.saved.former is not msgspec.UNSET and not part.has_succeeded
        drops_some = block.tables.keys() - self.aggregates.by_definition.keys()
        if is_untried and drops_some and self.aggregates.requires_other_fields(block.tables):
            return False

        step.flush()  # Earlier records must be stored first.
        panes = self._panes(part)
        panes.add(pane, block, step.call.bytes_max, data)
        panes.forget_current()
        if part.unseen_events:
            part.event_opportunities += header.count
            part.unseen_events.difference_update(self._fields_with_values(block))
        return True

    def _fields_with_values(self, block: Block) -> list[str]:
        names = []
        for definition, table in block.tables.items():
            aggregate = self.aggregates.by_definition.get(definition)
            # A count has rows of zero for the keys without values.
            has_values = len(table.keys) and (not definition.startswith("count(") or any(table.columns[0]))
            if has_values and aggregate is not None and aggregate._field is not None:
                names.append(name_of(aggregate._field.path))
        return names

    # -- closing ---------------------------------------------------------------------------------------------

    def open_windows(self, part: PartitionState) -> Iterable[tuple[int, int]]:
        """Return the bounds of the windows that may hold records."""
        return ((start, end) for end, start in self._panes(part).open_windows())

    def fire_run(self, step: Step, part: PartitionState) -> bool:
        """Close the next window for many keys, unless closed entries are due."""
        _, address = part.store.first_timer(part.watermark) or (0, b"")
        if address != CURSOR:
            return close_each(self, step, part)
        (end, start), keys, values = self._panes(part).close(step.remaining_count)
        self._write_results(step, part, [start] * len(keys), [end] * len(keys), keys, values)
        return True
