"""Writes the records of a stream that do not match its schema to dead-letter topics.

The dead letters are written before the stream returns the batch that they belong to. None is lost, but some
may be written twice if the program dies before it commits the batch.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from raftlog.api.extension import (
    DeadLetterTopics,
    client_of,
    connect,
    dead_letter_topic_for,
    plain_dead_letter,
)
from raftlog.data.naming import ERROR
from raftlog.data.run_settings import materialize_exactly_once
from raftlog.data.sink import write_topic
from raftlog.data.source import Isolation, TopicDatasource, dataset_of
from raftlog.data.stream_logs import prepare_batch
from raftlog.data.typed import RecordPlace, TypedValues
from raftlog.record.arrow import pa
from raftlog.record.columns import SCHEMA
from raftlog.record.types import Record
from raftlog.schemas.json_rows import Unfit

if TYPE_CHECKING:
    import ray.data

    from raftlog.api.extension import Log
    from raftlog.data.spans import Span

logger = logging.getLogger("raftlog.data")

_COLUMNS: Final = ("key", "value", "headers", "timestamp")
_HEADER_SOURCE_COLUMNS: Final = ("topic", "partition", "offset", "headers", ERROR)


def write_dead_letters(
    log: Log,
    spans: Sequence[Span],
    isolation: Isolation,
    typed: TypedValues,
    group: str,
    earlier_decoder: TypedValues | None = None,
    rejected: Mapping[RecordPlace, str] | None = None,
) -> int:
    """Write the records in ``spans`` that do not match the schema to the dead-letter topic of their topic.
    Return how many there were.

    Args:
        earlier_decoder: A decoder that was used earlier. The records that it rejects already have dead
            letters, and are skipped.
        rejected: Further records to write although they match the schema, each with its reason.

    Raises:
        The same errors as :func:`raftlog.write_topic`.
    """
    by_topic: dict[str, list[Span]] = defaultdict(list)
    for span in spans:
        by_topic[span.topic].append(span)

    total = 0
    for topic, topic_spans in by_topic.items():
        # This decoder outputs only the invalid records, as dead letters. The records are read again with it.
        decoder = DeadLetters(
            typed.schema,
            tuple(SCHEMA.names),
            "column",
            group,
            earlier_decoder,
            rejected or {},
            keys=typed.keys,
            seen=typed.seen,
        )
        unfit = dataset_of(TopicDatasource(log.bootstrap, topic_spans, _COLUMNS, isolation, decoder), {})
        prepare_batch(unfit)
        unfit = materialize_exactly_once(unfit)
        if count := unfit.count():
            total += count
            name = _write_to_dead_letter_topic(log, topic, unfit)
            logger.warning(
                "group %r has written %d records of %s to %s as dead letters", group, count, topic, name
            )
    return total


def _write_to_dead_letter_topic(log: Log, topic: str, dead_letters: ray.data.Dataset) -> str:
    """Write these rows to a topic's dead-letter topic, which is created if necessary. Return its name."""
    runtime = client_of(log)
    name = dead_letter_topic_for(topic)
    runtime.io.call(DeadLetterTopics(runtime.cluster, (topic,)).create(name))
    write_topic(
        dead_letters,
        name,
        value="value",
        key="key",
        headers="headers",
        timestamp="timestamp",
        null_timestamp="none",
        log=log,
    )
    return name


def dead_letter_rewound_records(log: Log, source: TopicDatasource, starts: Mapping[Any, int]) -> None:
    """Write dead letters for the invalid records that a stream's batch gained when its start was moved back
    to a table's offsets.

    ``starts`` holds the batch's original start offsets. The added records were read once before, but the
    schema may have changed since then.

    Raises:
        The same errors as :func:`raftlog.write_topic`.
    """
    typed = source.declared
    _, spans, isolation = source.place
    if typed is not None and typed.on_error == "dead-letters":
        assert source.group is not None, "only streams have dead letters"
        earlier = [span for span in spans if span.start < starts[span.name]]
        rewound = [span.between(span.start, min(span.end, starts[span.name])) for span in earlier]
        write_dead_letters(log, rewound, isolation, typed, source.group)


def dead_letter_newly_invalid_records(source: TopicDatasource, rejected: Mapping[RecordPlace, str]) -> None:
    """Write dead letters for the ``rejected`` records, and for those that matched the types of the stream but
    do not match the types that the source has taken from a table.

    Raises:
        The same errors as :func:`raftlog.write_topic`.
    """
    # The stream has already written dead letters for the records that do not match ``declared``, the types
    # that the user's program reads with. ``typed`` has those types after their adaptation to the table.
    declared = source.declared
    typed = source.typed
    bootstrap, spans, isolation = source.place
    if declared is None or typed is None or typed.on_error != "dead-letters":
        return
    if rejected or _types_of(typed) != _types_of(declared):
        assert bootstrap is not None, "only streams have dead letters"
        assert source.group is not None, "only streams have dead letters"
        write_dead_letters(
            connect.log_of(bootstrap),
            spans,
            isolation,
            typed,
            source.group,
            earlier_decoder=declared,
            rejected=rejected,
        )


def _types_of(typed: TypedValues) -> tuple[pa.DataType, pa.DataType | None]:
    return typed.schema.kind, None if typed.keys is None else typed.keys.type


@dataclass(frozen=True)
class DeadLetters(TypedValues):
    """A decoder that outputs only the records that do not match the schema, formatted as dead letters."""

    group: str
    done: TypedValues | None = None
    rejected: Mapping[RecordPlace, str] = field(default_factory=dict)

    @cached_property
    def arrow_schema(self) -> pa.Schema:
        """The schema of the tables that :meth:`convert` returns."""
        return pa.schema([SCHEMA.field(name) for name in _COLUMNS])

    def convert(self, table: pa.Table) -> pa.Table:
        """Return the table's invalid records, with dead-letter headers added."""
        *_, reasons = self.decode(table)
        if self.rejected:
            reasons |= self._rejections_by_row(table)

        already_written: dict[int, str] = {}
        # ``done`` is an earlier decoder of the same records. Those that it rejects already have dead letters.
        if self.done and reasons:
            _, _, already_written = self.done.decode(table)
        rows = sorted(reasons.keys() - already_written.keys())

        errors = pa.array([reasons[row] for row in rows], pa.string())
        unfit = table.take(pa.array(rows, pa.int64())).append_column(ERROR, errors)
        headers = [self._headers(row) for row in unfit.select(_HEADER_SOURCE_COLUMNS).to_pylist()]
        columns = {name: unfit.column(name) for name in _COLUMNS}
        columns["headers"] = pa.array(headers, SCHEMA.field("headers").type)
        return pa.table(columns, schema=self.arrow_schema)

    def _rejections_by_row(self, table: pa.Table) -> dict[int, str]:
        """Return the reason for each record that matches the schema, but that an output table could not
        take.
        """
        places = zip(*(table.column(name).to_pylist() for name in RecordPlace._fields), strict=True)
        rejections = (self.rejected.get(RecordPlace(*place)) for place in places)
        return {row: reason for row, reason in enumerate(rejections) if reason is not None}

    def _headers(self, row: dict[str, Any]) -> list[dict[str, Any]]:
        before = tuple((header["key"], header["value"]) for header in row["headers"])
        record = Record(
            row["topic"],
            row["partition"],
            row["offset"],
            timestamp_ms=-1,
            key=None,
            value=None,
            headers=before,
        )
        letter = plain_dead_letter(record, topic="", group=self.group, error=Unfit(row[ERROR]), attempts=1)
        return [{"key": name, "value": value} for name, value in letter.headers]
