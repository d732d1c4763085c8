"""Clients that repeatedly request metadata for missing or forbidden topics are slowed down."""

import asyncio
from typing import Any

import pytest
from kio.schema.errors import ErrorCode

from raftlog.config import BrokerConfig
from raftlog.kafka.session import ERROR_RESPONSE_INTERVAL_S
from raftlog.security.acls import Operation, Resource
from raftlog.state.metadata_commands import SetSecurity
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import RAW, TOPIC, World
from tests.broker.users_kit import acl, set_acls
from tests.kafka.kafka_kit import SimClient

TIMES = 20


def seconds_for(world: World, *topics: str, code: ErrorCode) -> float:
    """Return how long TIMES consecutive Metadata requests take. Each must get ``code`` for the last topic."""
    client, wanted = SimClient(world.cluster, RAW), [{"name": name} for name in topics]

    async def ask() -> float:
        await client.connect(0)
        began = asyncio.get_running_loop().time()
        for _ in range(TIMES):
            answer: Any = await client.call("metadata", 5, topics=wanted, allow_auto_topic_creation=False)
            assert [each.error_code for each in answer.topics][-1] is code
        return asyncio.get_running_loop().time() - began

    took: float = world.cluster.run(ask(), node=RAW)
    return took


@pytest.mark.parametrize("names", [["secret"], [TOPIC, "secret"]])
def test_repeated_requests_for_unavailable_topics_are_throttled(names: list[str]) -> None:
    with World(1, config=BrokerConfig(kafka_port=9092)) as world:
        unhurried = (TIMES - 1) * ERROR_RESPONSE_INTERVAL_S
        missing = seconds_for(world, *names, code=ErrorCode.unknown_topic_or_partition)
        assert missing == pytest.approx(unhurried, rel=0.1)
        assert seconds_for(world, TOPIC, code=ErrorCode.none) < ERROR_RESPONSE_INTERVAL_S
        set_acls(world.cluster, acl(Operation.READ, Resource.TOPIC, TOPIC, principal="User:*"))
        refused = seconds_for(world, *names, code=ErrorCode.topic_authorization_failed)
        assert refused == pytest.approx(unhurried, rel=0.1)
        change = SetSecurity({"login": "required"})
        world.cluster.run(world.broker(0).metadata.call(change), node=broker_name(0))
        anonymous = seconds_for(world, *names, code=ErrorCode.topic_authorization_failed)
        assert anonymous == pytest.approx(unhurried, rel=0.1)
