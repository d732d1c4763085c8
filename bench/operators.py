"""Measures what a record costs in each kind of window and join, with a backlog and on a live stream.

Each run has a worker process of its own, whose processor time is reported.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final

from _clicks import LATENESS_MS, Click, clicks, steadily, wait_for_records
from _report import arguments, write
from _rounds import Metrics, alternate, in_new_process
from pipeline import new_topic

import raftlog
from raftlog import Log, agg, joins, windows
from raftlog.testing import LocalCluster

LIVE_PER_S: Final = 200
BACKLOG_APART_MS: Final = 5
LIVE_APART_MS: Final = 100
"""On the live stream, event time runs twenty times as fast as the clock, so that windows close."""
TOTALS: Final = {"clicks": agg.count(), "users": agg.approx_distinct("user")}


def _count(total: int, _record: raftlog.Record) -> int:
    return total + 1


def _pair(left: raftlog.Record, right: raftlog.Record | None) -> bytes:
    return left.value if right is None else left.value + right.value


KINDS: Final[dict[str, Callable[[], Any]]] = {
    "tumbling": lambda: windows.tumbling("1m", TOTALS),
    "tumbling, batch": lambda: windows.tumbling("1m", TOTALS, early="batch"),
    "tumbling, early": lambda: windows.tumbling("1m", TOTALS, early=True),
    "tumbling, function": lambda: windows.tumbling("1m", _count, 0),
    "hour": lambda: windows.hopping("1h", "1m", TOTALS),
    "day": lambda: windows.hopping("24h", "1m", TOTALS),
    "hour, function": lambda: windows.hopping("1h", "1m", _count, 0),
    "session": lambda: windows.session("10s", TOTALS),
    "session, function": lambda: windows.session("10s", _count, 0, int.__add__),
    "inner join": lambda: joins.interval(_pair, before="10s", after=0),
    "left join": lambda: joins.interval(_pair, before="10s", after=0, how="left"),
    "as_of join": lambda: joins.as_of(_pair),
}


def send(log: Log, topics: list[str], some: Iterable[Click]) -> None:
    """Send clicks to one topic by page, or to the two topics of a join, so that each has one partner."""
    with log.producer() as producer:
        for number, each in enumerate(some):
            key = each.page if len(topics) == 1 else b"%d" % (number // 2)
            producer.send(topics[-1 - number % len(topics)], each.value, key, timestamp_ms=each.timestamp_ms)


def cost(log: Log, kind: str, topics: list[str], sink: str, records: int) -> Metrics:
    """Run a worker, and measure it from its first batch until it has committed this many records."""
    began: list[float] = []

    def on_step(name: str) -> None:
        if name == "polled" and not began:
            began.append(time.process_time())

    event_time = raftlog.EventTime(LATENESS_MS / 1000)
    work = log.process(topics, sink, sink, KINDS[kind](), event_time=event_time, on_step=on_step)
    wait_for_records(work, records)
    used_s, stats = time.process_time() - began[0], work.stop()
    if stats.late or stats.dead_letters:
        raise ValueError(f"expected no late records and no dead letters in {kind}, got {stats}")
    if kind in ("inner join", "left join") and stats.records_out != records // 2:
        raise ValueError(f"expected {records // 2:,} pairs in the {kind}, got {stats.records_out:,}")
    return {"us": used_s / records * 1e6, "outputs": stats.records_out}


def live_cost(log: Log, kind: str, records: int) -> Metrics:
    """Measure a worker that receives its records at a steady rate."""
    topics, sink = [new_topic(log) for _ in range(1 + ("join" in kind))], new_topic(log)
    with ThreadPoolExecutor(1) as pool:
        measured = pool.submit(in_new_process, cost, log, kind, topics, sink, records)
        while f"{sink}.state" not in log.topics() and not measured.done():
            time.sleep(0.1)
        send(log, topics, steadily(clicks(records, LIVE_APART_MS), LIVE_PER_S))
        found: Metrics = measured.result()
        return found


def main() -> None:
    """Measure and report."""
    parser = arguments(__doc__)
    parser.add_argument("--records", type=int, default=60_000, help="in the backlog")
    parser.add_argument("--seconds", type=float, default=6, help="of the live stream")
    parser.add_argument("--rounds", type=int, default=3, help="with the backlog")
    options = parser.parse_args()
    with LocalCluster() as cluster:
        log = cluster.log
        sources = [[new_topic(log) for _ in range(count)] for count in (1, 2)]
        for topics in sources:
            send(log, topics, clicks(options.records, BACKLOG_APART_MS))

        def backlog_cost(kind: str) -> Any:
            return in_new_process(cost, log, kind, sources["join" in kind], new_topic(log), options.records)

        backlog = alternate("backlog", {kind: partial(backlog_cost, kind) for kind in KINDS}, options.rounds)
        count = round(options.seconds * LIVE_PER_S)
        live = alternate("live", {kind: partial(live_cost, log, kind, count) for kind in KINDS}, 1)
    write(options.json, {"records": options.records, "per_s": LIVE_PER_S, "backlog": backlog, "live": live})


if __name__ == "__main__":
    main()
