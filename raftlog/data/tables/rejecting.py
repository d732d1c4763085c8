"""Finds the single rows of a block that a table cannot take, so that they do not stop the other rows."""

from collections.abc import Iterator
from functools import partial

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftlog.data.row_search import invalid_rows
from raftlog.data.tables.blocks import Block
from raftlog.data.tables.fitting import fit
from raftlog.errors import InvalidRecord
from raftlog.schemas.far_times import far_times
from raftlog.schemas.nested import Path, as_mask, find_faults, name_of, parts_of_type
from raftlog.schemas.table_rules import TableRules


def without_unfit_rows(block: Block, target: pa.Schema) -> Block:
    """Reject the rows with a value that its column in the table cannot hold, such as 2**63 in a long.

    Deletes are left alone, because the row of their key would silently stay in the table.

    Raises:
        InvalidRecord: A column's type cannot be converted at all, which is not the fault of single records.
    """
    for name in block.rows.column_names:
        if name not in target.names:
            continue
        column = pa.schema([target.field(name).with_nullable(True)])
        fit(pa.table({name: pa.nulls(1, block.rows.schema.field(name).type)}), column)

        upserts = np.flatnonzero(~block.deletes)
        reasons = invalid_rows(block.rows.select([name]).take(upserts), partial(fit, target=column))
        block = block.reject_each({int(upserts[row]): reason for row, reason in reasons.items()})
    return block


def without_bad_partitions(block: Block, target: pa.Schema, sources: list[Path], rules: TableRules) -> Block:
    """Reject the rows whose value cannot name a partition.

    Args:
        sources: The columns and nested fields from which the table's partitions are computed.

    Raises:
        InvalidRecord: There are such rows, and they cannot become dead letters.
    """
    for path in sources:
        values = _partition_source(block, target, path)
        if values is None:
            continue
        if pa.types.is_floating(values.type):
            is_bad = None if rules.partitions_by_nan else pc.is_nan(values)
            problem = "must be a number, but is NaN"
        else:
            is_bad = far_times(values)
            problem = "must be within the years 1 to 9999, but is outside them"

        if is_bad is not None:
            error = InvalidRecord(
                f"cannot write the rows: the table is partitioned by {name_of(path)!r}, which "
                f"{problem} in some rows"
            )
            block = block.reject(as_mask(is_bad) & ~block.deletes, error)
    return block


def _partition_source(block: Block, target: pa.Schema, path: Path) -> pa.ChunkedArray | None:
    """Return a partition's source with the table's type, or None if it has neither times nor floats."""
    name, *nested = path
    kind = target.field(name).type
    for step in nested:
        kind = kind.field(step).type
    if name not in block.rows.column_names or not (pa.types.is_temporal(kind) or pa.types.is_floating(kind)):
        return None

    column = pa.schema([target.field(name).with_nullable(True)])
    values = fit(block.rows.select([name]), column).column(name)
    return pc.struct_field(values, nested) if nested else values


def without_far_dates(block: Block, days_max: int) -> Block:
    """Reject the upserts that have a date more than ``days_max`` days away from 1970, at any depth."""

    def check(dates: pa.Array) -> Iterator[tuple[pa.BooleanArray, str]]:
        days = dates.view(pa.int32()).cast(pa.int64())
        yield pc.greater(pc.abs(days), days_max), f"is more than {days_max:,} days away from 1970"

    for column in block.rows.schema:
        checks = {path: check for path, kind in parts_of_type(column.type) if kind == pa.date32()}
        while checks:
            # Each rejection renumbers the rows, so the search begins again after it.
            dates = block.rows.column(column.name).combine_chunks()
            faults = find_faults(dates, checks, (column.name,))
            fault = next((one for one in faults if (one.is_faulty & ~block.deletes).any()), None)
            if fault is None:
                break
            block = block.reject(
                fault.is_faulty & ~block.deletes, InvalidRecord(f"cannot upsert the rows: {fault}")
            )
    return block
