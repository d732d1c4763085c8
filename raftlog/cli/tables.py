"""Borderless tables in the style of ``kubectl``, which fit the terminal without ever truncating a number.

Pipes and files get every column. If a table is wider than the terminal, these steps are applied in order
until it fits:

1. Drop empty columns, and wrap long headers.
2. Drop optional columns, and list them in a last line.
3. Shorten names.
4. Spread each row over several lines.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final, Protocol, TypeAlias, runtime_checkable

from raftlog.util.ensure import ensure
from raftlog.util.visible import visible

if TYPE_CHECKING:
    from rich.console import Console, ConsoleOptions, RenderResult
    from rich.text import Text

_GAP: Final = 2
"""The number of spaces between two columns."""
_INDENT: Final = 4
"""The indentation of a row's continuation lines."""
_NAME_PREFERRED_WIDTH: Final = 24
"""The width to which names in a table may be shortened at first. If the table is still too wide, optional
columns are dropped before names are shortened further.
"""
_NAME_MIN_WIDTH: Final = 8


@runtime_checkable
class ShrinkableCell(Protocol):
    """A table cell that knows how to shorten its own text. The text has no markup."""

    def within(self, width: int) -> str:
        """Return the cell's text, shortened to fit ``width`` or, if that is impossible, as far as it
        can be.
        """


Cell: TypeAlias = str | ShrinkableCell


def width_of(text: str) -> int:
    """Return the number of terminal columns that ``text`` occupies."""
    from rich.cells import cell_len

    return cell_len(text)


def shortened(text: str, width: int) -> str:
    """Shorten ``text`` to ``width`` terminal columns by replacing its middle with an ellipsis.

    The end is kept because related names often share a prefix.
    """
    if width_of(text) <= width:
        return text
    head = ""
    tail = ""
    while width_of(head + text[len(head)]) <= width // 2:
        head += text[len(head)]
    while width_of(head + tail + text[-len(tail) - 1]) < width:
        tail = text[-len(tail) - 1 :]
    return f"{head}…{tail}"


class Table:
    """A table that adapts to the width of the terminal when rich prints it.

    Args:
        columns: The column headers.
        right: The columns to align to the right.
        names: The columns whose text may be shortened, in the order in which they are shortened.
        optional: The columns that may be dropped, least important first.
    """

    def __init__(
        self,
        *columns: str,
        right: frozenset[str] = frozenset(),
        names: Sequence[str] = (),
        optional: Sequence[str] = (),
    ) -> None:
        self._headers = columns
        self._right_aligned_columns = right
        self._shrinkable_columns = names
        self._optional_columns = optional
        self._rows: list[tuple[Cell, ...]] = []

    def add_row(self, *cells: Cell) -> None:
        """Add a row. Its cells may contain rich markup if the table is printed with markup enabled."""
        ensure(len(cells) == len(self._headers), cells)
        self._rows.append(cells)

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Render the table for rich. It is fitted to the width of a terminal, whereas a pipe or file gets all
        of it.
        """

        def text_of(cell: Cell) -> Text | ShrinkableCell:
            """Convert a string to rich's text, with its control characters escaped."""
            if isinstance(cell, str):
                cell = visible(cell)
                return console.render_str(cell, markup=options.markup, highlight=False)
            return cell

        columns = [
            _Column(
                name,
                [text_of(row[at]) for row in self._rows],
                is_right=name in self._right_aligned_columns,
                is_name=name in self._shrinkable_columns,
            )
            for at, name in enumerate(self._headers)
        ]
        if console.is_terminal:
            yield from self._render_fitted(columns, options.max_width)
        else:
            yield from _render_lines([columns])

    def _render_fitted(self, columns: list[_Column], width: int) -> Iterator[Text]:
        from rich.text import Text

        left_out: list[str] = []
        if _total_width(columns) > width and self._rows:
            columns, left_out = self._drop_columns(columns, width)
        self._narrow_columns(columns, width)

        for line in _render_lines(_split_into_lines(columns, width)):
            if line.cell_len > width:  # The line holds a single cell that is too wide, so wrap it.
                line.no_wrap = False
                line.overflow = "fold"
            yield line
        if left_out:
            yield Text(f"a wider terminal also shows: {', '.join(reversed(left_out))}", style="dim")

    def _drop_columns(self, columns: list[_Column], width: int) -> tuple[list[_Column], list[str]]:
        """Drop the empty columns, and then optional ones until the rest can fit in ``width``.

        Returns:
            The remaining columns, and the headers of the optional columns that were dropped.
        """
        columns = [column for column in columns if column.longest]
        left_out = []
        for name in self._optional_columns:
            if _total_width(columns, _NAME_PREFERRED_WIDTH) <= width:
                break
            left_out += [column.header for column in columns if column.header == name]
            columns = [column for column in columns if column.header != name]
        return columns, left_out

    def _narrow_columns(self, columns: list[_Column], width: int) -> None:
        """Reduce the columns' widths until the table fits in ``width``, or as far as possible."""
        in_order = sorted(columns, key=lambda column: self._shortening_order(column.header))
        # The first round only wraps headers. The other two shorten names, each further than the one before.
        for name_max in (None, _NAME_PREFERRED_WIDTH, _NAME_MIN_WIDTH):
            for column in in_order:
                excess = max(_total_width(columns) - width, 0)
                column.width = max(column.width - excess, column.min_width(name_max))

    def _shortening_order(self, name: str) -> int:
        return (
            self._shrinkable_columns.index(name)
            if name in self._shrinkable_columns
            else len(self._shrinkable_columns)
        )


class _Column:
    """A table column and the width that is allotted to it."""

    def __init__(
        self, header: str, cells: Sequence[Text | ShrinkableCell], is_right: bool, is_name: bool
    ) -> None:
        self.header = header
        self._cells = cells
        self._is_right = is_right
        self._is_name = is_name
        self.longest = max(map(_length, cells), default=0)
        self.width = max(len(header), self.longest)

    def min_width(self, name_max: int | None) -> int:
        """Return the column's minimum width if names are shortened to ``name_max``, or kept whole if that is
        None.
        """
        longest_header_word = max(map(len, _split_header(self.header)))
        if name_max is None or not self._is_name:
            longest_cell = self.longest
        else:
            longest_cell = max((_length(cell, name_max) for cell in self._cells), default=0)
        return min(max(longest_header_word, longest_cell), self.width)

    def lines_of_header(self) -> list[Text]:
        """Return the header, wrapped to the column's width."""
        from rich.text import Text

        lines = [""]
        for word in _split_header(self.header):
            if len(lines[-1] + word.rstrip()) <= self.width:
                lines[-1] += word
            else:
                lines.append(word)
        return [self._align_text(Text(line.rstrip(), style="bold")) for line in lines]

    def cell(self, row: int) -> Text:
        """Return the cell in ``row``, shortened or padded to the column's width."""
        from rich.text import Text

        content = self._cells[row]
        if isinstance(content, ShrinkableCell):
            return self._align_text(Text(content.within(self.width)))
        if content.cell_len > self.width:
            content = Text(shortened(content.plain, self.width), style=content.style)
        return self._align_text(content.copy())

    @property
    def rows(self) -> int:
        """The number of rows in the column."""
        return len(self._cells)

    def _align_text(self, text: Text) -> Text:
        room = max(self.width - text.cell_len, 0)
        if self._is_right:
            text.pad_left(room)
        else:
            text.pad_right(room)
        return text


def _length(cell: Text | ShrinkableCell, max_width: int | None = None) -> int:
    """Return a cell's width in terminal columns when it is shortened to ``max_width``, or its full width if
    that is None.
    """
    if isinstance(cell, ShrinkableCell):
        return width_of(cell.within(sys.maxsize if max_width is None else max_width))
    return cell.cell_len if max_width is None else min(cell.cell_len, max_width)


def _split_header(header: str) -> list[str]:
    """Split a header at the spaces and hyphens where it may be wrapped."""
    return re.findall(r"[^ -]+[ -]?", header) or [""]


def _total_width(columns: Sequence[_Column], name_max: int | None = None) -> int:
    """Return the table's width in terminal columns.

    If ``name_max`` is given, return the smallest width that is possible when names are shortened to that
    length.
    """
    widths = (column.width if name_max is None else column.min_width(name_max) for column in columns)
    return sum(widths) + _GAP * (len(columns) - 1)


def _split_into_lines(columns: Sequence[_Column], width: int) -> list[list[_Column]]:
    """Split the columns into groups that each fit on one line of the given width."""
    lines: list[list[_Column]] = [[]]
    for column in columns:
        indent = _INDENT if len(lines) > 1 else 0
        if lines[-1] and indent + _total_width([*lines[-1], column]) > width:
            lines.append([])
        lines[-1].append(column)
    return lines


def _render_lines(lines: Sequence[Sequence[_Column]]) -> Iterator[Text]:
    """Yield the lines of the header and of every row. ``lines`` lists the columns that go on each line of a
    row.
    """
    for number, columns in enumerate(lines):
        headers = [column.lines_of_header() for column in columns]
        for at in range(max(map(len, headers), default=0)):
            cells = [_header_line(header, at) for header in headers]
            yield _join_cells(cells, number)

    row_count = lines[0][0].rows if lines[0] else 0
    for row in range(row_count):
        for number, columns in enumerate(lines):
            yield _join_cells([column.cell(row) for column in columns], number)


def _header_line(header: Sequence[Text], index: int) -> Text:
    """Return one line of a wrapped header, or spaces of the same width if the header has fewer lines."""
    if index < len(header):
        return header[index]
    return header[0].blank_copy(" " * header[0].cell_len)


def _join_cells(cells: Sequence[Text], line_number: int) -> Text:
    from rich.text import Text

    line = Text(" " * _GAP).join(cells)
    line.rstrip()
    if line_number:
        line.pad_left(_INDENT)
    line.no_wrap = True
    line.overflow = "ignore"
    return line
