"""Validates the record headers that users pass, and computes their size."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final, TypeAlias

from raftlog.errors import InvalidRecord, RaftlogError, RecordTooLarge
from raftlog.record.batch import BATCH_BYTES_LIMIT
from raftlog.record.rows import as_bytes

Pairs: TypeAlias = list[tuple[str, bytes | None]]
"""Record headers as (name, value) pairs, the form that the codec takes."""

NO_HEADERS: Final[Pairs] = []
HEADER_BYTES: Final = 10
"""The maximum encoded size of the two length fields of a header."""
_NOT_PAIRS: Final = "headers must be (str, bytes or None) pairs, or a dict with such items"


def check_headers(headers: Iterable[tuple[str, bytes | None]]) -> Pairs:
    """Validate headers, given as pairs or as a dict, and return them as a list of pairs.

    Raises:
        InvalidRecord: The headers are not pairs of (str, bytes or None).
    """
    pairs = headers.items() if isinstance(headers, dict) else headers
    try:
        checked = [
            (name, None if value is None else as_bytes(value, "header value")) for name, value in pairs
        ]
    except (TypeError, ValueError) as error:
        if isinstance(error, RaftlogError):
            raise
        raise InvalidRecord(_NOT_PAIRS) from error
    for name, _ in checked:
        if not isinstance(name, str):
            raise InvalidRecord(f"a header's name must be a string, got {name!r}")
        if not name.isascii():
            try:
                name.encode()
            except UnicodeEncodeError as error:
                raise InvalidRecord(f"cannot encode the header's name {name!r}: {error}") from error
    return checked


def read_headers(headers: Iterable[Any], bytes_max: int, too_large: Callable[[int], RecordTooLarge]) -> Pairs:
    """Read headers from an iterator into a list, stopping at a size limit because the iterator may be
    infinite.

    Args:
        headers: The iterator.
        bytes_max: The maximum size of a record.
        too_large: Builds the error for a record of the given size.

    Raises:
        InvalidRecord: ``headers`` is not an iterable of pairs.
        RecordTooLarge: The headers alone exceed the limit.
    """
    pairs = []
    size = 0
    try:
        for pair in headers:
            pairs.append(pair)
            size += HEADER_BYTES
            if type(pair) is tuple and len(pair) == 2:
                size += _name_bytes(pair[0]) + len(pair[1] or b"")
            if size > bytes_max:
                raise too_large(size)
    except TypeError as error:
        raise InvalidRecord(_NOT_PAIRS) from error
    return pairs


def above_all_limits(_size: int) -> RecordTooLarge:
    """Build the error for headers that are too large for any topic."""
    return RecordTooLarge(
        f"the record's headers take more than {BATCH_BYTES_LIMIT} bytes: no topic accepts so large a record",
        limit=BATCH_BYTES_LIMIT,
    )


def size_of(headers: Pairs) -> int:
    """Return the size of the headers in a batch, counting HEADER_BYTES for each header's length fields."""
    return sum(
        (len(name) if name.isascii() else _name_bytes(name))
        + HEADER_BYTES
        + (0 if value is None else len(value))
        for name, value in headers
    )


def _name_bytes(name: Any) -> int:
    """Return the encoded size of a header's name, which may not have been validated yet."""
    return len(name.encode(errors="surrogatepass") if isinstance(name, str) else name)
