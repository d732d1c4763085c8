"""Runs examples/flights_table.py on a real Ray cluster."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pyarrow as pa
import pytest

from flights_data import read_flights
from flights_table import problems_of

ROOT = Path(__file__).parents[2]


@pytest.mark.ray
@pytest.mark.slow
def test_all_sums_are_right_after_twenty_kills() -> None:
    result = subprocess.run(
        [sys.executable, "examples/flights_table.py"],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
    )
    lines = result.stdout.splitlines()
    assert result.returncode == 0, (result.stdout, result.stderr)
    # Ray's own messages go to the same pipe, so one of them may begin the line.
    assert len(re.findall(r"killed a \w+ with ", result.stdout)) == 20, result.stdout
    assert lines[-1] == "2,020,656 flights are in the table, each once: all sums are right"


@pytest.mark.quick_cases("lost")
@pytest.mark.parametrize("wrong", ["lost", "twice", "changed"])
def test_the_comparison_detects_a_difference(wrong: str) -> None:
    flights = read_flights().head(5_000)
    columns = flights[["carrier", "dep_delay", "arr_delay", "distance"]].astype(
        {"dep_delay": "Int64", "arr_delay": "Int64"}
    )
    rows = pa.Table.from_pandas(columns, preserve_index=False)
    rows = rows.append_column("partition", pa.array([0] * len(rows)))
    rows = rows.append_column("offset", pa.array(range(len(rows))))
    assert problems_of(rows, flights, 1) == []
    if wrong == "lost":
        rows = rows.slice(1)
    elif wrong == "twice":
        rows = pa.concat_tables([rows, rows.slice(0, 1)])
    else:
        rows = rows.set_column(1, "dep_delay", pa.array([1000, *rows["dep_delay"].to_pylist()[1:]]))
    assert problems_of(rows, flights, 1)
