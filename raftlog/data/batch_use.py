"""Tells whether the program has run a stream's batch, so that the stream may commit it.

Ray Data is lazy: ``batch.map_batches(store)`` only describes work. A batch counts as *used* once both of
these hold:

- A run of a Dataset has read all of the batch, and has completed.
- Every function that the program has applied to the batch was part of such a run. ``batch.count()`` therefore
  does not excuse a transformation that never ran.

Only this process is observed. A batch that runs in another one, as with Ray Train, never counts as used, and
the program must commit it.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

from raftlog.data.ray_internals import functions_of, limited_reads, observe_datasets
from raftlog.data.read_note import note_of
from raftlog.data.source import TopicDatasource, sources_of
from raftlog.errors import ConfigError

if TYPE_CHECKING:
    import ray.data

logger = logging.getLogger("raftlog.data")


class BatchUse:
    """Observes the Datasets that are derived from one batch, for as long as this object is alive."""

    def __init__(self, batch: ray.data.Dataset, source: TopicDatasource) -> None:
        self._source = source
        self._read_id = note_of(batch).id
        self._was_read = False
        # Both dicts are keyed by ``id``, because a function need not be hashable.
        self._applied: dict[int, Any] = {}
        self._completed: dict[int, Any] = {}
        _observe_once()
        _uses.add(self)

    def problem(self) -> str | None:
        """Return which part of the work on the batch has not run, or None if the batch was used."""
        for key, function in self._applied.copy().items():
            if key not in self._completed:
                return f"its transformation {getattr(function, '__name__', function)} has not run on all rows"
        return None if self._was_read else "it has not been read to its end"

    def _is_input_of(self, ds: ray.data.Dataset) -> bool:
        # A materialized Dataset has only the note. The second input of a union has only the source.
        return note_of(ds).id == self._read_id or self._source in sources_of(ds)

    def _is_cut_short_in(self, ds: ray.data.Dataset) -> bool:
        offsets = self._source.offsets
        records = sum(end - offsets.starts[name] for name, end in offsets.items())
        return any(source is self._source and rows_max < records for source, rows_max in limited_reads(ds))


_uses: Final[WeakSet[BatchUse]] = WeakSet()


def note_created(ds: ray.data.Dataset) -> None:
    """Note the functions that a new Dataset applies to any batch."""
    for use in _uses.copy():
        if use._is_input_of(ds):
            use._applied |= {id(function): function for function in functions_of(ds)}


def note_started(ds: ray.data.Dataset) -> Callable[[], None]:
    """Return the function to call when the run of a Dataset that is starting has completed."""
    # Examine the plan now, because Ray's optimizer is about to replace its operators.
    uses = [use for use in _uses.copy() if use._is_input_of(ds) and not use._is_cut_short_in(ds)]
    functions = {id(function): function for function in functions_of(ds)} if uses else {}

    def note_completed() -> None:
        for use in uses:
            use._completed |= functions
            use._was_read = True

    return note_completed


@functools.cache
def _observe_once() -> None:
    try:
        observe_datasets(note_created, note_started)
    except ConfigError as error:
        logger.warning("a stream raises an error for every batch that you do not commit yourself: %s", error)
