"""Replaces the column of values by the columns of a schema, and back.

A record that does not fit has null in all columns of the schema, the reason in ``_error`` and its bytes in
``_value``. A tombstone has null in all of them.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING, Final, Literal, TypeAlias

import pyarrow.compute as pc

from raftlog.data.naming import ERROR, RAW_KEY, TOMBSTONE, VALUE, Naming, column_for
from raftlog.data.read_note import Columns
from raftlog.data.restoring import KEEP, LOSES_DIGITS, large_floats, type_at
from raftlog.errors import ConfigError, DeserializationError, InvalidRecord
from raftlog.record.arrow import np, pa
from raftlog.record.columns import SCHEMA
from raftlog.schemas.inferring import Widens, never, schema_for, settled
from raftlog.schemas.json_schema import JsonSchema
from raftlog.schemas.keys import Keys
from raftlog.schemas.value_schema import ValueSchema, decode_present, spread, take_rows

if TYPE_CHECKING:
    from raftlog.data.surveying import Seen

logger = logging.getLogger("raftlog.data")

OnError: TypeAlias = Literal["column", "raise", "dead-letters"]

_PLACE: Final = ("topic", "partition", "offset")


@dataclass(frozen=True)
class TypedValues:
    """How values are read.

    Args:
        schema: what they are.
        columns: the record's columns with plain names. None: see :mod:`~raftlog.data.naming`.
        on_error: what happens to those that do not fit.
        marked: the record's columns with an underscore.
        keys: what the keys are. None: bytes.
        seen: of which the schemas were made, where the user has given none.
    """

    schema: ValueSchema
    columns: tuple[str, ...] | None
    on_error: OnError
    _: KW_ONLY
    marked: tuple[str, ...] = ()
    keys: Keys | None = None
    seen: Seen = dataclasses.field(default_factory=dict)

    @cached_property
    def naming(self) -> Naming:
        """What the columns are called."""
        return Naming.of([each.name for each in self.schema.kind], self.columns, self.marked)

    @property
    def wanted(self) -> list[str]:
        """The columns of records that have to be read."""
        names = [name for name in self.naming.record.values() if name != TOMBSTONE]
        if self.keys is not None:
            names += ["key", "headers"] if self.keys.schema.reads_headers else ["key"]
        more = ("headers",) if self.schema.reads_headers else ()
        return list(dict.fromkeys((*names, "value", *_PLACE, *more)))

    @cached_property
    def arrow_schema(self) -> pa.Schema:
        """What :meth:`convert` returns."""
        own = {each.name: each for each in (*SCHEMA, pa.field(TOMBSTONE, pa.bool_()))}
        if self.keys is not None:
            own["key"] = pa.field("key", self.keys.type)
        fields = [own[name].with_name(column) for column, name in self.naming.record.items()]
        fields += [
            pa.field(column, each.type)
            for column, each in zip(self.naming.fields, self.schema.kind, strict=True)
        ]
        if self.on_error == "column":
            fields.append(pa.field(ERROR, pa.string()))
            fields += [pa.field(VALUE, pa.binary())] if VALUE not in self.naming.record else []
            fields += [pa.field(RAW_KEY, pa.binary())] if self.keys is not None else []
        return pa.schema(fields)

    @property
    def described(self) -> Columns:
        """What writers have to know of its columns."""
        fields = self.seen["value"].fields if "value" in self.seen else {}
        shapes = {column: fields[name] for column, name in self.naming.fields.items() if name in fields}
        return Columns(self.arrow_schema, self.naming, shapes)

    def with_seen(self, seen: Seen) -> TypedValues:
        """The same for more records, as if the read had had them from the start."""
        schema = schema_for(seen["value"]) if "value" in seen else self.schema
        keys = Keys(schema_for(seen["key"])) if "key" in seen else self.keys
        return replace(self, schema=schema, keys=keys, seen=seen)

    def for_table(self, table: pa.Schema, widens: Widens, is_direct: bool) -> TypedValues:
        """The same with the types of a table, where the user has given none.

        Args:
            is_direct: the rows go there as they are. A transformation expects what the topic has, and may
                make anything of it, so the table only decides among the types that a field has there.
        """
        columns = self.arrow_schema.names
        names = zip(columns, self.naming.in_table(columns, table.names), strict=True)
        present = {one: table.field(other).type for one, other in names if other in table.names}
        if not is_direct:
            shapes = self.described.shapes
            parts = {each: settled(shapes[each], kind) for each, kind in present.items() if each in shapes}
            present = {each: kind for each, kind in parts.items() if kind is not None}
            widens = never
        return self._inferred(present, widens)

    def _inferred(self, present: dict[str, pa.DataType], widens: Widens) -> TypedValues:
        schema, keys, seen = self.schema, self.keys, self.seen
        if "value" in seen:
            types = {
                name: present[column] for column, name in self.naming.fields.items() if column in present
            }
            schema = schema_for(seen["value"], types, widens, schema.kind)
        if "key" in seen and keys is not None:
            kinds = [present.get(column) for column, name in self.naming.record.items() if name == "key"]
            types = {
                each.name: each.type for kind in kinds if isinstance(kind, pa.StructType) for each in kind
            }
            keys = Keys(schema_for(seen["key"], types, widens, keys.schema.kind))
        return replace(self, schema=schema, keys=keys)

    def decode(self, table: pa.Table) -> tuple[pa.StructArray, pa.Array | None, dict[int, str]]:
        """The fields and typed keys of a table with the columns :attr:`wanted`, and why rows do not fit."""
        reads_headers = self.schema.reads_headers or (
            self.keys is not None and self.keys.schema.reads_headers
        )
        headers = _whole(table.column("headers")) if reads_headers else None
        columns, unfit = decode_present(self.schema, _whole(table.column("value")), headers)
        if self.keys is None:
            return columns, None, unfit
        keys, reasons = self.keys.decode(_whole(table.column("key")), headers)
        if reasons:
            fits = np.ones(len(keys), bool)
            fits[[*reasons]] = False
            columns = spread(take_rows(columns, np.flatnonzero(fits)), fits)
        return columns, keys, unfit | {row: f"key: {reason}" for row, reason in reasons.items()}

    def convert(self, table: pa.Table) -> pa.Table:
        """Decode the values of a table with the columns :attr:`wanted`.

        Raises:
            DeserializationError: with on_error="raise", a value does not fit.
        """
        columns, keys, unfit = self.decode(table)
        if unfit and self.on_error == "raise":
            raise _error(table, *min(unfit.items()))
        values = table.column("value")
        own = dict(zip(table.column_names, table.columns, strict=True)) | {TOMBSTONE: values.is_null()}
        made = {
            column: keys if name == "key" and keys is not None else own[name]
            for column, name in self.naming.record.items()
        }
        made |= zip(self.naming.fields, columns.flatten(), strict=True)
        if self.on_error == "column":
            made[ERROR], raw = _explained(values, unfit)
            made.setdefault(VALUE, raw)
            if keys is not None:
                made[RAW_KEY] = pc.if_else(keys.is_null(), own["key"], pa.scalar(None, pa.binary()))
            if unfit:
                logger.warning(
                    "%s. Records near it that do not fit: %d of %d. Their fields are null, and %s says why",
                    _error(table, *min(unfit.items())).message,
                    len(unfit),
                    len(table),
                    ERROR,
                )
        found = pa.Table.from_arrays([*made.values()], schema=self.arrow_schema)
        if unfit and self.on_error == "dead-letters" and made:
            return found.take(pa.array(np.delete(np.arange(len(found)), [*unfit])))
        return found


def _whole(column: pa.ChunkedArray) -> pa.Array:
    array = column.combine_chunks()
    return array if isinstance(array, pa.Array) else pa.concat_arrays(array.chunks)


def _explained(values: pa.ChunkedArray, unfit: dict[int, str]) -> list[pa.Array]:
    """The columns for records that do not fit."""
    if not unfit:
        return [pa.nulls(len(values), pa.string()), pa.nulls(len(values), pa.binary())]
    reasons: list[str | None] = [None] * len(values)
    for row, reason in unfit.items():
        reasons[row] = reason
    errors = pa.array(reasons, pa.string())
    return [errors, pc.if_else(errors.is_valid(), values, pa.scalar(None, pa.binary()))]


def _error(table: pa.Table, row: int, reason: str) -> DeserializationError:
    topic, partition, offset = (table.column(name)[row].as_py() for name in _PLACE)
    return DeserializationError(
        f"{topic}[{partition}] offset {offset} does not fit the schema: {reason}",
        topic=topic,
        partition=partition,
        offset=offset,
        hint="with on_error='column' such records have the reason in a column",
    )


def values_of(
    table: pa.Table, schema: ValueSchema | None, others: Sequence[str | None], tombstones: str | None = None
) -> pa.LargeBinaryArray:
    """Encode columns as values.

    Args:
        table: with the columns of the schema, and maybe more. A field may have its own name there, or the one
            that it has when it is read.
        schema: what to write. None: objects with all columns.
        others: names of columns that say something else about a record.
        tombstones: the column that says which rows are tombstones, if any.

    Raises:
        ConfigError: a column is missing, or has a type that JSON lacks.
        InvalidRecord: a row does not fit the schema.
    """
    if schema is None:
        left_out = {*others, ERROR, VALUE, RAW_KEY}
        plain = {name: plain_column(table, name) for name in table.column_names if name not in left_out}
        schema = JsonSchema.of_arrow(pa.schema({name: each.type for name, each in plain.items()}))
    kind = schema.kind
    parts, given = [], []
    names = {each.name for each in kind}
    for field in kind:
        name = column_for(field.name, names, table.column_names)
        if name in table.column_names:
            parts.append(_cast(plain_column(table, name), field))
            given.append(parts[-1])
        elif field.name in schema.required and field.name not in schema.defaults:
            raise ConfigError(
                f"the schema has a field {field.name!r}, and no column is its; the columns are "
                f"{', '.join(table.column_names)}"
            )
        else:
            default = schema.defaults.get(field.name, pa.scalar(None, field.type))
            parts.append(pa.array([default.as_py()] * table.num_rows, field.type))
    fields = [kind.field(number) for number in range(kind.num_fields)]
    columns = pa.StructArray.from_arrays(parts, fields=fields)
    raw = _raw_values(table)
    without = np.full(len(columns), bool(schema.required and given))
    for part in given:
        without &= part.is_null().to_numpy(zero_copy_only=False)
    if tombstones is not None:
        without = table.column(tombstones).fill_null(False).to_numpy()
    written = ~without if raw is None else ~without & raw.is_null().to_numpy(zero_copy_only=False)
    if written.all():
        return schema.encode(columns)
    values = spread(schema.encode(take_rows(columns, np.flatnonzero(written))), written)
    return values if raw is None else pc.coalesce(values, raw)


def keys_of(table: pa.Table, name: str, keys: Keys | Literal["json"]) -> pa.LargeBinaryArray:
    """Encode a column as keys. Those that did not fit when they were read are written as they were.

    Raises:
        ConfigError, InvalidRecord: as :func:`values_of`.
    """
    column = plain_column(table, name)
    if not isinstance(keys, Keys):
        if not pa.types.is_struct(column.type) and column.null_count < len(column):
            raise InvalidRecord(f"key_schema='json' makes objects of structs, and {name!r} is {column.type}")
        keys = Keys(JsonSchema.of_arrow(pa.schema(column.type if column.type.num_fields else [])))
    made = keys.encode(column)
    if RAW_KEY not in table.column_names:
        return made
    return pc.coalesce(made, _whole(table.column(RAW_KEY).cast(pa.large_binary())))


def _raw_values(table: pa.Table) -> pa.LargeBinaryArray | None:
    """The values of records that did not fit when they were read: they are written as they were."""
    if ERROR not in table.column_names or table.column(ERROR).null_count == table.num_rows:
        return None
    if VALUE not in table.column_names:
        raise InvalidRecord(f"rows have an {ERROR!r} and no {VALUE!r}: leave them out, or keep both columns")
    raw = table.column(VALUE).cast(pa.large_binary())
    return _whole(pc.if_else(table.column(ERROR).is_valid(), raw, pa.scalar(None, pa.large_binary())))


def plain_column(table: pa.Table, name: str) -> pa.Array:
    """A column. Ray makes tensors of lists that were numpy's: here they are lists again.

    Raises:
        InvalidRecord: it has Python objects that are no columns.
    """
    array = _whole(table.column(name))
    if not isinstance(array.type, pa.BaseExtensionType):
        return array
    shape = getattr(array.type, "shape", None)
    if shape is None:
        try:  # Ray pickles lists of structs
            return pa.array(array.to_pylist())
        except (pa.ArrowException, TypeError, ValueError):
            raise InvalidRecord(
                f"column {name!r} holds {array.type}, of which no value can be made; {KEEP}"
            ) from None
    if len(shape) > 1:
        return pa.array([None if each is None else np.asarray(each).tolist() for each in array.to_pylist()])
    storage = array.storage
    return pc.struct_field(storage, "data") if pa.types.is_struct(storage.type) else storage


def integers_again(column: pa.Array | pa.ChunkedArray, wanted: pa.DataType) -> pa.Array | pa.ChunkedArray:
    """Make NaN null if integers are wanted: where one is null, numpy has floats.

    Raises:
        pyarrow.ArrowInvalid: a number is so large that it may have lost digits on the way.
    """
    if any(pa.types.is_integer(type_at(wanted, path)) for path, _ in large_floats(column)):
        raise pa.ArrowInvalid(LOSES_DIGITS)
    if not (pa.types.is_floating(column.type) and pa.types.is_integer(wanted)):
        return column
    return pc.if_else(pc.is_nan(column), pa.scalar(None, column.type), column)


def _cast(array: pa.Array, field: pa.Field) -> pa.Array:
    try:
        return array if array.type == field.type else integers_again(array, field.type).cast(field.type)
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError, pa.ArrowTypeError) as error:
        raise InvalidRecord(f"column {field.name!r} is {array.type}, not {field.type}: {error}") from error
