"""Determines the schemas of a topic's values and keys, for a Dataset or for each batch of a stream."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, get_args

from raftlog.data.naming import check_record_columns, place_of_records, warn_of_displaced
from raftlog.data.surveying import survey, survey_latest
from raftlog.data.typed import OnError, TypedValues
from raftlog.errors import ConfigError, OffsetOutOfRange
from raftlog.schemas.inferring import check_objects, schema_for
from raftlog.schemas.keys import Keys
from raftlog.schemas.registry import Registry
from raftlog.schemas.schema_arguments import schema_of_topics
from raftlog.schemas.shapes import Objects, Seen
from raftlog.schemas.value_schema import ValueSchema

if TYPE_CHECKING:
    from raftlog.api.extension import Log
    from raftlog.data.spans import Span


def make_schema_resolver(
    schema: Any,
    topics: Sequence[str],
    columns: Sequence[str] | None,
    on_error: OnError,
    record_columns: Sequence[str] | None = None,
    key_schema: Any = None,
    is_stream: bool = False,
) -> SchemaResolver | None:
    """Validate the schema arguments of :func:`raftlog.read_topic`, and return a resolver for them.

    Return None if there is no schema, in which case values remain bytes.

    Raises:
        ConfigError: The arguments conflict.
        Also the errors of :class:`SchemaResolver`.
    """
    if schema is None:
        if record_columns is not None or key_schema is not None:
            raise ConfigError(
                "record_columns= and key_schema= require schema=; without a schema, use columns="
            )
        return None
    if record_columns is not None and columns is not None:
        raise ConfigError("record_columns= and columns= are mutually exclusive")
    lifts_aggregates = record_columns is None
    if record_columns is None and columns is None:
        # These are the columns that a function of ``log.process`` gets. The key is not among them unless it
        # has a schema, because dropna() would remove every record without a key.
        record_columns = (*(() if key_schema is None else ("key",)), *place_of_records(len(topics)))
    # The record's attributes either keep their plain names (``columns``), or get a leading underscore
    # (``marked``).
    return SchemaResolver(
        schema,
        topics,
        columns=columns,
        on_error=on_error,
        marked=check_record_columns(record_columns or ()),
        key_schema=key_schema,
        is_stream=is_stream,
        lifts_aggregates=lifts_aggregates,
    )


class SchemaResolver:
    """Resolves the user's schema arguments to concrete schemas, by querying a registry or inferring them from
    JSON.

    Args:
        schema, key_schema: See :func:`raftlog.schemas.schema_arguments.schema_of`.
        topics: The topics that are read. A registry is queried for the schema of the first one.
        columns, marked, lifts_aggregates: As in :class:`~raftlog.data.typed.TypedValues`.
        on_error: What to do with records that do not match the schema.
        is_stream: True if more records may arrive, so that finding no JSON object yet is not an error.

    Raises:
        ConfigError: ``on_error`` is invalid, or there is a key schema but the key is not read.
        Also the errors of :func:`raftlog.schemas.schema_arguments.schema_of`.
    """

    def __init__(
        self,
        schema: Any,
        topics: Sequence[str],
        columns: Sequence[str] | None,
        on_error: OnError,
        marked: Sequence[str] = (),
        key_schema: Any = None,
        is_stream: bool = False,
        lifts_aggregates: bool = False,
    ) -> None:
        _check_on_error(on_error)
        # ``columns`` and ``marked`` both list the record attributes to read. The former keep their plain
        # names, and the latter get a leading underscore.
        if key_schema is not None and "key" not in (*(columns or ()), *marked):
            raise ConfigError(
                "key_schema= requires the column 'key' to be read: add it to columns= or record_columns="
            )

        self._schema_arguments = {"value": schema} | ({} if key_schema is None else {"key": key_schema})
        # Schemas are resolved for the first topic, so the list must not be empty.
        self._topics = list(topics) or [""]
        self._columns = None if columns is None else tuple(columns)
        self._marked = tuple(marked)
        self._on_error = on_error
        self._is_stream = is_stream
        self._lifts_aggregates = lifts_aggregates
        self._displaced_fields: set[str] = set()

        # A schema of None must be inferred. ``_json_summaries`` then collects a summary of the JSON objects
        # for it.
        self._schemas = {name: self._resolve_schema(name) for name in self._schema_arguments}
        self._json_summaries: Seen = {
            name: Objects() for name, resolved in self._schemas.items() if resolved is None
        }
        self._inferred_schemas: dict[str, ValueSchema] = {}
        self._scanned_offsets: dict[tuple[bytes, int], range] = {}
        """The offsets of the records that have already been scanned for JSON fields, by topic id and
        partition.
        """
        # The decoder is discarded. Building it now reports problems with the column names before any record
        # is read.
        self._build_decoder()

    def of(
        self,
        log: Log | None,
        spans: Sequence[Span],
        isolation: str,
        find_all: Callable[[], Sequence[Span]] = tuple,
    ) -> TypedValues:
        """Return the schemas and settings with which to decode the records in these offset ranges (spans).

        A schema registry is queried on every call, so that no schema of these records is missed. With
        ``schema="json"``, the inferred schema covers the fields of these records and of those from earlier
        calls. If none of them has a value, it covers those of the topics' latest records, so that a program
        which names a column also works when nothing is new.

        Args:
            find_all: Returns the offset ranges of all records in the topics.
        """
        for name, given in self._schema_arguments.items():
            if isinstance(given, Registry):
                self._schemas[name] = self._resolve_schema(name)
        # ``_json_summaries`` has a summary of the JSON objects for "value" and for "key", if that schema is
        # inferred.
        if self._json_summaries:
            self._survey(log, spans, isolation)
        if not self._is_stream:
            for name, objects in self._json_summaries.items():
                check_objects(objects, "schema" if name == "value" else "key_schema")

        typed = self._build_decoder()
        if without_objects := tuple(
            name for name, objects in self._json_summaries.items() if objects.is_empty
        ):
            # The resolver does not remember these fields, because old records must not determine the types
            # of a stream's later batches. If retention has just deleted the records, there are no fields.
            with suppress(OffsetOutOfRange):
                latest = survey_latest(log, find_all(), isolation, without_objects)
                return replace(typed.with_seen(latest), borrowed=without_objects)
        return typed

    def _survey(self, log: Log | None, spans: Sequence[Span], isolation: str) -> None:
        """Scan the records that no earlier call has scanned, and add their JSON fields to the summary from
        which schemas are inferred.
        """
        scanned_offsets = dict(self._scanned_offsets)
        unseen: list[Span] = []
        for span in spans:
            known = scanned_offsets.get((span.topic_id, span.partition), range(0))
            if not known.start <= span.start <= known.stop:
                known = range(span.start, span.start)
            if known.stop < span.end:
                unseen.append(span.between(known.stop, span.end))
                scanned_offsets[span.topic_id, span.partition] = range(known.start, span.end)

        # Note the offsets as scanned only once the scan has succeeded.
        self._json_summaries = survey(log, unseen, isolation, self._json_summaries)
        self._scanned_offsets = scanned_offsets

    def _resolve_schema(self, name: str) -> ValueSchema | None:
        return schema_of_topics(self._schema_arguments[name], self._topics, name == "key")

    def _build_decoder(self) -> TypedValues:
        for name, objects in self._json_summaries.items():
            before = self._inferred_schemas.get(name)
            self._inferred_schemas[name] = schema_for(objects, before=None if before is None else before.kind)

        schemas = {name: resolved or self._inferred_schemas[name] for name, resolved in self._schemas.items()}
        keys = Keys(schemas["key"]) if "key" in schemas else None
        typed = TypedValues(
            schemas["value"],
            self._columns,
            self._on_error,
            marked=self._marked,
            keys=keys,
            seen=self._json_summaries,
            lifts_aggregates=self._lifts_aggregates,
        )
        for field in {*typed.naming.displaced} - self._displaced_fields:
            self._displaced_fields.add(field)
            warn_of_displaced(field)
        return typed


def _check_on_error(on_error: OnError) -> None:
    if on_error not in get_args(OnError):
        raise ConfigError(
            f"on_error must be one of {', '.join(map(repr, get_args(OnError)))}, got {on_error!r}"
        )
