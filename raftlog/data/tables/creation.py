"""Describes how a write creates its table if the table does not exist."""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

import pyarrow as pa

from raftlog.data.tables.fitting import additional_fields
from raftlog.errors import ConfigError
from raftlog.schemas.nested import name_of, parts_of_type

_DIGITS_MAX: Final = 38


@dataclass(frozen=True, slots=True)
class Creation:
    """The schema and partitioning with which to create a missing table."""

    schema: pa.Schema | None = None
    """The table's schema, or None to derive it from the first rows."""
    partition_by: tuple[str, ...] = ()

    @property
    def partition_columns(self) -> list[str]:
        """The columns that the table is partitioned by, including the top-level columns of nested partition
        fields.
        """
        names = [column for column, _ in map(partition_field, self.partition_by)]
        return [*names, *(name.partition(".")[0] for name in names)]

    @property
    def partition_names(self) -> frozenset[str]:
        """The names that pyiceberg gives to the partition fields with a transform, such as ``at_day``."""
        return frozenset(
            f"{column}_{transform.replace('truncate', 'trunc').replace('[', '_').rstrip(']')}"
            for column, transform in map(partition_field, self.partition_by)
            if transform != "identity"
        )

    def columns(self, rows: pa.Schema) -> pa.Schema:
        """Return the new table's initial schema, converted to types that table formats support.

        The schema of the first ``rows`` is used unless an explicit schema was given.
        """
        if self.schema is None:
            return pa.schema(additional_fields(rows, pa.schema([])))
        fields = additional_fields(self.schema, pa.schema([]))
        return pa.schema(field.with_nullable(self.schema.field(field.name).nullable) for field in fields)


def parse_creation_options(create: bool | pa.Schema, partition_by: str | Sequence[str]) -> Creation | None:
    """Validate the ``create=`` and ``partition_by=`` arguments. Return None if the table must already
    exist.
    """
    columns = (partition_by,) if isinstance(partition_by, str) else tuple(partition_by)
    if not isinstance(create, bool | pa.Schema):
        raise ConfigError(f"create must be True, False or a pyarrow.Schema, got {create!r}")
    if create is False:
        if columns:
            raise ConfigError(
                "partition_by= requires create=, because an existing table keeps its own partitioning"
            )
        return None
    return Creation(None if create is True else create, columns)


def check_decimals(fields: Iterable[pa.Field], table: str) -> None:
    """Raise ConfigError if a new column has a decimal with more digits than Iceberg and Delta allow."""
    for field in fields:
        for path, kind in parts_of_type(field.type, (field.name,)):
            if pa.types.is_decimal(kind) and kind.precision > _DIGITS_MAX:
                narrow = f"pa.decimal128({_DIGITS_MAX}, {min(kind.scale, _DIGITS_MAX)})"
                raise ConfigError(
                    f"cannot add column {name_of(path)!r} to {table}: a decimal may have at most "
                    f"{_DIGITS_MAX} digits, but this one has {kind.precision}",
                    hint=f"give it the type {narrow} in the table, for a new table with "
                    "create=pa.schema(…). Values that fit that type are then stored unchanged",
                )


def check_partitioning(columns: Sequence[str], schema: pa.Schema) -> None:
    """Raise ConfigError if the schema of a new table lacks one of its partition columns."""
    for name in columns:
        if name not in schema.names and name.partition(".")[0] not in schema.names:
            raise ConfigError(
                f"cannot create the table: partition_by= names {name!r}, but the table would only have "
                f"the columns {', '.join(schema.names)}",
                hint="if the column is null in all of the first rows, pass a schema as create=",
            )


def partition_field(text: str) -> tuple[str, str]:
    """Parse a partition field such as ``region``, ``day(at)`` or ``bucket(16, id)`` into its column and
    transform.
    """
    if match := re.fullmatch(r"(year|month|day|hour)\(\s*(.+?)\s*\)", text):
        transform, column = match.groups()
        return column, transform
    if match := re.fullmatch(r"(bucket|truncate)\(\s*([1-9]\d*)\s*,\s*(.+?)\s*\)", text):
        transform, size, column = match.groups()
        return column, f"{transform}[{size}]"
    return text, "identity"
