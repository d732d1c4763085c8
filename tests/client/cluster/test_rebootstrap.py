"""A client finds the cluster again when none of the known addresses answers."""

import asyncio

import pytest

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.connections import Bootstrap
from raftlog.errors import Closed, RequestTimeout
from raftlog.net.rpc_metadata import InitProducerRequest
from tests.client.fake_cluster import TOPIC, SimWorld


def test_client_looks_up_new_addresses_when_none_responds(world: SimWorld) -> None:
    world.cluster.create(TOPIC)
    asked = []

    async def refresh() -> Bootstrap:
        asked.append(world.loop.time())
        return world.cluster.bootstrap

    async def work() -> None:
        nowhere = Bootstrap("fake", "c1", world.cluster.bootstrap.secret, (("broker-0", 1), ("nowhere", 2)))
        client = ClusterClient(world.runtime("client"), nowhere, "client", refresh)
        assert (await client.topic(TOPIC, timeout=20)).name == TOPIC
        assert len(asked) == 1
        await client.close()

    world.run(work())


def test_leaders_are_found_at_new_addresses_after_all_hosts_vanish_silently(
    world: SimWorld,
) -> None:
    """Connections to a vanished host time out instead of being refused, and the lookup through Ray is
    slow.
    """
    world.cluster.create(TOPIC)

    async def refresh() -> Bootstrap:
        await asyncio.sleep(1.0)
        return world.cluster.bootstrap

    async def work() -> float:
        client = ClusterClient(world.runtime("client"), world.cluster.bootstrap, "client", refresh)
        topic = await client.topic(TOPIC, timeout=5)
        await client.seek_leader(topic.partitions[0])
        for broker_id, broker in world.cluster.brokers.items():
            world.network.power_cut(f"broker-{broker_id}")
            name = f"broker-{broker_id}b"
            await world.loop.run_as(name, broker.restart(world.runtime(name), name))
        for connection in client.connections.open_connections():
            connection.close()
        began = world.loop.time()
        connection = await client.seek_leader(topic.partitions[0])
        assert (connection.peer.broker_id, connection.peer.incarnation) == (0, 2)
        await client.close()
        return world.loop.time() - began

    assert world.run(work()) < 8


def test_silent_hosts_do_not_exceed_the_callers_timeout(world: SimWorld) -> None:
    """The search for other hosts continues in the background, so a later call finds them."""
    silent = world.cluster.bootstrap
    for broker_id, broker in world.cluster.brokers.items():
        world.network.power_cut(f"broker-{broker_id}")
        name = f"broker-{broker_id}b"
        world.run(broker.restart(world.runtime(name), name), node=name)

    async def refresh() -> Bootstrap:
        await asyncio.sleep(5.0)
        return world.cluster.bootstrap

    async def work() -> None:
        client = ClusterClient(world.runtime("client"), silent, "client", refresh)
        for ask in (
            client.topic(TOPIC, timeout=0.2),
            client.metadata(timeout=0.2),
            client.call_any(InitProducerRequest(), timeout=0.2),
        ):
            began = world.loop.time()
            with pytest.raises(RequestTimeout, match="broker-0:9092") as caught:
                await ask
            assert not caught.value.indeterminate
            assert world.loop.time() - began < 0.25
        await asyncio.sleep(15.0)
        assert client.connections.open_connections()
        await client.close()

    world.run(work())


def test_closing_ends_the_search_for_new_addresses(world: SimWorld) -> None:
    async def refresh() -> Bootstrap:
        return await asyncio.Future()

    async def work() -> None:
        nowhere = Bootstrap("fake", "c1", b"", (("nowhere", 1),))
        client = ClusterClient(world.runtime("client"), nowhere, "client", refresh)
        asking = asyncio.ensure_future(client.metadata([], timeout=30))
        await asyncio.sleep(5)
        assert not asking.done()
        await client.close()
        with pytest.raises(Closed):
            await asking

    world.run(work())


def test_address_that_now_belongs_to_another_broker_is_redialed_with_backoff(
    world: SimWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If all brokers use the same port, another broker may take over a dead leader's address. The client must
    not reconnect to it in a tight loop, because each connection requires a login.
    """
    world.cluster.create(TOPIC)

    async def work() -> int:
        client = ClusterClient(world.runtime("client"), world.cluster.bootstrap, "client")
        view = (await client.topic(TOPIC, timeout=5)).partitions[0]
        connection = await client.seek_leader(view)
        links, dials = client.connections.links, []
        links[view.leader].address = next(
            each.address for each in links.values() if each.broker_id != view.leader
        )
        register = client.connections._register_connection
        monkeypatch.setattr(
            client.connections, "_register_connection", lambda *args: dials.append(args) or register(*args)
        )
        connection.close()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(client.seek_leader(view), 10)
        await client.close()
        return len(dials)

    assert world.run(work()) < 100
