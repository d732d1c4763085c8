"""Converts JSON values to columns, and columns to JSON values."""

import json
import re
from collections.abc import Collection, Sequence
from dataclasses import replace
from decimal import Decimal
from typing import Any

import pyarrow.compute as pc

from raftlog.errors import InvalidRecord
from raftlog.record.arrow import Integers, np, pa
from raftlog.schemas.fields import Field, field_of, is_list, struct_of, suspect_rows
from raftlog.schemas.framing import without_ids
from raftlog.schemas.json_parsing import JsonParser
from raftlog.schemas.json_rows import (
    FLOAT_EXACT_MAX,
    Decode,
    Unfit,
    decode_with,
    escape_surrogates,
    struct_array,
    uuids_of,
)
from raftlog.schemas.json_writing import texts_of
from raftlog.schemas.value_schema import Decoded, ValueSchema, take_rows


class JsonSchema(ValueSchema):
    """Decodes and encodes JSON objects with a fixed set of fields.

    Args:
        root: Describes the top-level object.
        decode_one: Decodes a single value that pyarrow rejected, or raises an error that says why it is
            invalid.
        more_fields: Whether to allow unknown fields, which are dropped.
        made_from: A function and its arguments that recreate this schema when it is unpickled. With None,
            ``root`` itself is pickled.
        other_keys: Further names of fields, which only ``decode_one`` understands.
    """

    def __init__(
        self,
        root: Field,
        decode_one: Decode | None = None,
        more_fields: bool = True,
        made_from: tuple[Any, ...] | None = None,
        other_keys: Collection[str] = (),
    ) -> None:
        self._root = replace(root, nullable=False)
        self._decode_one = decode_one or decode_with(root, more_fields)
        self._parser = None
        # Without a type for pyarrow's bulk parser, every value is decoded singly.
        if self._root.parsed is not None:
            self._parser = JsonParser(
                self._root.parsed, more_fields, lambda some: _convert_to_column_type(some, root)
            )
        self._pickle_recipe = made_from or (JsonSchema, (root, None, more_fields))

        # The bulk parser would ignore the other names of fields, so values that use one must be found.
        self._other_keys_pattern = _pattern_for_keys(other_keys)
        self.kind = root.type
        self.fields = fields = root.children
        self.required = frozenset(field.name for field in fields if not (field.nullable or field.may_default))
        self.defaults = {field.name: field.default for field in fields if field.default is not None}

    def __reduce__(self) -> tuple[Any, ...]:
        return self._pickle_recipe

    @classmethod
    def of_arrow(cls, schema: pa.Schema) -> JsonSchema:
        """Create a JSON schema with the fields of an Arrow schema.

        Raises:
            ConfigError: JSON cannot represent one of the types.
        """
        return cls(struct_of([field_of(field) for field in schema]))

    def decode(self, values: pa.BinaryArray, headers: pa.ListArray | None = None) -> Decoded:
        """See :meth:`ValueSchema.decode`."""
        values = without_ids(values)
        if self._parser is None or not len(values):
            return self._one_by_one(values, pa.nulls(len(values), self.kind), np.arange(len(values)))

        columns = _with_defaults(self._parser.parse(values), values, self._root)
        suspects = suspect_rows(columns, self._root)
        if self._other_keys_pattern:  # pyarrow has taken the fields with these names for absent
            has_other_key = pc.match_substring_regex(values, self._other_keys_pattern).to_numpy(
                zero_copy_only=False
            )
            if has_other_key.any():
                suspects = has_other_key if suspects is None else suspects | has_other_key
        if suspects is None:
            return Decoded(columns, {})
        return self._one_by_one(values, columns, np.flatnonzero(suspects))

    def _one_by_one(self, values: pa.BinaryArray, columns: pa.StructArray, rows: Integers) -> Decoded:
        """Return ``columns`` with the given rows replaced by the results of decoding them one by one."""
        records: list[dict[str, Any] | None] = []
        reasons: dict[int, str] = {}
        for row, value in zip(rows.tolist(), values.take(pa.array(rows)).to_pylist(), strict=True):
            try:
                records.append(self._decode_one(value))
            except Unfit as error:
                records.append(None)
                reasons[row] = escape_surrogates(str(error))

        decoded, too_large = struct_array(records, self.kind)
        reasons |= {int(rows[number]): reason for number, reason in too_large.items()}
        if len(rows) == len(columns):
            return Decoded(decoded, reasons)

        # Append the new rows to ``columns``, and select them in place of the old ones.
        positions = np.arange(len(columns))
        positions[rows] = len(columns) + np.arange(len(rows))
        return Decoded(take_rows(pa.concat_arrays([columns, decoded]), positions), reasons)

    def encode(self, columns: pa.StructArray) -> pa.LargeBinaryArray:
        """See :meth:`ValueSchema.encode`."""
        texts = texts_of(columns, self._root).cast(pa.large_binary())
        must_check_all = self._root.parsed is None
        suspects = np.ones(len(columns), bool) if must_check_all else suspect_rows(columns, self._root)
        if suspects is not None:
            for row in np.flatnonzero(suspects).tolist():
                try:
                    self._decode_one(texts[row].as_py())
                except Unfit as error:
                    raise InvalidRecord(f"row {row} does not match the schema: {error}") from error
        return texts


def _pattern_for_keys(keys: Collection[str]) -> str:
    """Return a regular expression that finds any of these keys in JSON text."""
    # A key may be written with or without escapes for characters outside ASCII.
    spellings = {json.dumps(key, ensure_ascii=ensure_ascii) for key in keys for ensure_ascii in (False, True)}
    return "|".join(rf"{re.escape(spelling)}\s*:" for spelling in spellings)


def _convert_to_column_type(array: pa.Array, field: Field) -> pa.Array:
    """Convert an array that pyarrow parsed to the field's column type.

    Raises:
        pyarrow.ArrowInvalid: The column's type cannot hold one of the items.
    """
    kind = field.type
    kinds = pa.types
    if kinds.is_struct(kind):
        return _convert_struct(array, field)
    if kinds.is_null(kind):
        if array.null_count < len(array):
            raise pa.ArrowInvalid("a value is not null, but the schema allows only null there")
        return pa.nulls(len(array))
    if field.is_uuid:
        return uuids_of(array)
    if is_list(kind):
        item = _convert_to_column_type(array.values, field.children[0])
        array = pa.ListArray.from_arrays(array.offsets, item, mask=_null_mask(array))
    elif kinds.is_time(kind):
        # Times are parsed as strings. Give each a date, so that it can be read as a timestamp first.
        moments = pc.binary_join_element_wise("1970-01-01T", array, "").cast(pa.timestamp(kind.unit))
        return moments.cast(kind)
    elif kinds.is_timestamp(kind):
        return array.cast(kind, safe=False)  # Excess fractional digits are truncated.
    elif kinds.is_decimal(kind):
        _check_decimal_range(array, kind)
    elif kinds.is_floating(kind) and kind.bit_width < array.type.bit_width:
        return _narrow_floats(array, field)
    return array if array.type == kind else array.cast(kind)


def _convert_struct(array: pa.StructArray, field: Field) -> pa.StructArray:
    """Convert each field of a parsed struct to its column type, and add the columns that were not parsed."""
    kind = field.type
    # A sibling is an extra column for values of another type. pyarrow rejects such values, so all
    # siblings are null here.
    parsed = (array.field(number) for number in range(array.type.num_fields))
    parts = []
    for child in field.children:
        if child.is_sibling:
            parts.append(pa.nulls(len(array), child.type))
        else:
            parts.append(_convert_to_column_type(next(parsed), child))
    names = [kind.field(number) for number in range(kind.num_fields)]
    return pa.StructArray.from_arrays(parts, fields=names, mask=_null_mask(array))


def _check_decimal_range(array: pa.Array, kind: pa.DataType) -> None:
    """Raise pyarrow.ArrowInvalid if a decimal is too large for its column.

    The parser can miss this, because it checks the precision before it pads a number to the scale.
    """
    largest = pa.scalar(Decimal((0, (9,) * kind.precision, -kind.scale)), kind)
    if pc.any(pc.greater(pc.abs(array), largest)).as_py():
        raise pa.ArrowInvalid(f"a number does not fit into {kind}, which is its type in the schema")


def _narrow_floats(array: pa.Array, field: Field) -> pa.Array:
    """Convert doubles to the field's narrower float type, or raise pyarrow.ArrowInvalid if one does not
    fit.
    """
    kind = field.type
    narrowed = array.cast(kind, safe=False)
    has_overflowed = pc.and_(pc.is_inf(narrowed), pc.is_finite(array))
    if pc.any(has_overflowed).as_py():
        raise pa.ArrowInvalid(f"a number does not fit into {kind}, which is its type in the schema")
    if field.is_exact and not _floats_are_exact(array, narrowed):
        raise pa.ArrowInvalid(f"a number may lose digits when it is converted to {kind}")
    return narrowed


def _floats_are_exact(doubles: pa.Array, floats: pa.Array) -> bool:
    """Return True if converting ``doubles`` to the 32-bit ``floats`` has certainly lost no digits of the
    original JSON numbers.
    """
    printed = floats.cast(pa.string()).cast(doubles.type)
    is_same = pc.or_(pc.equal(floats.cast(doubles.type), doubles), pc.equal(printed, doubles))
    is_exact = pc.and_(is_same, pc.less(pc.abs(doubles), FLOAT_EXACT_MAX))
    return not pc.any(pc.invert(is_exact)).as_py()


def _null_mask(array: pa.Array) -> pa.BooleanArray | None:
    return array.is_null() if array.null_count else None


def _with_defaults(columns: pa.StructArray, values: pa.BinaryArray, root: Field) -> pa.StructArray:
    """Fill in the defaults of fields that are absent from the JSON.

    A default is filled in only if the field's name certainly does not occur in the value's JSON text.
    Otherwise the JSON might contain an explicit null, which must not be replaced. Such a row stays null
    here, and the caller then decodes it individually.
    """

    # ``parts`` stays None until a column has to be replaced.
    parts: Sequence[pa.Array] | None = None
    for number, field in enumerate(root.children):
        column = columns.field(number)
        if field.default is None or not column.null_count:
            continue

        null_rows = pa.array(np.flatnonzero(column.is_null().to_numpy(zero_copy_only=False)))
        texts = values.take(null_rows)
        # A text with a Unicode escape could spell the key in another way.
        may_have_key = pc.or_(
            pc.match_substring(texts, json.dumps(field.key, ensure_ascii=False)),
            pc.match_substring(texts, "\\u"),
        )
        lacks_key = np.zeros(len(column), bool)
        lacks_key[null_rows.filter(pc.invert(may_have_key)).to_numpy()] = True
        parts = parts or columns.flatten()
        parts[number] = pc.if_else(pa.array(lacks_key), field.default, column)  # type: ignore[index]

    if parts is None:
        return columns
    names = [columns.type.field(number) for number in range(columns.type.num_fields)]
    return pa.StructArray.from_arrays(parts, fields=names, mask=_null_mask(columns))
