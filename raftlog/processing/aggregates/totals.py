"""Adds up blocks. Aggregating records, merging state and closing a window are all this one operation."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import count
from typing import Any, Final

from raftlog.processing.aggregates.aggregates import UNKNOWN, Aggregate
from raftlog.processing.aggregates.blocks import Block, Table, listed
from raftlog.util.lazy_numpy import np


def numbering() -> defaultdict[Any, int]:
    """Return a dict that gives each new key the next number."""
    return defaultdict(count().__next__)


class Totals:
    """The accumulators of some keys, which are numbered in order of arrival.

    Args:
        aggregates: the aggregates to compute, by definition. A block's other tables are dropped.
        unreduced: the definitions whose rows are only collected for :meth:`block`.
    """

    def __init__(self, aggregates: Mapping[str, Aggregate], unreduced: Collection[str] = ()) -> None:
        self.numbers: Final = numbering()
        self.row_count = 0
        self._aggregates = aggregates
        self._accumulators: dict[str, list[Any]] = {name: [] for name in aggregates}
        self._unreduced: dict[str, list[list[Any]]] = {name: [] for name in unreduced}
        self._unknown: defaultdict[str, set[int]] = defaultdict(set)
        """For each definition, the keys that have had records without it. Their results are null."""

    def add(self, block: Block) -> list[int]:
        """Add a block, and return the numbers of its keys."""
        is_first = not self.numbers
        numbers = list(map(self.numbers.__getitem__, block.keys))
        for name, aggregate in self._aggregates.items():
            accumulators = self._accumulators[name]
            accumulators += aggregate._new(len(self.numbers) - len(accumulators))
            table = block.tables.get(name)
            if table is None or table.unknown:
                self._unknown[name].update(
                    numbers if table is None else (numbers[key] for key in table.unknown)
                )
            if table is None or not len(table.keys):
                continue

            self.row_count += len(table.keys)
            keys = table.keys
            if not is_first:
                keys = (
                    [numbers[key] for key in keys]
                    if isinstance(keys, list | tuple)
                    else np.array(numbers)[keys]
                )
            columns = list(map(listed, (keys, *table.columns)))
            if name in self._unreduced:
                collected = self._unreduced[name] = self._unreduced[name] or [[] for _ in columns]
                for column, more in zip(collected, columns, strict=True):
                    column += more
            else:
                aggregate._add(accumulators, *columns)
        return numbers

    def _selected(self, name: str, numbers: Sequence[int] | None) -> tuple[list[Any], list[int]]:
        """Return the accumulators of these keys, or of all, and the positions of the unknown ones."""
        accumulators = self._accumulators[name]
        unknown = self._unknown.get(name)
        if numbers is None:
            return accumulators, sorted(unknown or ())
        positions = [at for at, number in enumerate(numbers) if number in unknown] if unknown else []
        return [accumulators[number] for number in numbers], positions

    def block(self) -> Block:
        """Return a block with the same effect as all that were added."""
        return Block(list(self.numbers), self.tables())

    def tables(self, numbers: Sequence[int] | None = None) -> dict[str, Table]:
        """Return the tables for a block of these keys, or of all."""
        tables = {}
        for name, aggregate in self._aggregates.items():
            accumulators, unknown = self._selected(name, numbers)
            keys, *columns = self._unreduced.get(name) or aggregate._rows(accumulators)
            tables[name] = Table(keys, columns, unknown)
        return tables

    def results(self, numbers: Sequence[int] | None = None) -> dict[str, list[Any]]:
        """Return the results of these keys, or of all, for each definition."""
        results = {}
        for name, aggregate in self._aggregates.items():
            accumulators, unknown = self._selected(name, numbers)
            results[name] = _replaced(aggregate._results(accumulators), unknown, None)
        return results

    def load(self, keys: Iterable[Any], forms: Sequence[Mapping[str, Any]]) -> list[int]:
        """Add new keys, given their forms by definition, and return their numbers."""
        numbers = list(map(self.numbers.__getitem__, keys))
        for name, aggregate in self._aggregates.items():
            column = [by_definition.get(name, UNKNOWN) for by_definition in forms]
            if UNKNOWN in column:
                unknown = [at for at, form in enumerate(column) if form == UNKNOWN]
                self._unknown[name].update(numbers[at] for at in unknown)
                column = _replaced(column, unknown, aggregate._empty)
            self._accumulators[name] += map(aggregate._load, column)
        return numbers

    def forms(self, numbers: Sequence[int]) -> list[dict[str, Any]]:
        """Return the forms of each of these keys, by definition."""
        forms: list[dict[str, Any]] = [{} for _ in numbers]
        for name, aggregate in self._aggregates.items():
            accumulators, unknown = self._selected(name, numbers)
            column = _replaced(list(map(aggregate._dump, accumulators)), unknown, UNKNOWN)
            for by_definition, form in zip(forms, column, strict=True):
                by_definition[name] = form
        return forms


def _replaced(column: list[Any], positions: list[int], value: Any) -> list[Any]:
    """Return the column with this value at these positions, without changing the original."""
    if positions:
        column = column.copy()
        for position in positions:
            column[position] = value
    return column
