"""Chooses column names when a topic is read with a schema. The columns hold both the fields of each record's
value and the record's own attributes, such as its timestamp.

With *underscore names*, a field keeps its own name and the record's columns start with an underscore:
``timestamp`` is the event's field, and ``_timestamp`` is the record's timestamp.

Reads with ``columns=`` use *plain names* instead: ``timestamp`` is the record's timestamp, and the
field becomes ``value_timestamp``. Their rows are converted to underscore names when they are written to a
table, unless that table already uses plain names. Such a table keeps its plain names, however the rows were
read.
"""

import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from raftlog.errors import ConfigError
from raftlog.record.arrow import pa
from raftlog.record.columns import SCHEMA

ERROR: Final = "_error"
VALUE: Final = "_value"
RAW_KEY: Final = "_raw_key"
"""The column that holds the raw bytes of a key that does not match its schema."""
TOMBSTONE: Final = "tombstone"
TOMBSTONE_COLUMN: Final = "_tombstone"
"""The boolean column that marks the rows which delete their key."""
RECORD: Final = (*SCHEMA.names, TOMBSTONE)
"""The attributes of a record that can be read as columns."""
PREFIX: Final = "value_"
"""The prefix for a value field whose name collides with one of the record's columns."""
RESERVED: Final = frozenset({*(f"_{name}" for name in RECORD), ERROR, RAW_KEY})
"""The column names that never hold a field of the value."""
PLAIN_COLUMNS: Final = tuple(name for name in SCHEMA.names if name != "value")
"""The record's attributes besides its value."""
_ATTRIBUTE_NAMES: Final = frozenset(SCHEMA.names)

logger = logging.getLogger("raftlog.data")


@dataclass(frozen=True)
class Naming:
    """The column names of a Dataset that is read with a schema, and what each column holds."""

    record: Mapping[str, str]
    """Maps a column name to the record attribute (key, offset, …) that the column holds."""
    fields: Mapping[str, str]
    """Maps a column name to the field of the value that the column holds."""
    is_plain: bool
    aggregates: tuple[str, ...] = ()
    """If the values are a window's results, the fields of their object ``value``. Each has a column of its
    own, in place of that object's.
    """

    @classmethod
    def of(
        cls,
        fields: Sequence[str],
        plain: Sequence[str] | None,
        marked: Sequence[str],
        is_inferred: bool = False,
    ) -> Naming:
        """Choose the column names for a read.

        Args:
            fields: The names of the fields in the values.
            plain: The record attributes to expose under their own names, or None if this read uses only
                underscore names.
            marked: The record attributes to expose with a leading underscore.
            is_inferred: True if the producers chose the names. If two fields would get the same column, the
                later one then gets another prefix, because one record must not stop a stream.

        Raises:
            ConfigError: Two fields would get the same column name.
        """
        record = {name: name for name in plain or ()} | {f"_{name}": name for name in marked}
        # A field whose name is in ``taken`` gets the prefix ``value_``.
        taken = RESERVED if plain is None else {*_ATTRIBUTE_NAMES, *record, ERROR, VALUE, RAW_KEY}

        columns: dict[str, str] = {}
        for field in fields:
            column = f"{PREFIX}{field}" if field in taken else field
            while is_inferred and column in columns:
                column = PREFIX + column
            if columns.setdefault(column, field) != field:
                raise _name_clash_error(column, has_plain_names=plain is not None)
        return cls(record, columns, plain is not None)

    @property
    def displaced(self) -> list[str]:
        """The fields of the value that were renamed to ``value_<field>``, because a record attribute such as
        ``timestamp`` already has their column name.
        """
        return [
            field
            for column, field in self.fields.items()
            if column != field and field in _ATTRIBUTE_NAMES and not self.aggregates
        ]

    @property
    def window_column(self) -> str:
        """The name that the column of a window's object ``value`` would have."""
        return PREFIX + "value" if self.is_plain else "value"

    def with_window_value(self, rows: pa.Table) -> pa.Table:
        """Put the columns of a window's aggregates back into one, as they were in the records."""
        present = [name for name in self.aggregates if name in rows.column_names]
        if not present or self.window_column in rows.column_names:
            return rows
        value = rows.select(present).to_struct_array()
        return rows.drop_columns(present).append_column(self.window_column, value)

    def field_names(self, columns: Sequence[str]) -> list[str]:
        """Return the name under which each column is written as JSON. A field that was renamed gets its name
        back, unless another of the columns has it.
        """
        names = [self.fields.get(column, column) for column in columns]
        return [
            name if names.count(name) == 1 else column for column, name in zip(columns, names, strict=True)
        ]

    def in_table(
        self, columns: Sequence[str], table: Collection[str], fixed_columns: Collection[str] = ()
    ) -> list[str]:
        """Return the name that each of ``columns`` gets in a table.

        Args:
            columns: The column names of the rows, which may have been transformed since they were read.
            table: The table's existing column names.
            fixed_columns: The columns that must not be renamed.
        """
        # A record attribute can have a plain column name (``timestamp``) or an underscore name
        # (``_timestamp``), and the table's existing columns decide which. A field of the value is *clashing*
        # if it is named like an attribute.
        attribute_columns = {
            column: self.record[column]
            for column in columns
            if column in self.record and column not in fixed_columns
        }
        clashing_fields = {
            column: self.fields[column] for column in columns if self.fields.get(column) in _ATTRIBUTE_NAMES
        }
        names = self._new_names(attribute_columns, clashing_fields, table)

        renamed = [names.get(column, column) for column in columns]
        # Keep the original names if a new name would collide with a column that the user's program added.
        if len(set(renamed)) < len(renamed):
            return list(columns)
        return renamed

    def _new_names(
        self, attribute_columns: dict[str, str], clashing_fields: dict[str, str], table: Collection[str]
    ) -> dict[str, str]:
        """Return the name in the output table of each column that holds a record attribute, or a field named
        like one.

        An attribute and a field can compete for a plain name such as ``timestamp``. Either the field keeps it
        and the attribute becomes ``_timestamp``, or the attribute keeps it and the field becomes
        ``value_timestamp``. The table's existing column names (``table``) show which convention it follows.
        The other two arguments map each column to the attribute or field that it holds.
        """
        # Name the fields first. One gets the prefix if the table uses its plain name for the attribute, or
        # already has the prefixed column.
        plain_in_table = self._plain_attributes_in(table, attribute_columns.values())

        prefixed_fields = self._fields_needing_prefix(clashing_fields.values(), table, plain_in_table)
        names = {
            column: PREFIX + field if field in prefixed_fields else field
            for column, field in clashing_fields.items()
        }
        taken_by_fields = {*clashing_fields.values()} - prefixed_fields

        has_underscore_names = self._has_underscore_names(table, attribute_columns.values())
        # Name the attributes. One gets an underscore if a field has its plain name, or if the table already
        # stores it that way. A new column is plain only if the read uses plain names and nothing else needs
        # underscores.
        for column, name in attribute_columns.items():
            if name in taken_by_fields or (has_underscore_names and f"_{name}" in table):
                is_plain = False
            elif name in table:
                # The table's column with the plain name may hold the attribute or something else. Use it if
                # the read has plain names too, or if the table's other columns follow that convention.
                is_plain = self.is_plain or bool(plain_in_table or prefixed_fields)
            else:
                is_plain = self.is_plain and not taken_by_fields and not has_underscore_names
            names[column] = name if is_plain else f"_{name}"
        return names

    def _has_underscore_names(self, table: Collection[str], attributes: Iterable[str]) -> bool:
        """Return whether a table stores any of these record attributes under its underscore name."""
        return any(
            f"_{name}" in table and f"_{name}" not in self.fields for name in attributes if name != "value"
        )

    def _fields_needing_prefix(
        self, clashing_fields: Iterable[str], table: Collection[str], plain_attributes: Collection[str]
    ) -> set[str]:
        """Return those fields, among the ones named like a record attribute, that become ``value_<field>``.

        Such a field keeps its name, unless the table uses the name for the attribute, or already has the
        field under its prefixed name.
        """
        return {
            field
            for field in clashing_fields
            if field in plain_attributes
            or (PREFIX + field in table and PREFIX + field not in self.fields.values())
        }

    def _plain_attributes_in(self, table: Collection[str], attributes: Collection[str]) -> set[str]:
        """Return the record attributes that a table stores without a leading underscore (``timestamp`` rather
        than ``_timestamp``).

        A table is assumed to do so only if it has a column for each of the usual attributes. For a read with
        plain names, those are its own ``attributes``.
        """
        usual = {*attributes} if self.is_plain else _ATTRIBUTE_NAMES - {"value"}
        if not usual <= {*table}:
            return set()
        return {name for name in usual if f"_{name}" not in table}


def _name_clash_error(column: str, *, has_plain_names: bool) -> ConfigError:
    return ConfigError(
        f"two fields of the schema would both get the column name {column!r}, because a field "
        f"whose name is reserved gets the prefix {PREFIX!r}",
        hint="pass record_columns=[…] so that fields keep their own names" if has_plain_names else "",
    )


def aggregates_in(kind: pa.StructType) -> tuple[str, ...]:
    """Return the names of the aggregates if these are the fields of a window's results, and otherwise ().

    The result is empty too if an aggregate could not have a column of its own name.
    """
    if {*kind.names} - {"final"} != {"start", "end", "value"} or not pa.types.is_struct(kind["value"].type):
        return ()
    names = tuple(kind["value"].type.names)
    has_times = pa.types.is_integer(kind["start"].type) and pa.types.is_integer(kind["end"].type)
    return names if has_times and {*kind.names, *RESERVED}.isdisjoint(names) else ()


def warn_of_displaced(field: str) -> None:
    """Warn that a field of the values does not have the column with its own name."""
    logger.warning(
        "field %r of the values is in column %r. To keep the field's own name, pass record_columns=[…] "
        "instead of columns=; the record's columns then begin with an underscore. Tables always get those "
        "names, unless they already use the current ones",
        field,
        PREFIX + field,
    )


def column_for(field: str, fields: Collection[str], columns: Collection[str]) -> str:
    """Return the name of the column that holds ``field``: either the field's own name or
    ``value_<field>``.
    """
    prefixed = PREFIX + field
    is_taken = field in _ATTRIBUTE_NAMES or field in RESERVED
    return prefixed if is_taken and prefixed in columns and prefixed not in fields else field


def place_of_records(topic_count: int) -> tuple[str, ...]:
    """Return the attributes that identify a record among those of so many topics. They are never null."""
    return ("topic", "partition", "offset") if topic_count > 1 else ("partition", "offset")


def check_record_columns(names: Sequence[str]) -> tuple[str, ...]:
    """Validate ``record_columns=``, and return the record attribute names without any leading underscore.

    Raises:
        ConfigError: A name is not an attribute of a record.
    """
    if isinstance(names, str) or any(str(name).removeprefix("_") not in RECORD for name in names):
        raise ConfigError(f"record_columns must be a list of names from {', '.join(RECORD)}, got {names!r}")
    return tuple(dict.fromkeys(name.removeprefix("_") for name in names))
