"""Compares two ways of copying a topic into an Iceberg table.

raftlog.write_iceberg commits offsets together with the rows, and Ray Data's own write_iceberg does not. Three
brokers run as Ray actors on this machine. Both writers read the same records, parse them, and write them to a
new table with a SQLite catalog. The test is then repeated as a stream of several batches. The target is 0.9
times the rate of Ray's writer.

    python bench/tables.py [--records N] [--rounds N] [--json PATH]
"""

from __future__ import annotations

import logging
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.json
import ray.data
from _ray import own_cluster
from _report import arguments, console, machine, show, spread, verdict, write
from pyiceberg.catalog import Catalog, load_catalog

import raftlog

if TYPE_CHECKING:
    from raftlog.client.log import Log

TOPIC: Final = "orders"
PARTITIONS: Final = 6
BATCHES: Final = 4
"""Of the stream."""
AIM: Final = 0.9
COLUMNS: Final = pa.schema({"number": pa.int64(), "customer": pa.string(), "amount": pa.float64()})


def fill(log: Log, records: int) -> None:
    """Write JSON of about 70 bytes to the topic."""

    def to_json(batch: dict[str, Any]) -> dict[str, Any]:
        line = b'{"number": %d, "customer": "customer-%d", "amount": %d.5}'
        return {"value": np.array([line % (n, n % 9973, n % 997) for n in batch["id"].tolist()], object)}

    log.create_topic(TOPIC, partitions=PARTITIONS)
    rows = ray.data.range(records, override_num_blocks=16).map_batches(to_json)
    raftlog.write_topic(rows, TOPIC, value="value", log=log)


def parse(records: pa.Table) -> pa.Table:
    """Records as rows."""
    lines = pa.BufferReader(b"\n".join(records["value"].to_pylist()))
    return pyarrow.json.read_json(lines, parse_options=pyarrow.json.ParseOptions(explicit_schema=COLUMNS))


def rows_of(ds: ray.data.Dataset) -> ray.data.Dataset:
    """The rows of a Dataset of records."""
    return ds.map_batches(parse, batch_format="pyarrow", batch_size=None)


def by_ray(log: Log, table: str, properties: dict[str, str]) -> None:
    """Without offsets."""
    rows_of(raftlog.read_topic(TOPIC, log=log)).write_iceberg(table, catalog_kwargs=properties)


def by_raftlog(log: Log, table: str, properties: dict[str, str]) -> None:
    """With offsets."""
    ds = raftlog.read_topic(TOPIC, group=table, log=log)
    raftlog.write_iceberg(
        rows_of(ds), table, catalog=properties, commit=(table, raftlog.offsets_of(ds)), log=log
    )


def in_a_stream(records: int, log: Log, table: str, properties: dict[str, str]) -> None:
    """With offsets, in several batches."""
    size = records // BATCHES
    for ds in raftlog.stream(TOPIC, group=table, max_rows=size, max_bytes=1 << 40, until="end", log=log):
        commit = (table, raftlog.offsets_of(ds))
        raftlog.write_iceberg(rows_of(ds), table, catalog=properties, commit=commit, log=log)


def measure(catalog: Catalog, table: str, records: int, work: Callable[[str], None]) -> float:
    """Rows per second into a new table."""
    catalog.create_table(table, schema=COLUMNS)
    began = time.perf_counter()
    work(table)
    took = time.perf_counter() - began
    found = catalog.load_table(table).scan(selected_fields=("number",)).to_arrow()
    assert len(found) == records == len(found["number"].unique()), f"{len(found)} rows of {records} records"
    console.print(f"  {table}: {took:.2f} s")
    return records / took


def main() -> int:
    """Measure and report."""
    parser = arguments("Topics into Iceberg tables, with offsets and without.", "tables")
    parser.add_argument("--records", type=int, default=2_000_000)
    parser.add_argument("--rounds", type=int, default=4)
    options = parser.parse_args()
    facts = machine()
    with own_cluster() as log, tempfile.TemporaryDirectory(prefix="raftlog-bench-") as folder:
        context = ray.data.DataContext.get_current()
        context.enable_progress_bars = context.print_on_execution_start = False
        logging.getLogger("ray.data").setLevel(logging.ERROR)
        fill(log, options.records)
        properties = {"type": "sql", "uri": f"sqlite:///{folder}/catalog.db", "warehouse": str(Path(folder))}
        catalog = load_catalog("default", **properties)
        catalog.create_namespace("bench")
        kinds: dict[str, Callable[..., None]] = {
            "ray": by_ray,
            "raftlog": by_raftlog,
            "stream": partial(in_a_stream, options.records),
        }
        rates: dict[str, list[float]] = {name: [] for name in kinds}
        for number in range(options.rounds + 1):  # one goes before that does not count
            names = sorted(kinds, reverse=number % 2 == 0)  # whoever comes later may find the disk busy
            for name in names:
                work = partial(kinds[name], log, properties=properties)
                rate = measure(catalog, f"bench.{name}_{number}", options.records, work)
                rates[name] += [rate] * (number > 0)
    found = {name: spread(each) for name, each in rates.items()}
    times = median(ours / theirs for ours, theirs in zip(rates["raftlog"], rates["ray"], strict=True))
    titles = {"ray": "Dataset.write_iceberg", "raftlog": "raftlog.write_iceberg", "stream": "raftlog.stream"}
    show(
        f"{options.records:,} records into an Iceberg table",
        ("what", "rows/s"),
        [[titles[name], f"{each['median']:,.0f}"] for name, each in found.items()],
    )
    console.print(f"{times:.2f} times Ray's rate: {verdict(times >= AIM)}")
    result = {"machine": facts, "records": options.records, "rows_per_s": found, "times_ray": times}
    write(options.json, result)
    return 0


if __name__ == "__main__":
    sys.exit(main())
