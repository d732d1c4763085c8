"""Tests connections that never send a request, in virtual time."""

import asyncio

import pytest

from raftlog.config import BrokerConfig
from raftlog.kafka.connection import FIRST_REQUEST_TIMEOUT_S
from tests.broker.broker_kit import RAW, World
from tests.kafka.kafka_kit import SimClient, encode


class Watched(SimClient):
    """A client that records when its connection is lost."""

    is_lost = False

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_lost = True


@pytest.mark.quick_cases("nothing")
@pytest.mark.parametrize(
    ("sent", "closes"),
    [(b"", True), (encode("api_versions", 0)[:5], True), (encode("api_versions", 0), False)],
    ids=["nothing", "the beginning of a request", "a request"],
)
def test_a_connection_closes_if_no_request_ever_comes(sent: bytes, closes: bool) -> None:
    with World(1, replication=1, config=BrokerConfig(kafka_port=9092)) as world:
        client = Watched(world.cluster, RAW)

        async def connect() -> None:
            client._waiting = asyncio.get_running_loop().create_future()
            await client.connect(0)
            client._transport.write(sent)

        world.cluster.run(connect(), node=RAW)
        world.loop.run_for(FIRST_REQUEST_TIMEOUT_S / 2)
        assert not client.is_lost
        world.loop.run_for(20 * FIRST_REQUEST_TIMEOUT_S)
        assert client.is_lost == closes
