"""Parses CSV input for ``raftlog produce --csv``. Each row becomes a JSON object whose keys are the column
names.

Cells remain strings, so ``007`` and ``1,5`` are kept exactly as written. Empty rows and lines above the
header are skipped. A first line such as ``sep=;`` (an Excel convention) sets the separator. Ambiguous input
is rejected.
"""

from __future__ import annotations

import csv
import itertools
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec

from raftlog.cli.lines import LINE_MAX_BYTES, BadLine, Line, parse_timestamp_ms
from raftlog.errors import ConfigError

SEPARATORS: Final = {"comma": ",", "semicolon": ";", "tab": "\t", "pipe": "|"}
_DETECTION_ROWS: Final = 50
"""The number of leading rows that are examined to detect the separator and the header."""
_NAMED_SEPARATOR: Final = re.compile(r'"?sep=(.)"?\s*', re.IGNORECASE)


class Rows:
    """Iterates over the rows of a CSV file as records.

    Args:
        lines: The lines of the file, including their line endings.
        separator: The cell separator, or None to detect it.
        key: The name of the column that holds the record keys.
        time: The name of the column that holds the record timestamps.

    Attributes:
        above: The number of lines that were skipped above the header.
    """

    def __init__(
        self,
        lines: Iterable[bytes],
        separator: str | None = None,
        key: str | None = None,
        time: str | None = None,
    ) -> None:
        self._lines = _decode_lines(lines)
        self._separator = separator
        self._key = key
        self._time = time
        self.above = 0

    def __iter__(self) -> Iterator[Line]:
        """Yield one record per row.

        Raises:
            BadLine: A row does not match the header, or its timestamp is invalid.
            ConfigError: The header lacks the key column or the time column.
        """
        first_lines = list(itertools.islice(self._lines, _DETECTION_ROWS))
        named = _NAMED_SEPARATOR.fullmatch(first_lines[0]) if first_lines else None
        if named:
            first_lines.pop(0)
        separator = self._separator or (named[1] if named else _find_separator(first_lines))
        csv.field_size_limit(LINE_MAX_BYTES)
        reader = csv.reader(
            itertools.chain(first_lines, self._lines), delimiter=separator, skipinitialspace=True, strict=True
        )
        before = 1 if named else 0
        rows = _with_line_numbers(reader, before)
        first_rows = list(itertools.islice(rows, _DETECTION_ROWS))
        at = _find_header(first_rows)
        if at is None:
            return
        self.above, names = first_rows[at][0] - 1 - before, [cell.strip() for cell in first_rows[at][1]]
        while names and not names[-1]:
            names.pop()
        _check_names(names, first_rows[at][0])
        places = [None if wanted is None else _column(names, wanted) for wanted in (self._key, self._time)]
        encode = msgspec.json.Encoder().encode
        for number, cells in itertools.chain(first_rows[at + 1 :], rows):
            if not any(map(str.strip, cells)):
                continue
            if len(cells) < len(names) or any(map(str.strip, cells[len(names) :])):
                raise BadLine(
                    f"the row that ends at line {number} has {len(cells)} cells, but the header has "
                    f"{len(names)}",
                    hint="quote cells that contain the separator, or choose another separator with "
                    "--separator",
                )
            key, time = (None if place is None else cells[place] for place in places)
            yield Line(
                None if key is None else key.encode(),
                encode(dict(zip(names, cells, strict=False))),
                timestamp_ms=None if time is None else _parse_timestamp(time, number),
            )


def _decode_lines(lines: Iterable[bytes]) -> Iterator[str]:
    for number, line in enumerate(lines, 1):
        try:
            text = line.decode()
        except UnicodeDecodeError as error:
            raise BadLine(
                f"line {number} is not UTF-8: {error.reason} at byte {error.start}",
                hint="convert the file: iconv -f WINDOWS-1252 -t UTF-8 FILE, if it comes from a spreadsheet",
            ) from None
        yield text


def _with_line_numbers(reader: Iterator[list[str]], before: int) -> Iterator[tuple[int, list[str]]]:
    """Yield each row with the number of its last line. ``before`` counts the lines that preceded the reader's
    input.
    """
    while True:
        try:
            cells = next(reader)
        except StopIteration:
            return
        except csv.Error as error:
            number = before + getattr(reader, "line_num", 0)
            raise BadLine(
                f"line {number} is not a valid CSV row: {error}",
                hint='double any quotes inside a quoted cell: "a ""b"" c"',
            ) from None
        yield before + getattr(reader, "line_num", 0), cells


def _find_separator(lines: Sequence[str]) -> str:
    """Return the separator that splits the most rows into the same number of cells (at least two).

    Raises:
        ConfigError: Several separators fit equally well.
    """
    found: dict[str, tuple[int, int]] = {}
    for separator in SEPARATORS.values():
        try:
            rows = [row for row in csv.reader(lines, delimiter=separator, skipinitialspace=True) if any(row)]
        except csv.Error:
            continue
        widths = Counter(len(row) for row in rows if len(row) > 1)
        if widths:
            width, count = max(widths.items(), key=lambda item: (item[1], item[0]))
            found[separator] = count, width
    if not found:
        return ","
    best = max(count for count, _ in found.values())
    likely = [separator for separator, (count, _) in found.items() if count == best]
    if len(likely) > 1:
        names = [name for name, separator in SEPARATORS.items() if separator in likely]
        raise ConfigError(
            f"cannot detect the CSV separator: the separator could be {' or '.join(names)}: choose one "
            "with --separator"
        )
    return likely[0]


def _find_header(rows: Sequence[tuple[int, Sequence[str]]]) -> int | None:
    """Return the index of the header row, or None if all rows are empty.

    Title rows above the header are recognized by having fewer non-empty cells. A row whose first cell is
    empty also counts as the header, because pandas writes its index as an unnamed first column.

    Raises:
        BadLine: The table has so few columns that a title row cannot be told from the header.
    """
    filled = [sum(bool(cell.strip()) for cell in cells) for _, cells in rows]
    widest = max(filled, default=0)
    least = max(widest - 1, min(widest, 2))
    for at, (count, (number, cells)) in enumerate(zip(filled, rows, strict=True)):
        if count and (count >= least or not cells[0].strip()):
            if widest <= 2 and filled[at + 1 : at + 2] == [0] and any(filled[at + 1 :]):
                raise BadLine(
                    f"cannot tell whether line {number} is a title or the header, because an empty line "
                    "follows it",
                    hint="remove the title or the empty line",
                )
            return at
    return None


def _check_names(names: Sequence[str], number: int) -> None:
    for at, name in enumerate(names, 1):
        if not name:
            raise BadLine(
                f"the header (line {number}) has no name for column {at}",
                hint="name the column; in pandas, omit the index with to_csv(index=False)",
            )
    if re.fullmatch(r"[-+]?[\d.,]+", names[0]):
        raise BadLine(f"line {number} begins with a number, but the first row must contain the column names")
    twice = [name for name, count in Counter(names).items() if count > 1]
    if twice:
        raise BadLine(f"the header (line {number}) has two columns named {twice[0]!r}")


def _column(names: Sequence[str], wanted: str) -> int:
    if wanted in names:
        return names.index(wanted)
    alike = [at for at, name in enumerate(names) if name.casefold() == wanted.casefold()]
    if len(alike) != 1:
        raise ConfigError(f"there is no column {wanted!r}; the columns are {', '.join(map(repr, names))}")
    return alike[0]


def _parse_timestamp(text: str, number: int) -> int:
    try:
        return parse_timestamp_ms(text)
    except ValueError as error:
        raise BadLine(f"line {number}: {error}") from None
