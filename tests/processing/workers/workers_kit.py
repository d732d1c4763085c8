"""Simulated clusters for the tests of a processor's loop, and of the status that it reports."""

from typing import Any

from raftlog.api.extension import cluster_of
from raftlog.broker.metrics.broker_metrics import BrokerSampler
from raftlog.client.admin.groups import GroupAdmin
from raftlog.client.admin.health import judge, survey_readers
from raftlog.client.admin.topics import Admin
from raftlog.client.work.work import ProcessStats
from raftlog.config import BrokerConfig
from raftlog.record.types import Record
from raftlog.telemetry.counters import Latency
from simulator.environment.sim_cluster import broker_name
from tests.client import group_kit
from tests.client.group_kit import GroupWorld
from tests.client.transaction_kit import OTHER, PARTITIONS, TOPIC, TransactionWorld

# -- the loop ------------------------------------------------------------------------------------------------

GROUP = "workers"


def upper(record: Record) -> bytes:
    """Return the record's value in angle brackets. Most of these tests process with this function."""
    return b"<%s>" % record.value


def expected(count: int) -> list[bytes]:
    return sorted(b"<%d>" % number for number in range(count))


class ProcessWorld(TransactionWorld):
    """A simulated cluster with helpers to fill TOPIC with numbers and process it into OTHER."""

    def fill(self, count: int) -> None:
        """Write the numbers 0 to ``count - 1``, round-robin across the partitions."""

        async def fill() -> None:
            async with self.log() as log, log.producer() as producer:
                for number in range(count):
                    await producer.send(TOPIC, b"%d" % number, key=b"k", partition=number % PARTITIONS)

        self.run(fill())

    async def write(self, partition: int) -> None:
        """Write one record to the partition."""
        async with self.log() as log, log.producer() as producer:
            await producer.send(TOPIC, b"0", partition=partition)

    def process(self, function: Any = upper, **settings: Any) -> ProcessStats:
        """Process the source topic to its end, and return the statistics."""

        async def work() -> ProcessStats:
            async with self.log() as log:
                return await log.process(TOPIC, OTHER, GROUP, function, until="end", **settings).wait()

        return self.run(work())

    def start(self, node: str, function: Any = upper, **settings: Any) -> None:
        """Start a worker that runs indefinitely in the simulated process ``node``. Its errors fail the
        test.
        """

        async def work() -> None:
            async with self.log(node) as log:
                await log.process(TOPIC, OTHER, GROUP, function, **settings).wait()

        self.loop.run_as(node, work())

    def records(self, topic: str) -> list[Record]:
        """Return the committed records of a topic."""

        async def work() -> list[Record]:
            async with self.log("reader") as log, log.consumer(topic) as consumer:
                return [record async for record in consumer.records(until="end")]

        return self.run(work(), node="reader")

    def lag(self) -> int:
        """Return the group's lag, summed over all partitions."""

        async def work() -> int:
            async with self.log("reader") as log:
                group = await log.describe_group(GROUP)
                return sum(each.lag or 0 for each in group.offsets)

        return self.run(work(), node="reader")

    def until_done(self, count: int) -> None:
        """Wait until the output topic has ``count`` distinct values."""
        for _ in range(200):
            if len(set(self.read(OTHER))) >= count:
                return
            self.loop.run_for(1.0)
        raise AssertionError(f"only {len(set(self.read(OTHER)))} of {count} values reached the output topic")


STEPS = ("polled", "transformed", "sent", "committed")


# -- the status ----------------------------------------------------------------------------------------------


async def copy(record):
    return record.value


class StatusWorld(GroupWorld):
    def __init__(self, brokers=1):
        super().__init__(2, brokers=brokers, config=BrokerConfig(internal_partitions=1))
        self.run(self.admin.create_topic("out"))

    def start(self, function=copy, group=group_kit.GROUP, node="driver", **settings):
        async def start():
            return self.log(node).process(TOPIC, "out", group, function, **settings)

        return self.run(start(), node)

    def process_all(self, function=copy, group=group_kit.GROUP, **settings):
        return self.run(self.start(function, group, until="end", **settings).wait(), "driver")

    def group(self, name=group_kit.GROUP):
        return self.run(self.admin.describe_group(name))

    def survey(self):
        async def survey():
            return await Admin(cluster_of(self.admin)).survey(5)

        return self.run(survey())

    def health(self):
        cluster, topics = self.survey()

        async def check():
            client = cluster_of(self.admin)
            groups, queues, letters = await survey_readers(
                client, cluster, await GroupAdmin(client).describe_all(topics), 5
            )
            return judge(cluster, topics, groups, queues=queues, dead_letters=letters)

        return self.run(check())

    def kinds(self):
        return [each.kind for each in self.health().problems]

    def metric(self, metric):
        async def sample(broker):
            sampler = BrokerSampler(broker, Latency(), 1000)
            await sampler.refresh()
            return {each.tags: each.values[0] for each in sampler.sample(0) if each.metric is metric}

        found = {}
        for broker_id, broker in self.cluster.brokers.items():
            found |= self.run(sample(broker), broker_name(broker_id))
        return found

    def restart(self):
        for broker_id in list(self.cluster.brokers):
            self.cluster.kill_broker(broker_id)
        self.cluster.start_all()
        self.loop.run_for(10)
