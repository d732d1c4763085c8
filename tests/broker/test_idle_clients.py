"""Only clients that produce or consume prevent a shutdown."""

import asyncio
from collections.abc import Iterator

import pytest

from raftlog.client.admin.topics import Admin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.producer.core import ProducerCore
from raftlog.config import ProducerConfig
from raftlog.net.activity import ACTIVE_S
from raftlog.net.rpc_records import FetchPartition, FetchRequest
from simulator.environment.sim_cluster import SimCluster

REPORT_S = 3


class World:
    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self.broker = cluster.brokers[0]
        self.client: ClusterClient = self.run(self._connect())

    async def _connect(self) -> ClusterClient:
        client = self.cluster.client("user")
        client.activity.start()
        await Admin(client).create_topic("orders", partitions=1, timeout=30)
        return client

    def run(self, work):
        return self.cluster.run(work, node="user", seconds=1000)

    def blocks_after(self, seconds: float) -> bool:
        """Let time pass, and return whether the client then prevents a shutdown."""
        self.run(asyncio.sleep(seconds))
        assert self.broker.client_ids() == ["user"]
        return self.broker.clients_preventing_shutdown() == ["user"]

    def keep_clients_out(self) -> None:
        async def call() -> None:
            self.broker.keep_clients_out(True)

        self.cluster.run(call(), node="broker-0")

    async def fetch(self, wait_ms: int) -> None:
        view = await self.client.partition("orders", 0, timeout=30)
        connection = await self.client.seek_leader(view)
        await connection.request(FetchRequest(wait_ms, 1000, [FetchPartition(view.topic_id, 0, 0)]))

    async def open_producer_and_work(self) -> ProducerCore:
        loop = asyncio.get_running_loop()
        producer = ProducerCore(self.client, ProducerConfig(), loop, loop.call_soon)
        await self.fetch(0)
        return producer


@pytest.fixture
def world() -> Iterator[World]:
    cluster = SimCluster(1, brokers=1)
    cluster.start()
    yield World(cluster)
    cluster.close()


def test_client_that_only_administers_is_idle(world: World) -> None:
    world.run(Admin(world.client).survey(10))
    assert not world.blocks_after(0)


def test_finished_read_task_is_idle_within_seconds(world: World) -> None:
    world.run(world.fetch(0))
    assert world.blocks_after(0)
    assert not world.blocks_after(REPORT_S)
    world.run(world.fetch(0))
    assert world.blocks_after(0), "a client that fetches again should prevent a shutdown again"


def test_long_poll_is_active(world: World) -> None:
    world.cluster.loop.run_as("user", world.fetch(30_000))
    assert world.blocks_after(29)
    assert not world.blocks_after(1 + REPORT_S)


def test_open_producer_is_active_until_it_is_closed_or_silent_for_a_minute(world: World) -> None:
    producer = world.run(world.open_producer_and_work())
    assert world.blocks_after(ACTIVE_S - 5)
    assert not world.blocks_after(10)
    world.run(world.fetch(0))
    assert world.blocks_after(REPORT_S)
    world.run(producer.leave())
    assert not world.blocks_after(REPORT_S)


@pytest.mark.slow
def test_stream_is_active_during_a_long_batch(world: World) -> None:
    class Stream:
        pass

    stream = Stream()
    world.client.activity.readers.add(stream)
    assert world.blocks_after(REPORT_S)
    assert world.blocks_after(5 * ACTIVE_S)
    del stream
    assert not world.blocks_after(REPORT_S)


def test_idle_client_cannot_write_while_the_cluster_is_saved(world: World) -> None:
    world.keep_clients_out()
    assert world.broker.clients_preventing_shutdown() == []
    world.run(asyncio.sleep(30))
    assert not world.client.connections.open_connections()


def test_client_that_was_active_when_the_save_began_prevents_it_even_after_finishing(world: World) -> None:
    """The client's connection stays open while the cluster is saved for a shutdown, so the client could still
    write.
    """
    world.run(world.fetch(0))
    world.keep_clients_out()
    assert world.blocks_after(REPORT_S)
