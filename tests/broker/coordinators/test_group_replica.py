"""Consumer groups on complete brokers: members and their sessions, committed offsets, and the size of
``__groups`` on disk.
"""

from typing import Any

import pytest

from raftlog.broker.metadata.internal_topics import GROUPS_TOPIC, TRANSACTIONS_TOPIC
from raftlog.config import BrokerConfig
from raftlog.errors import (
    ConfigError,
    GroupNotEmpty,
    InvalidTopic,
    LeadershipLost,
    NotLeader,
    ProtocolError,
    RaftlogError,
    StaleMember,
    UnknownGroup,
)
from raftlog.net.rpc_groups import (
    LEAVE_EPOCH,
    DeleteGroupRequest,
    DeleteOffsetsRequest,
    DescribeGroupsRequest,
    GroupHeartbeatResponse,
    GroupOffset,
    GroupRow,
    OffsetCommitRequest,
)
from raftlog.net.rpc_metadata import DeleteTopicRequest, MetadataRequest
from raftlog.net.rpc_records import (
    FetchPartition,
    FetchRequest,
    ListOffsetsRequest,
    OffsetQuery,
    ProducePartition,
    ProduceRequest,
)
from raftlog.net.rpc_transactions import InitTransactionsRequest, WriteMarkersRequest
from raftlog.util.wire_errors import from_wire
from simulator.environment.disk import CrashMode
from simulator.environment.sim_cluster import broker_name
from tests.broker.broker_kit import RAW, TIMEOUT_S, TOPIC, World, batch, create_request, outcome
from tests.broker.coordinators.coordination_kit import GROUP, CoordinatedWorld

ALL = (0, 1, 2, 3)


class Member:
    """A group member that accepts each assignment immediately."""

    def __init__(self, world: CoordinatedWorld, name: str, **options: Any) -> None:
        self.world = world
        self.name = name
        self.options = options
        self.epoch = self.revision = 0
        self.assigned: tuple[int, ...] = ()

    def beat(self) -> GroupHeartbeatResponse:
        answer = self.world.heartbeat(self.name, self.epoch, self.revision, **self.options)
        self.take(answer)
        return answer

    def take(self, answer: GroupHeartbeatResponse) -> None:
        if answer.assigned is not None:
            self.assigned = answer.assigned.get(self.world.topic_id, ())
        self.epoch, self.revision = answer.member_epoch, answer.revision


def settle(*members: Member) -> None:
    """Send heartbeats until the assignments stop changing, and check that no partition ever has two
    owners.
    """
    before = None
    while before != [(each.epoch, each.revision) for each in members]:
        before = [(each.epoch, each.revision) for each in members]
        for each in members:
            each.beat()
            owned = [partition for member in members for partition in member.assigned]
            assert len(owned) == len(set(owned)), "a partition has two owners"


def restart(world: World, broker_id: int) -> None:
    world.cluster.start_broker(broker_id)
    world.cluster.exchange_addresses()


def row_of(world: CoordinatedWorld) -> GroupRow:
    answer = world.seek(world.group_place, DescribeGroupsRequest(*world.group_place, [GROUP]))[0]
    row: GroupRow = answer.groups[0]
    return row


# -- members -------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_members_share_the_partitions() -> None:
    with CoordinatedWorld(partitions=4) as world:
        one, two = Member(world, "one"), Member(world, "two")
        settle(one)
        assert one.assigned == ALL
        settle(one, two)
        assert sorted((*one.assigned, *two.assigned)) == [*ALL]
        assert len(one.assigned) == 2
        row = row_of(world)
        assert (row.state, sorted(each.member_id for each in row.members)) == ("stable", ["one", "two"])
        assert {each.client_id for each in row.members} == {RAW}
        world.heartbeat("two", -1)
        settle(one)
        assert one.assigned == ALL


@pytest.mark.slow
def test_a_new_assignment_wakes_a_parked_heartbeat() -> None:
    with CoordinatedWorld(partitions=4) as world:
        one, two = Member(world, "one"), Member(world, "two")
        settle(one)
        waiting = world.heartbeat_request("one", one.epoch, one.revision, wait_ms=3_000)
        poll = world.ask_leader(world.group_place, waiting)
        world.loop.run_for(1.0)
        assert not poll.done(), "the broker should hold the heartbeat's response while nothing changes"
        before = world.loop.time()
        two.beat()
        one.take(world.answer(poll)[0])
        assert world.loop.time() - before < 0.2
        assert len(one.assigned) == 2, "the first member should be told immediately to release two partitions"
        waiting = world.heartbeat_request("two", two.epoch, two.revision, wait_ms=3_000)
        poll = world.ask_leader(world.group_place, waiting)
        one.beat()
        two.take(world.answer(poll)[0])
        assert len(two.assigned) == 2, (
            "the second member should get the partitions as soon as they are released"
        )


@pytest.mark.slow
def test_a_parked_heartbeat_is_answered_on_timeout_or_when_the_next_one_arrives() -> None:
    with CoordinatedWorld() as world:
        one = Member(world, "one")
        settle(one)
        request = world.heartbeat_request("one", one.epoch, one.revision, wait_ms=60_000)
        before = world.loop.time()
        poll = world.ask_leader(world.group_place, request)
        assert world.answer(poll)[0].assigned is None
        assert 3.0 < world.loop.time() - before < 4.0, (
            "the broker should hold a heartbeat's response for at most a third of the session timeout"
        )
        polls = [world.ask_leader(world.group_place, request) for _ in range(2)]
        world.loop.run_for(0.5)
        assert [poll.done() for poll in polls] == [True, False]


@pytest.mark.slow
def test_a_new_topic_updates_the_assignment() -> None:
    with CoordinatedWorld(partitions=1) as world:
        options = {"topics": ("later", TOPIC)}
        one = Member(world, "one", **options)
        settle(one)
        assert one.assigned == (0,)
        request = world.heartbeat_request("one", one.epoch, one.revision, wait_ms=3_000, **options)
        poll = world.ask_leader(world.group_place, request)
        world.create("later", 2)
        answer: GroupHeartbeatResponse = world.answer(poll)[0]
        assert answer.assigned == {world.topic_id: (0,), world.topic_id_of("later"): (0, 1)}


@pytest.mark.slow
def test_a_silent_member_is_removed() -> None:
    with CoordinatedWorld(partitions=4) as world:
        one, two = Member(world, "one"), Member(world, "two", session_timeout_ms=60_000)
        settle(one, two)
        world.pass_time(9.0)
        two.beat()
        assert len(row_of(world).members) == 2
        world.pass_time(1.5)
        assert [each.member_id for each in row_of(world).members] == ["two"]
        settle(two)
        assert two.assigned == ALL
        with pytest.raises(StaleMember):
            one.beat()
        with pytest.raises(StaleMember):
            world.commit(5, "one", one.epoch)


@pytest.mark.slow
def test_a_member_removed_by_a_deposed_coordinator_stays_in_the_group() -> None:
    with CoordinatedWorld(partitions=4) as world:
        one = Member(world, "one")
        settle(one)
        old = world.leader_at(world.group_place)
        world.isolate(old)
        left = world.ask(world.connection(old), world.heartbeat_request("one", -1))
        world.loop.run_for(0.02)
        beat = world.ask(world.connection(old), world.heartbeat_request("one", one.epoch, one.revision))
        world.until(lambda: left.done() and beat.done())
        assert isinstance(outcome(left), LeadershipLost)
        assert isinstance(outcome(beat), LeadershipLost)
        world.leader_at(world.group_place, but=old)
        world.commit(5, "one", one.epoch)


@pytest.mark.slow
def test_a_broken_connection_shortens_the_session() -> None:
    with CoordinatedWorld(partitions=4) as world:
        one, two = Member(world, "one"), Member(world, "two")
        settle(one, two)
        leader = world.leader_at(world.group_place)
        other = world.dial(leader)
        one.take(world.call(other, world.heartbeat_request("one", one.epoch, one.revision))[0])
        other.close()
        world.pass_time(0.5)
        assert len(row_of(world).members) == 2
        world.pass_time(1.0)
        assert [each.member_id for each in row_of(world).members] == ["two"]


@pytest.mark.slow
def test_a_member_that_reconnects_stays_in_the_group() -> None:
    with CoordinatedWorld() as world:
        one = Member(world, "one")
        settle(one)
        leader = world.leader_at(world.group_place)
        other = world.dial(leader)
        world.call(other, world.heartbeat_request("one", one.epoch, one.revision))
        other.close()
        world.pass_time(0.2)
        one.beat()
        world.pass_time(5.0)
        assert len(row_of(world).members) == 1


@pytest.mark.slow
def test_a_member_that_does_not_revoke_in_time_is_removed() -> None:
    with CoordinatedWorld(partitions=4) as world:
        slow, two = Member(world, "slow", rebalance_timeout_ms=5_000), Member(world, "two")
        settle(slow)
        two.beat()
        slow.beat()
        assert len(slow.assigned) == 2
        held = slow.revision - 1
        for _ in range(4):
            world.pass_time(1.4)
            try:
                world.heartbeat("slow", slow.epoch, held)
            except StaleMember:
                break
        world.pass_time(1.0)
        two.beat()
        settle(two)
        assert two.assigned == ALL


@pytest.mark.slow
@pytest.mark.parametrize("how", ["kill", "power", "cut off"])
def test_a_new_coordinator_removes_no_members(how: str) -> None:
    """The new coordinator restarts all sessions, and the assignments do not change."""
    with CoordinatedWorld(partitions=4) as world:
        one, two = Member(world, "one"), Member(world, "two")
        settle(one, two)
        owned = one.assigned, two.assigned
        world.pass_time(8.0)
        victim = world.leader_at(world.group_place)
        parked = world.ask_leader(
            world.group_place, world.heartbeat_request("one", one.epoch, one.revision, wait_ms=3_000)
        )
        if how == "kill":
            world.cluster.kill_broker(victim)
        elif how == "power":
            world.cluster.cut_power(victim, CrashMode.RANDOM)
        else:
            world.isolate(victim)
        world.leader_at(world.group_place, but=victim)
        if how == "cut off":
            world.until(lambda: world.group_replica(victim).staged is None)
            assert isinstance(outcome(parked), NotLeader | GroupHeartbeatResponse)
        else:
            parked.add_done_callback(outcome)  # Retrieve the error, because the task is never awaited.
        world.pass_time(7.0)
        one.beat()
        two.beat()
        settle(one, two)
        assert (one.assigned, two.assigned) == owned
        assert row_of(world).epoch == one.epoch


@pytest.mark.slow
def test_a_member_that_died_with_the_old_coordinator_expires_on_the_new_one() -> None:
    with CoordinatedWorld(partitions=4) as world:
        one, two = Member(world, "one"), Member(world, "two")
        settle(one, two)
        victim = world.leader_at(world.group_place)
        world.cluster.kill_broker(victim)
        world.leader_at(world.group_place, but=victim)
        world.pass_time(8.0)
        two.beat()
        world.pass_time(3.0)
        settle(two)
        assert two.assigned == ALL


@pytest.mark.slow
@pytest.mark.parametrize("delay_ms", [0.0, 1.0, 2.0, 4.0, 8.0])
def test_the_coordinator_dies_while_a_member_joins(delay_ms: float) -> None:
    with CoordinatedWorld(partitions=4, seed=int(delay_ms) + 3) as world:
        one, two = Member(world, "one"), Member(world, "two")
        settle(one)
        victim = world.leader_at(world.group_place)
        joining = world.ask(world.connection(victim), world.heartbeat_request("two"))
        joining.add_done_callback(outcome)
        world.loop.run_for(delay_ms / 1000)
        world.cluster.kill_broker(victim)
        world.leader_at(world.group_place, but=victim)
        settle(one, two)
        assert len(one.assigned) == len(two.assigned) == 2
        assert row_of(world).state == "stable"
        restart(world, victim)
        settle(one, two)
        for broker in range(3):
            world.group_replica(broker).machine.check_invariants()


def test_a_coordinator_that_stalled_removes_no_members() -> None:
    """The members were alive during the stall, but the coordinator could not read their heartbeats."""
    with CoordinatedWorld(brokers=1, partitions=4) as world:
        one = Member(world, "one")
        settle(one)
        world.loop.pause(broker_name(0))
        world.loop.run_for(60.0)
        world.loop.resume(broker_name(0))
        world.pass_time(1.0)
        one.beat()
        assert one.assigned == ALL
        world.pass_time(11.0)
        with pytest.raises(StaleMember):
            one.beat()


def test_a_full_disk_removes_no_members() -> None:
    with CoordinatedWorld(brokers=1, partitions=4) as world:
        one = Member(world, "one")
        settle(one)
        disk = world.cluster.disks[0]
        disk.capacity = disk.used_bytes
        leader = world.connection(0)
        while world.broker(0).store.fault is None:
            world.produce(leader, batch(bytes(100_000))).add_done_callback(outcome)
            world.loop.run_for(0.1)
        world.pass_time(30.0)
        disk.capacity = None
        world.until(lambda: world.broker(0).store.fault is None)
        world.pass_time(5.0)
        one.beat()
        assert one.assigned == ALL


@pytest.mark.slow
def test_fifty_members_share_five_hundred_partitions() -> None:
    with CoordinatedWorld(partitions=500, config=BrokerConfig(internal_partitions=1)) as world:
        members = [Member(world, f"member-{number:02}") for number in range(50)]

        async def run(member: Member) -> None:
            while any(len(each.assigned) != 10 for each in members):
                request = world.heartbeat_request(member.name, member.epoch, member.revision, wait_ms=1_000)
                answer, _ = await connection.call(request, timeout=TIMEOUT_S)
                member.take(answer)
                beats.append(member.name)

        beats: list[str] = []
        connection = world.connection(world.leader_at(world.group_place))
        before = world.loop.time()
        tasks = [world.loop.run_as(RAW, run(member)) for member in members]
        world.until(lambda: all(task.done() for task in tasks))
        for task in tasks:
            task.result()
        owned = [partition for member in members for partition in member.assigned]
        assert sorted(owned) == [*range(500)]
        assert world.loop.time() - before < 5.0
        assert len(beats) <= 5 * 50, (
            "a member should need at most five heartbeats on average to get its full assignment"
        )


def test_a_large_group_wakes_only_the_members_whose_partitions_change() -> None:
    with CoordinatedWorld(brokers=1, partitions=40, config=BrokerConfig(internal_partitions=1)) as world:
        leaver, *members = [Member(world, f"member-{number:02}") for number in range(40)]
        connection = world.connection(world.leader_at(world.group_place))
        beats: list[str] = []

        async def run(member: Member) -> None:
            while True:
                request = world.heartbeat_request(member.name, member.epoch, member.revision, wait_ms=2_000)
                answer, _ = await connection.call(request, timeout=TIMEOUT_S)
                member.take(answer)
                beats.append(member.name)

        leaving, *tasks = [world.loop.run_as(RAW, run(member)) for member in (leaver, *members)]
        world.until(lambda: all(len(member.assigned) == 1 for member in (leaver, *members)))
        world.loop.run_for(0.5)
        leaving.cancel()
        beats.clear()

        world.call(connection, world.heartbeat_request(leaver.name, LEAVE_EPOCH))
        world.loop.run_for(0.1)
        assert sorted(partition for member in members for partition in member.assigned) == [*range(40)]
        assert len(beats) == 1

        world.loop.run_for(2.5)
        assert row_of(world).state == "stable"
        assert not any(task.done() for task in tasks)
        for task in tasks:
            task.cancel()


# -- offsets -------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_offsets_are_committed_by_the_owner_of_the_partition() -> None:
    with CoordinatedWorld(partitions=2) as world:
        world.commit(3, partition=1)
        assert world.offsets() == {1: 3}
        one, two = Member(world, "one"), Member(world, "two")
        settle(one, two)
        with pytest.raises(GroupNotEmpty):
            world.commit(4)
        mine, others = one.assigned[0], two.assigned[0]
        world.commit(7, "one", one.epoch, mine)
        with pytest.raises(StaleMember):
            world.commit(8, "one", one.epoch, others)
        with pytest.raises(StaleMember):
            world.commit(8, "one", one.epoch - 1, mine)
        assert world.offsets()[mine] == 7


@pytest.mark.slow
def test_a_late_commit_does_not_undo_what_a_transaction_has_committed() -> None:
    """The client abandons a commit on one connection, and that request arrives after a later transaction has
    ended.
    """
    with CoordinatedWorld() as world:
        epoch = world.heartbeat("one").member_epoch
        place, who = world.group_place, ("one", epoch)
        late = OffsetCommitRequest(*place, GROUP, *who, [GroupOffset(world.topic_id, 0, 10)], 1)
        me = world.init()
        world.enlist(me, (0,), (GROUP,))
        world.stage(me, 20, *who, order=2)
        world.end(me)
        world.until_state("complete_commit")
        world.seek(place, late)
        assert world.offsets() == {0: 20}


@pytest.mark.slow
def test_a_zombie_commits_nothing_after_a_rebalance() -> None:
    with CoordinatedWorld(partitions=2) as world:
        zombie = Member(world, "zombie")
        settle(zombie)
        world.commit(5, "zombie", zombie.epoch, 0)
        world.pass_time(11.0)
        successor = Member(world, "successor")
        settle(successor)
        world.commit(6, "successor", successor.epoch, 0)
        with pytest.raises(StaleMember):
            world.commit(4, "zombie", zombie.epoch, 0)
        assert world.offsets() == {0: 6}


@pytest.mark.slow
@pytest.mark.parametrize("how", ["kill", "power"])
def test_committed_offsets_survive_failures(how: str) -> None:
    with CoordinatedWorld(partitions=2) as world:
        for number in range(20):
            world.commit(number)
            if number % 7 == 3:
                victim = world.leader_at(world.group_place)
                if how == "kill":
                    world.cluster.kill_broker(victim)
                else:
                    world.cluster.cut_power(victim, CrashMode.RANDOM)
                world.leader_at(world.group_place, but=victim)
                assert world.offsets() == {0: number}
                restart(world, victim)
        assert world.offsets() == {0: 19}


@pytest.mark.slow
def test_a_deposed_coordinator_returns_no_stale_offsets() -> None:
    with CoordinatedWorld() as world:
        world.commit(1)
        old = world.leader_at(world.group_place)
        world.isolate(old)
        stale = world.ask(world.connection(old), world.fetch_offsets_request())
        world.leader_at(world.group_place, but=old)
        world.commit(2)
        world.until(stale.done, 2 * TIMEOUT_S)
        assert isinstance(outcome(stale), RaftlogError)


@pytest.mark.slow
def test_unused_offsets_and_groups_expire() -> None:
    with CoordinatedWorld(config=BrokerConfig(offsets_retention_ms=60_000)) as world:
        world.commit(5)
        world.pass_time(40.0)
        assert world.offsets() == {0: 5}
        world.pass_time(40.0)
        replica = world.group_replica(world.leader_at(world.group_place))
        assert not replica.machine.groups
        assert not replica.machine.offsets


@pytest.mark.slow
def test_groups_are_listed_and_deleted() -> None:
    with CoordinatedWorld(partitions=2) as world:
        one = Member(world, "one")
        settle(one)
        world.commit(5, "one", one.epoch)
        place = world.group_place
        listed = world.seek(place, DescribeGroupsRequest(*place))[0].groups
        assert [(row.group_id, row.offsets) for row in listed] == [(GROUP, [])]
        assert row_of(world).offsets == [GroupOffset(world.topic_id, 0, 5)]
        with pytest.raises(GroupNotEmpty):
            world.seek(place, DeleteGroupRequest(*place, GROUP))
        with pytest.raises(GroupNotEmpty):
            world.seek(place, DeleteOffsetsRequest(*place, GROUP, [(world.topic_id, 0)]))
        world.heartbeat("one", -1)
        world.cluster.invariants.expiry.deleted_groups.add(GROUP)
        world.seek(place, DeleteOffsetsRequest(*place, GROUP, [(world.topic_id, 0)]))
        assert world.offsets() == {}
        world.seek(place, DeleteGroupRequest(*place, GROUP))
        with pytest.raises(UnknownGroup):
            world.seek(place, DeleteGroupRequest(*place, GROUP))


# -- the internal topics -------------------------------------------------------------------------------------


@pytest.mark.slow
def test_internal_topics_are_created_once_on_first_use() -> None:
    with World(brokers=3) as world:
        connections = [world.dial(broker_id) for broker_id in (0, 1, 2, 0, 1, 2)]
        request = MetadataRequest([GROUPS_TOPIC, TRANSACTIONS_TOPIC])
        tasks = [world.ask(connection, request) for connection in connections]
        ids = set()
        for task in tasks:
            answer = world.answer(task)[0]
            assert not answer.unknown_topics
            assert all(row.internal and len(row.partitions) == 8 for row in answer.topics)
            assert all(len(each.replicas) == 3 for row in answer.topics for each in row.partitions)
            ids.add(tuple(row.topic_id for row in answer.topics))
        assert len(ids) == 1


@pytest.mark.slow
def test_internal_topics_are_created_despite_a_metadata_leader_outage() -> None:
    with World(brokers=3) as world:
        victim = world.metadata_leader()
        other = (victim + 1) % 3
        world.cluster.kill_broker(victim)
        answer = world.call(world.dial(other), MetadataRequest([GROUPS_TOPIC]))[0]
        (row,) = answer.topics
        assert all(len(each.replicas) == 3 for each in row.partitions), (
            "the broker that is down should get replicas too"
        )
        world.cluster.start_broker(victim)
        world.cluster.exchange_addresses()
        assert len(world.call(world.dial(victim), MetadataRequest([GROUPS_TOPIC]))[0].topics) == 1


@pytest.mark.parametrize("name", [GROUPS_TOPIC, TRANSACTIONS_TOPIC, "__metadata"])
def test_users_cannot_create_or_delete_internal_topics(name: str) -> None:
    with World(brokers=1) as world:
        connection = world.dial(0)
        with pytest.raises(InvalidTopic):
            world.call(connection, create_request(name))
        with pytest.raises(InvalidTopic):
            world.call(connection, DeleteTopicRequest(name))


@pytest.mark.slow
def test_users_cannot_write_or_read_internal_topics() -> None:
    with CoordinatedWorld() as world:
        place = world.group_place
        connection = world.connection(world.leader_at(place))
        with pytest.raises(InvalidTopic):
            world.call(connection, ProduceRequest([ProducePartition(*place)]), (batch(b"mine"),))
        fetched = world.call(connection, FetchRequest(0, 1 << 20, [FetchPartition(*place, 0)]))[0]
        listed = world.call(connection, ListOffsetsRequest([OffsetQuery(*place, -1)]))[0]
        for error in (fetched.partitions[0].error, listed.answers[0].error):
            assert isinstance(from_wire(error.name, error.message, error.details), InvalidTopic)
        with pytest.raises(InvalidTopic):
            world.call(connection, InitTransactionsRequest(*place, "id", 1_000))
        with pytest.raises(ProtocolError):
            world.call(connection, WriteMarkersRequest([]))


@pytest.mark.slow
def test_a_group_has_one_coordinator() -> None:
    """A request is rejected if it is sent to a partition that does not coordinate the group."""
    with CoordinatedWorld() as world:
        topic_id, partition = world.group_place
        wrong = topic_id, (partition + 1) % 8
        connection = world.connection(world.leader_at(wrong))
        offsets = [GroupOffset(world.topic_id, 0, 1)]
        with pytest.raises(ConfigError):
            world.call(connection, OffsetCommitRequest(*wrong, GROUP, "", -1, offsets))


@pytest.mark.slow
def test_the_groups_topic_stays_bounded_under_endless_commits() -> None:
    segment = 64 << 10
    config = BrokerConfig(internal_partitions=1, internal_segment_bytes=segment)
    with CoordinatedWorld(config=config) as world:
        place = world.group_place
        connection = world.connection(world.leader_at(place))

        async def commit_many(first: int) -> None:
            for number in range(first, first + 100):
                offsets = [GroupOffset(world.topic_id, 0, number, metadata="m" * 3_000)]
                request = OffsetCommitRequest(*place, GROUP, "", -1, offsets)
                await connection.call(request, timeout=TIMEOUT_S)

        def sizes() -> list[int]:
            found = []
            for broker_id in range(3):
                log = world.group_replica(broker_id).log
                found.append(sum(each.append_position for each in log.segments))
            return found

        for round_number in range(8):
            task = world.loop.run_as(RAW, commit_many(100 * round_number))
            world.until(task.done)
            task.result()
            world.pass_time(12.0)  # Wait for the periodic housekeeping.
            assert max(sizes()) <= 3 * segment, sizes()
        written = 800 * 3_000
        assert written > 30 * segment
        victim = world.leader_at(place)
        for broker_id in range(3):
            log = world.group_replica(broker_id).log
            assert len(log.snapshots) <= 3
            assert log.first_index > 500
        world.cluster.kill_broker(victim)
        world.leader_at(place, but=victim)
        assert world.offsets() == {0: 799}
        restart(world, victim)
        world.until(lambda: place in world.broker(victim).replicas.by_partition)
        world.until(lambda: world.group_replica(victim).machine.offsets != {})


@pytest.mark.slow
def test_a_broker_that_is_far_behind_gets_a_snapshot() -> None:
    config = BrokerConfig(internal_partitions=1, internal_segment_bytes=64 << 10)
    with CoordinatedWorld(config=config) as world:
        away = next(broker for broker in range(3) if broker != world.leader_at(world.group_place))
        world.cluster.kill_broker(away)
        for number in range(60):
            offsets = [GroupOffset(world.topic_id, 0, number, metadata="m" * 4_000)]
            world.seek(world.group_place, OffsetCommitRequest(*world.group_place, GROUP, "", -1, offsets))
        world.pass_time(12.0)
        assert world.group_replica(world.leader_at(world.group_place)).log.first_index > 10
        restart(world, away)
        world.until(lambda: world.group_place in world.broker(away).replicas.by_partition)
        world.until(lambda: world.group_replica(away).snapshot_transfer.installed_count == 1)
        assert world.group_replica(away).machine.offsets
