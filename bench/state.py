"""Measures keyed state in ``log.process``: ``python bench/state.py windows [KEYS]`` or ``load [KEYS]``.

``windows`` runs the same tumbling window in raftlog and in Quix Streams (``pip install quixstreams``), both
exactly once and on the same broker. ``load`` measures how fast a worker loads its state, and its memory. Each
contender runs in a process of its own, whose processor time is reported beside the elapsed time.
"""

from __future__ import annotations

import json
import multiprocessing
import random
import resource
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from typing import Any

import raftlog
from raftlog import Log
from raftlog.testing import LocalCluster

RECORDS = 200_000
QUIX_RECORDS = 50_000
"""Quix Streams stops after this many records, to keep the run short."""
PARTITIONS = 4
BATCH_RECORDS = 500
Measured = tuple[int, float, float]
"""A count, and the processor time and elapsed time that it took."""


class Stopwatch:
    """Measures from the first of so many ticks to the last, which leaves out starting and stopping."""

    def __init__(self, count: int) -> None:
        self.result: Measured | None = None
        self._count = self._left = count

    def tick(self) -> None:
        """Count one record."""
        if self._left == self._count:
            self._began = time.process_time(), time.perf_counter()
        self._left -= 1
        if self._left == 0:
            cpu, wall = self._began
            self.result = self._count, time.process_time() - cpu, time.perf_counter() - wall


def raftlog_copy(log: Log) -> Measured | None:
    """Write one output for each record, without state."""
    watch = Stopwatch(RECORDS)

    def copy(record: raftlog.Record) -> bytes:
        watch.tick()
        return b"%d" % raftlog.serde.json.deserialize(record.value)["n"]

    log.process("in", "out", "copy", copy, until="end", batch_records=BATCH_RECORDS).wait()
    return watch.result


def raftlog_window(log: Log) -> Measured | None:
    """Sum a field for each key and minute."""
    watch = Stopwatch(RECORDS)

    def add(total: int, record: raftlog.Record) -> Any:
        watch.tick()
        return total + raftlog.serde.json.deserialize(record.value)["n"]

    window, event_time = raftlog.windows.tumbling("1m", add, 0), raftlog.EventTime("200ms")
    log.process(
        "in", "out", "sum", window, until="end", event_time=event_time, batch_records=BATCH_RECORDS
    ).wait()
    return watch.result


def quix_window(log: Log) -> Measured | None:
    """Sum the same field for each key and minute in Quix Streams."""
    from quixstreams import Application
    from quixstreams.dataframe.windows import Sum

    watch = Stopwatch(QUIX_RECORDS)

    def tick(_: object) -> None:
        watch.tick()
        if watch.result is not None:
            app.stop()

    with tempfile.TemporaryDirectory() as folder:
        app = Application(
            log.kafka_servers,
            consumer_group="quix",
            auto_offset_reset="earliest",
            state_dir=folder,
            processing_guarantee="exactly-once",
            commit_every=BATCH_RECORDS,
            loglevel="ERROR",
        )
        sums = app.dataframe(app.topic("in")).update(tick).tumbling_window(60_000, 200).agg(n=Sum("n"))
        sums.final().to_topic(app.topic("out"))
        app.run()
    return watch.result


def load_state(log: Log, keys: int) -> Measured:
    """Start a worker that has to load all keys before it can process one record in each partition."""
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    cpu, wall = time.process_time(), time.perf_counter()
    stats = log.process(
        "in", "out", "load", lambda _, state: b"%d" % state.value, until="end", state=raftlog.State()
    ).wait()
    measured = keys, time.process_time() - cpu, time.perf_counter() - wall
    assert stats.records_out == PARTITIONS, "each record has found the state of its key"
    grown = (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) * (
        1 if sys.platform == "darwin" else 1024
    )
    print(f"peak memory: {grown / keys:.0f} bytes per key")
    return measured


def measure(contender: Callable[..., Any], *arguments: Any) -> tuple[float, float]:
    """Run a contender in a new process, and print and return its rates by processor time and elapsed time."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        count, cpu, wall = process.submit(contender, *arguments).result()
    print(
        f"{contender.__name__}: {count / cpu:,.0f}/s of processor time, {count / wall:,.0f}/s elapsed",
        flush=True,
    )
    return count / cpu, count / wall


def compare_windows(log: Log, keys: int) -> None:
    """Fill the source with JSON records of about 100 bytes, and run all contenders on it."""
    rng, start_ms = random.Random(1), int(time.time() * 1000) - RECORDS * 10
    with log.producer() as producer:
        for number in range(RECORDS):
            value = json.dumps({"n": number, "text": rng.randbytes(40).hex()}).encode()
            producer.send("in", value, key=b"k%d" % rng.randrange(keys), timestamp_ms=start_ms + number)
    measure(raftlog_copy, log)
    ours, theirs = measure(raftlog_window, log), measure(quix_window, log)
    print(f"ratio to Quix: {ours[0] / theirs[0]:.1f} by processor time, {ours[1] / theirs[1]:.1f} elapsed")


def time_loading(log: Log, keys: int) -> None:
    """Write a state topic with a small integer for each key, and let a worker load it."""
    log.create_topic("load.state", PARTITIONS, config={"cleanup_policy": "compact"})
    with log.producer() as producer:
        for number, first in enumerate(range(0, keys, chunk := 10_000)):
            names = [b"kuser-%08d" % each for each in range(first, first + chunk)]
            producer.send_batch("load.state", [b" 42"] * chunk, names, partition=number % PARTITIONS)
            if number < PARTITIONS:
                producer.send("in", b"", key=names[0][1:], partition=number)
    measure(load_state, log, keys)


if __name__ == "__main__":
    run, default = {"windows": (compare_windows, 1000), "load": (time_loading, 1_000_000)}[sys.argv[1]]
    with LocalCluster(kafka=True) as cluster:
        for topic in ("in", "out"):
            cluster.log.create_topic(topic, PARTITIONS)
        run(cluster.log, int(sys.argv[2]) if len(sys.argv) > 2 else default)
