"""Reads the input of ``raftlog produce`` as lines of bytes or of UTF-8 text.

``json_records`` and ``csv_rows`` parse other input formats.
"""

import codecs
import io
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import BinaryIO, Final, NamedTuple

from raftlog.errors import InvalidRecord

LINE_MAX_BYTES: Final = 256 * 1024 * 1024
"""The maximum line length. A batch holds at most 32 MiB, so no record needs a longer line, even as escaped
JSON. A line of text is measured in characters.
"""
_UNDECODED_BYTE: Final = re.compile("[\udc80-\udcff]")
"""Matches what the error handler ``surrogateescape`` puts in the place of a byte that is not UTF-8."""
_ERROR_PREVIEW_BYTES: Final = 40


class Line(NamedTuple):
    """A record parsed from one line of input."""

    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes | None], ...] = ()
    timestamp_ms: int | None = None
    partition: int | None = None


@dataclass(slots=True)
class Block:
    """The records of consecutive lines, one for each line. Either all of them have a key, or none has."""

    values: Sequence[bytes]
    keys: Sequence[bytes] | None = None
    first_number: int = 0
    """The number of the first line."""


def parse_timestamp_ms(text: str) -> int:
    """Parse a timestamp, and return it in milliseconds since 1970.

    The text is either an ISO 8601 date and time (UTC unless it has an offset), or a Unix time. The number of
    digits before any decimal point gives the unit: 10 for seconds, 13 for milliseconds, 16 for microseconds
    and 19 for nanoseconds. Those lengths cover times from 2001 onwards. Parts of a millisecond are dropped.

    Raises:
        ValueError: The text is ambiguous or invalid.
    """
    text = text.strip()
    if re.fullmatch(r"\d{10}(\d{3}){0,3}(\.\d+)?", text):
        # In every unit, the first 10 digits are the seconds and the next 3 are the milliseconds. Pad a time
        # in seconds with zeros, and cut off any finer digits.
        return int(text.replace(".", "").ljust(13, "0")[:13])

    try:
        # Require a full date such as 2024-05-31 or 2024/05/31, because ``fromisoformat`` also accepts forms
        # such as 20240531, which could be a number in another unit.
        if not re.match(r"\d{4}([-/])\d\d\1\d\d", text):
            raise ValueError
        time_of_day = re.sub(r" ?(UTC|GMT)$", "+00:00", text[10:])
        moment = datetime.fromisoformat(text[:10].replace("/", "-") + time_of_day)
    except ValueError:
        raise ValueError(
            f"{text!r} is not a valid time: write it as 2024-05-31 or 2024-05-31 09:00+02:00, or as the "
            "seconds, milliseconds, microseconds or nanoseconds since 1970, in 10, 13, 16 or 19 digits"
        ) from None

    if moment.tzinfo is None:
        moment = moment.replace(tzinfo=UTC)
    return (moment - datetime(1970, 1, 1, tzinfo=UTC)) // timedelta(milliseconds=1)


class BadLine(InvalidRecord):
    """A line of input cannot be converted to a record."""


class MissingSeparator(BadLine):
    """A line of input lacks the separator between key and value."""


class TextLines:
    r"""Iterates lazily over the lines of UTF-8 text, for the formats CSV and JSON.

    A byte-order mark is removed. \n, \r\n and \r all end a line. The endings are kept as they are, because a
    CSV cell may contain any of them.

    Attributes:
        number: The number of the line that was read most recently.
    """

    def __init__(self, stream: BinaryIO) -> None:
        self._stream = stream
        self.number = 0

    def __iter__(self) -> Iterator[str]:
        """Yield the lines.

        Raises:
            BadLine: A line is not UTF-8, or is longer than LINE_MAX_BYTES.
        """
        # The wrapper decodes ahead of the current line, so its own error could not say which line is wrong.
        text = io.TextIOWrapper(self._stream, "utf-8-sig", errors="surrogateescape", newline="")
        try:
            for line in iter(partial(text.readline, LINE_MAX_BYTES), ""):
                self.number += 1
                _check_length(line, self.number)
                _check_text(line, self.number)
                yield line
        finally:
            # Detach the wrapper, which would otherwise close the underlying stream. An abandoned generator
            # may get here only after the stream was closed, and detaching would then raise an error.
            if not text.closed:
                text.detach()


class ByteLines:
    r"""Iterates lazily over the lines of a byte stream, including their newlines, without decoding them.

    A leading UTF-8 byte-order mark is removed. If the first line ends with \r\n, that ending is converted to
    \n in all lines.

    Attributes:
        number: The number of the line that was read most recently.
    """

    def __init__(self, stream: BinaryIO) -> None:
        self._stream = stream
        self._is_windows = False
        self.number = 0

    def __iter__(self) -> Iterator[bytes]:
        """Yield the lines.

        Raises:
            BadLine: The input begins with the byte-order mark of UTF-16, a line is longer than
                LINE_MAX_BYTES, or the lines end with a carriage return only.
        """
        for line in iter(partial(self._stream.readline, LINE_MAX_BYTES), b""):
            self.number += 1
            if self.number == 1:
                _reject_utf_16(line)
                line = line.removeprefix(codecs.BOM_UTF8)
                _reject_carriage_return_endings(line)
                self._is_windows = line.endswith(b"\r\n")

            _check_length(line, self.number)
            yield line[:-2] + b"\n" if self._is_windows and line.endswith(b"\r\n") else line

    def split_block(self, data: bytes, separator: bytes | None) -> Block | None:
        """Do the work of :func:`split_lines` for later lines, or return None if one has no separator."""
        if self._is_windows:
            data = data.replace(b"\r\n", b"\n")
        lines = data.split(b"\n")
        lines.pop()  # Nothing follows the last line feed.
        if separator is None:
            return Block(lines)

        keys, separators, values = zip(*[line.partition(separator) for line in lines], strict=True)
        return Block(values, keys) if all(separators) else None


def _check_length(line: str | bytes, number: int) -> None:
    if len(line) >= LINE_MAX_BYTES:
        raise BadLine(f"line {number} exceeds the maximum line length ({LINE_MAX_BYTES} bytes)")


def _check_text(line: str, number: int) -> None:
    """Reject a line that was not valid UTF-8, and a first line with a NUL character.

    Neither JSON nor a column's name can contain NUL, so such a line is not text in the expected encoding.
    """
    if number == 1 and "\0" in line:
        raise BadLine(
            "line 1 is not UTF-8 text: it has NUL characters",
            hint="if the file is UTF-16, convert it: iconv -f UTF-16 -t UTF-8 FILE",
        )
    if not line.isascii() and (undecoded := _UNDECODED_BYTE.search(line)):
        byte = undecoded[0].encode(errors="surrogateescape").hex()
        raise BadLine(
            f"line {number} is not UTF-8: character {undecoded.start() + 1} is the byte 0x{byte}",
            hint="convert the file: iconv -f WINDOWS-1252 -t UTF-8 FILE, if it comes from a spreadsheet",
        )


def _reject_utf_16(first_line: bytes) -> None:
    """Reject input that declares itself as UTF-16. Its lines would be split in the middle of a character."""
    if first_line.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        raise BadLine(
            "the input is UTF-16, but must be UTF-8", hint="convert it: iconv -f UTF-16 -t UTF-8 FILE"
        )


def _reject_carriage_return_endings(first_line: bytes) -> None:
    """Raise BadLine if the whole input is one line that contains carriage returns.

    The input could be lines that end with a carriage return, or a single record, so do not guess.
    """
    if not first_line.endswith(b"\n") and b"\r" in first_line.rstrip(b"\r") and b"\0" not in first_line:
        raise BadLine(
            "the lines end with a carriage return only, but must end with a line feed",
            hint="convert them: tr '\\r' '\\n' < FILE",
        )


def split_lines(lines: ByteLines, separator: bytes | None) -> Iterator[Line]:
    """Split each line into key and value at the first ``separator``.

    With a separator, empty lines at the end of the input are ignored. Without one, each whole line is a
    value.

    Raises:
        MissingSeparator: A line has no separator. Without its key, the record would go to the wrong
            partition.
    """
    first_empty_line = 0  # Empty lines are an error only if another line follows them.
    for line in lines:
        text = line.removesuffix(b"\n")
        if separator is None:
            yield Line(None, text)
            continue

        key, has_separator, value = text.partition(separator)
        if not has_separator and not text.strip():
            first_empty_line = first_empty_line or lines.number
            continue
        if first_empty_line:
            raise _missing_separator(first_empty_line, b"", separator)
        if not has_separator:
            raise _missing_separator(lines.number, text, separator)
        yield Line(key, value)


def _missing_separator(number: int, text: bytes, separator: bytes) -> MissingSeparator:
    shown = text[:_ERROR_PREVIEW_BYTES].decode(errors="backslashreplace")
    return MissingSeparator(
        f"line {number} has no key separator {separator.decode(errors='backslashreplace')!r}: {shown!r}"
    )
