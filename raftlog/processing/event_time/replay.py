"""Tracks how far in event time the replay of one input has got. This module does no I/O.

The watermark normally says that. But two neighbouring records with a wrong year pass the check in
``outliers``, and raise the watermark for good. The input's remaining records then count only as long as the
other partitions, or the other side of a join, have not passed their time. If the input waited for those, all
its records would be late. During a replay, the input is therefore compared with others by its *position*,
and it holds them back at that position instead of at its watermark.
"""

from __future__ import annotations

from collections import deque
from statistics import median_low
from typing import Final

SAMPLE_MIN: Final = 5
SAMPLE_MAX: Final = 100
"""The position follows the latest batch of records, within these bounds. If more than half of that sample is
far ahead, it counts as a real jump in time.
"""


class Replay:
    """The replay of an input, which lasts from when it has a backlog of old records until it has caught up.

    Args:
        position: the position until enough records have been read.
        batch_records: the stage's setting of that name.
    """

    def __init__(self, position: int, batch_records: int) -> None:
        self.position = position
        """The input's watermark, or a lower time if most of the latest records were behind the watermark."""
        self.times: Final = deque[int](maxlen=min(max(batch_records, SAMPLE_MIN), SAMPLE_MAX))
        """The event times of the latest records."""

    def update(self, watermark: int, lateness_ms: int) -> None:
        """Compute the position, after a step has processed records of the input."""
        if len(self.times) >= SAMPLE_MIN:
            typical = median_low(self.times)
            self.position = watermark if typical >= watermark else typical - lateness_ms
