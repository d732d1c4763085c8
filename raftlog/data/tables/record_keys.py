"""Finds out whether the records of an upsert are in order.

Only the records of one partition have an order. Records with the same key go to the same partition, but
records without a key go to any.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftlog.api.extension import connect
from raftlog.data.reading import read_span
from raftlog.data.source import sources_of

if TYPE_CHECKING:
    import ray.data

    from raftlog.data.tables.positions import Step


def has_several_partitions(ds: ray.data.Dataset, step: Step | None) -> bool:
    """Return whether the rows come from a topic with more than one partition."""
    read = [name.partition for source in sources_of(ds) for name in source.offsets]
    # A materialized Dataset has no sources, so only its offsets name its partitions.
    committed = [] if step is None else [place.partition for place in step.ends]
    return any(partition > 0 for partition in (*read, *committed))


def count_records_without_keys(ds: ray.data.Dataset) -> int:
    """Read the Dataset's records once more, and count those without a key.

    This is needed only if a transformation has dropped the keys. It runs on the driver, which also holds all
    rows of an upsert.
    """
    count = 0
    for source in sources_of(ds):
        bootstrap, spans, isolation = source.place
        log = None if bootstrap is None else connect.log_of(bootstrap)
        for span in spans:
            count += sum(table["key"].null_count for table in read_span(log, span, ["key"], isolation))
    return count
