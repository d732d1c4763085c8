"""Converts between the records of ``log.process`` and the batches of columns that ``map_batches`` uses.

Records are decoded by the code of ``read_topic``. Ray Data converts from Arrow to the other formats, which
needs no running Ray. A function therefore sees the same columns in both places.
"""

from __future__ import annotations

import dataclasses
import pickle
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import cached_property
from itertools import islice
from math import isnan
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
from ray.data.block import BlockAccessor

from raftlog.data import unchanged
from raftlog.data.cells import CellEncoder, as_numpy, cells_of, raw_cells
from raftlog.data.naming import (
    ERROR,
    TOMBSTONE,
    TOMBSTONE_COLUMN,
    VALUE,
    Naming,
    check_record_columns,
    place_of_records,
)
from raftlog.data.pairing import Part, owners_of
from raftlog.data.restoring import has_integers_with_nulls, marked_nan, with_exact_integers
from raftlog.data.typed import TypedValues
from raftlog.errors import ConfigError, InvalidRecord
from raftlog.record.arrow import np, pa
from raftlog.record.columns import columns_of, table_of
from raftlog.schemas.fields import Field
from raftlog.schemas.framing import without_ids
from raftlog.schemas.inferring import schema_for
from raftlog.schemas.json_schema import JsonSchema
from raftlog.schemas.partial_rows import Loss
from raftlog.schemas.schema_arguments import schema_of_topics
from raftlog.schemas.shapes import Objects
from raftlog.schemas.strays import LiveInference, Place
from raftlog.util import json_values

if TYPE_CHECKING:
    from raftlog.record.types import Record


_FORMATS: Final = ("numpy", "pandas", "pyarrow")

_IMMUTABLE: Final = frozenset(
    {type(None), bool, int, float, str, bytes, Decimal, date, datetime, time, timedelta}
    | {np.dtype(code).type for code in "?bBhHiIlLqQefdSUmM"}
)


class Plan(NamedTuple):
    """Says how to decode a batch whose columns are inferred."""

    typed: TypedValues
    size: int
    """How many records the call gets. The others need other columns, and so another call."""
    strays: Mapping[int, str]
    """Maps the position of each record with an unusual type to a description of it."""


@dataclass
class DecodedBatch:
    """The records of one call, as columns."""

    rows: pa.Table
    """One row for each record that the function gets."""
    records: Sequence[Record]
    """The record of each row."""
    left_out: Mapping[int, str | None]
    """Maps the position of each other record to the reason why it does not match the schema, or to None for a
    tombstone that is passed on.
    """
    batch_format: str
    naming: Naming
    fields: Mapping[str, Field]
    """Describes the field in each column, if the values are JSON."""
    losses: Mapping[int, Loss] = dataclasses.field(default_factory=dict)
    """With ``on_error="column"``, maps the number of each row that lacks some of its record to the reason."""
    spoiled: dict[int, Loss] = dataclasses.field(default_factory=dict)
    """The losses of the rows whose results would lack that part too. Encoding the results fills it."""

    @cached_property
    def argument(self) -> Any:
        """The rows in the format that the function takes. The function may change them."""
        return _in_format(self.rows, self.batch_format) if self.batch_format != "numpy" else {**self.arrays}

    @cached_property
    def arrays(self) -> dict[str, Any]:
        """The very arrays that the function gets, or an empty dict if it takes another format."""
        return _in_format(self.rows, "numpy") if self.batch_format == "numpy" else {}

    def copies_of(self, returned: list[Any]) -> list[Any] | None:
        """Return copies of the batches that the function has returned, or None if they cannot be copied."""
        try:
            copies: list[Any] = deep_copy(returned)
        except Exception:  # noqa: BLE001  The objects are the user's, and are then encoded without a copy.
            return None

        # A renamed field is recognized by the identity of its array, so the copy must replace that array.
        names = {id(array): name for name, array in self.arrays.items()}
        replaced: dict[str, Any] = {}
        for part, copy in zip(returned, copies, strict=True):
            for name, column in part.items() if type(part) is dict else ():
                if id(column) in names:
                    copy[name] = replaced.setdefault(names[id(column)], copy[name])
        self.arrays.update(replaced)
        return copies

    @cached_property
    def has_integers_as_doubles(self) -> bool:
        """Whether the function gets some integers as doubles, because NumPy's integers cannot be null."""
        return self.batch_format == "numpy" and any(map(has_integers_with_nulls, self.rows.columns))

    @cached_property
    def _source_fields(self) -> list[dict[str, msgspec.Raw]]:
        values = _values_of(self.records)
        # The value of a row with a loss may not even be JSON.
        return [
            {} if row in self.losses else unchanged.fields_of(values.get(_place_of(record)))
            for row, record in enumerate(self.records)
        ]

    @cached_property
    def _inputs(self) -> dict[str, list[Any]]:
        """The cells of the input columns that :meth:`_are_cells_unchanged` has needed so far."""
        return {}

    def encode(self, encoder: CellEncoder, column: Any, owners: Sequence[int]) -> list[msgspec.Raw]:
        """Return each cell of a column that the user's function has returned as JSON.

        A column cannot hold every JSON value exactly. A cell that the function has left unchanged is
        therefore written as it was in the input record. ``owners`` has the position of each cell's input
        record.
        """
        given = self.rows[encoder.name].type if encoder.name in self.rows.column_names else pa.null()
        # ``name`` is the input column to compare with. It differs from the returned column's name if the
        # function has renamed a field.
        name = self._former_name(encoder.name, column, owners)
        field = self.fields.get(name)
        if name not in self.naming.fields and encoder.has_passed_numpy:
            column = self._with_nans_kept(column, owners)
        # There is nothing to preserve if the column is not an input field, or if it holds its values exactly.
        if name not in self.naming.fields or unchanged.is_exact(self.rows[name], field):
            return encoder.encode(column, given)

        input_texts = self._original_json(name, field)
        if input_texts is None:
            return encoder.encode(column, given)
        originals = [input_texts[owner] for owner in owners]

        texts = None
        with suppress(InvalidRecord):  # The error is raised below, unless every cell is unchanged.
            texts = encoder.encode(column, given)
        if texts == originals:
            return originals

        # The JSON differs from the original, or could not be produced (``texts`` is None). That does not
        # prove that the function has changed anything, so compare each cell's value with the one that the
        # function was given.
        are_same = list(self._are_cells_unchanged(name, column, owners))
        if texts is None:
            return originals if all(are_same) else encoder.encode(column, given)

        for at, original in enumerate(originals):
            if are_same[at]:
                texts[at] = original
            elif field is not None:
                # Remove the nulls that the cell's column has added for keys that only other records have.
                texts[at] = unchanged.without_padding(texts[at], original, field)
        return texts

    def _with_nans_kept(self, column: Any, owners: Sequence[int]) -> Any:
        """Mark the NaNs in a new column of vectors, so that they are not written as null.

        A row is left alone if the function got a NaN for its record, because that may have been a null.
        """
        if json_values.is_tensor(column):
            column = as_numpy(column)
        if isinstance(column, list) or getattr(column, "dtype", None) == np.dtype(object):
            has_nan = any(map(_is_vector_with_nan, column))
        else:
            has_nan = type(column) is np.ndarray and column.ndim == 2 and _has_nan(column)
        if not has_nan:
            return column

        given = _in_format(self.rows, "numpy").values()
        return [
            np.where(np.isnan(cell), marked_nan(np.asarray(cell).dtype), cell)
            if _is_vector_with_nan(cell) and not any(_has_nan(cells[owner]) for cells in given)
            else cell
            for cell, owner in zip(column, owners, strict=True)
        ]

    def _original_json(self, name: str, field: Field | None) -> list[msgspec.Raw] | None:
        """Return the JSON that each cell of an input column had in its record, or None if that is unknown."""
        if field is not None and unchanged.needs_source(field):
            return self._source_texts(field)
        texts = unchanged.declared_texts(self.rows[name], field)
        if field is not None and unchanged.has_floats(field):
            # A column of floats cannot tell 3 from 3.0. The record's own text is used only if it is equal,
            # because the schema may have dropped a part of it, or a validator may have changed it.
            pairs = zip(self._source_texts(field), texts, strict=True)
            return [source if unchanged.is_same_json(source, text) else text for source, text in pairs]
        return texts or None

    def _source_texts(self, field: Field) -> list[msgspec.Raw]:
        return [
            source.get(field.key, source.get(field.name, unchanged.NULL)) for source in self._source_fields
        ]

    def _former_name(self, name: str, column: Any, owners: Sequence[int]) -> str:
        """Return the field that the function has renamed to ``name``, or else ``name``."""
        if name in self.naming.fields:
            return name
        for former, field in self.fields.items():
            if field.children and column is self.arrays.get(former):
                return former
        # A result may equal a simple value by chance. That does no harm for floats, where it only decides
        # between 3 and 3.0. No other simple values are recognized.
        for former, field in self.fields.items():
            is_recognizable = unchanged.has_struct(field) or pa.types.is_floating(field.type)
            if is_recognizable and all(self._are_cells_unchanged(former, column, owners)):
                return former
        return name

    def _are_cells_unchanged(self, name: str, column: Any, owners: Sequence[int]) -> Iterator[bool]:
        """Yield for each returned cell whether it equals its record's cell in the input column ``name``."""
        if name not in self._inputs:
            # Convert the input again, because the function may have changed its dicts in place.
            self._inputs[name] = cells_of(_in_format(self.rows.select([name]), self.batch_format)[name])
        if isinstance(column, pa.Array | pa.ChunkedArray):
            cells = (cell.as_py() for cell in column)
        else:
            cells = column
        return map(unchanged.is_same_cell, cells, (self._inputs[name][at] for at in owners), strict=False)


class ColumnBatches:
    """Converts the batches of one ``log.process``. The other arguments are those of that method.

    Args:
        topics: The topics whose schema a registry is asked for.
        source_count: How many topics the function's stage reads. A ``regroup`` before it merges ``topics``.
        keeps_unfit: True for ``on_error="column"``.
        value: The returned column that is written as the raw value, or None to write all columns as JSON.

    Raises:
        ConfigError: An argument is invalid. Also the errors of ``read_topic`` for the schema.
    """

    def __init__(
        self,
        topics: Sequence[str],
        batch_format: str,
        schema: Any,
        record_columns: Sequence[str] | None,
        *,
        source_count: int = 1,
        keeps_unfit: bool = False,
        value: str | None = None,
    ) -> None:
        if batch_format not in _FORMATS:
            raise ConfigError(f"batch_format must be 'numpy', 'pandas' or 'pyarrow', got {batch_format!r}")

        if value is not None and not isinstance(value, str):
            raise ConfigError(f"value must be the name of a column, got {value!r}")

        self._format = batch_format
        self._value = value
        place = place_of_records(source_count)
        self._place_columns = [f"_{name}" for name in place]
        self._marked = tuple(dict.fromkeys((*check_record_columns(record_columns or ()), *place)))
        # ``_typed`` decodes the values into columns. It stays None if they are passed on as bytes.
        self._typed = None
        if schema is None:
            return

        # With schema="json", ``declared_schema`` is None. The columns are then inferred from the records,
        # starting from an empty ``Objects()``, which summarizes the JSON objects seen so far.
        declared_schema = schema_of_topics(schema, topics)
        # NumPy turns nulls into NaN, so ``marks_nans`` keeps real NaNs distinguishable in that format.
        self._typed = TypedValues(
            declared_schema or schema_for(Objects()),
            None,
            "column" if keeps_unfit else "raise",
            marked=self._marked,
            seen={} if declared_schema else {"value": Objects()},
            marks_nans=batch_format == "numpy",
        )

    @cached_property
    def inference(self) -> LiveInference | None:
        """If the columns are inferred, this is set, and each batch needs a :meth:`plan`. Each worker
        creates its own.
        """
        return LiveInference() if self._typed is not None and self._typed.seen else None

    def plan(
        self, records: Sequence[Record], around: tuple[Sequence[Record], Sequence[Record]] | None = None
    ) -> Plan | None:
        """Infer the columns for a batch, or return None if that needs the records before and after it. The
        caller then fetches those records, and calls again with them as ``around``.

        A stray is a record in which a field has an unusual type. It is treated as not matching the schema.
        Calls of this method must not overlap.
        """
        assert self.inference is not None
        assert self._typed is not None

        values = _values_of(records)
        # ``admit`` decides from the batch alone. It returns None if the batch must be compared with its
        # neighbours, as when it would give a field a second type. ``judge`` then makes that comparison.
        if not around:
            inferred = self.inference.admit(values)
        else:
            before, after = around
            inferred = self.inference.judge(values, _values_of(before), _values_of(after))
        if inferred is None:
            return None
        # If the summary of the objects seen so far was replaced, derive the columns from it again.
        if inferred.seen is not self._typed.seen["value"]:
            self._typed = self._typed.with_seen({"value": inferred.seen})

        places = list(map(_place_of, records))
        # ``inferred.end`` is the first record that needs other columns. The batch is cut off before it.
        size = len(places) if inferred.end is None else places.index(inferred.end)
        strays = {
            at: inferred.strays[place] for at, place in enumerate(places[:size]) if place in inferred.strays
        }
        return Plan(self._typed, size, strays)

    def decode(self, records: Sequence[Record], plan: Plan | None, *, has_sink: bool) -> DecodedBatch:
        """Convert records to the rows that ``read_topic`` would return.

        ``plan`` is given only if the columns are inferred. Its strays, which are records with an unusual type
        in some field, are left out like the records that do not match the schema. ``has_sink`` says whether
        the function's results are written anywhere.
        """
        table = table_of([columns_of(records)])
        typed, strays = (self._typed, {}) if plan is None else (plan.typed, plan.strays)
        if typed is None:
            return self._undecoded(table, records)

        tombstones: list[int] = []
        # Leave the tombstones out of the rows, unless the function gets the column ``_tombstone`` or
        # ``_value``. Without either, it could not recognize a tombstone, and would turn it into a live
        # record. The tombstone's nulls would also make NumPy convert the integers of the other rows to
        # floats.
        if has_sink and {TOMBSTONE, "value"}.isdisjoint(typed.marked):
            tombstones = [at for at, record in enumerate(records) if record.value is None]
        keeps_unfit = typed.on_error == "column"
        if keeps_unfit:  # A stray is decoded like any other record, and gets an ``_error`` if that fails.
            strays = {}
        rows, reasons = typed.convert_without(table, [*tombstones, *strays])
        # This maps the position of each record without a row to the reason, which is None for a tombstone.
        left_out: dict[int, str | None] = {**dict.fromkeys(tombstones), **({} if keeps_unfit else reasons)}
        left_out |= strays
        positions = [at for at in range(len(records)) if at not in left_out]
        passed = [records[at] for at in positions]
        losses = {
            row: reason if isinstance(reason, Loss) else Loss.of(reason, typed.naming.fields.values())
            for row, reason in enumerate(map(reasons.get, positions))
            if reason is not None
        }

        fields = typed.schema.fields if isinstance(typed.schema, JsonSchema) else ()
        described = dict(zip(typed.naming.fields, fields, strict=False))
        return DecodedBatch(
            rows,
            passed,
            left_out=left_out,
            batch_format=self._format,
            naming=typed.naming,
            fields=described,
            losses=losses,
        )

    def decode_each(self, records: Sequence[Record], *, size: int, has_sink: bool) -> list[DecodedBatch]:
        """Decode batches of ``size`` records together, which is cheaper, and return those before the first
        that has a record which does not match the declared schema.
        """
        block = self.decode(records, None, has_sink=has_sink)
        batches = []
        first_row = 0
        for start in range(0, len(records), size):
            left_out = {at - start: why for at, why in block.left_out.items() if start <= at < start + size}
            end_row = first_row + size - len(left_out)
            if (
                any(why is not None for why in left_out.values())
                or min(block.losses, default=end_row) < end_row
            ):
                break
            batch = dataclasses.replace(
                block,
                # A slice would let the function reach the other batches' rows through its buffers.
                rows=block.rows.take(np.arange(first_row, end_row)),
                records=block.records[first_row:end_row],
                left_out=left_out,
                losses={},
                spoiled={},
            )
            _ = batch.argument  # This converts the rows now, and not on the function's thread.
            batches.append(batch)
            first_row = end_row
        return batches

    def _undecoded(self, table: pa.Table, records: Sequence[Record]) -> DecodedBatch:
        """Return a batch that has the column ``value`` in place of a schema's fields."""
        naming = Naming.of((), ("value",), self._marked)
        table = table.append_column(TOMBSTONE, table["value"].is_null())
        rows = pa.table({column: table[name] for column, name in naming.record.items()})
        return DecodedBatch(rows, records, left_out={}, batch_format=self._format, naming=naming, fields={})

    def encode(self, returned: Iterable[Any], batch: DecodedBatch) -> list[list[bytes | None]]:
        """Encode the batches that the function has returned, and return the values for each of its records.

        A value is None for a tombstone.

        Raises:
            ConfigError: The function is wrong. The message describes what it has returned.
            InvalidRecord: JSON cannot represent one of the rows.
        """
        all_parts = list(map(Part.of, returned))
        # This yields the position of each returned row's record, which is called its *owner*.
        owners = iter(owners_of(all_parts, batch.rows, batch.naming, self._place_columns))
        parts = [part for part in all_parts if part.size]

        names = self._written_columns(parts, batch)
        keys = batch.naming.field_names(names)
        values: list[list[bytes | None]] = [[] for _ in batch.records]
        for part in parts:
            part_owners = list(islice(owners, part.size))
            if self._value is None:
                columns = [self._encode_column(name, part, part_owners, batch) for name in names]
                rows = zip(*columns, strict=True) if columns else [()] * part.size
                encoded = [msgspec.json.encode(dict(zip(keys, cells, strict=True))) for cells in rows]
            else:
                encoded = _raw_values(self._value, part)  # type: ignore[assignment]
            for owner, is_tombstone, value in zip(part_owners, _tombstones(part), encoded, strict=True):
                values[owner].append(None if is_tombstone else value)
            if batch.losses and ERROR in part.columns:
                batch.spoiled |= _spoiled_rows(part, part_owners, keys, batch)
        return values

    def _written_columns(self, parts: Sequence[Part], batch: DecodedBatch) -> list[str]:
        """Return the names of the returned columns that become fields of the values, in order."""
        if self._value is not None:
            return [self._value]
        unwritten = {*batch.naming.record, TOMBSTONE_COLUMN}
        if ERROR in batch.rows.column_names:
            unwritten |= {ERROR, VALUE}
        names = list({name: None for part in parts for name in part.columns if name not in unwritten})
        has_content = self._typed is None or batch.naming.fields
        if has_content and not names and any(TOMBSTONE_COLUMN not in part.columns for part in parts):
            raise ConfigError("only the record's own columns, which are not written: add a column of results")
        return names

    def _encode_column(
        self, name: str, part: Part, owners: Sequence[int], batch: DecodedBatch
    ) -> list[msgspec.Raw]:
        if name not in part.columns:  # Only other batches of this call have the column.
            return [unchanged.NULL] * part.size
        encoder = CellEncoder(
            name,
            is_from_frame=part.frame_index is not None,
            has_passed_numpy=self._format == "numpy" and self._typed is not None,
            may_hide_integers=batch.has_integers_as_doubles,
        )
        return batch.encode(encoder, part.columns[name], owners)


def _raw_values(name: str, part: Part) -> list[bytes | None]:
    if name in part.columns:
        return raw_cells(name, part.columns[name], is_from_frame=part.frame_index is not None)
    if all(_tombstones(part)):
        return [None] * part.size
    raise ConfigError(f"the columns {list(part.columns)}, but value={name!r} must name one of them")


def _is_vector_with_nan(cell: Any) -> bool:
    if type(cell) is list:
        return {*map(type, cell)} == {float} and any(map(isnan, cell))
    return type(cell) is np.ndarray and cell.ndim == 1 and cell.dtype.char in "fd" and _has_nan(cell)


def _has_nan(cell: Any) -> bool:
    if isinstance(cell, np.ndarray | np.generic) and cell.dtype != object:
        return cell.dtype.kind == "f" and bool(np.isnan(np.asarray(cell)).any())
    if isinstance(cell, dict | list | tuple | np.ndarray):
        return any(map(_has_nan, cell.values() if isinstance(cell, dict) else cell))
    return isinstance(cell, float) and isnan(cell)


def _spoiled_rows(part: Part, owners: list[int], keys: list[str], batch: DecodedBatch) -> dict[int, Loss]:
    """Return the losses of the input rows whose results still have their ``_error``, and a field that lacks
    its value. As in ``write_topic``, a function that drops or clears ``_error`` has dealt with the loss.
    """
    is_copy = {*batch.naming.fields.values()} <= {*keys}
    return {
        owner: batch.losses[owner]
        for owner, error in zip(owners, cells_of(part.columns[ERROR]), strict=True)
        if isinstance(error, str)
        and owner in batch.losses
        and batch.losses[owner].spoils(keys, is_copy=is_copy)
    }


def _tombstones(part: Part) -> list[bool | None]:
    if TOMBSTONE_COLUMN not in part.columns:
        return [False] * part.size
    if (marks := part.cast(TOMBSTONE_COLUMN, pa.bool_())) is None:
        raise ConfigError(f"a column {TOMBSTONE_COLUMN!r} that is not boolean")
    return cells_of(marks)


def _place_of(record: Record) -> Place:
    return record.topic, record.partition, record.offset


def _values_of(records: Sequence[Record]) -> dict[Place, bytes]:
    """Return the values of the records that have one, without the schema id that may precede the JSON."""
    values = {_place_of(record): record.value for record in records if record.value is not None}
    if any(value[:1] == b"\0" for value in values.values()):
        return dict(zip(values, without_ids(pa.array(values.values(), pa.binary())).to_pylist(), strict=True))
    return values


def _in_format(rows: pa.Table, batch_format: str) -> Any:
    batch = BlockAccessor.for_block(rows).to_batch_format(batch_format)
    return with_exact_integers(batch, rows) if batch_format == "numpy" else batch


# Copies the columns that a function has returned, because it may fill the same arrays in its next call.


def deep_copy(value: Any) -> Any:
    """Return a batch, a column or a cell that is encoded like this one, but shares no memory with it.

    Raises:
        Exception: The value contains an object that cannot be copied safely.
    """
    kind = type(value)
    if kind in _IMMUTABLE:
        return value
    if kind is dict:
        return {name: deep_copy(part) for name, part in value.items()}
    if kind is list or kind is tuple:
        return value[:] if _IMMUTABLE.issuperset(map(type, value)) else kind(map(deep_copy, value))
    if kind is np.ndarray:
        return _copy_of_array(value)

    # Arrow's arrays are immutable, but may be views of a NumPy array. So may the columns of a DataFrame.
    is_arrow = isinstance(value, pa.Table | pa.RecordBatch | pa.Array | pa.ChunkedArray)
    if is_arrow or kind.__module__.partition(".")[0] == "pandas":
        return pickle.loads(pickle.dumps(value))
    if json_values.is_tensor(value) and not isinstance(value, np.ndarray | np.generic):
        return deep_copy(as_numpy(value))
    raise TypeError(f"cannot copy a value of type {kind.__name__}")


def _copy_of_array(array: Any) -> Any:
    if array.dtype.kind in "biuf":
        # Unlike copy(), this keeps the interpreter's lock, which another thread could take for a while.
        return np.frombuffer(array.tobytes(), array.dtype).reshape(array.shape)
    if not array.dtype.hasobject:
        return array.copy()
    if array.dtype != object:
        raise TypeError(f"cannot copy an array of type {array.dtype}")
    return np.fromiter(deep_copy(array.ravel().tolist()), object, array.size).reshape(array.shape)
