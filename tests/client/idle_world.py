"""A simulated cluster with the default expiry times, in which days pass quickly."""

import asyncio
from contextlib import contextmanager

from raftlog import aio
from raftlog.config import BrokerConfig
from simulator.environment.sim_cluster import SimCluster

HOUR, DAY = 3600, 86_400


class IdleWorld:
    """Production brokers, and asyncio clients in simulated processes that can be suspended."""

    def __init__(self, brokers=1, config=None, **options):
        config = BrokerConfig(internal_partitions=1, **(config or {}))
        self.cluster = SimCluster(1, brokers, config=config, **options)
        self.loop = self.cluster.loop
        self.loop._end = self.loop._steps_max = float("inf")
        self.loop.on_step = None
        self.cluster.start()
        self._logs = {}
        self.log = self.log_of("admin")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.cluster.close()

    def log_of(self, node):
        if node not in self._logs:
            self._logs[node] = aio.Log(self.cluster.bootstrap, lambda _: self.cluster.client(node))
        return self._logs[node]

    def run(self, work, node="admin"):
        return self.cluster.run(work, node=node, seconds=600)

    def call(self, function, node="app"):
        """Call a regular function in a simulated process."""

        async def call():
            return function()

        return self.run(call(), node)

    def start(self, work, node="app"):
        """Run a coroutine in the background, and return its task."""
        return self.call(lambda: asyncio.create_task(work), node)

    def wait(self, seconds):
        self.loop.run_for(seconds)

    def pass_days(self, days, step=DAY):
        """Let all clocks leap in steps. After each step, everything runs normally for some seconds."""
        for _ in range(round(days * DAY / step)):
            self.loop._now += step - 12
            self.wait(12)

    @contextmanager
    def suspended(self, node="app"):
        self.loop.pause(node)
        yield
        self.loop.resume(node)

    def topics(self, *names):
        for name in names:
            self.run(self.log.create_topic(name))

    def send(self, topic, *values, **more):
        async def send():
            async with self.log.producer() as producer:
                for value in values:
                    await producer.send(topic, value, **more)

        self.run(send())

    def values(self, topic):
        async def read():
            async with self.log.consumer(topic) as consumer:
                return [record.value async for record in consumer.records(until="end")]

        return self.run(read())

    def committed(self, group):
        """Return the group's committed offsets."""
        return [each.committed for each in self.run(self.log.describe_group(group)).offsets]
