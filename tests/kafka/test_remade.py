"""Tests for Kafka clients whose topic or group is deleted and recreated under the same name."""

from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import pytest

from raftlog import aio
from raftlog.config import BrokerConfig
from tests.broker.broker_kit import TOPIC, World
from tests.broker.queues.queue_kit import put
from tests.kafka.kafka_kit import SimClient
from tests.kafka.share_kit import ACCEPT, GROUP, Member, set_group

SESSION = timedelta(seconds=10)


@pytest.fixture
def world() -> Iterator[World]:
    """Provide a single broker, which leads all partitions and coordinates all groups."""
    with World(1, config=BrokerConfig(kafka_port=9092, internal_partitions=1)) as world:
        world.cluster.invariants.expiry.deleted_groups.add(GROUP)
        yield world


def ask(world: World, name: str, version: int, **values: Any) -> Any:
    return world.cluster.run(SimClient(world.cluster, "app").ask(0, name, version, **values), node="app")


def replace_topic(world: World) -> None:
    async def replace() -> None:
        async with aio.Log(world.cluster.bootstrap, lambda _: world.cluster.client("other")) as log:
            await log.delete_topic(TOPIC)
            await log.create_topic(TOPIC)

    world.cluster.run(replace(), node="other")


def join(world: World) -> dict[str, Any]:
    """Join a classic group, and return the fields that identify the member in its commits."""
    ask(world, "find_coordinator", 3, key=GROUP)
    world.loop.run_for(2.0)
    values = {
        "group_id": GROUP,
        "protocols": [{"name": "range", "metadata": b""}],
        "session_timeout": SESSION,
        "rebalance_timeout": SESSION,
        "protocol_type": "consumer",
    }
    joined = ask(world, "join_group", 3, member_id="", **values)
    me = {"group_id": GROUP, "member_id": joined.member_id}
    shares = [{"member_id": joined.member_id, "assignment": b""}]
    synced = ask(world, "sync_group", 3, generation_id=joined.generation_id, assignments=shares, **me)
    assert not synced.error_code
    return me | {"generation_id_or_member_epoch": joined.generation_id}


def commit(world: World, member: dict[str, Any], offset: int) -> str:
    topics = [{"name": TOPIC, "partitions": [{"partition_index": 0, "committed_offset": offset}]}]
    return ask(world, "offset_commit", 7, topics=topics, **member).topics[0].partitions[0].error_code.name


def committed(world: World) -> int:
    topics = [{"name": TOPIC, "partition_indexes": [0]}]
    answer = ask(world, "offset_fetch", 7, group_id=GROUP, topics=topics)
    return answer.topics[0].partitions[0].committed_offset


@pytest.mark.slow
def test_member_of_a_deleted_group_does_not_belong_to_the_recreated_group(world: World) -> None:
    paused = join(world)
    assert commit(world, paused, 3) == "none"
    world.loop.run_for(2 * SESSION.seconds)
    assert not ask(world, "delete_groups", 2, groups_names=[GROUP]).results[0].error_code
    assert commit(world, paused, 4) != "none"
    successor = join(world)
    assert commit(world, paused, 4) == "unknown_member_id"
    assert committed(world) == -1
    assert commit(world, successor, 1) == "none"


@pytest.mark.slow
def test_offsets_are_deleted_with_their_topic(world: World) -> None:
    assert commit(world, join(world), 3) == "none"
    replace_topic(world)
    assert committed(world) == -1


def test_acknowledgement_for_a_deleted_topic_does_not_affect_the_recreated_topic(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_group(world, share_auto_offset_reset="earliest")
    put(world, 0, 2)
    ann, former = Member(world), world.topic_id
    assert ann.fetch().acquired == [(0, 1, 1)]
    replace_topic(world)
    put(world, world.leader(), 2)
    with monkeypatch.context() as patch:
        patch.setattr(World, "topic_id", former)
        assert ann.acknowledge({(0, 1): [ACCEPT]}) == "unknown_topic_id"
    assert Member(world).fetch().acquired == [(0, 1, 1)]


def test_recreated_share_group_starts_from_scratch(world: World) -> None:
    set_group(world, share_auto_offset_reset="earliest")
    put(world, 0, 2)
    ask(world, "find_coordinator", 3, key=GROUP)
    ann = Member(world)
    assert ann.fetch().acquired == [(0, 1, 1)]
    assert ann.acknowledge({(0, 0): [ACCEPT]}) == "none"

    def delete() -> str:
        return ask(world, "delete_groups", 2, groups_names=[GROUP]).results[0].error_code.name

    world.loop.run_for(60.0)
    assert delete() == "non_empty_group", (
        "the group should not be deletable while a paused member may still acknowledge"
    )
    ann.kill()
    world.loop.run_for(5.0)
    assert delete() == "none"
    set_group(world, share_auto_offset_reset="earliest")
    bob = Member(world)
    assert bob.fetch().acquired == [(0, 1, 1)]
    assert Member(world, member_id=ann.member_id).acknowledge({(1, 1): [ACCEPT]}, epoch=2) != "none"
    assert bob.acknowledge({(0, 1): [ACCEPT]}) == "none"
