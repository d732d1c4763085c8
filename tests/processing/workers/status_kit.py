"""Helpers that test_status.py shares with other tests."""

from __future__ import annotations

from raftlog.api.extension import cluster_of
from raftlog.broker.metrics.broker_metrics import BrokerSampler
from raftlog.client.admin.groups import GroupAdmin
from raftlog.client.admin.health import judge, survey_readers
from raftlog.client.admin.topics import Admin
from raftlog.config import BrokerConfig
from raftlog.telemetry.counters import Latency
from simulator.environment.sim_cluster import broker_name
from tests.client.group_kit import GROUP, TOPIC, GroupWorld


async def copy(record):
    return record.value


class World(GroupWorld):
    def __init__(self, brokers=1):
        super().__init__(2, brokers=brokers, config=BrokerConfig(internal_partitions=1))
        self.run(self.admin.create_topic("out"))

    def start(self, function=copy, group=GROUP, node="driver", **settings):
        async def start():
            return self.log(node).process(TOPIC, "out", group, function, **settings)

        return self.run(start(), node)

    def process_all(self, function=copy, group=GROUP, **settings):
        return self.run(self.start(function, group, until="end", **settings).wait(), "driver")

    def group(self, name=GROUP):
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
