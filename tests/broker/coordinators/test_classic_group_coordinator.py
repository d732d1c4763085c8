"""The coordinator of classic consumer groups, in virtual time: joining, the group leader's assignment,
timeouts, static members and coordinator failover.
"""

import random
from collections.abc import Sequence
from typing import Any

import pytest

from raftlog.broker.coordinators.classic_group_coordinator import (
    FIRST_JOIN_MS,
    GROUP_BYTES_MAX,
    Answer,
    ClassicGroupCoordinator,
    Joined,
    JoinRequest,
    MemberName,
    Outcome,
    Phase,
    Synced,
    SyncRequest,
)
from raftlog.broker.coordinators.group_offsets import GroupRefusal
from raftlog.raft.types import Entry
from raftlog.record.frame import FrameKind
from raftlog.state.groups import CODEC, DeleteGroup, GroupsState
from tests.broker.coordinators.coordination_kit import subscription

GROUP = "g"
SESSION_MS, REBALANCE_MS = 10_000, 60_000


T = subscription("t")


class World:
    """A coordinator whose commands are committed immediately.

    The test gives each waiting request a name, under which its response appears in ``answers``.
    """

    def __init__(self) -> None:
        self.state = GroupsState()
        self.now_ms = 50_000
        self.answers: dict[str, Answer] = {}
        self.given = 0
        self.coordinator = ClassicGroupCoordinator(self.new_suffix)

    def new_suffix(self) -> str:
        self.given += 1
        return str(self.given)

    def put(self, command: Any) -> None:
        index = self.state.applied_index + 1
        self.state.apply(Entry.create(0, FrameKind.COMMAND, 1, index, self.now_ms, CODEC.encode(command)))
        self.state.check_invariants()

    def carry_out(self, outcome: Outcome) -> None:
        if outcome.command is not None:
            self.put(outcome.command)
        for waiter, answer in outcome.answers:
            assert waiter not in self.answers, "a request got two responses"
            self.answers[str(waiter)] = answer

    def fail_over(self) -> None:
        """Move the coordinator to a new leader, which has only the committed state."""
        self.state = GroupsState.restore(self.state.snapshot())
        self.coordinator = ClassicGroupCoordinator(self.new_suffix)
        self.coordinator.restart(self.state, self.now_ms)

    def pass_time(self, milliseconds: int) -> None:
        """Advance the clock, and run the coordinator's timers as they become due."""
        end_ms = self.now_ms + milliseconds
        while (due_ms := self.coordinator.due_ms) is not None and due_ms <= end_ms:
            self.now_ms = max(self.now_ms, due_ms)
            for outcome in self.coordinator.expire(self.state, self.now_ms):
                self.carry_out(outcome)
        self.now_ms = end_ms

    # -- requests --------------------------------------------------------------------------------------------

    def join(
        self,
        waiter: str,
        member_id: str = "",
        instance_id: str | None = None,
        protocols: dict[str, bytes] | None = None,
        **options: Any,
    ) -> None:
        values: dict[str, Any] = {
            "client_id": "client",
            "host": "host",
            "session_timeout_ms": SESSION_MS,
            "rebalance_timeout_ms": REBALANCE_MS,
            "protocol_type": "consumer",
        }
        protocols = {"range": T} if protocols is None else protocols
        name = MemberName(member_id, instance_id)
        request = JoinRequest(GROUP, name, protocols=protocols, **(values | options))
        self.answers.pop(waiter, None)
        self.carry_out(self.coordinator.join(self.state, request, waiter, self.now_ms))

    def new_id(self, **options: Any) -> str:
        """Obtain a member id, as a client does with its first JoinGroup request."""
        with pytest.raises(GroupRefusal) as caught:
            self.join("nobody", **options)
        assert caught.value.reason == "member_id_required"
        return str(caught.value.member_id)

    def sync(
        self,
        waiter: str,
        member_id: str,
        assignments: dict[str, bytes] | None = None,
        instance_id: str | None = None,
        generation: int | None = None,
    ) -> None:
        generation = self.generation if generation is None else generation
        request = SyncRequest(GROUP, MemberName(member_id, instance_id), generation, assignments or {})
        self.answers.pop(waiter, None)
        self.carry_out(self.coordinator.sync(self.state, request, waiter, self.now_ms))

    def heartbeat(
        self, member_id: str, generation: int | None = None, instance_id: str | None = None
    ) -> None:
        generation = self.generation if generation is None else generation
        self.coordinator.heartbeat(GROUP, MemberName(member_id, instance_id), generation, self.now_ms)

    def leave(self, *names: MemberName) -> list[str | None]:
        refused, outcome = self.coordinator.leave(self.state, GROUP, names, self.now_ms)
        self.carry_out(outcome)
        return [None if each is None else each.reason for each in refused]

    def commit(self, member_id: str, generation: int, instance_id: str | None = None) -> None:
        name = MemberName(member_id, instance_id)
        self.coordinator.check_commit(self.state, GROUP, name, generation, self.now_ms)

    # -- inspection ------------------------------------------------------------------------------------------

    @property
    def generation(self) -> int:
        return self.state.groups[GROUP].epoch

    @property
    def phase(self) -> Phase:
        return self.coordinator.phase(GROUP)

    def joined(self, waiter: str) -> Joined:
        answer = self.answers[waiter]
        assert isinstance(answer, Joined), answer
        return answer

    def synced(self, waiter: str) -> Synced:
        answer = self.answers[waiter]
        assert isinstance(answer, Synced), answer
        return answer

    def refused(self, waiter: str) -> str:
        answer = self.answers[waiter]
        assert isinstance(answer, GroupRefusal), answer
        return str(answer.reason)

    def form(self, count: int, instances: Sequence[str | None] = ()) -> list[str]:
        """Form a stable group of ``count`` members, and return their ids.

        The first member is the group's leader. Each member's assignment is its own id.
        """
        instances = [*instances, *[None] * (count - len(instances))]
        members = [self.new_id() if instance is None else "" for instance in instances]
        for number, (member, instance) in enumerate(zip(members, instances, strict=True)):
            self.join(f"form{number}", member, instance)
        self.pass_time(FIRST_JOIN_MS)
        members = [self.joined(f"form{number}").member_id for number in range(count)]
        for member, instance in reversed([*zip(members, instances, strict=True)]):
            self.sync(member, member, {each: each.encode() for each in members}, instance)
        assert [self.synced(member).assignment for member in members] == [each.encode() for each in members]
        assert self.phase is Phase.STABLE
        return members


@pytest.fixture
def world() -> World:
    return World()


def reason(call: Any, *arguments: Any, **options: Any) -> str:
    with pytest.raises(GroupRefusal) as caught:
        call(*arguments, **options)
    return str(caught.value.reason)


# -- joining and syncing -------------------------------------------------------------------------------------


def test_members_join_and_the_leader_assigns_partitions(world: World) -> None:
    one, two = world.new_id(), world.new_id()
    assert one != two
    world.join("a", one)
    world.pass_time(FIRST_JOIN_MS - 1)
    world.join("b", two)
    world.pass_time(FIRST_JOIN_MS - 1)
    assert not world.answers, "the first rebalance should wait for members that start at about the same time"
    world.pass_time(1)
    assert world.phase is Phase.SYNCING
    leader, follower = world.joined("a"), world.joined("b")
    assert leader.generation == follower.generation == world.generation == 1
    assert leader.leader == follower.leader == one
    assert [(each.member_id, each.subscription) for each in leader.members] == [(one, T), (two, T)]
    assert not follower.members, "only the leader should receive the subscriptions"
    world.sync("c", two)
    assert "c" not in world.answers, "a follower's sync should wait for the leader's assignment"
    world.sync("d", one, {one: b"0", two: b"1"})
    assert (world.synced("c").assignment, world.synced("d").assignment) == (b"1", b"0")
    assert world.phase is Phase.STABLE
    world.heartbeat(one)
    world.heartbeat(two)
    world.sync("e", two)
    assert world.synced("e").assignment == b"1", "a repeated sync should return the same assignment"


def test_the_chosen_protocol_is_known_to_all_and_preferred_by_most(world: World) -> None:
    preferences = [("a", "b", "c"), ("c", "b"), ("c", "b"), ("x", "c", "b")]
    for number, names in enumerate(preferences):
        protocols = {name: name.encode() for name in names}
        world.join(f"j{number}", world.new_id(protocols=protocols), protocols=protocols)
    world.pass_time(FIRST_JOIN_MS)
    assert world.joined("j0").protocol == "c"
    assert {each.subscription for each in world.joined("j0").members} == {b"c"}


@pytest.mark.parametrize(
    "options",
    [{"protocols": {"sticky": T}}, {"protocol_type": "connect"}, {"protocols": {}}, {"protocol_type": ""}],
    ids=str,
)
def test_an_incompatible_member_is_rejected(world: World, options: dict[str, Any]) -> None:
    (one,) = world.form(1)
    assert reason(world.join, "x", **options) == "inconsistent_group_protocol"
    world.heartbeat(one)


@pytest.mark.parametrize("session_timeout_ms", [0, 999, 1_800_001])
def test_session_timeouts_have_a_range(world: World, session_timeout_ms: int) -> None:
    assert reason(world.join, "x", session_timeout_ms=session_timeout_ms) == "invalid_session_timeout"


def test_group_size_is_limited(world: World) -> None:
    big = {"range": bytes(GROUP_BYTES_MAX // 2)}
    one = world.new_id(protocols=big)
    world.join("a", one, protocols=big)
    world.join("a", one, protocols=big)
    assert reason(world.join, "b", protocols={"range": bytes(GROUP_BYTES_MAX)}) == "group_max_size_reached"
    assert reason(world.join, "b") == "member_id_required"


def test_an_old_client_joins_without_a_member_id(world: World) -> None:
    world.join("a", expects_member_id_first=False)
    world.pass_time(FIRST_JOIN_MS)
    assert world.joined("a").member_id == "client-1"


def test_a_rebalance_waits_for_all_members(world: World) -> None:
    one, two = world.form(2)
    three = world.new_id()
    world.join("c", three)
    assert world.phase is Phase.JOINING
    assert reason(world.heartbeat, one) == "rebalance_in_progress"
    assert reason(world.sync, "s", one) == "rebalance_in_progress"
    world.commit(one, 1)  # A member may still commit before it gives up its partitions.
    world.join("a", one)
    assert "a" not in world.answers
    world.join("b", two)
    assert {world.joined(each).generation for each in "abc"} == {2}
    assert reason(world.commit, one, 1) == "illegal_generation"
    assert reason(world.commit, one, 2) == "rebalance_in_progress"
    assert reason(world.heartbeat, one, 1) == "illegal_generation"


def test_rejoining_without_changes_returns_the_same_response(world: World) -> None:
    one, two = world.form(2)
    world.join("a", two)
    assert (world.joined("a").generation, world.phase) == (1, Phase.STABLE)
    world.join("b", two, protocols={"range": subscription("t", "u")})
    assert world.phase is Phase.JOINING, "a changed subscription should start a rebalance"
    world.join("c", one)
    assert world.joined("b").generation == 2
    world.join("d", one)
    assert world.joined("d") == world.joined("c"), "a repeated join should get the same response"


def test_the_leader_causes_a_rebalance_by_joining_again(world: World) -> None:
    one, two = world.form(2)
    world.join("a", one)  # A group's leader rejoins when it sees that a topic has more partitions.
    assert reason(world.heartbeat, two) == "rebalance_in_progress"
    world.join("b", two)
    assert world.joined("a").members


def test_a_member_waiting_for_its_assignment_is_notified_of_a_rebalance(world: World) -> None:
    one, two = world.new_id(), world.new_id()
    world.join("a", one)
    world.join("b", two)
    world.pass_time(FIRST_JOIN_MS)
    world.sync("c", two)
    world.join("d", world.new_id())
    assert world.refused("c") == "rebalance_in_progress"


# -- leaving and timeouts ------------------------------------------------------------------------------------


def test_leaving_frees_the_partitions_of_a_member(world: World) -> None:
    one, two = world.form(2)
    assert world.leave(MemberName(one), MemberName("who")) == [None, "unknown_member_id"]
    assert reason(world.heartbeat, one) == "unknown_member_id"
    assert reason(world.heartbeat, two) == "rebalance_in_progress"
    world.join("b", two)
    assert world.joined("b").leader == two
    assert [each.member_id for each in world.joined("b").members] == [two]


def test_an_empty_group_keeps_its_generation(world: World) -> None:
    (one,) = world.form(1)
    world.leave(MemberName(one))
    assert (world.phase, world.generation) == (Phase.EMPTY, 2)
    assert world.state.classic[GROUP].protocol_type == "consumer"
    assert world.state.groups[GROUP].empty_since_ms == world.now_ms
    world.put(DeleteGroup(GROUP))
    world.form(1)
    assert world.generation == 3, "a recreated group should not reuse a generation"
    assert world.coordinator.due_ms is not None


def test_a_silent_member_is_removed(world: World) -> None:
    one, two = world.form(2)
    for _ in range(2):
        world.pass_time(SESSION_MS // 2)
        if world.phase is Phase.STABLE:
            world.heartbeat(one)
    assert world.phase is Phase.JOINING
    assert reason(world.heartbeat, two) == "unknown_member_id"
    world.join("a", one)
    assert [each.member_id for each in world.joined("a").members] == [one]


def test_commits_keep_a_member_alive(world: World) -> None:
    (one,) = world.form(1)
    for _ in range(4):
        world.pass_time(SESSION_MS - 1)
        world.commit(one, 1)
    assert world.phase is Phase.STABLE


def test_a_rebalance_completes_without_a_member_that_does_not_rejoin(world: World) -> None:
    one, two = world.form(2)
    world.join("c", world.new_id())
    world.join("a", one)
    for _ in range(REBALANCE_MS // 5_000):
        assert "a" not in world.answers
        # The member is alive, but too busy to rejoin.
        assert reason(world.heartbeat, two, 1) == "rebalance_in_progress"
        world.pass_time(5_000)
    assert len(world.joined("a").members) == 2
    assert reason(world.heartbeat, two) == "unknown_member_id"


def test_a_leader_that_does_not_assign_is_removed(world: World) -> None:
    one, two = world.new_id(), world.new_id()
    world.join("a", one)
    world.join("b", two)
    world.pass_time(FIRST_JOIN_MS)
    world.sync("c", two)
    for _ in range(REBALANCE_MS // 5_000):
        assert "c" not in world.answers
        world.heartbeat(one)
        world.pass_time(5_000)
    assert world.refused("c") == "rebalance_in_progress"
    world.join("d", two)
    assert world.joined("d").leader == two


def test_a_rebalance_does_not_wait_for_a_disconnected_client(world: World) -> None:
    (one,) = world.form(1)
    world.join("old", expects_member_id_first=False)
    world.carry_out(world.coordinator.withdraw(world.state, GROUP, "old", world.now_ms))
    world.join("a", one)
    assert world.joined("a").generation == 2, (
        "the rebalance should not wait for a client that never learned its member id"
    )
    world.new_id()
    world.join("b", one, protocols={"range": subscription("u")})
    assert "b" not in world.answers, (
        "the rebalance should wait for a client that has just received its member id"
    )
    world.pass_time(SESSION_MS)
    assert world.joined("b").generation == 3


def test_a_client_that_reconnects_while_it_waits_is_still_a_member(world: World) -> None:
    one, two = world.form(2)
    world.join("a", one, protocols={"range": subscription("u")})
    world.carry_out(world.coordinator.withdraw(world.state, GROUP, "a", world.now_ms))
    world.join("b", two)
    assert "b" not in world.answers
    world.join("c", one)
    assert world.joined("b").generation == world.joined("c").generation == 2


def test_groups_leave_no_state_behind(world: World) -> None:
    for _ in range(3):
        members = world.form(3)
        world.leave(*map(MemberName, members))
    world.new_id()
    world.pass_time(2 * REBALANCE_MS)
    assert world.coordinator.due_ms is None
    assert not world.coordinator.waiters()


def test_an_event_loop_stall_removes_no_members(world: World) -> None:
    (one,) = world.form(1)
    world.now_ms += 5 * SESSION_MS
    world.coordinator.renew_sessions(world.now_ms)
    world.pass_time(0)
    world.heartbeat(one)


def test_timers_do_not_spin_while_the_log_cannot_be_written(world: World) -> None:
    """Otherwise, while a disk is full, the timer would fire continuously and use more memory each time."""
    world.form(2)
    world.new_id()
    for _ in range(20):
        world.now_ms = world.coordinator.due_ms or 0
        world.coordinator.renew_sessions(world.now_ms)
        assert (world.coordinator.due_ms or 0) >= world.now_ms + FIRST_JOIN_MS


# -- static members ------------------------------------------------------------------------------------------


def test_a_static_member_takes_its_old_place(world: World) -> None:
    one, two = world.form(2, ["i", "j"])
    world.join("a", instance_id="j")
    again = world.joined("a")
    assert (again.generation, world.phase) == (1, Phase.STABLE)
    assert again.member_id != two
    world.sync("s", again.member_id, instance_id="j")
    assert world.synced("s").assignment == two.encode()
    assert reason(world.heartbeat, two, instance_id="j") == "fenced_instance_id"
    assert reason(world.commit, two, 1, "j") == "fenced_instance_id"
    assert reason(world.sync, "x", two, instance_id="j") == "fenced_instance_id"
    assert reason(world.heartbeat, two) == "unknown_member_id"
    world.heartbeat(one, instance_id="i")


@pytest.mark.parametrize("supports_skip_assignment", [True, False])
def test_a_static_leader_does_not_assign_again(world: World, supports_skip_assignment: bool) -> None:
    one, _ = world.form(2, ["i"])
    world.join("a", instance_id="i", supports_skip_assignment=supports_skip_assignment)
    again = world.joined("a")
    if supports_skip_assignment:
        assert (again.leader, again.skip_assignment, len(again.members)) == (again.member_id, True, 2)
    else:
        assert (again.leader, again.skip_assignment, again.members) == (one, False, ())
    assert world.state.classic[GROUP].leader == again.member_id
    world.sync("s", again.member_id, instance_id="i")
    assert world.synced("s").assignment == one.encode()


def test_a_static_member_with_other_topics_causes_a_rebalance(world: World) -> None:
    one, _ = world.form(2, [None, "j"])
    world.join("a", instance_id="j", protocols={"range": subscription("u")})
    assert world.phase is Phase.JOINING
    world.join("b", one)
    assert [each.subscription for each in world.joined("b").members] == [T, subscription("u")]


def test_a_static_member_keeps_its_place_through_a_rebalance(world: World) -> None:
    one, two = world.form(2, [None, "j"])
    world.join("c", world.new_id(), rebalance_timeout_ms=2_000)
    world.join("a", one, rebalance_timeout_ms=2_000)
    for _ in range(REBALANCE_MS // 5_000):
        assert reason(world.heartbeat, two, 1, "j") == "rebalance_in_progress"
        world.pass_time(5_000)
    assert len(world.joined("a").members) == 3
    world.join("b", two, "j")
    assert world.joined("b").generation == 2


def test_a_static_member_can_be_removed_by_its_instance_id(world: World) -> None:
    one, two = world.form(2, [None, "j"])
    assert world.leave(MemberName("", "j"), MemberName("", "k")) == [None, "unknown_member_id"]
    assert reason(world.heartbeat, two, instance_id="j") == "unknown_member_id"
    world.join("a", one)
    assert len(world.joined("a").members) == 1


def test_a_waiting_static_member_is_fenced_by_its_successor(world: World) -> None:
    world.form(2, [None, "j"])
    world.join("a", instance_id="j", protocols={"range": subscription("u")})
    world.join("b", instance_id="j", protocols={"range": subscription("u")})
    assert world.refused("a") == "fenced_instance_id"


# -- failover ------------------------------------------------------------------------------------------------


def test_a_stable_group_survives_its_coordinator(world: World) -> None:
    one, two = world.form(2)
    world.pass_time(SESSION_MS - 1)
    world.fail_over()
    world.pass_time(SESSION_MS - 1)
    for member in (one, two):
        world.heartbeat(member)
        world.commit(member, 1)
        world.sync(member, member)
        assert world.synced(member).assignment == member.encode()
    world.join("a", two, protocols={"range": T, "sticky": b""})
    assert world.joined("a").generation == 1


def test_a_group_without_an_assignment_rebalances_after_a_failover(world: World) -> None:
    one, two = world.new_id(), world.new_id()
    world.join("a", one)
    world.join("b", two)
    world.pass_time(FIRST_JOIN_MS)
    world.fail_over()
    assert reason(world.sync, "s", one, {}) == "rebalance_in_progress"
    world.join("a", one)
    world.join("b", two)
    assert world.joined("a").generation == 2, (
        "a generation that was announced before the failover should not be reused"
    )


def test_a_change_that_cannot_be_logged_has_no_effect(world: World) -> None:
    one, two = world.form(2)
    world.join("a", one, protocols={"range": subscription("u")})
    request = JoinRequest(
        GROUP, MemberName(two), "client", "host", SESSION_MS, REBALANCE_MS, "consumer", {"range": T}
    )
    outcome = world.coordinator.join(world.state, request, "b", world.now_ms)
    assert outcome.command is not None
    assert [waiter for waiter, _ in outcome.answers] == ["a", "b"]
    assert world.coordinator.reset_group(world.state, GROUP, world.now_ms) == []
    world.heartbeat(one, 1)
    world.join("c", one, protocols={"range": subscription("u")})
    assert world.coordinator.reset_group(world.state, GROUP, world.now_ms) == ["c"]


class Actor:
    """A client that follows the protocol, and that may crash or lose its connection at any time."""

    def __init__(self, world: World, number: int, instance_id: str | None) -> None:
        self.world = world
        self.instance_id = instance_id
        self.name = f"actor{number}"
        self.requests = 0
        self.waiting = ""
        self.reset()

    def reset(self) -> None:
        """Forget the membership, as after a restart or when the group no longer knows this client."""
        self.member_id = ""
        self.joined: Joined | None = None
        self.is_assigned = False

    def act(self) -> None:
        """Handle the response to the last request, or send the next request if none is pending."""
        if self.waiting:
            if self.waiting not in self.world.answers:
                return
            answer, self.waiting = self.world.answers[self.waiting], ""
            if isinstance(answer, GroupRefusal):
                self.take(answer)
            elif isinstance(answer, Joined):
                self.joined, self.member_id, self.is_assigned = answer, answer.member_id, False
            else:
                assert isinstance(answer, Synced)
                assert answer.assignment == self.member_id.encode() or self.instance_id is not None
                self.is_assigned = True
            return
        try:
            self.ask()
        except GroupRefusal as refused:
            self.waiting = ""
            self.take(refused)

    def take(self, refused: GroupRefusal) -> None:
        reason = refused.reason
        if reason == "member_id_required":
            self.member_id = refused.member_id
        elif reason in ("rebalance_in_progress", "illegal_generation"):
            self.joined = None
        else:
            assert reason in ("unknown_member_id", "fenced_instance_id")
            self.reset()

    def ask(self) -> None:
        world = self.world
        self.requests += 1
        waiter = f"{self.name}.{self.requests}"
        if self.joined is None:
            self.waiting = waiter
            world.join(waiter, self.member_id, self.instance_id)
        elif not self.is_assigned:
            self.waiting = waiter
            joined = self.joined
            everybody = {each.member_id: each.member_id.encode() for each in joined.members}
            assignments = {} if joined.skip_assignment else everybody
            world.sync(waiter, self.member_id, assignments, self.instance_id, joined.generation)
        else:
            world.heartbeat(self.member_id, self.joined.generation, self.instance_id)

    def disconnect(self) -> None:
        """Close the client's connection, which withdraws its pending request."""
        if self.waiting:
            world = self.world
            world.carry_out(world.coordinator.withdraw(world.state, GROUP, self.waiting, world.now_ms))
            self.waiting = ""


@pytest.mark.quick_cases(*range(30))
@pytest.mark.parametrize("seed", range(150))
def test_the_group_stabilizes_after_any_sequence_of_events(seed: int) -> None:
    rng = random.Random(seed)
    world = World()
    actors = [Actor(world, number, f"i{number}" if rng.random() < 0.3 else None) for number in range(4)]
    generation = 0
    for _ in range(rng.randrange(400)):
        actor = rng.choice(actors)
        fault = rng.random()
        if fault < 0.02:
            actor.disconnect()
        elif fault < 0.03:
            actor.disconnect()
            actor.reset()
        elif fault < 0.04:
            world.leave(MemberName(actor.member_id, actor.instance_id))
        elif fault < 0.05:
            world.fail_over()
            for each in actors:
                each.waiting = ""  # The failover closes the client's connection.
        elif fault < 0.06:
            world.coordinator.reset_group(world.state, GROUP, world.now_ms)
            for each in actors:
                each.waiting = ""
        elif fault < 0.07:
            world.pass_time(rng.randrange(2 * SESSION_MS))
        else:
            actor.act()
        world.pass_time(rng.choice([0, 1, 100]))
        if GROUP in world.state.groups:
            assert world.generation >= generation
            generation = world.generation
    for _ in range(3 * REBALANCE_MS // 1_000):
        for actor in actors:
            actor.act()
        world.pass_time(1_000)
    assert world.phase is Phase.STABLE
    assert all(actor.is_assigned for actor in actors)
    assert {actor.member_id for actor in actors} == set(world.state.classic[GROUP].members)
    assert {actor.joined.generation for actor in actors if actor.joined} == {world.generation}


# -- commits without members ---------------------------------------------------------------------------------


def test_non_members_can_commit_while_the_group_is_empty(world: World) -> None:
    world.commit("", -1)
    (one,) = world.form(1)
    assert reason(world.commit, "", -1) == "unknown_member_id"
    assert reason(world.commit, "who", 1) == "unknown_member_id"
    world.leave(MemberName(one))
    world.commit("", -1)
