"""Measures the README's pipeline beside the same job in Bytewax and in Quix Streams.

All read the same backlog from one raftlog broker, in a process of their own. Its processor time and the
broker's are reported. The topic has one partition, because only raftlog keeps a watermark for each. All
results are checked.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, Final
from uuid import uuid4

from _clicks import LATENESS_MS, PAGES, WINDOW_MS, clicks, start_pipeline
from _report import arguments, write
from _rounds import Metrics, Rounds, alternate, in_new_process
from pipeline import check, clocks, costs_since, timed, totals_of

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
    return timed(partial(start_pipeline, log, source, sink), records, results)


def on_bytewax(log: Log, source: str, sink: str, records: int, *, recovers: bool) -> Metrics:
    """Run the job in Bytewax, with or without snapshots of its state."""
    import bytewax.operators as op
    import orjson
    from bytewax.connectors.kafka import KafkaSink, KafkaSinkMessage, KafkaSource
    from bytewax.dataflow import Dataflow
    from bytewax.operators import windowing
    from bytewax.recovery import RecoveryConfig, init_db_dir
    from bytewax.testing import run_main

    began: list[float] = []

    def parse(message: Any) -> tuple[str, tuple[datetime, int]]:
        if not began:
            began.extend(clocks())
        click = orjson.loads(message.value)
        return click["page"], (datetime.fromtimestamp(message.timestamp[1] / 1000, UTC), click["user"])

    def add(totals: list[Any], click: tuple[datetime, int]) -> list[Any]:
        totals[0] += 1
        totals[1].add(click[1])
        return totals

    def result(closed: tuple[str, tuple[int, list[Any]]]) -> Any:
        page, (number, (seen, users)) = closed
        value = {"end": (number + 1) * WINDOW_MS, "value": {"clicks": seen, "users": len(users)}}
        return KafkaSinkMessage(page, orjson.dumps(value))

    flow, servers = Dataflow("clicks"), [str(log.kafka_servers)]
    messages = op.input("in", flow, KafkaSource(servers, [source], tail=False, batch_size=10_000))
    # The clicks are a day old. By default, Bytewax would find every window overdue by the system's clock, and
    # keep waking its key in vain.
    clock = windowing.EventClock(
        lambda click: click[0], timedelta(milliseconds=LATENESS_MS), to_system_utc=lambda _: None
    )
    minutes = windowing.TumblingWindower(timedelta(milliseconds=WINDOW_MS), datetime.fromtimestamp(0, UTC))
    totals = windowing.fold_window(
        "totals",
        op.map("parse", messages, parse),
        clock,
        minutes,
        lambda: [0, set()],
        add,
        lambda first, second: [first[0] + second[0], first[1] | second[1]],
        ordered=False,
    )
    op.output("out", op.map("result", totals.down, result), KafkaSink(servers, sink))
    with tempfile.TemporaryDirectory() as folder:
        init_db_dir(Path(folder), 1)
        recovery = RecoveryConfig(Path(folder)) if recovers else None
        run_main(flow, epoch_interval=timedelta(seconds=COMMIT_S), recovery_config=recovery)
    return costs_since(records, *began)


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
            began.extend(clocks())
        if next(ticks) == 2 * records:  # each record passes both stages
            measured.update(costs_since(records, *began))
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
        measured: Metrics = in_new_process(contender, log, "clicks", sink, records)
        with log.consumer(sink, value_deserializer=raftlog.serde.json) as consumer:
            results = list(consumer.records(until="end"))
        # The systems leave different windows open at the end, so only the closed ones are compared.
        check(
            results,
            {window: expected[window] for window in ((each.key, each.value["end"]) for each in results)},
        )
        return measured | {"windows": len(results)}

    contenders: dict[str, Callable[..., Metrics]] = {
        "raftlog": partial(on_raftlog, results=closed),
        "quix": on_quix,
        "bytewax": partial(on_bytewax, recovers=True),
        "bytewax, no recovery": partial(on_bytewax, recovers=False),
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
