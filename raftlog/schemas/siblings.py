"""Names the extra columns that JSON without a schema can need.

A *sibling* column takes the values of a field that do not fit the field's own column: ``price__double`` takes
fractions if ``price`` holds integers, and ``price__text`` takes everything else. In each row, at most one of
these columns is not null. An *alias* replaces the name of a field if a table cannot have that name.
"""

import re
import zlib
from collections.abc import Iterator
from typing import Final

from raftlog.record.arrow import pa
from raftlog.schemas.fields import is_list

DOUBLE_SUFFIX: Final = "__double"
TEXT_SUFFIX: Final = "__text"
_SIBLING: Final = re.compile(rf"(.*)(?:{DOUBLE_SUFFIX}|{TEXT_SUFFIX})_*", re.DOTALL)
"""Matches the name of a sibling, which ends in underscores if its usual name was already taken."""
_ALIAS: Final = re.compile(r".*__[0-9a-f]{8}_*", re.DOTALL)


def is_generated(name: str) -> bool:
    """Return whether a column's name has the form of a sibling or an alias."""
    return bool(_SIBLING.fullmatch(name) or _ALIAS.fullmatch(name))


def base_of(name: str) -> str | None:
    """Return the name of the field that a sibling column belongs to, or None if ``name`` is not a sibling."""
    match = _SIBLING.fullmatch(name)
    return None if match is None else match[1]


def field_paths(kind: pa.DataType, parent: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    """Yield the path of each struct field in a type, at any depth."""
    if pa.types.is_struct(kind):
        for field in kind:
            yield (*parent, field.name)
            yield from field_paths(field.type, (*parent, field.name))
    elif pa.types.is_map(kind):
        yield from field_paths(kind.item_type, parent)
    elif is_list(kind):
        yield from field_paths(kind.value_type, parent)


def alias_of(name: str) -> str:
    """Return the column name for a field whose own name a table cannot have.

    The suffix is a checksum of the name rather than a counter, so that the field finds the same column after
    a restart, in whatever order the names arrive. Existing tables depend on this formula.
    """
    return f"{name.replace('.', '_')}__{zlib.crc32(name.encode()):08x}"
