"""Tells whether the program has run a stream's batch, so that the stream may commit it.

Ray Data is lazy: ``batch.map_batches(store)`` only describes work. A batch counts as *used* once all of
these hold:

- A run of a Dataset has read all of the batch, and has completed.
- Every function that the program has applied to the batch was part of such a run. ``batch.count()`` therefore
  does not excuse a transformation that never ran.
- No loop over the batch was left early, unless a later run has completed. Ray runs ahead of such a loop, so
  the completion of the loop's own run does not show that the program has seen the rows.

Only this process is observed. A batch that runs in another one, as with Ray Train, never counts as used, and
the program must commit it.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet

from raftlog.data.ray_internals import ends_with_limit, functions_of, limited_reads, observe_datasets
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
        self._unfinished_loops: set[object] = set()
        _observe_once()
        _uses.add(self)

    def problem(self) -> str | None:
        """Return which part of the work on the batch has not run, or None if the batch was used."""
        if self._unfinished_loops:
            return "a loop over its rows has not reached the end"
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
    uses = _uses_covered_by(ds)
    earlier_loops = {use: use._unfinished_loops.copy() for use in uses}
    functions = {id(function): function for function in functions_of(ds)} if uses else {}

    def note_completed() -> None:
        for use in uses:
            use._completed |= functions
            use._was_read = True
            use._unfinished_loops -= earlier_loops[use]

    return note_completed


def note_iterated(ds: ray.data.Dataset, batches: Iterable[Any]) -> Iterator[Any]:
    """Return an iterator over a Dataset's batches that notes whether its loop reaches the end."""
    uses = _uses_covered_by(ds)
    # ``take`` and ``take_batch`` leave their own loops early, even if they return all rows.
    if not uses or ends_with_limit(ds):
        return iter(batches)
    return _watch_loop(uses, batches)


def _watch_loop(uses: list[BatchUse], batches: Iterable[Any]) -> Iterator[Any]:
    loop = object()
    for batch in batches:
        # The loop's own run has started by now, so that run does not take this loop for an earlier one.
        for use in uses:
            use._unfinished_loops.add(loop)
        yield batch

    for use in uses:
        use._unfinished_loops.clear()


def _uses_covered_by(ds: ray.data.Dataset) -> list[BatchUse]:
    """Return the observers of the batches of which a Dataset reads all rows."""
    return [use for use in _uses.copy() if use._is_input_of(ds) and not use._is_cut_short_in(ds)]


@functools.cache
def _observe_once() -> None:
    try:
        observe_datasets(note_created, note_started, note_iterated)
    except ConfigError as error:
        logger.warning("a stream raises an error for every batch that you do not commit yourself: %s", error)
