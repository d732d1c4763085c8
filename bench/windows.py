"""Measures windows with named aggregates: ``python bench/windows.py flink|release [WORKLOAD ...]``.

``flink`` runs the same tumbling window in raftlog and in Apache Flink, with few keys and with many, and
checks the outputs. ``release`` compares several workloads with release 1.2, which needs functions for them.
Each contender runs in a process of its own, whose processor time is reported.
"""

from __future__ import annotations

import json
import os
import pickle
import queue
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple
from uuid import uuid4

from _releases import ROOT, unpack
from _report import arguments, console, write
from _rounds import Metrics, Rounds, alternate, in_new_process
from contenders import on_flink
from state import PARTITIONS, fill, rates

import raftlog
from raftlog import Log
from raftlog.testing import LocalCluster

RELEASE_1_2: Final = "f24dd41e"
KEY_COUNTS: Final = (1000, 100_000)
CHECKPOINT_S: Final = 1.0
"""How often Flink commits. Flink has no default, and is not usually run with shorter intervals."""
LIVE_RECORDS: Final = 10
IN_RELEASE: Final = """
import json, pickle, pkgutil, sys
sys.path.append(sys.argv[1])
contender, log, arguments = pickle.load(sys.stdin.buffer)
print(json.dumps(pkgutil.resolve_name(contender)(log, *arguments)))
"""


class Workload(NamedTuple):
    """A window of one minute, or of five minutes if it hops, and its input."""

    keys: int = 1000
    hops: bool = False
    has_five: bool = False
    """Whether the window has five aggregates instead of a sum."""
    has_function: bool = False
    bad_every: int = 0
    is_live: bool = False
    """Whether each batch is written only after the previous one has been committed."""


WORKLOADS: Final = {
    "sum": Workload(),
    "bad-records": Workload(bad_every=1000),
    "five": Workload(100, has_five=True),
    "hopping": Workload(100, hops=True),
    "many-keys": Workload(100_000),
    "many-keys-hopping": Workload(100_000, hops=True),
    "many-keys-function": Workload(100_000, has_function=True),
    "live": Workload(is_live=True),
}


def add_one(total: int, record: raftlog.Record) -> Any:
    """Add a record to a sum."""
    return total + raftlog.serde.json.deserialize(record.value)["n"]


def add_five(totals: dict[str, Any] | None, record: raftlog.Record) -> dict[str, Any]:
    """Add a record to a count, a sum, a mean, a minimum and a maximum."""
    n = raftlog.serde.json.deserialize(record.value)["n"]
    if totals is None:
        return {"count": 1, "sum": n, "mean": float(n), "min": n, "max": n}
    count, total = totals["count"] + 1, totals["sum"] + n
    lowest, highest = min(totals["min"], n), max(totals["max"], n)
    return {"count": count, "sum": total, "mean": total / count, "min": lowest, "max": highest}


def window_of(workload: Workload) -> raftlog.windows.Window:
    """Return a workload's window."""
    make = partial(raftlog.windows.hopping, "5m" if workload.hops else "1m", "1m")
    if workload.has_function:
        return make(add_five, None) if workload.has_five else make(add_one, 0)
    five = {name: getattr(raftlog.agg, name)("n") for name in ("count", "sum", "mean", "min", "max")}
    return make(five if workload.has_five else five["sum"])


def drain(log: Log, source: str, sink: str, records: int, workload: tuple[Any, ...]) -> Metrics:
    """Process a topic and close all windows. The clock runs from the first batch to the last commit."""
    began: list[float] = []
    measured: Metrics = {}

    def on_step(name: str) -> None:
        if name == "polled" and not began:
            began.extend((time.process_time(), time.perf_counter()))
        elif name == "committed" and began:
            measured.update(rates(records, *began))

    window, event_time = window_of(Workload(*workload)), raftlog.EventTime("200ms")
    stats = log.process(
        source, sink, uuid4().hex, window, until="drain", event_time=event_time, on_step=on_step
    ).wait()
    if (stats.records_in, stats.late) != (records, 0):
        raise ValueError(f"expected {records:,} records and no late ones, got {stats}")
    return measured


def follow(log: Log, batches: int, workload: tuple[Any, ...]) -> Metrics:
    """Write small batches, and wait for the commit of each. The processor time includes the writing."""
    given, steps = Workload(*workload), queue.SimpleQueue[str]()
    log.create_topic(source := uuid4().hex)
    work = log.process(
        source,
        "out",
        source,
        window_of(given),
        event_time=raftlog.EventTime("200ms"),
        on_step=steps.put,
        batch_ms=0,
    )
    with log.producer() as producer:
        for number in range(batches + 1):
            if number == 1:
                began = time.process_time(), time.perf_counter()
            keys = [b"k%d" % ((number * LIVE_RECORDS + each) % given.keys) for each in range(LIVE_RECORDS)]
            producer.send_batch(
                source, [b'{"n":%d}' % number] * LIVE_RECORDS, keys, timestamp_ms=10**12 + number
            )
            for awaited in ("polled", "committed"):
                while steps.get(timeout=60) != awaited:
                    pass
        measured = rates(batches * LIVE_RECORDS, *began)
    work.stop()
    return measured


def checked(log: Log, sums: Counter[tuple[bytes, int]], contender: Callable[[str], Metrics]) -> Metrics:
    """Run a contender with a new sink, and raise ValueError unless it commits each of these sums once."""
    log.create_topic(sink := uuid4().hex, PARTITIONS)
    measured = contender(sink)
    with log.consumer(sink, value_deserializer=raftlog.serde.json) as consumer:
        results = [
            ((each.key, each.value["start"]), each.value["value"]) for each in consumer.records(until="end")
        ]
    if len(results) != len(sums) or dict(results) != dict(sums):
        raise ValueError(f"the {len(results):,} outputs are not the sums of the {len(sums):,} windows")
    log.delete_topic(sink)
    return measured


def compare_with_flink(log: Log, records: int, rounds: int, warm_ups: int) -> dict[str, Rounds]:
    """Run the window in raftlog and in a warm Flink. Both close all windows at the end of the source."""

    def ours(source: str, sink: str) -> Any:
        return in_new_process(drain, log, source, sink, records, ())

    results = {}
    with on_flink.job("WindowJob", str(log.kafka_servers), records, CHECKPOINT_S) as theirs:
        # The JVM stays the same, so with many keys only the code that closes windows still has to warm up.
        for keys, count in zip(KEY_COUNTS, (warm_ups, warm_ups // 3), strict=True):
            log.create_topic(source := f"keys-{keys}", PARTITIONS)
            check = partial(checked, log, fill(log, keys, records, source))
            runs = {
                "raftlog": partial(check, partial(ours, source)),
                "flink": partial(check, partial(theirs, source)),
            }
            for _ in range(count):
                alternate("warm-up", {"flink": runs["flink"]}, 1)
            results[str(keys)] = alternate(f"{keys:,} keys", runs, rounds)
    return results


@contextmanager
def unpacked(commit: str) -> Iterator[Path]:
    """Yield a temporary folder with the package as of this commit."""
    with tempfile.TemporaryDirectory() as folder:
        yield unpack(commit, Path(folder) / "release")


def in_release(code: Path, contender: str, log: Log, *given: Any) -> Metrics:
    """Run a contender in a new process that imports raftlog from the folder ``code``."""
    done = subprocess.run(
        [sys.executable, "-P", "-c", IN_RELEASE, str(ROOT / "bench")],
        input=pickle.dumps((contender, log, given)),
        env=os.environ | {"PYTHONPATH": str(code)},
        stdout=subprocess.PIPE,
        check=True,
    )
    measured: Metrics = json.loads(done.stdout)
    return measured


def compare_with_release(log: Log, names: list[str], records: int, rounds: int) -> dict[str, Rounds]:
    """Run workloads with this code and with release 1.2. Bad records are compared with good ones instead."""

    def contender(code: Path, workload: Workload) -> Callable[[], Metrics]:
        if workload.is_live:
            return partial(in_release, code, "windows.follow", log, records // 500, tuple(workload))
        if (source := f"keys-{workload.keys}-{workload.bad_every}") not in log.topics():
            log.create_topic(source, PARTITIONS)
            fill(log, workload.keys, records, source, workload.bad_every)
        return partial(in_release, code, "windows.drain", log, source, "out", records, tuple(workload))

    results = {}
    log.create_topic("out", PARTITIONS)
    with unpacked(RELEASE_1_2) as release:
        for name in names:
            if (workload := WORKLOADS[name]).bad_every:
                baseline = contender(ROOT, workload._replace(bad_every=0))
            else:
                baseline = contender(release, workload._replace(has_function=True))
            results[name] = alternate(name, {"now": contender(ROOT, workload), "baseline": baseline}, rounds)
            now, before = (median(each["per_cpu_s"]) for each in results[name].values())
            console.print(f"{name}: {now / before:.2f} times the baseline, by processor time")
    return results


def main() -> None:
    """Measure and report."""
    parser = arguments(__doc__)
    parser.add_argument("name", choices=["flink", "release"])
    parser.add_argument("workloads", nargs="*", help=f"for release, any of {', '.join(WORKLOADS)}")
    parser.add_argument("--records", type=int, default=200_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--warm-ups", type=int, default=10, help="the runs of Flink that are not measured")
    options = parser.parse_args()
    if unknown := [name for name in options.workloads if name not in WORKLOADS]:
        parser.error(f"expected any of {', '.join(WORKLOADS)}, got {', '.join(unknown)}")
    with LocalCluster(kafka=True) as cluster:
        if options.name == "flink":
            results = compare_with_flink(cluster.log, options.records, options.rounds, options.warm_ups)
        else:
            results = compare_with_release(
                cluster.log, options.workloads or list(WORKLOADS), options.records, options.rounds
            )
    write(
        options.json, {"records": options.records, "flink_version": on_flink.VERSION, options.name: results}
    )


if __name__ == "__main__":
    main()
