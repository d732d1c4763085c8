"""One call of a function that takes a batch of records, and the pairing of its results with those records."""

from __future__ import annotations

from collections.abc import Callable
from operator import is_
from typing import Any, Final

from raftlog.compat.former_paths import pickled_under_original_path, register_original_path
from raftlog.processing.output import CallResult, Converter
from raftlog.record.types import Record


@pickled_under_original_path
class Reordered(Exception):
    """The function has reordered its list, so its results could follow either the old or the new order."""

    def __init__(self, positions: list[int]) -> None:
        super().__init__()
        self.positions: Final = positions
        """The original position of each record in the reordered list."""


class BatchCall:
    """Passes a batch to the function, and converts what it returns. Both run on the function's thread."""

    def __init__(self, function: Callable[[list[Record]], Any], converter: Converter) -> None:
        self._function = function
        self._converter = converter
        self._inputs: list[Record] = []
        self._passed: list[Record] = []

    def call(self, records: list[Record]) -> Any:
        """Call the function with a list of its own, which it may change."""
        self._inputs = list(map(self._converter.input_of, records))
        self._passed = self._inputs.copy()
        return self._function(self._passed)

    def convert(self, made: Any, records: list[Record]) -> list[CallResult]:
        """Return one result for each record.

        Raises:
            InvalidReturnValue: the function has not returned one result for each record.
            Reordered: the results cannot be paired with the records.
        """
        results = self._converter.results_of(made, records)
        inputs, passed = self._inputs, self._passed
        if not all(map(is_, inputs, passed)) and any(each != [] for each in results):
            position_of = {id(record): at for at, record in enumerate(inputs)}
            positions = [position_of.get(id(each), -1) for each in passed]
            if sorted(positions) == list(range(len(inputs))):
                raise Reordered(positions)
        return results


register_original_path(__name__)
