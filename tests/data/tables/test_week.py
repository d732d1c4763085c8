"""Streams a week of JSON records into tables of all formats, and kills the writing program three times."""

from __future__ import annotations

import os
import pickle
import signal
import subprocess
import sys
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import ray

import raftlog
from raftlog.api.connect import log_of
from raftlog.data.tables.parquet_files import ParquetTarget
from raftlog.data.tables.running import TasksTarget
from tests.data.tables.lake_kit import Lake
from tests.data.week_kit import as_expected, expected, week

PARTITIONS = 3
KILLS = (9, 13, 18)
"""For each run of the program, the number of the point at which it is killed.

The points are counted from 1, with one before and one after each commit. The first run lasts until all tables
have been created with the first day's columns.
"""


def lakes(folder: Path) -> list[tuple[Lake, dict[str, Any]]]:
    """Return each table together with the options for writing to it."""
    appended = [(Lake(kind, folder), {}) for kind in ("iceberg", "delta", "parquet")]
    return appended + [(Lake(kind, folder, "current"), {"key": "_key"}) for kind in ("iceberg", "delta")]


def die_at(fatal: int) -> None:
    instants = count(1)

    def mortal(append: Any) -> Any:
        def commit(*arguments: Any) -> None:
            for act in (lambda: None, lambda: append(*arguments)):
                act()
                if next(instants) == fatal:
                    os.kill(os.getpid(), signal.SIGKILL)

        return commit

    for target in (TasksTarget, ParquetTarget):
        target.append = mortal(target.append)  # type: ignore[method-assign]


def run_pipeline(log: raftlog.Log, folder: Path) -> None:
    columns = ["key", "partition", "offset", "tombstone"]
    for batch in raftlog.stream(
        "week",
        group="week",
        schema="json",
        record_columns=columns,
        on_error="column",
        max_rows=220,
        until="end",
        log=log,
    ):
        for lake, options in lakes(folder):
            create = None if lake.kind == "parquet" else True
            lake.write(
                batch,
                create=create,
                commit=("week", raftlog.offsets_of(batch)),
                accept="siblings",
                log=log,
                **options,
            )


@pytest.mark.ray
@pytest.mark.slow
@pytest.mark.usefixtures("ray_data")
def test_every_value_equals_duckdbs(log: raftlog.Log, tmp_path: Path) -> None:
    records = [record for hour in week() for record in hour]
    log.create_topic("week", partitions=PARTITIONS)
    (tmp_path / "cluster").write_bytes(pickle.dumps(log.bootstrap))
    for fatal, hours in zip(KILLS, (slice(0, 24), slice(24, 96), slice(96, None)), strict=True):
        # Send the data in parts, so that the tables are created before the later fields appear.
        with log.producer() as producer:
            for key, value in (record for hour in week()[hours] for record in hour):
                producer.send("week", value, key=key, partition=int(key) % PARTITIONS)
        arguments = [ray.get_runtime_context().gcs_address, str(tmp_path), str(fatal)]
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
        ran = subprocess.run(
            [sys.executable, __file__, *arguments], env=environment, capture_output=True, text=True
        )
        assert ran.returncode == -signal.SIGKILL, ran.stderr[-3000:]
        assert "Traceback" not in ran.stderr
    run_pipeline(log, tmp_path)

    keyed = [(key, row) for (key, _), row in zip(records, expected(records), strict=True)]
    for lake, options in lakes(tmp_path):
        rows = lake.table().sort_by([("_partition", "ascending"), ("_offset", "ascending")]).to_pylist()
        if options:
            found = sorted(
                ((row["_key"], as_expected(row | {"_tombstone": False})) for row in rows),
                key=lambda each: each[0],
            )
            assert found == sorted(
                (key, row) for key, row in dict(keyed).items() if not row["is_tombstone"]
            ), lake.name
        else:
            found = [(row["_key"], as_expected(row)) for row in rows]
            assert found == sorted(keyed, key=lambda each: int(each[0]) % PARTITIONS), lake.name


if __name__ == "__main__":
    address, where, instant = sys.argv[1:]
    ray.init(address, log_to_driver=False, logging_level="ERROR")
    die_at(int(instant))
    run_pipeline(log_of(pickle.loads(Path(where, "cluster").read_bytes())), Path(where))
