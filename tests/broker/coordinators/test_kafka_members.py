"""Kafka clients that use KIP-848 share a group with raftlog's own clients. The Kafka clients send only
changed fields and may miss responses, but no partition may ever have two owners.
"""

import random

import pytest

from raftlog.broker.coordinators.group_offsets import GroupRefusal
from raftlog.broker.coordinators.heartbeat_steps import LEAVE_STATIC_EPOCH, Heartbeat, OwnedPartitions
from raftlog.errors import StaleMember
from raftlog.net.rpc_groups import JOIN_EPOCH, LEAVE_EPOCH, GroupHeartbeatRequest
from raftlog.state.groups import Key, keys_of
from tests.broker.coordinators.group_world import GROUP, REBALANCE_MS, SESSION_MS, Consumer, World


class KafkaConsumer:
    """A group member that behaves like Apache Kafka's client."""

    def __init__(
        self, world: World, member_id: str, topics: tuple[str, ...], instance_id: str | None = None
    ) -> None:
        self.world = world
        self.member_id = member_id
        self.instance_id = instance_id
        self.topics = topics
        self.epoch = JOIN_EPOCH
        self.reads: set[Key] = set()
        self.told: set[Key] | None = None
        """An assignment that the member has received but not applied yet."""
        self.is_complete = True
        """Whether the next heartbeat has all fields, because the previous one got no response."""
        self.acknowledges = False
        """Whether the member has applied an assignment, so that the next heartbeat lists its partitions."""

    def beat(self, *, is_answered: bool = True) -> None:
        """Send a heartbeat. If the answer is lost, the client does not know whether the request arrived."""
        world = self.world
        group = world.staged.groups.get(GROUP)
        known = None if group is None else group.members.get(self.member_id)
        is_complete = self.is_complete
        keys = frozenset(self.reads) if is_complete or self.acknowledges else None
        request = GroupHeartbeatRequest(
            b"groups",
            0,
            GROUP,
            self.member_id,
            self.epoch,
            0 if known is None else known.revision,
            self.topics,
            SESSION_MS,
            REBALANCE_MS,
        )
        try:
            decision = world.coordinator.heartbeat(
                world.staged,
                Heartbeat(request, owned=OwnedPartitions(keys), instance_id=self.instance_id),
                world.now_ms,
                world.view,
            )
        except StaleMember:
            self.epoch, self.is_complete, self.told = JOIN_EPOCH, True, None
            self.reads.clear()
            return
        world.log(*decision.commands)
        world.commit()
        self.is_complete, self.acknowledges = not is_answered, False
        if not is_answered:
            # Discard the pending assignment. Applying it could give a partition two readers, as in Kafka.
            self.told = None
            return
        self.epoch = decision.answer.member_epoch
        assigned = decision.answer.assigned
        if is_complete and assigned is None:
            assigned = world.member(self.member_id).assigned
        if assigned is not None:
            self.told = set(keys_of(assigned))

    def restart(self) -> None:
        """Leave temporarily, and return with a new member id and the same instance id."""
        self.epoch = LEAVE_STATIC_EPOCH
        self.reads.clear()
        self.beat()
        self.member_id += "'"
        self.epoch, self.is_complete, self.told = JOIN_EPOCH, True, None

    def reconcile(self) -> None:
        """Apply the pending assignment."""
        if self.told is not None:
            self.reads, self.told, self.acknowledges = self.told, None, True


@pytest.mark.quick_cases(*range(20))
@pytest.mark.parametrize("seed", range(100))
def test_no_partition_ever_has_two_readers(seed: int) -> None:
    rng = random.Random(seed)
    world = World(t=4, u=3)
    subscriptions = [("t",), ("u",), ("t", "u")]
    native = [world.join(f"native{number}", "t", "u") for number in range(rng.randrange(3))]
    foreign = [
        KafkaConsumer(
            world, f"kafka{number}", rng.choice(subscriptions), rng.choice([None, f"static{number}"])
        )
        for number in range(3)
    ]
    members: list[Consumer | KafkaConsumer] = [*native, *foreign]
    for _ in range(rng.randrange(200)):
        member = rng.choice(members)
        if isinstance(member, Consumer):
            assert world.heartbeat(member, lets_go=rng.random() < 0.7)
            member.let_go()
        elif rng.random() < 0.4:
            member.reconcile()
        elif member.instance_id is not None and member.epoch > JOIN_EPOCH and rng.random() < 0.2:
            member.restart()
        else:
            if rng.random() < 0.1:
                member.topics = rng.choice(subscriptions)
            member.beat(is_answered=rng.random() < 0.8)
        if rng.random() < 0.02:
            world.lead()
        if rng.random() < 0.02:
            world.grow("t", world.topics["t"][1] + 1)
        check_readers(members)
    for _ in range(10):
        for consumer in native:
            assert world.heartbeat(consumer)
        for client in foreign:
            client.beat()
            client.reconcile()
            check_readers(members)
    found = {key for member in members for key in member.reads}
    assert found == {key for member in world.group.members.values() for key in keys_of(member.target)}
    assert len(found) >= world.topics["t"][1] * any("t" in member.topics for member in members)
    foreign[0].epoch = LEAVE_EPOCH
    foreign[0].beat()
    assert foreign[0].member_id not in world.group.members


def static_group() -> tuple[World, KafkaConsumer, KafkaConsumer]:
    """Create a group of two static members, each with two of the four partitions."""
    world = World(t=4)
    one, two = (KafkaConsumer(world, name, ("t",), f"static {name}") for name in ("one", "two"))
    for _ in range(4):
        for member in (one, two):
            member.beat()
            member.reconcile()
    assert len(one.reads) == len(two.reads) == 2
    return world, one, two


def test_a_static_member_comes_back_without_a_rebalance() -> None:
    world, one, two = static_group()
    epoch, before = world.group.epoch, set(one.reads)
    one.restart()
    two.beat()
    assert two.told is None
    world.lead(through_snapshot=True)
    world.pass_time(SESSION_MS - 1)
    two.beat()
    one.beat()
    one.reconcile()
    assert (world.group.epoch, one.reads) == (epoch, before)
    assert list(world.group.members) == ["two", "one'"]
    one.restart()
    two.beat()
    world.pass_time(SESSION_MS + 1)
    assert "static one" not in world.staged.static.get(GROUP, {})


def test_an_absent_static_member_does_not_block_a_rebalance() -> None:
    world, one, two = static_group()
    one.restart()
    three = KafkaConsumer(world, "three", ("t",))
    for _ in range(3):
        for member in (two, three):
            member.beat()
            member.reconcile()
    assert world.is_up_to_date("two")
    assert world.is_up_to_date("three")
    one.beat()
    one.reconcile()
    assert len(one.reads | two.reads | three.reads) == 4


def test_an_instance_id_belongs_to_one_member_at_a_time() -> None:
    _world, one, two = static_group()
    late = KafkaConsumer(one.world, "late", ("t",), one.instance_id)
    with pytest.raises(GroupRefusal) as refused:
        late.beat()
    assert refused.value.reason == "unreleased_instance_id"
    old = one.member_id
    one.restart()
    one.beat()
    one.reconcile()
    late.member_id, late.epoch = old, one.epoch
    with pytest.raises(GroupRefusal) as refused:
        late.beat()
    assert refused.value.reason == "fenced_instance_id"
    two.epoch = LEAVE_EPOCH
    two.beat()
    assert two.instance_id not in one.world.staged.static[GROUP]


def check_readers(members: list[Consumer | KafkaConsumer]) -> None:
    reads = [key for member in members for key in member.reads]
    assert len(reads) == len(set(reads)), "a partition has two readers"
