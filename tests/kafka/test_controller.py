"""Tests metadata changes by Kafka clients when the response of the metadata leader is lost."""

from datetime import timedelta

import pytest

from raftlog.broker.replication.leader_router import LeaderRouter
from raftlog.config import BrokerConfig
from raftlog.errors import LeadershipLost
from raftlog.net.rpc_metadata import CreateTopicRequest, DeleteTopicRequest
from tests.broker.broker_kit import TOPIC, World
from tests.kafka.kafka_kit import SimClient

TIMEOUT = timedelta(seconds=10)


@pytest.fixture
def world():
    with World(3, config=BrokerConfig(kafka_port=9092)) as world:
        yield world


def lose_first_answer(monkeypatch, kind):
    """Drop the response to the first request of this kind. Return a list that records all such requests."""
    exchange, sent = LeaderRouter._exchange, []

    async def losing(router, broker_id, request, *arguments, **options):
        if isinstance(request, kind):
            sent.append(request)
        answer = await exchange(router, broker_id, request, *arguments, **options)
        if isinstance(request, kind) and len(sent) == 1:
            raise LeadershipLost("the answer is lost")
        return answer

    monkeypatch.setattr(LeaderRouter, "_exchange", losing)
    return sent


def ask(world, is_at_leader, name, version, **values):
    broker_id = (world.metadata_leader() + (not is_at_leader)) % 3
    asked = SimClient(world.cluster, "tool").ask(broker_id, name, version, timeout=TIMEOUT, **values)
    return world.cluster.run(asked, node="tool")


@pytest.mark.quick_cases("False")
@pytest.mark.parametrize("is_at_leader", [True, False])
def test_retried_topic_creation_does_not_report_already_exists(world, monkeypatch, is_at_leader):
    sent = lose_first_answer(monkeypatch, CreateTopicRequest)
    topics = [{"name": "new", "num_partitions": 1, "replication_factor": 3}]
    codes = [
        ask(world, is_at_leader, "create_topics", 5, topics=topics).topics[0].error_code for _ in range(2)
    ]
    assert [code.name for code in codes] == ["none", "topic_already_exists"]
    assert [request.exist_ok for request in sent[:2]] == [False, True]


@pytest.mark.quick_cases("False")
@pytest.mark.parametrize("is_at_leader", [True, False])
def test_retried_topic_deletion_does_not_report_unknown_topic(world, monkeypatch, is_at_leader):
    sent = lose_first_answer(monkeypatch, DeleteTopicRequest)
    answer = ask(world, is_at_leader, "delete_topics", 4, topic_names=[TOPIC])
    assert answer.responses[0].error_code.name == "none"
    assert len(sent) > 1
