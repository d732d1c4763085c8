"""Measures keyed state in ``log.process``: ``python bench/state.py windows|shapes|load [KEYS]``.

``windows`` runs the same tumbling window in raftlog and in Quix Streams (``pip install quixstreams``), both
exactly once and on the same broker. ``shapes`` measures hopping windows, and keys with many open windows.
``load`` measures how fast a worker loads keys with timers, and its memory, for a tenth of the keys and for
all of them. Each contender runs in a process of its own, whose processor time is reported.
Without an argument, all three are measured.
"""

import json
import os
import random
import re
import tempfile
import time
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

from _report import arguments, write
from _rounds import Metrics, Rounds, alternate, in_new_process
from contenders.base import resident_bytes

import raftlog
from raftlog import Log
from raftlog.testing import LocalCluster

QUIX_SHARE = 0.25
"""Quix Streams stops after this share of the records, to keep the run short."""
PARTITIONS = 4
WINDOW_MS = 60_000
COMMIT_S = 0.2
"""How often Quix Streams commits. This is the longest time for which raftlog defers a commit."""
RECORDS_PER_OPEN_WINDOW = 100
"""Scales the workloads with open windows to ``--records``."""


class Stopwatch:
    """Measures the time from the first tick to the last one, which excludes startup and shutdown."""

    def __init__(self, count: int) -> None:
        self.result: Metrics | None = None
        self._count = self._left = count

    def tick(self) -> None:
        """Count one record."""
        if self._left == self._count:
            self._began = time.process_time(), time.perf_counter()
        self._left -= 1
        if self._left == 0:
            self.result = rates(self._count, *self._began)


def rates(count: int, cpu: float, wall: float) -> Metrics:
    """Return the rates of ``count`` items, given the processor time and the clock when they began."""
    return {"per_s": count / (time.perf_counter() - wall), "per_cpu_s": count / (time.process_time() - cpu)}


def raftlog_copy(log: Log, records: int) -> Metrics | None:
    """Write one output for each record, without state."""
    watch = Stopwatch(records)

    def copy(record: raftlog.Record) -> bytes:
        watch.tick()
        return b"%d" % raftlog.serde.json.deserialize(record.value)["n"]

    log.process("in", "out", uuid4().hex, copy, until="end").wait()
    return watch.result


def raftlog_window(log: Log, records: int) -> Metrics | None:
    """Sum a field for each key and minute."""
    watch = Stopwatch(records)

    def add(total: int, record: raftlog.Record) -> Any:
        watch.tick()
        return total + raftlog.serde.json.deserialize(record.value)["n"]

    window, event_time = raftlog.windows.tumbling("1m", add, 0), raftlog.EventTime("200ms")
    log.process("in", "out", uuid4().hex, window, until="end", event_time=event_time).wait()
    return watch.result


def count_in_window(log: Log, topic: str, records: int, size: str, lateness: str) -> Metrics:
    """Count the records of one key in windows that begin every minute. The last record ends the clock."""
    times = []

    def timestamp(record: raftlog.Record) -> int:
        if record.offset in (0, records):
            times.append((time.process_time(), time.perf_counter()))
        if record.offset == records:
            measured.update(rates(records, *times[0]))
        return record.timestamp_ms

    measured: Metrics = {}
    window = raftlog.windows.hopping(size, "1m", lambda count, _: count + 1, 0)
    event_time = raftlog.EventTime(lateness, timestamp)
    log.process(topic, "out", uuid4().hex, window, until="end", event_time=event_time).wait()
    return measured


def quix_window(log: Log, records: int) -> Metrics | None:
    """Sum the same field for each key and minute in Quix Streams."""
    from quixstreams import Application
    from quixstreams.dataframe.windows import Sum

    watch = Stopwatch(int(records * QUIX_SHARE))

    def tick(_: object) -> None:
        watch.tick()
        if watch.result is not None:
            app.stop()

    with tempfile.TemporaryDirectory() as folder:
        app = Application(
            log.kafka_servers,
            consumer_group=uuid4().hex,
            auto_offset_reset="earliest",
            state_dir=folder,
            processing_guarantee="exactly-once",
            commit_interval=COMMIT_S,
            loglevel="ERROR",
        )
        sums = app.dataframe(app.topic("in")).update(tick).tumbling_window(WINDOW_MS, 200).agg(n=Sum("n"))
        sums.final().to_topic(app.topic("out"))
        app.run()
    return watch.result


def peak_resident_bytes() -> int:
    """Return this process's peak memory. ``getrusage`` would include the peak of its parent."""
    return int(re.findall(r"VmHWM:\s*(\d+) kB", Path("/proc/self/status").read_text())[0]) * 1024


def load_state(log: Log, group: str, keys: int) -> Metrics:
    """Start a worker that has to load all keys before it can process one record in each partition."""
    before = resident_bytes(os.getpid())
    cpu, wall = time.process_time(), time.perf_counter()
    stats = log.process(
        group, "out", group, lambda _, state: b"%d" % state.value, until="end", state=raftlog.State()
    ).wait()
    measured = rates(keys, cpu, wall)
    assert stats.records_out == PARTITIONS, "each record has found the state of its key"
    return measured | {"bytes_per_key": (peak_resident_bytes() - before) / keys}


def fill(
    log: Log, keys: int, records: int, topic: str = "in", bad_every: int = 0
) -> Counter[tuple[bytes, int]]:
    """Fill a topic with JSON records of about 100 bytes. Return the sum for each key and window start.

    With ``bad_every``, one in that many records has a string in place of its number.
    """
    sums: Counter[tuple[bytes, int]] = Counter()
    rng, start_ms = random.Random(1), int(time.time() * 1000) - records * 10
    with log.producer() as producer:
        for number in range(records):
            is_bad = bad_every and number % bad_every == bad_every // 2
            value = json.dumps({"n": "bad" if is_bad else number, "text": rng.randbytes(40).hex()}).encode()
            key, at = b"k%d" % rng.randrange(keys), start_ms + number
            producer.send(topic, value, key=key, timestamp_ms=at)
            sums[key, at - at % WINDOW_MS] += 0 if is_bad else number
    return sums


def compare_windows(log: Log, keys: int, records: int, rounds: int) -> Rounds:
    """Run all contenders on the same records."""
    fill(log, keys, records)
    contenders = {"copy": raftlog_copy, "window": raftlog_window, "quix": quix_window}
    runs = {name: partial(in_new_process, each, log, records) for name, each in contenders.items()}
    return alternate("windows", runs, rounds)


def compare_shapes(log: Log, _keys: int, records: int, rounds: int) -> Rounds:
    """Run hopping windows, and a key with few and with many open windows."""
    sources = {  # the number of records in each topic, and the milliseconds between them
        "day": (records // 20, 100),
        "few": (2 * records // RECORDS_PER_OPEN_WINDOW, 30_000),
        "many": (8 * records // RECORDS_PER_OPEN_WINDOW, 30_000),
    }
    with log.producer() as producer:
        for topic, (count, apart_ms) in sources.items():
            log.create_topic(topic)
            for number in range(count + 1):
                producer.send(topic, b"", key=b"k", timestamp_ms=10**12 + number * apart_ms)
    count_in = partial(in_new_process, count_in_window, log)
    runs = {
        "hopping": partial(count_in, "day", sources["day"][0], "24h", "0s"),
        "few open": partial(count_in, "few", sources["few"][0], "1m", "30d"),
        "many open": partial(count_in, "many", sources["many"][0], "1m", "30d"),
    }
    return alternate("shapes", runs, rounds)


def time_loading(log: Log, keys: int) -> Rounds:
    """Write a state topic with a small integer and a timer for each key, and let a worker load it."""
    runs, rng, tomorrow_ms = {}, random.Random(1), int(time.time() + 86_400) * 1000
    with log.producer() as producer:
        for group, count in (("tenth", keys // 10), ("all", keys)):
            log.create_topic(f"{group}.state", PARTITIONS, config={"cleanup_policy": "compact"})
            log.create_topic(group, PARTITIONS)
            chunk = min(10_000, count // PARTITIONS)
            for number, first in enumerate(range(0, count, chunk)):
                names = [b"kuser-%08d" % each for each in range(first, first + chunk)]
                entries = [b"%d 42" % (tomorrow_ms + rng.getrandbits(26)) for _ in names]
                producer.send_batch(f"{group}.state", entries, names, partition=number % PARTITIONS)
                if number < PARTITIONS:
                    producer.send(group, b"", key=names[0][1:], partition=number)
            runs[group] = partial(in_new_process, load_state, log, group, count)
    return alternate("load", runs, 1)


def main() -> None:
    """Measure and report."""
    parser = arguments(__doc__)
    parser.add_argument("name", nargs="?", choices=["windows", "shapes", "load"])
    parser.add_argument("keys", nargs="?", type=int, help="default: 1,000, but ten million for load")
    parser.add_argument("--records", type=int, default=200_000, help="for all but load")
    parser.add_argument("--rounds", type=int, default=1, help="for all but load")
    parser.add_argument("--load-keys", type=int, default=10_000_000, help="for load, if KEYS is not given")
    options = parser.parse_args()
    measurements = {
        "windows": (partial(compare_windows, records=options.records, rounds=options.rounds), 1000),
        "shapes": (partial(compare_shapes, records=options.records, rounds=options.rounds), 1),
        "load": (time_loading, options.load_keys),
    }
    results: dict[str, Any] = {"open_windows": options.records // RECORDS_PER_OPEN_WINDOW}
    for name in [options.name] if options.name else measurements:
        run, default_keys = measurements[name]
        keys = options.keys or default_keys
        with LocalCluster(kafka=True) as cluster:
            for topic in ("in", "out"):
                cluster.log.create_topic(topic, PARTITIONS)
            results |= {name: run(cluster.log, keys), f"{name}_keys": keys}
    write(options.json, results)


if __name__ == "__main__":
    main()
