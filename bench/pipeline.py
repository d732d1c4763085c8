"""Measures the README's pipeline beside the same job on Apache Flink.

The pipeline runs with a backlog, and at a steady rate. Each contender runs in a child process, and the
broker runs in this one. The processor time of both is reported. All results of the pipeline are checked.
"""

import multiprocessing
import time
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from statistics import median
from typing import Any, Final
from uuid import uuid4

from _clicks import (
    LATENESS_MS,
    PARTITIONS,
    WINDOW_MS,
    Click,
    clicks,
    send_clicks,
    start_pipeline,
    steadily,
)
from _job_contenders import Contenders, running_contenders
from _report import arguments, write
from _rounds import Metrics, Rounds, alternate
from contenders import on_flink
from contenders.base import cpu_seconds

import raftlog
from raftlog import Log

STEADY_PER_S: Final = 200
WINDOW_S: Final = 4.3
"""At the steady rate, event time runs so fast that a minute takes this long. The fraction makes the windows
close at all phases of the systems' periodic work.
"""
SKIPPED_WINDOWS: Final = 2
"""The first windows at the steady rate are not measured, because the job is still starting."""
TIMEOUT_S: Final = 120.0

Totals = dict[tuple[bytes, int], tuple[int, int]]
"""Maps a page and the end of a window to its clicks and its users."""


def totals_of(some: Sequence[Click]) -> Totals:
    """Return the correct results for these clicks."""
    users = defaultdict(list)
    for each in some:
        users[each.page, (each.timestamp_ms // WINDOW_MS + 1) * WINDOW_MS].append(each.user)
    return {window: (len(each), len(set(each))) for window, each in users.items()}


def check(results: Sequence[raftlog.Record[Any]], expected: Totals) -> None:
    """Raise ValueError unless each window has one result, with exact clicks and nearly exact users."""
    found = {(each.key, each.value["end"]): each.value["value"] for each in results}
    if len(results) != len(expected) or found.keys() != expected.keys():
        raise ValueError(f"the {len(results):,} results are not those of the {len(expected):,} windows")
    for window, (count, users) in expected.items():
        if found[window]["clicks"] != count or abs(found[window]["users"] - users) > 1 + 0.03 * users:
            raise ValueError(f"expected {count} clicks and {users} users in {window}, got {found[window]}")


def new_topic(log: Log) -> str:
    """Create a topic, and return its name."""
    log.create_topic(name := uuid4().hex, PARTITIONS)
    return name


def follow(log: Log, source: str, sink: str, pid: int, windows: int) -> Metrics:
    """Feed a running job at a steady rate, and measure its process and the delay of its results."""
    per_window = round(WINDOW_S * STEADY_PER_S)
    some = clicks((SKIPPED_WINDOWS + windows + 1) * per_window, WINDOW_MS / per_window)
    expected = {
        window: each for window, each in totals_of(some).items() if window[1] <= some[-1].timestamp_ms
    }
    results: list[raftlog.Record[Any]] = []
    arrived_at, used, used_here = dict[int, float](), dict[int, float](), dict[int, float]()
    with log.consumer(sink, value_deserializer=raftlog.serde.json) as consumer, ThreadPoolExecutor(1) as pool:
        began = time.perf_counter()
        sending = pool.submit(send_clicks, log, source, steadily(some, STEADY_PER_S))
        while len(results) < len(expected) and (polled := consumer.poll(TIMEOUT_S)):
            results += polled
            for end in {each.value["end"] for each in polled}:
                arrived_at[end], used[end] = time.perf_counter() - began, cpu_seconds([pid])
                used_here[end] = time.process_time()
        sending.result()
    check(results, expected)
    first, *ends = sorted(arrived_at)[SKIPPED_WINDOWS - 1 :]
    times = [each.timestamp_ms for each in some]
    # A window can close once every partition has a click that is `lateness` beyond its end.
    delays = [
        arrived_at[end] - (bisect_left(times, end + LATENESS_MS) + PARTITIONS - 1) / STEADY_PER_S
        for end in ends
    ]
    seconds = arrived_at[ends[-1]] - arrived_at[first]
    return {
        "cores": (used[ends[-1]] - used[first]) / seconds,
        "broker_cores": (used_here[ends[-1]] - used_here[first]) / seconds,
        "delay_s": median(delays),
        "delay_max_s": max(delays),
    }


def run_until_killed(log: Log, source: str, sink: str) -> None:
    """Run the pipeline in this process."""
    start_pipeline(log, source, sink).wait()


def compare_steady(contenders: Contenders, records: int, windows: int) -> Rounds:
    """Run the pipeline at a steady rate. Flink comes last, because its job ends only with the JVM.

    Flink uses the JVM that the backlog of ``records`` has warmed up.
    """
    log = contenders.runner.log

    def ours() -> Metrics:
        topics = new_topic(log), new_topic(log)
        worker = multiprocessing.get_context("spawn").Process(target=run_until_killed, args=(log, *topics))
        worker.start()
        try:
            return follow(log, *topics, worker.pid or 0, windows)
        finally:
            worker.kill()
            worker.join()

    def theirs() -> Metrics:
        topics = new_topic(log), new_topic(log)
        return follow(log, *topics, int(contenders.flink("readme", records)(*topics, "live")["pid"]), windows)

    return alternate("steady", {"raftlog": ours, "flink": theirs}, 1)


def main() -> None:
    """Measure and report."""
    parser = arguments(__doc__)
    parser.add_argument("--records", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--warm-ups", type=int, default=10, help="the runs of Flink that are not measured")
    parser.add_argument("--windows", type=int, default=10, help="how many to measure at the steady rate")
    options = parser.parse_args()
    figures = {"records": options.records, "per_s": STEADY_PER_S, "flink_version": on_flink.VERSION}
    with running_contenders(options.warm_ups) as contenders:
        figures["backlog"] = contenders.backlog(
            "readme", options.records, ("raftlog", "flink"), options.rounds
        )
        figures["steady"] = compare_steady(contenders, options.records, options.windows)
    write(options.json, figures)


if __name__ == "__main__":
    main()
