"""Converts between the records of ``log.process`` and the batches of columns that ``map_batches`` uses.

Records are decoded by the code of ``read_topic``. Ray Data converts from Arrow to the other formats, which
needs no running Ray. A function therefore sees the same columns in both places.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
from ray.data.block import BlockAccessor

from raftlog.data import unchanged
from raftlog.data.cells import CellEncoder, cells_of
from raftlog.data.empty_results import EmptyResultWatch
from raftlog.data.naming import (
    ERROR,
    PLAIN_COLUMNS,
    RAW_KEY,
    TOMBSTONE,
    TOMBSTONE_COLUMN,
    VALUE,
    Naming,
    check_record_columns,
)
from raftlog.data.pairing import Part, owners_of
from raftlog.data.typed import TypedValues
from raftlog.errors import ConfigError, InvalidRecord
from raftlog.record.arrow import pa
from raftlog.record.columns import SCHEMA, columns_of, table_of
from raftlog.record.unclear_rows import Unclear
from raftlog.schemas.fields import Field
from raftlog.schemas.framing import without_ids
from raftlog.schemas.inferring import schema_for
from raftlog.schemas.json_schema import JsonSchema
from raftlog.schemas.partial_rows import Loss
from raftlog.schemas.schema_arguments import schema_of
from raftlog.schemas.shapes import Objects
from raftlog.schemas.strays import LiveInference, Place

if TYPE_CHECKING:
    from raftlog.record.types import Record

logger = logging.getLogger("raftlog.data")

_FORMATS: Final = ("numpy", "pandas", "pyarrow")
_WITHOUT_SCHEMA: Final = Naming({name: name for name in SCHEMA.names}, {}, is_plain=True)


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
    """Maps the number of each row that lacks a part of its record to the reason."""
    spoiled: dict[int, Loss] = dataclasses.field(default_factory=dict)
    """The losses of the rows whose results would lack that part too. Encoding the results fills it."""

    def argument(self) -> Any:
        """Return the rows in the format that the function takes. The function may change them."""
        return _in_format(self.rows, self.batch_format) if self.batch_format != "numpy" else {**self.arrays}

    @cached_property
    def arrays(self) -> dict[str, Any]:
        """The very arrays that the function gets, or an empty dict if it takes another format."""
        return _in_format(self.rows, "numpy") if self.batch_format == "numpy" else {}

    @cached_property
    def _source_fields(self) -> list[dict[str, msgspec.Raw]]:
        values = _values_of(self.records)
        return [unchanged.fields_of(values.get(_place_of(record))) for record in self.records]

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
        # function has renamed a nested field.
        name = self._former_name(encoder.name, column, owners)
        field = self.fields.get(name)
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

        _keep_original_json(texts, originals, are_same, field)
        return texts

    def _original_json(self, name: str, field: Field | None) -> list[msgspec.Raw] | None:
        """Return the JSON that each cell of an input column had in its record, or None if that is unknown."""
        if field is not None and unchanged.needs_source(field):
            return [
                source.get(field.key, source.get(field.name, unchanged.NULL))
                for source in self._source_fields
            ]
        return unchanged.declared_texts(self.rows[name], field) or None

    def _former_name(self, name: str, column: Any, owners: Sequence[int]) -> str:
        """Return the nested field that the function has renamed to ``name``, or else ``name``."""
        if name in self.naming.fields:
            return name
        for former, field in self.fields.items():
            if field.children and column is self.arrays.get(former):
                return former
        # Only objects are recognized by their values, because a result may equal a simpler value by chance.
        structs = [former for former, field in self.fields.items() if unchanged.has_struct(field)]
        return next(
            (former for former in structs if all(self._are_cells_unchanged(former, column, owners))), name
        )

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

    def has_replaced_only(self, name: str, own: Mapping[str, Any]) -> bool:
        """Return whether ``name`` is the only one of these returned columns that is not the given array."""
        if self.batch_format == "numpy":
            return [other for other in own if own[other] is not self.arrays[other]] == [name]
        if [other for other in own if _addresses(own[other]) != _addresses(self.rows[other])] != [name]:
            return False
        # If Ray has to copy a column to put it into a DataFrame, its addresses say nothing.
        converted = _in_format(self.rows.select([name]), self.batch_format)
        return _addresses(converted[name]) == _addresses(self.rows[name])


class ColumnBatches:
    """Converts the batches of one ``log.process``. The arguments are those of that method.

    Raises:
        ConfigError: An argument is invalid. Also the errors of ``read_topic`` for the schema.
    """

    def __init__(
        self, topics: Sequence[str], batch_format: str, schema: Any, record_columns: Sequence[str] | None
    ) -> None:
        if batch_format not in _FORMATS:
            raise ConfigError(f"batch_format must be 'numpy', 'pandas' or 'pyarrow', got {batch_format!r}")

        self._format = batch_format
        # ``_typed`` decodes the values into columns. It stays None if they are passed on as bytes.
        self._typed = None
        self._has_warned_of_repeated_values = False
        if schema is None:
            return

        # With schema="json", ``declared_schema`` is None. The columns are then inferred from the records,
        # starting from an empty ``Objects()``, which summarizes the JSON objects seen so far.
        declared_schema = schema_of(schema, topics[0])
        # By default, the record's attributes get plain column names, such as ``offset``. With
        # record_columns=, only the listed attributes get columns, with a leading underscore (``marked``).
        # NumPy turns nulls into NaN, so ``marks_nans`` keeps real NaNs distinguishable in that format.
        self._typed = TypedValues(
            declared_schema or schema_for(Objects()),
            PLAIN_COLUMNS if record_columns is None else None,
            "column",
            marked=check_record_columns(record_columns or ()),
            seen={} if declared_schema else {"value": Objects()},
            marks_nans=batch_format == "numpy",
        )

    # Each worker creates the next four attributes for itself.

    @cached_property
    def inference(self) -> LiveInference | None:
        """If the columns are inferred, this is set, and each batch needs a :meth:`plan`."""
        return LiveInference() if self._typed is not None and self._typed.seen else None

    @cached_property
    def empty_results(self) -> EmptyResultWatch:
        """Warns if the function drops every row."""
        return EmptyResultWatch()

    @cached_property
    def _warned(self) -> set[str]:
        return set()

    @cached_property
    def _results(self) -> set[str]:
        """The names of record columns, such as ``topic``, that the function uses for its own results."""
        return set()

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
        # Without a schema, the function gets the raw records.
        if typed is None:
            return DecodedBatch(
                table, records, left_out={}, batch_format=self._format, naming=_WITHOUT_SCHEMA, fields={}
            )

        self._warn_of_displaced_fields(typed.naming)

        tombstones: list[int] = []
        # Leave the tombstones out of the rows, unless the function gets the column ``_tombstone`` or
        # ``_value``. Without either, it could not recognize a tombstone, and would turn it into a live
        # record. The tombstone's nulls would also make NumPy convert the integers of the other rows to
        # floats.
        if has_sink and {TOMBSTONE, "value"}.isdisjoint(typed.marked):
            tombstones = [at for at, record in enumerate(records) if record.value is None]
        rows, reasons = typed.convert_matching(table, [*tombstones, *strays])
        misfits = {at: reason for at, reason in reasons.items() if not isinstance(reason, Loss)}
        # This maps the position of each record without a row to the reason, which is None for a tombstone.
        left_out = {**dict.fromkeys(tombstones), **misfits, **strays}
        positions = [at for at in range(len(records)) if at not in left_out]
        passed = [records[at] for at in positions]

        losses = _losses_by_row(reasons, positions) if reasons else {}
        if losses:
            _warn_of_losses(losses, passed)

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

    def _warn_of_displaced_fields(self, naming: Naming) -> None:
        """Warn once of each field whose name is taken by a column that describes the record."""
        for name in {*naming.displaced} - self._warned:
            self._warned.add(name)
            logger.warning(
                "field %r of the values is in column 'value_%s', because column %r describes the record. To "
                "give the field its own name, pass record_columns=[], or a list of the record's columns that "
                "the function needs, which then begin with an underscore",
                name,
                name,
                name,
            )

    def encode(
        self, returned: Iterable[Any], batch: DecodedBatch, *, may_repeat: bool
    ) -> list[list[bytes | None]] | Unclear:
        """Encode the batches that the function has returned, and return the values for each of its records.

        A value is None for a tombstone.

        Args:
            may_repeat: Whether the function may be called again for these records.

        Raises:
            ConfigError: The function is wrong. The message describes what it has returned.
            InvalidRecord: JSON cannot represent one of the rows.
        """
        all_parts = list(map(Part.of, returned))
        self.empty_results.note_result(all_parts, len(batch.records))
        parts = [part for part in all_parts if part.size]

        owners = self._find_owners(parts, batch, may_repeat=may_repeat)
        if isinstance(owners, Unclear):
            return owners

        remaining_owners = iter(owners)
        paired = [(part, list(islice(remaining_owners, part.size))) for part in parts]
        # Columns that describe the record, such as ``topic``, are normally not written. Add to ``_results``
        # those in which the function has put a result, so that ``_written_columns`` includes them.
        for part, part_owners in paired:
            self._results.update(self._results_among_own_columns(part, part_owners, batch))

        names = self._written_columns(parts, batch)
        keys = batch.naming.field_names(names)
        values: list[list[bytes | None]] = [[] for _ in batch.records]
        for part, part_owners in paired:
            columns = [self._encode_column(name, part, part_owners, batch) for name in names]
            for owner, is_tombstone, *cells in zip(part_owners, _tombstones(part), *columns, strict=True):
                values[owner].append(
                    None if is_tombstone else msgspec.json.encode(dict(zip(keys, cells, strict=True)))
                )

        is_copy = {*batch.naming.fields.values()} <= {*keys}
        batch.spoiled = {
            row: loss
            for row, loss in batch.losses.items()
            if any(values[row]) and loss.spoils(keys, is_copy=is_copy)
        }
        return values

    def _find_owners(
        self, parts: list[Part], batch: DecodedBatch, *, may_repeat: bool
    ) -> list[int] | Unclear:
        """Return the position of the input record (the *owner*) of each returned row.

        If the rows cannot be paired with the records, return an ``Unclear`` that gives the reason.
        """
        owners = owners_of(parts, batch.records, batch.rows, batch.naming)
        if owners is Unclear.REPEATED_VALUES:
            self._warn_of_repeated_values(may_repeat=may_repeat)
            # The repeated values may be the function's real result. If it cannot be called again to find out,
            # assume that row i belongs to record i.
            if not may_repeat:
                return list(range(len(batch.records)))
        return owners

    def _written_columns(self, parts: Sequence[Part], batch: DecodedBatch) -> list[str]:
        """Return the names of the returned columns that become fields of the values, in order."""
        unwritten = {*batch.naming.record, ERROR, VALUE, RAW_KEY, TOMBSTONE_COLUMN} - self._results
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
        restores = self._format == "numpy" and self._typed is not None
        encoder = CellEncoder(name, is_from_frame=part.frame_index is not None, has_passed_numpy=restores)
        return batch.encode(encoder, part.columns[name], owners)

    def _warn_of_repeated_values(self, *, may_repeat: bool) -> None:
        if self._has_warned_of_repeated_values:
            return
        self._has_warned_of_repeated_values = True

        if may_repeat:
            handling = "such batches are processed again, one record at a time"
        else:
            handling = "with at-most-once, the rows are paired with the records by position"
        logger.warning(
            "the batch function has repeated some values of a field and left out others, as both np.clip and "
            "a chunker do: %s. A chunker needs _partition and _offset, and other functions may keep them to "
            'avoid this message. Pass record_columns=["partition", "offset"], and keep both in each row.',
            handling,
        )

    def _results_among_own_columns(
        self, part: Part, owners: list[int], batch: DecodedBatch
    ) -> Collection[str]:
        """Return the columns that have the name of one of the record's own columns, but hold a result.

        Raises:
            ConfigError: Such a name is reserved.
        """
        # The record's own columns are those that describe it, such as ``topic`` and ``offset``. They are
        # normally not written, but a function may reuse such a name for a result, such as a predicted topic.
        own = {
            name: column
            for name, column in part.columns.items()
            if name in batch.naming.record and name != TOMBSTONE_COLUMN
        }

        # Comparing values, as the loop below does, misses a result that equals the input by chance, as when
        # the function predicts the name of the source topic. For ``ambiguous_names``, therefore, also check
        # whether the function has replaced this array and kept the other own columns.
        ambiguous_names = (
            # A DataFrame (``frame_index``) built from NumPy input (``arrays``) has only new arrays, so the
            # check would say nothing.
            () if batch.arrays and part.frame_index is not None else ("topic", "partition", "offset")
        )
        results = [name for name in ambiguous_names if name in own and batch.has_replaced_only(name, own)]

        # A column that no longer equals the input also holds a result.
        for name in own:
            given = batch.rows[name].take(owners).combine_chunks()
            if (column := part.cast(name, given.type)) is not None and column.equals(given):
                continue
            self._check_name_may_hold_result(name)
            results.append(name)
        return results

    def _check_name_may_hold_result(self, name: str) -> None:
        """Raise ConfigError for a name with an underscore and, without a schema, for "key" and "value"."""
        if name.startswith("_") or (self._typed is None and name in ("key", "value")):
            raise ConfigError(
                f"other values in the column {name!r}, which describes the input record and is not "
                "written: give the result another name"
            )


def _losses_by_row(reasons: Mapping[int, str], positions: Sequence[int]) -> dict[int, Loss]:
    """Return the losses among ``reasons`` by row. ``positions`` has the position of each row's record."""
    by_row = enumerate(map(reasons.get, positions))
    return {row: reason for row, reason in by_row if isinstance(reason, Loss)}


def _warn_of_losses(losses: Mapping[int, Loss], records: Sequence[Record]) -> None:
    row, loss = next(iter(losses.items()))
    logger.warning(
        "%s[%d] offset %d: %s. In this batch, %d of %d rows lack a part of their record, and column %s has "
        "the reason. Such a record fails if the function returns the incomplete column",
        *_place_of(records[row]),
        loss,
        len(losses),
        len(records),
        ERROR,
    )


def _keep_original_json(
    texts: list[msgspec.Raw], originals: list[msgspec.Raw], are_same: list[bool], field: Field | None
) -> None:
    """Undo in ``texts`` what the conversion to a column has done to each cell's original JSON."""
    for at, (text, original) in enumerate(zip(texts, originals, strict=True)):
        if are_same[at] and not unchanged.is_same_json(text, original):
            texts[at] = original
        elif not are_same[at] and field is not None:
            # The cell has changed. Remove the nulls that its column added for keys that only other
            # records have.
            texts[at] = unchanged.without_padding(text, original, field)


def _addresses(column: Any) -> list[int]:
    """Return the addresses of a column's Arrow buffers, if it has any."""
    if hasattr(getattr(column, "array", None), "__arrow_array__"):  # a Series that pandas stores in Arrow
        column = column.array.__arrow_array__()
    chunks = column.chunks if isinstance(column, pa.ChunkedArray) else [column]
    arrays = [chunk for chunk in chunks if isinstance(chunk, pa.Array)]
    return [buffer.address for array in arrays for buffer in array.buffers() if buffer is not None]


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
    return BlockAccessor.for_block(rows).to_batch_format(batch_format)
