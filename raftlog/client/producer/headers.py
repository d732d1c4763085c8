"""Validates the record headers that users pass, and computes their size."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, TypeAlias

from raftlog.errors import InvalidRecord, RaftlogError, RecordTooLarge
from raftlog.record.batch import BATCH_BYTES_LIMIT
from raftlog.record.rows import as_bytes
from raftlog.record.types import GivenHeaders

Pairs: TypeAlias = list[tuple[str, bytes | None]]
"""Record headers as (name, value) pairs, the form that the codec takes."""

NO_HEADERS: Final[Pairs] = []
HEADER_BYTES: Final = 10
"""The maximum encoded size of the two length fields of a header."""
_NOT_PAIRS: Final = "headers must be (name, value) pairs or a dict, whose values are bytes, strings or None"


def check_headers(headers: GivenHeaders) -> Pairs:
    """Validate headers, given as pairs or as a dict, and return them as a list of pairs.

    Raises:
        InvalidRecord: The headers are not pairs of a string and bytes, a string or None.
    """
    pairs: Any = headers
    # The first test spares lists and tuples the slow check for a Mapping.
    if type(headers) not in (list, tuple) and isinstance(headers, Mapping):
        pairs = headers.items()

    try:
        checked: Pairs = []
        for pair in pairs:
            # A string of two characters would unpack as a pair, so ("id", "42") would silently become the
            # headers i=d and 4=2.
            if type(pair) is str:
                raise InvalidRecord(_NOT_PAIRS)
            name, value = pair
            checked.append((name, value if type(value) is bytes else _encoded(value)))
    except (TypeError, ValueError) as error:
        if isinstance(error, RaftlogError):
            raise
        raise InvalidRecord(_NOT_PAIRS) from error

    for name, _ in checked:
        # Most names are ASCII strings, and this runs for each record, so they need no call.
        if type(name) is not str or not name.isascii():
            _check_name(name)
    return checked


def _check_name(name: object) -> None:
    """Raise InvalidRecord unless a header's name is a string that UTF-8 can encode."""
    if not isinstance(name, str):
        raise InvalidRecord(f"a header's name must be a string, got {name!r}")
    try:
        name.encode()
    except UnicodeEncodeError as error:
        raise InvalidRecord(f"cannot encode the header's name {name!r}: {error}") from error


def _encoded(value: Any) -> bytes | None:
    if not isinstance(value, str):
        try:
            return None if value is None else as_bytes(value, "header value")
        except InvalidRecord:
            kind = type(value).__name__
            raise InvalidRecord(f"a header value must be bytes, a string or None, not {kind}") from None

    try:
        return value.encode()
    except UnicodeEncodeError as error:
        raise InvalidRecord(f"cannot encode a header's value: {error}") from error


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
                name, value = pair
                size += _name_bytes(name) + len(value or b"")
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
    size = 0
    for name, value in headers:
        size += HEADER_BYTES + (len(name) if name.isascii() else _name_bytes(name))
        if value is not None:
            size += len(value)
    return size


def _name_bytes(name: Any) -> int:
    """Return the encoded size of a header's name, which may not have been validated yet."""
    return len(name.encode(errors="surrogatepass") if isinstance(name, str) else name)
