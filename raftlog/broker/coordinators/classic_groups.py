"""Executes the decisions about classic-protocol members on the replica that coordinates their groups.

``raftlog.broker.coordinators.classic_group_coordinator`` makes the decisions for classic groups, and
``raftlog.broker.coordinators.mixed_groups`` for the classic members of KIP-848 groups. This module logs
the resulting commands, runs the timers, and holds requests until their responses are ready. A cancelled
request stops waiting, so clients that disconnect leave nothing behind.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

from raftlog.broker.coordinators import group_offsets
from raftlog.broker.coordinators.classic_group_coordinator import (
    ClassicGroupCoordinator,
    Joined,
    JoinRequest,
    MemberName,
    Outcome,
    Phase,
    Synced,
    SyncRequest,
    Waiter,
    rebalance_in_progress_error,
)
from raftlog.broker.coordinators.group_offsets import Decision, GroupRefusal
from raftlog.broker.coordinators.group_update import TopicView, assignment_cost
from raftlog.errors import RaftlogError
from raftlog.net.rpc_groups import GroupOffset
from raftlog.net.rpc_transactions import KafkaTransaction
from raftlog.state.command import CommandStruct
from raftlog.state.groups import BecomeClassicGroup, ClassicGroup, ClassicMember, GroupsState
from raftlog.state.transactions import Identity

if TYPE_CHECKING:
    from raftlog.broker.coordinators.group_replica import GroupReplica

Answer = TypeVar("Answer")

logger = logging.getLogger("raftlog.broker")

_REQUEST_COST: Final = 50
"""The cost of a request to an empty group, in the unit of ``util/turns.py``. Each member adds one."""
_TIMER_NAME: Final = "classic groups"
_TIMER_INTERVAL_S: Final = 0.01
"""The minimum interval of the expiry timer. A timeout may be handled late by up to this time."""
_LOOP_STALL_THRESHOLD_MS: Final = 1_000
"""If the expiry timer fires more than this late, the event loop is assumed to have stalled.

Heartbeats may then still be unread, so sessions are renewed instead of expired.
"""


class ClassicGroups:
    """Serves the classic groups of one ``__groups`` partition while the local replica is its leader.

    Any request may raise NotLeader, StorageFull or StorageFailed (nothing was changed), or LeadershipLost
    (the outcome is unknown).

    Args:
        replica: The replica that coordinates the groups.
    """

    def __init__(self, replica: GroupReplica) -> None:
        self._replica = replica
        self._coordinator = ClassicGroupCoordinator(replica.new_member_suffix)
        """Makes the decisions. A new instance is created for each term in which the replica leads."""
        self._timer_ms = 0
        """The time at which the expiry timer is due to fire."""

    # -- leadership ------------------------------------------------------------------------------------------

    def began_serving(self, staged: GroupsState) -> None:
        """Load the groups and start their timers, because the replica has become the leader."""
        self._coordinator = ClassicGroupCoordinator(self._replica.new_member_suffix)
        self._coordinator.restart(staged, self._replica.now_ms())
        self._schedule()

    def stopped_serving(self, error: RaftlogError) -> None:
        """Fail all waiting requests with ``error``, because the replica is no longer the leader."""
        for waiter in self._coordinator.waiters():
            _complete_waiter(waiter, error)

    def release_group(self, group_id: str) -> None:
        """Stop serving a consumer group that is switching from the classic protocol to KIP-848.

        Its waiting JoinGroup and SyncGroup requests fail with an error that makes the members rejoin. Call
        this after the switch has been proposed.
        """
        waiters = self._coordinator.release_group(group_id)
        if waiters:
            answers = [(waiter, rebalance_in_progress_error(group_id)) for waiter in waiters]
            self._replica.reply_when_confirmed(None, None, partial(_complete_waiters, answers))

    def adopt_group(self, staged: GroupsState, group_id: str, epochs: Mapping[str, int]) -> None:
        """Start serving a group that has become classic. ``epochs`` gives each member's last known epoch."""
        self._coordinator.adopt_group(staged, group_id, epochs, self._replica.now_ms())
        self._schedule()

    # -- requests --------------------------------------------------------------------------------------------

    async def join(self, request: JoinRequest) -> Joined:
        """Handle JoinGroup, waiting until all members have joined.

        Raises:
            GroupRefusal: The request is rejected.
        """
        await self._take_turn(request.group_id)
        while self._is_mixed(request.group_id):
            decided = await self._handle_in_mixed_group(
                lambda staged, now_ms, view: self._replica.mixed_group_coordinator.join(
                    staged, request, now_ms, view
                )
            )
            if not any(isinstance(command, BecomeClassicGroup) for command in decided.commands):
                return decided.answer

        joined: Joined = await self._decide_and_wait(
            request.group_id,
            lambda staged, waiter, now_ms: self._coordinator.join(staged, request, waiter, now_ms),
        )
        return joined

    async def sync(self, request: SyncRequest) -> Synced:
        """Handle SyncGroup, waiting until the group leader has sent the assignment.

        Raises:
            GroupRefusal: The request is rejected.
        """
        if self._is_mixed(request.group_id):
            decided = await self._handle_in_mixed_group(
                lambda staged, now_ms, view: self._replica.mixed_group_coordinator.sync(
                    staged, request, now_ms, view
                )
            )
            return decided.answer
        synced: Synced = await self._decide_and_wait(
            request.group_id,
            lambda staged, waiter, now_ms: self._coordinator.sync(staged, request, waiter, now_ms),
        )
        return synced

    async def heartbeat(self, group_id: str, name: MemberName, generation: int) -> None:
        """Handle a classic member's Heartbeat request.

        Raises:
            GroupRefusal: The sender is not a member, or must rejoin.
        """
        # A mixed group uses the KIP-848 protocol, but still has classic members.
        if self._is_mixed(group_id):
            await self._take_turn(group_id)
        if self._is_mixed(group_id):  # The group may have become classic during the wait.
            decided = await self._handle_in_mixed_group(
                lambda staged, now_ms, view: self._replica.mixed_group_coordinator.heartbeat(
                    staged, group_id, name, generation, now_ms, view
                )
            )
            # The decision's answer is None, or the error that tells the member to rejoin.
            if decided.answer is not None:
                raise decided.answer
            return

        try:
            self._coordinator.heartbeat(group_id, name, generation, self._replica.now_ms())
        except GroupRefusal as refused:
            # A deposed leader could reject the member because of stale state. Confirm the leadership with a
            # quorum first. Awaiting the future then raises the error.
            confirmed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._replica.reply_when_confirmed(
                None, refused, partial(_complete_waiters, ((confirmed, None),))
            )
            await confirmed
        else:
            # The heartbeat is answered without confirming this replica's leadership. A response from a
            # deposed leader does no harm, because the new leader restarts every member's session timeout.
            self._schedule()

    async def leave(self, group_id: str, names: Sequence[MemberName]) -> list[GroupRefusal | None]:
        """Handle LeaveGroup.

        Returns:
            For each name, the error or None on success.
        """
        await self._take_turn(group_id)
        if self._is_mixed(group_id):
            decided = await self._handle_in_mixed_group(
                lambda staged, now_ms, view: self._replica.mixed_group_coordinator.leave(
                    staged, group_id, names, view
                )
            )
            return decided.answer

        staged = self._check_group(group_id)
        results, outcome = self._coordinator.leave(staged, group_id, names, self._replica.now_ms())
        left: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        answers = (*outcome.answers, (left, None))
        self._carry_out_outcome(staged, Outcome(group_id, outcome.command, answers))
        await left
        return results

    async def commit(
        self, group_id: str, name: MemberName, generation: int, offsets: Sequence[GroupOffset]
    ) -> None:
        """Commit offsets for a Kafka client, which may be a member of either protocol or not a member at all.

        As in Kafka, a member may also commit offsets for partitions that it does not own. A negative offset
        deletes the existing one.

        Raises:
            GroupRefusal, ConfigError: The member may not commit now, or an offset is invalid.
            StaleMember: The group is not classic, and the member is unknown or its epoch is not valid.
        """

        def decide(staged: GroupsState) -> Sequence[CommandStruct]:
            self._check_member(staged, group_id, name, generation, offsets)
            return group_offsets.put(staged, group_id, offsets, generation)

        await self._decide_and_log(group_id, decide)

    async def stage(
        self,
        group_id: str,
        name: MemberName,
        generation: int,
        offsets: Sequence[GroupOffset],
        identity: Identity,
        transaction: KafkaTransaction,
    ) -> None:
        """Store offsets that take effect when the transaction commits (TxnOffsetCommit).

        If the request has no member id, instance id or generation, the group's membership is not checked.

        Raises:
            GroupRefusal, ConfigError, StaleMember: As for :meth:`commit`.
            ProducerFenced, TransactionTimedOut, TransactionAborted, InvalidTransaction,
            UnknownTransactionalId: The group is not enlisted in an open transaction of the producer.
            Busy: The transaction's coordinator does not respond.
        """
        self._check_group(group_id)
        number = await self._replica.find_number(group_id, identity, transaction)
        is_member = bool(name.member_id) or name.instance_id is not None or generation >= 0

        def decide(staged: GroupsState) -> Sequence[CommandStruct]:
            if is_member:
                self._check_member(staged, group_id, name, generation, offsets)
            return group_offsets.stage_numbered_offsets(
                staged, group_id, offsets, generation, identity, number
            )

        await self._decide_and_log(group_id, decide)

    def _check_member(
        self,
        staged: GroupsState,
        group_id: str,
        name: MemberName,
        generation: int,
        offsets: Sequence[GroupOffset],
    ) -> None:
        """Raise unless this member, of either protocol, may commit these offsets now."""
        known = staged.groups.get(group_id)
        if name.member_id in staged.classic_members.get(group_id, {}):
            self._replica.mixed_group_coordinator.check_commit(
                staged, group_id, name, generation, self._replica.now_ms()
            )
        elif known is not None and known.members:
            group_offsets.check_commit_epoch(staged, group_id, name.member_id, generation, offsets)
        else:
            self._coordinator.check_commit(staged, group_id, name, generation, self._replica.now_ms())

    async def _decide_and_log(
        self, group_id: str, decide: Callable[[GroupsState], Sequence[CommandStruct]]
    ) -> None:
        """Call ``decide``, log the commands that it returns, and wait until they are applied.

        If ``decide`` raises an error, first confirm with a quorum that this replica is still the leader, and
        then raise the error. A deposed leader could have decided on stale state.
        """
        staged = self._check_group(group_id)
        logged: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        settle = partial(_complete_waiters, ((logged, None),))
        try:
            commands = decide(staged)
        except RaftlogError as refused:
            self._replica.reply_when_confirmed(None, refused, settle)
        else:
            self._replica.log_and_reply(staged, commands, None, settle)
        await logged

    def describe(self, machine: GroupsState, group_id: str) -> tuple[Phase, ClassicGroup | None]:
        """Return a group's phase and current members.

        Assignments and subscriptions are included only while the group is STABLE.

        Args:
            machine: The applied state.
        """
        phase = self._coordinator.phase(group_id)
        group = machine.classic.get(group_id)
        if self.is_rebalancing(group_id):
            members = {
                member.member_id: _without_subscription_and_assignment(member)
                for member in self._coordinator.members(group_id)
            }
            protocol_type = self._coordinator.protocol_type(group_id)
            return phase, ClassicGroup(protocol_type, "", "", is_assigned=False, members=members)
        return phase, group

    def members(self, group_id: str) -> Collection[str]:
        """Return the ids of a classic group's current members."""
        return self._coordinator.member_ids(group_id)

    def is_rebalancing(self, group_id: str) -> bool:
        """Return True while the group's members are joining or waiting for their assignments."""
        return self._coordinator.phase(group_id) in (Phase.JOINING, Phase.SYNCING)

    async def _take_turn(self, group_id: str) -> None:
        """Wait until a request that visits all members of a group may run."""
        group = self._check_group(group_id).groups.get(group_id)
        # The coordinator assigns the partitions only in a mixed group.
        cost = assignment_cost(group) if group is not None and group.members else len(self.members(group_id))
        await self._replica.turns.spend(_REQUEST_COST + cost)

    def _check_group(self, group_id: str) -> GroupsState:
        staged = self._replica.check_serving()
        self._replica.check_name(group_id)
        return staged

    # -- groups of the other protocol ------------------------------------------------------------------------

    def _is_mixed(self, group_id: str) -> bool:
        """Return True if the group has KIP-848 members, which classic members then join."""
        known = self._check_group(group_id).groups.get(group_id)
        return known is not None and bool(known.members)

    async def _handle_in_mixed_group(
        self, decide: Callable[[GroupsState, int, TopicView], Decision[Answer]]
    ) -> Decision[Answer]:
        """Decide on a request from a classic member of a mixed group, and log the decision."""
        replica = self._replica
        staged = replica.check_serving()
        carried_out: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        settle = partial(_complete_waiters, ((carried_out, None),))
        try:
            decision = decide(staged, replica.now_ms(), replica.topic_view())
        except RaftlogError as refused:
            replica.reply_when_confirmed(None, refused, settle)
            await carried_out
            raise
        if decision.has_update:
            replica.log_decision(staged, decision, settle)
            await carried_out
        return decision

    # -- answers ---------------------------------------------------------------------------------------------

    async def _decide_and_wait(
        self, group_id: str, decide: Callable[[GroupsState, Waiter, int], Outcome]
    ) -> Any:
        """Decide on a request, and wait for its response."""
        staged = self._check_group(group_id)
        waiter: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        try:
            outcome = decide(staged, waiter, self._replica.now_ms())
        except GroupRefusal as refused:
            # Send the error like any other response, so that it waits until the leadership is confirmed.
            outcome = Outcome(group_id, None, ((waiter, refused),))

        self._carry_out_outcome(staged, outcome)
        try:
            return await waiter
        finally:
            staged_now = self._replica.staged
            # The request was cancelled, because its client has disconnected. Tell the coordinator, unless
            # this replica has stopped leading and so has no staged state.
            if waiter.cancelled() and staged_now is not None:
                now_ms = self._replica.now_ms()
                withdrawal = self._coordinator.withdraw(staged_now, group_id, waiter, now_ms)
                self._carry_out_outcome(staged_now, withdrawal)

    def _carry_out_outcome(self, staged: GroupsState, outcome: Outcome) -> None:
        """Log the outcome's command, if any, and then send its responses."""
        send_responses = partial(_complete_waiters, outcome.answers)
        if outcome.command is not None:
            try:
                self._replica.log_command(staged, outcome.command, send_responses)
            except RaftlogError as error:
                self._discard_unlogged_change(staged, outcome, error)
        elif outcome.answers:
            # There is nothing to log, but a deposed leader must not respond from stale state.
            self._replica.reply_when_confirmed(None, None, send_responses)
        self._schedule()

    def _discard_unlogged_change(self, staged: GroupsState, outcome: Outcome, error: RaftlogError) -> None:
        """Reset a group whose in-memory state includes a change that could not be logged, and fail every
        request that is waiting in the group.
        """
        logger.info(
            "%s: group %r is reset to its logged state: %s",
            self._replica.name,
            outcome.group_id,
            error,
        )
        _complete_waiters(outcome.answers, None, error)
        for waiter in self._coordinator.reset_group(staged, outcome.group_id, self._replica.now_ms()):
            _complete_waiter(waiter, error)

    # -- time ------------------------------------------------------------------------------------------------

    def _schedule(self) -> None:
        """Set the timer to the earliest deadline."""
        due_ms = self._coordinator.due_ms
        if due_ms is not None and (_TIMER_NAME not in self._replica.timers or due_ms < self._timer_ms):
            self._timer_ms = due_ms
            seconds = max((due_ms - self._replica.now_ms()) / 1000, _TIMER_INTERVAL_S)
            self._replica.call_later(_TIMER_NAME, seconds, self._timer_fired)

    def _timer_fired(self) -> None:
        now_ms = self._replica.now_ms()
        try:
            staged = self._replica.check_serving()
        # The disk rejects writes. Heartbeats fail for the same reason, so members must not expire.
        except RaftlogError as error:
            logger.info("%s: member expiry is suspended: %s", self._replica.name, error)
            self._coordinator.renew_sessions(now_ms)
        else:
            if now_ms - self._timer_ms > _LOOP_STALL_THRESHOLD_MS:
                self._coordinator.renew_sessions(now_ms)
            with self._replica.expiring_members():
                for outcome in self._coordinator.expire(staged, now_ms):
                    self._carry_out_outcome(staged, outcome)
        self._schedule()


def _complete_waiters(answers: Sequence[tuple[Waiter, Any]], result: Any, error: RaftlogError | None) -> None:
    """Complete each waiting request with its response, or with ``error`` if there is one."""
    for waiter, answer in answers:
        _complete_waiter(waiter, answer if error is None else error)


def _complete_waiter(waiter: Waiter, answer: Any) -> None:
    assert isinstance(waiter, asyncio.Future)
    if waiter.done():
        return  # the client has disconnected
    if isinstance(answer, RaftlogError):
        waiter.set_exception(answer)
    else:
        waiter.set_result(answer)


def _without_subscription_and_assignment(member: ClassicMember) -> ClassicMember:
    return ClassicMember(
        member.member_id,
        member.instance_id,
        member.client_id,
        member.host,
        member.session_timeout_ms,
        member.rebalance_timeout_ms,
        subscription=b"",
    )
