"""Converts the column of raw values to the columns of a schema, and back.

With ``on_error="column"``, a record that does not match the schema has null in all of the schema's columns,
the reason in ``_error`` and its raw bytes in ``_value``. If only one column cannot hold its value, the record
keeps its other fields. A tombstone has null in all of these columns.
"""

import dataclasses
import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, replace
from functools import cached_property
from typing import Final, Literal, NamedTuple, TypeAlias

import pyarrow.compute as pc

from raftlog.data.naming import ERROR, RAW_KEY, TOMBSTONE, VALUE, Naming, aggregates_in, column_for
from raftlog.data.raw_values import raw_values
from raftlog.data.read_note import Columns
from raftlog.data.restoring import (
    PRECISION_LOSS_MESSAGE,
    USE_PYARROW_HINT,
    large_floats,
    type_at,
    with_marked_nans,
)
from raftlog.errors import ConfigError, DeserializationError, InvalidRecord
from raftlog.record.arrow import np, pa
from raftlog.record.columns import SCHEMA
from raftlog.schemas.declaring import advice_to_declare
from raftlog.schemas.inferring import (
    disambiguating_type,
    lacks_names,
    mixed_field,
    schema_for,
    shape_keeping_names,
)
from raftlog.schemas.json_schema import JsonSchema
from raftlog.schemas.keys import Keys
from raftlog.schemas.partial_rows import Loss
from raftlog.schemas.shapes import Objects, Seen
from raftlog.schemas.siblings import alias_of, base_of, field_paths
from raftlog.schemas.table_rules import TableRules
from raftlog.schemas.value_schema import ValueSchema, decode_nullable, spread, take_rows

logger = logging.getLogger("raftlog.data")

OnError: TypeAlias = Literal["column", "raise", "dead-letters"]

PLACE_COLUMN: Final = "_raftlog_place"
"""The column that tells a table writer which record each row comes from. It is never stored."""


class RecordPlace(NamedTuple):
    """Identifies a record."""

    topic: str
    partition: int
    offset: int


_PLACE: Final = RecordPlace._fields


@dataclass(frozen=True)
class TypedValues:
    """Describes how a read decodes record values, and optionally keys, into columns.

    Args:
        schema: The schema of the values.
        columns: The record attributes to expose under their own names, or None if the read uses only
            underscore names (see :mod:`~raftlog.data.naming`).
        on_error: What to do with records that do not match the schema.
        marked: The record attributes to expose with a leading underscore.
        keys: The schema of the keys, or None to leave them as bytes.
        seen: The summaries of JSON objects from which the schemas were inferred, if the user gave none.
        borrowed: The entries of ``seen`` that describe the topic's latest records, because the read has no
            values or no keys of its own.
        has_places: Whether to add :data:`PLACE_COLUMN` to the output.
        marks_nans: Whether to mark the NaNs in the values (see :mod:`~raftlog.data.restoring`).
        allows_siblings: Whether inferred fields may have sibling columns. A table write checks those itself.
        allows_mixed: Whether an inferred field of several types may become strings. A table write checks that
            itself if it gets the rows without a transformation.
        lifts_aggregates: Whether each aggregate of a window's results gets a column of its own.
    """

    schema: ValueSchema
    columns: tuple[str, ...] | None
    on_error: OnError
    _: KW_ONLY
    marked: tuple[str, ...] = ()
    keys: Keys | None = None
    seen: Seen = dataclasses.field(default_factory=dict)
    borrowed: tuple[str, ...] = ()
    has_places: bool = False
    marks_nans: bool = False
    allows_siblings: bool = False
    allows_mixed: bool = False
    lifts_aggregates: bool = False

    @cached_property
    def naming(self) -> Naming:
        """The names of the output columns."""
        fields = [field.name for field in self.schema.kind]
        aggregates = aggregates_in(self.schema.kind) if self.lifts_aggregates else ()
        if {*aggregates} & {*(self.columns or ())}:
            aggregates = ()
        # A window's result means nothing without its key, which is never null.
        marked = dict.fromkeys(("key", *self.marked) if aggregates and self.columns is None else self.marked)
        return replace(
            Naming.of(fields, self.columns, [*marked], "value" in self.seen), aggregates=aggregates
        )

    @property
    def wanted(self) -> list[str]:
        """The record attributes (key, value, offset, …) that must be read from the topic to produce the
        decoded columns.
        """
        names = [name for name in self.naming.record.values() if name != TOMBSTONE]
        if self.keys is not None:
            names += ["key", "headers"] if self.keys.schema.reads_headers else ["key"]
        more = ("headers",) if self.schema.reads_headers else ()
        return list(dict.fromkeys((*names, "value", *_PLACE, *more)))

    @cached_property
    def arrow_schema(self) -> pa.Schema:
        """The schema of the tables that :meth:`convert` returns."""
        record_fields = {field.name: field for field in (*SCHEMA, pa.field(TOMBSTONE, pa.bool_()))}
        if self.keys is not None:
            record_fields["key"] = pa.field("key", self.keys.type)
        # ``naming.record`` maps each column name to the record attribute (key, offset, …) that the column
        # holds.
        fields = [record_fields[name].with_name(column) for column, name in self.naming.record.items()]
        # ``schema.kind`` is the Arrow struct type of the values, and iterating over it yields its fields.
        # ``naming.fields`` has their column names, in the same order.
        for column, field in zip(self.naming.fields, self.schema.kind, strict=True):
            is_lifted = self.naming.aggregates and field.name == "value"
            fields += field.type if is_lifted else [pa.field(column, field.type)]

        # With on_error="column", a record that does not match keeps the reason and its raw bytes in extra
        # columns.
        if self.on_error == "column":
            fields.append(pa.field(ERROR, pa.string()))
            if VALUE not in self.naming.record:
                fields.append(pa.field(VALUE, pa.binary()))
            if self.keys is not None:
                fields.append(pa.field(RAW_KEY, pa.binary()))
        # A table writer needs each row's topic, partition and offset to turn a rejected row into a dead
        # letter.
        if self.has_places:
            fields.append(pa.field(PLACE_COLUMN, pa.struct([SCHEMA.field(name) for name in _PLACE])))
        return pa.schema(fields)

    @property
    def described(self) -> Columns:
        """A description of the output columns, with which a writer can later restore their names and
        types.
        """
        return Columns(self.arrow_schema, self.naming, "value" in self.seen)

    def with_seen(self, seen: Seen) -> TypedValues:
        """Return a copy whose schemas are inferred again from ``seen``, a summary of JSON objects.

        Schemas for which ``seen`` has no entry are unchanged.
        """
        schema = schema_for(seen["value"]) if "value" in seen else self.schema
        keys = Keys(schema_for(seen["key"])) if "key" in seen else self.keys
        borrowed = tuple(name for name in self.borrowed if name not in seen)
        return replace(self, schema=schema, keys=keys, seen={**self.seen, **seen}, borrowed=borrowed)

    def without_borrowed(self) -> TypedValues:
        """Return a copy without the columns that were inferred from records outside the read."""
        return self.with_seen({name: Objects() for name in self.borrowed})

    def for_table(
        self, table: pa.Schema, rules: TableRules, is_direct: bool, survey: Callable[[Seen], Seen]
    ) -> TypedValues:
        """Return a copy whose inferred types are adapted to a target table. Schemas that the user gave are
        unchanged.

        Args:
            is_direct: True if the rows go to the table without any transformation, in which case they get the
                table's types. A transformation expects the topic's types instead. With False, the table's
                type is therefore used only to choose a type for a field whose JSON values have mixed types.
            survey: Extends a summary with the records that are read.
        """
        if is_direct and self.lifts_aggregates:  # A table stores a window's results as the topic has them.
            return replace(self, lifts_aggregates=False).for_table(table, rules, is_direct, survey)
        # ``seen`` has a summary of the JSON objects for "value" and for "key", if that schema is inferred.
        if not self.seen:
            return self

        stored = dict(zip(table.names, table.types, strict=True))
        table_types = self._table_types_by_column(stored)

        schema = self.schema
        if "value" in self.seen:
            types = {
                name: table_types[column]
                for column, name in self.naming.fields.items()
                if column in table_types
            }
            schema = self._value_schema_for_table(types, stored, rules, is_direct, survey)

        keys = self.keys
        if "key" in self.seen and keys is not None and is_direct:
            keys = Keys(
                schema_for(self.seen["key"], self._key_field_types(table_types), rules, keys.schema.kind)
            )
        return replace(self, schema=schema, keys=keys, allows_siblings=True, allows_mixed=is_direct)

    def _key_field_types(self, table_types: Mapping[str, pa.DataType]) -> dict[str, pa.DataType]:
        """Return the types of the fields in the table's column for the record's key, if that is a struct."""
        kinds = [table_types.get(column) for column, name in self.naming.record.items() if name == "key"]
        return {field.name: field.type for kind in kinds if isinstance(kind, pa.StructType) for field in kind}

    def _table_types_by_column(self, stored: Mapping[str, pa.DataType]) -> dict[str, pa.DataType]:
        """Return a table's type for each output column that it stores, under its name or under an alias."""
        columns = self.arrow_schema.names
        table_types = {}
        for column, name in zip(columns, self.naming.in_table(columns, stored), strict=True):
            if (kind := stored.get(name, stored.get(alias_of(name)))) is not None:
                table_types[column] = kind
        return table_types

    def _value_schema_for_table(
        self,
        types: dict[str, pa.DataType],
        stored: Mapping[str, pa.DataType],
        rules: TableRules,
        is_direct: bool,
        survey: Callable[[Seen], Seen],
    ) -> ValueSchema:
        """Infer the schema of the values again for :meth:`for_table`.

        Args:
            types: The table's type for each field of the values that it has.
            stored: The type of each of the table's columns.
        """
        shapes = self.seen["value"].fields
        if is_direct:
            # The other columns of the table determine which names are still free for siblings.
            types |= {name: kind for name, kind in stored.items() if name not in shapes}
        else:
            mixed = {name: disambiguating_type(shapes[name], types[name]) for name in types.keys() & shapes}
            # A stream's earlier batches may have given a field a narrower type than the table has.
            outgrown = _fields_with_new_siblings(self.schema.kind, pa.struct(stored)) & types.keys()
            types = {name: types[name] for name in outgrown} | {
                name: kind for name, kind in mixed.items() if kind is not None
            }
            rules = replace(rules, omits_empty_siblings=False)  # The transformation sees every column.

        objects = _with_names_kept(self.seen["value"], types, survey)
        return schema_for(objects, types, rules, self.schema.kind)

    def decode(self, table: pa.Table) -> tuple[pa.StructArray, pa.Array | None, dict[int, str]]:
        """Decode a table that has the columns in :attr:`wanted`.

        Return the value fields, the decoded keys (None without a key schema), and the error message of each
        invalid row.
        """
        reads_headers = self.schema.reads_headers or (
            self.keys is not None and self.keys.schema.reads_headers
        )
        headers = _combine_chunks(table.column("headers")) if reads_headers else None
        columns, invalid_rows = decode_nullable(self.schema, _combine_chunks(table.column("value")), headers)
        if self.keys is None:
            return columns, None, invalid_rows

        keys, reasons = self.keys.decode(_combine_chunks(table.column("key")), headers)
        if reasons:
            fits = np.ones(len(keys), bool)
            fits[[*reasons]] = False
            columns = spread(take_rows(columns, np.flatnonzero(fits)), fits)
        return columns, keys, invalid_rows | {row: f"key: {reason}" for row, reason in reasons.items()}

    def convert(self, table: pa.Table) -> pa.Table:
        """Convert a table of raw records, with the columns in :attr:`wanted`, to the output columns.

        Raises:
            DeserializationError: A record does not match the schema, and ``on_error`` is "raise". Or an
                inferred field has values of several types.
        """
        if len(table) and not self.allows_mixed:
            self._check_inferred_types()
        columns, keys, invalid_rows = self.decode(table)
        if invalid_rows and self.on_error == "raise":
            raise unfit_error(table, *min(invalid_rows.items()))
        if invalid_rows and self.on_error == "column":
            logger.warning(
                "%s. In this block, %d of %d records do not match the schema. Their fields are null, "
                "wholly or in part, and column %s has the reason",
                unfit_error(table, *min(invalid_rows.items())).message,
                len(invalid_rows),
                len(table),
                ERROR,
            )
        rows = self._output_table(table, columns, keys, invalid_rows)
        return _without(rows, invalid_rows) if self.on_error == "dead-letters" else rows

    def _check_inferred_types(self) -> None:
        """Raise DeserializationError if an inferred column would hold other values as strings, or leave them
        to a sibling column.

        This is checked only when rows are read, because a write may first have given them its table's types.
        ``on_error`` does not apply, because nothing says which of the types is the wrong one.
        """
        for name, objects in self.seen.items():
            schema = self.schema if name == "value" or self.keys is None else self.keys.schema
            assert isinstance(schema, JsonSchema), "only JSON is inferred"
            if (path := mixed_field(schema, allows_siblings=self.allows_siblings)) is not None:
                raise DeserializationError(
                    f"cannot infer a column for field {path!r} of the {name}s, because no single type holds "
                    "all of its values",
                    hint=advice_to_declare(objects, "schema" if name == "value" else "key_schema"),
                )

    def convert_without(self, table: pa.Table, skipped: Sequence[int]) -> tuple[pa.Table, dict[int, str]]:
        """Convert the records that are not skipped. Also return the reason for each record that does not
        match the schema. Such a record has a row only if ``on_error`` is "column".
        """
        columns, keys, invalid_rows = self.decode(table)
        rows = self._output_table(table, columns, keys, invalid_rows)
        return _without(
            rows, skipped if self.on_error == "column" else [*invalid_rows, *skipped]
        ), invalid_rows

    def _output_table(
        self, table: pa.Table, columns: pa.StructArray, keys: pa.Array | None, invalid_rows: dict[int, str]
    ) -> pa.Table:
        """Assemble the output columns from the raw records (``table``), the decoded fields of their values
        (``columns``) and their decoded keys. ``invalid_rows`` has the reason for each row that does not match
        the schema.
        """
        values = table.column("value")
        record_columns = dict(zip(table.column_names, table.columns, strict=True)) | {
            TOMBSTONE: values.is_null()
        }
        output = {
            column: keys if name == "key" and keys is not None else record_columns[name]
            for column, name in self.naming.record.items()
        }
        # If the rows will pass through NumPy, which turns nulls into NaN, mark the real NaNs to tell them
        # apart later.
        fields = map(with_marked_nans, columns.flatten()) if self.marks_nans else columns.flatten()
        for (column, name), field in zip(self.naming.fields.items(), fields, strict=True):
            if self.naming.aggregates and name == "value":
                output |= zip(self.naming.aggregates, field.flatten(), strict=True)
            else:
                output[column] = field

        if self.on_error == "column":
            output[ERROR], raw = _error_columns(values, invalid_rows)
            output.setdefault(VALUE, raw)
            if keys is not None:
                output[RAW_KEY] = pc.if_else(
                    keys.is_null(), record_columns["key"], pa.scalar(None, pa.binary())
                )

        if self.has_places:
            output[PLACE_COLUMN] = table.select(_PLACE).to_struct_array()
        return pa.Table.from_arrays([*output.values()], schema=self.arrow_schema)


def _without(table: pa.Table, rows: Collection[int]) -> pa.Table:
    if not rows or not table.num_columns:
        return table
    return table.take(pa.array(np.delete(np.arange(len(table)), [*rows])))


def _fields_with_new_siblings(read: pa.StructType, table: pa.StructType) -> set[str]:
    """Return the top-level fields that have or contain a sibling which the table lacks."""
    new = set(field_paths(read)).difference(field_paths(table))
    return {base_of(path[0]) or path[0] for path in new if base_of(path[-1]) is not None}


def _with_names_kept(seen: Objects, types: dict[str, pa.DataType], survey: Callable[[Seen], Seen]) -> Objects:
    """Return the summary with all names of the objects for which the table has a struct."""
    start = {
        name: shape_keeping_names(types[name])
        for name, shape in seen.fields.items()
        if name in types and lacks_names(shape, types[name])
    }
    if not start:
        return seen
    again = survey({"value": Objects(start)})["value"].fields
    return replace(seen, fields=seen.fields | {name: again[name] for name in start})


def _combine_chunks(column: pa.ChunkedArray) -> pa.Array:
    array = column.combine_chunks()
    return array if isinstance(array, pa.Array) else pa.concat_arrays(array.chunks)


def _error_columns(values: pa.ChunkedArray, invalid_rows: dict[int, str]) -> list[pa.Array]:
    """Return the ``_error`` and ``_value`` columns, which hold the reason and the raw bytes of each invalid
    record.
    """
    if not invalid_rows:
        return [pa.nulls(len(values), pa.string()), pa.nulls(len(values), pa.binary())]
    reasons: list[str | None] = [None] * len(values)
    for row, reason in invalid_rows.items():
        reasons[row] = reason.as_cell() if isinstance(reason, Loss) else reason
    errors = pa.array(reasons, pa.string())
    return [errors, pc.if_else(errors.is_valid(), values, pa.scalar(None, pa.binary()))]


def unfit_error(table: pa.Table, row: int, reason: str) -> DeserializationError:
    """Build the error for a row of raw records that does not match the schema."""
    topic, partition, offset = (table.column(name)[row].as_py() for name in _PLACE)
    return DeserializationError(
        f"{topic}[{partition}] offset {offset} does not match the schema: {reason}",
        topic=topic,
        partition=partition,
        offset=offset,
        hint="correct the schema. Or pass on_error='column' to get such records as rows with the reason in "
        "_error, or pass on_error='dead-letters' to a stream to set them aside",
    )


def values_of(
    table: pa.Table,
    schema: ValueSchema | None,
    non_field_columns: Sequence[str | None],
    infers_tombstones: bool = True,
) -> pa.LargeBinaryArray:
    """Encode the rows of a table as record values.

    Args:
        table: The rows. They must have the schema's required columns, and may have more. A field's column has
            either the field's own name or the prefixed name that a read gives it.
        schema: The schema to encode with, or None to write JSON objects that contain all columns.
        non_field_columns: The columns that hold other parts of the record, such as the key. They are left out
            of JSON objects.
        infers_tombstones: If true, a row whose fields are all null becomes a tombstone, provided that the
            schema has a required field.

    Raises:
        ConfigError: A column is missing, or has a type that JSON cannot represent.
        InvalidRecord: A row does not match the schema.
    """
    if schema is None:
        left_out = {*non_field_columns, ERROR, RAW_KEY}
        if not _has_own_value_column(table):
            left_out.add(VALUE)
        schema = _json_schema_of_columns(table, left_out)
    schema.check_writable()
    columns, fields_from_table = _fields_of_rows(table, schema)

    is_tombstone = np.full(len(columns), bool(infers_tombstones and schema.required and fields_from_table))
    for part in fields_from_table:
        is_tombstone &= part.is_null().to_numpy(zero_copy_only=False)

    # A value that did not match its schema when it was read is written back as its original bytes.
    raw = raw_values(table, schema, columns)
    is_encoded = ~is_tombstone
    if raw is not None:
        is_encoded &= raw.is_null().to_numpy(zero_copy_only=False)
    if is_encoded.all():
        return schema.encode(columns)

    values = spread(schema.encode(take_rows(columns, np.flatnonzero(is_encoded))), is_encoded)
    return values if raw is None else pc.coalesce(values, raw)


def _has_own_value_column(table: pa.Table) -> bool:
    """Return whether ``_value`` holds the user's data, as in InfluxDB's exports, and not the bytes of invalid
    records.
    """
    if VALUE not in table.column_names or ERROR in table.column_names:
        return False
    kind = table.column(VALUE).type
    return not (pa.types.is_null(kind) or pa.types.is_binary(kind) or pa.types.is_large_binary(kind))


def _json_schema_of_columns(table: pa.Table, left_out: set[str | None]) -> ValueSchema:
    """Return the schema of JSON objects that have all of the table's columns except ``left_out``."""
    plain = {name: plain_column(table, name) for name in table.column_names if name not in left_out}
    return JsonSchema.of_arrow(pa.schema({name: column.type for name, column in plain.items()}))


def _fields_of_rows(table: pa.Table, schema: ValueSchema) -> tuple[pa.StructArray, list[pa.Array]]:
    """Return the schema's fields for each row, with defaults for the columns that the table lacks. Also
    return the fields that do come from the table.
    """
    kind = schema.kind
    names = {field.name for field in kind}
    parts: list[pa.Array] = []
    given: list[pa.Array] = []
    for field in kind:
        name = column_for(field.name, names, table.column_names)
        if name in table.column_names:
            parts.append(_cast(plain_column(table, name), field))
            given.append(parts[-1])
        elif field.name in schema.required and field.name not in schema.defaults:
            raise ConfigError(
                f"the schema requires the field {field.name!r}, but there is no such column; the columns "
                f"are {', '.join(table.column_names)}"
            )
        else:
            default = schema.defaults.get(field.name, pa.scalar(None, field.type))
            parts.append(pa.array([default.as_py()] * table.num_rows, field.type))

    fields = [kind.field(number) for number in range(kind.num_fields)]
    if not fields:  # Without any field, ``from_arrays`` cannot know the number of rows.
        return pa.array([{}] * table.num_rows, kind), given
    return pa.StructArray.from_arrays(parts, fields=fields), given


def keys_of(table: pa.Table, name: str, keys: Keys | Literal["json"]) -> pa.LargeBinaryArray:
    """Encode a column as record keys. Keys that were invalid when they were read are written back unchanged.

    Raises:
        ConfigError, InvalidRecord: See :func:`values_of`.
    """
    column = plain_column(table, name)
    if not isinstance(keys, Keys):
        if not pa.types.is_struct(column.type) and column.null_count < len(column):
            raise InvalidRecord(
                f"key_schema='json' requires a struct column, but the key column {name!r} has type "
                f"{column.type}"
            )
        keys = Keys(JsonSchema.of_arrow(pa.schema(column.type if column.type.num_fields else [])))
    encoded = keys.encode(column)
    if RAW_KEY not in table.column_names:
        return encoded
    return pc.coalesce(encoded, _combine_chunks(table.column(RAW_KEY).cast(pa.large_binary())))


def plain_column(table: pa.Table, name: str) -> pa.Array:
    """Return a column as a plain Arrow array, converting Ray's tensor and object extension types back to
    lists.

    Raises:
        InvalidRecord: The column holds Python objects that Arrow cannot represent.
    """
    array = _combine_chunks(table.column(name))
    if not isinstance(array.type, pa.BaseExtensionType):
        return array

    if array.type.extension_name == "pandas.period":  # Its storage has numbers, such as 648 for 2024-01.
        return pa.array(array.to_pandas().astype("string"))

    shape = getattr(array.type, "shape", None)
    # Only tensor types have a shape.
    if shape is None:
        try:  # Ray stores lists of structs as pickled Python objects.
            return pa.array(array.to_pylist())
        except pa.ArrowException, TypeError, ValueError:
            raise InvalidRecord(
                f"column {name!r} has type {array.type}, which cannot be encoded; convert its objects to "
                f"numbers, strings, lists or dicts, or if it comes from the input, {USE_PYARROW_HINT}"
            ) from None
    if len(shape) > 1:
        return pa.array(
            [None if tensor is None else np.asarray(tensor).tolist() for tensor in array.to_pylist()]
        )
    # One-dimensional tensors are stored as lists. If their lengths vary, each list is the field "data" of a
    # struct.
    storage = array.storage
    return pc.struct_field(storage, "data") if pa.types.is_struct(storage.type) else storage


def restore_null_integers(
    column: pa.Array | pa.ChunkedArray, wanted: pa.DataType
) -> pa.Array | pa.ChunkedArray:
    """Replace NaN with null if ``wanted`` is an integer type, because NumPy turns nullable integers into
    floats.

    Raises:
        pyarrow.ArrowInvalid: A number is large enough to have lost digits as a float.
    """
    if any(pa.types.is_integer(type_at(wanted, path)) for path, _ in large_floats(column)):
        raise pa.ArrowInvalid(PRECISION_LOSS_MESSAGE)
    if not (pa.types.is_floating(column.type) and pa.types.is_integer(wanted)):
        return column
    return pc.if_else(pc.is_nan(column), pa.scalar(None, column.type), column)


def _cast(array: pa.Array, field: pa.Field) -> pa.Array:
    try:
        if array.type == field.type:
            return array
        return restore_null_integers(array, field.type).cast(field.type)
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError, pa.ArrowTypeError) as error:
        raise InvalidRecord(
            f"cannot cast column {field.name!r} from {array.type} to {field.type}: {error}"
        ) from error
