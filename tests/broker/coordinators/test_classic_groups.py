"""Classic consumer groups on complete brokers, including long-running requests and coordinator failures."""

import pytest

from raftlog.broker.coordinators.classic_group_coordinator import MemberName, Phase
from raftlog.broker.coordinators.group_offsets import GroupRefusal
from raftlog.config import BrokerConfig
from raftlog.errors import GroupNotEmpty, NotLeader
from raftlog.net.rpc_groups import DeleteOffsetsRequest
from tests.broker.broker_kit import TOPIC
from tests.broker.coordinators.coordination_kit import GROUP, ClassicWorld


@pytest.mark.slow
def test_a_classic_group_shares_partitions_and_commits() -> None:
    with ClassicWorld(partitions=2) as world:
        one, two = world.form()
        world.heartbeat_classic(two)
        world.commit_classic(one, 17)
        assert world.offsets() == {0: 17}
        row = world.row()
        assert (row.protocol, row.state, row.assignor, row.epoch) == ("classic", "stable", "range", 1)
        assert [(each.topics, each.assigned) for each in row.members] == [
            ((TOPIC,), {world.topic_id: (0,)}),
            ((TOPIC,), {world.topic_id: (1,)}),
        ]
        world.join()
        world.pass_time(0.1)
        assert world.row().state == "reconciling"


def test_only_members_change_the_offsets_of_a_classic_group() -> None:
    with ClassicWorld(partitions=2) as world:
        one, _ = world.form()
        with pytest.raises(GroupNotEmpty):
            world.commit(5)
        request = DeleteOffsetsRequest(*world.group_place, GROUP, [(world.topic_id, 0)])
        with pytest.raises(GroupNotEmpty):
            world.seek(world.group_place, request)
        names = [MemberName(each.member_id) for each in one.members]
        world.get(lambda classic: classic.leave(GROUP, names))
        world.commit(5)
        assert world.offsets() == {0: 5}
        world.heartbeat("native")
        assert world.row().protocol == "consumer"


@pytest.mark.slow
@pytest.mark.parametrize("how", ["kill", "cut off"])
def test_a_classic_group_survives_its_coordinator(how: str) -> None:
    with ClassicWorld(partitions=2) as world:
        one, two = world.form()
        world.commit_classic(one, 17)
        world.pass_time(8.0)
        victim = world.leader_at(world.group_place)
        waiting = world.join()
        world.pass_time(0.05)
        if how == "kill":
            world.cluster.kill_broker(victim)
        else:
            world.isolate(victim)
        world.leader_at(world.group_place, but=victim)
        if how == "cut off":
            world.until(lambda: world.group_replica(victim).staged is None)
            with pytest.raises(NotLeader):
                world.result(waiting)
        world.pass_time(8.0)
        world.heartbeat_classic(one)
        world.heartbeat_classic(two)
        world.commit_classic(two, 18)
        assert world.offsets() == {0: 18}
        world.pass_time(11.0)
        with pytest.raises(GroupRefusal) as caught:
            world.heartbeat_classic(one)
        assert caught.value.reason == "unknown_member_id", (
            "sessions should also expire on the new coordinator"
        )


def test_a_request_that_is_cancelled_leaves_no_member() -> None:
    with ClassicWorld(partitions=2) as world:
        leader = world.leader_at(world.group_place)
        classic = world.group_replica(leader).classic
        joining = world.join()
        world.pass_time(0.01)
        assert classic.describe(world.group_replica(leader).machine, GROUP)[0] is Phase.JOINING
        assert classic.is_rebalancing(GROUP)
        joining.cancel()
        world.pass_time(0.01)
        assert classic.describe(world.group_replica(leader).machine, GROUP) == (Phase.EMPTY, None)


@pytest.mark.slow
def test_offsets_expire_only_after_the_last_classic_member_has_left() -> None:
    with ClassicWorld(partitions=2, config=BrokerConfig(offsets_retention_ms=60_000)) as world:
        members = world.form()
        world.commit_classic(members[0], 17)
        for _ in range(30):
            world.pass_time(5.0)
            for each in members:
                world.heartbeat_classic(each)
        assert world.offsets() == {0: 17}
        world.pass_time(90.0)
        assert world.offsets() == {}
        replica = world.group_replica(world.leader_at(world.group_place))
        assert not replica.machine.groups
