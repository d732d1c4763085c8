"""Describes rows that lack a part of a valid record, because no column can hold that part.

Such a row keeps its other fields, so a program that does not use the incomplete ones is not affected.
"""

import json
import re
from collections.abc import Collection, Iterable
from typing import Final

_NO_FIELD: Final = ""
"""Stands for a part that belongs to no field, such as a Protobuf extension of the record itself."""
_SUFFIX: Final = re.compile(r'(?s)(.*) \(incomplete fields: (\[".*"\])\)')


class Loss(str):
    """The reason why a row lacks a part of its record. Other reasons say that the whole record is invalid."""

    fields: frozenset[str] = frozenset()
    """The fields whose columns are incomplete."""

    @classmethod
    def of(cls, reason: str, fields: Iterable[str]) -> Loss:
        """Return the loss of a part of ``fields``, or of a part outside all fields if there are none."""
        loss = cls(reason)
        loss.fields = frozenset(fields) or frozenset({_NO_FIELD})
        return loss

    @classmethod
    def from_cell(cls, cell: str) -> Loss | None:
        """Reverse :meth:`as_cell`. Return None for the reason of a record that is invalid as a whole."""
        match = _SUFFIX.fullmatch(cell)
        if match is None:
            return None
        try:
            return cls.of(match[1], map(str, json.loads(match[2])))
        except ValueError:
            return None

    def as_cell(self) -> str:
        """Return the text for the column ``_error``, from which a write learns what the row lacks."""
        return f"{self} (incomplete fields: {json.dumps(sorted(self.fields))})"

    def spoils(self, written: Collection[str], *, is_copy: bool) -> bool:
        """Return whether a value that is built from the row would lack the lost part.

        Args:
            written: The names of the value's fields.
            is_copy: Whether the value stands for the whole record.
        """
        return not self.fields.isdisjoint(written) or (is_copy and _NO_FIELD in self.fields)


def add_loss(reasons: dict[int, str], row: int, loss: Loss) -> None:
    """Note a loss. A row keeps its first reason, which then lists the fields of all its losses."""
    earlier = reasons.setdefault(row, loss)
    if isinstance(earlier, Loss):
        reasons[row] = Loss.of(earlier, earlier.fields | loss.fields)
