"""Copies generated values through raftlog's columns, loads them into tables, and compares the results."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from shutil import rmtree
from typing import Any
from unittest.mock import patch

import duckdb
import pyarrow as pa
import pyarrow.parquet
from deltalake import DeltaTable
from pyiceberg.schema import make_compatible_name

import raftlog
from raftlog.data import streaming, unfit
from raftlog.data.typed import values_of
from raftlog.errors import ConfigError, InvalidRecord
from raftlog.schemas.schema_arguments import schema_of
from tests.data.tables.lake_kit import Lake
from tests.data.tables.local_kit import LocalDataset
from tests.schemas.generated import avro_cases, json_cases, protobuf_cases
from tests.schemas.generated.cases import TEXT, Case, cells_of

FORMATS = {"avro": avro_cases.draw_case, "protobuf": protobuf_cases.draw_case, "json": json_cases.draw_case}
TABLES = ("iceberg", "delta", "parquet")
TOPIC = "generated"


def check_copy(case: Case, counts: Counter[str]) -> None:
    """Check that each value is read as expected and written back unchanged, or is rightly rejected."""
    schema = schema_of(case.schema, TOPIC)
    encoded = pa.array([value.encoded for value in case.values], pa.binary())
    columns, reasons = schema.decode(encoded)
    columns.validate(full=True)
    for row, reason in reasons.items():
        assert any(name in reason for name in case.values[row].unfit), f"value {row} is rejected: {reason}"

    for row, (value, cells) in enumerate(zip(case.values, cells_of(columns), strict=True)):
        if row in reasons and (cells is None or case.expected_cell):
            assert case.expected_cell, f"value {row} has lost its other fields: {reasons[row]}"
            continue
        expected = case.expected_cell(value.row, schema.kind) if case.expected_cell else value.row
        for name in expected.keys() - (value.unfit if row in reasons else ()):
            assert _matches(cells.get(name, KeyError), expected[name]), (
                f"{name} of value {row} is read as {cells.get(name, 'nothing')!r:.300}, not "
                f"{expected[name]!r:.300}"
            )

    kept = [row for row in range(len(encoded)) if row not in reasons]
    rows = pa.Table.from_struct_array(columns.take(pa.array(kept, pa.int64())))
    # Ray often passes a slice of a block.
    for start in (0, len(kept) // 2) if kept else ():
        copies = values_of(rows.slice(start), schema, [], infers_tombstones=False).to_pylist()
        for row, copy in zip(kept[start:], copies, strict=True):
            before, after = case.parse(case.values[row].encoded), case.parse(copy)
            assert before == after, f"value {row} is copied as {after!r:.500}, not {before!r:.500}"
    counts.update({"values copied": len(kept), "values rejected": len(reasons)})


def _matches(cell: Any, expected: Any) -> bool:
    if expected is TEXT:
        return cell is None or isinstance(cell, str | bytes)
    if isinstance(expected, dict) and isinstance(cell, dict):
        return cell.keys() == expected.keys() and all(_matches(cell[key], expected[key]) for key in cell)
    if isinstance(expected, list) and isinstance(cell, list):
        return len(cell) == len(expected) and all(map(_matches, cell, expected, strict=False))
    return bool(cell == expected)


class Loader:
    """Loads the values of one case after another into new tables, as a pipeline with dead letters does."""

    def __init__(self, log: raftlog.Log, folder: Path) -> None:
        self._log = log
        self._folder = folder
        self._end = 0
        self._duckdb = duckdb.connect(config={"threads": 1, "autoinstall_known_extensions": False})
        self._catalog = Lake("iceberg", folder).catalog
        log.create_topic(TOPIC, partitions=1)

    def check(self, case: Case, tables: tuple[str, ...], counts: Counter[str]) -> None:
        """Check that each record is in each table with the cells of its columns, or is a dead letter."""
        if not case.values:
            return
        with self._log.producer() as producer:
            for value in case.values:
                producer.send(TOPIC, value.encoded)
        start = self._end
        self._end += len(case.values)

        schema = schema_of(case.schema, TOPIC)
        columns, reasons = schema.decode(pa.array([value.encoded for value in case.values], pa.binary()))
        for kind in tables:
            lake = Lake(kind, self._folder, f"t{start}")
            lake.catalog = self._catalog
            try:
                letters, rejection = self._load_or_accept(case, lake, start)
            except ConfigError as error:
                if not _lacks_type(kind, schema.kind) or "field_" not in str(error):
                    raise
                counts[f"schemas with a type that {kind} lacks"] += 1
                continue

            stored = {row.pop("_offset") - start: row for row in self._read(lake, schema.kind)}
            for row, cells in enumerate(cells_of(columns)):
                if row in stored:
                    assert row not in reasons, f"{kind} has the rejected value {row}"
                    expected = _storable(cells, schema.kind, "", kind, rejection) or {}
                    found = _storable(stored[row], schema.kind, "", kind, None) or {}
                    assert found == expected, (
                        f"{kind} has value {row} as {found!r:.500}, not {expected!r:.500}"
                    )
                else:
                    assert case.values[row].encoded in letters, f"{kind} has lost value {row}"
                    assert row in reasons or (kind != "parquet" and _exceeds_long(cells)), (
                        f"{kind} rejects {row}"
                    )
            assert len(stored) + len(letters) == len(case.values), f"{kind} has repeated or lost records"
            counts.update({f"rows in {kind}": len(stored), f"dead letters of {kind}": len(letters)})
            rmtree(self._folder / ("shop" if kind == "iceberg" else kind), ignore_errors=True)

    def _load_or_accept(self, case: Case, lake: Lake, start: int) -> tuple[list[bytes], str]:
        """Return the dead letters, and the error whose advice the load had to follow, if any."""
        try:
            return self._load(case, lake, start, accept=[]), ""
        except InvalidRecord as error:
            if "accept='empty-structs'" not in str(error):
                raise
            return self._load(case, lake, start, accept=["empty-structs"]), str(error)

    def _load(self, case: Case, lake: Lake, start: int, accept: list[str]) -> list[bytes]:
        group = f"{lake.kind}-{start}"
        reading = {"schema": case.schema, "record_columns": ["offset"], "on_error": "dead-letters"}
        creation = {"accept": accept} | ({} if lake.kind == "parquet" else {"create": True})
        with _without_ray() as found:
            begin = {(TOPIC, 0): start}
            for batch in raftlog.stream(
                TOPIC, group=group, start=begin, until="end", log=self._log, **reading
            ):
                lake.write(batch, commit=(group, raftlog.offsets_of(batch)), log=self._log, **creation)
        return found

    def _read(self, lake: Lake, kind: pa.DataType) -> list[dict[str, Any]]:
        if lake.kind == "delta":
            exists = DeltaTable.is_deltatable(lake.name)
            return cells_of(DeltaTable(lake.name).to_pyarrow_table().to_struct_array()) if exists else []
        if lake.kind == "iceberg":
            tasks = self._catalog.load_table(lake.name).scan().plan_files()
            files = [task.file.file_path for task in tasks]
        else:
            files = raftlog.parquet_files(lake.name)
        if not files:
            return []

        # DuckDB reads wide decimals as doubles, and has no type for Arrow's durations or for a column of
        # nulls.
        if _lacks_type("iceberg", kind) or (_contains(kind, _is_milliseconds) and lake.kind == "parquet"):
            rows = pa.concat_tables(map(pyarrow.parquet.read_table, files))
        else:
            rows = self._duckdb.read_parquet(files).to_arrow_table()
        return cells_of(rows.to_struct_array())


@contextmanager
def _without_ray() -> Iterator[list[bytes]]:
    """Run Datasets in this process. Yield a list that collects the dead letters."""
    letters: list[bytes] = []
    with (
        patch.object(streaming, "dataset_of", LocalDataset.reading),
        patch.object(unfit, "dataset_of", LocalDataset.reading),
        patch.object(unfit, "write_topic", lambda ds, *_, **__: letters.extend(ds.column("value"))),
    ):
        yield letters


def _is_milliseconds(kind: pa.DataType) -> bool:
    return bool(pa.types.is_timestamp(kind) and kind.unit == "ms")


def _contains(kind: pa.DataType, is_wanted: Any) -> bool:
    return is_wanted(kind) or any(_contains(kind.field(at).type, is_wanted) for at in range(kind.num_fields))


def _lacks_type(table: str, kind: pa.DataType) -> bool:
    """Return whether a table format has no type for a part of a column."""
    checks = {
        "iceberg": [pa.types.is_duration, pa.types.is_decimal256],
        "delta": [pa.types.is_duration, pa.types.is_decimal256, pa.types.is_time],
        "parquet": [],
    }
    return any(_contains(kind, check) for check in checks[table])


def _exceeds_long(cell: Any) -> bool:
    """Return whether a cell has an integer, or a time in microseconds, that needs more than a signed long."""
    if isinstance(cell, dict):
        return _exceeds_long([*cell, *cell.values()])
    if isinstance(cell, list):
        return any(map(_exceeds_long, cell))
    return isinstance(cell, int) and not -(2**63) <= cell < 2**63


def _has_no_fields(kind: pa.DataType) -> bool:
    if pa.types.is_map(kind):
        return _has_no_fields(kind.item_type)
    parts = [kind.field(at).type for at in range(kind.num_fields)]
    return bool(pa.types.is_null(kind) or (pa.types.is_nested(kind) and all(map(_has_no_fields, parts))))


def _storable(cell: Any, kind: pa.DataType, path: str, table: str, rejection: str | None) -> Any:
    """Return a cell without its null fields, and without those that no table can store.

    Args:
        rejection: The error of the first write, which must have failed if such a part has a value. With None,
            the cell comes from the table.
    """
    if path and _has_no_fields(kind):
        if rejection is not None and (cell or (cell == {} and pa.types.is_struct(kind))):
            assert rejection, f"{table} drops {path} in silence"
        return None
    if cell is None or not pa.types.is_nested(kind):
        return cell
    if pa.types.is_map(kind):
        return {
            key: _storable(item, kind.item_type, f"{path}[]", table, rejection) for key, item in cell.items()
        }
    if pa.types.is_list(kind):
        return [_storable(item, kind.value_type, f"{path}[]", table, rejection) for item in cell]

    parts = {}
    for field in kind:
        # Iceberg's data files have escaped names.
        name = make_compatible_name(field.name) if table == "iceberg" and rejection is None else field.name
        inner = f"{path}.{field.name}" if path else field.name
        parts[field.name] = _storable(cell.get(name), field.type, inner, table, rejection)
    return {name: part for name, part in parts.items() if part is not None}
