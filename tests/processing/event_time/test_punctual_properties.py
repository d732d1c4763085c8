"""No punctual record is late in a random pipeline, whatever happens to its brokers, workers and clocks.

Each run replays a backlog with outliers, loads sorted history into the idle pipeline, and then receives live
records. Nothing is drained, so only ``idle`` closes the last windows.

A second kind of run receives periodic uploads, and keeps a table of the latest result of each window.
"""

import asyncio
import itertools
import json
import random
from collections import Counter

import pytest

from raftlog import EventTime, Output, agg, regroup, windows
from raftlog.errors import RaftlogError, StateMismatch
from raftlog.restoring.empty_rewind import EmptyRewind
from simulator.environment.sim_cluster import broker_name
from tests.processing.planning.planning_kit import (
    KEYS,
    PARTITIONS,
    SETTINGS,
    choose_pipeline,
    number,
    rows_of_duckdb,
)
from tests.processing.stateful_stage.state_kit import StateWorld

DAY = 86_400_000
IDLE_S = 6
FAST_S = 15
TIME = EventTime("3s", idle=IDLE_S)
PRODUCERS = {f"{topic}-{number}": topic for topic in PARTITIONS for number in range(2)}


class Run:
    def __init__(self, world, rng):
        self.world, self.loop, self.rng = world, world.loop, rng
        self.pipeline = choose_pipeline(rng)
        self.rows = {name: [] for name in PARTITIONS}
        self.workers = []
        self.numbers = itertools.count()
        for name, count in PARTITIONS.items():
            world.ask(lambda log, name=name, count=count: log.create_topic(name, count))

    async def send(self, producer, topic, key, at):
        if topic == "prices" and any((key, at) == (k, t) for k, _, t in self.rows[topic]):
            return  # DuckDB would choose either of the two versions
        self.rows[topic].append((key, value := self.rng.randrange(100), at))
        await producer.send(topic, b"%d" % value, b"%d" % key, timestamp_ms=at)

    def start_worker(self):
        async def work():
            log, (sources, function, _) = self.world.log(node), self.pipeline
            while True:
                try:
                    await log.process(sources, "out", "g", function, **settings).wait()
                except RaftlogError as error:
                    if isinstance(error, StateMismatch) or not (error.fatal or error.retriable):
                        raise

        settings = SETTINGS | {"event_time": TIME, "batch_records": self.rng.choice([1, 7, 500])}
        self.workers.append(node := f"worker-{next(self.numbers)}")
        self.loop.run_as(node, work())

    async def write_backlog_with_outliers(self, log):
        times = itertools.count(self.loop.wall_ms() - 3 * DAY, 100)
        async with log.producer() as producer:
            odd = {(self.rng.randrange(4), topic, self.rng.randrange(KEYS)) for topic in "ab"}
            for each in itertools.product(range(5), PARTITIONS, range(KEYS)):
                await self.send(producer, *each[1:], next(times) + DAY * (each in odd))

    async def load_sorted_history(self, log):
        """Write chunks of a sorted file. The batches of one chunk arrive at different times."""
        rng, times = self.rng, itertools.count(self.loop.wall_ms() - DAY, 700)
        async with log.producer() as producer:
            for _ in range(3):
                topics, keys = rng.sample(list(PARTITIONS), 3), rng.sample(range(KEYS), rng.randint(1, KEYS))
                chunk = list(itertools.islice(times, 20))
                for topic in topics:
                    for at in chunk:
                        await self.send(producer, topic, rng.choice(keys), at)
                    await asyncio.sleep(rng.uniform(0.1, 0.2))
                await asyncio.sleep(rng.uniform(0, 2))

    async def produce(self, node, seconds, fast_ms):
        """Send live records, which wait in the producer's buffer during an outage."""
        rng, topic, end = self.rng, PRODUCERS[node], self.loop.time() + seconds
        keys = rng.sample(range(KEYS), rng.randint(1, KEYS))
        async with self.world.log(node) as log, log.producer() as producer:
            while self.loop.time() < end:
                await self.send(producer, topic, rng.choice(keys), self.loop.wall_ms() - rng.randrange(1000))
                if fast_ms:
                    await self.send(producer, topic, rng.choice(keys), self.loop.wall_ms() + fast_ms)
                await asyncio.sleep(rng.uniform(0.2, 1.5))

    def live(self, seconds, fault=lambda: None, fast_ms=0):
        topics = ["a", *self.rng.sample(["b", "prices"], self.rng.randint(1, 2))]
        nodes = [node for node, topic in PRODUCERS.items() if topic in topics]
        tasks = [self.loop.run_as(each, self.produce(each, seconds, fast_ms)) for each in nodes]
        self.loop.run_for(1)
        fault()
        self.loop.run_until(lambda: all(each.done() for each in tasks), 120)
        for each in tasks:
            each.result()
        self.loop.run_for(self.rng.choice([1, IDLE_S + 2]))

    def stop_broker(self):
        """Stop the broker for longer than ``idle``, and let the producers return after the workers."""
        cluster, rng = self.world.cluster, self.rng
        rng.choice([cluster.stop_broker, cluster.kill_broker])(0)
        self.loop.run_for(rng.choice([10, 35]))
        if rng.random() < 0.5:
            self.replace_worker(0)
        cluster.network.partition([broker_name(0)], list(PRODUCERS))
        cluster.start_broker(0)
        for node in rng.sample(list(PRODUCERS), len(PRODUCERS)):
            self.loop.run_for(rng.uniform(0.2, 0.6))
            cluster.network.heal(node)

    def replace_worker(self, after_s=8):
        self.loop.kill(self.workers.pop(self.rng.randrange(len(self.workers))))
        self.loop.run_for(after_s)
        self.start_worker()

    def suspend_worker(self):
        self.loop.pause(node := self.rng.choice(self.workers))
        self.loop.run_for(8)
        self.loop.resume(node)

    async def touch_all_partitions(self, log):
        """Bring every partition to the present. An outlier's window would otherwise stay open for a day."""
        async with log.producer() as producer:
            for topic, key in itertools.product(PARTITIONS, range(KEYS)):
                await self.send(producer, topic, key, self.loop.wall_ms())


@pytest.mark.parametrize("seed", [pytest.param(each, marks=pytest.mark.slow) for each in range(12)])
def test_no_punctual_record_is_late_and_every_window_closes(seed):
    with StateWorld(seed=seed) as world:
        world.loop.lift_limits()
        run = Run(world, rng := random.Random(seed))
        world.ask(run.write_backlog_with_outliers)
        for _ in range(rng.randint(1, 2)):
            run.start_worker()
        world.loop.run_for(IDLE_S + 8)
        world.ask(run.load_sorted_history)
        world.loop.run_for(4)
        run.live(6, fast_ms=FAST_S * 1000)  # a fast clock is only recognised while there is no backlog
        for fault in rng.sample([run.stop_broker, rng.choice([run.replace_worker, run.suspend_worker])], 2):
            run.live(12, fault)
        world.ask(run.touch_all_partitions)
        world.loop.run_for(IDLE_S + 20)
        assert world.records("g.late") == []
        results = Counter((int(each.key), number(each), each.timestamp_ms) for each in world.records())
        assert results == rows_of_duckdb(run.rows, run.pipeline.sql)


# -- periodic uploads ----------------------------------------------------------------------------------------

PERIOD_MS = 12_000
UPLOADS = 4


def score(records):
    """Stand in for a model. The key changes, so each partition of its topic has several writers."""
    return [Output(b'{"v":%d}' % number(each), b"%d" % (number(each) % KEYS)) for each in records]


class Uploads:
    """Each period's records arrive after it has ended.

    With final results, the uploads are sorted, and a short lateness and ``idle`` must be enough. With
    ``early="batch"``, they include stragglers and wrong clocks, and pass through a model.
    """

    def __init__(self, world, rng, is_early):
        self.world, self.loop, self.rng, self.is_early = world, world.loop, rng, is_early
        self.size_ms = rng.choice([2000, 6000]) if is_early else 2000
        self.rows, self.nodes, self.numbers = [], {}, itertools.count()
        self.begin_ms = self.loop.wall_ms() // PERIOD_MS * PERIOD_MS - PERIOD_MS
        self.source = rng.choice(["scored", regroup("scored")])
        for name, count in (("a", 3), ("scored", 2)):
            world.ask(lambda log, name=name, count=count: log.create_topic(name, count))

    def start(self, role):
        self.nodes[role] = node = f"{role}-{next(self.numbers)}"
        settings = SETTINGS | {"batch_records": self.rng.choice([3, 500])}
        if role == "model":
            settings |= {"event_time": None, "inherit_metadata": True, "batch_size": 3}
            function, names = score, ("a", "scored", "model")
        else:
            settings["event_time"] = EventTime("1h") if self.is_early else EventTime("1s", idle="3s")
            function = windows.hopping(
                f"{self.size_ms}ms", "2s", agg.sum("v"), early=self.is_early and "batch"
            )
            names = self.source, "out", "g"

        async def work():
            log = self.world.log(node)
            while True:
                try:
                    await log.process(*names, function, **settings).wait()
                except RaftlogError as error:
                    if isinstance(error, StateMismatch) or not (error.fatal or error.retriable):
                        raise

        self.loop.run_as(node, work())

    def upload(self, period):
        rng, begin_ms = self.rng, self.begin_ms + period * PERIOD_MS
        times = sorted(begin_ms + rng.randrange(PERIOD_MS) for _ in range(20))
        if self.is_early:
            times[rng.randrange(20)] += PERIOD_MS
            times += [rng.randrange(self.begin_ms - 600_000, begin_ms) for _ in range(3)]
        values = [rng.randrange(100) for _ in times]
        self.rows += [(value % KEYS, value, at) for value, at in zip(values, times, strict=True)]
        if self.is_early:
            rows = [(b"%d" % rng.randrange(9), b"%d" % v, at) for _, v, at in self.rows[-len(times) :]]
        else:
            rows = [(b"%d" % k, b'{"v":%d}' % v, at) for k, v, at in self.rows[-len(times) :]]
        self.world.write(rows, "a" if self.is_early else "scored")

    def disturb(self, period):
        """Upload a period's records while the model or a window's worker is down or falls behind."""
        role = self.rng.choice(list(self.nodes))
        if is_killed := self.rng.random() < 0.5:
            self.loop.kill(self.nodes[role])
        else:
            self.loop.pause(self.nodes[role])
        self.upload(period)
        self.loop.run_for(self.rng.choice([0.5, 6]))
        self.start(role) if is_killed else self.loop.resume(self.nodes[role])

    def rewind(self):
        async def run(log):
            await (await EmptyRewind.plan(log._connected(), "g")).run("earliest")

        roles = [each for each in self.nodes if each != "model"]
        for role in roles:
            self.loop.kill(self.nodes[role])
        self.loop.run_for(5)
        self.world.ask(run)
        for role in roles:
            self.start(role)

    def check(self, skipped=0):
        """Wait for a quiet moment, and compare a table of the results after the first ones with DuckDB's."""
        self.loop.run_for(PERIOD_MS / 1000 + 4)
        results = [(int(each.key), json.loads(each.value)) for each in self.world.records()]
        table = {(key, each["start"]): each["value"] for key, each in results[skipped:]}
        sql = f"""SELECT k, t // 2000 * 2000 - back, sum(v)::BIGINT
            FROM a, range(0, {self.size_ms}, 2000) AS steps(back) GROUP BY ALL"""
        assert Counter((*key, value) for key, value in table.items()) == rows_of_duckdb({"a": self.rows}, sql)
        assert self.world.records("g.late") == []
        return len(results)


@pytest.mark.slow
@pytest.mark.parametrize("is_early", [False, True], ids=["final", "updated"])
@pytest.mark.parametrize("seed", range(4))
def test_a_table_of_uploads_equals_duckdb_after_each_quiet_moment_and_after_a_rewind(seed, is_early):
    with StateWorld(seed=seed) as world:
        world.loop.lift_limits()
        run = Uploads(world, rng := random.Random(seed), is_early)
        for role in ["model"] * is_early + ["window", "second-window"][: rng.randint(1, 2)]:
            run.start(role)
        world.loop.run_for(1)
        for period in range(UPLOADS):
            rng.choice([run.upload, run.disturb, run.disturb])(period)
            written = run.check()
        run.rewind()
        run.check(skipped=written)
