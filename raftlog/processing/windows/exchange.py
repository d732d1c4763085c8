"""Aggregates records in a ``regroup`` by fields, before they cross the exchange to a tumbling or hopping
window.

With a backlog, the stage parses the window's fields too, and writes one block for each pane and partition.
Only records that cannot be late in the next stage enter a block. Each partition's ``promised`` time is at
least that stage's watermark, so those are the records whose windows all end later. All others travel whole.
"""

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from raftlog.client.work.work import Output
from raftlog.processing.aggregates.aggregates import Column
from raftlog.processing.aggregates.blocks import Block, picker
from raftlog.processing.calling.regroup_functions import CopyRecord
from raftlog.processing.engine.columns import Columns, Run
from raftlog.processing.engine.copying import copies_of, copy_run, keys_of
from raftlog.processing.engine.function import PlainFunction
from raftlog.processing.engine.operator import Scope
from raftlog.processing.engine.step import Step
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.item import Item
from raftlog.processing.stored_state.layout import BLOCK_HEADER, BlockHeader
from raftlog.processing.windows.block_windows import NamedFixedWindows, PaneRows
from raftlog.processing.windows.grid import Pane
from raftlog.record.fields import Field
from raftlog.record.types import Record
from raftlog.util.lazy_numpy import np

RECORDS_MIN: Final = 64
"""Fewer waiting records than this travel whole, because a block costs as much as several records."""
_BLOCK_RECORDS_MIN: Final = 4
_HEADER_BYTES_MAX: Final = 600


class Exchange(PlainFunction):
    """The operator of a ``regroup`` whose only reader is this window."""

    def __init__(self, function: CopyRecord, window: NamedFixedWindows) -> None:
        super().__init__(function, skips_late=False)
        self.window_identity = window.identity
        self._key_fields = function.fields
        self._window = window

    @property
    def run_fields(self) -> Sequence[Field]:
        """The fields of the key, and then those of the aggregates."""
        return *self._key_fields, *self._window.aggregates.reader.fields

    def unusual_in(self, columns: Columns, bytes_max: int) -> Iterable[int]:
        """Return the positions of the records that the window may reject."""
        return self._window.unusual_in(columns, bytes_max)

    def on_record(self, scope: Scope, record: Record) -> Any:
        """Pass a record on whole. If it is invalid for the window, and cannot be late there, it fails
        here.
        """
        output = super().on_record(scope, record)
        first_end, _ = self._window.grid.pane_at(record.timestamp_ms).first
        if first_end > scope.part.blocks_after:
            self._window.aggregates.read(scope.deserialized(record).value)
        scope.pending = True
        return output

    def apply(self, step: Step, part: PartitionState, item: Item[Record], pending: Any) -> None:
        """Write the blocks of the earlier records first, because the order of arrival decides some
        results.
        """
        step.flush()

    def consume_run(self, step: Step, part: PartitionState) -> bool:
        """Buffer the next records for their blocks, and copy those that may be late."""
        if (run := step.next_run(part)) is None:
            return False
        grid = self._window.grid
        is_worthwhile = part.buffer or (run.remaining >= RECORDS_MIN and self._is_dense(step, run.columns))
        by_pane = grid.panes_of(run.times) if is_worthwhile else {}
        safe = {pane: positions for pane, positions in by_pane.items() if pane.first[0] > part.blocks_after}
        if not safe:
            step.flush()
            return copy_run(step, part, run, len(self._key_fields))
        return self._add_run(step, part, run, safe, [by_pane[pane] for pane in by_pane.keys() - safe])

    def _is_dense(self, step: Step, columns: Columns) -> bool:
        """Return whether the blocks of these records would stand for several records each."""
        blocks_max: int = columns.period_count(self._window.grid.step_ms) * step.call.sink.partition_count
        return len(columns) >= _BLOCK_RECORDS_MIN * blocks_max

    def _add_run(
        self, step: Step, part: PartitionState, run: Run, safe: dict[Pane, Any], others: list[Any]
    ) -> bool:
        key_count = len(self._key_fields)
        copies = None
        if others:
            copies = copies_of(step, part, run, key_count, np.sort(np.concatenate(others)).tolist())
            if copies is None:
                return False

        if not isinstance(part.buffer, PaneRows):
            part.buffer = PaneRows(partial(self._write_blocks, step, part.stand_in))
        for pane, positions in safe.items():
            part.buffer.add(pane, list(map(picker(positions), (run.times, *run.fields))))
        run.finish(part)
        step.add_run(part, len(run), copies or ())
        return True

    def _write_blocks(self, step: Step, record: Record, by_pane: dict[Pane, list[Column]]) -> None:
        call = step.call
        bytes_max = min(call.output_bytes_max, call.bytes_max) - _HEADER_BYTES_MAX
        outputs = []
        for pane, (times, *fields) in by_pane.items():
            block = self._block_of(times, fields)
            newest = int(np.max(times))
            # The next stage counts the records only for its statistics, so the first block stands for all.
            count = len(times)
            for partition, own in block.cut(call.sink.partitions_of(block.keys)).items():
                for piece in own.pieces(bytes_max):
                    header = BlockHeader(str(call.work.sink), str(self._window.grid), pane, count)
                    headers = ((BLOCK_HEADER, msgspec.json.encode(header)),)
                    outputs.append(Output(piece, None, None, headers, partition, newest))
                    count = 0
        step.add(Item(record, outputs=outputs, kind="blocks", size=0), 0)

    def _block_of(self, times: Column, fields: list[Column]) -> Block:
        aggregates = self._window.aggregates
        key_fields = fields[: len(self._key_fields)]
        # Strings are encoded only once for each key. That does not work for other types, because True equals
        # 1 in a dict, whereas 7 does not equal "7".
        are_strings = len(key_fields) == 1 and set(map(type, key_fields[0])) == {str}
        keys = key_fields[0] if are_strings else keys_of(key_fields)
        block = aggregates.block_of(keys, times, fields[len(key_fields) :])
        if are_strings:
            block.keys = keys_of([block.keys])
        return aggregates.shrunk(block)
