"""The group coordinator's decisions for groups that use Kafka's classic protocol.

In this protocol the members assign the partitions themselves. The coordinator gathers them, chooses one as
the group leader, and distributes that leader's assignment. ::

               a member joins, leaves, expires, or subscribes to other topics
            .------------------------------------------------------------------.
            v                                                                  |
    EMPTY -> JOINING ------------> SYNCING --------------------------------> STABLE
             every member sends    the leader gets all subscriptions, and
             JoinGroup, and waits  sends the assignment; the others wait

- Each transition from JOINING to SYNCING starts a new *generation*. The generation is the group epoch, so it
  only grows, even if the group is deleted and recreated. Only members of the newest generation may commit
  offsets.
- The group is logged when JOINING ends, when the leader's assignment arrives, and when a restarted static
  member takes its old place (KIP-345). Responses that depend on such an entry wait until it is applied.
  Everything else is kept only in memory: the waiting requests, the protocols that each member supports
  besides the chosen one, and all timers.
- A new coordinator gives each member a full session timeout. Groups without an assignment restart in JOINING.

The methods take ``staged``, the leader's state including uncommitted entries, and return an :class:`Outcome`.
The replica logs the outcome's command and then sends its responses. If the replica cannot log the command, it
calls :meth:`ClassicGroupCoordinator.reset_group`.

The rules are those of Apache Kafka (KIP-62, 345, 394 and 814), with two differences. The group does not wait
for a new member whose connection breaks before it has learned its member id. A restarted static member that
subscribes to different topics triggers a rebalance.
"""

from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum
from heapq import heappop, heappush
from typing import Final, TypeAlias

from raftlog.broker.coordinators.consumer_protocol import CONSUMER, subscribed_topics
from raftlog.broker.coordinators.group_offsets import GroupRefusal, refusal
from raftlog.broker.coordinators.heartbeat_steps import MEMBERS_MAX, SESSION_TIMEOUT_MAX_MS
from raftlog.state.groups import ClassicGroup, ClassicMember, GroupsState, PutClassicGroup
from raftlog.util.names import ID_LENGTH_MAX

FIRST_JOIN_MS: Final = 100
"""How long a previously empty group waits for more members after each one joins.

Programs that start together then need only one rebalance (Kafka: group.initial.rebalance.delay.ms).
"""

SESSION_TIMEOUT_MIN_MS: Final = 1_000
"""The shortest session timeout allowed. With less, a briefly slow client would keep losing its partitions.

Kafka's default for group.min.session.timeout.ms is 6 s.
"""

GROUP_BYTES_MAX: Final = 4 * 1024 * 1024
"""The maximum total size of the metadata that a group's members send when they join.

The size is limited because the metadata is logged with every generation.
"""

Waiter: TypeAlias = Hashable
"""An opaque handle for a request that is waiting for its response."""


class Phase(Enum):
    """The state of a classic group. The values are Kafka's names for the states."""

    EMPTY = "Empty"
    JOINING = "PreparingRebalance"
    SYNCING = "CompletingRebalance"
    STABLE = "Stable"


@dataclass(frozen=True, slots=True)
class MemberName:
    """The ids by which a member identifies itself in a request."""

    member_id: str
    """The id that the coordinator assigned to the member. Empty if it has none yet."""
    instance_id: str | None = None
    """The instance id of a static member, or None for a dynamic member."""


@dataclass(frozen=True, slots=True)
class JoinRequest:
    """A Kafka JoinGroup request."""

    group_id: str
    name: MemberName
    client_id: str
    host: str
    session_timeout_ms: int
    rebalance_timeout_ms: int
    protocol_type: str
    protocols: dict[str, bytes]
    """Maps each assignor that the member supports to its subscription, with the preferred assignor first."""
    expects_member_id_first: bool = True
    """True if the client expects to receive its member id first, and then joins again with it (KIP-394)."""
    supports_skip_assignment: bool = True
    """True if the client understands ``Joined.skip_assignment`` (KIP-814)."""


@dataclass(frozen=True, slots=True)
class Joined:
    """The response to a JoinGroup request."""

    generation: int
    protocol_type: str
    protocol: str
    leader: str
    member_id: str
    members: tuple[ClassicMember, ...] = ()
    """All members with their subscriptions. Only the group leader receives these."""
    skip_assignment: bool = False
    """True if the leader is a restarted static member, which must not compute a new assignment."""


@dataclass(frozen=True, slots=True)
class SyncRequest:
    """A Kafka SyncGroup request."""

    group_id: str
    name: MemberName
    generation: int
    assignments: dict[str, bytes]
    """Each member's assignment, by member id. Only the group leader sends these."""
    protocol_type: str | None = None
    protocol: str | None = None


@dataclass(frozen=True, slots=True)
class Synced:
    """The response to a SyncGroup request."""

    protocol_type: str
    protocol: str
    assignment: bytes


Answer: TypeAlias = Joined | Synced | GroupRefusal | None


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of handling a request or timer: an optional command to log, and the responses to send.

    If there is a command, the responses must wait until it is applied.
    """

    group_id: str
    command: PutClassicGroup | None
    answers: tuple[tuple[Waiter, Answer], ...]


@dataclass(slots=True, eq=False)
class _Member:
    member_id: str
    instance_id: str | None
    client_id: str
    host: str
    session_timeout_ms: int
    rebalance_timeout_ms: int
    protocols: dict[str, bytes]
    assignment: bytes = b""
    deadline_ms: int = 0
    """When the member's session expires, unless it is waiting for a response at that time."""
    scheduled_ms: int = 0
    """When :meth:`ClassicGroupCoordinator.expire` next checks this member's session. The time is never later
    than ``deadline_ms``.
    """
    pending_join: Waiter | None = None
    """The member's JoinGroup request that is waiting for a response, if any."""
    pending_sync: Waiter | None = None
    """The member's SyncGroup request that is waiting for a response, if any."""
    mixed_group_epoch: int | None = None
    """The member's epoch from before the group switched back to the classic protocol, or None.

    Until the member rejoins, it sends this epoch in place of the generation.
    """
    knows_id: bool = True
    """False while the member is still waiting for the response that tells it its member id."""

    @property
    def size(self) -> int:
        """An upper bound on the bytes that this member adds to the group's command."""
        return len(self.member_id) + len(self.client_id) + sum(map(len, self.protocols.values()))

    @property
    def is_waiting(self) -> bool:
        return self.pending_join is not None or self.pending_sync is not None


@dataclass(slots=True, eq=False)
class _Group:
    """The coordinator's in-memory state of a classic group."""

    group_id: str
    generation: int = 0
    protocol_type: str = ""
    protocol: str = ""
    leader: str = ""
    phase: Phase = Phase.EMPTY
    members: dict[str, _Member] = field(default_factory=dict)
    """The members by id, in the order in which they joined."""
    pending_member_ids: dict[str, int] = field(default_factory=dict)
    """Member ids that were issued but not yet used to join, each with the deadline (ms) for doing so."""
    unsynced: set[str] = field(default_factory=set)
    """The members that have not sent SyncGroup in this generation yet."""
    phase_deadline_ms: int = 0
    """The deadline of the current phase. In JOINING, the phase ends at this time. In later phases, members
    that have not sent SyncGroup by this time are removed.
    """
    first_join_ms: int | None = None
    """When the first member joined the empty group, which began the current JOINING phase. The value is None
    if the group already had members.
    """

    def rebalance_timeout_ms(self) -> int:
        return max((member.rebalance_timeout_ms for member in self.members.values()), default=0)

    def find_instance(self, instance_id: str) -> _Member | None:
        return next((member for member in self.members.values() if member.instance_id == instance_id), None)

    def find(self, name: MemberName) -> _Member:
        """Return the member with this member id and instance id.

        Raises:
            GroupRefusal: There is no such member, or another client has replaced this static member.
        """
        member = self.members.get(name.member_id)
        if name.instance_id is not None:
            member = self.find_instance(name.instance_id)
            if member is not None and name.member_id != member.member_id:
                raise fenced_instance_error(self.group_id, name.instance_id)
        if member is None:
            raise unknown_member_error(self.group_id, name.member_id)
        return member

    def check_protocols(self, request: JoinRequest) -> None:
        """Raise GroupRefusal unless all other members support one of the request's protocols."""
        name = request.name
        others = [
            member
            for member in self.members.values()
            if member.member_id != name.member_id and (member.instance_id or "") != name.instance_id
        ]
        has_common_protocol = any(
            all(protocol in other.protocols for other in others) for protocol in request.protocols
        )
        has_other_type = bool(others) and request.protocol_type != self.protocol_type
        if not request.protocol_type or not has_common_protocol or has_other_type:
            raise unsupported_protocols(request)

    def check_size(self, request: JoinRequest) -> None:
        """Raise GroupRefusal if the group is full."""
        name = request.name.member_id
        others = [member for member in self.members.values() if member.member_id != name]
        size = sum(member.size for member in others) + sum(map(len, request.protocols.values()))
        count = len(others) + len(self.pending_member_ids.keys() - {name})
        check_group_size(self.group_id, count, size)

    def choose_protocol(self) -> str:
        """Return the protocol that most members prefer, among those that all of them support."""
        members = list(self.members.values())
        common = [
            name for name in members[0].protocols if all(name in member.protocols for member in members)
        ]
        votes = Counter(next(name for name in member.protocols if name in common) for member in members)
        return max(common, key=lambda name: votes[name])

    def rows(self) -> tuple[ClassicMember, ...]:
        """Return the members in the form in which the state machine stores them."""
        return tuple(
            ClassicMember(
                member_id=member.member_id,
                instance_id=member.instance_id,
                client_id=member.client_id,
                host=member.host,
                session_timeout_ms=member.session_timeout_ms,
                rebalance_timeout_ms=member.rebalance_timeout_ms,
                subscription=member.protocols.get(self.protocol, b""),
                assignment=member.assignment,
            )
            for member in self.members.values()
        )

    def command(self) -> PutClassicGroup:
        rows = {row.member_id: row for row in self.rows()}
        is_assigned = self.phase is Phase.STABLE
        group = ClassicGroup(self.protocol_type, self.protocol, self.leader, is_assigned, rows)
        return PutClassicGroup(self.group_id, self.generation, group)

    def build_join_response(self, member: _Member) -> Joined:
        """Build the response to a member's JoinGroup request."""
        members = self.rows() if member.member_id == self.leader else ()
        return Joined(
            generation=self.generation,
            protocol_type=self.protocol_type,
            protocol=self.protocol,
            leader=self.leader,
            member_id=member.member_id,
            members=members,
        )

    def build_sync_response(self, member: _Member) -> Synced:
        return Synced(self.protocol_type, self.protocol, member.assignment)


class _DecisionBuilder:
    """Collects the responses and state changes that result from one request or timer of a classic group."""

    def __init__(self, staged: GroupsState, group: _Group, now_ms: int) -> None:
        self.staged = staged
        self.group = group
        self.now_ms = now_ms
        self.must_log_group = False
        """True if the group's new state must be logged."""
        self.answers: list[tuple[Waiter, Answer]] = []

    def respond(self, waiter: Waiter | None, answer: Answer) -> None:
        if waiter is not None:
            self.answers.append((waiter, answer))

    def outcome(self) -> Outcome:
        command = self.group.command() if self.must_log_group else None
        return Outcome(self.group.group_id, command, tuple(self.answers))


class ClassicGroupCoordinator:
    """Makes the decisions for the classic groups of one ``__groups`` partition, and tracks their timers.

    All times come from the leader's monotonic clock.

    Args:
        new_suffix: Returns a random string that makes a member id unique.
    """

    def __init__(self, new_suffix: Callable[[], str]) -> None:
        self._new_suffix = new_suffix
        self._groups: dict[str, _Group] = {}
        """The groups that have members or are waiting for members to join, by group id."""
        self._timers: list[tuple[int, str, str]] = []
        """A heap of timers, as (time, group id, member id). The member id is "" for the group's own timer.

        An entry is stale if its time differs from the current ``scheduled_ms`` or ``phase_deadline_ms``.
        """

    # -- requests --------------------------------------------------------------------------------------------

    def join(self, staged: GroupsState, request: JoinRequest, waiter: Waiter, now_ms: int) -> Outcome:
        """Handle JoinGroup from a new or rejoining member. The response waits until all members have joined.

        Raises:
            GroupRefusal: The request has no effect, except that after "member_id_required" the group waits
                for the member to join with its new id.
        """
        check_join(request)
        # ``staged.groups`` lists only the members that use the KIP-848 protocol.
        logged_group = staged.groups.get(request.group_id)
        if logged_group is not None and logged_group.members:
            raise _non_classic_members_error(request.group_id)

        group = self._groups.get(request.group_id) or _Group(request.group_id)
        name = request.name
        member = None
        if name.member_id and name.member_id not in group.pending_member_ids:
            member = group.find(name)
        group.check_protocols(request)
        group.check_size(request)

        # The sender is one of three: a known member, a restarted static member, or a new member.
        step = _DecisionBuilder(staged, group, now_ms)
        if member is not None:
            self._rejoin_member(step, member, request, waiter)
            return step.outcome()

        self._groups[request.group_id] = group
        former = None if name.instance_id is None else group.find_instance(name.instance_id)
        if former is not None:
            self._replace_static_member(step, former, request, waiter)
            return step.outcome()

        self._join_new_member(step, request, waiter)
        return step.outcome()

    def _join_new_member(self, step: _DecisionBuilder, request: JoinRequest, waiter: Waiter) -> None:
        """Add the sender to the group, or raise the error that tells it to join again with a member id."""
        group = step.group
        name = request.name
        member_id = name.member_id or f"{name.instance_id or request.client_id}-{self._new_suffix()}"
        # A new dynamic member first gets only its id, and then joins again with it (KIP-394). A client that
        # keeps retrying after timeouts then does not fill the group with members that never return.
        if not name.member_id and name.instance_id is None and request.expects_member_id_first:
            group.pending_member_ids[member_id] = step.now_ms + request.session_timeout_ms
            heappush(self._timers, (group.pending_member_ids[member_id], group.group_id, member_id))
            raise member_id_required(member_id)

        group.pending_member_ids.pop(member_id, None)
        self._add_member(step, member_id, request, waiter)

    def sync(self, staged: GroupsState, request: SyncRequest, waiter: Waiter, now_ms: int) -> Outcome:
        """Handle SyncGroup, with which a member requests its assignment and the leader supplies all
        assignments.

        Raises:
            GroupRefusal: The request is rejected, and nothing was changed.
        """
        group, member = self._find_group_and_member(request.group_id, request.name, request.generation)
        for requested, actual in (
            (request.protocol_type, group.protocol_type),
            (request.protocol, group.protocol),
        ):
            if requested is not None and requested != actual:
                raise refusal(
                    "inconsistent_group_protocol",
                    f"the group uses protocol {actual!r}, but the request has {requested!r}",
                )
        if group.phase is Phase.JOINING:
            raise rebalance_in_progress_error(group.group_id)

        step = _DecisionBuilder(staged, group, now_ms)
        self._renew_session(group, member, now_ms)
        group.unsynced.discard(member.member_id)
        if group.phase is Phase.STABLE:
            step.respond(waiter, group.build_sync_response(member))
            return step.outcome()

        # End an older, superseded request.
        step.respond(member.pending_sync, rebalance_in_progress_error(group.group_id))
        member.pending_sync = waiter
        # The group leader's request has the assignments, and so ends the wait of all members.
        # ``must_log_group`` makes the group be logged before the responses are sent.
        if member.member_id == group.leader:
            group.phase = Phase.STABLE
            step.must_log_group = True
            for other in group.members.values():
                other.assignment = request.assignments.get(other.member_id, b"")
                step.respond(other.pending_sync, group.build_sync_response(other))
                other.pending_sync = None
        return step.outcome()

    def heartbeat(self, group_id: str, name: MemberName, generation: int, now_ms: int) -> None:
        """Handle a Heartbeat request by renewing the member's session.

        Raises:
            GroupRefusal: The sender is not a member, or must rejoin ("rebalance_in_progress").
        """
        group, member = self._find_group_and_member(group_id, name, generation)
        self._renew_session(group, member, now_ms)
        if group.phase is Phase.JOINING:
            raise rebalance_in_progress_error(group_id)

    def leave(
        self, staged: GroupsState, group_id: str, names: Sequence[MemberName], now_ms: int
    ) -> tuple[list[GroupRefusal | None], Outcome]:
        """Handle LeaveGroup, with which members leave or an operator removes them.

        A static member may be identified by its instance id alone.

        Returns:
            A pair of a list and the outcome to carry out. For each name, the list has the error, or None on
            success.
        """
        group = self._groups.get(group_id) or _Group(group_id)
        step = _DecisionBuilder(staged, group, now_ms)
        results: list[GroupRefusal | None] = []
        leaving: list[_Member] = []
        for name in names:
            # A pending id was issued to a new member that has not joined with it yet.
            if name.member_id in group.pending_member_ids:
                self._drop_pending_member_id(step, name.member_id)
                results.append(None)
                continue
            try:
                by_instance = None
                if not name.member_id and name.instance_id is not None:
                    by_instance = group.find_instance(name.instance_id)
                leaving.append(by_instance or group.find(name))
                results.append(None)
            except GroupRefusal as refused:
                results.append(refused)

        self._remove_members(step, leaving)
        return results, step.outcome()

    def withdraw(self, staged: GroupsState, group_id: str, waiter: Waiter, now_ms: int) -> Outcome:
        """Withdraw a waiting request whose client has disconnected.

        The member gets a full session timeout to come back. If it does not know its member id yet, it cannot
        come back and is removed.
        """
        group = self._groups.get(group_id) or _Group(group_id)
        step = _DecisionBuilder(staged, group, now_ms)
        for member in group.members.values():
            if waiter in (member.pending_join, member.pending_sync):
                member.pending_join = member.pending_sync = None
                self._renew_session(group, member, now_ms)
                if not member.knows_id:
                    self._remove_members(step, [member])
                break
        return step.outcome()

    def check_commit(
        self, staged: GroupsState, group_id: str, name: MemberName, generation: int, now_ms: int
    ) -> None:
        """Raise GroupRefusal unless this member may commit offsets now.

        A client that is not a member sends no member id and a negative generation.
        """
        if generation < 0 and not staged.members(group_id):
            return
        if not name.member_id and name.instance_id is None:
            raise unknown_member_error(group_id, name.member_id)
        group, member = self._find_group_and_member(group_id, name, generation)
        self._renew_session(group, member, now_ms)
        if group.phase is Phase.SYNCING:
            raise rebalance_in_progress_error(group_id)

    def _find_group_and_member(
        self, group_id: str, name: MemberName, generation: int
    ) -> tuple[_Group, _Member]:
        group = self._groups.get(group_id)
        if group is None:
            raise unknown_member_error(group_id, name.member_id)
        member = group.find(name)
        if generation not in (group.generation, member.mixed_group_epoch):
            raise refusal(
                "illegal_generation",
                f"group {group_id!r} is at generation {group.generation}, not {generation} as in the "
                "request: rejoin the group",
            )
        return group, member

    # -- joining ---------------------------------------------------------------------------------------------

    def _add_member(
        self, step: _DecisionBuilder, member_id: str, request: JoinRequest, waiter: Waiter
    ) -> None:
        """Add a new member to the group."""
        group = step.group
        now_ms = step.now_ms
        was_empty = group.phase is Phase.EMPTY
        if was_empty:
            group.phase = Phase.JOINING
            group.first_join_ms = now_ms
            group.protocol_type = request.protocol_type

        member = group.members[member_id] = _new_member(member_id, request, waiter)
        # A member that does not know its id cannot come back after a disconnect, and is then removed at once.
        member.knows_id = bool(request.name.member_id) or request.name.instance_id is not None
        self._renew_session(group, member, now_ms)
        # A group that was empty waits a little longer after each new member, in case more are starting.
        if group.first_join_ms is not None:
            latest_ms = group.first_join_ms + group.rebalance_timeout_ms()
            self._set_phase_deadline(group, min(now_ms + FIRST_JOIN_MS, latest_ms))
        else:
            self._begin_join_phase(step)

    def _rejoin_member(
        self, step: _DecisionBuilder, member: _Member, request: JoinRequest, waiter: Waiter
    ) -> None:
        """Handle a known member's JoinGroup, sent for a rebalance, to trigger one, or after a lost
        response.
        """
        group = step.group
        has_changed = not _has_same_protocols(member, request, group.protocol)
        # The leader of a stable group rejoins in order to assign the partitions again.
        is_leader_of_stable_group = group.phase is Phase.STABLE and member.member_id == group.leader
        _update(member, request)
        self._renew_session(group, member, step.now_ms)
        if group.phase is Phase.JOINING or has_changed or is_leader_of_stable_group:
            # End an older, superseded request.
            step.respond(member.pending_join, rebalance_in_progress_error(group.group_id))
            member.pending_join = waiter
            self._begin_join_phase(step)
        else:
            step.respond(waiter, group.build_join_response(member))

    def _replace_static_member(
        self, step: _DecisionBuilder, former: _Member, request: JoinRequest, waiter: Waiter
    ) -> None:
        """Replace a static member's old entry with a new one, after the consumer has restarted.

        The new entry has a new member id, and inherits the old assignment.
        """
        group = step.group
        member = _new_member(f"{request.name.instance_id}-{self._new_suffix()}", request, None)
        member.assignment = former.assignment
        for old_waiter in (former.pending_join, former.pending_sync):
            step.respond(old_waiter, fenced_instance_error(group.group_id, str(former.instance_id)))

        # The new entry keeps the old one's place in the order of joining.
        members = [member if other is former else other for other in group.members.values()]
        group.members = {other.member_id: other for other in members}

        group.unsynced.discard(former.member_id)
        former_leader = group.leader
        if group.leader == former.member_id:
            group.leader = member.member_id
        self._renew_session(group, member, step.now_ms)

        # A stable group needs no rebalance if the member subscribes to the same topics as before, and the
        # group's protocol stays the same (KIP-345).
        is_unchanged = (
            _topics_of(former, group) == _topics_of(member, group)
            and group.choose_protocol() == group.protocol
        )
        if group.phase is not Phase.STABLE or not is_unchanged:
            member.pending_join = waiter
            self._begin_join_phase(step)
            return

        step.must_log_group = True
        step.respond(waiter, _joined_without_rebalance(group, member, request, former_leader))

    def _begin_join_phase(self, step: _DecisionBuilder) -> None:
        """Start a rebalance by entering the JOINING phase, which waits for every member's JoinGroup.

        The phase ends at once if all members have already sent theirs.
        """
        group = step.group
        if group.phase is not Phase.JOINING:
            for member in group.members.values():
                step.respond(member.pending_sync, rebalance_in_progress_error(group.group_id))
                member.pending_sync = None
            group.unsynced.clear()
            group.phase = Phase.JOINING
            group.first_join_ms = None
            self._set_phase_deadline(group, step.now_ms + group.rebalance_timeout_ms())
        are_all_here = all(member.pending_join is not None for member in group.members.values())
        if group.first_join_ms is None and not group.pending_member_ids and are_all_here:
            self._end_join_phase(step)

    def _end_join_phase(self, step: _DecisionBuilder) -> None:
        """Start the next generation, dropping the members that have not rejoined.

        Static members stay until their session expires, because they may be restarting.
        """
        group = step.group
        staged = step.staged
        # ``member.pending_join`` is the member's waiting JoinGroup request, or None if it has not rejoined.
        group.members = {
            name: member
            for name, member in group.members.items()
            if member.pending_join is not None or member.instance_id is not None
        }

        known = staged.groups.get(group.group_id)
        # The group has switched to the KIP-848 protocol meanwhile.
        if known is not None and known.members:
            for waiter in self.release_group(group.group_id):
                step.respond(waiter, rebalance_in_progress_error(group.group_id))
            return

        joined = [member for member in group.members.values() if member.pending_join is not None]
        # Only static members are left, and none of them has rejoined. Keep waiting.
        if group.members and not joined:
            self._set_phase_deadline(group, step.now_ms + group.rebalance_timeout_ms())
            return

        # A new group starts above ``epoch_floor``, so that it does not reuse the generations of a deleted
        # group with the same name.
        group.generation = (known.epoch if known is not None else staged.epoch_floor) + 1
        group.first_join_ms = None
        step.must_log_group = True
        if not joined:
            self._become_empty(group)
            return

        self._begin_sync_phase(step, joined)

    def _begin_sync_phase(self, step: _DecisionBuilder, joined: list[_Member]) -> None:
        """Choose the group's leader and protocol, and respond to the members that have joined."""
        group = step.group
        if group.leader not in group.members or group.members[group.leader].pending_join is None:
            group.leader = joined[0].member_id
        group.protocol = group.choose_protocol()
        group.phase = Phase.SYNCING
        group.unsynced = {member.member_id for member in joined}
        self._set_phase_deadline(group, step.now_ms + group.rebalance_timeout_ms())

        for member in group.members.values():
            member.assignment = b""
            # A member has this epoch only if the group has switched back from the KIP-848 protocol. The new
            # generation replaces it.
            member.mixed_group_epoch = None
        for member in joined:
            step.respond(member.pending_join, group.build_join_response(member))
            member.pending_join = None
            member.knows_id = True
            self._renew_session(group, member, step.now_ms)

    def _become_empty(self, group: _Group) -> None:
        group.phase = Phase.EMPTY
        group.protocol = ""
        group.leader = ""
        if not group.pending_member_ids:
            self._groups.pop(group.group_id, None)

    def _remove_members(self, step: _DecisionBuilder, members: Iterable[_Member]) -> None:
        """Remove members that have left or expired, which makes the others rejoin."""
        group = step.group
        removed = [
            group.members.pop(member.member_id) for member in members if member.member_id in group.members
        ]
        for member in removed:
            group.unsynced.discard(member.member_id)
            for waiter in (member.pending_join, member.pending_sync):
                step.respond(waiter, unknown_member_error(group.group_id, member.member_id))
        if not removed:
            return
        # ``first_join_ms`` is set only while a group that was empty is gathering its first members.
        if not group.members and group.first_join_ms is not None:
            self._become_empty(group)  # no generation has begun
            group.first_join_ms = None
        else:
            self._begin_join_phase(step)

    # -- timers ----------------------------------------------------------------------------------------------

    def restart(self, staged: GroupsState, now_ms: int) -> None:
        """Load the classic groups from ``staged``. Called when this broker becomes the leader."""
        for group_id in staged.classic:
            self._restore(staged, group_id, now_ms)

    def renew_sessions(self, now_ms: int) -> None:
        """Restart all timeouts, so that no member expires now.

        Call this when missing heartbeats are not the members' fault. That is the case after the event loop
        has stalled, and while the disk rejects writes.
        """
        self._timers.clear()
        for group in self._groups.values():
            for member in group.members.values():
                member.deadline_ms = now_ms + member.session_timeout_ms
                self._schedule_member(group, member)
            for member_id, until_ms in group.pending_member_ids.items():
                group.pending_member_ids[member_id] = max(until_ms, now_ms + SESSION_TIMEOUT_MIN_MS)
                heappush(self._timers, (group.pending_member_ids[member_id], group.group_id, member_id))
            left_ms = group.rebalance_timeout_ms() if group.first_join_ms is None else 0
            self._set_phase_deadline(group, now_ms + max(left_ms, FIRST_JOIN_MS))

    def reset_group(self, staged: GroupsState, group_id: str, now_ms: int) -> list[Waiter]:
        """Reset a group to its logged state, as a new coordinator would, after a command could not be logged.

        Returns:
            The requests that were waiting. The caller must fail them with the error.
        """
        waiters = self.release_group(group_id)
        self._restore(staged, group_id, now_ms)
        return waiters

    def release_group(self, group_id: str) -> list[Waiter]:
        """Drop a group's in-memory state, because the group no longer uses the classic protocol.

        Returns:
            The requests that were waiting. Their members must rejoin.
        """
        group = self._groups.pop(group_id, None)
        return [] if group is None else list(_waiters(group))

    def adopt_group(self, staged: GroupsState, group_id: str, epochs: Mapping[str, int], now_ms: int) -> None:
        """Take over a group whose last KIP-848 member has left, so that only classic members remain.

        The members must rejoin. Until they do, they may still commit offsets with their old epochs.

        Args:
            epochs: The epoch that each member had under the KIP-848 protocol, by member id.
        """
        self._groups.pop(group_id, None)
        self._restore(staged, group_id, now_ms)
        for member in self._groups[group_id].members.values():
            member.mixed_group_epoch = epochs.get(member.member_id)

    def waiters(self) -> list[Waiter]:
        """Return all requests that are waiting for a response."""
        return [waiter for group in self._groups.values() for waiter in _waiters(group)]

    def phase(self, group_id: str) -> Phase:
        """Return the group's current phase. An unknown group is EMPTY."""
        group = self._groups.get(group_id)
        return Phase.EMPTY if group is None else group.phase

    def protocol_type(self, group_id: str) -> str:
        """Return the group's protocol type, or an empty string if it has no members."""
        group = self._groups.get(group_id)
        return "" if group is None else group.protocol_type

    def member_ids(self, group_id: str) -> Collection[str]:
        """Return the ids of the group's current members."""
        group = self._groups.get(group_id)
        return () if group is None else group.members.keys()

    def members(self, group_id: str) -> tuple[ClassicMember, ...]:
        """Return the group's current members, including those that joined after the last generation began."""
        group = self._groups.get(group_id)
        return () if group is None else group.rows()

    def _restore(self, staged: GroupsState, group_id: str, now_ms: int) -> None:
        """Rebuild a group's in-memory state from its logged state, and give each member a full session
        timeout.

        The log has only each member's subscription for the chosen protocol. A group whose assignment was not
        logged has to join again.
        """
        logged = staged.classic.get(group_id)
        if logged is None or not logged.members:
            return

        members = {
            name: _Member(
                member_id=name,
                instance_id=member.instance_id,
                client_id=member.client_id,
                host=member.host,
                session_timeout_ms=member.session_timeout_ms,
                rebalance_timeout_ms=member.rebalance_timeout_ms,
                protocols={logged.protocol: member.subscription},
                assignment=member.assignment,
            )
            for name, member in logged.members.items()
        }

        generation = staged.groups[group_id].epoch
        phase = Phase.STABLE if logged.is_assigned else Phase.JOINING
        group = _Group(
            group_id=group_id,
            generation=generation,
            protocol_type=logged.protocol_type,
            protocol=logged.protocol,
            leader=logged.leader,
            phase=phase,
            members=members,
        )
        self._groups[group_id] = group
        self._set_phase_deadline(group, now_ms + group.rebalance_timeout_ms())
        for member in members.values():
            self._renew_session(group, member, now_ms)

    def _renew_session(self, group: _Group, member: _Member, now_ms: int) -> None:
        member.deadline_ms = now_ms + member.session_timeout_ms
        # Usually the member's timer is still pending and not too late, so no new one is needed.
        if not now_ms <= member.scheduled_ms <= member.deadline_ms:
            self._schedule_member(group, member)

    def _schedule_member(self, group: _Group, member: _Member) -> None:
        member.scheduled_ms = member.deadline_ms
        heappush(self._timers, (member.deadline_ms, group.group_id, member.member_id))

    def _set_phase_deadline(self, group: _Group, phase_deadline_ms: int) -> None:
        group.phase_deadline_ms = phase_deadline_ms
        heappush(self._timers, (phase_deadline_ms, group.group_id, ""))

    @property
    def due_ms(self) -> int | None:
        """The time at which to call :meth:`expire` next, or None if no timer is running."""
        return self._timers[0][0] if self._timers else None

    def expire(self, staged: GroupsState, now_ms: int) -> Iterator[Outcome]:
        """Handle the timers that are due: sessions, the end of JOINING, and the wait for SyncGroup.

        The caller must carry out each outcome before requesting the next one.
        """
        while self._timers and self._timers[0][0] <= now_ms:
            at_ms, group_id, member_id = heappop(self._timers)
            group = self._groups.get(group_id)
            if group is None:
                continue
            step = _DecisionBuilder(staged, group, now_ms)
            member = group.members.get(member_id)
            if member is not None and at_ms == member.scheduled_ms:
                self._expire_member(step, member)
            elif group.pending_member_ids.get(member_id) == at_ms:
                self._drop_pending_member_id(step, member_id)
            elif not member_id and at_ms == group.phase_deadline_ms:
                self._expire_phase(step)
            yield step.outcome()

    def _expire_member(self, step: _DecisionBuilder, member: _Member) -> None:
        if member.is_waiting:
            member.deadline_ms = step.now_ms + member.session_timeout_ms
        if member.deadline_ms <= step.now_ms:
            self._remove_members(step, [member])
        else:
            self._schedule_member(step.group, member)

    def _drop_pending_member_id(self, step: _DecisionBuilder, member_id: str) -> None:
        """Stop waiting for a member that was issued an id but has not joined with it."""
        group = step.group
        del group.pending_member_ids[member_id]
        if group.phase is Phase.EMPTY:
            self._become_empty(group)
        elif group.phase is Phase.JOINING:
            self._begin_join_phase(step)

    def _expire_phase(self, step: _DecisionBuilder) -> None:
        group = step.group
        if group.phase is Phase.JOINING:
            self._end_join_phase(step)
        else:
            self._remove_members(step, [group.members[name] for name in sorted(group.unsynced)])


def check_join(request: JoinRequest) -> None:
    """Raise GroupRefusal if no group would accept the request."""
    if not 1 <= len(request.group_id) <= ID_LENGTH_MAX:
        raise refusal("invalid_group_id", f"a group id must have 1 to {ID_LENGTH_MAX} characters")
    if not SESSION_TIMEOUT_MIN_MS <= request.session_timeout_ms <= SESSION_TIMEOUT_MAX_MS:
        raise refusal(
            "invalid_session_timeout",
            f"session.timeout.ms must be from {SESSION_TIMEOUT_MIN_MS} to {SESSION_TIMEOUT_MAX_MS}, got "
            f"{request.session_timeout_ms}",
        )


def check_group_size(group_id: str, count: int, size: int) -> None:
    """Raise GroupRefusal if a group has no room for a joining member.

    Args:
        count: The number of other members.
        size: The size of all subscriptions in bytes, including those of the joining member.
    """
    if count >= MEMBERS_MAX or size > GROUP_BYTES_MAX:
        raise refusal(
            "group_max_size_reached",
            f"cannot join group {group_id!r}: it has {count} members and {size} bytes of subscriptions, "
            f"and the limits are {MEMBERS_MAX} members and {GROUP_BYTES_MAX} bytes",
        )


def _joined_without_rebalance(
    group: _Group, member: _Member, request: JoinRequest, former_leader: str
) -> Joined:
    """Build the response for a restarted static member, which must not compute a new assignment."""
    response = group.build_join_response(member)
    is_group_leader = bool(response.members)  # Only the leader's response lists the members.
    if not is_group_leader:
        return response
    if request.supports_skip_assignment:
        return replace(response, skip_assignment=True)
    # An older client would compute a new assignment if it were told that it is the group leader. Name its
    # former member id as the leader instead.
    return replace(response, leader=former_leader, members=())


def _new_member(member_id: str, request: JoinRequest, waiter: Waiter | None) -> _Member:
    return _Member(
        member_id=member_id,
        instance_id=request.name.instance_id,
        client_id=request.client_id,
        host=request.host,
        session_timeout_ms=request.session_timeout_ms,
        rebalance_timeout_ms=request.rebalance_timeout_ms,
        protocols=request.protocols,
        pending_join=waiter,
    )


def _update(member: _Member, request: JoinRequest) -> None:
    member.client_id = request.client_id
    member.host = request.host
    member.session_timeout_ms = request.session_timeout_ms
    member.rebalance_timeout_ms = request.rebalance_timeout_ms
    member.protocols = request.protocols


def _has_same_protocols(member: _Member, request: JoinRequest, protocol: str) -> bool:
    """Return True if the member rejoins with unchanged protocols and subscriptions.

    A new coordinator knows only the chosen protocol, so it compares only that one.
    """
    if len(member.protocols) == 1 and protocol in member.protocols:
        return request.protocols.get(protocol) == member.protocols[protocol]
    return list(request.protocols.items()) == list(member.protocols.items())


def _topics_of(member: _Member, group: _Group) -> object:
    """Return the member's subscribed topics, or its raw subscription if this is not a consumer group."""
    subscription = member.protocols.get(group.protocol, b"")
    return subscribed_topics(subscription) if group.protocol_type == CONSUMER else subscription


def _waiters(group: _Group) -> Iterator[Waiter]:
    for member in group.members.values():
        for waiter in (member.pending_join, member.pending_sync):
            if waiter is not None:
                yield waiter


def unknown_member_error(group_id: str, member_id: str) -> GroupRefusal:
    """Create the error for a sender that is not a classic member of the group."""
    return refusal("unknown_member_id", f"{member_id!r} is not a member of group {group_id!r}")


def fenced_instance_error(group_id: str, instance_id: str) -> GroupRefusal:
    """Create the error for a static member that another client has replaced."""
    return refusal(
        "fenced_instance_id", f"another client has taken the place of {instance_id!r} in group {group_id!r}"
    )


def rebalance_in_progress_error(group_id: str) -> GroupRefusal:
    """Create the error that tells a member to rejoin the group."""
    return refusal("rebalance_in_progress", f"group {group_id!r} is rebalancing: join again")


def member_id_required(member_id: str) -> GroupRefusal:
    """Return the error that gives a new member its id, with which it has to join again."""
    return refusal(
        "member_id_required",
        f"a new member needs a member id: join again as {member_id!r}",
        member_id=member_id,
    )


def unsupported_protocols(request: JoinRequest) -> GroupRefusal:
    """Return the error for a joining member that has no protocol in common with its group."""
    return refusal(
        "inconsistent_group_protocol",
        f"cannot join group {request.group_id!r}: its members do not support protocol type "
        f"{request.protocol_type!r} with {', '.join(request.protocols) or 'no protocol'}",
    )


def _non_classic_members_error(group_id: str) -> GroupRefusal:
    return refusal(
        "inconsistent_group_protocol",
        f"group {group_id!r} has members that do not speak the classic protocol",
    )
