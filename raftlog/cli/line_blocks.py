"""Lets ``raftlog produce`` parse many lines at once, when they have already arrived.

The parsers that handle one line at a time define the formats and raise all errors. Between two of their
records, the complete lines in the buffer are offered to a faster parser, which turns them into a *block*. If
that parser finds anything unusual, it declines, and those lines are parsed one at a time.
"""

from __future__ import annotations

import contextlib
import fcntl
import io
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from raftlog.cli.lines import Block, ByteLines, Line, TextLines

READ_BYTES: Final = 1024 * 1024
BLOCK_LINES_MIN: Final = 256
"""Fewer lines are sent one at a time, so that the producer can put them into one batch with later ones."""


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
