"""Windows and joins on real flights give DuckDB's results, while workers and brokers are killed."""

from __future__ import annotations

import os
import signal
import threading
from collections import Counter
from dataclasses import replace
from functools import partial
from typing import Any

import duckdb
import pandas as pd
import pytest
import ray
from waiting import PATIENCE_S, until

import raftlog
from raftlog.actors.options import NAMESPACE, broker_name
from raftlog.processing.event_time import clock
from tests.event_time_cases import CASES, HOUR, Case, results_in

PARTITIONS = 4
PIPELINES = {name: CASES[name] for name in ("tumbling-hour", "hopping")} | {
    # Allow 24 hours of lateness, so that no record is late: no flight was delayed by a whole day. The SQL
    # queries could not predict late records, which depend on timing in joins and cannot be expressed for
    # sessions.
    name: replace(CASES[name], lateness_ms=24 * HOUR)
    for name in ("session", "interval-inner", "interval-left", "as-of-weather")
}

# A record is counted in one of its windows only if that window ends after the watermark. The watermark is the
# latest time among the partition's earlier records, minus the allowed lateness.
FIXED = """
    WITH marked AS (
        SELECT *, max(time) OVER earlier - {lateness} AS watermark FROM input0
        WINDOW earlier AS (PARTITION BY part ORDER BY place ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING)
    ), assigned AS (
        SELECT *, unnest(range(time - time % {step}, time - {size}, -{step})) AS start FROM marked
    )
    SELECT key, start, start + {size}, list(id ORDER BY id) FROM assigned
    WHERE watermark IS NULL OR start + {size} > watermark GROUP BY key, start
"""
SESSIONS = """
    WITH marked AS (
        SELECT *, time - lag(time) OVER (PARTITION BY key ORDER BY time) > {gap} AS is_first FROM input0
    ), numbered AS (
        SELECT *, count(*) FILTER (is_first) OVER (PARTITION BY key ORDER BY time) AS session FROM marked
    )
    SELECT key, min(time), max(time) + {gap}, list(id ORDER BY id) FROM numbered GROUP BY key, session
"""
INTERVAL = """
    SELECT l.id, r.id FROM input0 l {how} JOIN input1 r
    ON l.key = r.key AND r.time BETWEEN l.time - {before} AND l.time + {after}
"""
AS_OF = """
    SELECT l.id, nullif(r.id, -1) FROM input0 l ASOF LEFT JOIN input1 r ON l.key = r.key AND l.time >= r.time
"""


def results_of_duckdb(log: raftlog.Log, sources: list[str], case: Case) -> Counter[tuple[Any, ...]]:
    spans = case.spans_ms
    with duckdb.connect() as database:
        for index, topic in enumerate(sources):
            with log.consumer(topic) as consumer:
                rows = [
                    (each.partition, each.offset, each.key.decode(), int(each.value or -1), each.timestamp_ms)
                    for each in consumer.records(until="end")
                ]
            database.register(
                f"input{index}", pd.DataFrame(rows, columns=["part", "place", "key", "id", "time"])
            )
        if case.how is not None:
            query = INTERVAL.format(how=case.how, before=spans[0], after=spans[1]) if spans else AS_OF
            return Counter(("pair", *row) for row in database.sql(query).fetchall())
        query = SESSIONS if case.kind == "session" else FIXED
        query = query.format(lateness=case.lateness_ms, size=spans[0], step=spans[-1], gap=spans[0])
        found = database.sql(query).fetchall()
        return Counter(("window", key, start, end, end - 1, *ids) for key, start, end, ids in found)


def check(log: raftlog.Log, name: str, case: Case) -> None:
    expected = results_of_duckdb(log, case.topics(name), case)
    found = results_in(log, f"{name}-out")
    missing, surplus = list(expected - found), list(found - expected)
    assert (len(missing), len(surplus)) == (0, 0), f"{name}: missing {missing[:5]}, surplus {surplus[:5]}"
    with log.consumer(f"{name}.late") as consumer:
        late = sorted(int(each.value) for each in consumer.records(until="end"))
    counted = {number for row in expected for number in row[5:]}
    assert late == ([] if case.how else sorted({each.id for each in case.events()} - counted)), name
    print(f"{name}: {len(case.events())} records, {expected.total()} results, {len(late)} late")


@pytest.mark.slow
def test_results_equal_those_of_duckdb(log: raftlog.Log, cluster_name: str, monkeypatch) -> None:
    # The SQL queries do not know of outliers, which would depend on timing too.
    monkeypatch.setattr(clock, "JUMP_MS", 2**50)

    @ray.remote(num_cpus=0)
    class Workers:
        """Runs one worker of each pipeline in a single process, because starting a process takes longer than
        the work.
        """

        def start(self, log, pipelines):
            clock.JUMP_MS = 2**50
            self.running = [log.process(*arguments, **settings) for arguments, settings in pipelines]
            return os.getpid()

        def raise_errors(self):
            for each in self.running:
                if each.done():
                    each.wait()

        def stop(self):
            for each in self.running:
                each.stop()

    pipelines, events, actors = [], {name: case.events() for name, case in PIPELINES.items()}, {}
    for name, case in PIPELINES.items():
        for topic in (*case.topics(name), f"{name}-out"):
            log.create_topic(topic, partitions=PARTITIONS)
        settings = {"event_time": raftlog.EventTime(f"{case.lateness_ms}ms"), "batch_records": 200}
        pipelines.append(((case.topics(name), f"{name}-out", name, case.function()), settings))

    def add_worker() -> None:
        actor = Workers.remote()
        actors[ray.get(actor.start.remote(log, pipelines))] = actor

    def stop_worker() -> None:
        ray.get(actors.pop(min(actors)).stop.remote())

    def kill_worker() -> None:
        os.kill(pid := min(actors), signal.SIGKILL)
        del actors[pid]

    def kill_broker(number: int) -> None:
        ray.kill(ray.get_actor(broker_name(cluster_name, number), NAMESPACE))

    def committed() -> int:
        return sum(each.committed or 0 for name in PIPELINES for each in log.describe_group(name).offsets)

    def is_settled(name: str) -> bool:
        group = log.describe_group(name)
        owners = {int(each.client_id.split(":")[1]) for each in group.members if each.partitions}
        return owners == actors.keys() and group.lag == 0

    def have_caught_up() -> bool:
        threading.Event().wait(0.5)  # these requests are not cheap, and the workers need the processor
        ray.get([each.raise_errors.remote() for each in actors.values()])
        is_healthy = all(each.state == "alive" for each in log.describe_cluster().brokers)
        return is_healthy and all(map(is_settled, PIPELINES))

    add_worker()
    add_worker()
    until("the groups exist", lambda: PIPELINES.keys() <= set(log.groups()))
    changes = [add_worker, kill_worker, partial(kill_broker, 0), add_worker, stop_worker]
    changes += [partial(kill_broker, 1), kill_worker, kill_worker]
    for step, change in enumerate(changes):
        until("the workers have caught up", have_caught_up)
        before = committed()
        with log.producer() as producer:
            for name, case in PIPELINES.items():
                size, topics = len(events[name]) // len(changes) + 1, case.topics(name)
                for event in events[name][step * size : (step + 1) * size]:
                    event.send(producer, topics)
        until("the workers are busy", lambda before=before: committed() > before)
        change()
    assert not actors, "the last worker should have been killed before the pipelines are drained"
    # The queries for the fixed windows expect late records, which a drain would count.
    for arguments, settings in pipelines[:2]:
        log.process(*arguments, until="end", **settings).wait(PATIENCE_S)
    drains = [
        log.process(*arguments, 2 if arguments[2] == "interval-left" else 1, "drain", **settings)
        for arguments, settings in pipelines
    ]
    for each in drains:
        each.wait(PATIENCE_S)
    for name, case in PIPELINES.items():
        check(log, name, case)
