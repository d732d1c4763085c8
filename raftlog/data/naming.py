"""Which column has a field of the value, and which has something of the record.

A field has its own name, and the record's columns begin with an underscore: ``timestamp`` is the event's, and
``_timestamp`` the record's.

Reads without ``record_columns=`` have plain names instead: there ``timestamp`` is the record's, and the field
is ``value_timestamp``. Their rows get the names of the rule on the way into a table, unless that has been
filled with plain names. Such a table keeps them, however its rows are read.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from raftlog.errors import ConfigError
from raftlog.record.columns import SCHEMA

ERROR: Final = "_error"
VALUE: Final = "_value"
RAW_KEY: Final = "_raw_key"
"""The bytes of a typed key that does not fit."""
TOMBSTONE: Final = "tombstone"
RECORD: Final = (*SCHEMA.names, TOMBSTONE)
"""What there is of a record."""
PREFIX: Final = "value_"
"""Before the name of a field that the record's columns have."""
_RESERVED: Final = frozenset({*(f"_{name}" for name in RECORD), ERROR, RAW_KEY})
_PLAIN: Final = frozenset(SCHEMA.names)


@dataclass(frozen=True)
class Naming:
    """The columns of a read."""

    record: Mapping[str, str]
    """Column -> what it is of the record."""
    fields: Mapping[str, str]
    """Column -> the field that it has."""
    is_plain: bool

    @classmethod
    def of(cls, fields: Sequence[str], plain: Sequence[str] | None, marked: Sequence[str]) -> Naming:
        """Name the columns.

        Args:
            fields: of the values.
            plain: the record's columns with plain names. None: this read does not use such names.
            marked: the record's columns with an underscore.

        Raises:
            ConfigError: two fields would be in the same column.
        """
        record = {name: name for name in plain or ()} | {f"_{name}": name for name in marked}
        taken = _RESERVED if plain is None else {*_PLAIN, *record, ERROR, VALUE, RAW_KEY}
        columns: dict[str, str] = {}
        for field in fields:
            column = f"{PREFIX}{field}" if field in taken else field
            if columns.setdefault(column, field) != field:
                raise ConfigError(
                    f"two fields of the schema would be in column {column!r}",
                    hint="with record_columns=[…] fields have their own names" if plain is not None else "",
                )
        return cls(record, columns, plain is not None)

    @property
    def displaced(self) -> list[str]:
        """The fields that lack their own names because this read has plain ones."""
        return [field for column, field in self.fields.items() if column != field and field in _PLAIN]

    def in_table(
        self, columns: Sequence[str], table: Collection[str], kept: Collection[str] = ()
    ) -> list[str]:
        """The names that columns have in a table.

        Args:
            columns: of some rows, which may have been transformed since they were read.
            table: its columns.
            kept: columns whose names stay in any case.
        """
        record = {each: self.record[each] for each in columns if each in self.record and each not in kept}
        clashing = {each: self.fields[each] for each in columns if self.fields.get(each) in _PLAIN}
        # Was the table filled with plain names? Then it has all of these.
        usual = {*record.values()} if self.is_plain else _PLAIN - {"value"}
        filled = {name for name in usual if f"_{name}" not in table} if usual <= {*table} else set()
        prefixed = {
            field
            for field in clashing.values()
            if field in filled or (PREFIX + field in table and PREFIX + field not in self.fields.values())
        }
        names = {column: PREFIX + field if field in prefixed else field for column, field in clashing.items()}
        own = {*clashing.values()} - prefixed
        has_marks = any(
            f"_{name}" in table and f"_{name}" not in self.fields
            for name in record.values()
            if name != "value"
        )
        for column, name in record.items():
            if name in own or (has_marks and f"_{name}" in table):
                is_plain = False
            elif name in table:
                is_plain = self.is_plain or bool(filled or prefixed)
            else:
                is_plain = self.is_plain and not own and not has_marks
            names[column] = name if is_plain else f"_{name}"
        found = [names.get(each, each) for each in columns]
        return (
            found if len({*found}) == len(found) else list(columns)
        )  # one of the program's own has the name


def column_for(field: str, fields: Collection[str], columns: Collection[str]) -> str:
    """The column that has a field, among those of rows that were read with either kind of names."""
    prefixed = PREFIX + field
    is_taken = field in _PLAIN or field in _RESERVED
    return prefixed if is_taken and prefixed in columns and prefixed not in fields else field


def check_record_columns(names: Sequence[str]) -> tuple[str, ...]:
    """What these names mean of a record. They may have the underscore.

    Raises:
        ConfigError: a record has no such thing.
    """
    if isinstance(names, str) or any(str(name).removeprefix("_") not in RECORD for name in names):
        raise ConfigError(f"record_columns={names!r} must be a list of some of {', '.join(RECORD)}")
    return tuple(dict.fromkeys(name.removeprefix("_") for name in names))
