"""Checks the options of ``raftlog produce`` that describe its input, and reads that input as records."""

import contextlib
import fcntl
import io
import itertools
import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import BinaryIO, Final, Literal, cast

import msgspec
import typer

from raftlog.cli.csv_layout import SEPARATORS
from raftlog.cli.csv_rows import Rows
from raftlog.cli.csv_types import ColumnTypes
from raftlog.cli.format import unescape
from raftlog.cli.json_records import json_records
from raftlog.cli.json_values import JsonLines, parse_block, reject_json_input
from raftlog.cli.lines import Block, ByteLines, Line, TextLines, split_lines
from raftlog.cli.session import say
from raftlog.cli.time_column import TimeColumn

READ_BYTES: Final = 1024 * 1024
BLOCK_LINES_MIN: Final = 256
"""Fewer lines are sent one at a time, so that the producer can put them into one batch with later ones."""


# Lets `raftlog produce` parse many lines at once, when they have already arrived.
#
# The parsers that handle one line at a time define the formats and raise all errors. Between two of their
# records, the complete lines in the buffer are offered to a faster parser, which turns them into a *block*.
# If that parser finds anything unusual, it declines, and those lines are parsed one at a time.


class BlockInput(io.BufferedIOBase):
    """A stream that gives its reader at most one line at a time, so that blocks can be taken in between."""

    def __init__(self, stream: io.BufferedIOBase) -> None:
        self._stream = stream
        self._buffer = io.BytesIO()
        self._declined_end = 0
        """The position in the buffer up to which the lines do not form a block."""
        self._last_byte = b""
        self._may_hold_line = False
        """Whether the reader may have received more than the line that it has just parsed."""
        _enlarge_pipe(stream)

    def readable(self) -> bool:
        """Return True."""
        return True

    def read1(self, size: int = -1, /) -> bytes:
        """Return the bytes that have arrived, up to the next line feed. Wait only if there are none."""
        piece = self._buffer.readline(size)
        if not piece:
            self._fill(b"")
            piece = self._buffer.readline(size)

        # In text, a carriage return also ends a line. The reader then keeps what follows it.
        self._may_hold_line = not piece.endswith(b"\n") or b"\r" in self._last_byte + piece[:-2]
        self._last_byte = piece[-1:]
        return piece

    def readline(self, size: int | None = -1, /) -> bytes:
        """Return the next line, or its first ``size`` bytes."""
        left = sys.maxsize if size is None or size < 0 else size
        line = self._buffer.readline(left)
        if line.endswith(b"\n"):
            return line
        return line + self._stream.readline(left - len(line))

    def with_blocks(
        self, records: Iterable[Line], lines: ByteLines | TextLines, parse: Callable[[bytes], Block | None]
    ) -> Iterator[Line | Block]:
        """Yield the input's records in order, as many as possible in blocks.

        Args:
            records: Parses ``lines`` one at a time, and reads no line before it is asked for a record.
            lines: Reads this stream. Its line number is advanced past each block.
            parse: Returns one record for each of the complete lines that it is given, or None.
        """
        for record in records:
            yield record
            while not self._may_hold_line and self._buffer.tell() >= self._declined_end:
                block = self._take_block(parse)
                if block is None:
                    break
                block.first_number = lines.number + 1
                lines.number += len(block.values)
                yield block

    def _take_block(self, parse: Callable[[bytes], Block | None]) -> Block | None:
        """Remove and parse the complete lines that have arrived, or leave them and return None."""
        start = self._buffer.tell()
        data = self._buffer.read()
        if b"\n" not in data:
            start = 0
            data = self._fill(data)

        end = data.rfind(b"\n") + 1
        block = parse(data[:end]) if data.count(b"\n") >= BLOCK_LINES_MIN else None
        if block is None:
            self._declined_end = start + end
        self._buffer.seek(start if block is None else start + end)
        return block

    def _fill(self, begun_line: bytes) -> bytes:
        """Wait for input, and replace the buffer with ``begun_line`` and whatever has arrived."""
        data = begun_line + self._stream.read1(READ_BYTES)
        self._buffer = io.BytesIO(data)
        self._declined_end = 0
        return data


def _enlarge_pipe(stream: io.BufferedIOBase) -> None:
    """Let a pipe hold a whole block. With the default of 64 KiB, each partition would get tiny batches."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError):  # The stream is not a pipe, or the user's limit is reached.
            fcntl.fcntl(stream.fileno(), fcntl.F_SETPIPE_SZ, READ_BYTES)


@dataclass(frozen=True, slots=True, kw_only=True)
class InputFormat:
    """The options that say how to read the input. The command's help describes them.

    Raises:
        typer.BadParameter: The options do not fit together.
    """

    json: bool
    jsonl: bool
    csv: bool
    key: str | None
    key_separator: str | None
    has_headers: bool
    time: str | None
    time_format: str | None
    separator_name: str | None
    header_line: int | None
    spaces: Literal["keep", "trim"] | None
    typed: bool
    is_confirmed: bool

    def __post_init__(self) -> None:
        self._check_keys_and_format()
        self._check_columns()

    def _check_keys_and_format(self) -> None:
        splits_lines = self.key_separator is not None
        if self.key is not None and splits_lines:
            raise typer.BadParameter("--key and --key-separator are mutually exclusive")
        if self.key_separator == "":
            raise typer.BadParameter("--key-separator must not be empty")
        if self.json and (self.key is not None or splits_lines or self.has_headers):
            raise typer.BadParameter(
                "--json cannot be used with --key, --key-separator or --header, because JSON records have "
                "their own keys and headers"
            )
        if self.csv and (self.json or splits_lines):
            raise typer.BadParameter("--csv cannot be used with --json or --key-separator")
        if self.jsonl and (self.csv or self.json or splits_lines):
            raise typer.BadParameter("--jsonl cannot be used with --csv, --json or --key-separator")

    def _check_columns(self) -> None:
        if not self.csv:
            if (self.time is not None and not self.jsonl) or self.separator_name is not None:
                raise typer.BadParameter("--separator requires --csv, and --time requires --csv or --jsonl")
            csv_options = {"--header-line": self.header_line, "--spaces": self.spaces, "--typed": self.typed}
            for option, value in csv_options.items():
                if value:
                    raise typer.BadParameter(f"{option} requires --csv")
        if self.time_format is not None and self.time is None:
            raise typer.BadParameter("--time-format requires --time")
        if self.separator_name is not None and self.separator_name not in SEPARATORS:
            raise typer.BadParameter(f"--separator must be one of {', '.join(SEPARATORS)}")

    @property
    def fixed_key(self) -> bytes | None:
        """The key of every record, if ``--key`` is not the name of a column or field."""
        # ``fsencode`` recovers the exact bytes that the shell passed.
        return None if self.key is None or self.csv or self.jsonl else os.fsencode(self.key)


class InputReader:
    """Reads records from a stream, after any passes over it that their types and times need."""

    def __init__(self, stream: BinaryIO, given: InputFormat) -> None:
        self._stream = stream
        self._format: Final = given
        self._separator = None if given.key_separator is None else unescape(given.key_separator)
        self._times = TimeColumn(given.time_format, say)
        self._types: ColumnTypes | None = None
        self._source: Rows | JsonLines | TextLines | ByteLines

    @property
    def number(self) -> int:
        """The number of the line on which the latest record of :meth:`records` ends, unless it is a block."""
        return self._source.number

    def infer_types(self, files: ExitStack) -> ColumnTypes:
        """Read the whole input to choose the types of its columns, which :meth:`records` then applies."""
        # Copy the input to a temporary file, which can be read twice and does not grow.
        copy = files.enter_context(tempfile.TemporaryFile())  # noqa: SIM115  the caller closes ``files``
        shutil.copyfileobj(self._stream, copy)
        self._stream = copy
        copy.seek(0)

        reader = self._rows(TextLines(copy), lambda message: None)
        assert isinstance(reader, Rows), "--typed requires --csv"
        rows = reader.untimed()
        first_rows = list(itertools.islice(rows, 1))  # Reading one row finds the separator.
        cells_by_line = (
            (row.number, msgspec.json.decode(row.record.value or b""))
            for row in itertools.chain(first_rows, rows)
        )
        self._types = ColumnTypes(cells_by_line, say, reader.separator or ",")
        copy.seek(0)
        return self._types

    def scan_times(self) -> None:
        """Find out whether the day or the month comes first in dates, if the input can be read twice."""
        if self._format.time is not None and self._stream.seekable():
            start = self._stream.tell()
            self._times.scan(self._rows(TextLines(self._stream), lambda message: None).untimed())
            self._stream.seek(start)

    def records(self) -> Iterable[Line | Block]:
        """Return the records, which are read lazily."""
        given = self._format
        # Blocks have neither headers nor times. At a terminal, looking for one would swallow a Ctrl-D.
        if given.csv or given.json or given.has_headers or given.time is not None or self._stream.isatty():
            return self._single_records(self._stream)

        stream = BlockInput(cast(io.BufferedIOBase, self._stream))
        if given.jsonl:
            text = TextLines(cast(BinaryIO, stream))
            rows = self._source = self._rows(text, say)
            return stream.with_blocks(rows, text, partial(parse_block, key=given.key))
        lines = ByteLines(cast(BinaryIO, stream))
        parse = partial(lines.split_block, separator=self._separator)
        return stream.with_blocks(self._plain_records(lines), lines, parse)

    def _single_records(self, stream: BinaryIO) -> Iterable[Line]:
        if self._format.csv or self._format.jsonl:
            rows = self._source = self._rows(TextLines(stream), say)
            return rows
        if self._format.json:
            text = self._source = TextLines(stream)
            return json_records(text)
        return self._plain_records(ByteLines(stream))

    def _plain_records(self, lines: ByteLines) -> Iterable[Line]:
        self._source = lines
        records = split_lines(lines, self._separator)
        return records if self._format.is_confirmed else reject_json_input(records, self._format.key)

    def _rows(self, lines: TextLines, warn: Callable[[str], None]) -> Rows | JsonLines:
        given = self._format
        if given.jsonl:
            return JsonLines(
                lines, key=given.key, time=given.time, is_confirmed=given.is_confirmed, times=self._times
            )
        return Rows(
            lines,
            separator=SEPARATORS.get(given.separator_name or ""),
            key=given.key,
            time=given.time,
            header_line=given.header_line,
            warn=warn,
            trims_spaces=None if given.spaces is None else given.spaces == "trim",
            times=self._times,
            types=self._types,
        )
