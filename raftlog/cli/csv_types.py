"""Chooses one type for each column of a CSV file, for ``raftlog produce --csv --typed``.

A column gets a type other than string only if every cell of the whole file has that type beyond doubt.
"""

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
    | (?P<comma_thousands> -?[1-9]\d{0,2},\d{3} )  # a float with a decimal comma, unless that groups digits
    | (?P<comma_float> -?(?:0|[1-9]\d{0,14}|[1-9]\d{0,2}(?:\.\d{3}){1,4}),\d+ )
    | (?P<boolean> true | false )
    | (?P<missing> na | \#?n/a | nan | null | \\n )
    | (?P<formatted> [-+($€£ ]* \d[\d.,'\ \xa0\u202f]* [%)$€£]? )
    """,
    re.VERBOSE | re.IGNORECASE | re.ASCII,
)
_NUMBERS: Final = frozenset({"integer", "float", "thousands"})
_WITH_COMMAS: Final = frozenset({"comma_float", "comma_thousands"})
_COMMA_NUMBERS: Final = _WITH_COMMAS | {"integer", "thousands"}
"""The kinds in a column whose numbers have a decimal comma. A dot groups digits there."""
_AMOUNTS: Final = _NUMBERS | _WITH_COMMAS | {"formatted"}
_COMMA_FLOAT: Final = "float with a decimal comma"
_PARSERS: Final[dict[str, Callable[[str], Any]]] = {
    # pandas writes integers as "7.0" if their column has an empty cell. Parse such cells as integers, because
    # a float cannot be used as a record key.
    "integer": lambda cell: int(cell.removesuffix(".0")),
    "float": float,
    _COMMA_FLOAT: lambda cell: float(cell.removesuffix(".0").replace(".", "").replace(",", ".")),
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
        warn: Is called with a message for each column of strings that has some numbers or missing values.
        separator: The file's separator. Numbers may have a decimal comma only if it is a semicolon.

    Attributes:
        doubts: A clause for each column of numbers that would probably be written wrongly.
    """

    def __init__(
        self, rows: Iterable[tuple[int, Mapping[str, str]]], warn: Callable[[str], None], separator: str = ","
    ) -> None:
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

        self._warn = warn
        self._separator = separator
        self.doubts: Final[list[str]] = []
        self._types = {
            name: self._type_of(name, kinds, Counter({kind: counts[name, kind] for kind in kinds}))
            for name, kinds in examples.items()
        }

    def _type_of(self, name: str, examples: Mapping[str, str], counts: Counter[str]) -> str:
        """Choose a column's type from the kinds of cells in it, and report a choice that may be a surprise.

        ``examples`` maps each kind to a phrase such as "line 3 has 'NA'". The kind "missing" is a marker such
        as NA, and "thousands" is a number such as 1.234, whose dot might group digits.
        """
        kinds = examples.keys() - {"missing"}
        if kinds in ({"boolean"}, {"integer"}):
            return kinds.pop()

        if kinds and kinds <= _NUMBERS:
            # Only a cell such as 1.5 shows that the dot is a decimal point. Where a dot groups digits, the
            # comma is the decimal mark, so files are not separated by commas.
            if "float" not in kinds and self._separator != ",":
                self._doubt(name, examples["thousands"], "whose dot would be read as a decimal point")
            return "float"

        number_kinds = _NUMBERS
        if self._separator == ";" and kinds & _WITH_COMMAS:
            number_kinds = _COMMA_NUMBERS
            if kinds <= _COMMA_NUMBERS:
                if "comma_float" not in kinds:
                    self._doubt(
                        name, examples["comma_thousands"], "whose comma would be read as a decimal mark"
                    )
                return _COMMA_FLOAT

        if _is_mixed(kinds):
            obstacle = next(example for kind, example in examples.items() if kind in kinds - number_kinds)
            # Dates and addresses count as "formatted" too, so a column of numbers needs some plain ones.
            amount_count = sum(counts[kind] for kind in _AMOUNTS)
            if kinds & number_kinds and amount_count > counts["text"] + counts["id"]:
                self._doubt(name, obstacle, "so its numbers would be written as strings")
            else:
                self._warn(
                    f"warning: column {name!r} is written as strings, because {obstacle}; if it holds "
                    "numbers, save them in the form 1234.5"
                )
        elif "missing" in examples:
            self._warn(
                f"warning: in column {name!r}, {examples['missing']}, which stays a string instead of null"
            )
        return "string"

    def _doubt(self, name: str, example: str, consequence: str) -> None:
        self.doubts.append(f"in column {name!r}, {example}, {consequence}")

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


def _value_of(cell: str, kind: str) -> Any:
    if kind == "string":
        return cell or None
    text = cell.strip()
    if not text or _kind_of(text) == "missing":
        return None
    return _PARSERS[kind](text)
