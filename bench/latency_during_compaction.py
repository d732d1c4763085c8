"""Compares the acknowledgement latency of a producer with and without a compaction in progress.

    python bench/latency_during_compaction.py               two compactions of 300 MB

The producer sends one record at a time to its own topic on three brokers. Meanwhile another topic is filled
and then compacted. One broker first writes the new volumes (compacted segments), and then the others copy
them from it. The "without" results come from the periods before and after the compaction.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from _ray import BROKERS, CLUSTER, new_topic, own_ray

import raftlog

TABLE: Final = "table"
PROBE: Final = "probe"
VALUE_BYTES: Final = 1000
KEYS: Final = 50_000
PAUSE_S: Final = 0.002
WINDOW_S: Final = 10.0
STEP_S: Final = 0.25
START_S: Final = 60.0
WITHOUT: Final = "without"
COMPACTING: Final = "while volumes are made"
TRANSFERRING: Final = "while others get them"


def _fill(log: raftlog.Log, topic: str, megabytes: int) -> None:
    """Write to the table, a batch at a time."""
    with log.producer(compression="none") as producer:
        for first in range(0, megabytes * 1000, 1000):
            keys = [b"%d" % (each % KEYS) for each in range(first, first + 1000)]
            producer.send_batch(topic, [b"x" * VALUE_BYTES] * 1000, keys).result()


def _phase(data: Path) -> str:
    """What the brokers do: one of the above, or "" before and after."""
    files = [path for path in data.rglob("*.vol*") if "replicas" in path.parts]
    if any(path.name.startswith("compaction-") for path in files):
        return COMPACTING
    complete = {path.relative_to(data).parts[0] for path in files if path.suffix == ".vol"}
    return TRANSFERRING if files and len(complete) < BROKERS else ""


def _measure(producer: raftlog.Producer, seconds: float) -> list[float]:
    """Milliseconds from sending a record to its acknowledgement."""
    found = []
    until = time.perf_counter() + seconds
    while (began := time.perf_counter()) < until:
        producer.send(PROBE, b"x" * 100).result()
        found.append((time.perf_counter() - began) * 1000)
        time.sleep(PAUSE_S)
    return found


def _show(name: str, values: Iterable[float]) -> float:
    """Print a line; returns the 99th percentile."""
    ordered = sorted(values)
    median, high = ordered[len(ordered) // 2], ordered[int(len(ordered) * 0.99)]
    print(f"{name:24} {len(ordered):6} records   median {median:6.2f} ms   p99 {high:6.2f} ms", flush=True)
    return high


def main() -> None:
    """Measure, and print a line for each phase."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--megabytes", type=int, default=300)
    parser.add_argument("--data-dir", type=Path, default=None, help="where the brokers keep their data")
    options = parser.parse_args()
    found: dict[str, list[float]] = defaultdict(list)
    with own_ray(), tempfile.TemporaryDirectory(prefix="raftlog-bench-", dir=options.data_dir) as directory:
        data = Path(directory) / "log"
        log = raftlog.start(CLUSTER, brokers=BROKERS, data_dir=str(data))
        try:
            new_topic(log, PROBE, 1)
            with log.producer(linger_ms=0) as producer:
                for number in range(options.rounds):
                    table = f"{TABLE}-{number}"
                    log.create_topic(table, config={"segment_bytes": 16 << 20})
                    _fill(log, table, options.megabytes)
                    time.sleep(2.0)  # flushed
                    found[WITHOUT] += _measure(producer, WINDOW_S)
                    log.alter_topic(
                        table, config={"cleanup_policy": "compact", "min_cleanable_dirty_ratio": 0}
                    )
                    until = time.monotonic() + START_S
                    while not (phase := _phase(data)):
                        assert time.monotonic() < until, "no compaction has begun"
                        time.sleep(0.01)
                    while phase:
                        found[phase] += _measure(producer, STEP_S)
                        phase = _phase(data)
                    log.delete_topic(table)
                    time.sleep(2.0)  # its files are gone
                    found[WITHOUT] += _measure(producer, WINDOW_S)
        finally:
            log.close()
            raftlog.shutdown(CLUSTER, force=True)
    low = _show(WITHOUT, found.pop(WITHOUT))
    for name, values in found.items():
        _show(name, values)
    high = _show("during all of it", [value for values in found.values() for value in values])
    print(f"p99 during compaction: {high / low:.2f} x of that without")


if __name__ == "__main__":
    main()
