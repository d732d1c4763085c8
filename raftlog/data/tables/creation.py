"""What a table is made of that a write finds missing."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

import pyarrow as pa

from raftlog.data.tables.fitting import additional_fields
from raftlog.errors import ConfigError


@dataclass(frozen=True, slots=True)
class Creation:
    """How to make a table."""

    schema: pa.Schema | None = None
    """None: the first rows say."""
    partition_by: tuple[str, ...] = ()

    @property
    def partition_columns(self) -> list[str]:
        """The columns by which, or by a part of which, it is partitioned."""
        names = [partition_field(each)[0] for each in self.partition_by]
        return [*names, *(name.partition(".")[0] for name in names)]

    def columns(self, rows: pa.Schema) -> pa.Schema:
        """The first columns of a table for such rows, with types that tables have."""
        if self.schema is None:
            return pa.schema(additional_fields(rows, pa.schema([])))
        fields = additional_fields(self.schema, pa.schema([]))
        return pa.schema(each.with_nullable(self.schema.field(each.name).nullable) for each in fields)


def creation_of(create: bool | pa.Schema, partition_by: str | Sequence[str]) -> Creation | None:
    """Check the arguments of a write. None: the table has to exist."""
    columns = (partition_by,) if isinstance(partition_by, str) else tuple(partition_by)
    if not isinstance(create, bool | pa.Schema):
        raise ConfigError(f"{create=} must be True, False or a pyarrow.Schema")
    if create is False:
        if columns:
            raise ConfigError("partition_by= needs create=: a table that exists says how it is partitioned")
        return None
    return Creation(None if create is True else create, columns)


def check_partitioning(columns: Sequence[str], schema: pa.Schema) -> None:
    """Raise ConfigError unless a new table has the columns by which it is partitioned."""
    for name in columns:
        if name not in schema.names and name.partition(".")[0] not in schema.names:
            raise ConfigError(
                f"partition_by= names {name!r}, and the table would have {', '.join(schema.names)}",
                hint="a column that is null in all first rows needs create= with a schema",
            )


def partition_field(text: str) -> tuple[str, str]:
    """The column and the transform of ``region``, ``day(at)`` or ``bucket(16, id)``."""
    if found := re.fullmatch(r"(year|month|day|hour)\(\s*(.+?)\s*\)", text):
        return found[2], found[1]
    if found := re.fullmatch(r"(bucket|truncate)\(\s*([1-9]\d*)\s*,\s*(.+?)\s*\)", text):
        return found[3], f"{found[1]}[{found[2]}]"
    return text, "identity"
