"""The outbox of task results that are committed but not yet written to the results topic.

A result is committed in the same command that finishes its task. Each result has a fixed sequence number of
one idempotent producer, the *writer*. The results topic can therefore drop the duplicate if two leaders send
the same result (``raftlog/broker/queues/result_writer.py``).
"""

from collections.abc import Sequence
from typing import Final, TypeAlias

import msgspec

from raftlog.state.command import CommandStruct

Result: TypeAlias = tuple[int, bytes]
"""A task's offset and its serialised result."""
NO_WRITER: Final = -1
_RESULT_OVERHEAD_BYTES: Final = 100
"""The estimated overhead of one result in bytes, in addition to its value."""


class ResultsWritten(CommandStruct, frozen=True):
    """Record that the oldest ``count`` pending task results have reached the results topic, so that they can
    be dropped here.

    ``writer`` is the id of the idempotent producer that writes the results. If that id changes, the sequence
    numbers of the remaining results restart at 0.
    """

    type = 13
    needs_level = 7
    count: int
    writer: int


class OutboxRow(msgspec.Struct, frozen=True, array_like=True):
    """The form in which an outbox is stored in a snapshot."""

    writer: int
    sequence: int
    results: tuple[Result, ...]


class Outbox:
    """The unwritten task results of all queues of one partition, in the order in which the tasks ended."""

    __slots__ = ("labels", "results", "sequence", "size", "writer")

    def __init__(self, row: OutboxRow | None = None, labels: Sequence[bytes] = ()) -> None:
        self.writer = NO_WRITER if row is None else row.writer
        self.sequence = 0 if row is None else row.sequence
        """The producer sequence number of the first result in the outbox."""
        self.results: list[Result] = []
        self.labels: list[bytes] = []
        """For each result, the label of its queue, or empty bytes if it was committed below level 8."""
        self.size = 0
        """The approximate size of all results, in bytes."""
        self.add(() if row is None else row.results)
        self.labels = list(labels) or self.labels

    def __bool__(self) -> bool:
        """Return True if there is any state to store: pending results, or the producer id that writes
        them.
        """
        return self.writer != NO_WRITER or bool(self.results)

    def add(self, results: Sequence[Result], label: bytes = b"") -> None:
        """Append the results of one queue's tasks, which have just finished."""
        self.labels += [label] * len(results)
        for result in results:
            self.results.append(result)
            _, value = result
            self.size += len(value) + _RESULT_OVERHEAD_BYTES

    def apply(self, command: ResultsWritten) -> None:
        """Drop the results that have been written to the results topic."""
        self.size -= sum(len(value) + _RESULT_OVERHEAD_BYTES for _, value in self.results[: command.count])
        del self.results[: command.count], self.labels[: command.count]
        if command.writer == self.writer:
            self.sequence += command.count
        else:
            self.sequence = 0
        self.writer = command.writer

    def row(self) -> OutboxRow:
        """Return the outbox in immutable form, for a snapshot or a copy."""
        return OutboxRow(self.writer, self.sequence, tuple(self.results))
