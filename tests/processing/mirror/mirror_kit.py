"""A simulated cluster whose topic "in" mirrors a Kafka topic in memory."""

from unittest.mock import patch

from raftlog.client.admin import health
from raftlog.client.consumer import iteration
from raftlog.errors import RaftlogError
from simulator.environment.outside_kafka import SETTINGS, OutsideKafka
from tests.processing.stateful_stage.state_kit import StateWorld

GROUP = "raftlog.mirror.in"


async def copy_to_end(log, **options):
    return await (await log.mirror("in", SETTINGS, until="end", **options)).wait()


class MirrorWorld(StateWorld):
    def __init__(self, partitions=2, **options):
        super().__init__(partitions, **options)
        self.kafka = OutsideKafka(partitions)
        self.handles = {}
        self._written = 0

    def produce(self, count, partitions=None, at=None):
        """Append this many new numbers to each of Kafka's partitions."""
        for index in partitions or range(len(self.kafka.partitions)):
            for _ in range(count):
                self._written += 1
                self.kafka.partitions[index].append(b"%d" % self._written, at or self.loop.wall_ms(), b"k")

    def copy(self, **options):
        return self.ask(lambda log: copy_to_end(log, **options))

    def start_mirror(self, node="mirror", **options):
        """Run a mirror for a second, and return its task, whose result is the error that ends it."""

        async def work():
            async with self.log(node) as log:
                self.handles[node] = await log.mirror("in", SETTINGS, **options)
                try:
                    await self.handles[node].wait()
                except RaftlogError as error:
                    return error

        task = self.loop.run_as(node, work())
        self.loop.run_for(1)
        return task

    def originals(self):
        return [[record[4] for record in each.records] for each in self.kafka.partitions]

    def copies(self):
        """Return what has been copied so far. An ordinary read would wait for the whole first copy."""
        with patch.object(iteration, "wait_for_mirrors", autospec=True):
            records = self.records("in")
        found = [[] for _ in self.kafka.partitions]
        for record in records:
            found[record.partition].append(record.value)
        return found

    def group(self):
        return self.ask(lambda log: log.describe_group(GROUP))

    def problems(self, lag_max=100):
        async def judge(log):
            groups = [await log.describe_group(GROUP)]
            return health.judge(await log.describe_cluster(), [], groups, lag_max).problems

        return {each.kind: each.what for each in self.ask(judge)}
