"""What every kind of schema can do, and what it needs for that."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import NamedTuple

from raftlog.record.arrow import Booleans, Integers, np, pa


class Decoded(NamedTuple):
    """Values as columns."""

    columns: pa.StructArray
    reasons: dict[int, str]
    """Why rows do not fit. They are null in the columns."""


class ValueSchema(ABC):
    """Turns the values of records into columns, and columns into values."""

    kind: pa.StructType
    """The columns."""
    required: frozenset[str] = frozenset()
    """Fields that are never null. So a row without any of them has no value at all."""
    defaults: Mapping[str, pa.Scalar] = {}
    """What fields are where there is no column for them, if not null."""

    reads_headers: bool = False
    """A header may say what a value is."""
    is_bare: bool = False
    """What is encoded is the only field itself, as keys often are."""

    @abstractmethod
    def decode(self, values: pa.BinaryArray, headers: pa.ListArray | None = None) -> Decoded:
        """Decode values, which are bytes without nulls.

        Args:
            headers: of each record, if :attr:`reads_headers`.
        """

    @abstractmethod
    def encode(self, columns: pa.StructArray) -> pa.LargeBinaryArray:
        """Encode rows of :attr:`kind`, none of which is null.

        Raises:
            InvalidRecord: a row does not fit the schema.
        """


def decode_present(schema: ValueSchema, values: pa.BinaryArray, headers: pa.ListArray | None) -> Decoded:
    """Decode values of which some may be null. They stay null."""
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
    """The items of an array in these places, and null in the others."""
    return array if present.all() else array.take(pa.array(np.cumsum(present) - 1, mask=~present))


def take_rows(array: pa.Array, rows: Integers) -> pa.Array:
    """These rows of an array, in this order."""
    return array.take(pa.array(rows))
