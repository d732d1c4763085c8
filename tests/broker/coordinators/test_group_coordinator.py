"""The group coordinator: every state transition of a member, the validation of joins, and the timers."""

import contextlib
from functools import partial

import msgspec
import pytest

from raftlog.broker.coordinators import heartbeat_steps
from raftlog.broker.coordinators.group_coordinator import BROKEN_SESSION_MS, RECONCILE_INTERVAL_MS
from raftlog.broker.coordinators.group_descriptions import describe_group
from raftlog.broker.coordinators.group_update import TopicView
from raftlog.broker.coordinators.heartbeat_steps import Heartbeat
from raftlog.errors import ConfigError, GroupNotEmpty, StaleMember, UnknownGroup
from raftlog.net.catalogue import REQUESTS
from raftlog.net.rpc_groups import (
    LEAVE_EPOCH,
    DeleteGroupRequest,
    GroupHeartbeatRequest,
    GroupHeartbeatResponse,
)
from raftlog.state.groups import Assignment, DeleteGroup, MemberState, NewOffset, PutOffsets, keys_of
from tests.broker.coordinators.group_world import GROUP, REBALANCE_MS, SESSION_MS, Consumer, World, topic_id

T, U = topic_id("t"), topic_id("u")


def parts(*partitions: int, topic: bytes = T) -> Assignment:
    return {topic: partitions} if partitions else {}


# -- the life cycle of a member ------------------------------------------------------------------------------


def test_the_first_member_is_assigned_all_partitions_immediately() -> None:
    world = World(t=3, u=1)
    a = world.join("a", "t", "u")
    assert (a.epoch, a.revision) == (1, 1)
    assert world.member("a").state == MemberState.STABLE
    world.check_reading(a)


def test_a_partition_is_reassigned_as_the_state_diagram_describes() -> None:
    world = World(t=2)
    a = world.join("a", "t")
    b = world.join("b", "t")
    member = world.member("b")
    assert (member.epoch, member.state, member.assigned) == (2, MemberState.UNRELEASED, {})
    assert (member.target, world.member("a").target) == (parts(1), parts(0))
    assert b.reads == set()

    assert world.heartbeat(b), "b should remain a member while it waits for the partition"
    assert b.reads == set()

    assert world.heartbeat(a, lets_go=False)
    member = world.member("a")
    assert (member.epoch, member.state) == (1, MemberState.UNREVOKED)
    assert (member.assigned, member.revoking) == (parts(0), parts(1))
    assert world.heartbeat(a, lets_go=False), "a should remain a member while it is releasing the partition"
    assert world.member("a") == member
    assert world.heartbeat(b)
    assert b.reads == set()

    a.let_go()
    assert world.heartbeat(a)
    member = world.member("a")
    assert (member.epoch, member.previous_epoch, member.state) == (2, 1, MemberState.STABLE)
    assert (member.assigned, member.revoking) == (parts(0), {})
    assert world.heartbeat(b)
    assert world.member("b").state == MemberState.STABLE
    world.check_reading(a, b)


def test_a_member_whose_partitions_do_not_change_only_advances_its_epoch() -> None:
    world = World(t=2, u=1)
    a, b = world.join("a", "t"), world.join("b", "u")
    held = a.reads
    before = world.member("a")
    assert before.epoch == 1
    assert world.heartbeat(a)
    after = world.member("a")
    assert (after.epoch, after.previous_epoch, after.revision) == (2, 1, before.revision)
    assert a.reads is held or a.reads == held
    world.check_reading(a, b)


def test_a_partition_is_assigned_back_while_it_is_being_revoked() -> None:
    world = World(t=2)
    a, b = world.join("a", "t"), world.join("b", "t")
    assert world.heartbeat(a, lets_go=False)
    world.leave(b)
    assert world.member("a").state == MemberState.UNREVOKED, (
        "member a should still have to release the revoked partition, although b has left"
    )
    a.let_go()
    assert world.heartbeat(a)
    world.check_reading(a)


def test_more_partitions_are_revoked_during_an_ongoing_revocation() -> None:
    world = World(t=4)
    a, b = world.join("a", "t"), world.join("b", "t")
    assert world.heartbeat(a, lets_go=False)
    c, d = world.join("c", "t"), world.join("d", "t")
    a.let_go()
    assert world.heartbeat(a, lets_go=False)
    member = world.member("a")
    assert member.state == MemberState.UNREVOKED
    assert (len(list(keys_of(member.assigned))), len(list(keys_of(member.revoking)))) == (1, 1)
    assert member.epoch == 1, (
        "the member's epoch should not advance until it has released all revoked partitions"
    )
    a.let_go()
    assert world.settle(a, b, c, d) <= 3
    world.check_reading(a, b, c, d)


def test_a_member_changes_its_subscription() -> None:
    world = World(t=2, u=2)
    a, b = world.join("a", "t"), world.join("b", "t", "u")
    world.settle(a, b)
    b.topics = ("u",)
    world.settle(a, b)
    assert world.heartbeat(b)
    assert world.settle(a, b) <= 3
    assert a.reads == {(T, 0), (T, 1)}
    assert b.reads == {(U, 0), (U, 1)}
    b.topics = ()
    assert world.heartbeat(b)
    assert b.reads == set()


def test_assignments_follow_topic_creation_growth_and_deletion() -> None:
    world = World(t=1)
    a = world.join("a", "t", "u")
    assert a.reads == {(T, 0)}, "the member should get the existing topic although the other is missing"
    for change, rounds in ((lambda: world.grow("u", 2), 1), (lambda: world.grow("t", 3), 1)):
        change()
        for _ in range(rounds):
            assert world.heartbeat(a)
        world.check_reading(a)
    world.drop("u")
    assert world.heartbeat(a)
    assert world.heartbeat(a)
    assert a.reads == {(T, 0), (T, 1), (T, 2)}
    assert world.settle(a) == 0


def test_a_coordinator_with_stale_metadata_revokes_nothing() -> None:
    world = World(t=1)
    old = TopicView(world.version, dict(world.topics).get)
    world.grow("t", 3)
    world.grow("u", 1)
    a = world.join("a", "t", "u")
    world.check_reading(a)
    epoch = world.group.epoch
    decision = world.coordinator.heartbeat(world.staged, Heartbeat(a.request()), world.now_ms, old)
    assert decision.commands == ()
    b = Consumer("b", ("t",))
    decision = world.coordinator.heartbeat(world.staged, Heartbeat(b.request()), world.now_ms, old)
    world.log(*decision.commands)
    assert world.group.epoch == epoch + 1
    assert world.group.topics == world.topics, (
        "a join with stale metadata should not make the group forget topics"
    )
    assert world.group.topics_version == world.version


def test_a_recreated_topic_is_treated_as_a_different_topic() -> None:
    world = World(t=2)
    a = world.join("a", "t")
    world.version += 1
    world.topics["t"] = b"again".ljust(16), 2
    assert world.heartbeat(a)
    assert a.reads == set(), "the member should release the old topic's partitions first"
    assert world.heartbeat(a)
    world.check_reading(a)


def test_the_newest_member_chooses_the_assignor() -> None:
    world = World(t=6)
    a, b = world.join("a", "t"), world.join("b", "t")
    world.settle(a, b)
    c = Consumer("c", ("t",))
    world.decide(msgspec.structs.replace(c.request(), assignor="sticky"))
    assert world.group.assignor == "sticky"
    assert [len(list(keys_of(member.target))) for member in world.group.members.values()] == [2, 3, 1]


# -- epochs and late messages --------------------------------------------------------------------------------

HEARTBEATS = [
    # The member is at epoch 3 and revision 3. Before that, it was at epoch 1 and revision 2.
    (3, 3, "moves on"),
    (3, 2, "is told"),
    (3, 1, "is told"),
    (1, 3, "is told"),
    (1, 2, "is told"),
    (0, 0, "is told"),
    (2, 2, "is out"),
    (2, 3, "is out"),
    (4, 3, "is out"),
    (3, 4, "is out"),
    (1, 4, "is out"),
]


@pytest.mark.parametrize(("epoch", "revision", "result"), HEARTBEATS)
def test_only_the_newest_epoch_and_revision_advance_a_member(epoch: int, revision: int, result: str) -> None:
    world = World(t=4)
    a = world.join("a", "t")
    world.join("b", "t")
    world.join("c", "t")
    assert world.heartbeat(a)
    assert world.heartbeat(a)
    world.join("d", "t")
    assert world.heartbeat(a, lets_go=False)
    before = world.member("a")
    assert (before.epoch, before.previous_epoch, before.revision) == (3, 1, 3)
    assert before.state == MemberState.UNREVOKED
    request = msgspec.structs.replace(a.request(), member_epoch=epoch, revision=revision)
    if result == "is out":
        with pytest.raises(StaleMember) as raised:
            world.decide(request)
        assert raised.value.member_epoch == before.epoch
        assert world.member("a") == before
        return
    decision = world.decide(request)
    if result == "moves on":
        assert world.member("a").state == MemberState.STABLE
        assert decision.answer.member_epoch == 4
    else:
        assert decision.commands == ()
        assert decision.answer.assigned == before.assigned
        assert (decision.answer.member_epoch, decision.answer.revision) == (before.epoch, before.revision)
        assert decision.has_update


def test_a_late_copy_of_an_old_heartbeat_releases_nothing() -> None:
    """The late heartbeat is from the same epoch, but from before the member had any partitions. It arrives
    during a revocation.

    Treating it as a confirmation would give a partition two owners (see
    https://github.com/apache/kafka/pull/10985).
    """
    world = World(t=4)
    a, b = world.join("a", "t"), world.join("b", "t")
    late = b.request()
    world.settle(a, b)
    assert b.reads == {(T, 2), (T, 3)}
    c = world.join("c", "t")
    assert world.heartbeat(b, lets_go=False)
    assert (world.member("b").epoch, world.member("b").revoking) == (late.member_epoch, parts(3))
    world.decide(late)
    assert world.member("b").revoking == parts(3)
    assert world.heartbeat(c)
    assert c.reads == set()
    b.let_go()
    world.settle(a, b, c)
    world.check_reading(a, b, c)


def test_a_delayed_heartbeat_does_not_restore_an_old_subscription() -> None:
    world = World(t=1, u=1)
    a = world.join("a", "t")
    late = a.request()
    a.topics = ("u",)
    assert world.settle(a) == 0
    assert world.heartbeat(a)
    assert world.settle(a) == 1
    assert a.reads == {(U, 0)}
    assert (
        world.coordinator.heartbeat(world.staged, Heartbeat(a.request()), world.now_ms, world.view).commands
        == ()
    )
    with contextlib.suppress(StaleMember):
        world.decide(late)
    assert world.member("a").topics == ("u",)


def test_lost_responses_are_repeated_without_loss_of_membership() -> None:
    world = World(t=2)
    a = Consumer("a", ("t",))
    for _ in range(4):
        world.decide(a.request())
    assert world.member("a").revision == 1, "repeated joins should count as one"
    b = Consumer("b", ("t",))
    world.decide(b.request())
    assert world.heartbeat(a)
    assert world.heartbeat(b)
    for _ in range(4):
        world.decide(a.request())
        world.decide(b.request())
    assert world.settle(a, b) <= 3
    world.check_reading(a, b)


def test_an_unknown_member_is_rejected_until_it_joins() -> None:
    world = World(t=1)
    a = Consumer("a", ("t",), epoch=1, revision=1)
    with pytest.raises(StaleMember) as raised:
        world.decide(a.request())
    assert raised.value.member_epoch == LEAVE_EPOCH
    assert world.staged.groups == {}


def test_a_member_that_rejoins_with_its_id_keeps_its_partitions() -> None:
    world = World(t=2)
    a, b = world.join("a", "t"), world.join("b", "t")
    world.settle(a, b)
    again = world.join("a", "t")
    assert again.reads == a.reads
    assert world.settle(again, b) == 0


def test_a_recreated_group_does_not_reuse_epochs() -> None:
    world = World(t=1)
    a = world.join("a", "t")
    world.leave(a)
    world.log(*world.coordinator.delete(world.staged, DeleteGroupRequest(b"", 0, GROUP)).commands)
    again = world.join("a", "t")
    assert again.epoch == 3
    with pytest.raises(StaleMember):
        world.decide(msgspec.structs.replace(again.request(), member_epoch=1, revision=1))


# -- leaving and being removed -------------------------------------------------------------------------------


def test_leaving_frees_partitions_immediately_and_is_idempotent() -> None:
    world = World(t=2)
    a, b = world.join("a", "t"), world.join("b", "t")
    world.settle(a, b)
    world.leave(b)
    assert b.is_out
    epoch = world.group.epoch
    world.leave(b)
    assert world.group.epoch == epoch
    assert world.heartbeat(a)
    world.check_reading(a)
    nobody = Consumer("x", (), epoch=LEAVE_EPOCH)
    request = msgspec.structs.replace(nobody.request(), group_id="nowhere")
    assert world.decide(request).answer.member_epoch == LEAVE_EPOCH
    assert "nowhere" not in world.staged.groups


def test_a_session_expires_without_heartbeats() -> None:
    world = World(t=2)
    a, b = world.join("a", "t"), world.join("b", "t")
    world.settle(a, b)
    world.pass_time(SESSION_MS - 1)
    assert world.heartbeat(a)
    assert set(world.group.members) == {"a", "b"}
    world.pass_time(1)
    assert set(world.group.members) == {"a"}
    world.pass_time(SESSION_MS - 2)
    assert set(world.group.members) == {"a"}
    assert world.heartbeat(a)
    world.check_reading(a)
    assert not world.heartbeat(b), "a member whose session has expired should be fenced"
    world.pass_time(SESSION_MS)
    assert not world.group.members
    assert world.group.empty_since_ms == world.now_ms
    assert world.coordinator.due_ms is not None
    world.pass_time(SESSION_MS)
    assert world.coordinator.due_ms is None, "an empty group should have no timer left"


def test_sessions_that_expire_together_cause_one_change_per_group() -> None:
    world = World(t=2)
    world.join("a", "t")
    world.join("b", "t")
    commands = world.coordinator.expire(world.staged, world.now_ms + SESSION_MS, world.view)
    assert len(commands) == 1
    again = world.coordinator.expire(world.staged, world.now_ms + SESSION_MS + 1, world.view)
    assert again == commands, "an expiry that was not logged should be returned again"


def test_a_member_that_does_not_revoke_in_time_is_removed() -> None:
    world = World(t=2)
    a, b = world.join("a", "t"), world.join("b", "t")
    assert world.heartbeat(a, lets_go=False)
    for _ in range(REBALANCE_MS // 500 - 1):
        world.pass_time(500)
        assert world.heartbeat(a, lets_go=False)
        assert world.heartbeat(b)
    world.pass_time(499)
    assert "a" in world.group.members
    world.pass_time(1)
    assert set(world.group.members) == {"b"}
    assert world.heartbeat(b)
    world.check_reading(b)


def test_the_rebalance_timeout_may_be_shorter_than_the_session_timeout() -> None:
    world = World(t=2)
    a = Consumer("a", ("t",))

    def beat() -> None:
        request = msgspec.structs.replace(a.request(), rebalance_timeout_ms=SESSION_MS // 4)
        a.answered(world.decide(request).answer, lets_go=False)

    beat()
    world.join("b", "t")
    beat()
    assert world.coordinator.due_ms == world.now_ms + SESSION_MS // 4
    world.pass_time(SESSION_MS // 4)
    assert set(world.group.members) == {"b"}


def test_revoking_in_time_cancels_the_rebalance_timer() -> None:
    world = World(t=2)
    a, b = world.join("a", "t"), world.join("b", "t")
    world.settle(a, b)
    for _ in range(REBALANCE_MS // 500 + 1):
        world.pass_time(500)
        assert world.heartbeat(a)
        assert world.heartbeat(b)
    assert set(world.group.members) == {"a", "b"}


def test_a_broken_connection_leaves_one_second_to_reconnect() -> None:
    world = World(t=3)
    long = 60_000
    consumers = {name: Consumer(name, ("t",)) for name in "abc"}

    def beat(name: str, connection: str) -> None:
        request = msgspec.structs.replace(consumers[name].request(), session_timeout_ms=long)
        decision = world.decide(request, connection)
        world.commit()
        consumers[name].answered(decision.answer)

    beat("a", "first")
    beat("b", "first")
    beat("c", "other")
    world.coordinator.connections_lost({"first"}, world.now_ms)
    world.pass_time(BROKEN_SESSION_MS - 1)
    beat("a", "second")
    world.pass_time(1)
    assert set(world.group.members) == {"a", "c"}, (
        "only b should be removed, because a reconnected and c uses another connection"
    )
    world.pass_time(BROKEN_SESSION_MS)
    assert set(world.group.members) == {"a", "c"}, (
        "a should have its full session timeout again after reconnecting"
    )
    world.coordinator.connections_lost({"first"}, world.now_ms)
    world.pass_time(BROKEN_SESSION_MS)
    assert set(world.group.members) == {"a", "c"}, (
        "losing a connection that no member uses should have no effect"
    )


@pytest.mark.parametrize("through_snapshot", [True, False])
def test_a_new_coordinator_keeps_all_members_and_restarts_their_sessions(through_snapshot: bool) -> None:
    world = World(t=2)
    a, b = world.join("a", "t"), world.join("b", "t")
    assert world.heartbeat(a, lets_go=False)
    world.pass_time(SESSION_MS - 1)
    world.lead(through_snapshot=through_snapshot)
    world.pass_time(SESSION_MS - 1)
    assert set(world.group.members) == {"a", "b"}
    a.let_go()
    assert world.settle(a, b) <= 3
    world.check_reading(a, b)
    world.lead(through_snapshot=through_snapshot)
    world.pass_time(SESSION_MS)
    assert not world.group.members, "sessions should expire on the new coordinator"


def test_a_new_coordinator_restarts_revocation_timers() -> None:
    world = World(t=2)
    a = world.join("a", "t")
    world.join("b", "t")
    assert world.heartbeat(a, lets_go=False)
    world.lead()
    for _ in range(REBALANCE_MS // 500):
        assert "a" in world.group.members
        assert world.heartbeat(a, lets_go=False)
        world.pass_time(500)
    assert "a" not in world.group.members


# -- responses -----------------------------------------------------------------------------------------------


def test_a_response_omits_what_the_member_already_knows() -> None:
    world = World(t=1)
    a = world.join("a", "t")
    decision = world.decide(a.request())
    assert decision.commands == ()
    assert not decision.has_update
    assert decision.answer == GroupHeartbeatResponse(1, 1, None, SESSION_MS // 3)


def test_a_member_waiting_for_a_partition_heartbeats_more_often() -> None:
    world = World(t=2)
    a = world.join("a", "t")
    decision = world.decide(Consumer("b", ("t",)).request())
    assert decision.answer.heartbeat_ms == RECONCILE_INTERVAL_MS < SESSION_MS // 3
    assert decision.answer.assigned == {}
    assert not decision.answer.in_place, (
        "the rebalance should not be reported as complete while the member waits for a partition"
    )
    decision = world.decide(a.request())
    assert decision.answer.heartbeat_ms == SESSION_MS // 3, (
        "a member that must release a partition should keep the normal heartbeat interval"
    )
    assert not decision.answer.in_place


def test_a_join_keeps_all_members_from_their_targets_until_the_group_settles() -> None:
    world = World(t=2)
    a = world.join("a", "t")
    assert world.is_up_to_date("a")
    b = world.join("b", "t")
    assert not world.is_up_to_date("a")
    assert not world.is_up_to_date("b")
    world.settle(a, b)
    assert world.is_up_to_date("a")
    assert world.is_up_to_date("b")


def test_heartbeats_survive_encoding_and_decoding() -> None:
    world = World(t=2, u=1)
    request = Consumer("a", ("t", "u")).request()
    cls = REQUESTS[request.api]
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(request), type=cls) == request
    answer = world.decide(request).answer
    assert answer.assigned == {T: (0, 1), U: (0,)}
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(answer), type=cls.response) == answer


BAD = {
    "no group": {"group_id": ""},
    "group id too long": {"group_id": "g" * 1_001},
    "no member": {"member_id": ""},
    "no session": {"session_timeout_ms": 0},
    "endless session": {"session_timeout_ms": 10**9},
    "no time to let go": {"rebalance_timeout_ms": 0},
    "unknown assignor": {"assignor": "best"},
    "topics out of order": {"topics": ("u", "t")},
    "topic twice": {"topics": ("t", "t")},
}


@pytest.mark.parametrize("change", BAD.values(), ids=BAD.keys())
def test_bad_values_are_refused_and_the_next_request_succeeds(change: dict[str, object]) -> None:
    world = World(t=1)
    a = Consumer("a", ("t",))
    with pytest.raises(ConfigError):
        world.decide(msgspec.structs.replace(a.request(), **change))
    assert world.staged.groups == {}
    assert world.heartbeat(a)


def test_a_group_takes_a_limited_number_of_members(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heartbeat_steps, "MEMBERS_MAX", 2)
    world = World(t=1)
    a = world.join("a", "t")
    world.join("b", "t")
    with pytest.raises(ConfigError):
        world.decide(Consumer("c", ("t",)).request())
    assert world.heartbeat(a)


# -- administration ------------------------------------------------------------------------------------------


def test_only_empty_groups_can_be_deleted() -> None:
    world = World(t=1)
    request = DeleteGroupRequest(b"", 0, GROUP)
    with pytest.raises(UnknownGroup):
        world.coordinator.delete(world.staged, request)
    a = world.join("a", "t")
    with pytest.raises(GroupNotEmpty):
        world.coordinator.delete(world.staged, request)
    world.leave(a)
    assert world.coordinator.delete(world.staged, request).commands == (DeleteGroup(GROUP),)


def test_describe_shows_members_offsets_and_state() -> None:
    world = World(t=2)
    a, b = world.join("a", "t"), world.join("b", "t")
    world.log(PutOffsets("other", (NewOffset(T, 0, 5),)))
    describe = partial(describe_group, world.staged, find=world.view.find, has_offsets=True)
    listing = [describe(name) for name in world.staged.groups]
    assert [(row.group_id, row.state, len(row.members)) for row in listing] == [
        (GROUP, "reconciling", 2),
        ("other", "empty", 0),
    ]
    assert describe("unknown") is None
    row = describe(GROUP)
    assert [(each.member_id, each.state, each.assigned, each.target) for each in row.members] == [
        ("a", "stable", parts(0, 1), parts(0)),
        ("b", "unreleased", {}, parts(1)),
    ]
    world.settle(a, b)
    row = describe(GROUP)
    assert (row.state, row.assignor, row.epoch) == ("stable", "uniform", 2)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(row), type=type(row)) == row


def test_request_numbers_match_the_rpc_catalogue() -> None:
    assert REQUESTS[40] is GroupHeartbeatRequest
