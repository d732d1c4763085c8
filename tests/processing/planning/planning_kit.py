"""Helpers for pipelines with ``regroup``: a simulated cluster, and random pipelines with their SQL."""

import json
import random
from collections import Counter
from typing import Any, NamedTuple

import pytest

from raftlog import EventTime, Output, Record, joins, regroup, windows
from tests.processing.stateful_stage.state_kit import StateWorld


def by_value(record: Record) -> Output:
    return Output(record.value, record.value)


def pair(left: Record, right: Record | None) -> bytes:
    return left.value + b"+" + (b"none" if right is None else right.value)


BY_VALUE = regroup("in", by_value)
NAMES = BY_VALUE, "out", "g"


class World(StateWorld):
    def create(self, name: str, partitions: int = 1) -> None:
        self.ask(lambda log: log.create_topic(name, partitions))

    def topics(self) -> list[str]:
        return self.ask(lambda log: log.topics())

    def describe(self, group: str = "g") -> Any:
        return self.ask(lambda log: log.describe_group(group))

    def now_ms(self) -> int:
        async def read(log: Any) -> int:
            return log._connected().runtime.wall_ms()

        return self.ask(read)


# -- random pipelines ----------------------------------------------------------------------------------------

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
