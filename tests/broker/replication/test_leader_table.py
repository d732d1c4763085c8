"""Brokers with Kafka listeners notify each other of the partitions that they lead."""

import asyncio

import pytest

from raftlog.broker.replication.leader_table import LeaderTable
from raftlog.config import BrokerConfig
from raftlog.net.rpc_peers import Addresses
from simulator.environment.loop import SimLoop
from tests.broker.broker_kit import World

ONE, TWO = b"1" * 16, b"2" * 16


def test_leader_changes_are_batched_and_sent_once() -> None:
    loop, sent = SimLoop(1), list[Addresses]()

    async def lead() -> None:
        table = LeaderTable(0, sent.append, lambda: None)
        table.learn(ONE, 0, 3, 0)
        await asyncio.sleep(1)
        assert sent == [], "a broker without a Kafka port should not announce its leaders"
        table.open(("h", 1), {})
        for partition in range(1000):
            table.learn(TWO, partition, 5, 0)
            table.learn(ONE, partition + 1, 5, 1)
        await asyncio.sleep(1)
        table.learn(TWO, 7, 5, 0)
        table.learn(TWO, 8, 4, 1)
        await asyncio.sleep(1)
        assert table.find(TWO, 8) == (5, 0)
        table.learn(TWO, 9, 6, 0)
        await asyncio.sleep(1)
        assert table.describe().leads == {ONE: {0: 3}, TWO: dict.fromkeys(range(1000), 5) | {9: 6}}

    task = loop.run_as("broker", lead())
    loop.run_until(task.done, 60.0)
    task.result()
    loop.close()
    assert [each.leads for each in sent] == [
        {ONE: {0: 3}},
        {TWO: dict.fromkeys(range(1000), 5)},
        {TWO: {9: 6}},
    ]
    assert {each.kafka for each in sent} == {("h", 1)}


@pytest.mark.slow
def test_a_leader_stays_cached_until_the_next_one_is_known() -> None:
    """Every broker caches the partition's leader, even if it has no replica of the partition or
    starts later.
    """
    with World(4, partitions=4, replication=3, config=BrokerConfig(kafka_port=9092)) as world:
        cluster = world.cluster

        def leaders(broker_id: int) -> list[tuple[int, int] | None]:
            table = world.broker(broker_id).leaders
            return [table.find(world.topic_id, partition) for partition in range(4)]

        def agree() -> bool:
            known = [leaders(broker_id) for broker_id in cluster.brokers]
            return None not in known[0] and all(each == known[0] for each in known)

        world.loop.run_until(agree, 10.0)
        before = leaders(0)
        assert before[0] is not None
        victim = before[0][1]
        cluster.kill_broker(victim)
        survivor = next(iter(cluster.brokers))
        assert leaders(survivor) == before
        world.loop.run_until(
            lambda: agree() and all(each and each[1] != victim for each in leaders(survivor)), 20.0
        )
        after = leaders(survivor)
        assert all(
            new is not None and new[0] >= old[0] for old, new in zip(before, after, strict=True) if old
        )
        cluster.start_broker(victim)
        cluster.exchange_addresses()
        world.loop.run_until(agree, 20.0)


def test_leaders_of_deleted_topics_are_forgotten_and_of_new_ones_are_not() -> None:
    loop = SimLoop(1)

    async def learn() -> None:
        table = LeaderTable(0, lambda _: None, lambda: None)
        table.learn(ONE, 0, 1, 1)
        table.forget_deleted([])  # The metadata does not have the topic yet.
        assert table.find(ONE, 0) == (1, 1)
        table.forget_deleted([ONE, TWO])
        table.forget_deleted([TWO])
        assert table.find(ONE, 0) is None
        # This message comes from a broker with older metadata.
        table.heard(1, 0, Addresses({}, ("h", 1), {ONE: {0: 2}}))
        assert table.find(ONE, 0) is None

    task = loop.run_as("broker", learn())
    loop.run_until(task.done, 60.0)
    task.result()
    loop.close()
