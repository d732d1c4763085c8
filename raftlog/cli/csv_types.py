"""Chooses one type for each column of a CSV file, for ``raftlog produce --csv --typed``.

A column gets a type other than string only if every cell of the whole file has that type beyond doubt.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from math import isfinite
from typing import Any, Final

_KINDS: Final = re.compile(
    r"""
    (?P<integer> -?(?:0|[1-9]\d{0,14})(?:\.0)? )  # readers that use floats would round a longer number
    | (?P<id> \+?\d+ )
    | (?P<thousands> -?[1-9]\d{0,2}\.\d{3} )  # a float, unless the dot groups digits
    | (?P<float> -?(?:0|[1-9]\d{0,14})?\.\d+(?:e[-+]?\d+)? | -?\de[-+]\d+ )  # 12e3 may be a hash
    | (?P<boolean> true | false )
    | (?P<missing> na | \#?n/a | nan | null | \\n )
    | (?P<formatted> [-+($€£ ]* \d[\d.,'\ \xa0\u202f]* [%)$€£]? )
    """,
    re.VERBOSE | re.IGNORECASE | re.ASCII,
)
_NUMBERS: Final = frozenset({"integer", "float", "thousands"})
_AMOUNTS: Final = _NUMBERS | {"formatted"}
_PARSERS: Final[dict[str, Callable[[str], Any]]] = {
    # pandas writes integers as "7.0" if their column has an empty cell. Parse such cells as integers, because
    # a float cannot be used as a record key.
    "integer": lambda cell: int(cell.removesuffix(".0")),
    "float": float,
    "boolean": lambda cell: cell.lower() == "true",
}


def _kind_of(cell: str) -> str:
    match = _KINDS.fullmatch(cell)
    if match is None:
        return "text"
    kind = str(match.lastgroup)
    if kind == "float" and not isfinite(float(cell)):
        return "text"
    return kind


class ColumnTypes:
    """Infers the type of each column of a CSV file, and converts cells to those types.

    Args:
        rows: Each row as (line number, cells by column name).
        warn: Is called with a message for each column whose type may not be the intended one.

    Attributes:
        spoiled: The columns that are written as strings although most of their cells look like numbers.
    """

    def __init__(self, rows: Iterable[tuple[int, Mapping[str, str]]], warn: Callable[[str], None]) -> None:
        # Classify every cell by its kind, such as "integer", "id", "missing" or "text". For each column, keep
        # one example of each kind for the warnings.
        examples: defaultdict[str, dict[str, str]] = defaultdict(dict)
        counts = Counter[tuple[str, str]]()
        for number, row in rows:
            for name, cell in row.items():
                # Create the column's entry even if this cell is empty, so that the columns keep the file's
                # order.
                kinds = examples[name]
                if text := cell.strip():
                    kind = _kind_of(text)
                    counts[name, kind] += 1
                    if kind not in kinds:
                        kinds[kind] = f"line {number} has {text!r:.40}"

        def has_mostly_numbers(name: str) -> bool:
            numbers = sum(counts[name, kind] for kind in _AMOUNTS)
            return numbers > counts[name, "text"] + counts[name, "id"]

        self._types = {name: _type_of(name, kinds, warn) for name, kinds in examples.items()}
        # These columns are written as strings, although most of their cells look like numbers.
        self.spoiled: Final = [
            name
            for name, kinds in examples.items()
            if _is_mixed(kinds.keys() - {"missing"}) and has_mostly_numbers(name)
        ]

    def __str__(self) -> str:
        return ", ".join(f"{name!r} {kind}" for name, kind in self._types.items())

    def convert(self, row: Mapping[str, str]) -> dict[str, Any]:
        """Convert each cell of a row to the type of its column."""
        return {name: _value_of(cell, self._types.get(name, "string")) for name, cell in row.items()}

    def key_of(self, name: str, cell: str) -> str:
        """Convert a cell to a record key.

        Integers and booleans are formatted in the same way as ``raftlog.regroup`` formats them, so that the
        keys match in a join.
        """
        value = _value_of(cell, self._types.get(name, "string"))
        return str(value).lower() if isinstance(value, int) else cell


def _is_mixed(kinds: set[str]) -> bool:
    """Return whether a column has numbers, but also cells that keep it from being written as numbers."""
    return bool(kinds & _AMOUNTS) and not (kinds <= _NUMBERS or kinds <= {"id", "integer"})


def _type_of(name: str, examples: Mapping[str, str], warn: Callable[[str], None]) -> str:
    """Choose a column's type from the kinds of cells in it, and warn if the choice may be a surprise.

    ``examples`` maps each kind to a phrase such as "line 3 has 'NA'". The kind "missing" is a marker such as
    NA, and "thousands" is a number such as 1.234, whose dot might group digits.
    """
    kinds = examples.keys() - {"missing"}
    if kinds in ({"boolean"}, {"integer"}):
        return kinds.pop()
    if kinds and kinds <= _NUMBERS:
        # The column has "thousands" cells, and perhaps integers. Only a "float" cell, such as 1.5, would show
        # that the dot is a decimal point.
        if "float" not in kinds:
            warn(
                f"warning: in column {name!r}, {examples['thousands']}, whose dot is read as a decimal point"
            )
        return "float"

    if _is_mixed(kinds):
        obstacle = next(example for kind, example in examples.items() if kind in kinds - _NUMBERS)
        warn(
            f"warning: column {name!r} is written as strings, because {obstacle}; if it holds numbers, "
            "save them in the form 1234.5"
        )
    elif "missing" in examples:
        warn(f"warning: in column {name!r}, {examples['missing']}, which stays a string instead of null")
    return "string"


def _value_of(cell: str, kind: str) -> Any:
    if kind == "string":
        return cell or None
    text = cell.strip()
    if not text or _kind_of(text) == "missing":
        return None
    return _PARSERS[kind](text)
