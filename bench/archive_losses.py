"""Measures how much data is lost if all disks fail at once, and the overhead of archiving against that.

The object store is a fake S3 server that takes 50 ms for each request. Three brokers run in one process. The
benchmark has three parts:

- **produce**: Sends one record at a time, alternating between clusters with and without an archive.
- **saved**: Does the same in a topic with ``flush="archive"``, and measures how long the coordinators are
  paused for each archive cut (cluster snapshot).
- **loss**: A producer sends twenty records per second until its process, which also holds the brokers, is
  killed. The result is how many seconds of acknowledged records are missing from the archive.

    python bench/archive_losses.py [--part produce,saved,loss] [--json PATH]
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any, Final

from _report import arguments, console, machine, percentile, show, verdict, write
from _slow_store import slow_store

from raftlog.archive.topics import list_clusters
from raftlog.client.cluster.io_thread import io_thread
from raftlog.config import BrokerConfig
from raftlog.data.archive_spans import find_archived
from raftlog.data.archived import bucket_at
from raftlog.testing import LocalCluster

if TYPE_CHECKING:
    from raftlog.client.log import Log

DELAY_MS: Final = 50.0
BROKERS: Final = 3
PATIENCE_S: Final = 300.0
VALUE: Final = b"x" * 100
TURNS: Final = 4
TURN_S: Final = 5.0
SAVED: Final = 60
LOSSES: Final = 3
PAUSE_S: Final = 0.05
PARTS: Final = ("produce", "saved", "loss")
AIMS: Final = {
    "lost_s": ("lost at a sudden end, s", 12.0),
    "saved_p50_ms": ('acknowledgement with flush="archive", median ms', 300.0),
    "saved_p99_ms": ("the same, 99 %", 700.0),
    "held_p50_ms": ("coordinators are held for, median ms", 5.0),
    "held_p99_ms": ("the same, 99 %", 25.0),
    "produce_ratio": ("acknowledgement beside cuts, of that without an archive", 1.05),
}
"""Figure -> what it is, and the most that it may be."""


def acknowledgements(log: Log, seconds: float, count: int = 1 << 60) -> list[float]:
    """Milliseconds that each of many records took, one after another."""
    took: list[float] = []
    with log.producer(linger_ms=0) as producer:
        producer.send("t", VALUE).result(PATIENCE_S)
        end = time.perf_counter() + seconds
        while time.perf_counter() < end and len(took) < count:
            began = time.perf_counter()
            producer.send("t", VALUE).result(PATIENCE_S)
            took.append((time.perf_counter() - began) * 1000)
    return took


def produce(archive: str) -> dict[str, Any]:
    """Acknowledgements with cuts and without."""
    took: dict[str, list[float]] = {"archived": [], "plain": []}
    with (
        LocalCluster(BROKERS, config=BrokerConfig(archive=archive)) as first,
        LocalCluster(BROKERS) as second,
    ):
        logs = {"archived": first.log, "plain": second.log}
        for log in logs.values():
            log.create_topic("t")
            acknowledgements(log, 2.0)
        for _ in range(TURNS):
            for name, log in logs.items():
                took[name] += acknowledgements(log, TURN_S)
    medians = {name: median(each) for name, each in took.items()}
    return {
        "p50_ms": medians,
        "p99_ms": {name: percentile(each, 99) for name, each in took.items()},
        "produce_ratio": medians["archived"] / medians["plain"],
    }


def saved(archive: str) -> dict[str, Any]:
    """Acknowledgements of records that the archive has, too, and the holds."""
    took: list[float] = []
    held: list[float] = []
    with LocalCluster(BROKERS, config=BrokerConfig(archive=archive)) as cluster:
        cluster.log.create_topic("t", config={"flush": "archive"})
        while len(took) < SAVED:
            took += acknowledgements(cluster.log, PATIENCE_S, 1)
            held += [broker.cut_participant.held_s * 1000 for broker in cluster._brokers.values()]
    return {
        "saved_p50_ms": median(took),
        "saved_p99_ms": percentile(took, 99),
        "held_p50_ms": median(held),
        "held_p99_ms": percentile(held, 99),
    }


def loss(archive: str) -> dict[str, Any]:
    """For how many seconds before its end a cluster has lost what it had acknowledged."""
    lost: list[float] = []
    for number in range(LOSSES):
        url = f"{archive}-{number}"
        command = [sys.executable, __file__, "--write", url]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as writer:
            time.sleep(28.0 + 3.3 * number)  # at another moment between two cuts each time
            writer.kill()
            assert writer.stdout is not None, "it is a pipe"
            sent = [float(line) for line in writer.stdout.read().splitlines() if line.endswith(".")]
        (name,) = io_thread().call(list_clusters(bucket_at(url)))
        (span,) = io_thread().call(find_archived(url, name, ["t"], "earliest", "latest"))
        lost.append((sent[-1] - sent[min(span.end, len(sent)) - 1]) / 1000)
        console.print(f"{len(sent) - span.end} of {len(sent)} records are lost, of the last {lost[-1]:.1f} s")
    return {"each_s": lost, "lost_s": max(lost)}


def write_until_killed(archive: str) -> None:
    """Run a cluster, and print for each record when it was acknowledged, in milliseconds."""
    with LocalCluster(BROKERS, config=BrokerConfig(archive=archive)) as cluster:
        cluster.log.create_topic("t")
        with cluster.log.producer(linger_ms=0) as producer:
            while True:
                producer.send("t", VALUE).result(PATIENCE_S)
                print(f"{time.monotonic() * 1000:.0f}.", flush=True)
                time.sleep(PAUSE_S)


def main(given: Sequence[str] = sys.argv[1:]) -> int:
    """Measure and report."""
    if given[:1] == ["--write"]:
        write_until_killed(given[1])
    parser = arguments("What a loss of all disks costs.", "archive-losses")
    parser.add_argument("--part", default=",".join(PARTS), help="which parts to measure; others stay")
    options = parser.parse_args(given)
    result: dict[str, Any] = json.loads(options.json.read_text()) if options.json.exists() else {}
    result |= {"machine": machine(), "delay_ms": DELAY_MS}
    works = {"produce": produce, "saved": saved, "loss": loss}
    with (
        tempfile.TemporaryDirectory(prefix="raftlog-bench-") as directory,
        slow_store(Path(directory) / "store", DELAY_MS) as archive,
    ):
        for part in options.part.split(","):
            result[part] = works[part](f"{archive}-{part}")
    write(options.json, result)
    found = {name: value for part in PARTS for name, value in result.get(part, {}).items()}
    rows = [
        [what, f"{found[name]:.2f}", f"at most {aim:g}", verdict(found[name] <= aim)]
        for name, (what, aim) in AIMS.items()
        if name in found
    ]
    show("Losses", ("what", "found", "aim", ""), rows)
    return 0


if __name__ == "__main__":
    sys.exit(main())
