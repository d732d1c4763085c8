"""One block of rows on its way into a table, and the rows that the table cannot take."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np
import pyarrow as pa

from raftlog.data.typed import PLACE_COLUMN, RecordPlace
from raftlog.errors import InvalidRecord


@dataclass(frozen=True, slots=True)
class Block:
    """Rows in the order of the Dataset, together with the facts about them that the table does not store."""

    rows: pa.Table
    deletes: np.ndarray
    """True for each row that deletes its key. Only the key of such a row is meaningful."""
    updates: np.ndarray
    """True for each row that a change event declares to be a new version of an existing row."""
    places: pa.ChunkedArray | None = None
    """The topic, partition and offset of each row, or None if rows cannot become dead letters."""
    rejected: dict[RecordPlace, str] = field(default_factory=dict)
    """The reason for each record that :meth:`reject` has removed."""

    @classmethod
    def of(cls, rows: pa.Table) -> Block:
        """Create a block in which no row is a delete or an update yet."""
        all_false = np.zeros(len(rows), bool)
        if PLACE_COLUMN not in rows.column_names:
            return cls(rows, all_false, all_false)
        return cls(rows.drop_columns(PLACE_COLUMN), all_false, all_false, rows.column(PLACE_COLUMN))

    @classmethod
    def concatenate(cls, blocks: Sequence[Block]) -> Block:
        """Join blocks. The rows of a block without places get null places, and must not be rejected."""
        kind = next((block.places.type for block in blocks if block.places is not None), None)
        places = None
        if kind is not None:
            parts = (
                [pa.nulls(len(block.rows), kind)] if block.places is None else block.places.chunks
                for block in blocks
            )
            places = pa.chunked_array([chunk for part in parts for chunk in part], kind)

        return cls(
            pa.concat_tables((block.rows for block in blocks), promote_options="permissive"),
            np.concatenate([block.deletes for block in blocks]),
            np.concatenate([block.updates for block in blocks]),
            places,
        )

    @property
    def upserts(self) -> pa.Table:
        """The rows that are not deletes."""
        return self.rows.filter(~self.deletes) if self.deletes.any() else self.rows

    def filter(self, mask: np.ndarray) -> Block:
        """Return the block with only the rows for which ``mask`` is true."""
        if mask.all():
            return self
        places = None if self.places is None else self.places.filter(mask)
        rows = self.rows.filter(mask) if self.rows.num_columns else self.rows
        return Block(
            rows,
            deletes=self.deletes[mask],
            updates=self.updates[mask],
            places=places,
            rejected=self.rejected,
        )

    def reject(self, mask: np.ndarray, error: InvalidRecord) -> Block:
        """Return the block without the rows in ``mask``, and note them as dead letters.

        Raises:
            InvalidRecord: ``error``, if there are such rows and they cannot become dead letters.
        """
        if not mask.any():
            return self
        if self.places is None:
            raise error
        places = (RecordPlace(**place) for place in self.places.filter(mask).to_pylist())
        return replace(self.filter(~mask), rejected=self.rejected | dict.fromkeys(places, error.message))

    def reject_each(self, reasons: Mapping[int, str]) -> Block:
        """Return the block without the rows of these numbers, and note them as dead letters."""
        assert self.places is not None, "only rows with places can become dead letters"
        is_kept = np.ones(len(self.deletes), bool)
        is_kept[[*reasons]] = False
        rejected = {RecordPlace(**self.places[row].as_py()): reason for row, reason in reasons.items()}
        return replace(self.filter(is_kept), rejected=self.rejected | rejected)

    def nulls(self, name: str) -> np.ndarray:
        """Return a mask of the rows that have no value in a column, which may be missing altogether."""
        if name not in self.rows.column_names:
            return np.ones(len(self.deletes), bool)
        mask: np.ndarray = self.rows.column(name).is_null().to_numpy()
        return mask
