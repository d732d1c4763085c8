"""The interface that every kind of schema implements, and helpers for implementing it."""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import NamedTuple

from raftlog.errors import ConfigError
from raftlog.record.arrow import Booleans, Integers, np, pa


class Decoded(NamedTuple):
    """The result of decoding values into columns."""

    columns: pa.StructArray
    reasons: dict[int, str]
    """The reason why each invalid row does not match the schema, by row number. Those rows are null in
    ``columns``, unless the value is valid for its format and only a column cannot hold a part of it. Then the
    row keeps its other fields, and the reason is a :class:`~raftlog.schemas.partial_rows.Loss`.
    """


class ValueSchema(ABC):
    """Converts record values to columns, and columns to record values."""

    kind: pa.StructType
    """The Arrow struct type whose fields are the columns."""
    required: frozenset[str] = frozenset()
    """The fields that must not be null. If there are any, a row whose fields are all null stands for a
    tombstone.
    """
    defaults: Mapping[str, pa.Scalar] = {}
    """The default value of each field that has one, which is used when the rows have no column for the
    field.
    """

    reads_headers: bool = False
    """True if decoding needs the record headers, because a header may hold the schema id."""
    is_bare: bool = False
    """True if the schema describes a single value, such as a string, instead of a record with fields. This is
    common for keys.
    """
    write_error: str | None = None
    """The reason why values of this schema may only be read, or None if they may be written too."""

    def check_writable(self) -> None:
        """Raise ConfigError if values of this schema must not be written."""
        if self.write_error is not None:
            raise ConfigError(self.write_error)

    @abstractmethod
    def decode(self, values: pa.BinaryArray, headers: pa.ListArray | None = None) -> Decoded:
        """Decode a binary array of values, none of which may be null.

        Args:
            headers: The headers of each record. They are needed only if :attr:`reads_headers` is set.
        """

    @abstractmethod
    def encode(self, columns: pa.StructArray) -> pa.LargeBinaryArray:
        """Encode rows of type :attr:`kind`, none of which may be null.

        Raises:
            InvalidRecord: A row does not match the schema.
        """


def decode_nullable(schema: ValueSchema, values: pa.BinaryArray, headers: pa.ListArray | None) -> Decoded:
    """Decode values that may include nulls. The nulls remain null."""
    headers = headers if schema.reads_headers else None
    if not values.null_count:
        return schema.decode(values, headers)
    present = values.is_valid().to_numpy(zero_copy_only=False)
    rows = np.flatnonzero(present)
    columns, reasons = schema.decode(
        values.drop_null(), None if headers is None else take_rows(headers, rows)
    )
    return Decoded(spread(columns, present), {int(rows[number]): why for number, why in reasons.items()})


def spread(array: pa.Array, present: Booleans) -> pa.Array:
    """Place the items of ``array`` at the positions where ``present`` is true, with null at all other
    positions.
    """
    if present.all():
        return array
    return array.take(pa.array(np.cumsum(present) - 1, mask=~present))


def take_rows(array: pa.Array, rows: Integers) -> pa.Array:
    """Return the given rows of an array, in the given order."""
    return array.take(pa.array(rows))
