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
- ``group_offsets`` makes the decisions about offsets. Its ``fetch``, like ``describe`` here, only reads. Both
  get the applied state, after ``confirm_leadership()``.
- If a heartbeat's decision has no ``has_update``, the response may be delayed for ``wait_ms``. The heartbeat
  is decided again when the topics change, or when a change of the group is applied. The delayed response is
  sent when the time is up or the member sends a newer request.
- On becoming leader, the replica creates a new coordinator and calls ``restart_sessions``. That gives every
  member a full session timeout, so a coordinator failure removes no members. The replica calls ``expire`` at
  ``due_ms``, and ``connection_lost`` when a connection breaks.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterator
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import count, islice
from typing import Final

import msgspec

from raftlog.broker.coordinators.assignors import ASSIGNORS
from raftlog.broker.coordinators.consumer_protocol import CONSUMER, assigned_partitions, subscribed_topics
from raftlog.broker.coordinators.group_offsets import (
    EMPTY,
    Decision,
    FindTopic,
    check_id,
    offset_row,
    raise_if_error,
    refusal,
    stale_member_error,
)
from raftlog.broker.coordinators.group_update import GroupUpdate, TopicView, from_classic
from raftlog.broker.coordinators.topic_patterns import resolve, restrict
from raftlog.errors import ConfigError, GroupNotEmpty
from raftlog.net.rpc import (
    JOIN_EPOCH,
    LEAVE_EPOCH,
    DeleteGroupRequest,
    DescribeGroupsRequest,
    DescribeGroupsResponse,
    Empty,
    GroupHeartbeatRequest,
    GroupHeartbeatResponse,
    GroupOffset,
    GroupRow,
    MemberRow,
    SilentOwner,
)
from raftlog.state.groups import (
    ClassicGroup,
    Command,
    DeleteGroup,
    Group,
    GroupsState,
    Key,
    Member,
    MemberState,
    Protocols,
    StaticMember,
    keys_of,
)
from raftlog.util.commands import UNKNOWN_CLUSTER, shell_command

LEAVE_STATIC_EPOCH: Final = -2
"""The member epoch with which a static member announces that it is leaving and may come back."""
MEMBERS_MAX: Final = 1_000
CLIENT_CHARS_MAX: Final = 32_767
"""The maximum length of a member's client id or instance id, as in Kafka's protocol."""
SESSION_TIMEOUT_MAX_MS: Final = 30 * 60_000
REBALANCE_TIMEOUT_MAX_MS: Final = 2**31 - 1
"""The longest rebalance timeout. The limit is high because some programs process one poll for days."""
BROKEN_SESSION_MS: Final = 1_000
"""The time left for a member whose connection broke to heartbeat on another connection."""
RECONCILE_INTERVAL_MS: Final = 200
"""The heartbeat interval of members that are waiting for a partition or are behind the group epoch."""
_SILENT_OWNERS_MAX: Final = 20
"""The most owners that one response lists. In a large group, all of them are silent at first."""


_LEAVE_RESPONSE: Final = GroupHeartbeatResponse(LEAVE_EPOCH, 0, {}, 0)


@dataclass(frozen=True, slots=True)
class OwnedPartitions:
    """The partitions that a Kafka client says it owns in a heartbeat.

    The coordinator uses them to see whether the client has given up its revoked partitions. raftlog's own
    client reports that by echoing the version number of its assignment instead.

    Args:
        keys: The owned partitions, or None if they are unchanged since the previous heartbeat.
    """

    keys: frozenset[Key] | None

    def are_within_assignment(self, member: Member) -> bool:
        """Return True if the client has given up all partitions that are not in the member's assignment."""
        if self.keys is None:
            return member.state != MemberState.UNREVOKED
        return self.keys.issubset(keys_of(member.assigned))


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

    def heartbeat(
        self,
        staged: GroupsState,
        request: GroupHeartbeatRequest,
        now_ms: int,
        view: TopicView,
        *,
        host: str = "",
        connection: Hashable = None,
        owned: OwnedPartitions | None = None,
        instance_id: str | None = None,
        protocols: Protocols | None = None,
        allows_mixed_groups: bool = True,
        classic_member_ids: Collection[str] | None = None,
        is_delayed: bool = False,
    ) -> Decision[GroupHeartbeatResponse]:
        """Handle a heartbeat, with which a member joins, stays in or leaves a group.

        Args:
            host: The member's host, shown in descriptions of the group.
            connection: The connection that the request arrived on, for :meth:`connection_lost`.
            owned: The owned partitions, which a Kafka client sends instead of a revision.
            instance_id: The instance id, if the sender is a Kafka client's static member.
            protocols: The supported assignors, if the sender is a classic member whose JoinGroup is being
                handled as a heartbeat (``mixed_groups.py``).
            allows_mixed_groups: True if members of both protocols may share a group.
            classic_member_ids: The ids of a classic group's current members. See :func:`from_classic`.
            is_delayed: True if the heartbeat arrived earlier and is decided again. Its sender may be dead.

        Raises:
            StaleMember: The member is unknown, or has another epoch.
            GroupRefusal: The instance id belongs to another member that has not left.
            ConfigError: The request has an invalid value, or the group is full.
            GroupNotEmpty: The group has classic members and cannot become a mixed group.
        """
        update = self._begin_group_update(
            staged,
            request,
            view,
            allows_mixed_groups=allows_mixed_groups,
            classic_member_ids=classic_member_ids,
        )
        group = update.group
        # This is the static member that has the sender's instance id now, if any. It is *away* if it has left
        # temporarily and still keeps its partitions.
        static_holder = (
            None if instance_id is None else _check_instance(update, request, instance_id, protocols)
        )

        if request.member_epoch == LEAVE_EPOCH:
            return self._leave(update, request.member_id, view)
        if static_holder is not None and instance_id is not None:
            if request.member_epoch == LEAVE_STATIC_EPOCH:
                return self._leave_temporarily(update, instance_id, now_ms)
            # A static member that is away can come back only by joining again.
            if static_holder.is_away and request.member_epoch != JOIN_EPOCH:
                raise stale_member_error(
                    request.group_id, request.member_id, group.members[static_holder.member_id]
                )

        _check_heartbeat(request)
        member = update.members.get(request.member_id)
        is_classic_request = protocols is not None
        if member is not None and is_classic_request != (request.member_id in update.classic_members):
            # The request uses a different group protocol than the member joined with.
            raise stale_member_error(request.group_id, request.member_id, None)

        if protocols is not None:
            update.set_classic_member(request.member_id, protocols)
        if instance_id is not None:
            update.set_static(instance_id, StaticMember(request.member_id))
        # A static member has restarted under a new member id, and takes over its former partitions.
        if static_holder is not None and member is None:
            member = _resume_static_member(update, static_holder, request, host)

        if member is not None:
            member = self._advance_member(update, member, request, view, owned)
        elif request.member_epoch == JOIN_EPOCH:
            member = self._join(update, request, host, view)
        else:
            raise stale_member_error(request.group_id, request.member_id, None)

        # This heartbeat has converted a classic group, whose members have no current sessions here.
        if update.was_classic:
            self._restart_converted_sessions(update, now_ms)
        self.renew_session(group.group_id, member, now_ms, connection)
        if not is_delayed:
            self.record_heartbeat_arrival(group.group_id, member.member_id)
        return self._decide_response(update, member, request)

    def _restart_converted_sessions(self, update: GroupUpdate, now_ms: int) -> None:
        """Give new sessions to the members of a group that was classic until now.

        Those members have no sessions at this coordinator, or outdated ones.
        """
        group_id = update.group.group_id
        for converted in update.members.values():
            self._sessions.pop((group_id, converted.member_id), None)
            self.renew_session(group_id, converted, now_ms)

    def _advance_member(
        self,
        update: GroupUpdate,
        member: Member,
        request: GroupHeartbeatRequest,
        view: TopicView,
        owned: OwnedPartitions | None,
    ) -> Member:
        """Return the member after its heartbeat. Raise StaleMember if its epoch or revision is unknown."""
        is_known_epoch = request.member_epoch in (JOIN_EPOCH, member.epoch, member.previous_epoch)
        if owned is not None and is_known_epoch:
            # A Kafka client sends its owned partitions instead of a revision.
            return self._handle_current_heartbeat(update, member, request, view, owned)
        if request.member_epoch == member.epoch and request.revision == member.revision:
            return self._handle_current_heartbeat(update, member, request, view)
        if not is_known_epoch or request.revision > member.revision:
            raise stale_member_error(request.group_id, request.member_id, member)
        # The heartbeat follows a lost response, or is a late duplicate. It must not release a partition.
        return member

    def record_heartbeat_arrival(self, group_id: str, member_id: str) -> None:
        """Record that a request has just arrived from a member, which answers all earlier roll calls."""
        session = self._sessions[group_id, member_id]
        session.last_arrival = next(self._arrivals)
        session.roll_call_arrival = session.roll_call_arrival or session.last_arrival

    def begins_roll_call(self, request: GroupHeartbeatRequest) -> bool:
        """Return whether a heartbeat that has not been handled yet begins a roll call."""
        session = self._sessions.get((request.group_id, request.member_id))
        return request.roll_call > (0 if session is None else session.roll_call)

    def _find_silent_owners(
        self, update: GroupUpdate, member: Member, since_arrival: int
    ) -> Iterator[SilentOwner]:
        """Yield the other members that own partitions of this member's topics and may be dead.

        The coordinator numbers all heartbeats in the order of their arrival. First come the owners that have
        sent nothing after the heartbeat number ``since_arrival``, and then the static members that have left
        temporarily (are away).
        """
        away = dict.fromkeys(static.member_id for static in update.static.values() if static.is_away)
        silent = []
        for member_id in update.members:
            if member_id in away or member_id == member.member_id:
                continue
            session = self._sessions.get((update.group.group_id, member_id))
            if session is None or session.last_arrival <= since_arrival:
                silent.append(member_id)

        topics = [name for name in sorted(resolve(member.topics, update.topics)) if name in update.topics]
        for owner in filter(None, map(update.members.get, [*silent, *away])):
            partitions = _claimed_partitions(update, owner, topics)
            if partitions:
                yield SilentOwner(
                    member_id=owner.member_id,
                    client_id=owner.client_id,
                    host=owner.host,
                    session_timeout_ms=owner.session_timeout_ms,
                    partitions=partitions,
                    is_away=owner.member_id in away,
                )

    def _decide_response(
        self, update: GroupUpdate, member: Member, request: GroupHeartbeatRequest
    ) -> Decision[GroupHeartbeatResponse]:
        """Build the response to a heartbeat, and decide whether it has news for the member.

        A member that reads up to a fixed end (a bounded read) must know that the owners of the other
        partitions are alive. It asks with a *roll call*, and the response lists the *silent* owners, which
        have sent no heartbeat since the roll call began.
        """
        # The revision is the version of the member's assignment.
        has_new_assignment = (member.epoch, member.revision) != (request.member_epoch, request.revision)
        interval_ms = max(1, member.session_timeout_ms // 3)
        is_assignment_final = has_reached_target(member, update.epoch)

        session = self._sessions[request.group_id, member.member_id]
        silent = self._take_roll_call(update, member, request, session)

        # A member that was waiting for silent owners has news once none is left. An owner that has left
        # temporarily (is away) is not waited for.
        is_waiting_for_owners = any(not owner.is_away for owner in silent)
        has_update = has_new_assignment or (session.is_waiting_for_owners and not is_waiting_for_owners)
        session.is_waiting_for_owners = is_waiting_for_owners

        # An empty assignment is not reported as final while an owner is silent. Clients up to release 1.6
        # begin no roll call, and end a bounded read as soon as an empty assignment is final. They would leave
        # the records of a dead owner unread.
        is_assignment_final = is_assignment_final and (bool(member.assigned) or not is_waiting_for_owners)
        # Make a member that is waiting for other members heartbeat more often. An UNREVOKED member is not
        # waiting: it has to give up partitions itself, and heartbeats as soon as it has.
        if member.state != MemberState.UNREVOKED and (is_waiting_for_owners or not is_assignment_final):
            interval_ms = min(interval_ms, RECONCILE_INTERVAL_MS)

        response = GroupHeartbeatResponse(
            member_epoch=member.epoch,
            revision=member.revision,
            assigned=member.assigned if has_new_assignment else None,
            heartbeat_ms=interval_ms,
            in_place=is_assignment_final,
            silent_owners=silent if request.roll_call else (),
        )
        return Decision(update.commands(), response, has_update)

    def _take_roll_call(
        self, update: GroupUpdate, member: Member, request: GroupHeartbeatRequest, session: _Session
    ) -> tuple[SilentOwner, ...]:
        """Return the owners of the member's topics that have sent no heartbeat since its roll call began.

        A member that reads up to a fixed end must know that the owners of the other partitions are alive.
        It asks for that by raising ``request.roll_call``.
        """
        if self.begins_roll_call(request):
            session.roll_call = request.roll_call
            session.roll_call_arrival = session.last_arrival

        # Older clients begin no roll call, so the owners are also looked up for any member without
        # partitions.
        if request.roll_call or not member.assigned:
            owners = self._find_silent_owners(update, member, session.roll_call_arrival)
            return tuple(islice(owners, _SILENT_OWNERS_MAX))
        return ()

    def _begin_group_update(
        self,
        staged: GroupsState,
        request: GroupHeartbeatRequest,
        view: TopicView,
        *,
        allows_mixed_groups: bool,
        classic_member_ids: Collection[str] | None,
    ) -> GroupUpdate:
        """Start an update of the request's group. If a member is joining a classic group, convert the
        group.
        """
        classic = staged.classic.get(request.group_id)
        if classic is None or not classic.members or request.member_epoch != JOIN_EPOCH:
            return GroupUpdate.of(staged, request.group_id)
        if not allows_mixed_groups:
            raise GroupNotEmpty(
                f"cannot join with the KIP-848 protocol: group {request.group_id!r} has "
                f"{len(classic.members)} members that use Kafka's classic protocol, and a group cannot mix "
                "the two protocols until you run "
                f"{shell_command('raftlog upgrade', cluster=UNKNOWN_CLUSTER)}",
                members=sorted(classic.members),
            )
        update = from_classic(staged, request.group_id, view, classic_member_ids)
        update.assignor = request.assignor
        return update

    def _join(
        self, update: GroupUpdate, request: GroupHeartbeatRequest, host: str, view: TopicView
    ) -> Member:
        """Add a new member to the group, compute new target assignments, and return the member with those of
        its partitions that are free already.
        """
        if len(update.members) >= MEMBERS_MAX:
            raise ConfigError(
                f"cannot join: group {request.group_id!r} already has {MEMBERS_MAX} members, the maximum"
            )
        update.members[request.member_id] = Member(
            member_id=request.member_id,
            client_id=request.client_id,
            host=host,
            topics=request.topics,
            session_timeout_ms=request.session_timeout_ms,
            rebalance_timeout_ms=request.rebalance_timeout_ms,
        )

        update.assignor = request.assignor
        update.assign_partitions(view)
        member = update.reconcile(update.members[request.member_id])
        update.members[member.member_id] = member
        return member

    def _handle_current_heartbeat(
        self,
        update: GroupUpdate,
        member: Member,
        request: GroupHeartbeatRequest,
        view: TopicView,
        owned: OwnedPartitions | None = None,
    ) -> Member:
        """Handle a heartbeat that has the member's newest epoch and revision."""
        name = member.member_id
        has_new_topics = member.topics != request.topics
        has_new_timeouts = (
            member.session_timeout_ms != request.session_timeout_ms
            or member.rebalance_timeout_ms != request.rebalance_timeout_ms
        )
        if has_new_topics or has_new_timeouts:
            update.members[name] = msgspec.structs.replace(
                member,
                topics=request.topics,
                session_timeout_ms=request.session_timeout_ms,
                rebalance_timeout_ms=request.rebalance_timeout_ms,
            )

        if has_new_topics or update.was_classic or update.is_outdated(request.topics, view):
            update.assign_partitions(view)

        return _reconcile_as_far_as_confirmed(update, name, owned)

    def _leave(
        self, update: GroupUpdate, member_id: str, view: TopicView
    ) -> Decision[GroupHeartbeatResponse]:
        if member_id not in update.members:
            return Decision((), _LEAVE_RESPONSE)
        return Decision(update.remove_members([member_id], view), _LEAVE_RESPONSE)

    def _leave_temporarily(
        self, update: GroupUpdate, instance_id: str, now_ms: int
    ) -> Decision[GroupHeartbeatResponse]:
        """Mark a static member as away. It keeps its partitions for one session timeout."""
        member_id = update.static[instance_id].member_id
        update.set_static(instance_id, StaticMember(member_id, is_away=True))
        update.reconcile_absent_member(member_id)
        self.renew_session(update.group.group_id, update.members[member_id], now_ms)
        return Decision(update.commands(), _LEAVE_RESPONSE)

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

    def connection_lost(self, connection: Hashable, now_ms: int) -> None:
        """Shorten to ``BROKEN_SESSION_MS`` the sessions of members whose last heartbeat used this
        connection.
        """
        for key, session in self._sessions.items():
            if session.connection == connection and session.deadline_ms > now_ms + BROKEN_SESSION_MS:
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
        expired: dict[str, list[str]] = {}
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
                expired_members = expired.setdefault(group_id, [])
                if member_id not in expired_members:
                    expired_members.append(member_id)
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

    def describe(
        self, machine: GroupsState, request: DescribeGroupsRequest, find: FindTopic
    ) -> DescribeGroupsResponse:
        """Describe groups.

        Args:
            machine: The applied state.
            find: Looks up a topic by name.
        """

        def describe_one(group: Group, offsets: list[GroupOffset], pending: list[Key]) -> GroupRow:
            classic = machine.classic.get(group.group_id)
            if classic is None:
                return _group_row(group, offsets, pending)
            return _classic_group_row(group, classic, offsets, pending, find)

        # A listing of all groups leaves out their offsets.
        if request.groups is None:
            return DescribeGroupsResponse([describe_one(group, [], []) for group in machine.groups.values()])
        rows: list[GroupRow] = []
        for group_id in dict.fromkeys(request.groups):
            group = machine.groups.get(group_id)
            if group is not None:
                committed = machine.offsets.get(group_id, {})
                offsets = [offset_row(key, offset) for key, offset in sorted(committed.items())]
                rows.append(describe_one(group, offsets, sorted(machine.pending_keys(group_id))))
        return DescribeGroupsResponse(rows)


def has_reached_target(member: Member, epoch: int) -> bool:
    """Return True if the member has its full target assignment for the given group epoch."""
    return member.state == MemberState.STABLE and member.epoch == epoch


def _reconcile_as_far_as_confirmed(update: GroupUpdate, name: str, owned: OwnedPartitions | None) -> Member:
    """Move a member towards its target assignment, unless it still has partitions to give up."""
    before = update.members[name]
    # An UNREVOKED member has been told to give up partitions, and advances only once it has done so.
    # raftlog's own client (``owned`` is None) confirms that by sending the newest revision, and a Kafka
    # client by listing what it owns.
    has_released_revoked = owned is None or owned.are_within_assignment(before)
    # A classic member learns which partitions to give up from its SyncGroup response. Wait for its
    # confirmation only if it has already been told to give some up.
    is_classic_member_behind = name in update.classic_members and before.state != MemberState.UNREVOKED
    after = update.reconcile(before) if has_released_revoked or is_classic_member_behind else before
    while owned is not None and after.state == MemberState.UNREVOKED and owned.are_within_assignment(after):
        # The client does not own any of the partitions to revoke, so there is no need to wait for it.
        after = update.reconcile(after)
    if after != before:
        update.members[name] = after
    return update.members[name]


def _claimed_partitions(update: GroupUpdate, member: Member, topics: list[str]) -> dict[str, tuple[int, ...]]:
    """Return the partitions of these topics that a member owns, is revoking or is due to get, by topic."""
    assignments = member.assigned, member.revoking, member.target
    partitions = {}
    for name in topics:
        topic_id, _ = update.topics[name]
        indices = {index for assignment in assignments for index in assignment.get(topic_id, ())}
        if indices:
            partitions[name] = tuple(sorted(indices))
    return partitions


def _resume_static_member(
    update: GroupUpdate, static_holder: StaticMember, request: GroupHeartbeatRequest, host: str
) -> Member:
    """Move a static member that has come back, together with its partitions, to its new member id."""
    former_member = update.members.pop(static_holder.member_id)
    member = msgspec.structs.replace(
        former_member, member_id=request.member_id, client_id=request.client_id, host=host
    )
    update.members[request.member_id] = member
    return member


def _check_instance(
    update: GroupUpdate, request: GroupHeartbeatRequest, instance_id: str, protocols: Protocols | None
) -> StaticMember | None:
    """Check that the sender may use ``instance_id``, and return the static member that has this id, or None.

    If another member has the id, the sender may take it over only by joining, and only after that member has
    left. The classic protocol has no way to announce a temporary leave. If either of the two uses that
    protocol, the old member is therefore assumed to have left.
    """
    member_id = request.member_id
    static = update.static.get(instance_id)
    is_joining = request.member_epoch == JOIN_EPOCH
    if static is None:
        if len(instance_id) > CLIENT_CHARS_MAX:
            raise ConfigError(f"an instance id must have at most {CLIENT_CHARS_MAX} characters")
        if not is_joining:
            raise stale_member_error(request.group_id, member_id, None)
    elif static.member_id != member_id:
        # ``protocols`` is given only if the sender uses the classic protocol.
        has_left = static.is_away or protocols is not None or static.member_id in update.classic_members
        if not is_joining or not has_left:
            reason = "unreleased" if is_joining else "fenced"
            raise refusal(
                f"{reason}_instance_id",
                f"instance id {instance_id!r} of group {request.group_id!r} belongs to "
                f"{static.member_id!r}, which is another member: give each consumer its own instance id",
            )
    return static


def _check_heartbeat(request: GroupHeartbeatRequest) -> None:
    check_id("group", request.group_id)
    check_id("member", request.member_id)
    if len(request.client_id) > CLIENT_CHARS_MAX:
        raise ConfigError(f"a client id must have at most {CLIENT_CHARS_MAX} characters")
    for name, value, longest in (
        ("session_timeout_ms", request.session_timeout_ms, SESSION_TIMEOUT_MAX_MS),
        ("rebalance_timeout_ms", request.rebalance_timeout_ms, REBALANCE_TIMEOUT_MAX_MS),
    ):
        if not 1 <= value <= longest:
            raise ConfigError(f"{name} must be from 1 to {longest}, got {value}")
    if request.assignor not in ASSIGNORS:
        raise ConfigError(f"unknown assignor {request.assignor!r}, expected one of {', '.join(ASSIGNORS)}")
    if list(request.topics) != sorted(set(request.topics)):
        raise ConfigError("the topic names in a heartbeat's subscription must be sorted and unique")


def _group_row(group: Group, offsets: list[GroupOffset], pending: list[Key]) -> GroupRow:
    """Describe a KIP-848 group. ``pending`` lists the partitions for which an open transaction has
    offsets.
    """
    members = [
        MemberRow(
            member_id=member.member_id,
            client_id=member.client_id,
            host=member.host,
            epoch=member.epoch,
            state=member.state.name.lower(),
            # The stored form of a pattern may list the topics that the member may see. This call removes that
            # list.
            topics=restrict(member.topics, (), None),
            assigned=member.assigned,
            target=member.target,
        )
        for member in group.members.values()
    ]

    is_stable = all(has_reached_target(member, group.epoch) for member in group.members.values())
    state = _group_state(has_members=bool(members), is_stable=is_stable)
    return GroupRow(group.group_id, state, group.epoch, group.assignor, members, offsets, pending)


def _classic_group_row(
    group: Group, classic: ClassicGroup, offsets: list[GroupOffset], pending: list[Key], find: FindTopic
) -> GroupRow:
    """Describe a group that uses Kafka's classic protocol, in the same form as a KIP-848 group.

    The members' subscriptions and assignments are opaque bytes, which are meaningful here only if the members
    are consumers. Until the group has its assignment, the members count as "unreleased", which means that
    they are waiting for partitions.
    """
    members = []
    for member in classic.members.values():
        assigned = {}
        for name, partitions in assigned_partitions(member.assignment).items():
            topic = find(name)
            if topic is not None and partitions:
                topic_id, _ = topic
                assigned[topic_id] = partitions

        topics = tuple(sorted(subscribed_topics(member.subscription) or ()))
        state = "stable" if classic.is_assigned else "unreleased"
        members.append(
            MemberRow(
                member_id=member.member_id,
                client_id=member.client_id,
                host=member.host,
                epoch=group.epoch,
                state=state,
                topics=topics if classic.protocol_type == CONSUMER else (),
                assigned=assigned if classic.protocol_type == CONSUMER else {},
                target={},
            )
        )

    state = _group_state(has_members=bool(members), is_stable=classic.is_assigned)
    return GroupRow(
        group.group_id, state, group.epoch, classic.protocol, members, offsets, pending, protocol="classic"
    )


def _group_state(*, has_members: bool, is_stable: bool) -> str:
    if not has_members:
        return "empty"
    return "stable" if is_stable else "reconciling"
