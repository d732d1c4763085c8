"""Adapts rows that come from JSON without a schema to a table.

The producers chose the names and types of such rows, not the program. A field whose name the table cannot
have therefore gets an alias, and a value that does not fit its column goes to a sibling column (see
``raftlog.schemas.siblings``). ``inferred_types.py`` decides whether the table may get a new sibling.

Rows that come straight from a topic were decoded with the table's types, so their values are already in the
right columns. Rows that were transformed or materialized are converted here, by the same decoder.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as kinds

from raftlog.data.naming import RESERVED
from raftlog.data.restoring import large_floats, type_at
from raftlog.data.tables.fitting import extended, fit
from raftlog.errors import InvalidRecord
from raftlog.schemas.fields import is_list
from raftlog.schemas.inferring import has_type, schema_for, shape_keeping_names
from raftlog.schemas.shapes import INT64_MAX, Objects
from raftlog.schemas.siblings import alias_of, base_of, field_paths, is_generated
from raftlog.schemas.table_rules import TableRules

if TYPE_CHECKING:
    from raftlog.data.lineage import Origin

logger = logging.getLogger("raftlog.data")


def adapt(
    rows: pa.Table, table: pa.Schema, rules: TableRules, origin: Origin, key: Collection[str] = ()
) -> pa.Table:
    """Return the rows with names and types that the table has, or that can be added to it.

    Rows that were read with a schema of the user's are returned unchanged.

    Args:
        key: The key columns, whose names and values must not change.

    Raises:
        InvalidRecord: Integers may have lost digits on their way through NumPy.
    """
    if not origin.is_inferred:
        return rows
    present = dict(zip(table.names, table.types, strict=True))
    kept = {*key, *RESERVED}
    rows = _arranged_table(rows, present, rules, kept)
    if origin.is_direct:
        return rows

    converted = rows
    for name in rows.column_names:
        if name in present and name not in kept and name in converted.column_names:
            converted = _with_fitting_column(converted, name, table_types=present, rules=rules, origin=origin)
    return rows if converted is rows else _arranged_table(converted, present, rules, kept)


def warn_of_aliases(name: str, added: pa.Schema, table: pa.Schema, origin: Origin) -> None:
    """Warn of each alias among the columns that are being added to the table ``name``, which has the schema
    ``table``. An alias replaces a field name that the table cannot have.
    """
    paths = [
        path for path in field_paths(pa.struct(added)) if is_generated(path[-1]) and base_of(path[-1]) is None
    ]
    if not paths or origin.schema is None or not origin.is_inferred:
        return

    # Compare the ends of paths, because a table's columns are nested in the events of a change stream.
    known = {path[start:] for path in field_paths(pa.struct(origin.schema)) for start in range(len(path))}
    known.update(field_paths(pa.struct(table)))
    for path in paths:
        if path not in known:
            logger.warning(
                "%s cannot have the name of a new field, which is empty or too similar to the name of "
                "another column, so the field is stored in column %r",
                name,
                ".".join(path),
            )


# -- names ---------------------------------------------------------------------------------------------------


def _arranged_table(
    rows: pa.Table, table_types: Mapping[str, pa.DataType], rules: TableRules, key_columns: Collection[str]
) -> pa.Table:
    columns = {
        name: column.combine_chunks() if column.type.num_fields and column.num_chunks != 1 else column
        for name, column in zip(rows.column_names, rows.columns, strict=True)
    }
    arranged = _arranged_fields(columns, table_types, rules, key_columns)
    return rows if arranged is None else pa.table(arranged)


def _arranged_fields(
    fields: Mapping[str, Any],
    table_types: Mapping[str, pa.DataType],
    rules: TableRules,
    key_columns: Collection[str] = (),
) -> dict[str, Any] | None:
    """Drop the new sibling columns that have no values, and give aliases to the fields that need them, at any
    depth. Return None if nothing changes.

    A sibling, such as ``price__text``, takes the values that do not fit its base column. An alias replaces a
    name that the table cannot have. ``table_types`` has the table's types at this level, and the fields in
    ``key_columns`` are never renamed.
    """
    used = _without_empty_siblings(fields, table_types)

    aliases = _aliases({name: column.type for name, column in used.items()}, table_types, rules, key_columns)
    if rules.taken_names:  # Those names are taken only at the top level.
        rules = replace(rules, taken_names=frozenset())

    arranged = {}
    has_changed = bool(aliases) or len(used) < len(fields)
    for name, column in used.items():
        stored_name = aliases.get(name, name)
        inner = (
            _arranged(column, table_types.get(stored_name, pa.null()), rules)
            if column.type.num_fields
            else None
        )
        arranged[stored_name] = column if inner is None else inner
        has_changed |= inner is not None
    return arranged if has_changed else None


def _without_empty_siblings(
    fields: Mapping[str, Any], table_types: Mapping[str, pa.DataType]
) -> dict[str, Any]:
    """Drop the sibling columns that have no values, unless the table already has them."""
    return {
        name: column
        for name, column in fields.items()
        if name in table_types or column.null_count < len(column) or base_of(name) not in fields
    }


def _arranged(array: Any, table_type: pa.DataType, rules: TableRules) -> pa.Array | None:
    """Drop the empty extra columns of the structs in an array, and rename the fields whose names the table
    cannot have (see :func:`_arranged_fields`). Return None if nothing changes.

    ``table_type`` is the table's type for the array, or null if the table has none.
    """
    if isinstance(array, pa.ChunkedArray):
        # ``_arranged_table`` has combined each nested column into a single chunk.
        array = array.chunk(0)
    kind = array.type
    if kinds.is_struct(kind):
        return _arranged_struct(array, table_type, rules)

    if kinds.is_map(kind):
        stored_item = table_type.item_type if kinds.is_map(table_type) else pa.null()
        items = _arranged(array.values.field(1), stored_item, rules)
        if items is None:
            return None
        kind = pa.map_(kind.key_type, items.type)
        values = pa.StructArray.from_arrays(
            [array.values.field(0), items], fields=[kind.key_field, kind.item_field]
        )
    elif kinds.is_list(kind) or kinds.is_large_list(kind):
        values = _arranged(array.values, table_type.value_type if is_list(table_type) else pa.null(), rules)
        if values is None:
            return None
        kind = pa.list_(values.type) if kinds.is_list(kind) else pa.large_list(values.type)
    else:
        return None

    # Keep the array's own two buffers, which hold the validity and the offsets, and replace its child.
    return pa.Array.from_buffers(
        kind,
        len(array),
        array.buffers()[:2],
        null_count=array.null_count,
        offset=array.offset,
        children=[values],
    )


def _arranged_struct(array: Any, table_type: pa.DataType, rules: TableRules) -> pa.Array | None:
    parts = {field.name: field.type for field in table_type} if kinds.is_struct(table_type) else {}
    fields = _arranged_fields(dict(zip(array.type.names, array.flatten(), strict=True)), parts, rules)
    if fields is None:
        return None
    return pa.StructArray.from_arrays([*fields.values()], [*fields], mask=array.is_null())


def _aliases(
    fields: Mapping[str, pa.DataType],
    table_types: Mapping[str, pa.DataType],
    rules: TableRules,
    key_columns: Collection[str],
) -> dict[str, str]:
    """Return a replacement name (alias) for each new field whose name cannot be added next to the table's
    columns, ``table_types``. The fields in ``key_columns`` never get one.
    """
    new = [name for name, kind in fields.items() if name not in table_types and has_type(kind)]
    # ``stored_name`` gives the form in which the table compares names, such as lower case. Without it, any
    # name is allowed.
    if not new or rules.stored_name is None:
        return {}
    names = _ColumnNames(rules.stored_name, rules)
    for name, kind in table_types.items():
        names.add(name, kind)

    aliases = {}
    # Key columns must keep their names, so they go first. A field whose name collides with one of them then
    # gets the alias.
    keys_first = sorted(new, key=lambda name: name not in key_columns)
    for name in keys_first:
        is_unavailable = names.is_unavailable(name, fields[name])
        # A field that the table already stores under its alias must keep going there.
        has_alias = alias_of(name) in table_types
        if name not in key_columns and (is_unavailable or has_alias):
            aliases[name] = alias_of(name)
            while aliases[name] in fields:  # The records also have a field that is named like the alias.
                aliases[name] += "_"
        names.add(aliases.get(name, name), fields[name])
    return aliases


class _ColumnNames:
    """The names that are in use at one level of a table, in the form that ``stored_name`` gives them."""

    def __init__(self, stored_name: Callable[[str], str], rules: TableRules) -> None:
        self._stored_name = stored_name
        self._has_dotted_paths = rules.has_dotted_paths
        self._taken = {stored_name(name) for name in rules.taken_names}
        self._parents: set[str] = set()
        """The nested columns, whose fields have dotted paths."""
        self._dotted_prefixes: set[str] = set()
        """The names that would be the parent of a column that has a dot in its name."""

    def add(self, name: str, kind: pa.DataType) -> None:
        self._taken.add(self._stored_name(name))
        if self._has_dotted_paths:
            self._dotted_prefixes.update(map(self._stored_name, _prefixes(name)))
            if kind.num_fields:
                self._parents.add(self._stored_name(name))

    def is_unavailable(self, name: str, kind: pa.DataType) -> bool:
        """Return whether a column of this name and type cannot be added."""
        stored_name = self._stored_name
        # If the table addresses nested fields by dotted paths, a column "a.b" cannot be next to a nested
        # column "a".
        looks_nested = not self._parents.isdisjoint(map(stored_name, _prefixes(name)))
        looks_like_parent = kind.num_fields > 0 and stored_name(name) in self._dotted_prefixes
        return not name or stored_name(name) in self._taken or looks_nested or looks_like_parent


def _prefixes(name: str) -> list[str]:
    return [name[:place] for place, character in enumerate(name) if character == "." and place]


# -- values --------------------------------------------------------------------------------------------------


def _with_fitting_column(
    rows: pa.Table, name: str, table_types: Mapping[str, pa.DataType], rules: TableRules, origin: Origin
) -> pa.Table:
    """Cast a column to the table's type in ``table_types`` if that is lossless. Otherwise move the values
    that do not fit to its siblings, which are extra columns such as ``price__text``.
    """
    given = rows.select([name])
    column = rows.column(name)
    if column.type == table_types[name] or not _is_json(column.type):
        return rows

    family = [other for other in rows.column_names if name in (other, base_of(other))]
    # The stream may have put values into a sibling that the table lacks, although the table's own column can
    # hold them. A string column needs no siblings, because it holds any value as text.
    has_new_sibling = column.type != pa.string() and _has_sibling_missing_in_table(rows, family, table_types)

    # A cast to integers would turn NaN into null.
    would_lose_nan = _has_real_nan(column, origin) and kinds.is_integer(table_types[name])

    # Try a plain cast first, unless it would succeed with a wrong result, or the values of a new sibling have
    # to be placed too. The fallback turns the column and its siblings back into JSON, and decodes that with
    # the table's types.
    if not (would_lose_nan or has_new_sibling or _needs_decoding(column.type, table_types[name], rules)):
        try:
            fitted = fit(given, extended(pa.schema({name: table_types[name]}), given.schema))
            return rows.set_column(rows.column_names.index(name), name, fitted.column(name))
        except InvalidRecord:
            # Any other value that does not fit can go to a sibling, but an integer that NumPy has rounded is
            # wrong there too.
            if _may_be_rounded_integers(column, table_types[name]):
                raise
    return _decoded_again(rows, name, family, table_types, rules)


def _has_real_nan(column: pa.ChunkedArray, origin: Origin) -> bool:
    """Return whether a column has a NaN that is certainly not a null which NumPy has converted.

    Normally ``Origin.restore`` has undone that conversion already, so any NaN is real. It cannot do so for a
    materialized Dataset, whose transformations are unknown.
    """
    if not kinds.is_floating(column.type) or origin.is_materialized:
        return False
    return bool(pc.any(pc.is_nan(column)).as_py())


def _has_sibling_missing_in_table(
    rows: pa.Table, family: list[str], table_types: Mapping[str, pa.DataType]
) -> bool:
    """Return whether a column and its siblings (``family``) include a sibling that the table lacks."""
    stored = set(
        field_paths(pa.struct({member: table_types[member] for member in family if member in table_types}))
    )
    return any(
        base_of(path[-1]) is not None and path not in stored
        for path in field_paths(pa.struct(rows.select(family).schema))
    )


def _decoded_again(
    rows: pa.Table, name: str, family: list[str], table_types: Mapping[str, pa.DataType], rules: TableRules
) -> pa.Table:
    """Turn a column and its siblings (``family``) back into JSON, and decode that with the table's types."""
    values = rows.select(family).to_pylist(maps_as_pydicts="lossy")
    texts = [json.dumps(_without_siblings(value)).encode() for value in values]

    seen = Objects({name: shape_keeping_names(table_types[name])})
    seen.learn(texts)
    decoded, reasons = schema_for(seen, table_types, rules).decode(pa.array(texts, pa.binary()))
    if reasons:
        raise InvalidRecord(f"column {name!r} does not fit the table: {next(iter(reasons.values()))}")

    columns = {
        other: rows.column(other) for other in rows.column_names if other == name or other not in family
    }
    return pa.table(columns | dict(zip(decoded.type.names, decoded.flatten(), strict=True)))


def _without_siblings(value: Any) -> Any:
    """Return a decoded value as it was in JSON, with the values of siblings back in their fields."""
    if isinstance(value, list):
        return [_without_siblings(item) for item in value]
    if not isinstance(value, dict):
        return value
    fields = {name: _without_siblings(item) for name, item in value.items()}
    for name in value:
        if (base := base_of(name)) is not None and base in fields and None in (fields[base], fields[name]):
            moved = fields.pop(name)
            fields[base] = fields[base] if moved is None else moved
    return fields


def _is_json(kind: pa.DataType) -> bool:
    """Return whether JSON could have produced this type. Any other type is the choice of a transformation."""
    if kind.num_fields or kinds.is_struct(kind):
        return all(_is_json(kind.field(number).type) for number in range(kind.num_fields))
    checks = (kinds.is_null, kinds.is_boolean, kinds.is_integer, kinds.is_floating)
    return kind in (pa.string(), pa.large_string()) or any(check(kind) for check in checks)


def _needs_decoding(given: pa.DataType, present: pa.DataType, rules: TableRules) -> bool:
    """Return whether a cast would succeed but be wrong, as when it turns ``true`` into 1."""
    if not rules.extends_maps and adds_field_to_map(given, present):
        return True
    return any(
        kinds.is_boolean(given_part) and stored_part is not None and not kinds.is_boolean(stored_part)
        for given_part, stored_part, _ in _paired_types(given, present)
    )


def adds_field_to_map(given: pa.DataType, present: pa.DataType) -> bool:
    """Return whether storing the type ``given`` would add a field to the values of a map in the table."""
    return any(
        in_map and stored_part is None and has_type(given_part)
        for given_part, stored_part, in_map in _paired_types(given, present)
    )


def _paired_types(
    given: pa.DataType, present: pa.DataType | None, in_map: bool = False
) -> Iterator[tuple[pa.DataType, pa.DataType | None, bool]]:
    """Yield each part of ``given``, the table's type for it if there is one, and whether it is in a map."""
    if present is not None and kinds.is_struct(given) and kinds.is_struct(present):
        parts = {field.name: field.type for field in present}
        for field in given:
            yield from _paired_types(field.type, parts.get(field.name), in_map)
    elif present is not None and kinds.is_map(given) and kinds.is_map(present):
        yield from _paired_types(given.item_type, present.item_type, True)
    elif present is not None and is_list(given) and is_list(present):
        yield from _paired_types(given.value_type, present.value_type, in_map)
    else:
        yield given, present, in_map


def _may_be_rounded_integers(column: pa.ChunkedArray, present: pa.DataType) -> bool:
    """Return whether doubles that go to a column of integers may be integers that NumPy has rounded."""
    return any(
        kinds.is_integer(type_at(present, path)) and pc.max(pc.abs(numbers)).as_py() <= float(INT64_MAX)
        for path, numbers in large_floats(column)
    )
