"""Groups that switch protocol while they have members, tested on complete brokers. When a member of the other
protocol joins, the coordinator takes over assignment for the classic members. The group becomes classic again
when the last such member leaves.
"""

import asyncio
import struct
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

import pytest

from raftlog.broker.coordinators.classic_group_coordinator import Joined, JoinRequest, MemberName, SyncRequest
from raftlog.broker.coordinators.consumer_protocol import assigned_partitions
from raftlog.broker.coordinators.group_offsets import GroupRefusal
from raftlog.broker.coordinators.heartbeat_steps import OwnedPartitions
from raftlog.client.admin.topics import Admin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.errors import GroupNotEmpty, StaleMember
from raftlog.net.rpc_groups import LEAVE_EPOCH, GroupHeartbeatResponse
from raftlog.state.groups import keys_of
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import TOPIC
from tests.broker.coordinators.coordination_kit import GROUP, ClassicWorld, assignment, subscription

PARTITIONS = 4
SESSION_MS, REBALANCE_MS = 10_000, 20_000


def owning(partitions: Iterable[int]) -> bytes:
    """Encode a subscription of version 1, which lists the partitions that the member owns."""
    numbers = sorted(partitions)
    owned = struct.pack(f">i{len(numbers)}i", len(numbers), *numbers)
    name = struct.pack(">h", len(TOPIC)) + TOPIC.encode()
    return struct.pack(">h", 1) + subscription(TOPIC)[2:] + struct.pack(">i", 1) + name + owned


@dataclass(eq=False)
class Classic:
    """A classic group member. As in a real client, its assignor determines whether it keeps its partitions
    during a rebalance.
    """

    world: ClassicWorld
    assignor: str = "range"
    instance_id: str | None = None
    member_id: str = ""
    generation: int = -1
    is_guest: bool = False
    reads: set[int] = field(default_factory=set)

    @property
    def name(self) -> MemberName:
        return MemberName(self.member_id, self.instance_id)

    def ask_to_join(self, **protocols: bytes) -> asyncio.Task[Joined]:
        if self.assignor != "cooperative-sticky":
            self.reads.clear()
        mine = {self.assignor: owning(self.reads)}
        request = JoinRequest(
            GROUP, self.name, "c", "h", SESSION_MS, REBALANCE_MS, "consumer", protocols or mine, False
        )
        return self.world.start(lambda classic: classic.join(request))

    def join(self) -> None:
        """Join and sync. This works only if the rebalance waits for no other classic member."""
        joined = self.world.result(self.ask_to_join())
        self.member_id, self.generation = joined.member_id, joined.generation
        self.is_guest = not joined.leader
        share = {each.member_id: assignment(*range(PARTITIONS)) for each in joined.members}
        assert len(share) < 2
        request = SyncRequest(GROUP, self.name, self.generation, share, "consumer", self.assignor)
        synced = self.world.get(lambda classic: classic.sync(request))
        self.reads = set(assigned_partitions(synced.assignment).get(TOPIC, ()))

    def refusal(self) -> str:
        """Send a heartbeat, and return the reason for its rejection, or an empty string if it is accepted."""
        try:
            self.world.get(lambda classic: classic.heartbeat(GROUP, self.name, self.generation))
        except GroupRefusal as refused:
            return str(refused.reason)
        return ""

    def beat(self) -> None:
        """Send a heartbeat, and rejoin if a rebalance is in progress."""
        refusal = self.refusal()
        if refusal:
            assert refusal == "rebalance_in_progress"
            self.join()

    def leave(self) -> None:
        (refused,) = self.world.get(lambda classic: classic.leave(GROUP, [self.name]))
        assert refused is None


@dataclass(eq=False)
class Native:
    """A member that uses raftlog's own protocol."""

    world: ClassicWorld
    name: str = "native"
    epoch: int = 0
    revision: int = 0
    reads: set[int] = field(default_factory=set)

    def beat(self) -> None:
        answer = self.world.heartbeat(self.name, self.epoch, self.revision)
        self.epoch, self.revision = answer.member_epoch, answer.revision
        if answer.assigned is not None:
            self.reads = {partition for _, partition in keys_of(answer.assigned)}

    def leave(self) -> None:
        self.world.heartbeat(self.name, LEAVE_EPOCH)


def settle(*members: Classic | Native) -> None:
    """Send rounds of heartbeats, and check that the partitions end up evenly shared and never have two
    readers.
    """
    for _ in range(12):
        for member in members:
            member.beat()
            reads = [partition for each in members for partition in each.reads]
            assert len(reads) == len(set(reads)), "a partition has two readers"
    assert sorted(reads) == list(range(PARTITIONS))
    assert max(len(each.reads) for each in members) <= -(-PARTITIONS // len(members))


def static_heartbeat(
    world: ClassicWorld, member_id: str, instance_id: str, epoch: int = 0
) -> GroupHeartbeatResponse:
    """Send the heartbeat of a static member that uses the KIP-848 protocol."""

    async def ask() -> GroupHeartbeatResponse:
        answered: asyncio.Future[GroupHeartbeatResponse] = asyncio.get_running_loop().create_future()

        def done(answer: Any, error: Exception | None) -> None:
            answered.set_exception(error) if error is not None else answered.set_result(answer)

        request = world.heartbeat_request(member_id, epoch)
        replica.heartbeat(request, "h", None, done, OwnedPartitions(frozenset()), instance_id)
        return await answered

    leader = world.leader_at(world.group_place)
    replica = world.group_replica(leader)
    return world.result(world.loop.run_as(broker_name(leader), ask()))


def grow(world: ClassicWorld, partitions: int) -> None:
    """Increase the topic's number of partitions to ``partitions``."""

    async def work() -> None:
        client = ClusterClient(world.cluster.runtime("admin", "admin"), world.cluster.bootstrap, "admin")
        await Admin(client).add_partitions(TOPIC, partitions - PARTITIONS, allow_key_reorder=True)
        await client.close()

    world.cluster.run(work(), node="admin")


@pytest.mark.slow
@pytest.mark.parametrize("assignor", ["range", "cooperative-sticky"])
def test_a_group_changes_its_protocol_and_back(assignor: str) -> None:
    with ClassicWorld(partitions=PARTITIONS) as world:
        one = Classic(world, assignor)
        one.join()
        world.commit_classic(Joined(one.generation, "", "", "", one.member_id), 17)
        assert world.row().protocol == "classic"
        native = Native(world)
        native.beat()
        assert native.reads == set(), (
            "the new member should get nothing while the classic member owns all partitions"
        )
        assert one.refusal() == "rebalance_in_progress"
        settle(one, native)
        assert one.is_guest
        row = world.row()
        assert (row.protocol, row.state, row.assignor, len(row.members)) == (
            "consumer",
            "stable",
            "uniform",
            2,
        )
        two = Classic(world, assignor)
        two.join()
        settle(one, two, native)
        world.commit_classic(Joined(two.generation, "", "", "", two.member_id), 18)
        two.leave()
        settle(one, native)
        assert world.offsets() == {0: 18}
        native.leave()
        assert world.row().protocol == "classic"
        world.commit_classic(Joined(one.generation, "", "", "", one.member_id), 19)
        settle(one)
        assert not one.is_guest
        assert world.offsets() == {0: 19}


def test_a_classic_member_commits_offsets_only_for_its_generation() -> None:
    with ClassicWorld(partitions=PARTITIONS) as world:
        one, native = Classic(world), Native(world)
        native.beat()
        one.join()
        settle(one, native)
        old = Joined(one.generation - 1, "", "", "", one.member_id)
        with pytest.raises(GroupRefusal) as caught:
            world.commit_classic(old, 17)
        assert caught.value.reason == "illegal_generation"


def test_classic_members_that_wait_are_told_to_join_again() -> None:
    with ClassicWorld(partitions=PARTITIONS) as world:
        one, two, native = Classic(world), Classic(world), Native(world)
        one.join()
        waiting = two.ask_to_join()
        world.pass_time(0.05)
        assert not waiting.done(), "the join should wait until the first member has rejoined"
        native.beat()
        with pytest.raises(GroupRefusal) as caught:
            world.result(waiting)
        assert caught.value.reason == "rebalance_in_progress"
        two.join()
        settle(one, two, native)


@pytest.mark.slow
def test_a_classic_member_that_has_left_is_not_carried_into_the_converted_group() -> None:
    with ClassicWorld(partitions=2) as world:
        one, two = world.form()
        world.get(lambda classic: classic.leave(GROUP, [MemberName(one.member_id)]))
        native = Native(world)
        native.beat()
        assert {each.member_id for each in world.row().members} == {two.member_id, native.name}
        assert native.reads == {0}, "the new member should get the partition of the member that left"


@pytest.mark.slow
def test_the_group_is_classic_when_the_last_other_member_has_expired() -> None:
    with ClassicWorld(partitions=PARTITIONS) as world:
        one, native = Classic(world), Native(world)
        one.join()
        settle(one, native)
        for _ in range(4):
            world.pass_time(4.0)
            one.beat()
        assert world.row().protocol == "classic"
        assert one.reads == set(range(PARTITIONS))
        with pytest.raises(StaleMember):
            native.beat()


@pytest.mark.slow
def test_a_classic_member_that_does_not_rejoin_is_removed() -> None:
    with ClassicWorld(partitions=PARTITIONS) as world:
        one, native = Classic(world), Native(world)
        one.join()
        for _ in range(REBALANCE_MS // 4_000):
            native.beat()
            assert one.refusal() == "rebalance_in_progress"
            world.pass_time(4.0)
        assert one.refusal() == "unknown_member_id"
        settle(native)


@pytest.mark.slow
def test_a_mixed_group_survives_its_coordinator() -> None:
    with ClassicWorld(partitions=PARTITIONS) as world:
        one, two, native = Classic(world), Classic(world), Native(world)
        native.beat()
        one.join()
        two.join()
        settle(one, two, native)
        before = [set(each.reads) for each in (one, two, native)]
        victim = world.leader_at(world.group_place)
        world.cluster.kill_broker(victim)
        world.leader_at(world.group_place, but=victim)
        settle(one, two, native)
        assert [each.reads for each in (one, two, native)] == before, (
            "no partition should move when the coordinator fails"
        )
        two.leave()
        native.leave()
        settle(one)
        assert not one.is_guest


def test_new_partitions_are_assigned_to_classic_members() -> None:
    with ClassicWorld(partitions=PARTITIONS) as world:
        one, native = Classic(world), Native(world)
        native.beat()
        one.join()
        settle(one, native)
        grow(world, PARTITIONS + 2)
        world.until_true(lambda: one.refusal() == "rebalance_in_progress")
        for _ in range(6):
            one.beat()
            native.beat()
        assert one.reads | native.reads == set(range(PARTITIONS + 2))


def test_a_static_member_changes_its_protocol() -> None:
    with ClassicWorld(partitions=PARTITIONS) as world:
        one = Classic(world, instance_id="a")
        one.join()
        first = static_heartbeat(world, "newer", "a")
        assert one.refusal() == "fenced_instance_id"
        assert first.assigned == {world.topic_id: tuple(range(PARTITIONS))}
        other = Classic(world)
        other.join()
        waiting = Classic(world, instance_id="a").ask_to_join()
        world.until_true(lambda: other.refusal() == "rebalance_in_progress")
        assert world.row().protocol == "classic", (
            "the group should be classic again once its last KIP-848 member is replaced"
        )
        joined = [world.result(each) for each in (other.ask_to_join(), waiting)]
        assert joined[0].generation == joined[1].generation
        assert {len(each.members) for each in joined} == {0, 2}, (
            "exactly one of the two members should be the leader"
        )
        with pytest.raises(StaleMember):
            static_heartbeat(world, "newer", "a", first.member_epoch)


@pytest.mark.slow
def test_a_static_classic_member_restarts() -> None:
    with ClassicWorld(partitions=PARTITIONS) as world:
        one, native = Classic(world, instance_id="a"), Native(world)
        one.join()
        settle(one, native)
        restarted = Classic(world, instance_id="a")
        restarted.join()
        assert restarted.reads == one.reads, "the restarted member should keep its partitions"
        assert one.refusal() == "fenced_instance_id"
        settle(restarted, native)


@pytest.mark.slow
def test_a_group_whose_assignments_carry_more_than_partitions_is_not_converted() -> None:
    with ClassicWorld(partitions=PARTITIONS) as world:
        one = Classic(world, "stream")
        joined = world.result(one.ask_to_join())
        one.member_id, one.generation = joined.member_id, joined.generation
        share = {joined.member_id: assignment(0)[:-4] + struct.pack(">i", 5) + b"tasks"}
        request = SyncRequest(GROUP, one.name, one.generation, share)
        world.get(lambda classic: classic.sync(request))
        with pytest.raises(GroupNotEmpty, match="more than partitions"):
            Native(world).beat()
        assert one.refusal() == ""


def test_members_need_an_assignor_in_common() -> None:
    with ClassicWorld(partitions=PARTITIONS) as world:
        native, one = Native(world), Classic(world, "range")
        native.beat()
        one.join()
        for protocols in ({"roundrobin": owning(())}, {"range": b"x"}):
            with pytest.raises(GroupRefusal) as caught:
                world.result(Classic(world).ask_to_join(**protocols))
            assert caught.value.reason == "inconsistent_group_protocol"
