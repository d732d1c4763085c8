"""Turns the rows that ``write_topic`` cannot encode into dead letters, if their stream has those.

As with tables, this works only for a batch that is written unchanged, because each row must still say which
record it comes from.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from raftlog.data import sink
from raftlog.data.ray_internals import operators_of
from raftlog.data.source import sources_of
from raftlog.data.unfit import dead_letter_newly_invalid_records

if TYPE_CHECKING:
    import ray.data

    from raftlog.data.write_result import WriteResult


def write_topic(ds: ray.data.Dataset, topic: str, **options: Any) -> WriteResult:
    """Write a Dataset to a topic. See :func:`raftlog.write_topic`."""
    source = next(iter(sources_of(ds)), None)
    typed = None if source is None else source.typed
    is_unchanged = len(operators_of(ds)) == 1
    if source is None or typed is None or typed.on_error != "dead-letters" or not is_unchanged:
        return sink.write_topic(ds, topic, **options)

    source.typed = replace(typed, has_places=True)
    try:
        return sink.write_topic(
            ds, topic, on_rejected=partial(dead_letter_newly_invalid_records, source), **options
        )
    finally:
        # The program may use the batch again, and must not see the column with the places.
        source.typed = typed
