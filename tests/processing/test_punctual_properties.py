"""No punctual record is late in a random pipeline, whatever happens to its brokers, workers and clocks.

Each run replays a backlog with outliers, loads sorted history into the idle pipeline, and then receives live
records. Nothing is drained, so only ``idle`` closes the last windows.
"""

import asyncio
import itertools
import random
from collections import Counter

import pytest

from raftlog import EventTime
from raftlog.errors import RaftlogError, StateMismatch
from simulator.environment.sim_cluster import broker_name
from tests.processing.test_regroup_properties import (
    KEYS,
    PARTITIONS,
    SETTINGS,
    choose_pipeline,
    number,
    rows_of_duckdb,
)
from tests.processing.test_state import StateWorld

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
