"""Parses CSV input for ``raftlog produce --csv``. Each row becomes a JSON object whose keys are the column
names.

Cells are the strings that Python's ``csv`` module returns, so ``007``, ``1,5``, and spaces and line endings
within quotes are kept exactly as written. Other spaces are kept too, unless the file is written as
``a, b, c``. Column names lose their surrounding spaces, and rows whose cells are all empty are skipped. A
first line such as ``sep=;`` (an Excel convention) sets the separator. ``csv_layout`` finds the separator and
the header of other files.
"""

import csv
import itertools
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

import msgspec

from raftlog.cli.csv_layout import SAMPLE_ROWS, Layout, column_names, find_layout, fits
from raftlog.cli.csv_spaces import spaces_after_separators
from raftlog.cli.csv_types import ColumnTypes
from raftlog.cli.lines import LINE_MAX_BYTES, BadLine, Line
from raftlog.cli.time_column import TimeColumn, UntimedRow
from raftlog.errors import ConfigError

_NAMED_SEPARATOR: Final = re.compile(r'"?sep=([^"\r\n])"?\s*', re.IGNORECASE)


class Rows:
    """Iterates over the rows of a CSV file as records.

    Args:
        lines: The lines of the file, with their original line endings.
        separator: The cell separator, or None to detect it.
        key: The name of the column that holds the record keys.
        time: The name of the column that holds the record timestamps.
        header_line: The number of the header's line, counted from 1, or None to detect it.
        warn: Is called with a message when lines are skipped, or when spaces may or may not be data.
        trims_spaces: Whether to drop the spaces around cells, or None to detect it.
        times: Parses the timestamps.
        types: Converts the cells. By default, they stay strings.

    Attributes:
        number: The number of the last line of the row that was yielded most recently.
        separator: The cell separator. It is None until it has been detected.
    """

    def __init__(
        self,
        lines: Iterable[str],
        separator: str | None = None,
        key: str | None = None,
        time: str | None = None,
        header_line: int | None = None,
        warn: Callable[[str], None] = lambda message: None,
        *,
        trims_spaces: bool | None = None,
        times: TimeColumn | None = None,
        types: ColumnTypes | None = None,
    ) -> None:
        self._lines = lines
        self.separator = separator
        self._key = key
        self._time = time
        self._header_line = header_line
        self._warn = warn
        self._trims_spaces = trims_spaces
        self._times = times or TimeColumn(warn=warn)
        self._types = types
        self.number = 0

    def __iter__(self) -> Iterator[Line]:
        """Yield one record per row.

        Raises:
            BadLine: The header is unclear, a row does not match it, or a timestamp is invalid.
            ConfigError: The separator is unclear, or the header lacks the key column or the time column.
        """
        records = self._times.add_timestamps(self.untimed())
        # A wrong layout shows in the first rows, so convert all of them before any is written.
        first_records = list(itertools.islice(records, SAMPLE_ROWS))
        for number, record in itertools.chain(first_records, records):
            self.number = number
            yield record

    def untimed(self) -> Iterator[UntimedRow]:
        """Yield the rows without parsing their times."""
        csv.field_size_limit(LINE_MAX_BYTES)
        yield from self._records(self._rows_from_header())

    def _rows_from_header(self) -> Iterator[tuple[int, list[str]]]:
        """Return the header and the rows below it, each with the number of its last line."""
        lines = iter(self._lines)

        def read_ahead() -> Iterator[str]:
            """Return an iterator over the remaining lines that does not consume them."""
            nonlocal lines
            lines, ahead = itertools.tee(lines)
            return ahead

        # Excel's convention is a first line such as "sep=;", which names the separator and is not data.
        separator_line = _NAMED_SEPARATOR.fullmatch(next(read_ahead(), ""))
        first_line = self._header_line or (2 if separator_line else 1)
        # Consume the lines above the first one that may be the header.
        for _ in itertools.islice(lines, first_line - 1):
            pass

        separator = self.separator or (separator_line[1] if separator_line else None)
        layout = find_layout(
            read_ahead,
            first_line,
            separator,
            is_header_known=self._header_line is not None,
            trims_spaces=self._trims_spaces,
        )
        if self._header_line is not None and (layout is None or layout.header_line != first_line):
            raise BadLine(f"--header-line is {first_line}, but that line is empty or beyond the input's end")
        if layout is None:
            return iter(())
        self.separator = layout.separator

        self._skip_to_header(lines, layout.header_line, first_line)

        # Without --spaces, ``find_layout`` has guessed whether to trim the spaces around cells. Trimming
        # changes the data, so it is reported at once. Keeping them is reported only if a row turns out to
        # have such spaces.
        if self._trims_spaces is None:
            if not layout.trims_spaces:
                return self._rows_with_warning_of_spaces(layout, lines)
            self._warn(
                "removing the spaces around cells, except within quotes, because the header has a space "
                "after each separator; --spaces keep keeps them"
            )
        return layout.reader(lines)

    def _skip_to_header(self, lines: Iterator[str], header_line: int, first_line: int) -> None:
        """Consume the lines from ``first_line`` up to the header, and warn unless they are all empty."""
        skipped = list(itertools.islice(lines, header_line - first_line))
        if any(map(str.strip, skipped)):
            self._warn(
                f"skipped {len(skipped)} line{'' if len(skipped) == 1 else 's'} above the header, which is "
                f"line {header_line}; --header-line chooses another"
            )

    def _rows_with_warning_of_spaces(
        self, layout: Layout, lines: Iterator[str]
    ) -> Iterator[tuple[int, list[str]]]:
        """Yield the rows unchanged, and warn about the first row that has a space after a separator."""
        lines, copies = itertools.tee(lines)
        previous = layout.header_line - 1
        has_warned = False
        for index, (number, cells) in enumerate(layout.reader(lines)):
            # The cells do not show whether they were quoted, so fetch the row's original text.
            text = "".join(itertools.islice(copies, number - previous))
            previous = number

            is_suspect = index > 0 and not has_warned and f"{layout.separator} " in text
            if is_suspect and any(spaces_after_separators(text, layout.separator)):
                has_warned = True
                self._warn(
                    f"warning: line {number} has a space after a separator, and such spaces stay in the "
                    "values; --spaces trim removes them, and --spaces keep confirms them"
                )
            yield number, cells

    def _records(self, rows: Iterator[tuple[int, list[str]]]) -> Iterator[UntimedRow]:
        """Convert each data row to a record whose value is a JSON object, with the column names as its keys.

        ``rows`` begins with the header, and gives each row with the number of its last line. The time cell is
        passed on unparsed.
        """
        header_number, header = next(rows, (0, []))
        names = column_names(header)
        if not names:
            return
        _check_names(names, header_number)

        key_index = None if self._key is None else _column(names, self._key)
        time_index = None if self._time is None else _column(names, self._time)
        encode = msgspec.json.Encoder().encode
        empty_rows = 0

        for number, cells in rows:
            if not any(cells):
                empty_rows += bool(cells)  # An empty line has no cells, and is not a row.
                continue
            if not fits(cells, len(names)):
                # A row with the wrong number of cells is tolerated if it holds only whitespace.
                if not any(map(str.strip, cells)):
                    continue
                raise _misfit_error(number, cells, header_number, header)

            key = None if key_index is None else cells[key_index]
            time = None if time_index is None else cells[time_index]
            if self._types is not None and key_index is not None:
                key = self._types.key_of(names[key_index], cells[key_index])
            row = dict(zip(names, cells, strict=False))
            value = encode(row if self._types is None else self._types.convert(row))
            yield UntimedRow(number, Line(None if key is None else key.encode(), value), time)

        if empty_rows:
            self._warn(f"skipped {empty_rows} row{'' if empty_rows == 1 else 's'} with only empty cells")


def _misfit_error(number: int, cells: Sequence[str], header_number: int, header: Sequence[str]) -> BadLine:
    columns = len(column_names(header))
    other_header = f"if line {header_number} is not the header, pass --header-line"
    if columns < len(cells) <= len(header):
        column = next(at for at, cell in enumerate(cells, 1) if at > columns and cell.strip())
        return BadLine(
            f"the row that ends at line {number} has data in column {column}, which has no name",
            hint=f"name the column; {other_header}",
        )
    return BadLine(
        f"the row that ends at line {number} has {len(cells)} cells, but the header has {columns}",
        hint=f"quote cells that contain the separator, or choose another with --separator; {other_header}",
    )


def _check_names(names: Sequence[str], number: int) -> None:
    duplicates = [name for name, count in Counter(names).items() if count > 1]
    if duplicates:
        problem = f"named {duplicates[0]!r}" if duplicates[0] else "without a name"
        raise BadLine(
            f"the header (line {number}) has two columns {problem}",
            hint="give each column its own name; if that line is not the header, pass --header-line",
        )


def _column(names: Sequence[str], wanted: str) -> int:
    if wanted in names:
        return names.index(wanted)
    alike = [at for at, name in enumerate(names) if name.casefold() == wanted.casefold()]
    if len(alike) != 1:
        raise ConfigError(f"there is no column {wanted!r}; the columns are {', '.join(map(repr, names))}")
    return alike[0]
