"""The event loop hashes keys in bulk. Each record must still go where ``send`` would have put it."""

from random import Random

import pytest

from raftlog.record import partitioner
from raftlog.record.partitioner import DefaultPartitioner
from tests.client.fake_cluster import TOPIC
from tests.processing.stateful_stage.state_kit import StateWorld


@pytest.mark.parametrize("rule", ["murmur2_random", "consistent_random"])
@pytest.mark.parametrize("cache_max", [20, 65_536])
def test_every_partition_gets_its_records_in_the_order_of_sending(world, monkeypatch, rule, cache_max):
    monkeypatch.setattr(partitioner, "_CACHE_KEYS_MAX", cache_max)
    topics = {TOPIC: world.cluster.create(TOPIC, 5), "other": world.cluster.create("other", 3)}
    random, sent = Random(1), []
    for _ in range(300):
        key = random.choice(
            [None, b"", b"k%d" % random.randrange(9), random.randbytes(random.randrange(1, 9))]
        )
        sent.append((random.choice(list(topics)), key, random.choice([None, None, None, 2])))

    async def work():
        async with world.log() as log, log.producer(partitioner=rule, batch_bytes=1024) as producer:
            deliveries = [
                await producer.send(topic, b"%d" % number, key, partition=partition)
                for number, (topic, key, partition) in enumerate(sent)
            ]
            return [await each for each in deliveries]

    placed, one_by_one = world.run(work()), DefaultPartitioner(random, rule)
    for (topic, key, partition), where in zip(sent, placed, strict=True):
        if partition is None and one_by_one.is_key(key):
            partition = one_by_one.partition(key, len(topics[topic]))
        assert partition in (None, where.partition)
    for topic, partitions in topics.items():
        for index, stored in enumerate(partitions):
            expected = [
                (each.offset, n)
                for n, each in enumerate(placed)
                if (each.topic, each.partition) == (topic, index)
            ]
            assert [(each.offset, int(each.value)) for each in stored.records()] == expected


@pytest.mark.slow
def test_a_key_keeps_the_partition_that_it_had_when_it_was_sent():
    keys = [b"%d" % number for number in range(40)]

    async def work(log):
        async with log.producer() as producer:
            await producer.send("in", b"")
            await log.add_partitions("in", 6, allow_key_reorder=True)
            await producer._core.load_topic("in", 10, partition=7)
            views = producer._core.route("in").topic.partitions
            added, views[2:] = views[2:], []
            before = [await producer.send("in", b"", key) for key in keys]
            views += added  # The producer learns of the new partitions while those records are in its inbox.
            after = [await producer.send("in", b"", key) for key in keys]
            return [[(await each).partition for each in some] for some in (before, after)]

    with StateWorld(partitions=2) as world:
        assert world.ask(work) == [DefaultPartitioner(Random()).partitions(keys, count) for count in (2, 8)]
