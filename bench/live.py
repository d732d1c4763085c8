"""Measures what live streams cost with three brokers on Ray.

The workloads are the README's pipeline at low rates and while it is idle, and ``read_topic`` on a topic that
was written a few records at a time. The pipelines and the producer run in this process.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable
from functools import partial
from typing import Final

import ray.data
from _clicks import PARTITIONS, clicks, send_clicks, start_pipeline, steadily, wait_for_records
from _ray import new_topic, own_cluster, wait_until
from _records import orders
from _report import arguments, console, write
from _rounds import Rounds, alternate
from contenders.base import cpu_seconds
from data import time_reading

import raftlog
from raftlog import Log

RATES_PER_S: Final = (20, 200)
IDLE_PIPELINES: Final = 10
BATCH_SIZES: Final = (5, 4000)
SETTLE_S: Final = 2.0


def cores_during(log: Log, title: str, work: Callable[[], object]) -> dict[str, float]:
    """Return how many cores the brokers and this process use while ``work`` runs."""
    pids = {"brokers": [each.pid for each in log.describe_cluster().brokers], "program": [os.getpid()]}
    time.sleep(SETTLE_S)
    before, began = {name: cpu_seconds(each) for name, each in pids.items()}, time.perf_counter()
    work()
    took = time.perf_counter() - began
    cores = {name: (cpu_seconds(each) - before[name]) / took for name, each in pids.items()}
    console.print(f"{title}: " + ", ".join(f"{name} {each:.3f} cores" for name, each in cores.items()))
    return cores


def at_rate(log: Log, per_s: int, seconds: float) -> dict[str, dict[str, float]]:
    """Measure a producer at this rate, first alone and then with the pipeline."""
    source, sink = (new_topic(log, f"{name}-{per_s}", PARTITIONS) for name in ("clicks", "totals"))
    some = clicks(round(1.5 * per_s * seconds), 1000 / per_s)
    first = len(some) // 3
    send = partial(send_clicks, log, source)
    alone = cores_during(log, f"{per_s}/s, producer", partial(send, steadily(some[:first], per_s)))
    wait_for_records(work := start_pipeline(log, source, sink), first)
    both = cores_during(log, f"{per_s}/s, pipeline", partial(send, steadily(some[first:], per_s)))
    wait_for_records(work, len(some))
    work.stop()
    return {"producer": alone, "pipeline": both}


def while_idle(log: Log, count: int, seconds: float) -> dict[str, float]:
    """Measure pipelines, each with topics of its own, after ``idle`` has closed their last windows."""
    running = []
    for number in range(count):
        source, sink = (new_topic(log, f"idle-{name}-{number}", PARTITIONS) for name in ("clicks", "totals"))
        send_clicks(log, source, clicks(100, 500))
        running.append(start_pipeline(log, source, sink))
    wait_until(lambda: all(each.stats.records_out for each in running), "the windows close", 300, step=1)
    cores = cores_during(log, f"{count} idle pipelines", partial(time.sleep, seconds))
    for each in running:
        each.stop()
    return cores


def compare_reads(log: Log, count: int, rounds: int) -> Rounds:
    """Read the same records from a topic with small batches, and from one with large batches."""
    context = ray.data.DataContext.get_current()
    context.enable_progress_bars = context.print_on_execution_start = False
    logging.getLogger("ray.data").setLevel(logging.ERROR)
    (keys, values), runs = orders(count), {}
    for size in BATCH_SIZES:
        topic = new_topic(log, f"batches-of-{size}", PARTITIONS)
        with log.producer() as producer:
            for at in range(0, count, size):
                producer.send_batch(
                    topic, values[at : at + size], keys[at : at + size], at // size % PARTITIONS
                )
        runs[str(size)] = partial(time_reading, partial(raftlog.read_topic, topic, log=log), count)
    alternate("warm-up", runs, 1)  # starts Ray's worker processes
    return alternate("read_topic", runs, rounds)


def main() -> None:
    """Measure and report."""
    parser = arguments(__doc__)
    parser.add_argument("--seconds", type=float, default=15.0)
    parser.add_argument("--pipelines", type=int, default=IDLE_PIPELINES)
    parser.add_argument("--records", type=int, default=200_000)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    with own_cluster() as log:
        figures = {
            "records": options.records,
            "pipelines": options.pipelines,
            "rest": cores_during(log, "at rest", partial(time.sleep, options.seconds / 2)),
            "rates": {str(per_s): at_rate(log, per_s, options.seconds) for per_s in RATES_PER_S},
            "idle": while_idle(log, options.pipelines, options.seconds),
            "reads": compare_reads(log, options.records, options.rounds),
        }
    write(options.json, figures)


if __name__ == "__main__":
    main()
