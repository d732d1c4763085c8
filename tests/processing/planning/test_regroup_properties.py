"""Random pipelines with ``regroup`` give DuckDB's results while single stages are stopped or killed.

Every stream is a table of a key ``k``, a time ``t`` and a number ``v``, so that any two steps fit together.
"""

import asyncio
import random
from collections import Counter
from typing import Any

import pytest

from raftlog import aio
from raftlog.errors import RaftlogError, StateMismatch
from raftlog.processing.planning.stages import plan_stages
from raftlog.processing.sources.task_source import source_for
from tests.processing.planning.planning_kit import (
    KEYS,
    PARTITIONS,
    SETTINGS,
    TIME,
    choose_pipeline,
    number,
    rows_of_duckdb,
)
from tests.processing.stateful_stage.state_kit import StateWorld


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
