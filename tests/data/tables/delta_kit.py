"""Helpers for a Delta table on disk. They are not in ``table_kit``, because one environment of
``make lowest`` lacks deltalake.
"""

from __future__ import annotations

from pathlib import Path
from uuid import uuid4

import pyarrow as pa
import pyarrow.parquet
from deltalake import DeltaTable
from deltalake.transaction import AddAction

from raftlog.data.tables.delta import Written


def written(uri: str, numbers: range) -> Written:
    files = []
    if numbers:
        name = f"{uuid4().hex}.parquet"
        pyarrow.parquet.write_table(pa.table({"number": numbers}), f"{uri}/{name}")
        size = Path(uri, name).stat().st_size
        files.append(AddAction(name, size, {}, 0, True, "{}"))
    return Written(files, str(DeltaTable(uri).metadata().id))


def numbers(uri: str) -> list[int]:
    found = [pyarrow.parquet.read_table(each)["number"].to_pylist() for each in DeltaTable(uri).file_uris()]
    return sorted(number for each in found for number in each)
