"""Stops a group whose schema has never fitted a record, before it consumes its input.

A misspelt model would otherwise turn every record into a dead letter, or into a row of nulls that replaces a
good row. A few records that do not fit say nothing about the schema, so the trial also covers the records
around them. It stores nothing, and is repeated when the program starts again.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from math import ceil
from typing import TYPE_CHECKING, Final

from raftlog.data.planning import find_spans
from raftlog.data.reading import read_span
from raftlog.data.typed import TypedValues, unfit_error
from raftlog.errors import DeserializationError, OffsetOutOfRange
from raftlog.record.arrow import pa
from raftlog.util.commands import shell_command

if TYPE_CHECKING:
    from raftlog.api.extension import Log
    from raftlog.data.source import Isolation
    from raftlog.data.spans import Span

NEIGHBOURS: Final = 100
"""How many records before the batch are tried, and how many of the newest records after it."""
_FEW_RECORDS: Final = 5
_OFFSETS_PER_RECORD: Final = 4
"""Transaction markers and aborted records have offsets too."""


def try_schema(log: Log, spans: Sequence[Span], isolation: Isolation, typed: TypedValues, group: str) -> bool:
    """Return whether the schema fits any record in ``spans``, or one of their neighbours.

    Raises:
        DeserializationError: It fits none of them, and they are more than five.
    """
    if typed.on_error == "raise":  # the Dataset fails at the first record that does not fit
        return True

    tried_count = 0
    first_error: DeserializationError | None = None
    for table in _candidates(log, spans, isolation, typed.wanted):
        columns, _, reasons = typed.decode(table)
        # A record that has a reason but is not null fits the schema, except for one value.
        if columns.null_count < len(table):
            return True
        tried_count += len(table)
        if first_error is None:
            first_error = unfit_error(table, *min(reasons.items()))

    # A few records that do not fit say nothing about the schema, so they do not stop the group.
    if first_error is None or tried_count <= _FEW_RECORDS:
        return False
    reset = shell_command(
        "raftlog groups reset", group, first_error.topic, to="latest", create=True, cluster=log.name
    )
    raise DeserializationError(
        f"group {group!r} has stopped, because its schema fits none of {tried_count} records: "
        f"{first_error.message}",
        hint="no record is consumed: correct the schema and start again. If the records really are bad, "
        f"start again once a record that fits has been written to the topic, or skip them with {reset}",
        topic=first_error.topic,
        partition=first_error.partition,
        offset=first_error.offset,
    )


def _candidates(
    log: Log, spans: Sequence[Span], isolation: Isolation, columns: Sequence[str]
) -> Iterator[pa.Table]:
    """Yield the records on which to try a schema: those of the batch (``spans``) that have a value, and then,
    if there were any, their neighbours.

    The caller stops at the first record that fits, so the neighbours are read only if the whole batch has
    failed. In each partition, they are the records just before the batch, and the newest ones after it.
    """
    # This has the batch's span in each partition that has a record with a value. It is used only after the
    # loop, when all of those records have failed.
    failing = {}
    for span in spans:
        for table in _with_values(log, span, isolation, columns):
            failing[span.name] = span
            yield table
    if not failing:
        return

    # The batch's own partitions may have few records, or only those of one faulty producer.
    topics = sorted({span.topic for span in failing.values()})
    partitions = find_spans(log, topics, start="earliest", end="latest", group=None, isolation=isolation)
    per_partition = ceil(NEIGHBOURS / max(1, sum(whole.start < whole.end for whole in partitions)))
    for whole in partitions:
        # A partition without failing records gets an empty range at its end, so only its newest records are
        # tried.
        span = failing.get(whole.name, whole.between(whole.end, whole.end))
        # Take the last records of two ranges: before the batch, and after it. The second range gives the
        # partition's newest records, so a good record is found even behind a long run of bad ones.
        for start, end in ((whole.start, span.start), (span.end, whole.end)):
            # Read more offsets than records are wanted, because transaction markers and aborted records have
            # offsets too.
            near = whole.between(max(start, end - _OFFSETS_PER_RECORD * per_partition), end)
            with suppress(OffsetOutOfRange):  # retention has just deleted these records
                if tables := list(_with_values(log, near, isolation, columns)):
                    neighbours = pa.concat_tables(tables)
                    yield neighbours.slice(max(len(neighbours) - per_partition, 0))


def _with_values(log: Log, span: Span, isolation: Isolation, columns: Sequence[str]) -> Iterator[pa.Table]:
    """Yield the records of a span without its tombstones, which fit every schema."""
    if span.start >= span.end:
        return
    for table in read_span(log, span, columns, isolation):
        with_values = table.filter(table.column("value").is_valid())
        if len(with_values):
            yield with_values
