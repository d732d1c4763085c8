"""Measures the README's pipeline beside the same job in Bytewax and in Quix Streams.

All read the same backlog from one raftlog broker, in a process of their own. Its processor time and the
broker's are reported. The topic has one partition, because only raftlog keeps a watermark for each. All
results are checked.
"""

import os
import tempfile
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Any, Final
from uuid import uuid4

from _clicks import LATENESS_MS, PAGES, WINDOW_MS, clicks, start_pipeline
from _job_worker import clocks, costs_since, timed
from _report import arguments, write
from _rounds import Metrics, Rounds, alternate, in_new_process
from contenders import on_bytewax
from pipeline import check, totals_of

import raftlog
from raftlog import Log
from raftlog.testing import LocalCluster

APART_MS: Final = (12, 1)
"""The time between the clicks of each backlog. It decides how many clicks share the cost of one window."""
COMMIT_S: Final = 1.0
"""How often Quix Streams commits, and Bytewax takes a snapshot. raftlog commits more often."""


def on_raftlog(log: Log, source: str, sink: str, records: int, *, results: int) -> Metrics:
    """Run the README's pipeline, exactly once, until it has written this many results."""
    # Windows can close in later transactions than the last record. Without the wait for the results, the
    # clock would miss work that the other systems have done.
    return timed(partial(start_pipeline, log, source, sink), os.getppid(), records, results)


def run_bytewax(log: Log, source: str, sink: str, records: int, *, recovers: bool) -> Metrics:
    """Run the job in Bytewax, with or without snapshots of its state. The job gets a process of its own."""
    return on_bytewax.run(
        records,
        servers=log.kafka_servers,
        source=source,
        sink=sink,
        window_ms=WINDOW_MS,
        lateness_ms=LATENESS_MS,
        epoch_s=COMMIT_S,
        recovers=recovers,
    )


def on_quix(log: Log, source: str, sink: str, records: int) -> Metrics:
    """Run the job in Quix Streams, exactly once."""
    from quixstreams import Application
    from quixstreams.dataframe.windows import Aggregator, Count

    class Distinct(Aggregator):
        def initialize(self) -> list[int]:
            return []

        def agg(self, old: list[int], new: Any, timestamp: int) -> list[int]:
            return old if new["user"] in old else [*old, new["user"]]

        def result(self, value: list[int]) -> int:
            return len(value)

    began: list[float] = []
    measured: Metrics = {}
    ticks = count(1)

    def tick(_: object) -> None:
        if not began:
            began.extend(clocks(os.getppid()))
        if next(ticks) == 2 * records:  # each record passes both stages
            measured.update(costs_since(records, os.getppid(), began))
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
        by_page = app.dataframe(app.topic(source)).update(tick).group_by("page").update(tick)
        totals = by_page.tumbling_window(WINDOW_MS, LATENESS_MS).agg(clicks=Count(), users=Distinct("user"))
        totals.final().apply(lambda each: {"end": each["end"], "value": each}).to_topic(app.topic(sink))
        app.run()
    return measured


def compare(records: int, apart_ms: int, rounds: int) -> Rounds:
    """Run all contenders on one backlog."""
    expected = totals_of(some := clicks(records, apart_ms))
    closed = sum(end <= some[-1].timestamp_ms - LATENESS_MS for _, end in expected)

    def run(contender: Callable[..., Metrics]) -> Metrics:
        log.create_topic(sink := uuid4().hex)
        measured = contender(log, "clicks", sink, records)
        with log.consumer(sink, value_deserializer=raftlog.serde.json) as consumer:
            results = list(consumer.records(until="end"))
        # The systems leave different windows open at the end, so only the closed ones are compared.
        check(
            results,
            {window: expected[window] for window in ((each.key, each.value["end"]) for each in results)},
        )
        return measured | {"windows": len(results)}

    contenders: dict[str, Callable[..., Metrics]] = {
        "raftlog": partial(in_new_process, partial(on_raftlog, results=closed)),
        "quix": partial(in_new_process, on_quix),
        "bytewax": partial(run_bytewax, recovers=True),
        "bytewax, no recovery": partial(run_bytewax, recovers=False),
    }
    with LocalCluster(kafka=True) as cluster:
        (log := cluster.log).create_topic("clicks")
        with log.producer() as producer:
            for each in some:
                producer.send("clicks", each.value, b"%d" % each.user, timestamp_ms=each.timestamp_ms)
        runs = {name: partial(run, each) for name, each in contenders.items()}
        return alternate(f"{apart_ms} ms apart", runs, rounds)


def main() -> None:
    """Measure and report."""
    parser = arguments(__doc__)
    parser.add_argument("--records", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    backlogs = [
        {
            "clicks_per_window": WINDOW_MS // apart_ms // PAGES,
            "rounds": compare(options.records, apart_ms, options.rounds),
        }
        for apart_ms in APART_MS
    ]
    write(options.json, {"records": options.records, "backlogs": backlogs})


if __name__ == "__main__":
    main()
