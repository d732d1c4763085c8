"""Finds and removes the spaces that people type around the cells of a CSV file, as in ``a, b, "c"``.

Python's ``csv`` module does not say whether a cell was quoted, so these functions work on the file's text.
Spaces inside quotes always belong to the value.
"""

import functools
import re
from collections.abc import Iterable, Iterator


@functools.cache
def _cell_pattern(separator: str) -> re.Pattern[str]:
    """Return a regex that matches one CSV cell. If a closing quote is missing, the match extends to the end
    of the text.
    """
    ordinary = rf"[^{re.escape(separator)}\r\n]"
    spaces = "" if separator == " " else " *"
    quoted = r'"[^"]*(?:""[^"]*)*(?P<closing>"?)'
    return re.compile(rf"(?<!{ordinary})(?P<spaces>{spaces})(?P<quoted>{quoted})?(?P<rest>{ordinary}*)")


def spaces_after_separators(text: str, separator: str) -> list[bool]:
    """Return one bool for each separator in the text, which says whether a space follows the separator.

    Separators before empty cells are left out.

    Args:
        text: One or more complete rows.
        separator: The cell separator.
    """
    return [
        bool(cell["spaces"])
        for cell in _cell_pattern(separator).finditer(text)
        if text.endswith(separator, 0, cell.start()) and (cell["quoted"] or cell["rest"])
    ]


def trim_cells(lines: Iterable[str], separator: str) -> Iterator[str]:
    """Yield each line with the spaces around its cells removed. Spaces inside quotes are kept."""
    pattern = _cell_pattern(separator)
    is_in_quotes = False

    def trim(cell: re.Match[str]) -> str:
        nonlocal is_in_quotes
        if cell["quoted"]:
            is_in_quotes = not cell["closing"]
        return (cell["quoted"] or "") + cell["rest"].rstrip(" ")

    for line in lines:
        if is_in_quotes:
            # A quoted cell continues from the previous line. Prepend a quote so that the pattern recognizes
            # the cell, and remove that quote afterwards.
            yield pattern.sub(trim, f'"{line}')[1:]
        else:
            yield pattern.sub(trim, line)
