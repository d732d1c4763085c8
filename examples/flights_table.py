"""Streams flights through a topic into an Iceberg table, while killing every kind of process involved.

The example starts its own Ray cluster with three brokers, and fills a topic with six copies of 336,776
flights. A pipeline in a separate process streams them into a table with a SQLite catalog and local files. A
worker, the pipeline or a broker is killed twenty times, at random moments throughout the run. The pipeline is
restarted and resumes from the position stored in the table.

Afterwards each record must be in the table exactly once, and each carrier's delays must match the totals from
pandas. The exit code is 0 only if both checks pass.

    python examples/flights_table.py [--repeat N] [--kills N]
"""

from __future__ import annotations

import argparse
import contextlib
import logging
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import pyarrow as pa
import pyarrow.json
import ray
import ray.data
from pyiceberg.catalog import Catalog, load_catalog
from rich.console import Console
from tenacity import retry, retry_if_exception_type, stop_after_delay, wait_fixed

import raftlog
from flights import start_ray
from flights_accounts import CarrierTotals
from flights_data import read_flights, to_records, totals_by_pandas
from raftlog.errors import RaftlogError

if TYPE_CHECKING:
    import pandas as pd

    from raftlog import Log

CLUSTER: Final = "flights-table-demo"
TOPIC: Final = "flights"
TABLE: Final = "air.flights"
GROUP: Final = "lake"
PARTITIONS: Final = 6
BATCHES: Final = 12
"""The number of snapshots that the table gets if nothing fails."""
KINDS: Final = ("worker", "pipeline", "worker", "broker")
PAUSE_MAX_S: Final = 1.0
"""Maximum random delay before each kill."""
STALL_TIMEOUT_S: Final = 180.0
"""The example fails if it makes no progress for this long."""
COLUMNS: Final = pa.schema(
    {"carrier": pa.string(), "dep_delay": pa.int64(), "arr_delay": pa.int64(), "distance": pa.int64()}
)


# -- the pipeline


class Parse:
    """Converts records to table rows.

    Args:
        kill_file: a file whose presence tells one worker to delete it and then kill itself.
    """

    def __init__(self, kill_file: Path) -> None:
        self._kill_file = kill_file

    def __call__(self, records: pa.Table) -> pa.Table:
        try:
            self._kill_file.unlink()
        except FileNotFoundError:
            pass
        else:
            os.kill(os.getpid(), signal.SIGKILL)

        lines = pa.BufferReader(b"\n".join(records["value"].to_pylist()))
        options = pyarrow.json.ParseOptions(explicit_schema=COLUMNS, unexpected_field_behavior="ignore")
        rows = pyarrow.json.read_json(lines, parse_options=options)
        rows = rows.append_column("partition", records["partition"])
        return rows.append_column("offset", records["offset"])


def run_pipeline(folder: Path, rows_max: int) -> None:
    """Stream the topic into the table until the end of the topic is reached."""
    log = raftlog.connect(CLUSTER)
    catalog = catalog_in(folder)
    parse = Parse(folder / "die")
    for flights in raftlog.stream(TOPIC, group=GROUP, max_rows=rows_max, until="end", log=log):
        rows = flights.map_batches(parse, batch_format="pyarrow", batch_size=None)
        commit = (GROUP, raftlog.offsets_of(flights))
        raftlog.write_iceberg(rows, TABLE, catalog=catalog, commit=commit, log=log)


def catalog_in(folder: Path) -> Catalog:
    """Open the Iceberg catalog in this folder, and create the table if it does not exist."""
    catalog = load_catalog("demo", uri=f"sqlite:///{folder}/catalog.db", warehouse=str(folder))
    catalog.create_namespace_if_not_exists("air")
    columns = [*COLUMNS, pa.field("partition", pa.int32()), pa.field("offset", pa.int64())]
    catalog.create_table_if_not_exists(TABLE, schema=pa.schema(columns))
    return catalog


# -- fault injection


class Chaos:
    """Kills workers, brokers and the pipeline process, and restarts the pipeline.

    Args:
        log: a Log connected to the cluster.
        command: the command line that runs the pipeline.
        folder: where to create the file that tells a worker to die.
    """

    def __init__(self, log: Log, command: list[str], folder: Path) -> None:
        self.killed: Counter[str] = Counter()
        self._log = log
        self._command = command
        self._folder = folder
        self._random = random.Random()
        self._pipeline = subprocess.Popen(command)

    def run(self, records: int, kills: int, console: Console) -> None:
        """Perform ``kills`` kills, spread evenly over the records, and return when the pipeline has finished.

        Raises:
            TimeoutError: the pipeline has stopped making progress.
            subprocess.CalledProcessError: the pipeline exited with an error.
        """
        for number in range(kills):
            self._wait_for(records * number // (kills + 1))
            time.sleep(self._random.uniform(0, PAUSE_MAX_S))
            kind = KINDS[number % len(KINDS)]
            self._kill(kind)
            self.killed[kind] += 1
            console.print(f"killed a {kind} with {self._done():,} of {records:,} records in the table")

        self._wait_for(records)
        if code := self._pipeline.wait(STALL_TIMEOUT_S):
            raise subprocess.CalledProcessError(code, self._command)

    def stop(self) -> None:
        """Kill the pipeline process if it is still running."""
        self._pipeline.kill()
        self._pipeline.wait()

    def _done(self) -> int:
        """Return the number of records that the group has committed, which tracks the table's contents."""
        try:
            return sum(offset.committed or 0 for offset in self._log.describe_group(GROUP).offsets)
        except RaftlogError:  # the group does not exist yet, or no broker is responding
            return 0

    def _wait_for(self, records: int) -> None:
        previous = -1
        deadline = time.monotonic() + STALL_TIMEOUT_S
        while (committed := self._done()) < records:
            if committed > previous:
                previous = committed
                deadline = time.monotonic() + STALL_TIMEOUT_S
            if time.monotonic() > deadline:
                raise TimeoutError(
                    f"the table has been stuck at {committed} records for {STALL_TIMEOUT_S:.0f} s"
                )
            if code := self._pipeline.poll():
                raise subprocess.CalledProcessError(code, self._command)
            time.sleep(0.1)

    def _kill(self, kind: str) -> None:
        if kind == "worker":
            self._kill_worker()
        elif kind == "pipeline":
            self.stop()
            self._pipeline = subprocess.Popen(self._command)
        else:
            broker = self._random.choice(self._alive())
            ray.kill(ray.get_actor(f"{CLUSTER}:broker-{broker}", namespace="raftlog"))

    def _kill_worker(self) -> None:
        """Create the kill file, and wait until a worker has deleted it or the pipeline has ended."""
        kill_file = self._folder / "die"
        kill_file.touch()

        deadline = time.monotonic() + STALL_TIMEOUT_S
        while kill_file.exists() and self._pipeline.poll() is None:
            if time.monotonic() > deadline:
                raise TimeoutError("timed out waiting for a worker to kill")
            time.sleep(0.01)

    @retry(
        stop=stop_after_delay(STALL_TIMEOUT_S),
        wait=wait_fixed(0.1),
        retry=retry_if_exception_type((RaftlogError, TimeoutError)),
        reraise=True,
    )
    def _alive(self) -> list[int]:
        """Wait until all brokers are alive, so that the next kill leaves a majority, and return their ids."""
        brokers = self._log.describe_cluster().brokers
        if any(broker.state != "alive" for broker in brokers):
            raise TimeoutError("timed out waiting for a killed broker to restart")
        return [broker.id for broker in brokers]


# -- verification


def send(log: Log, flights: pd.DataFrame, repeat: int) -> int:
    """Write ``repeat`` copies of all flights to the topic, and return the number of records."""
    log.create_topic(TOPIC, partitions=PARTITIONS)
    keys, values, _ = zip(*to_records(flights), strict=True)
    with log.producer() as producer:
        for _ in range(repeat):
            producer.send_batch(TOPIC, pa.array(values), keys=pa.array(keys)).result(STALL_TIMEOUT_S)
    return repeat * len(values)


def problems_of(rows: pa.Table, flights: pd.DataFrame, repeat: int) -> list[str]:
    """Return a message for each way in which the table differs from the expected contents."""
    problems = []
    expected = repeat * len(flights)
    records = rows.select(["partition", "offset"]).group_by(["partition", "offset"]).aggregate([])
    if (len(rows), len(records)) != (expected, expected):
        problems.append(
            f"expected {expected:,} rows, found {len(rows):,} from {len(records):,} distinct records"
        )

    sums: Any = rows.group_by("carrier").aggregate(
        [
            ("offset", "count"),
            ("dep_delay", "count"),
            ("dep_delay", "sum"),
            ("arr_delay", "count"),
            ("arr_delay", "sum"),
        ]
    )
    totals = {
        row["carrier"]: CarrierTotals(
            flights=row["offset_count"],
            departed=row["dep_delay_count"],
            dep_delay=row["dep_delay_sum"],
            arrived=row["arr_delay_count"],
            arr_delay=row["arr_delay_sum"],
        )
        for row in sums.to_pylist()
    }

    for carrier, one_copy in totals_by_pandas(flights).items():
        all_copies = CarrierTotals(*(repeat * total for total in vars(one_copy).values()))
        if totals.get(carrier) != all_copies:
            problems.append(f"{carrier}: {totals.get(carrier)} instead of {all_copies}")
    return problems


def demonstrate(folder: Path, repeat: int, kills: int, console: Console) -> int:
    """Run the whole example, and return the exit code."""
    lake = folder / "lake"
    lake.mkdir()
    catalog = catalog_in(lake)

    start_ray()
    log = raftlog.start(CLUSTER, brokers=3, data_dir=str(folder / "log"))
    try:
        flights = read_flights()
        records = send(log, flights, repeat)
        console.print(f"{records:,} flights are in the topic")

        address = ray.get_runtime_context().gcs_address
        command = [sys.executable, __file__, "--pipeline", str(lake), "--address", address]
        chaos = Chaos(log, [*command, "--rows", str(records // BATCHES)], lake)
        try:
            chaos.run(records, kills, console)
        finally:
            chaos.stop()
    finally:
        log.close()
        raftlog.shutdown(CLUSTER, force=True)

    table = catalog.load_table(TABLE)
    problems = problems_of(table.scan().to_arrow(), flights, repeat)
    for problem in problems:
        console.print(problem, style="red")

    deaths = ", ".join(f"{count} x {kind}" for kind, count in chaos.killed.items())
    console.print(f"killed: {deaths or 'nobody'}; the table has {len(table.metadata.snapshots)} snapshots")
    if not problems:
        console.print(f"{records:,} flights are in the table, each once: all sums are right")
    return 1 if problems else 0


def main() -> int:
    """Parse the command line, run the example, and return the exit code."""
    parser = argparse.ArgumentParser(
        description="Stream flights into an Iceberg table while processes are killed."
    )
    parser.add_argument(
        "--repeat", type=int, default=6, help="how many times to send each of the 336,776 flights"
    )
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--pipeline", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--address", help=argparse.SUPPRESS)
    parser.add_argument("--rows", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()

    # The example starts this file again with --pipeline, to run the pipeline in a process that it can kill.
    if options.pipeline is not None:
        ray.init(options.address, log_to_driver=False, logging_level=logging.ERROR)
        ray.data.DataContext.get_current().enable_progress_bars = False
        logging.getLogger("ray.data").setLevel(logging.ERROR)
        with contextlib.suppress(KeyboardInterrupt):  # the parent process receives the interrupt too
            run_pipeline(options.pipeline, options.rows)
        return 0

    console = Console(highlight=False, width=None if sys.stdout.isatty() else 110)
    with tempfile.TemporaryDirectory(prefix="raftlog-table-") as folder:
        try:
            return demonstrate(Path(folder), options.repeat, options.kills, console)
        except KeyboardInterrupt:
            return 130
        finally:
            ray.shutdown()


if __name__ == "__main__":
    sys.exit(main())
