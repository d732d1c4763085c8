"""Random pipelines with ``regroup`` give DuckDB's results while single stages are stopped or killed.

Every stream is a table of a key ``k``, a time ``t`` and a number ``v``, so that any two steps fit together.
"""

from __future__ import annotations

import asyncio
import json
import random
from collections import Counter
from typing import Any, NamedTuple

import pytest

from raftlog import EventTime, Output, Record, aio, joins, regroup, windows
from raftlog.errors import RaftlogError, StateMismatch
from raftlog.processing.pipelines.stages import plan_stages
from raftlog.processing.sources.task_source import source_for
from tests.processing.stateful.test_state import StateWorld

TIME = EventTime("3s", idle="2s")
SETTINGS = {"event_time": TIME, "transaction_timeout_ms": 3000, "consumer": {"session_timeout_ms": 1000}}
PARTITIONS = {"a": 3, "b": 2, "prices": 2}
KEYS = 4


def number(record: Record | None) -> int:
    value = 0 if record is None else json.loads(record.value)
    return value["value"] if isinstance(value, dict) else value


def rekey(record: Record) -> Output:
    return Output(b"%d" % number(record), b"%d" % (number(record) % KEYS))


def add(left: Record, right: Record | None) -> Output:
    return Output(b"%d" % (number(left) + number(right)), b"%d" % (number(left) % KEYS))


class Step(NamedTuple):
    sources: list[Any]
    function: Any
    sql: str


def choose_step(rng: random.Random, source: Any, table: str) -> Step:
    def other(name: str) -> Any:
        fits = not isinstance(source, str) or PARTITIONS[source] == PARTITIONS[name]
        return name if fits and name != source and rng.random() < 0.5 else regroup(name)

    joined = f"SELECT l.v % {KEYS} AS k, l.v + coalesce(r.v, 0) AS v"
    match rng.choice(["rekey", "union", "window", "interval", "self-join", "as_of"]):
        case "rekey":
            return Step([source], rekey, f"SELECT v % {KEYS} AS k, v, t FROM {table}")
        case "union":
            sql = f"SELECT v % {KEYS} AS k, v, t FROM (SELECT k, v, t FROM {table} UNION ALL FROM b)"
            return Step([source, other("b")], rekey, sql)
        case "window":
            window = windows.tumbling(
                "2s", lambda total, each: total + number(each), 0, key=lambda key, *_: b"%d" % (int(key) // 2)
            )
            sql = f"""SELECT k // 2 AS k, v, t FROM (
                SELECT k, sum(v)::BIGINT AS v, t // 2000 * 2000 + 1999 AS t FROM {table} GROUP BY ALL)"""
            return Step([source], window, sql)
        case "as_of":
            sql = f"{joined}, l.t FROM {table} l ASOF LEFT JOIN prices r ON l.k = r.k AND l.t >= r.t"
            return Step([source, other("prices")], joins.as_of(add, how="left"), sql)
        case kind:
            right, rows = other("b"), "b"
            if kind == "self-join":
                right, rows = regroup("a", rekey), f"(SELECT v % {KEYS} AS k, v, t FROM a)"
            sql = f"""{joined}, greatest(l.t, r.t) AS t FROM {table} l LEFT JOIN {rows} r
                ON l.k = r.k AND r.t BETWEEN l.t - 500 AND l.t + 1000"""
            return Step([source, right], joins.interval(add, before="500ms", after="1s", how="left"), sql)


def choose_pipeline(rng: random.Random) -> Step:
    step = choose_step(rng, "a", "a")
    for _ in range(rng.randrange(3)):
        step = choose_step(rng, regroup(step.sources, step.function), f"({step.sql})")
    return step


def rows_of_duckdb(rows: dict[str, list[tuple[int, int, int]]], sql: str) -> Counter[Any]:
    with pytest.importorskip("duckdb").connect() as database:
        for name, some in rows.items():
            values = ", ".join(map(str, some))
            database.execute(f"CREATE TABLE {name} (k BIGINT, v BIGINT, t BIGINT)")
            database.execute(f"INSERT INTO {name} VALUES {values}")
        return Counter(database.sql(sql).fetchall())


@pytest.mark.parametrize("seed", [pytest.param(each, marks=pytest.mark.slow) for each in range(16)])
def test_a_random_pipeline_equals_duckdb_under_faults_and_in_a_replay(seed: int) -> None:
    rng = random.Random(seed)
    pipeline = choose_pipeline(rng)
    rows: dict[str, list[tuple[int, int, int]]] = {name: [] for name in PARTITIONS}
    workers: list[tuple[str, int]] = []
    handles: dict[str, aio.Processing] = {}

    async def feed() -> None:
        async with world.log("feeder") as log, log.producer() as producer:
            for _ in range(8):
                # Partitions, and whole topics, are idle in some of the phases.
                topics, keys = rng.sample(list(rows), 2), rng.sample(range(KEYS), rng.randint(1, KEYS))
                for name in [*rows, *rng.choices(topics, k=12)]:
                    delay_ms = 0 if name == "prices" else rng.randrange(1000)
                    row = rng.choice(keys), rng.randrange(100), log._connected().runtime.wall_ms() - delay_ms
                    rows[name].append(row)
                    await producer.send(name, b"%d" % row[1], b"%d" % row[0], timestamp_ms=row[2])
                    await asyncio.sleep(rng.uniform(0.01, 0.3))
                await asyncio.sleep(rng.choice([0, 6]))

    def plan() -> Any:
        settings = SETTINGS | {"batch_records": rng.choice([3, 500])}
        return plan_stages(pipeline.sources, "out", "live", pipeline.function, None, settings)

    async def work(node: str, stage: int) -> None:
        log = world.log(node)
        while True:
            handles[node] = aio.Processing(log._connected(), *plan()[stage], source_for)
            try:
                await handles[node].wait()
            except RaftlogError as error:
                if isinstance(error, StateMismatch) or not (error.fatal or error.retriable):
                    raise
            else:
                return

    def start(stage: int) -> None:
        workers.append((node := f"worker-{stage}-{world.loop.time()}", stage))
        world.loop.run_as(node, work(node, stage))

    def results(topic: str) -> Counter[Any]:
        return Counter((int(each.key), number(each), each.timestamp_ms) for each in world.records(topic))

    with StateWorld(seed=seed) as world:
        loop = world.loop
        for name, count in (*PARTITIONS.items(), ("replayed", 1)):
            world.ask(lambda log, name=name, count=count: log.create_topic(name, count))
        for stage in range(len(plan())):
            start(stage)
        feeder = loop.run_as("feeder", feed())
        while not feeder.done():
            loop.run_for(rng.uniform(2, 6))
            node, stage = rng.choice(workers)
            if (fault := rng.choice(["add", "stop", "kill"])) != "add":
                workers.remove((node, stage))
                handles[node].request_stop() if fault == "stop" else loop.kill(node)
                loop.run_for(rng.choice([0.1, 10]))
            start(stage)
        feeder.result()
        loop.run_for(25)  # idleness alone closes the last windows
        expected = rows_of_duckdb(rows, pipeline.sql)
        assert len(expected) > 5
        assert results("out") == expected
        for node, _ in workers:
            loop.kill(node)
        names = pipeline.sources, "replayed", "replay"
        assert world.process(pipeline.function, "drain", names, event_time=TIME).late == 0
        assert results("replayed") == expected
