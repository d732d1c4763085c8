"""Decodes and encodes typed keys. Unlike a value, a key becomes a single column: a struct, a string or a
number.
"""

import struct
from dataclasses import dataclass
from typing import Final

from raftlog.errors import ConfigError, InvalidRecord
from raftlog.record.arrow import np, pa
from raftlog.schemas.value_schema import Decoded, ValueSchema, decode_nullable, spread

_NUMBERS: Final = {
    pa.int16(): ">h",
    pa.int32(): ">i",
    pa.int64(): ">q",
    pa.float32(): ">f",
    pa.float64(): ">d",
}
"""The big-endian ``struct`` format of each numeric key type, as Kafka's serializers write it."""


class PlainSchema(ValueSchema):
    """A schema for keys that are UTF-8 strings or big-endian numbers.

    Raises:
        ConfigError: The type is neither a string nor a supported numeric type.
    """

    is_bare = True

    def __init__(self, kind: pa.DataType) -> None:
        if kind != pa.string() and kind not in _NUMBERS:
            raise ConfigError(
                f"key_schema={kind} is not supported: key_schema must be string, one of "
                f"{', '.join(map(str, _NUMBERS))}, or a schema"
            )
        self._type = kind
        self.kind = pa.struct({"key": kind})

    def decode(self, values: pa.BinaryArray, headers: pa.ListArray | None = None) -> Decoded:
        """See :meth:`ValueSchema.decode`."""
        if self._type in _NUMBERS:
            column, reasons = _decode_numeric_keys(values, self._type)
        else:
            column, reasons = _decode_string_keys(values)
        return Decoded(pa.StructArray.from_arrays([column], ["key"]), reasons)

    def encode(self, columns: pa.StructArray) -> pa.LargeBinaryArray:
        """See :meth:`ValueSchema.encode`."""
        (column,) = columns.flatten()
        if self._type not in _NUMBERS:
            return column.cast(pa.large_binary())
        data = pa.py_buffer(column.to_numpy().astype(_NUMBERS[self._type]).tobytes())
        size = struct.calcsize(_NUMBERS[self._type])
        return pa.Array.from_buffers(pa.binary(size), len(column), [None, data]).cast(pa.large_binary())


def _decode_numeric_keys(keys: pa.BinaryArray, kind: pa.DataType) -> tuple[pa.Array, dict[int, str]]:
    size = struct.calcsize(_NUMBERS[kind])
    given = keys.to_pylist()
    reasons = {
        row: f"expected {size} bytes for {kind}, got {len(key)}"
        for row, key in enumerate(given)
        if len(key) != size
    }

    # Zeros take the place of each key of the wrong size, and are masked below.
    data = b"".join(key if len(key) == size else bytes(size) for key in given)
    numbers = np.frombuffer(data, _NUMBERS[kind])
    wrong = np.zeros(len(given), bool)
    wrong[[*reasons]] = True
    in_native_order = numbers.astype(numbers.dtype.newbyteorder("="))
    return pa.array(in_native_order, mask=wrong).cast(kind), reasons


def _decode_string_keys(keys: pa.BinaryArray) -> tuple[pa.Array, dict[int, str]]:
    try:
        return keys.cast(pa.string()), {}
    except pa.ArrowInvalid:
        texts: list[str | None] = []
        reasons = {}
        for row, key in enumerate(keys.to_pylist()):
            try:
                texts.append(key.decode())
            except UnicodeDecodeError as error:
                texts.append(None)
                reasons[row] = f"not UTF-8 at byte {error.start}"
        return pa.array(texts, pa.string()), reasons


@dataclass(frozen=True)
class Keys:
    """Converts keys to a column, and back. A record without a key is null in the column."""

    schema: ValueSchema

    @property
    def type(self) -> pa.DataType:
        """The Arrow type of the key column."""
        return self.schema.kind.field(0).type if self.schema.is_bare else self.schema.kind

    def decode(self, keys: pa.BinaryArray, headers: pa.ListArray | None) -> tuple[pa.Array, dict[int, str]]:
        """Decode keys. Return the column, in which invalid keys are null, and the reason for each invalid
        row.
        """
        columns, reasons = decode_nullable(self.schema, keys, headers)
        if reasons:
            # A key that has lost a field would equal other keys, so none of it is kept.
            fits = np.ones(len(keys), bool)
            fits[[*reasons]] = False
            columns = spread(columns.filter(pa.array(fits)), fits)
        column = columns.flatten()[0] if self.schema.is_bare else columns
        return column, reasons

    def encode(self, column: pa.Array) -> pa.LargeBinaryArray:
        """Encode a column as keys.

        Raises:
            InvalidRecord: A key does not match the schema.
        """
        try:
            present = column.drop_null().cast(self.type)
        except (pa.ArrowInvalid, pa.ArrowNotImplementedError, pa.ArrowTypeError) as error:
            raise InvalidRecord(f"cannot cast the keys from {column.type} to {self.type}: {error}") from error
        if self.schema.is_bare:
            present = pa.StructArray.from_arrays([present], fields=[self.schema.kind.field(0)])
        encoded = self.schema.encode(present) if len(present) else pa.array([], pa.large_binary())
        return spread(encoded, column.is_valid().to_numpy(zero_copy_only=False))
