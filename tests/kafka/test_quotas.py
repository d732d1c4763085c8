"""Tests in virtual time that native and Kafka clients are throttled to their quotas."""

import asyncio
import datetime
import itertools
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import pytest

from raftlog.config import BrokerConfig
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc_records import ProducePartition, ProduceRequest
from raftlog.security.client_quotas import (
    BURST_S,
    DATA_PAUSE_MAX_S,
    FETCHED,
    LOOP_TIME,
    PAUSE_MAX_S,
    PRODUCED,
)
from raftlog.security.quotas import QuotaKey
from raftlog.state.metadata_commands import SetQuota
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import RAW, TOPIC, World, batch
from tests.broker.users_kit import dial_as
from tests.kafka.kafka_kit import SimClient

RATE = 1_000_000
SECONDS = 10.0
BATCH = batch(b"x" * 50_000)
USERS: list[QuotaKey] = [("ann", None), ("ANONYMOUS", None)]
"""The quota keys of the native client and of the Kafka client in these tests."""


@pytest.fixture
def world() -> Iterator[World]:
    with World(1, replication=1, config=BrokerConfig(kafka_port=9092)) as world:
        world.loop.run_for(1.0)
        yield world


def limit(world: World, *keys: QuotaKey, **limits: float) -> None:
    """Set these limits for each of the quota keys."""
    broker = world.broker(0)
    for key in keys:
        world.cluster.run(broker.metadata.call(SetQuota(*key, limits)), node=broker_name(0))
    world.until(lambda: broker.server.quotas.is_set)
    world.loop.run_for(0.1)


class NativeClient:
    """A client of raftlog's own protocol. Its methods return the number of bytes written or read."""

    def __init__(self, world: World) -> None:
        self.connection: RpcConnection = dial_as(world)
        self._world = world

    async def produce(self) -> int:
        request = ProduceRequest([ProducePartition(self._world.topic_id, 0)])
        await self.connection.call(request, (BATCH,), timeout=30.0)
        return len(BATCH)

    async def fetch(self) -> int:
        request = self._world.fetch_request(bytes_max=8 << 20, partition_bytes_max=8 << 20)
        _, payload = await self.connection.call(request, timeout=30.0)
        return len(payload)


class KafkaClient(SimClient):
    """The Kafka counterpart of NativeClient. ``throttled_s`` is the longest throttle time in any response."""

    def __init__(self, world: World, name: str = RAW, client_id: str = "test") -> None:
        super().__init__(world.cluster, name)
        self._client_id = client_id
        self.throttled_s = 0.0
        world.cluster.run(self.connect(0), node=name)

    async def _ask(self, name: str, version: int, **values: Any) -> Any:
        response = await self.call(name, version, client_id=self._client_id, **values)
        self.throttled_s = max(self.throttled_s, response.throttle_time.total_seconds())
        (topic,) = response.responses
        return topic

    async def produce(self) -> int:
        topic = {"name": TOPIC, "partition_data": [{"index": 0, "records": BATCH}]}
        timeout = datetime.timedelta(seconds=30)
        topic = await self._ask("produce", 9, acks=-1, timeout=timeout, topic_data=[topic])
        assert topic.partition_responses[0].error_code.name == "none"
        return len(BATCH)

    async def fetch(self) -> int:
        partition = {"partition": 0, "fetch_offset": 0, "partition_max_bytes": 8 << 20}
        topic = {"topic": TOPIC, "partitions": [partition]}
        topic = await self._ask("fetch", 11, max_bytes=8 << 20, topics=[topic])
        return len(topic.partitions[0].records or b"")


async def repeat(step: Callable[[], Awaitable[int]], seconds: float = SECONDS) -> tuple[float, float]:
    """Repeat a request as fast as possible, and return the bytes per second and the longest request time.

    The first BURST_S seconds do not count towards the rate, because quotas allow an initial burst.
    """
    loop = asyncio.get_running_loop()
    begin, total, longest = loop.time() + BURST_S, 0, 0.0
    while (now := loop.time()) < begin + seconds:
        size = await step()
        longest = max(longest, loop.time() - now)
        if now >= begin:
            total += size
    return total / (loop.time() - begin), longest


def measure(world: World, step: Callable[[], Awaitable[int]]) -> tuple[float, float]:
    """Run :func:`repeat` in the simulated cluster, and return its result."""
    return world.cluster.run(repeat(step), node=RAW, seconds=60.0)


@pytest.mark.slow
@pytest.mark.parametrize("make", [NativeClient, KafkaClient])
def test_a_client_writes_and_reads_at_the_rate_of_its_quota(
    world: World, make: Callable[[World], NativeClient | KafkaClient]
) -> None:
    client = make(world)
    limit(world, *USERS, **{PRODUCED: RATE, FETCHED: 2 * RATE})
    written, longest = measure(world, client.produce)
    assert written == pytest.approx(RATE, rel=0.03)
    assert longest < PAUSE_MAX_S
    read, longest = measure(world, client.fetch)
    assert read == pytest.approx(2 * RATE, rel=0.03)
    assert longest < PAUSE_MAX_S
    if isinstance(client, KafkaClient):
        assert 0 < client.throttled_s <= PAUSE_MAX_S
    assert world.broker(0).server.quotas.throttled_s == pytest.approx(2 * (SECONDS + BURST_S), rel=0.2)


@pytest.mark.slow
def test_large_batches_keep_to_a_small_quota(world: World) -> None:
    """The quota is so small that one batch needs twice the longest delay allowed for a group member. A client
    outside any group must still be throttled to the quota.
    """
    client = KafkaClient(world)
    rate = len(BATCH) / (2 * PAUSE_MAX_S)
    limit(world, ("ANONYMOUS", None), **{PRODUCED: rate, FETCHED: rate})
    for step in (client.produce, client.fetch):
        done, _ = world.cluster.run(repeat(step, 60.0), node=RAW, seconds=90.0)
        assert done == pytest.approx(rate, rel=0.1)


@pytest.mark.parametrize("make", [NativeClient, KafkaClient])
@pytest.mark.slow
def test_others_are_not_slowed_down(
    world: World, make: Callable[[World], NativeClient | KafkaClient]
) -> None:
    greedy = make(world)
    modest = KafkaClient(world, "modest", "modest")
    limit(world, *((user, RAW) for user, _ in USERS), ("ANONYMOUS", "test"), **{PRODUCED: RATE})

    async def both() -> tuple[tuple[float, float], tuple[float, float]]:
        return await asyncio.gather(repeat(greedy.produce, 2.0), repeat(modest.produce, 0.1))

    (slow, _), (fast, longest) = world.cluster.run(both(), node=RAW, seconds=60.0)
    assert slow < 1.2 * RATE
    assert fast > 3 * RATE
    assert longest < 0.1
    assert not modest.throttled_s


def test_cluster_programs_are_limited_by_client_id_and_brokers_are_not_limited(world: World) -> None:
    batches = ProduceRequest([ProducePartition(world.topic_id, 0)])
    client, broker = world.dial(0), world.dial(0, "broker", as_broker=7, incarnation=1)
    limit(world, (None, ""), ("", None), **{PRODUCED: 1000.0, LOOP_TIME: 0.001})
    for connection, is_limited in ((client, True), (broker, False)):
        began = world.loop.time()
        for _ in range(3):
            world.call(connection, batches, (BATCH,))
        assert (world.loop.time() - began > PAUSE_MAX_S) == is_limited


@pytest.mark.parametrize(("is_member", "longest"), [(True, PAUSE_MAX_S), (False, DATA_PAUSE_MAX_S)])
def test_throttle_debt_persists_but_does_not_delay_other_requests_for_too_long(
    world: World, is_member: bool, longest: float
) -> None:
    """However far a client is over its quota, the delay of its other requests is capped. The cap is lower for
    a group member, whose heartbeats must arrive in time.
    """
    client = KafkaClient(world)
    limit(world, ("ANONYMOUS", None), **{PRODUCED: len(BATCH) / (2 * BURST_S)})

    async def use() -> list[float]:
        loop = asyncio.get_running_loop()
        times = []
        if is_member:
            await client.call("heartbeat", 4, group_id="g", member_id="m")
        await client.produce()
        for _ in range(8):
            began = loop.time()
            await client.call("api_versions", 0)
            times.append(loop.time() - began)
        began = loop.time()
        await client.produce()
        await client.call("api_versions", 0)
        return [*times, loop.time() - began]

    first, *others, last = world.cluster.run(use(), node=RAW, seconds=60.0)
    assert first == pytest.approx(longest, abs=0.1)
    assert max(others) < 0.1, (
        "after the first delay, requests that use no quota should get immediate responses"
    )
    assert last == pytest.approx(longest, abs=0.1)


@pytest.mark.parametrize("make", [NativeClient, KafkaClient])
def test_request_processing_time_is_limited(
    world: World, make: Callable[[World], NativeClient | KafkaClient], monkeypatch: pytest.MonkeyPatch
) -> None:
    client, quotas, ticks = make(world), world.broker(0).server.quotas, itertools.count()
    clock = quotas.clock
    # Each reading of the clock advances it by 10 ms.
    monkeypatch.setattr(quotas, "clock", lambda: clock() + 0.01 * next(ticks))
    limit(world, *USERS, **{LOOP_TIME: 1.0})

    async def ask() -> float:
        loop = asyncio.get_running_loop()
        for _ in range(20):
            await client.fetch()
        began = loop.time()
        await client.fetch()
        return loop.time() - began

    assert world.cluster.run(ask(), node=RAW, seconds=60.0) > 0.5
    if isinstance(client, KafkaClient):
        assert client.throttled_s > 0.5
        response = world.cluster.run(client.call("find_coordinator", 4, coordinator_keys=("g",)), node=RAW)
        assert response.throttle_time.total_seconds() > 0.5
