"""Borderless tables in the style of ``kubectl``, which rich lays out. No cell is ever truncated.

Pipes and files get every column, with one line for each row. If a table is wider than the terminal, these
steps are applied in order until it fits:

1. Drop empty columns, and wrap long headers.
2. Drop optional columns, and list them in a last line.
3. Wrap names and long texts.
4. Show each cell on a line of its own, beside its header.

rich is imported only when a table is printed, because importing it would slow down every command.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from raftlog.util.ensure import ensure
from raftlog.util.visible import visible

if TYPE_CHECKING:
    import rich.table
    from rich.console import Console, ConsoleOptions, RenderResult
    from rich.segment import Segment
    from rich.text import Text

_GAP: Final = 2
"""The number of spaces between two columns."""
_LONG_TEXT_WIDTH: Final = 32
"""A left-aligned column that is wider than this may wrap, even if it holds no names. Timestamps do not."""
_WRAPPED_PREFERRED_WIDTH: Final = 24
"""Optional columns are dropped before a column is wrapped to less than this width."""
_WRAPPED_MIN_WIDTH: Final = 12


class Styled(NamedTuple):
    """A cell with one of rich's styles, such as "red"."""

    text: str
    style: str


type Cell = str | Styled


@dataclass(frozen=True, slots=True)
class _Column:
    header: str
    cells: list[Text]
    longest: int
    """The width of the widest cell, in terminal columns."""
    justify: Literal["left", "right"]
    may_wrap: bool

    @property
    def full_width(self) -> int:
        return max(len(self.header), self.longest)

    def narrow_width(self, wrapped_width: int) -> int:
        """Return the width with a wrapped header, and with cells wrapped to ``wrapped_width`` if they may."""
        cells = min(self.longest, wrapped_width) if self.may_wrap else self.longest
        return max([cells, *map(len, self.header.split())])


class Table:
    """A table that adapts to the width of the terminal when rich prints it. Cells are never read as markup.

    Args:
        columns: The column headers.
        right: The columns to align to the right.
        names: The columns whose cells may be wrapped.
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
        self._right = right
        self._names = names
        self._optional = optional
        self._rows: list[tuple[Cell, ...]] = []

    def add_row(self, *cells: Cell) -> None:
        """Add a row, with one cell for each column."""
        ensure(len(cells) == len(self._headers), cells)
        self._rows.append(cells)

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Fit the table to the width of a terminal. A pipe or a file gets all of it."""
        from rich.text import Text

        if not self._rows:
            yield Text((" " * _GAP).join(self._headers).rstrip(), style="bold")
            return

        columns = [column for column in self._columns() if column.full_width]
        full_width = _with_gaps([column.full_width for column in columns])
        if not console.is_terminal or full_width <= options.max_width:
            yield from _trimmed_lines(_unwrapped(columns), console, options.update_width(full_width))
            return

        columns, left_out = self._drop_columns(columns, options.max_width)
        if _narrow_width(columns, _WRAPPED_MIN_WIDTH) <= options.max_width:
            table = _wrapped(columns)
        else:
            table = _one_cell_per_line(columns, options.max_width)
        yield from _trimmed_lines(table, console, options)
        if left_out:
            yield Text(f"a wider terminal also shows: {', '.join(reversed(left_out))}", style="dim")

    def _columns(self) -> Iterator[_Column]:
        for index, header in enumerate(self._headers):
            cells = [_text_of(row[index]) for row in self._rows]
            longest = max((cell.cell_len for cell in cells), default=0)
            is_right = header in self._right
            may_wrap = header in self._names or (not is_right and longest > _LONG_TEXT_WIDTH)
            yield _Column(header, cells, longest, "right" if is_right else "left", may_wrap)

    def _drop_columns(self, columns: list[_Column], width: int) -> tuple[list[_Column], list[str]]:
        """Drop the empty columns, and then optional ones until the rest can fit in ``width``.

        Returns:
            The remaining columns, and the headers of the optional columns that were dropped.
        """
        columns = [column for column in columns if column.longest] or columns
        left_out = []
        for name in self._optional:
            if _narrow_width(columns, _WRAPPED_PREFERRED_WIDTH) <= width:
                break
            left_out += [column.header for column in columns if column.header == name]
            columns = [column for column in columns if column.header != name]
        return columns, left_out


def _text_of(cell: Cell) -> Text:
    """Convert a cell to rich's text, with its control characters escaped."""
    from rich.text import Text

    return Text(visible(cell)) if isinstance(cell, str) else Text(visible(cell.text), style=cell.style)


def _with_gaps(widths: Sequence[int]) -> int:
    return sum(widths) + _GAP * (len(widths) - 1)


def _narrow_width(columns: Sequence[_Column], wrapped_width: int) -> int:
    return _with_gaps([column.narrow_width(wrapped_width) for column in columns])


def _borderless(*, show_header: bool = True) -> rich.table.Table:
    import rich.table

    return rich.table.Table(
        box=None, padding=(0, _GAP, 0, 0), pad_edge=False, header_style="bold", show_header=show_header
    )


def _unwrapped(columns: Sequence[_Column]) -> rich.table.Table:
    from rich.text import Text

    table = _borderless()
    for column in columns:
        table.add_column(Text(column.header), justify=column.justify, width=column.full_width, no_wrap=True)
    # No cell wraps, so each column can be a single cell with one line for each row. rich renders a long
    # listing three times as fast in that form.
    table.add_row(*(Text("\n").join(column.cells) for column in columns))
    return table


def _wrapped(columns: Sequence[_Column]) -> rich.table.Table:
    """Build a table in which rich divides the remaining width among the columns that may wrap."""
    from rich.text import Text

    table = _borderless()
    for column in columns:
        table.add_column(
            Text(column.header, no_wrap=False),
            justify=column.justify,
            width=None if column.may_wrap else column.narrow_width(column.longest),
            no_wrap=not column.may_wrap,
            overflow="fold",
        )
    for row in zip(*(column.cells for column in columns), strict=True):
        table.add_row(*row)
    return table


def _one_cell_per_line(columns: Sequence[_Column], width: int) -> rich.table.Table:
    from rich.text import Text

    table = _borderless(show_header=False)
    # Wrap the headers before a number has to be wrapped.
    cell_width = max(column.narrow_width(_WRAPPED_MIN_WIDTH) for column in columns)
    table.add_column(style="bold", overflow="fold", max_width=max(width - _GAP - cell_width, 1))
    table.add_column(overflow="fold")
    for index in range(len(columns[0].cells)):
        if index:
            table.add_row()
        for column in columns:
            table.add_row(Text(column.header), column.cells[index])
    return table


def _trimmed_lines(table: rich.table.Table, console: Console, options: ConsoleOptions) -> Iterator[Segment]:
    """Render a table without the spaces with which rich pads the ends of its lines."""
    from rich.segment import Segment

    for line in console.render_lines(table, options, pad=False):
        while line and not line[-1].text.strip(" "):
            line.pop()
        if line:
            line[-1] = line[-1]._replace(text=line[-1].text.rstrip(" "))
        yield from line
        yield Segment.line()
