"""Infers the columns of a Dataset with ``schema="json"``, by scanning all of its records in advance.

Every block needs the same columns, and inferring them from a sample would make them depend on chance. Only a
read without any value takes its columns from a sample, the topic's latest records.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from math import ceil
from typing import TYPE_CHECKING, Final

from raftlog.api.extension import client_of, connect
from raftlog.data.planning import estimate_sizes
from raftlog.data.reading import read_span
from raftlog.data.spans import Span, split_spans
from raftlog.schemas.framing import without_ids
from raftlog.schemas.shapes import Objects, Seen

if TYPE_CHECKING:
    from raftlog.api.extension import Bootstrap, Log


TASK_BYTES: Final = 32 * 1024 * 1024
"""The input size per scan task. Smaller inputs are scanned in the calling process, which is faster than a
task.
"""
TASKS_MAX: Final = 1_000
_LATEST_OFFSETS: Final = (1_000, 100_000)
"""How many of its last offsets are scanned in a topic, and how many if those hold no value. An offset may
belong to a transaction marker, an aborted record, a tombstone or a record that compaction has removed.
"""
_LATEST_OFFSETS_MIN: Final = 4
"""The minimum for each partition, which reaches past the marker of its last transaction."""


def survey(
    log: Log | None, spans: Sequence[Span], isolation: str, before: Seen, start: Seen | None = None
) -> Seen:
    """Scan the records in the offset ranges ``spans``, and return a summary of their JSON fields and types.

    The result also covers the earlier summary ``before``, which is not modified.

    Args:
        start: The summary that each scan task extends. The default is an empty one.
    """
    if not before:
        return before

    start = start or {name: Objects() for name in before}
    task_count = min(ceil(sum(span.size for span in spans) / TASK_BYTES), TASKS_MAX)
    if task_count <= 1:
        parts = [_scan(log, spans, isolation, start)]
    else:
        parts = _scan_in_parallel(log, split_spans(spans, task_count), isolation, start)

    seen = {name: Objects() for name in before}
    for part in (before, *parts):
        for name, objects in part.items():
            seen[name].merge(objects)
    return seen


def survey_latest(log: Log | None, topics: Sequence[Span], isolation: str, names: Sequence[str]) -> Seen:
    """Scan the latest records of some topics, and return a summary of their JSON fields and types.

    Args:
        topics: The offset ranges of all their records. Without ``log``, these must have size estimates.
        names: What to scan: "value", "key" or both.
    """

    def tail(span: Span, total: float) -> Span:
        offsets = max(int(total / len(topics)), _LATEST_OFFSETS_MIN)
        return span.between(max(span.start, span.end - offsets), span.end)

    seen: Seen = {name: Objects() for name in names}
    for offsets in _LATEST_OFFSETS:
        tails = [tail(span, offsets) for span in topics]
        if log is not None:
            runtime = client_of(log)
            tails = runtime.io.call(estimate_sizes(runtime.cluster, tails, isolation))
        tails = [tail(span, TASK_BYTES / max(span.memory_bytes, 1)) for span in tails]
        seen = _scan(log, tails, isolation, seen)
        if not any(objects.is_empty for objects in seen.values()):
            break
    return seen


def _scan_in_parallel(
    log: Log | None, tasks: Sequence[list[Span]], isolation: str, start: Seen
) -> list[Seen]:
    """Scan each list of spans in a Ray task of its own, and cancel all tasks if the wait fails."""
    import ray

    bootstrap = None if log is None else log.bootstrap
    # Like Ray Data's own tasks, these stay out of the caller's placement group, which may have no CPU left.
    scan = ray.remote(_scan_in_task).options(scheduling_strategy="DEFAULT")
    running = [scan.remote(bootstrap, spans, isolation, start) for spans in tasks]
    try:
        return ray.get(running)
    except BaseException:
        for ref in running:
            ray.cancel(ref)
        raise


def _scan_in_task(bootstrap: Bootstrap | None, spans: list[Span], isolation: str, start: Seen) -> Seen:
    return _scan(None if bootstrap is None else connect.log_of(bootstrap), spans, isolation, start)


def _scan(log: Log | None, spans: Sequence[Span], isolation: str, start: Seen) -> Seen:
    seen = deepcopy(start)
    for span in spans:
        if span.start >= span.end:
            continue
        for table in read_span(log, span, [*seen], isolation):
            for name, objects in seen.items():
                chunks = (without_ids(chunk.drop_null()) for chunk in table.column(name).chunks)
                objects.learn(value for chunk in chunks for value in chunk.to_numpy(zero_copy_only=False))
    return seen
