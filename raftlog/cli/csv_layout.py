"""Decides which separator a CSV file has, which line is its header, and whether spaces pad its cells.

The default is that of Python's ``csv`` module: commas, and the header in the first line. Another layout is
chosen only if the first rows show it clearly. If several layouts fit, an error tells the user which option to
pass, because a wrong guess would drop rows or give every record the wrong field names.

The sniffers of ``csv``, CleverCSV and DuckDB cannot replace this module, because they always guess. For
example, they take a spreadsheet's title row for the header.
"""

import contextlib
import csv
import itertools
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from raftlog.cli.csv_spaces import spaces_after_separators, trim_cells
from raftlog.cli.lines import BadLine
from raftlog.errors import ConfigError

SEPARATORS: Final = {"comma": ",", "semicolon": ";", "tab": "\t", "pipe": "|"}
SAMPLE_ROWS: Final = 50
"""The number of leading rows from which the layout is decided."""
_NUMBER_OR_DATE: Final = re.compile(r"[-+$€£]?\.?\d[-+\d.,:/ TZeE]*[%€]?")
_NUMBER: Final = re.compile(r"[-+]?[\d.,]+")


class Layout(NamedTuple):
    """How to read a CSV file."""

    separator: str
    header_line: int
    """The number of the line at which the header begins, counted from 1."""
    trims_spaces: bool = False
    """Whether the spaces around cells are dropped, as in ``a, b, "c"``. Spaces within quotes always stay."""

    def reader(self, lines: Iterator[str]) -> Iterator[tuple[int, list[str]]]:
        """Parse lines that begin at ``header_line``. Yield each row with the number of its last line.

        Raises:
            BadLine: The quotes in a row are not balanced.
        """
        text = trim_cells(lines, self.separator) if self.trims_spaces else lines
        rows = csv.reader(text, delimiter=self.separator, strict=True)
        try:
            for cells in rows:
                yield self.header_line - 1 + rows.line_num, cells
        except csv.Error as error:
            raise InvalidQuotes(
                f"line {self.header_line - 1 + rows.line_num} is not a valid CSV row: {error}",
                hint='double any quotes inside a quoted cell: "a ""b"" c"',
            ) from None


class InvalidQuotes(BadLine):
    """A quoted cell is not closed, or text follows its closing quote."""


def column_names(header: Sequence[str]) -> list[str]:
    """Return the names in a header, without surrounding spaces and without unnamed columns at the end."""
    names = [cell.strip() for cell in header]
    while names and not names[-1]:
        names.pop()
    return names


def fits(cells: Sequence[str], columns: int) -> bool:
    """Return whether a row has a cell for each column, and no data beyond the last column."""
    return len(cells) >= columns and not any(map(str.strip, cells[columns:]))


class _Row(NamedTuple):
    """A row of the sample that is not empty."""

    line: int
    last_line: int
    cells: list[str]
    follows_empty_row: bool

    @property
    def filled(self) -> int:
        return sum(bool(cell.strip()) for cell in self.cells)

    @property
    def is_comment(self) -> bool:
        return self.cells[0].startswith("#")


@dataclass(frozen=True)
class _Reading:
    """One way to read the sample: a separator, and a division into titles, a header and data."""

    layout: Layout
    titles: list[_Row]
    header: _Row
    data: list[_Row]
    has_invalid_quotes: bool

    def with_header_at(self, index: int) -> _Reading:
        """Return the reading in which ``data[index]`` is the header, and the rows above it are titles."""
        header = self.data[index]
        titles = [*self.titles, self.header, *self.data[:index]]
        layout = self.layout._replace(header_line=header.line)
        return _Reading(
            layout=layout,
            titles=titles,
            header=header,
            data=self.data[index + 1 :],
            has_invalid_quotes=self.has_invalid_quotes,
        )

    @property
    def names(self) -> list[str]:
        return column_names(self.header.cells)

    @property
    def has_separator(self) -> bool:
        return len(self.header.cells) > 1

    @property
    def misfits(self) -> int:
        columns = len(self.names)
        return self.has_invalid_quotes + sum(not fits(row.cells, columns) for row in self.data)

    @property
    def has_plausible_names(self) -> bool:
        """Whether the header consists of distinct names, and does not begin with a number."""
        names = self.names
        return all(names[1:]) and len(set(names)) == len(names) and not _NUMBER_OR_DATE.fullmatch(names[0])

    @property
    def has_name_above_numbers(self) -> bool:
        """Whether some column has only numbers or dates below a name, which is the best sign of a header."""
        for column, name in enumerate(self.names):
            values = [row.cells[column].strip() for row in self.data if column < len(row.cells)]
            is_numeric = any(values) and all(_NUMBER_OR_DATE.fullmatch(value) for value in values if value)
            if is_numeric and name and not _NUMBER_OR_DATE.fullmatch(name):
                return True
        return False

    @property
    def is_table_below_titles(self) -> bool:
        """Whether the header and the data form a table that is wider than everything above it."""
        widest = max((row.filled for row in self.titles if not row.is_comment), default=0)
        wider_rows = sum(row.filled > widest for row in self.data)
        # One bad row must not hide the table. It is reported by its line number when the table is read.
        tolerated = 0 if len(self.data) < 3 else 1 + len(self.data) // 10
        return (
            self.header.filled > max(widest, 1)
            and not self.header.is_comment
            and self.has_plausible_names
            and self.misfits <= tolerated
            and 2 * wider_rows > len(self.data)
        )

    @property
    def has_clear_titles(self) -> bool:
        """Whether the rows above the header cannot reasonably be the table's own header and first rows."""
        if all(row.is_comment for row in self.titles):
            # A header may begin with "#" too, so the last comment is suspect if it is as wide as the table.
            if self.titles[-1].filled != len(self.names):
                return True
            return len(self.titles) > 1 and self.has_name_above_numbers
        if self.header.follows_empty_row and not self.data[0].follows_empty_row:
            return True
        # Several filled cells, padded to the table's width, are more likely a header that lacks some names.
        is_padded = any(row.filled > 1 and len(row.cells) >= len(self.names) for row in self.titles)
        return self.has_name_above_numbers and not is_padded


def find_layout(
    read_lines: Callable[[], Iterator[str]],
    first_line: int,
    separator: str | None,
    *,
    is_header_known: bool,
    trims_spaces: bool | None,
) -> Layout | None:
    """Return the layout of a CSV file, or None if the file has no rows.

    Args:
        read_lines: Returns a new iterator over the file's lines, from line ``first_line`` on.
        first_line: The number of the first line that may be the header.
        separator: The separator, or None to detect it.
        is_header_known: Whether the user has said that the header is at ``first_line``.
        trims_spaces: Whether to drop the spaces around cells, or None to detect it.

    Raises:
        ConfigError: Several separators fit.
        BadLine: It is unclear which line is the header.
    """

    def layouts(trims: bool) -> list[Layout]:
        return [Layout(candidate, first_line, trims) for candidate in (separator or SEPARATORS.values())]

    if trims_spaces is None:
        # First try parsing the file as if its cells were padded with spaces (``a, b, c``). If that fails,
        # ignore the error, and parse the file as standard CSV below.
        with contextlib.suppress(BadLine, ConfigError):
            trimmed = _choose_reading(read_lines, layouts(True), is_header_known)
            if trimmed is not None and _is_padded(trimmed, read_lines(), first_line):
                return trimmed.layout
    candidates = layouts(bool(trims_spaces))
    if chosen := _choose_reading(read_lines, candidates, is_header_known):
        return chosen.layout
    # The input is empty, or its first row has invalid quotes. Reading it reports the second case.
    return candidates[0] if any(line.strip() for line in read_lines()) else None


def _choose_reading(
    read_lines: Callable[[], Iterator[str]], layouts: Sequence[Layout], is_header_known: bool
) -> _Reading | None:
    """Choose the separator and the header. Return None if no layout gives a valid row."""
    readings = [reading for layout in layouts if (reading := _read_sample(read_lines, layout))]
    if not readings:
        return None

    fitting = [reading for reading in readings if reading.has_separator and not reading.misfits]
    if len(fitting) > 1:
        raise _ambiguous_separator(fitting)
    # If no separator fits all rows, take the likeliest one, so that the error names the row that is wrong.
    chosen = fitting[0] if fitting else max(readings, key=lambda reading: len(reading.header.cells))

    if is_header_known:
        return chosen
    # Only comments can be titles above a table that begins in the first line.
    if not fitting or chosen.header.is_comment:
        chosen = _skip_titles([chosen] if fitting else readings, chosen)
    if not chosen.titles:
        _check_first_row_is_header(chosen)
    return chosen


def _read_sample(read_lines: Callable[[], Iterator[str]], layout: Layout) -> _Reading | None:
    """Read the first non-empty rows with this layout, and take the first one for the header. Return None if
    there is no valid row.

    The result is one candidate *reading* of the file, which the caller compares with others. Invalid quotes
    are therefore only noted, because they may just mean that the separator is wrong.
    """
    rows: list[_Row] = []
    first_line = layout.header_line
    follows_empty_row = False
    has_invalid_quotes = False

    try:
        # A quoted cell can span several lines, so each row has a first and a last line.
        for last_line, cells in layout.reader(read_lines()):
            is_empty = not any(map(str.strip, cells))
            if not is_empty:
                rows.append(_Row(first_line, last_line, cells, follows_empty_row))
            first_line = last_line + 1
            follows_empty_row = is_empty
            if len(rows) == SAMPLE_ROWS:
                break
    except InvalidQuotes:
        has_invalid_quotes = True

    if not rows:
        return None
    return _Reading(
        layout=layout._replace(header_line=rows[0].line),
        titles=[],
        header=rows[0],
        data=rows[1:],
        has_invalid_quotes=has_invalid_quotes,
    )


def _is_padded(reading: _Reading, lines: Iterator[str], first_line: int) -> bool:
    """Return whether the file pads its cells with spaces, as in ``a, b, c``.

    A space must follow every separator in the header, and at least half of the separators in the data rows.
    The header alone is not enough, because a person may have typed it above rows that a program wrote.
    """
    header = reading.header
    last_row = reading.data[-1] if reading.data else header
    sample = list(itertools.islice(lines, header.line - first_line, last_row.last_line - first_line + 1))
    header_lines = header.last_line - header.line + 1

    separator = reading.layout.separator
    in_header = spaces_after_separators("".join(sample[:header_lines]), separator)
    in_data = spaces_after_separators("".join(sample[header_lines:]), separator)
    return bool(in_header) and all(in_header) and 2 * sum(in_data) >= len(in_data)


def _skip_titles(readings: Sequence[_Reading], default: _Reading) -> _Reading:
    """Return the reading that clearly has a table below titles, or ``default`` if there is no such table."""
    tables = [table for reading in readings if (table := _first_table_below_titles(reading))]
    possible = [table for table in tables if _is_possible_alternative(table, default)]
    clear = [table for table in possible if _is_clear_alternative(table, default)]

    if clear:
        return _earliest_table(clear)
    if possible:
        raise _ambiguous_header(default, min(possible, key=lambda table: table.header.line))
    return default


def _earliest_table(tables: Sequence[_Reading]) -> _Reading:
    """Return the table whose header comes first. Raise an error if several separators give one in that
    line.
    """
    first_line = min(table.header.line for table in tables)
    earliest = [table for table in tables if table.header.line == first_line]
    if len(earliest) > 1:
        raise _ambiguous_separator(earliest)
    return earliest[0]


def _first_table_below_titles(reading: _Reading) -> _Reading | None:
    """Try each data row as the header, and return the first reading that is a table below titles."""
    for index in range(len(reading.data)):
        later = reading.with_header_at(index)
        if later.is_table_below_titles:
            return later
    return None


def _is_possible_alternative(table: _Reading, default: _Reading) -> bool:
    """Return whether a table below titles is plausible enough to cast doubt on the default reading."""
    if default.misfits:
        return True
    if not default.has_separator:
        # The file is valid as a single column, whose cells may contain anything. Demand more evidence.
        return table.has_name_above_numbers or len(table.data) >= len(table.titles)

    # The first line begins with "#" and fits the table. Alone, "#id,name" or "#,name" is a header.
    is_prose = re.match(r"#+ ", default.header.cells[0]) is not None
    return (is_prose or len(table.titles) > 1) and all(row.is_comment for row in table.titles)


def _is_clear_alternative(table: _Reading, default: _Reading) -> bool:
    """Return whether a possible alternative is certain enough to replace the default reading."""
    if not table.has_clear_titles:
        return False
    is_valid_as_one_column = not default.misfits and not default.has_separator
    if is_valid_as_one_column:
        return table.has_name_above_numbers and len(table.data) > 1
    return True


def _check_first_row_is_header(reading: _Reading) -> None:
    """Reject a first row that looks like data or like a title."""
    line = reading.header.line
    names = reading.names
    confirm = f"if it is the header, pass --header-line {line}"

    if _NUMBER.fullmatch(names[0]):
        raise BadLine(
            f"line {line} begins with a number, but the first row must contain the column names",
            hint=f"add a header; {confirm}",
        )

    # A column without a name suggests a title. The exception is the first column, in which pandas writes its
    # index, provided that at least two names follow: a single cell could still be a title.
    if "" in names[1:] or (names[0] == "" and len(names) < 3):
        raise BadLine(
            f"line {line} has no name for column {names.index('') + 1}, so it may be a title",
            hint=f"give the header's line with --header-line; {confirm}",
        )

    # A title is often set apart by an empty row, whereas the rows of the table below it are not.
    is_set_apart = [row.follows_empty_row for row in reading.data[:2]] == [True, False]
    if is_set_apart:
        # Try the next row as the header. Let the user decide if its names are plausible, and there is one
        # more sign: the first row is as short as a title, or the next row names a column of numbers.
        below = reading.with_header_at(0)
        if below.has_plausible_names and (len(names) <= 2 or below.has_name_above_numbers):
            raise _ambiguous_header(reading, below)


def _name_of(separator: str) -> str:
    return next(name for name, character in SEPARATORS.items() if character == separator)


def _ambiguous_separator(readings: Sequence[_Reading]) -> ConfigError:
    names = " or ".join(_name_of(reading.layout.separator) for reading in readings)
    return ConfigError(f"the CSV separator could be {names}: choose one with --separator")


def _ambiguous_header(first: _Reading, later: _Reading) -> BadLine:
    """Return the error for two readings, with the options that select each of them."""
    hint = f"pass --header-line {first.header.line} or --header-line {later.header.line}"
    if not first.misfits and first.layout.separator != later.layout.separator:
        hint = (
            f"pass --separator {_name_of(first.layout.separator)} for a single column, or --header-line "
            f"{later.header.line} for columns that are separated by {_name_of(later.layout.separator)}s"
        )
    return BadLine(
        f"cannot tell whether the header is line {first.header.line}, or line {later.header.line} with a "
        "title or comments above it",
        hint=hint,
    )
