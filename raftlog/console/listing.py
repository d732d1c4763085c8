"""Server-side search, sorting and pagination, so that the browser receives only the rows that it shows."""

import math
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from aiohttp import web

from raftlog.errors import ConfigError

DEFAULT_PAGE_SIZE: Final = 50
ROWS_MAX: Final = 1000
OFFSET_MAX: Final = 2**63 - 1
_DIGITS_MAX: Final = len(str(OFFSET_MAX))
"""Longer numbers are rejected before parsing, because ``int()`` raises an error for thousands of digits."""
_ERROR_TEXT_MAX: Final = 40


def paginate[Row](
    request: web.Request,
    rows: Iterable[Row],
    search_text: Callable[[Row], str],
    sorts: Mapping[str, Callable[[Row], Any]],
    convert: Callable[[Row], Any] = lambda row: row,
) -> dict[str, Any]:
    """Search, sort and paginate a table.

    Args:
        request: The request, with these query parameters: ``search`` (words that must all occur, ignoring
            case), ``sort`` (a key of ``sorts``, prefixed with "-" for descending order), ``page`` (counted
            from 1) and ``rows`` (the page size).
        rows: All rows of the table. Their order is used to break ties when sorting.
        search_text: A function that returns the searchable text of a row.
        sorts: Maps each sort name to a key function. Rows whose key is None come last.
        convert: Converts a row for the response. It is called only for the rows on the requested page.

    Returns:
        A dict with ``rows``, ``total`` (the number of rows that match the search), ``page`` and ``pages``.

    Raises:
        ConfigError: A query parameter is invalid.
    """
    words = request.query.get("search", "").lower().split()
    matching = [row for row in rows if all(word in search_text(row).lower() for word in words)]

    sort = request.query.get("sort", "")
    if sort:
        matching = _sorted_rows(matching, sort, sorts)

    size = int_param(request, "rows", DEFAULT_PAGE_SIZE, highest=ROWS_MAX)
    pages = max(math.ceil(len(matching) / size), 1)
    page = min(int_param(request, "page", 1), pages)
    return {
        "rows": [convert(row) for row in matching[(page - 1) * size : page * size]],
        "total": len(matching),
        "page": page,
        "pages": pages,
    }


def _sorted_rows[Row](rows: list[Row], sort: str, sorts: Mapping[str, Callable[[Row], Any]]) -> list[Row]:
    """Sort the rows as the query parameter ``sort`` says. Rows whose key is None come last."""
    sort_key = sorts.get(sort.removeprefix("-"))
    if sort_key is None:
        raise ConfigError(f"sort must be one of {', '.join(sorts)}, got {sort!r}")
    with_key = [row for row in rows if sort_key(row) is not None]
    without_key = [row for row in rows if sort_key(row) is None]
    return sorted(with_key, key=sort_key, reverse=sort.startswith("-")) + without_key


def int_param(request: web.Request, name: str, default: int, lowest: int = 1, highest: int = 2**53) -> int:
    """Return the query parameter ``name`` as an integer.

    Raises:
        ConfigError: The parameter is not an integer from ``lowest`` to ``highest``.
    """
    return parse_number(request.query.get(name, str(default)), name, lowest, highest)


def bool_param(request: web.Request, name: str) -> bool:
    """Return True if the query parameter ``name`` is 1, and False if it is 0 or absent.

    Raises:
        ConfigError: The parameter has any other value.
    """
    return bool(int_param(request, name, 0, lowest=0, highest=1))


def parse_number(text: str, name: str, lowest: int = 0, highest: int = OFFSET_MAX) -> int:
    """Parse the user's input for the parameter ``name`` as an integer, ignoring surrounding whitespace.

    Raises:
        ConfigError: The input is not an integer from ``lowest`` to ``highest``.
    """
    digits = text.strip()
    is_number = digits.isascii() and digits.isdecimal() and len(digits) <= _DIGITS_MAX
    if not is_number or not lowest <= int(digits) <= highest:
        shown = text if len(text) <= _ERROR_TEXT_MAX else f"{text[:_ERROR_TEXT_MAX]}…"
        raise ConfigError(f"{name} must be an integer from {lowest} to {highest}, got {shown!r}")
    return int(digits)
