"""Classic consumer groups on complete brokers, including long-running requests and coordinator failures."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

import pytest

from raftlog.broker.coordinators.classic_group_coordinator import (
    Joined,
    JoinRequest,
    MemberName,
    Phase,
    Synced,
    SyncRequest,
)
from raftlog.broker.coordinators.classic_groups import ClassicGroups
from raftlog.broker.coordinators.group_offsets import GroupRefusal
from raftlog.config import BrokerConfig
from raftlog.errors import GroupNotEmpty, NeedsUpgrade, NotLeader
from raftlog.net.rpc import DeleteOffsetsRequest, DescribeGroupsRequest, GroupOffset, GroupRow
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import TOPIC
from tests.broker.coordinators.coordination_kit import GROUP, CoordinatedWorld
from tests.broker.coordinators.test_classic_group_coordinator import subscription

T = TypeVar("T")


def assignment(*partitions: int) -> bytes:
    """Encode Kafka's ConsumerProtocolAssignment, version 0."""
    numbers = struct.pack(f">i{len(partitions)}i", len(partitions), *partitions)
    return struct.pack(">hih", 0, 1, len(TOPIC)) + TOPIC.encode() + numbers + struct.pack(">i", -1)


class ClassicWorld(CoordinatedWorld):
    """Sends requests of classic members to the group's coordinator."""

    def start(self, work: Callable[[ClassicGroups], Coroutine[Any, Any, T]]) -> asyncio.Task[T]:
        """Start a request on the coordinator, and return its task."""
        leader = self.leader_at(self.group_place)
        return self.loop.run_as(broker_name(leader), work(self.group_replica(leader).classic))

    def get(self, work: Callable[[ClassicGroups], Coroutine[Any, Any, T]]) -> T:
        """Run a request on the coordinator, and return its result."""
        return self.result(self.start(work))

    def result(self, task: asyncio.Task[T]) -> T:
        self.until(task.done)
        return task.result()

    def join(self, member_id: str = "") -> asyncio.Task[Joined]:
        name = MemberName(member_id)
        request = JoinRequest(
            GROUP,
            name,
            "c",
            "h",
            10_000,
            20_000,
            "consumer",
            {"range": subscription(TOPIC)},
            expects_member_id_first=False,
        )
        return self.start(lambda classic: classic.join(request))

    def sync(self, joined: Joined, **assignments: bytes) -> asyncio.Task[Synced]:
        request = SyncRequest(GROUP, MemberName(joined.member_id), joined.generation, assignments)
        return self.start(lambda classic: classic.sync(request))

    def form(self) -> tuple[Joined, Joined]:
        """Form a stable group of two members. The first is the leader and has partition 0, and the second has
        partition 1.
        """
        waiting = self.join(), self.join()
        one, two = self.result(waiting[0]), self.result(waiting[1])
        syncing = self.sync(two)
        assigned = {one.member_id: assignment(0), two.member_id: assignment(1)}
        assert self.result(self.sync(one, **assigned)).assignment == assignment(0)
        assert self.result(syncing).assignment == assignment(1)
        return one, two

    def heartbeat_classic(self, member: Joined) -> None:
        self.get(lambda classic: classic.heartbeat(GROUP, MemberName(member.member_id), member.generation))

    def commit_classic(self, member: Joined, position: int) -> None:
        offsets = [GroupOffset(self.topic_id, 0, position)]
        self.get(
            lambda classic: classic.commit(GROUP, MemberName(member.member_id), member.generation, offsets)
        )

    def row(self) -> GroupRow:
        answer = self.seek(self.group_place, DescribeGroupsRequest(*self.group_place, [GROUP]))[0]
        row: GroupRow = answer.groups[0]
        return row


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
def test_classic_groups_need_feature_level_2(monkeypatch: pytest.MonkeyPatch) -> None:
    with ClassicWorld() as world:
        leader = world.broker(world.leader_at(world.group_place))
        monkeypatch.setattr(leader.metadata.image, "feature_level", 1)
        with pytest.raises(NeedsUpgrade, match="level 2"):
            world.result(world.join())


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
