"""Clients refresh their metadata every few seconds. A refresh is cheap if nothing has changed."""

import pytest
from msgspec import structs

from raftlog.client.cluster.metadata_cache import MetadataCache, PartitionView
from raftlog.net.rpc_metadata import MetadataRequest, MetadataResponse
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import TOPIC, World


@pytest.mark.slow
def test_a_broker_returns_topics_only_if_something_has_changed() -> None:
    with World(brokers=3) as world:
        leader = world.leader()
        follower = next(each for each in range(3) if each != leader)
        connection = world.dial(follower)
        first: MetadataResponse = world.call(connection, MetadataRequest([TOPIC]))[0]
        assert len(first.topics) == 1
        again: MetadataResponse = world.call(connection, MetadataRequest([TOPIC], first.state))[0]
        assert (again.topics, again.unknown_topics, again.state) == ([], [], first.state)
        assert len(again.brokers) == 3
        world.isolate(leader)
        new = world.leader(but=leader)
        world.until(lambda: world.replica(follower).leader_broker == new)
        news: MetadataResponse = world.call(connection, MetadataRequest([TOPIC], first.state))[0]
        assert news.topics[0].partitions[0].leader == new


def test_a_rediscovered_leader_counts_as_a_change() -> None:
    """A follower loses contact with its leader, and then finds the same leader again. A client that was told
    in between that there is no leader needs the update.
    """
    with World(brokers=3) as world:
        leader = world.leader()
        follower = next(each for each in range(3) if each != leader)
        connection, replica = world.dial(follower), world.replica(follower)
        world.cluster.network.break_connections(broker_name(follower), broker_name(leader))
        world.until(lambda: replica.leader_broker is None)
        before: MetadataResponse = world.call(connection, MetadataRequest([TOPIC]))[0]
        assert before.topics[0].partitions[0].leader == -1
        world.until(lambda: replica.leader_broker == leader)
        after: MetadataResponse = world.call(connection, MetadataRequest([TOPIC], before.state))[0]
        assert after.topics[0].partitions[0].leader == leader


def test_a_leader_whose_broker_is_learned_late_counts_as_a_change() -> None:
    """A replica can learn its leader's replica id before it learns which broker hosts that replica."""
    with World(brokers=3) as world:
        leader = world.leader()
        follower = next(each for each in range(3) if each != leader)
        connection, replica = world.dial(follower), world.replica(follower)
        older = structs.replace(replica.assignment, replicas=replica.assignment.replicas[:0])
        newer = replica.assignment
        replica.assign(older)
        before: MetadataResponse = world.call(connection, MetadataRequest([TOPIC]))[0]
        assert before.topics[0].partitions[0].leader == -1
        replica.assign(newer)
        after: MetadataResponse = world.call(connection, MetadataRequest([TOPIC], before.state))[0]
        assert after.topics[0].partitions[0].leader == leader


@pytest.mark.slow
def test_a_client_learns_of_a_new_leader_without_further_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    merged: list[int] = []
    merge = MetadataCache.merge

    def count(self: MetadataCache, response: MetadataResponse) -> list[PartitionView]:
        merged.append(len(response.topics))
        return merge(self, response)

    with World(brokers=3, partitions=2) as world:
        leader = world.leader()

        async def connect() -> PartitionView:
            client = world.cluster.client("watcher")
            view = await client.partition(TOPIC, 0, timeout=10)
            await client.seek_leader(view)
            return view

        view = world.cluster.run(connect(), node="watcher")
        world.loop.run_for(25.0)
        monkeypatch.setattr(MetadataCache, "merge", count)
        world.loop.run_for(60.0)
        assert len(merged) >= 5
        assert not any(merged)
        world.cluster.kill_broker(leader)
        new = world.leader(but=leader)
        world.until(lambda: view.leader == new, 15.0)
