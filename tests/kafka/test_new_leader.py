"""Tests for the responses that Kafka clients get from a newly elected leader."""

import datetime

from raftlog.config import BrokerConfig
from raftlog.raft.types import Role
from tests.broker.broker_kit import TOPIC, World, batch
from tests.kafka.kafka_kit import SimClient


def test_records_wait_until_a_new_leader_has_applied_its_no_op() -> None:
    with World(3, config=BrokerConfig(kafka_port=9092)) as world:
        old = world.leader()
        others = [each for each in world.cluster.brokers if each != old]
        replica = world.replica(old)
        replica.node.transfer_leadership(world.replica(others[0]).replica_id, world.broker(old).now_ms())
        world.broker(old).mark(replica)
        node = world.replica(others[0]).node
        world.until(lambda: node.role is Role.LEADER)
        world.isolate(others[0])
        world.loop.call_later(0.1, world.cluster.network.heal)
        partitions = [{"index": 0, "records": batch(b"v")}]
        topics = [{"name": TOPIC, "partition_data": partitions}]
        client = SimClient(world.cluster, "kafka")
        answer = client.ask(
            others[0], "produce", 9, acks=-1, timeout=datetime.timedelta(seconds=30), topic_data=topics
        )
        assert not node.serving
        response = world.cluster.run(answer, node="kafka")
        assert response.responses[0].partition_responses[0].error_code.name == "none"
