"""A random replay equals DuckDB, ends, and keeps few windows open.

Its partitions differ in density by a factor of 6. Several workers share them and are killed, and a
stage with more partitions is added and removed. A rate limit on the first stage makes the replay take virtual
time. With wrong dates among the records, waiting for other partitions makes no more records late.
"""

import itertools
import json
import random
from collections import Counter
from dataclasses import replace

import pytest

from raftlog import EventTime, agg, aio, regroup, windows
from raftlog.errors import RaftlogError, StateMismatch
from raftlog.processing.planning.stages import plan_stages
from raftlog.processing.sources.task_source import source_for
from raftlog.processing.stateful_stage.peers import Peers
from raftlog.processing.stored_state.layout import PROGRESS_KEY
from tests.processing.planning.planning_kit import SETTINGS, rows_of_duckdb
from tests.processing.stateful_stage.state_kit import StateWorld

MINUTE, MINUTES = 60_000, 300
YEAR = 365 * 24 * 60 * MINUTE
WINDOW = windows.tumbling("1m", agg.sum("v"))
NARROW = regroup("in", key="k", name="keyed")
WIDE = regroup(regroup("in", name="spread", partitions=4), key="k", name="keyed")
SQL = f"SELECT k, t // {MINUTE} * {MINUTE}, sum(v)::BIGINT FROM a GROUP BY ALL"
RATE = 30


class Replay:
    def __init__(self, world, rng):
        self.world, self.loop, self.rng = world, world.loop, rng
        self.rows, self.nodes, self.numbers = [], {}, itertools.count()
        self.densities = rng.sample([1, 6, rng.choice([1, 3])], 3)
        self.settings = SETTINGS | {"event_time": EventTime("1m")}

    def write(self, first, minutes, errors=()):
        """Write the records. In the sparse partitions, a few times in a row are wrong by each error."""
        for partition, density in enumerate(self.densities):
            times = range(first * MINUTE, (first + minutes) * MINUTE, int(MINUTE / density))
            rows = [
                (self.rng.randrange(2), self.rng.randrange(100), at + self.rng.randrange(MINUTE))
                for at in times
            ]
            for error in errors if density < max(self.densities) else ():
                start = self.rng.randrange(len(rows) // 4, len(rows) // 2)
                wrong = slice(start, start + self.rng.randint(2, 4))
                rows[wrong] = [(k, v, max(at + error, 0)) for k, v, at in rows[wrong]]
            self.rows += rows
            records = [(b"%d" % v, b'{"k":%d,"v":%d}' % (k, v), at) for k, v, at in rows]
            self.world.write(records, partition=partition)

    def start(self, stage):
        """Start a worker for one stage of the narrow pipeline."""
        work, function = plan_stages(NARROW, "out", "g", WINDOW, None, self.settings)[stage]
        if stage == 0:
            work = replace(
                work, config=work.config.model_copy(update={"rate_limit": RATE, "batch_records": 10})
            )

        async def run():
            log = self.world.log(node)
            while True:
                try:
                    await aio.Processing(log._connected(), work, function, source_for).wait()
                except RaftlogError as error:
                    if isinstance(error, StateMismatch) or not (error.fatal or error.retriable):
                        raise

        self.nodes[node := f"worker-{next(self.numbers)}"] = stage
        self.loop.run_as(node, run())

    def kill(self, node):
        self.loop.kill(node)
        return self.nodes.pop(node)

    def run_until(self, until, source):
        self.world.process(WINDOW, until, (source, "out", "g"), **self.settings)

    def results(self):
        found = [(int(each.key), json.loads(each.value)) for each in self.world.records()]
        return Counter((key, window["start"], window["value"]) for key, window in found)

    def most_open_minutes(self):
        """Return the most by which a committed record of the window's stage was ahead of its watermark."""
        stored = [
            json.loads(each.value) for each in self.world.records("g.state") if each.key == PROGRESS_KEY
        ]
        newest = [
            (each["watermark"], source["newest"]) for each in stored for source in each["inputs"].values()
        ]
        return max(at - max(watermark, 0) for watermark, at in newest) // MINUTE


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_a_replay_equals_duckdb_and_keeps_few_windows_open(seed):
    with StateWorld(partitions=3, seed=seed) as world:
        world.loop.lift_limits()
        run, workers = Replay(world, rng := random.Random(seed)), 1 + seed % 3
        for first, source in ((0, NARROW), (4, WIDE)):
            run.write(first, 4)
            run.run_until("end", source)
        run.write(8, MINUTES)
        for stage in [0] * workers + [1] * rng.randint(1, 2):
            run.start(stage)
        for _ in range(2):
            world.loop.run_for(rng.uniform(3, 8))
            run.start(run.kill(rng.choice(list(run.nodes))))
        world.loop.run_for(18)
        assert max(start for _, start, _ in run.results()) > 20 * MINUTE, "the windows have stopped closing"
        assert run.most_open_minutes() <= (40 if workers == 1 else 130)
        for node in list(run.nodes):
            run.kill(node)
        run.run_until("drain", NARROW)
        assert world.records("g.late") == []
        assert run.results() == rows_of_duckdb({"a": run.rows}, SQL)


def replay_with_outliers(seed, errors):
    """Return the times of the late records, after checking that all other records have counted."""
    with StateWorld(partitions=3, seed=seed) as world:
        world.loop.lift_limits()
        run = Replay(world, rng := random.Random(seed))
        run.write(0, MINUTES // 4, errors)
        for stage in [0] * (1 + seed % 3) + [1]:
            run.start(stage)
        world.loop.run_for(rng.uniform(6, 12))
        run.start(run.kill("worker-0"))
        world.loop.run_for(6)
        for node in list(run.nodes):
            run.kill(node)
        run.run_until("drain", NARROW)
        late = [each.timestamp_ms for each in world.records("g.late")]
        counted = [row for row in run.rows if row[2] not in late]
        assert run.results() == rows_of_duckdb({"a": counted}, SQL)
        return late


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "errors"), [(0, [YEAR]), (1, [YEAR]), (2, [-YEAR, YEAR, 2 * YEAR]), (3, [50 * MINUTE, -YEAR])]
)
def test_waiting_makes_no_more_records_late(seed, errors, monkeypatch):
    late = replay_with_outliers(seed, errors)
    assert set(late) <= {0}, "only records that are dated back may be late"
    monkeypatch.setattr(Peers, "align", lambda *_: None)
    assert len(late) <= len(replay_with_outliers(seed, errors))
