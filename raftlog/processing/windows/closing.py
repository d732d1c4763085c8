"""The shortcuts for ``WindowOperator.on_timer``, which emit a window's result without decoding its state.

If a window's aggregate is stored as plain JSON, its bytes are copied into the output as they are.

Timers are grouped by their time (``store.TimerQueue``), so the same tumbling window of many keys closes in
one step.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal, TypeAlias

from raftlog.client.work.dead_letters import TIMER_OFFSET
from raftlog.client.work.runner import Raised
from raftlog.client.work.work import Output
from raftlog.processing.engine.early_results import keep_latest
from raftlog.processing.engine.step import Step
from raftlog.processing.event_time.partition import PartitionState, TimerRecord
from raftlog.processing.item import Item, OutputRun
from raftlog.processing.stored_state.layout import MAIN, SLOT_PREFIX, split_address, timer_of
from raftlog.processing.stored_state.window_blocks import json_of_all, split_json
from raftlog.record.types import Record

if TYPE_CHECKING:
    from raftlog.processing.windows.window_operators import WindowOperator

_Closed: TypeAlias = tuple[bytes, bytes, bytes | None] | Literal[False]
"""The result of closing a window: the output's value, its key, and the remaining state entry. False means
that the shortcut does not apply, and ``on_timer`` must be called.
"""

_KEY_IN_ADDRESS: Final = slice(len(SLOT_PREFIX), -9)
"""A window's address ends with a slot of eight bytes, and one byte for that length."""
OUTPUT_TEMPLATES: Final = {
    False: b'{"start":%d,"end":%d,"value":%s}',
    True: b'{"start":%d,"end":%d,"value":%s,"final":true}',
}
"""The format of a closed window's result, depending on whether the window also has early results."""


def close_all_keys(window: WindowOperator, step: Step, part: PartitionState) -> bool:
    """Close the first due tumbling window for many keys at once, and return whether that was possible."""
    store = part.store
    due = part.store.first_timer(part.watermark)
    assert due is not None, "the step offers timers only if one is due"

    def close(addresses: list[bytes], entries: list[bytes]) -> OutputRun | None:
        """Return the outputs for these entries, or None if any of them needs the general path."""
        # The *general path* is the operator's ``on_timer``, which closes one window at a time. It is needed
        # for an entry without SLOT_PREFIX, which is in format 1. The addresses are sorted,
        # so checking the first and the last is enough.
        if not (addresses[0].startswith(SLOT_PREFIX) and addresses[-1].startswith(SLOT_PREFIX)):
            return None

        # This is None unless each entry holds just the same single window, as plain JSON.
        single_window = json_of_all(entries)
        if single_window is None:
            return None
        (start, end), aggregates = single_window

        # Format the parts of the output around the aggregate only once, by splitting it at a placeholder.
        prefix, suffix = (OUTPUT_TEMPLATES[bool(window._early)] % (start, end, b"|")).split(b"|")
        values = [prefix + aggregate + suffix for aggregate in aggregates]
        keys = [address[_KEY_IN_ADDRESS] for address in addresses]

        longest = max(map(len, values)) + max(map(len, keys))
        if longest > step.call.output_bytes_max:
            return None
        return OutputRun(values, keys, times=[end - 1] * len(keys), headers=[()] * len(keys), longest=longest)

    changed_before = len(store.undo)
    run = store.delete_first_timers(step.remaining_count, close)

    # The next attempt would fail in the same way, so the rest of this step closes windows one at a time.
    if run is None:
        step.fires_in_bulk = False
        return False

    # The undo log has one element for each entry that the next commit must write.
    step.bulk_entries[part] += len(store.undo) - changed_before
    timer = step.call.timer_record(part, *due)
    step.add(Item(timer, outputs=run, kind="timer", size=len(run)), len(run))
    return True


def close_each(window: WindowOperator, step: Step, part: PartitionState) -> bool:
    """Close the due windows one at a time, and return whether there was at least one.

    Stop at the first window that needs the general path, which is the operator's ``on_timer``.
    """
    store = part.store
    topic = part.inputs[0].place.topic
    sink_accepts = step.call.sink_accepts
    has_closed = False

    def close(_timer: Record) -> _Closed:
        # ``key`` and ``entry`` belong to the current iteration of the loop below.
        return _close(window, key, entry)

    for _ in range(step.remaining_count if step.allows_shortcuts else 0):
        due = store.first_timer(part.watermark)
        if due is None or step.is_cut_short:
            break

        at, address = due
        key, slot = split_address(address)
        # Only the general path can convert a main entry, which is in format 1.
        if slot == MAIN or not window._is_ordinary(slot):
            break
        entry = store.entries[address]

        timer = TimerRecord(topic, part.index, TIMER_OFFSET, at, key, None, (), slot)
        item: Item[Record] = Item(timer, kind="timer")
        # First try to copy plain JSON, which cannot fail or hang. Only if that is not enough, run the user's
        # code, in a call that is watched for failures and time limits.
        closed = _close(window, key, entry, may_run_user_code=False) or step.attempt(close, item)
        if isinstance(closed, Raised):
            step.pause(closed)
        # The window needs the general path.
        if not closed:
            break

        value, new_key, rest = closed
        if not sink_accepts(value, new_key):
            break
        # An output with the window's own key is stored as plain bytes, which saves building an Output.
        if new_key is key:
            item.value = value
        else:
            item.outputs = [Output(value, new_key, timestamp_ms=at)]

        store.put(address, rest)
        step.add(item, 1)
        has_closed = True
    return has_closed


def keep_early_result(
    window: WindowOperator, step: Step, part: PartitionState, key: bytes, entry: bytes
) -> bool:
    """Keep the early result of a key's tumbling window for the commit, given its new entry.

    Return False instead if the result cannot be written.
    """
    # An early result is what the window would emit if it closed now. ``_close`` changes no state.
    # ``attempt`` runs user code under the time limit, and needs an item to blame. The next waiting record
    # stands in.
    closed = step.attempt(lambda _: _close(window, key, entry), Item(part.inputs[0].waiting[0]))
    if isinstance(closed, Raised) or not closed:
        return False

    final_value, new_key, _ = closed
    value = final_value.removesuffix(b"true}") + b"false}"  # This changes the field "final".
    if not step.call.sink_accepts(value, new_key):
        return False
    keep_latest(part, key, (value, new_key, timer_of(entry) or 0, ()))
    return True


def _close(window: WindowOperator, key: bytes, entry: bytes, *, may_run_user_code: bool = True) -> _Closed:
    """Return the output's value and key for an entry's first window, and the rest of the entry.

    Return False if the general path is needed. Nothing is changed. The user's code is the window's serde, and
    its ``key`` function.
    """
    if window._key is not None and not may_run_user_code:
        return False

    # If the aggregate is stored as plain JSON, copy its bytes.
    split = split_json(entry)
    if split is not None:
        (start, end), aggregate, rest = split
        value = OUTPUT_TEMPLATES[bool(window._early)] % (start, end, aggregate)
    elif not may_run_user_code:
        return False
    else:
        split = window._codec.split_first(entry)
        if split is None:
            return False
        (start, end), stored, rest = split
        value = window._output_value(start, end, window._codec.load(stored))

    if window._key is None:
        return value, key, rest
    new_key = window._output_key(key, start, end)
    if type(new_key) is not bytes:
        return False
    return value, new_key, rest
