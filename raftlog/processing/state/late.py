"""Works out by how much a record has missed its windows, so that a report can name the lateness it needed."""

from __future__ import annotations

from raftlog.processing.state.function import KeyedFunction, PlainFunction
from raftlog.processing.state.inputs import Input
from raftlog.processing.state.operator import Operator
from raftlog.processing.state.partition import PartitionState
from raftlog.processing.state.window_operators import FixedWindows, SessionWindows


def note_if_late(operator: Operator, part: PartitionState, source: Input, at: int, *, is_late: bool) -> None:
    """Count a record with the time ``at`` if it is late, or if it has missed some of its hopping windows.

    Call this before the record advances the watermark.

    Args:
        is_late: whether the record goes to the topic for late records.
    """
    watermark, deadline = part.watermark, at
    if isinstance(operator, FixedWindows):
        deadline = _first_end(operator, at) - 1
    elif not is_late:
        return
    elif isinstance(operator, SessionWindows):
        deadline = at + operator._gap_ms - 1
    elif isinstance(operator, KeyedFunction | PlainFunction):
        watermark = max(watermark, source.clock.watermark)
    if is_late or watermark > deadline:
        part.note_late(watermark - deadline, is_partly=not is_late)


def _first_end(windows: FixedWindows, at: int) -> int:
    """Return the end of the first window that contains the time ``at``."""
    if windows._zone is not None:
        return windows.plan(at)[0].bounds[0][1]
    # Listing the windows would take a millisecond if there are 1,440 of them.
    return at - (at - windows._offset_ms - windows._size_ms) % windows._step_ms + windows._step_ms
