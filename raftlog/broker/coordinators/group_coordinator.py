"""The group coordinator's decisions, as pure functions of the leader's state, a request and the time.

A group's coordinator is the leader of the ``__groups`` partition that the group's name hashes to. The
protocol follows KIP-848: the coordinator assigns the partitions, members reconcile one heartbeat at a time,
and only the partitions that change owner are paused. ::

    member A (holds t0 t1)        coordinator                                  member B
      |                             |    heartbeat(B, epoch 0, rev 0, topics)    |   joins
      |                             |<-------------------------------------------|
      |                             |  group epoch 2; target A: t0, B: t1        |
      |                             |  t1 is A's still: B waits ("unreleased")   |
      |                             |------------------------------------------->|
      |                             |    epoch 2, rev 1, assigned: nothing       |
      | heartbeat(A, epoch 1, rev 1)|                                            |
      |---------------------------->|  A "unrevoked": t0 assigned, t1 revoking   |
      |<----------------------------|                                            |
      | epoch 1, rev 2, assigned t0 |                                            |
      | stops reading t1, commits its offset (epoch 1), calls back; t0 never     |
      | pauses                      |                                            |
      | heartbeat(A, epoch 1, rev 2)|                                            |
      |---------------------------->|  the echo of rev 2 frees t1; A "stable"    |
      |<----------------------------|                                            |
      | epoch 2, rev 2              |    heartbeat(B, epoch 2, rev 1)            |
      |                             |<-------------------------------------------|
      |                             |------------------------------------------->|
      |                             |    epoch 2, rev 2, assigned t1             |   fetches its offset,
      |                             |                                            |   reads

A member follows these rules:

- It generates a member id and joins with epoch 0. From then on it sends the epoch and revision from the
  newest response. It sends a new revision only after giving up all partitions that are not in that response's
  ``assigned``, and then heartbeats at once. It keeps one heartbeat in flight, and ignores late responses to
  earlier ones.
- It heartbeats within ``heartbeat_ms``. If it sets ``wait_ms``, the response is delayed until there is
  something new, so a rebalance needs no polling.
- If a heartbeat fails with StaleMember, the member was removed. It drops all its partitions, leaves under its
  old id in case that id is still a member, and joins under a new one.
- If a commit fails with StaleMember and the ``member_epoch`` detail is not -1, it is still a member but has
  another epoch. It heartbeats, and then repeats the commit for the partitions that it still owns.
- It leaves with epoch -1.
- When it begins a bounded read, it raises its ``roll_call``. The responses then list the other owners of its
  topics from which no heartbeat has arrived since. Their epochs would prove nothing: a delayed heartbeat can
  advance a dead member, and a busy member may keep its old epoch for minutes.

A Kafka client's *static* member has an instance id. It may leave with epoch -2 and come back under another
member id. If it returns before its session expires, it gets its partitions back and the group does not
rebalance.

A heartbeat advances its member only if it carries the newest epoch *and* revision. Any other heartbeat with a
known epoch either follows a lost response or is a late duplicate. It only renews the session, and the
response repeats the current assignment. A late message can therefore never release a partition, and a member
is never more than one step ahead of what it knows.

The replica that uses this module follows these rules:

- All methods take ``staged``, the leader's state including uncommitted entries. The replica proposes
  ``Decision.commands`` in order and responds when the last of them is applied. Without commands, it responds
  when everything in ``staged`` is applied, because a response must not report what a crash could still undo.
- ``group_offsets`` makes the decisions about offsets. Its ``fetch``, like ``group_descriptions``, only reads.
  Both get the applied state, after ``confirm_leadership()``.
- The heartbeats of a group that arrive in one iteration of the event loop are decided together, so that a
  crowd of members costs one assignment and one command.
- If a heartbeat's verdict has nothing new, the response may be delayed for ``wait_ms``. The heartbeat
  is decided again when the topics change, or when a change of the group is applied. The delayed response is
  sent when the time is up or the member sends a newer request.
- On becoming leader, the replica creates a new coordinator and calls ``restart_sessions``. That gives every
  member a full session timeout, so a coordinator failure removes no members. The replica calls ``expire`` at
  ``due_ms``, and ``connections_lost`` when a connection breaks.
"""

from collections.abc import Callable, Collection, Container, Hashable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from heapq import heappop, heappush
from itertools import chain, count, islice, takewhile
from typing import Final, NamedTuple

from raftlog.broker.coordinators.group_offsets import EMPTY, Decision, raise_if_error
from raftlog.broker.coordinators.group_update import GroupUpdate, TopicView, from_classic
from raftlog.broker.coordinators.heartbeat_steps import Admitted, Heartbeat, Step, admit, advance
from raftlog.broker.coordinators.topic_patterns import resolve
from raftlog.errors import RaftlogError
from raftlog.net.rpc import Empty
from raftlog.net.rpc_groups import (
    JOIN_EPOCH,
    LEAVE_EPOCH,
    DeleteGroupRequest,
    GroupHeartbeatRequest,
    GroupHeartbeatResponse,
    SilentOwner,
)
from raftlog.state.groups import Command, DeleteGroup, GroupsState, Member, MemberState

BROKEN_SESSION_MS: Final = 1_000
"""The time left for a member whose connection broke to heartbeat on another connection."""
RECONCILE_INTERVAL_MS: Final = 200
"""The heartbeat interval of members that are waiting for a partition or are behind the group epoch."""
_SILENT_OWNERS_MAX: Final = 20
"""The most owners that one response lists. In a large group, all of them are silent at first."""


_LEAVE_RESPONSE: Final = GroupHeartbeatResponse(LEAVE_EPOCH, 0, {}, 0)


# Finds the owners of partitions that have not answered a roll call.
#
# A member that reads up to a fixed end (a bounded read) must know that the owners of the other partitions are
# alive. It asks with a *roll call*. An owner is *silent* until the coordinator has received a heartbeat from
# it after the roll call began.


class SilentOwners:
    """Finds the silent owners for all heartbeats of one decision, without visiting the group for each.

    Args:
        update: The group, which must not change any more.
        last_arrival_of: Returns the number of a member's latest heartbeat among all that have arrived, or 0.
    """

    def __init__(self, update: GroupUpdate, last_arrival_of: Callable[[str], int]) -> None:
        self._update = update
        self._last_arrival_of = last_arrival_of
        self._names_by_subscription: dict[tuple[str, ...], list[str]] = {}
        self._rows: dict[tuple[str, tuple[str, ...]], SilentOwner | None] = {}
        """The description of each owner, by its member id and the subscription of the member that asks."""

    @cached_property
    def _away(self) -> dict[str, None]:
        """The ids of the static members that have left temporarily."""
        update = self._update
        away = (static.member_id for static in update.static.values() if static.is_away)
        return dict.fromkeys(member_id for member_id in away if member_id in update.members)

    @cached_property
    def _present(self) -> list[tuple[int, str]]:
        """The (last arrival, member id) of all other owners, in ascending order."""
        return sorted(
            (self._last_arrival_of(member_id), member_id)
            for member_id, member in self._update.members.items()
            if (member.target or member.assigned or member.revoking) and member_id not in self._away
        )

    def find(self, member: Member, since_arrival: int) -> Iterator[SilentOwner]:
        """Yield the other members that own partitions of this member's topics and may be dead.

        First come the owners that have sent nothing after the heartbeat number ``since_arrival``, and then
        the static members that have left temporarily (are away).
        """
        silent = takewhile(lambda owner: owner[0] <= since_arrival, self._present)
        for owner_id in chain((owner_id for _, owner_id in silent), self._away):
            if owner_id == member.member_id:
                continue
            key = owner_id, member.topics
            if key not in self._rows:
                self._rows[key] = self._describe(self._update.members[owner_id], member.topics)
            if (row := self._rows[key]) is not None:
                yield row

    def _describe(self, owner: Member, subscription: tuple[str, ...]) -> SilentOwner | None:
        """Describe an owner with the subscribed partitions that it owns, is revoking or is due to get. Return
        None if there are none.
        """
        topics = self._update.topics
        names = self._names_by_subscription.get(subscription)
        if names is None:
            names = sorted(resolve(subscription, topics).intersection(topics))
            self._names_by_subscription[subscription] = names

        assignments = owner.assigned, owner.revoking, owner.target
        partitions = {}
        for name in names:
            topic_id, _ = topics[name]
            indices = {index for assignment in assignments for index in assignment.get(topic_id, ())}
            if indices:
                partitions[name] = tuple(sorted(indices))
        if not partitions:
            return None

        return SilentOwner(
            member_id=owner.member_id,
            client_id=owner.client_id,
            host=owner.host,
            session_timeout_ms=owner.session_timeout_ms,
            partitions=partitions,
            is_away=owner.member_id in self._away,
        )


class Verdict(NamedTuple):
    """The result of one heartbeat. It may be sent once the commands of its decision are applied."""

    answer: GroupHeartbeatResponse | RaftlogError
    has_update: bool = True
    """True if the answer has news for the member."""
    has_changed: bool = False
    """True if the decision changes the member. The response may be delayed if neither flag is set."""


@dataclass(slots=True)
class _Session:
    """A member's session, which is kept only in memory and never logged."""

    deadline_ms: int
    connection: Hashable = None
    rebalance_timeout_ms: int = 0
    revision: int = 0
    """The version of the member's assignment that it must adopt before the deadline ``revoke_by_ms``."""
    revoke_by_ms: int | None = None
    rejoin_deadline_ms: int | None = None
    """The deadline for a classic member to send the JoinGroup or SyncGroup that the group is waiting for."""
    last_arrival: int = 0
    """The number of the member's latest heartbeat among all arrivals at this coordinator, or 0."""
    roll_call: int = 0
    roll_call_arrival: int = 0
    """The number of the arrival with which the member joined, or began its latest roll call."""
    is_waiting_for_owners: bool = False
    """Whether the member was last told that some owners have yet to show that they are alive."""

    @property
    def due_ms(self) -> int:
        deadlines = self.deadline_ms, self.revoke_by_ms, self.rejoin_deadline_ms
        return min(deadline for deadline in deadlines if deadline is not None)


class GroupCoordinator:
    """Makes the decisions for the KIP-848 groups of one ``__groups`` partition, and tracks their sessions.

    All times come from the leader's monotonic clock.
    """

    def __init__(self) -> None:
        self._sessions: dict[tuple[str, str], _Session] = {}
        self._timers: list[tuple[int, str, str]] = []
        """A heap of session timers, as (time, group id, member id). A timer may be early, but never late."""
        self._arrivals = count(1)

    # -- members ---------------------------------------------------------------------------------------------

    def decide(
        self,
        staged: GroupsState,
        heartbeats: Sequence[Heartbeat],
        now_ms: int,
        view: TopicView,
        *,
        classic_member_ids: Collection[str] | None = None,
    ) -> Decision[list[Verdict]]:
        """Handle heartbeats of one group together, and return a verdict on each.

        The group is assigned at most once, and all its changes form one command.

        Args:
            heartbeats: The heartbeats in the order of their arrival. No two may have the same member id or
                instance id. While the group has only classic members, there must be just one heartbeat.
            classic_member_ids: The ids of a classic group's current members. See :func:`from_classic`.

        Raises:
            GroupNotEmpty: The group has classic members and cannot become a mixed group.
            InvalidPattern: This broker cannot resolve the pattern of a member.
        """
        update = self._begin_group_update(
            staged,
            heartbeats[0].request,
            view,
            classic_member_ids=classic_member_ids,
        )
        outcomes: list[Admitted | RaftlogError] = []
        for heartbeat in heartbeats:
            try:
                outcomes.append(admit(update, heartbeat))
            except RaftlogError as error:
                outcomes.append(error)
        admitted = [outcome for outcome in outcomes if isinstance(outcome, Admitted)]

        if _needs_assignment(update, admitted, view):
            update.assign_partitions(view)
        # Members that have given up partitions go first, so that the others can take those in this decision.
        for each in sorted(admitted, key=lambda each: not _is_revoking(update, each)):
            advance(update, each)
        self._renew_sessions(update, admitted, now_ms)

        owners = SilentOwners(update, partial(self._last_arrival, update.group.group_id))
        verdicts = [
            self._verdict_on(update, outcome, owners) if isinstance(outcome, Admitted) else Verdict(outcome)
            for outcome in outcomes
        ]
        # A rejected heartbeat must not convert a classic group.
        return Decision(update.commands() if admitted else (), verdicts)

    def heartbeat(
        self, staged: GroupsState, heartbeat: Heartbeat, now_ms: int, view: TopicView
    ) -> Decision[GroupHeartbeatResponse]:
        """Handle a single heartbeat like :meth:`decide`, but raise its error if it is rejected."""
        decision = self.decide(staged, [heartbeat], now_ms, view)
        (verdict,) = decision.answer
        if isinstance(verdict.answer, RaftlogError):
            raise verdict.answer
        return Decision(decision.commands, verdict.answer, verdict.has_update)

    def _renew_sessions(self, update: GroupUpdate, admitted: list[Admitted], now_ms: int) -> None:
        """Renew the sessions of the senders that are still members, and record that they are alive."""
        group_id = update.group.group_id
        # A heartbeat has converted a classic group, whose members have no current sessions here.
        if update.was_classic and admitted:
            self._restart_converted_sessions(update, now_ms)

        for heartbeat, step, _ in admitted:
            if step is Step.LEAVE:
                continue
            member = update.members[heartbeat.request.member_id]
            if step is Step.LEAVE_TEMPORARILY:
                self.renew_session(group_id, member, now_ms)
                continue
            self.renew_session(group_id, member, now_ms, heartbeat.connection)
            if not heartbeat.is_delayed:
                self.record_heartbeat_arrival(group_id, member.member_id)

    def _restart_converted_sessions(self, update: GroupUpdate, now_ms: int) -> None:
        """Give new sessions to the members of a group that was classic until now.

        Those members have no sessions at this coordinator, or outdated ones.
        """
        group_id = update.group.group_id
        for converted in update.members.values():
            self._sessions.pop((group_id, converted.member_id), None)
            self.renew_session(group_id, converted, now_ms)

    def record_heartbeat_arrival(self, group_id: str, member_id: str) -> None:
        """Record that a request has just arrived from a member, which answers all earlier roll calls."""
        session = self._sessions[group_id, member_id]
        session.last_arrival = next(self._arrivals)
        session.roll_call_arrival = session.roll_call_arrival or session.last_arrival

    def begins_roll_call(self, request: GroupHeartbeatRequest) -> bool:
        """Return whether a heartbeat that has not been handled yet begins a roll call."""
        session = self._sessions.get((request.group_id, request.member_id))
        return request.roll_call > (0 if session is None else session.roll_call)

    def _last_arrival(self, group_id: str, member_id: str) -> int:
        session = self._sessions.get((group_id, member_id))
        return 0 if session is None else session.last_arrival

    def _verdict_on(self, update: GroupUpdate, admitted: Admitted, owners: SilentOwners) -> Verdict:
        """Build the response to a valid heartbeat, and decide whether it has news for the member."""
        if admitted.step in (Step.LEAVE, Step.LEAVE_TEMPORARILY):
            return Verdict(_LEAVE_RESPONSE)

        request = admitted.heartbeat.request
        member = update.members[request.member_id]
        # The revision is the version of the member's assignment.
        has_new_assignment = (member.epoch, member.revision) != (request.member_epoch, request.revision)
        interval_ms = max(1, member.session_timeout_ms // 3)
        is_assignment_final = has_reached_target(member, update.epoch)

        session = self._sessions[request.group_id, member.member_id]
        silent = self._take_roll_call(owners, member, request, session)

        # A member that was waiting for silent owners has news once none is left.
        is_waiting_for_owners = bool(silent)
        has_update = has_new_assignment or (session.is_waiting_for_owners and not is_waiting_for_owners)
        session.is_waiting_for_owners = is_waiting_for_owners

        # Make a member that is waiting for other members heartbeat more often. An UNREVOKED member is not
        # waiting: it has to give up partitions itself, and heartbeats as soon as it has.
        if member.state != MemberState.UNREVOKED and (is_waiting_for_owners or not is_assignment_final):
            interval_ms = min(interval_ms, RECONCILE_INTERVAL_MS)

        response = GroupHeartbeatResponse(
            member_epoch=member.epoch,
            revision=member.revision,
            assigned=member.assigned if has_new_assignment or admitted.heartbeat.wants_assignment else None,
            heartbeat_ms=interval_ms,
            in_place=is_assignment_final,
            silent_owners=silent,
        )
        has_changed = member is not update.group.members.get(member.member_id)
        return Verdict(response, has_update, has_changed)

    def _take_roll_call(
        self, owners: SilentOwners, member: Member, request: GroupHeartbeatRequest, session: _Session
    ) -> tuple[SilentOwner, ...]:
        """Return the owners of the member's topics that have sent no heartbeat since its roll call began.

        A member that reads up to a fixed end must know that the owners of the other partitions are alive.
        It asks for that by raising ``request.roll_call``.
        """
        if self.begins_roll_call(request):
            session.roll_call = request.roll_call
            session.roll_call_arrival = session.last_arrival

        if not request.roll_call:
            return ()
        return tuple(islice(owners.find(member, session.roll_call_arrival), _SILENT_OWNERS_MAX))

    def _begin_group_update(
        self,
        staged: GroupsState,
        request: GroupHeartbeatRequest,
        view: TopicView,
        *,
        classic_member_ids: Collection[str] | None,
    ) -> GroupUpdate:
        """Start an update of the request's group. If a member is joining a classic group, convert the
        group.
        """
        classic = staged.classic.get(request.group_id)
        if classic is None or not classic.members or request.member_epoch != JOIN_EPOCH:
            return GroupUpdate.of(staged, request.group_id)
        update = from_classic(staged, request.group_id, view, classic_member_ids)
        update.assignor = request.assignor
        return update

    # -- timers ----------------------------------------------------------------------------------------------

    def restart_sessions(self, staged: GroupsState, now_ms: int) -> None:
        """Give every member a full session timeout. Called when this broker becomes leader."""
        self._sessions.clear()
        self._timers.clear()
        for group in staged.groups.values():
            for member in group.members.values():
                self.renew_session(group.group_id, member, now_ms)

    def renew_session(self, group_id: str, member: Member, now_ms: int, connection: Hashable = None) -> None:
        """Extend a member's session, and set or clear its deadline for revoking partitions."""
        key = group_id, member.member_id
        deadline_ms = now_ms + member.session_timeout_ms
        session = self._sessions.get(key)
        if session is None:
            session = self._sessions[key] = _Session(deadline_ms)
            heappush(self._timers, (deadline_ms, *key))

        previous_due_ms = session.due_ms
        session.deadline_ms = deadline_ms
        session.connection = connection
        session.rebalance_timeout_ms = member.rebalance_timeout_ms

        # An UNREVOKED member has been told to give up partitions. It gets one rebalance timeout for each new
        # revision of its assignment, and heartbeats do not extend that time.
        if member.state != MemberState.UNREVOKED:
            session.revoke_by_ms = None
        elif session.revoke_by_ms is None or session.revision != member.revision:
            session.revision = member.revision
            session.revoke_by_ms = now_ms + member.rebalance_timeout_ms
        # A timer that fires too early is simply set again, so a new timer is needed only if the deadline has
        # moved closer.
        if session.due_ms < previous_due_ms:
            heappush(self._timers, (session.due_ms, *key))

    def start_rejoin_timeout(
        self, group_id: str, member_id: str, now_ms: int, *, replaces_deadline: bool = False
    ) -> None:
        """Set the deadline by which a classic-protocol member must send its next JoinGroup or SyncGroup.

        The member gets its rebalance timeout, counted from now.

        Args:
            replaces_deadline: True if the member has just sent JoinGroup, and gets a new deadline for
                SyncGroup. If False, an existing deadline is kept.
        """
        session = self._sessions[group_id, member_id]
        if session.rejoin_deadline_ms is None or replaces_deadline:
            session.rejoin_deadline_ms = now_ms + session.rebalance_timeout_ms
            heappush(self._timers, (session.due_ms, group_id, member_id))

    def clear_rejoin_timeout(self, group_id: str, member_id: str) -> None:
        """Clear a classic member's rebalance deadline, because it has sent the expected request."""
        self._sessions[group_id, member_id].rejoin_deadline_ms = None

    def connections_lost(self, connections: Container[Hashable], now_ms: int) -> None:
        """Shorten to ``BROKEN_SESSION_MS`` the sessions of members whose last heartbeat used one of these
        connections.
        """
        for key, session in self._sessions.items():
            if session.connection in connections and session.deadline_ms > now_ms + BROKEN_SESSION_MS:
                session.deadline_ms = now_ms + BROKEN_SESSION_MS
                heappush(self._timers, (session.due_ms, *key))

    @property
    def due_ms(self) -> int | None:
        """The time at which to call :meth:`expire` next, or None if there are no sessions."""
        return self._timers[0][0] if self._timers else None

    def expire(self, staged: GroupsState, now_ms: int, view: TopicView) -> tuple[Command, ...]:
        """Remove members whose session has expired, or that did not revoke their partitions in time.

        If the commands cannot be logged, the next call returns them again.
        """
        expired: dict[str, dict[str, None]] = {}
        rescheduled: list[tuple[int, str, str]] = []
        while self._timers and self._timers[0][0] <= now_ms:
            _, group_id, member_id = heappop(self._timers)
            session = self._sessions.get((group_id, member_id))
            if session is None:
                continue
            group = staged.groups.get(group_id)
            member = group.members.get(member_id) if group is not None else None
            if member is None:
                del self._sessions[group_id, member_id]
            elif session.deadline_ms <= now_ms or self._has_missed_deadline(session, member, now_ms):
                expired_members = expired.setdefault(group_id, {})
                if member_id not in expired_members:
                    expired_members[member_id] = None
                    # Keep a timer, so that the member is removed again if the command cannot be logged.
                    rescheduled.append((now_ms + 1, group_id, member_id))
            else:
                # The session was renewed after this timer was set.
                rescheduled.append((max(session.due_ms, now_ms + 1), group_id, member_id))

        for entry in dict.fromkeys(rescheduled):
            heappush(self._timers, entry)
        return tuple(
            command
            for group_id, names in expired.items()
            for command in GroupUpdate.of(staged, group_id).remove_members(names, view)
        )

    def _has_missed_deadline(self, session: _Session, member: Member, now_ms: int) -> bool:
        if member.state != MemberState.UNREVOKED or session.revision != member.revision:
            session.revoke_by_ms = None
        deadlines = session.revoke_by_ms, session.rejoin_deadline_ms
        return any(deadline is not None and deadline <= now_ms for deadline in deadlines)

    # -- groups ----------------------------------------------------------------------------------------------

    def delete(self, staged: GroupsState, request: DeleteGroupRequest) -> Decision[Empty]:
        """Delete a group.

        Raises:
            UnknownGroup, GroupNotEmpty: The group does not exist, or still has members.
            UnstableOffsets: An open transaction has pending offsets for the group.
        """
        command = DeleteGroup(request.group_id)
        raise_if_error(staged.check(command))
        return Decision((command,), EMPTY)


def _needs_assignment(update: GroupUpdate, admitted: list[Admitted], view: TopicView) -> bool:
    """Return whether the members, their subscriptions or the senders' topics have changed."""
    if any(each.needs_assignment for each in admitted):
        return True
    subscriptions = {each.heartbeat.request.topics for each in admitted if each.step is Step.RECONCILE}
    return any(update.is_outdated(topics, view) for topics in subscriptions)


def _is_revoking(update: GroupUpdate, admitted: Admitted) -> bool:
    member = update.members.get(admitted.heartbeat.request.member_id)
    return member is not None and member.state == MemberState.UNREVOKED


def has_reached_target(member: Member, epoch: int) -> bool:
    """Return True if the member has its full target assignment for the given group epoch."""
    return member.state == MemberState.STABLE and member.epoch == epoch
