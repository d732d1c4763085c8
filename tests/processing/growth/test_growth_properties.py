"""Pipelines that grow at random moments, under kills and rollbacks, give the results of DuckDB."""

import asyncio
import json
import random
from collections import Counter
from typing import Any, NamedTuple

import pytest

from raftlog import EventTime, KeyState, Output, Record, State, agg, joins, regroup, windows
from raftlog.processing.growth import mover
from tests.processing.growth.growth_kit import QUICK, Interruption
from tests.processing.planning.planning_kit import number, rows_of_duckdb
from tests.processing.stateful_stage.state_kit import StateWorld

KEYS = 12
TIME = EventTime("3s", idle="2s")
DUE_MS = 1500


def add(left: Record, right: Record | None) -> bytes:
    return b"%d" % (number(left) + number(right))


def sum_until_due(record: Record, state: KeyState) -> None:
    """Keep a sum for each period of DUE_MS, and set the timer for the end of the earliest one."""
    sums, end = state.value or {}, str(record.timestamp_ms // DUE_MS * DUE_MS + DUE_MS - 1)
    state.value = sums | {end: sums.get(end, 0) + number(record)}
    state.timer_ms = min(map(int, state.value))


def write_due(key: bytes, state: KeyState) -> bytes:
    sums = dict(state.value)
    total = sums.pop(str(state.fired_ms))
    state.value, state.timer_ms = sums or None, min(map(int, sums), default=None)
    return b"%d" % total


def halve(record: Record) -> Output:
    return Output(b"%d" % number(record), b"%d" % (int(record.key) // 2))


class Kind(NamedTuple):
    function: Any
    sql: str
    sources: tuple[str, ...] = ("a",)
    settings: dict[str, Any] = {}  # noqa: RUF012  never changed


def tumbling_sql(size: int, table: str = "a") -> str:
    return f"SELECT k, sum(v)::BIGINT AS v, t // {size} * {size} + {size - 1} AS t FROM {table} GROUP BY ALL"


KINDS = {
    "tumbling": Kind(windows.tumbling("4s", agg.sum("v")), tumbling_sql(4000)),
    "hopping": Kind(
        windows.hopping("6s", "2s", agg.sum("v")),
        "SELECT k, sum(v)::BIGINT, t // 2000 * 2000 + 1999 + 2000 * n FROM a, range(3) r(n) GROUP BY ALL",
    ),
    "panes": Kind(
        windows.hopping("8s", "250ms", agg.sum("v")),
        "SELECT k, sum(v)::BIGINT, t // 250 * 250 + 249 + 250 * n FROM a, range(32) r(n) GROUP BY ALL",
    ),
    "session": Kind(
        windows.session("2s", agg.sum("v")),
        """SELECT k, sum(v)::BIGINT, NULL FROM (
            SELECT *, count_if(gap > 2000) OVER (PARTITION BY k ORDER BY t) AS s FROM (
                SELECT *, t - lag(t) OVER (PARTITION BY k ORDER BY t) AS gap FROM a))
        GROUP BY k, coalesce(s, 0)""",
    ),
    "interval": Kind(
        joins.interval(add, before="2s", after="3s", how="left"),
        """SELECT l.k, l.v + coalesce(r.v, 0), greatest(l.t, r.t) FROM a l LEFT JOIN b r
        ON l.k = r.k AND r.t BETWEEN l.t - 2000 AND l.t + 3000""",
        ("a", "b"),
    ),
    "inner interval": Kind(
        joins.interval(add, before="2s", after="3s"),
        """SELECT l.k, l.v + r.v, greatest(l.t, r.t) FROM a l JOIN b r
        ON l.k = r.k AND r.t BETWEEN l.t - 2000 AND l.t + 3000""",
        ("a", "b"),
    ),
    "as_of": Kind(
        joins.as_of(add, how="left"),
        "SELECT l.k, l.v + coalesce(r.v, 0), l.t FROM a l ASOF LEFT JOIN b r ON l.k = r.k AND l.t >= r.t",
        ("a", "b"),
    ),
    "timers": Kind(sum_until_due, tumbling_sql(DUE_MS), settings={"state": State(on_timer=write_due)}),
    "two windows": Kind(
        windows.tumbling("8s", lambda total, each: total + number(each), 0),
        tumbling_sql(8000, f"(SELECT k // 2 AS k, v, t FROM ({tumbling_sql(2000)}))"),
    ),
}


def source_of(name: str, partitions: int | None) -> Any:
    sources = [regroup(each, partitions=partitions) for each in KINDS[name].sources]
    if name == "two windows":  # both windows grow, and the second one follows the watermarks of the first
        first = regroup(sources, windows.tumbling("2s", agg.sum("v")), name="first")
        return regroup(first, halve, partitions=partitions)
    return sources


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("name", KINDS)
def test_a_growing_pipeline_equals_duckdb(name: str, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rng, kind = random.Random(f"{name} {seed}"), KINDS[name]
    monkeypatch.setattr(mover, "RECORDS_MAX", rng.choice([5, 1000]))
    rows: dict[str, list[tuple[int, int, int]]] = {each: [] for each in kind.sources}
    nodes: list[str] = []
    tasks: list[asyncio.Task[Any]] = []
    is_feeding = True

    async def feed() -> None:
        async with world.log("feeder") as log, log.producer() as producer:
            times: set[int] = (
                set()
            )  # equal times, and gaps of exactly the limit, would make results ambiguous
            while is_feeding:
                topic, key, value = rng.choice(kind.sources), rng.randrange(KEYS), rng.randrange(100)
                at = log._connected().runtime.wall_ms() - (0 if topic == "b" else rng.randrange(1000))
                if times.isdisjoint((at - 2000, at, at + 2000)):
                    times.add(at)
                    rows[topic].append((key, value, at))
                    data = json.dumps({"v": value, "value": value}).encode()
                    await producer.send(topic, data, b"%d" % key, timestamp_ms=at)
                await asyncio.sleep(rng.uniform(0.05, 0.4))

    async def work(node: str, partitions: int | None) -> None:
        settings = {"event_time": TIME, "batch_records": rng.choice([3, 500]), **QUICK, **kind.settings}
        await (
            world.log(node).process(source_of(name, partitions), "out", "g", kind.function, **settings).wait()
        )

    def replace_program(partitions: int | None, down_s: float = 0) -> None:
        assert not any(each.done() for each in tasks[-len(nodes) :]), [each.result() for each in tasks[-1:]]
        while nodes:
            world.loop.kill(nodes.pop())
        world.loop.run_for(down_s)
        for _ in range(rng.randint(1, 2)):
            nodes.append(f"worker-{len(tasks)}")
            tasks.append(world.loop.run_as(nodes[-1], work(nodes[-1], partitions)))

    with StateWorld(seed=seed) as world:
        for topic in kind.sources:
            world.ask(lambda log, topic=topic: log.create_topic(topic, 2))
        feeder = world.loop.run_as("feeder", feed())
        replace_program(1)
        for partitions in (2, 6):
            # After an outage, the program is killed while it catches up, so records wait between its stages.
            world.loop.run_for(rng.uniform(3, 6))
            replace_program(None, down_s=4)
            world.loop.run_for(rng.uniform(0.1, 1))
            with monkeypatch.context() as patch:
                interruption = Interruption(patch, rng.randint(1, 9))
                replace_program(partitions)
                for _ in range(400):
                    if not interruption.is_held:
                        world.loop.run_for(0.05)
            replace_program(rng.choice([None, partitions]))  # a rollback, or a restart
            world.loop.run_for(rng.choice([1, 15]))
        replace_program(6)
        world.loop.run_for(30)
        is_feeding = False
        # This is less than a plain producer's transaction timeout, for which a killed mover must not block.
        world.loop.run_for(40)  # idleness alone closes the last windows
        feeder.result()
        assert len(world.ask(lambda log: log.describe_topic("g.state")).partitions) == 6
        assert world.records("g.late") == []
        found = Counter(
            (int(each.key), number(each), None if name == "session" else each.timestamp_ms)
            for each in world.records()
        )
        assert found == rows_of_duckdb(rows, kind.sql)
