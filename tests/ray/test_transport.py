"""Tests for clients that can reach the brokers' actors, but not their ports."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import ray
from msgspec.structs import replace
from ray_nodes import all_caught_up, values_of
from waiting import PATIENCE_S, leader_of, until

import raftlog
from raftlog.actors.cluster.discovery import broker_actor
from raftlog.errors import ConfigError, ConnectionLost, RaftlogError
from raftlog.net.network import RealNetwork


@pytest.fixture
def no_ports(monkeypatch: pytest.MonkeyPatch) -> None:
    """Refuse every new TCP connection that raftlog opens from this process."""

    async def refuse(self: RealNetwork, factory: Any, host: str, port: int, **_options: Any) -> Any:
        raise ConnectionLost(f"cannot connect to {host}:{port}: a test forbids it")

    monkeypatch.setattr(RealNetwork, "connect", refuse)


@pytest.fixture
def through_actors(log: raftlog.Log, cluster_name: str, no_ports: None) -> Iterator[raftlog.Log]:
    through = raftlog.connect(cluster_name, transport="actor")
    yield through
    through.close()


def test_auto_falls_back_to_the_actor_transport_and_logs_it(
    log: raftlog.Log, cluster_name: str, no_ports: None, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.INFO, "raftlog.client"):
        auto = raftlog.connect(cluster_name, transport="auto")
    assert auto.transport == "actor"
    assert "reached over transport='actor'" in caplog.text
    assert raftlog.connect(cluster_name).transport == "actor", (
        "later connections of this process should use the actor transport too"
    )
    auto.create_topic("auto")
    with auto.producer() as producer:
        assert producer.send("auto", b"1").result(PATIENCE_S).offset == 0
    auto.close()


def test_auto_uses_streams_if_the_ports_are_reachable(
    log: raftlog.Log, cluster_name: str, caplog: pytest.LogCaptureFixture
) -> None:
    with (
        caplog.at_level(logging.INFO, "raftlog.client"),
        raftlog.connect(cluster_name, transport="auto") as auto,
    ):
        assert auto.transport == "streams"
    assert "reached over transport='streams'" in caplog.text


def test_unreachable_streams_suggest_the_actor_transport(
    log: raftlog.Log, cluster_name: str, no_ports: None
) -> None:
    # Use a new Log, because the fixture's already has open connections.
    streams = raftlog.Log(replace(log.bootstrap, transport="streams"))
    assert streams.transport == "streams"
    with pytest.raises(RaftlogError, match="transport='actor'"):
        streams.create_topic("nowhere", timeout=2.0)
    streams.close()
    with pytest.raises(ConfigError, match="pigeon"):
        raftlog.connect(cluster_name, transport="pigeon")  # type: ignore[arg-type]


def test_actor_transport_survives_a_broker_crash(
    log: raftlog.Log, cluster_name: str, through_actors: raftlog.Log
) -> None:
    through = through_actors
    through.create_topic("through", partitions=1)
    through.create_topic("copied", partitions=2)
    with through.producer(linger_ms=1) as producer:
        before = [producer.send("through", b"%d" % n) for n in range(500)]
        producer.flush()
        leader = leader_of(through, "through")
        during = [producer.send("through", b"%d" % n) for n in range(500, 1000)]
        ray.kill(broker_actor(cluster_name, leader))
        after = [producer.send("through", b"%d" % n) for n in range(1000, 1500)]
        producer.flush(timeout=PATIENCE_S)
    offsets = [delivery.result().offset for delivery in before + during + after]
    assert offsets == list(range(1500)), "the offsets should be in order, without gaps or duplicates"
    assert values_of(through, "through") == [b"%d" % n for n in range(1500)]
    until("all replicas have caught up", lambda: all_caught_up(through, "through"))

    done, victim = 0, None
    with (
        through.producer(transactional_id="copies") as producer,
        through.consumer("through", group="copiers") as consumer,
    ):
        while done < 1500:
            records = consumer.poll(timeout=PATIENCE_S, max_records=300)
            with producer.transaction() as txn:
                for record in records:
                    txn.send("copied", record.value)
                txn.send_offsets(consumer)
            done += len(records)
            if done >= 600 and victim is None:
                victim = leader_of(through, "through")
                ray.kill(broker_actor(cluster_name, victim))
    assert sorted(values_of(through, "copied"), key=int) == [b"%d" % n for n in range(1500)]
    assert not through.describe_group("copiers").members
    assert through.transport == "actor"
    until("all replicas have caught up", lambda: all_caught_up(through, "through"))


def test_large_values_through_actors(log: raftlog.Log, through_actors: raftlog.Log) -> None:
    large = bytes(range(256)) * (20 * 1024 * 4)
    through_actors.create_topic("large", config={"max_message_bytes": 32 * 1024 * 1024})
    with through_actors.producer() as producer:
        assert producer.send("large", large).result(PATIENCE_S).offset == 0
    assert values_of(through_actors, "large") == [large]


def test_pickled_log_keeps_its_transport(log: raftlog.Log, through_actors: raftlog.Log) -> None:
    through_actors.create_topic("pickled")

    @ray.remote(num_cpus=0)
    def produce(log: raftlog.Log) -> str:
        with log.producer() as producer:
            producer.send("pickled", b"1").result(PATIENCE_S)
        return log.transport

    assert ray.get(produce.remote(through_actors), timeout=PATIENCE_S) == "actor"
    assert values_of(through_actors, "pickled") == [b"1"]


def test_asyncio_api_works_over_the_actor_transport(
    log: raftlog.Log, cluster_name: str, no_ports: None
) -> None:
    async def main() -> None:
        async with await raftlog.aio.connect(cluster_name, transport="auto") as through:
            assert through.transport == "actor"
            await through.create_topic("asynchronous")
            async with through.producer() as producer:
                assert (await (await producer.send("asynchronous", b"1"))).offset == 0

    asyncio.run(main())


def test_brokers_count_clients_of_the_actor_transport(cluster_name: str, through_actors: raftlog.Log) -> None:
    through_actors.create_topic("counted")
    producer = through_actors.producer()
    producer.send("counted", b"x").result()
    brokers: Callable[[], Any] = lambda: through_actors.describe_cluster().brokers  # noqa: E731
    ids = {
        client
        for broker in brokers()
        for client in ray.get(
            broker_actor(cluster_name, broker.id).call.remote("clients"), timeout=PATIENCE_S
        )
    }
    producer.close()
    # The worker process of an earlier test may still count as active, so look only for this process.
    assert sum(f":{os.getpid()}:" in each for each in ids) == 1
