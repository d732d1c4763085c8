"""Results of tasks that are committed with their ends, and on their way to the topic of results.

Each has its place in the sequence of one producer, the *writer*. By that the topic knows a result that two
leaders have sent (``raftlog/broker/partitions/result_writer.py``).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, TypeAlias

import msgspec

from raftlog.state.command import CommandStruct

Result: TypeAlias = tuple[int, bytes]
"""The offset of a task, and what it has come to."""
NO_WRITER: Final = -1
_RESULT_BYTES: Final = 100
"""What a result costs beside its value."""


class ResultsWritten(CommandStruct, frozen=True):
    """The first ``count`` results are in their topic. If ``writer`` is another one than before, the others
    are numbered from 0 on."""

    type = 13
    needs_level = 7
    count: int
    writer: int


class OutboxRow(msgspec.Struct, frozen=True, array_like=True):
    """An outbox in a snapshot."""

    writer: int
    sequence: int
    results: tuple[Result, ...]


class Outbox:
    """The results of one partition, of whichever queue, in the order in which their tasks ended."""

    __slots__ = ("results", "sequence", "size", "writer")

    def __init__(self, row: OutboxRow | None = None) -> None:
        self.writer = NO_WRITER if row is None else row.writer
        self.sequence = 0 if row is None else row.sequence
        """That of the first result."""
        self.results: list[Result] = []
        self.size = 0
        """About how many bytes they take."""
        self.add(() if row is None else row.results)

    def __bool__(self) -> bool:
        """Whether it was ever used."""
        return self.writer != NO_WRITER or bool(self.results)

    def add(self, results: Iterable[Result]) -> None:
        """Tasks have ended with these."""
        for result in results:
            self.results.append(result)
            self.size += len(result[1]) + _RESULT_BYTES

    def apply(self, command: ResultsWritten) -> None:
        """Forget what is written."""
        self.size -= sum(len(value) + _RESULT_BYTES for _, value in self.results[: command.count])
        del self.results[: command.count]
        self.sequence = self.sequence + command.count if command.writer == self.writer else 0
        self.writer = command.writer

    def row(self) -> OutboxRow:
        """The outbox for a snapshot, or for a copy."""
        return OutboxRow(self.writer, self.sequence, tuple(self.results))
