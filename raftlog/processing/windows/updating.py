"""The shortcut for the records of a tumbling window with a function.

It still calls ``add`` for each record, but works on the window's entry directly, without a ``Scope``.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec

from raftlog.model.stateful import FOREVER
from raftlog.processing.engine.operator import entry_too_large
from raftlog.processing.engine.step import Step
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.item import Item
from raftlog.processing.stored_state import values
from raftlog.processing.stored_state.layout import KEY_PREFIX, SLOT_PREFIX, is_watermark
from raftlog.processing.windows.closing import keep_early_result
from raftlog.record.types import Record

if TYPE_CHECKING:
    from raftlog.processing.windows.window_operators import FixedWindows


def update_each(window: FixedWindows, step: Step, part: PartitionState) -> bool:
    """Add the next records to their windows until a timer is due. Return whether there was at least one."""
    if not _allows_shortcut(window, part):
        return False

    source = part.inputs[0]
    store = part.store
    call = step.call
    waiting = source.waiting
    entries = store.entries
    count_before = len(source.waiting)
    timer = store.first_timer(FOREVER)
    due_at = FOREVER if timer is None else timer[0]
    time_max = step.time_max(source)
    # With ``early="batch"``, each commit writes the latest early result of each changed window.
    has_batched_early_results = window.batches_results
    start = end = 0  # These are the bounds of the latest record's window.

    def add_deserialized(aggregate: Any, record: Record) -> Any:
        return window._add(aggregate, call.deserialized(record))

    def encode(aggregate: Any, _record: Record) -> Any:
        # ``entry_start`` and ``address`` belong to the current iteration of the loop below. An entry begins
        # with its timer and its window's bounds, which ``entry_start`` holds.
        entry = entry_start + values.encode_list([aggregate])
        if len(entry) + len(address) > call.bytes_max:
            raise entry_too_large(len(entry) + len(address), call.bytes_max)
        return entry

    add = window._add if call.work.config.value_deserializer is None else add_deserialized
    # This loop is a hot path, so it calls no helpers. It breaks at any record that needs the general path.
    for _ in range(min(len(waiting), step.remaining_count)):
        record = waiting[0]
        if record.key is None or (record.headers and is_watermark(record)):
            break
        at = step.time_of(source) if step.extracts_time else record.timestamp_ms
        if type(at) is not int or not 0 <= at <= time_max:
            break

        if not start <= at < end:
            _, bounds, address_end, entry_start = window.plan(at)[0]
            start, end = bounds[0]
        address = SLOT_PREFIX + record.key + address_end
        # No timer is due, so a window that still has an entry is open.
        old_entry = entries.get(address)
        if old_entry is None:
            # The record may be late, or its key's state may be in format 1.
            if end <= part.watermark or KEY_PREFIX + record.key in entries:
                break
            aggregate = window._new_aggregate()
            due_at = min(due_at, end - 1)
        elif not old_entry.startswith(entry_start):
            break
        else:
            aggregate = values.decode(old_entry.removeprefix(entry_start))[0]

        item = step.current = Item(record)
        if at != record.timestamp_ms:
            record = msgspec.structs.replace(record, timestamp_ms=at)
        # ``step.attempt`` would cost another call for each record.
        entry = step.watch.call(partial(add, aggregate), record, encode)
        # The call has failed or was abandoned. ``pause`` raises, which ends the step's run.
        if type(entry) is not bytes:
            step.pause(entry)

        if has_batched_early_results and not keep_early_result(window, step, part, record.key or b"", entry):
            break
        store.update(address, entry)
        part.note_time(source, at)
        waiting.popleft()
        source.next_record_time = None
        source.offset = record.offset + 1
        step.add(item, 1)
        if part.watermark > due_at or step.is_cut_short:
            break
    return len(waiting) < count_before


def _allows_shortcut(window: FixedWindows, part: PartitionState) -> bool:
    """Return whether there is a single input, the default serde, and no early result for each record."""
    has_result_per_record = window._early is True
    return window._is_json and not has_result_per_record and len(part.inputs) <= 1
