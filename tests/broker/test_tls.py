"""Requiring TLS on a running cluster switches all connections to TLS without disturbing clients."""

import asyncio

import pytest

from raftlog.broker.hosting.plaintext import BROKERS_S
from raftlog.client.producer.core import ProducerCore
from raftlog.config import ProducerConfig
from raftlog.errors import TlsRequired
from raftlog.net.connection import RpcConnection
from raftlog.net.handshake import LocalIdentity
from raftlog.state.metadata_commands import SetSecurity
from simulator.environment.sim_cluster import PORT, broker_name
from tests.broker.broker_kit import TOPIC, World


def set_tls(world: World, tls: str) -> None:
    broker_id = world.metadata_leader()
    world.cluster.run(
        world.broker(broker_id).metadata.call(SetSecurity({"tls": tls})), node=broker_name(broker_id)
    )


def refuses_plaintext(world: World, broker_id: int) -> bool:
    async def dial() -> None:
        local = LocalIdentity(world.cluster.plan.cluster_id, "client", client_id="open")
        runtime = world.cluster.runtime("open", "open")
        connection = await RpcConnection.open(
            runtime, broker_name(broker_id), PORT, local, world.cluster.plan.secret
        )
        connection.close()

    try:
        world.cluster.run(dial(), node="open")
    except TlsRequired:
        return True
    return False


@pytest.mark.slow_cases("0", "1")
@pytest.mark.parametrize("seed", range(2))
def test_requiring_tls_fails_no_send_and_changes_no_leader(seed: int) -> None:
    with World(3, partitions=6, seed=seed) as world:
        is_over = False

        async def produce() -> int:
            client, loop = world.cluster.client("app"), asyncio.get_running_loop()
            producer = ProducerCore(client, ProducerConfig(linger_ms=0), loop, loop.call_soon)
            await producer.load_topic(TOPIC, 60.0)
            sent = 0
            while not is_over:
                deliveries = [
                    producer.send(producer.accumulator.gate, TOPIC, b"x", None, (), each, None)
                    for each in range(6)
                ]
                await asyncio.gather(*deliveries)
                sent += len(deliveries)
                await asyncio.sleep(0.05)
            assert client.connections.uses_tls
            producer.sender.stop()
            await client.close()
            return sent

        task = world.loop.run_as("app", produce())
        end = world.loop.time() + 8  # Wait until the preferred leaders have taken over.
        world.until(lambda: world.loop.time() > end)
        terms = leader_terms(world)
        set_tls(world, "required")
        end = world.loop.time() + BROKERS_S + 5
        world.until(lambda: world.loop.time() > end)
        is_over = True
        world.until(task.done)
        assert task.result() > 100
        assert leader_terms(world) == terms
        assert all(
            each.is_private for broker in world.cluster.brokers.values() for each in broker.server.connections
        )


def wait_until_closed(world: World) -> None:
    world.until(lambda: all(each.server.tls.is_required for each in world.cluster.brokers.values()))
    assert refuses_plaintext(world, 0)


def leader_terms(world: World) -> dict[tuple[int, int], int]:
    brokers = world.cluster.brokers
    return {
        (number, each.node.id): each.node.term
        for number, broker in brokers.items()
        for each in broker.replicas
    }


@pytest.mark.slow
def test_a_cluster_still_requires_tls_while_it_restarts() -> None:
    with World(3) as world:
        set_tls(world, "required")
        wait_until_closed(world)
        end = world.loop.time() + 1  # Wait until the brokers have stored the setting on disk.
        world.until(lambda: world.loop.time() > end)
        for broker_id in range(3):
            world.cluster.kill_broker(broker_id)
        for broker_id in range(3):
            world.cluster.start_broker(broker_id)
            # The broker reads the TLS requirement from its own disk, before it has contacted any other
            # broker.
            assert refuses_plaintext(world, broker_id)
        world.leader()
        set_tls(world, "optional")
        world.until(lambda: not any(each.server.tls.is_required for each in world.cluster.brokers.values()))
        assert not refuses_plaintext(world, 0)


def test_a_broker_joins_a_cluster_that_requires_tls() -> None:
    with World(3) as world:
        set_tls(world, "required")
        wait_until_closed(world)
        assert refuses_plaintext(world, world.cluster.join_broker())
