"""Stops a write whose inferred columns would hide values in a new sibling, or store numbers as strings.

A *sibling*, such as ``price__double``, takes the values that do not fit their field's column. A table keeps
using the siblings that it has, but gets a new one only with ``accept="siblings"``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.types as kinds

from raftlog.data.source import sources_of
from raftlog.errors import InvalidRecord
from raftlog.schemas.fields import is_list
from raftlog.schemas.inferring import schema_for
from raftlog.schemas.shapes import Shape
from raftlog.schemas.siblings import base_of, field_paths

if TYPE_CHECKING:
    import ray.data

    from raftlog.data.lineage import Origin

type Path = tuple[str, ...]

_TEXTS: Final = (pa.string(), pa.large_string())


@dataclass(frozen=True, slots=True)
class InferredTypes:
    """Checks the columns that one write has inferred from JSON.

    Args:
        table: The table's name.
        declared: The columns whose types the program has chosen, or None if it has chosen all of them,
            because it has created the table itself.
        is_accepted: Whether the program has passed ``accept="siblings"``, which turns the checks off.
        is_debezium: Whether the table's columns are nested in change events.
    """

    table: str
    declared: pa.Schema | None
    is_accepted: bool
    is_debezium: bool = False

    def check_read(self, ds: ray.data.Dataset, origin: Origin, present: pa.Schema) -> None:
        """Check the types with which the Dataset is about to decode its records for the table."""
        if self.is_accepted:
            return
        stored_names = {path[-1] for path in field_paths(pa.struct(present))}
        for source in sources_of(ds):
            if source.typed is None or "value" not in source.typed.seen:
                continue
            kind = source.typed.schema.kind
            if origin.is_direct:
                fields = source.typed.seen["value"].fields
                if fields.keys() == {"schema", "payload"}:
                    # Kafka Connect's description of a value has the defaults of all columns under one name.
                    fields = {"payload": fields["payload"]}
                paths = _numbers_in_strings(Shape(names=fields), kind, ())
                self.check_strings([*filter(None, map(self._path_in_table, paths))])
            else:
                # A transformation that does not expect a sibling computes its results without those values.
                self._reject_siblings(ds, kind, lambda path: path[-1] not in stored_names, is_read=True)

    def _path_in_table(self, path: Path) -> Path:
        """Return where the table stores a field of the records, or an empty path if it does not."""
        if not self.is_debezium:
            return path
        in_event = path[1:] if path[0] == "payload" else path
        return in_event[1:] if in_event[:1] == ("after",) else ()

    def check_new_columns(
        self, ds: ray.data.Dataset, origin: Origin, new: pa.Schema, present: pa.Schema
    ) -> None:
        """Check the columns that are about to be added to the table."""
        if origin.is_inferred and not self.is_accepted:
            stored = set(field_paths(pa.struct(present)))
            known = stored | set(field_paths(pa.struct(new)))
            self._reject_siblings(
                ds,
                pa.struct(new),
                lambda path: path not in stored and (*path[:-1], base_of(path[-1])) in known,
                is_read=False,
            )

    def check_strings(self, paths: list[Path]) -> None:
        """Check the string columns at these paths, which would get numbers."""
        if self.is_accepted or self.declared is None:
            return
        declared = set(field_paths(pa.struct(self.declared)))
        undeclared = [path for path in paths if path not in declared]
        if not undeclared:
            return

        code = "pa.string()"
        for name in reversed(undeclared[0][1:]):
            code = f"pa.struct({{{name!r}: {code}}})"
        names = ", ".join(sorted({repr(".".join(path)) for path in undeclared}))
        raise InvalidRecord(
            f"cannot write the rows to {self.table}: numbers in {names} would become strings, because other "
            "records have strings there",
            hint="if you want strings, declare each such column in the write, as in "
            f"create=pa.schema({{{undeclared[0][0]!r}: {code}}}). Otherwise read with a schema that has "
            "numbers, and with on_error='dead-letters' for the other records",
        )

    def _reject_siblings(
        self, ds: ray.data.Dataset, kind: pa.StructType, is_new: Callable[[Path], bool], *, is_read: bool
    ) -> None:
        siblings = {path for path in field_paths(kind) if base_of(path[-1]) is not None and is_new(path)}
        if siblings:
            siblings -= _paths_in_records(ds)
        if not siblings:
            return

        names = ", ".join(
            sorted({repr(".".join((*path[:-1], base_of(path[-1]) or ""))) for path in siblings})
        )
        schema = f"pa.schema({_fields_to_declare(kind, siblings, ())})"
        read = "read with a schema that has these types, and " if is_read else ""
        raise InvalidRecord(
            f"cannot write the rows to {self.table}: some values of {names} do not fit the type that was "
            "inferred from earlier records",
            hint=f"a column's type cannot change, so {read}load the topic into a new table, with a new group "
            f"and create={schema}. Or pass accept='siblings' to store those values in "
            f"{'.'.join(min(siblings))!r}, which your queries must then include. If the values are mistakes, "
            "read with a schema and on_error='dead-letters'",
        )


def numbers_for_strings(rows: pa.Table, table: pa.Schema) -> set[Path]:
    """Return the paths at which the rows have numbers, and the table has strings."""
    return {
        path
        for field in table
        if field.name in rows.column_names and rows.column(field.name).type != field.type
        for path in _numbers_for_strings(rows.column(field.name), field.type, (field.name,))
    }


def _numbers_for_strings(values: pa.ChunkedArray, stored: pa.DataType, path: Path) -> Iterator[Path]:
    given = values.type
    if stored in _TEXTS:
        is_number = kinds.is_integer(given) or kinds.is_floating(given)
        if is_number and values.null_count < len(values) and base_of(path[-1]) is None:
            yield path
    elif kinds.is_struct(given) and kinds.is_struct(stored):
        for name, part in zip(given.names, values.flatten(), strict=True):
            if name in stored.names:
                yield from _numbers_for_strings(part, stored.field(name).type, (*path, name))
    elif is_list(given) and is_list(stored):
        yield from _numbers_for_strings(pc.list_flatten(values), stored.value_type, path)


def _numbers_in_strings(shape: Shape, kind: pa.DataType, path: Path) -> Iterator[Path]:
    """Yield the paths at which JSON values of this shape have numbers, and ``kind`` has strings."""
    if kind in _TEXTS:
        if not shape.kinds.isdisjoint((int, float)):
            yield path
    elif kinds.is_struct(kind):
        for field in kind:
            if field.name in shape.names:
                yield from _numbers_in_strings(shape.names[field.name], field.type, (*path, field.name))
    elif kinds.is_map(kind):
        yield from _numbers_in_strings(shape.of_all_values(), kind.item_type, path)
    elif is_list(kind) and shape.items is not None:
        yield from _numbers_in_strings(shape.items, kind.value_type, path)


def _endings(path: Path) -> list[Path]:
    return [path[start:] for start in range(len(path))]


def _paths_in_records(ds: ray.data.Dataset) -> set[Path]:
    """Return the records' own fields, which may merely be named like a sibling."""
    return {
        ending
        for source in sources_of(ds)
        if source.typed is not None and "value" in source.typed.seen
        for path in field_paths(schema_for(source.typed.seen["value"]).kind)
        for ending in _endings(path)
    }


def _fields_to_declare(struct: pa.StructType, siblings: set[Path], parent: Path) -> str:
    """Return the code of a dict that gives each field with a sibling the type of that sibling."""
    declared: dict[str, str] = {}
    # Sorting puts ``__text`` after ``__double``, so that the type which holds every value wins.
    for field in sorted(struct, key=lambda field: field.name):
        path = (*parent, field.name)
        if path in siblings:
            declared[base_of(field.name) or field.name] = _code_of(field.type, None, path)
        elif any(sibling[: len(path)] == path for sibling in siblings):
            declared[field.name] = _code_of(field.type, siblings, path)
    return "{" + ", ".join(f"{name!r}: {code}" for name, code in declared.items()) + "}"


def _code_of(kind: pa.DataType, siblings: set[Path] | None, path: Path) -> str:
    """Return the code of a type. With ``siblings``, its structs have only the fields that lead to those."""
    if kinds.is_struct(kind):
        if siblings is not None:
            return f"pa.struct({_fields_to_declare(kind, siblings, path)})"
        fields = ", ".join(f"{field.name!r}: {_code_of(field.type, None, path)}" for field in kind)
        return f"pa.struct({{{fields}}})"
    if kinds.is_map(kind):
        return f"pa.map_(pa.string(), {_code_of(kind.item_type, siblings, path)})"
    if is_list(kind):
        return f"pa.list_({_code_of(kind.value_type, siblings, path)})"
    return "pa.float64()" if kinds.is_floating(kind) else "pa.string()"
