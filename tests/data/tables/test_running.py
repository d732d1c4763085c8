"""Tests how write tasks convert Ray's blocks."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pytest
from ray.data.block import BlockAccessor

from raftlog.data.tables.fitting import fit
from raftlog.data.tables.running import tables_of
from raftlog.errors import InvalidRecord


def test_lists_from_numpy_are_written_as_lists() -> None:
    ragged = np.empty(2, object)
    ragged[:] = [np.array([1]), np.array([2, 3])]
    block = BlockAccessor.batch_to_arrow_block({"ragged": ragged, "same": np.array([[1, 2], [3, 4]])})
    assert isinstance(block.schema.field("ragged").type, pa.ExtensionType)
    (rows,) = tables_of([block, block.slice(0, 0)])
    table = pa.schema({"ragged": pa.list_(pa.int64()), "same": pa.list_(pa.int64())})
    assert fit(rows, table).to_pydict() == {"ragged": [[1], [2, 3]], "same": [[1, 2], [3, 4]]}


def test_objects_are_refused() -> None:
    block = BlockAccessor.batch_to_arrow_block({"it": np.array([{1, 2}, object], object)})
    with pytest.raises(InvalidRecord, match=r"column 'it' has type .*, which cannot be encoded"):
        list(tables_of([block]))
