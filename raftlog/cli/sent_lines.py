"""Tracks which input lines of ``raftlog produce`` have been written."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from itertools import islice
from operator import itemgetter
from typing import TYPE_CHECKING, Final

from raftlog.errors import RaftlogError

if TYPE_CHECKING:
    from raftlog.client.producer.delivery import BatchDelivery, Delivery

_PRUNE_EVERY: Final = 4096


class SentBlock:
    """The deliveries of a block of lines.

    Attributes:
        parts: Each call of ``send_batch``, with the positions of its records in the block.
    """

    def __init__(self, first_number: int) -> None:
        self._first_number = first_number
        self.parts: list[tuple[Sequence[int], BatchDelivery]] = []

    def _is_acknowledged(self) -> bool:
        return all(batch.done and batch.error is None for _, part in self.parts for batch in part._batches)

    def errors(self) -> list[tuple[int, BaseException | None]]:
        """Return the number of each line in order, with its error if it has failed."""
        errors = []
        for positions, part in self.parts:
            unassigned = iter(positions)
            for batch in part._batches:
                errors += [(self._first_number + at, batch.error) for at in islice(unassigned, batch.count)]
        return sorted(errors, key=itemgetter(0))


class SentLines:
    """Keeps the ``Delivery`` of each input line until the line is known to be written to the topic."""

    def __init__(self) -> None:
        self._pending: deque[tuple[int, Delivery | SentBlock]] = deque()
        self._prune_at = _PRUNE_EVERY

    def add(self, number: int, delivery: Delivery | SentBlock) -> None:
        """Record the delivery of the record or block that ends on line ``number``."""
        pending = self._pending
        if number >= self._prune_at:
            self._prune_at = number + _PRUNE_EVERY
            # Each entry is (line number, delivery). It is a plain tuple for speed, because there is one per
            # record.
            while pending and pending[0][1]._is_acknowledged():
                pending.popleft()
        pending.append((number, delivery))

    def _errors(self) -> Iterator[tuple[int, BaseException | None]]:
        for number, delivery in self._pending:
            if isinstance(delivery, SentBlock):
                yield from delivery.errors()
            else:
                yield number, delivery.exception()

    def describe_failures(self) -> str:
        """Return a message that says which input lines were written and which were not.

        Call this only after all deliveries have finished and at least one has failed.
        """
        # Maps each outcome to the runs of consecutive records that have it, as [first line, last line].
        ranges: dict[str, list[list[int]]] = {"not written": [], "perhaps written": []}
        previous = ""
        for number, error in self._errors():
            # An empty outcome means that the record was written, which also ends the current run.
            outcome = ""
            if error is not None:
                is_certain = isinstance(error, RaftlogError) and not error.indeterminate
                outcome = "not written" if is_certain else "perhaps written"
                if outcome != previous:
                    ranges[outcome].append([number, number])
                ranges[outcome][-1][1] = number
            previous = outcome

        parts = []
        for outcome, runs in ranges.items():
            if runs:
                numbers = ", ".join(f"{first}-{last}" if last > first else f"{first}" for first, last in runs)
                parts.append(f"lines {outcome}: {numbers}")
        last_sent, _ = self._pending[-1]
        parts.append(f"all other lines up to {last_sent} were written, and no later one")
        return "; ".join(parts)
