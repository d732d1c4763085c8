"""Encodes columns as Avro values with vectorized operations, without creating a Python object per row.

An Avro value is the concatenation of its fields, so each column is encoded to bytes and Arrow joins the
results. An item that the schema does not allow becomes null, which makes the whole encoded value null.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

import pyarrow.compute as pc

from raftlog.record.arrow import Integers, np, pa
from raftlog.record.arrow_rows import lengths_of, varints
from raftlog.record.layout import varint
from raftlog.schemas.avro_plain import Avro
from raftlog.schemas.nested import entries_of, lengths_of_lists

BYTES: Final = pa.large_binary()
_END_OF_BLOCKS: Final = b"\0"
"""The zero count that follows the last block of a list or map."""
_DECIMAL_BYTES: Final = 16


def avro_of(array: pa.Array, schema: Avro) -> pa.LargeBinaryArray:
    """Encode each item of a column in Avro's binary format.

    Args:
        array: A column of the type that :func:`~raftlog.schemas.avro_types.column_of` gives for ``schema``.
        schema: The Avro type. Its unions may contain only one type other than null.
    """
    # A list is a union, here of null and one other type.
    if isinstance(schema, list):
        return _encode_nullable(array, schema)
    kind = schema["type"] if isinstance(schema, Mapping) else schema
    if not isinstance(kind, str):
        return avro_of(array, kind)

    if kind in ("record", "error"):
        fields = [
            avro_of(array.field(number), field["type"]) for number, field in enumerate(schema["fields"])
        ]
        return _copy_nulls(_concatenate_rows(*fields), array)
    if kind == "array":
        return _encode_blocks(array, avro_of(pc.list_flatten(array), schema["items"]))
    if kind == "map":
        keys, values = entries_of(array)
        pairs = _concatenate_rows(_with_lengths(keys), avro_of(values, schema["values"]))
        return _encode_blocks(array, pairs)
    if kind == "enum":
        return _encode_integers(pc.index_in(array, value_set=pa.array(schema["symbols"], pa.string())))
    if pa.types.is_decimal(array.type):
        return _encode_decimal_column(array, schema)
    if kind == "fixed":
        # A value of the wrong size becomes null, which tells the caller that the schema does not allow the
        # row.
        fits = pc.equal(pc.binary_length(array), schema["size"])
        return pc.if_else(fits, array.cast(BYTES), pa.scalar(None, BYTES))
    return _PRIMITIVE_ENCODERS[kind](array)


def _encode_nullable(array: pa.Array, schema: list[Avro]) -> pa.LargeBinaryArray:
    branch_index = next(number for number, branch in enumerate(schema) if branch != "null")
    encoded = _concatenate_rows(pa.scalar(varint(branch_index), BYTES), avro_of(array, schema[branch_index]))
    if "null" not in schema:
        return encoded
    return pc.if_else(array.is_valid(), encoded, pa.scalar(varint(schema.index("null")), BYTES))


def _concatenate_rows(*pieces: Any) -> pa.LargeBinaryArray:
    return pc.binary_join_element_wise(*pieces, pa.scalar(b"", BYTES))


def _copy_nulls(encoded: pa.LargeBinaryArray, array: pa.Array) -> pa.LargeBinaryArray:
    """Return ``encoded`` with null wherever ``array`` is null."""
    return pc.if_else(array.is_valid(), encoded, pa.scalar(None, BYTES)) if array.null_count else encoded


def _encode_blocks(array: pa.Array, items: pa.LargeBinaryArray) -> pa.LargeBinaryArray:
    """Encode each list or map, given its encoded ``items``, as a single Avro block followed by the end
    marker.
    """
    lengths = lengths_of_lists(array)
    ends = np.zeros(len(array) + 1, np.int64)
    np.cumsum(lengths, out=ends[1:])
    joined = pc.binary_join(pa.LargeListArray.from_arrays(pa.array(ends), items), pa.scalar(b"", BYTES))
    block = _concatenate_rows(varints(lengths.astype(np.int64)), joined, pa.scalar(_END_OF_BLOCKS, BYTES))
    encoded = pc.if_else(pa.array(lengths > 0), block, pa.scalar(_END_OF_BLOCKS, BYTES))
    return _copy_nulls(encoded, array)


def _encode_integers(array: pa.Array) -> pa.LargeBinaryArray:
    """Encode integers as varints. Dates and times are encoded as their underlying integers."""
    width = pa.int32() if array.type.bit_width == 32 else pa.int64()
    numbers = array.cast(width).cast(pa.int64())
    return _copy_nulls(varints(pc.fill_null(numbers, 0).to_numpy()), array)


def _encode_booleans(array: pa.Array) -> pa.LargeBinaryArray:
    return pc.if_else(array, pa.scalar(b"\1", BYTES), pa.scalar(b"\0", BYTES))


def _encode_floats(array: pa.Array) -> pa.LargeBinaryArray:
    numbers = pc.fill_null(array, 0).to_numpy()
    rows = numbers.astype(numbers.dtype.newbyteorder("<")).view(np.uint8)
    return _fixed_width_binary(array, rows.reshape(len(numbers), numbers.dtype.itemsize))


def _fixed_width_binary(array: pa.Array, rows: Any) -> pa.LargeBinaryArray:
    """Convert a 2-D byte array, with one row per item, to a binary column that has the nulls of ``array``."""
    data = np.ascontiguousarray(rows)
    column = pa.Array.from_buffers(pa.binary(data.shape[1]), len(data), [None, pa.py_buffer(data)])
    return _copy_nulls(column.cast(BYTES), array)


def _with_lengths(array: pa.Array) -> pa.LargeBinaryArray:
    """Encode strings or bytes, each prefixed with its length."""
    column = array.cast(BYTES)
    return _concatenate_rows(varints(np.maximum(lengths_of(column), 0)), column)


def _encode_decimal_column(array: pa.Decimal128Array, schema: Mapping[str, Any]) -> pa.LargeBinaryArray:
    """Encode decimals as the ``fixed`` or ``bytes`` type that ``schema`` annotates."""
    # Each row is the unscaled value as 16 big-endian bytes, so a ``fixed`` keeps the last ones.
    rows = _unscaled_big_endian_rows(array)
    if schema["type"] == "fixed":
        return _fixed_width_binary(array, rows[:, -schema["size"] :])
    return _minimal_twos_complement(array, rows)


def _unscaled_big_endian_rows(array: pa.Decimal128Array) -> Any:
    """Return the unscaled values of the decimals as rows of 16 big-endian bytes."""
    if not len(array):
        return np.empty((0, _DECIMAL_BYTES), np.uint8)
    data = np.frombuffer(array.buffers()[1], np.uint8)
    rows = data[array.offset * _DECIMAL_BYTES :][: len(array) * _DECIMAL_BYTES]
    return rows.reshape(len(array), _DECIMAL_BYTES)[:, ::-1]


def _minimal_twos_complement(array: pa.Array, rows: Any) -> pa.LargeBinaryArray:
    """Encode big-endian integers without their redundant leading sign bytes, each prefixed with its
    length.
    """
    sign = np.where(rows[:, 0] >= 0x80, np.uint8(0xFF), np.uint8(0))
    redundant_bytes = np.logical_and.accumulate(rows == sign[:, None], axis=1).sum(axis=1)
    first_kept = np.minimum(redundant_bytes, _DECIMAL_BYTES - 1)
    # Keep one more byte if the top bit would otherwise give the wrong sign.
    loses_sign = (rows[np.arange(len(rows)), first_kept] ^ sign) >= 0x80
    first_kept = np.where(loses_sign, first_kept - 1, first_kept)

    # Cut each row into two pieces, the redundant bytes and the kept bytes, and take every second piece.
    begins: Integers = np.arange(len(rows)) * _DECIMAL_BYTES
    cuts = np.empty(2 * len(rows) + 1, np.int64)
    cuts[:-1:2] = begins
    cuts[1::2] = begins + first_kept
    cuts[-1] = len(rows) * _DECIMAL_BYTES
    data = pa.py_buffer(np.ascontiguousarray(rows))
    pieces = pa.Array.from_buffers(BYTES, 2 * len(rows), [None, pa.py_buffer(cuts), data])
    kept = pieces.take(pa.array(np.arange(1, 2 * len(rows), 2)))
    return _copy_nulls(_with_lengths(kept), array)


_PRIMITIVE_ENCODERS: Final[Mapping[str, Callable[[pa.Array], pa.LargeBinaryArray]]] = {
    "boolean": _encode_booleans,
    "int": _encode_integers,
    "long": _encode_integers,
    "float": _encode_floats,
    "double": _encode_floats,
    "bytes": _with_lengths,
    "string": _with_lengths,
}
