"""Warns of a batch function that seems to drop every row because of the columns ``_error`` and ``_value``.

Both columns are null in every row that the function gets, so ``dropna()`` without ``subset=`` removes all
rows. The result looks like that of a very selective filter, so raftlog can only warn.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final

from raftlog.data.naming import ERROR
from raftlog.data.pairing import Part

logger = logging.getLogger("raftlog.data")

WATCHED_RECORDS: Final = 100
"""How many records a function may drop at the start of a run before the warning is logged."""


class EmptyResultWatch:
    """Watches the results of one worker's function, until one has a row or the warning is logged."""

    def __init__(self) -> None:
        self._is_watching = True
        self._dropped_count = 0

    def note_result(self, parts: Sequence[Part], record_count: int) -> None:
        """Note the batches that one call with this many records has returned or yielded."""
        if not self._is_watching:
            return
        if not parts or any(part.size or ERROR not in part.columns for part in parts):
            self._is_watching = False
            return

        self._dropped_count += record_count
        if self._dropped_count >= WATCHED_RECORDS:
            self.warn_if_all_dropped()

    def warn_if_all_dropped(self) -> None:
        """Log the warning if the function has dropped all records so far. Call this when the run ends."""
        if self._is_watching and self._dropped_count:
            self._is_watching = False
            logger.warning(
                "the batch function has returned no row for any of its first %d records. If it calls "
                "dropna() or drop_null(), that removes every row, because the columns _error and _value are "
                'null. Name the fields that matter, as in dropna(subset=["text"]), or drop those two columns '
                "first. If the function is a selective filter, ignore this warning.",
                self._dropped_count,
            )
