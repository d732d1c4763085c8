"""Checks the options of ``raftlog produce`` that describe its input, and reads that input as records."""

from __future__ import annotations

import io
import itertools
import os
import shutil
import tempfile
from collections.abc import Callable, Iterable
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
from raftlog.cli.line_blocks import BlockInput
from raftlog.cli.lines import Block, ByteLines, Line, TextLines, split_lines
from raftlog.cli.session import say
from raftlog.cli.time_column import TimeColumn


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
