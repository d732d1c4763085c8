"""Health and a metric report a topic whose producers send the same key to different partitions."""

import asyncio
import random

import pytest

from raftlog import aio
from raftlog.broker.metrics.broker_metrics import BrokerSampler
from raftlog.broker.partitions.mixed_partitioners import EVIDENCE_MS, _Evidence
from raftlog.client.admin.health import judge
from raftlog.client.admin.topics import Admin
from raftlog.telemetry.catalogue import MIXED_PARTITIONERS
from raftlog.telemetry.counters import Latency
from tests.broker.host_kit import Host

KEYS = [b"customer-%d" % number for number in range(300)]


@pytest.mark.quick_cases("rules0-True")
@pytest.mark.parametrize(
    ("rules", "is_mixed"),
    [
        (("murmur2_random", "consistent_random"), True),
        (("murmur2_random", "murmur2_random"), False),
        (("consistent_random", "consistent_random"), False),
    ],
)
def test_producers_with_different_rules_are_reported(rules, is_mixed) -> None:
    host = Host(brokers=1)
    broker = host.cluster.brokers[0]
    broker.partitioners.next_sample_ms = 0  # Enable sampling, as on a broker with a Kafka port.

    async def use():
        async with aio.Log(host.cluster.bootstrap, lambda _: host.client("app")) as log:
            await log.create_topic("orders", partitions=6)
            for rule in rules:
                async with log.producer(partitioner=rule) as producer:
                    await producer.send_batch("orders", KEYS, KEYS)
                await asyncio.sleep(1)
        client = host.client("app")
        health = judge(*await Admin(client).survey(10.0))
        await client.close()
        return [each for each in health.problems if each.kind == "partitioner"]

    async def sample():
        samples = BrokerSampler(broker, Latency(), 100).sample(0.0)
        return {tags: values for metric, values, tags in samples if metric is MIXED_PARTITIONERS}

    problems = host.cluster.run(use(), node="app")
    assert ["topic orders" in each.what for each in problems] == [True] * is_mixed
    assert host.cluster.run(sample(), node="broker-0")["orders",] == (is_mixed,)
    assert (
        broker.partitioners.topics(broker.image, host.cluster.run(now(broker), node="broker-0") + EVIDENCE_MS)
        == []
    )
    host.close()


async def now(broker) -> int:
    return broker.now_ms()


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize("partitions", [2, 3, 6, 50])
def test_partitions_that_producers_choose_themselves_are_not_reported(partitions: int) -> None:
    evidence, rng = _Evidence(partitions), random.Random(partitions)
    for number in range(20_000):
        evidence.add(b"key %d" % number, rng.randrange(partitions), 0)
        assert not evidence.is_mixed(0)
