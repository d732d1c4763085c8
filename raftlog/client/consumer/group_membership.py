"""A consumer's membership of a group (KIP-848): background heartbeats and assignment changes.

Heartbeat responses carry the member's target assignment (``raftlog.broker.coordinators.group_coordinator``
describes the protocol). Whenever the consumer is used, it requests the next change and applies it
(:meth:`Membership.next_change`). Slow user code therefore does not cost the membership, and a partition moves
only when the consumer's position is exact::

            target      the newest assignment
            owned       partitions that the consumer reads, or is about to read
            lost        partitions that it still reads, but that others may already own: the member
                        was fenced, or the consumer was not used within the rebalance timeout

    target - owned  -->  "assigned"        owned - target  -->  "revoked"        lost  -->  "lost"

If the user loses read permission for one of the topics, the consumer raises an error, gives that topic up and
continues with the others. It periodically subscribes to the topic again, in case the permission is restored.

A fenced member rejoins under a new id once the consumer has given up its lost partitions. The group does not
wait for it in the meantime. All state here is changed on the event loop, and other threads only read it.
"""

import asyncio
import contextlib
import logging
import re
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal, NamedTuple

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.coordinators import GROUPS_TOPIC, CommitRequest, coordinator
from raftlog.client.cluster.metadata_cache import PartitionView, TopicView
from raftlog.client.cluster.retry import BACKOFF
from raftlog.client.consumer.missed_tombstones import TombstoneWatch
from raftlog.client.consumer.offsets import LOOKUP_TIMEOUT_S
from raftlog.config import ConsumerConfig
from raftlog.errors import Closed, ConfigError, PermissionDenied, RaftlogError, RequestTimeout, StaleMember
from raftlog.net.rpc_groups import (
    JOIN_EPOCH,
    LEAVE_EPOCH,
    GroupHeartbeatRequest,
    GroupHeartbeatResponse,
    GroupOffset,
    OffsetCommitRequest,
    OffsetFetchRequest,
    SilentOwner,
)
from raftlog.record.types import TopicPartition

log = logging.getLogger("raftlog.client")

NATIVE_MEMBER_ID: Final = re.compile("[0-9a-f]{32}")
"""Matches the member ids of raftlog's own consumers. A Kafka consumer's id is a UUID in
base64 or with hyphens.
"""
HEARTBEAT_TIMEOUT_S: Final = 10.0
"""A heartbeat is resent if there is no response within this time."""
WAIT_MS: Final = 3_000
"""How long the coordinator may hold a heartbeat before responding, while the assignment is unchanged."""
UNRESOLVED_WAIT_MS: Final = 100
"""The shorter time that the coordinator may hold a heartbeat while this client's metadata lacks some assigned
partitions.
"""
REVOKING_INTERVAL_S: Final = 0.4
"""The heartbeat interval while the consumer has partitions to give up. No long poll is waiting at the
coordinator then, so it would consider the connection broken after one second of silence.
"""
LEAVE_TIMEOUT_S: Final = 3.0
"""The timeout for leaving the group. If it expires, the coordinator removes the member soon after the
connection closes.
"""
COMMIT_DENIED_BACKOFF_S: Final = 1.0
"""The backoff before the next commit after a commit was denied for lack of permission."""
HEARTBEAT_DENIED_BACKOFF_S: Final = 3.0
"""The backoff before a heartbeat retries a group or topic for which permission was denied."""
OVERDUE_TIMEOUT_FRACTION: Final = 0.8
"""The fraction of the rebalance timeout after which revoked partitions are released even if the consumer has
not been used. At the full timeout, the coordinator would remove the member.
"""

_PartitionKey = tuple[bytes, int]
AfterJoining = Callable[[Callable[[], Awaitable[None]]], Awaitable[None]]
"""A check that receives a function with which it can make the member leave until the check has returned."""

# Stands for the time until a deadline that does not exist.
_NO_DEADLINE_S: Final = 3600.0

# The timeout of a request whose deadline has already passed. It is still sent once.
_TIMEOUT_MIN_S: Final = 0.001


@dataclass(frozen=True, slots=True)
class Change:
    """Partitions that the consumer has to take over or give up."""

    kind: Literal["assigned", "revoked", "lost"]
    views: frozenset[PartitionView]


@dataclass(frozen=True, slots=True)
class MemberIdentity:
    """A consumer's identity in its group at the moment when its positions were read.

    A transaction sends this with the positions, which are rejected if another member has since owned the
    partitions.
    """

    membership: Membership
    member_id: str
    order: int
    """The commit's sequence number. See ``OffsetCommitRequest.order``."""

    @property
    def group(self) -> str:
        """The group's name."""
        return self.membership.group

    @property
    def member_epoch(self) -> int:
        """The member's epoch in the latest heartbeat response. It may increase at any time, which
        :meth:`call` handles.
        """
        return self.membership.epoch

    async def call(self, make: CommitRequest, *, timeout: float) -> None:
        """Send a commit request like :meth:`Membership.call`, but raise StaleMember if the member has since
        been fenced.
        """
        await self.membership.call(make, self.order, timeout=timeout, member_id=self.member_id)


class OwnedPositions(NamedTuple):
    """A consumer's positions, and its identity at the moment when they were read.

    The two must be read together. With a later identity, a commit would be accepted even if a partition had
    gone to another member and come back in between.
    """

    member: MemberIdentity
    positions: dict[TopicPartition, tuple[int, int]]
    """For each partition, the position and the term of the preceding record."""


class Membership:
    """Manages one consumer's membership in a consumer group.

    Args:
        cluster: The client on whose event loop the member runs.
        config: The consumer's settings, including the group's name.
        topics: The topics to which the consumer subscribes.
        loop: The client's event loop.
        arrived: Called when there may be something new for the consumer.
        call_soon: The loop's ``call_soon``, or ``call_soon_threadsafe`` if another thread uses the consumer.
        tombstones: Tracks which tombstones the group still needs, which is stored with its offsets.
    """

    def __init__(
        self,
        cluster: ClusterClient,
        config: ConsumerConfig,
        topics: Sequence[str],
        loop: asyncio.AbstractEventLoop,
        arrived: Callable[[], None],
        call_soon: Callable[..., Any],
        tombstones: TombstoneWatch,
    ) -> None:
        assert config.group is not None
        self.group = config.group
        self.session_timeout_ms = config.session_timeout_ms
        """The session timeout that the next heartbeat requests."""
        self.has_change = False
        """True if :meth:`change` has an assignment change or an error for the consumer."""
        self.has_full_assignment = False
        """True once the target assignment is complete (it may be empty). Until then, other members may still
        have to give up some of its partitions.
        """
        self.after_joining: AfterJoining | None = None
        """Called whenever the member has joined, before the consumer gets any partition."""

        self._cluster = cluster
        self._config = config
        self._topics = tuple(sorted(set(topics)))
        self._loop = loop
        self._wake_consumer = arrived
        self._call_soon = call_soon
        self._tombstones = tombstones

        self._coordinator: PartitionView
        self._member_id = ""
        self._epoch = JOIN_EPOCH
        self._revision = 0
        self._acknowledged_revision = 0
        """The newest assignment revision whose revoked partitions the consumer has all given up."""
        self._keys: frozenset[_PartitionKey] = frozenset()
        """The newest assignment, as the (topic id, index) pairs that the coordinator sent."""
        self._resolved_keys_cache: tuple[
            frozenset[_PartitionKey], list[TopicView | None], frozenset[PartitionView]
        ] = (
            self._keys,
            [],
            frozenset(),
        )
        """The cached result of :meth:`_resolve_assigned_keys`: the assignment's keys, the topic metadata
        used, and the partitions found.
        """

        # ``_target_partitions`` is what the coordinator has assigned, and ``_owned`` is what the consumer has
        # been given and has not given up yet. ``_lost_partitions`` is what it held when it was fenced, and
        # must still give up.
        self._target_partitions: frozenset[PartitionView] = frozenset()
        self._owned: frozenset[PartitionView] = frozenset()
        self._lost_partitions: frozenset[PartitionView] = frozenset()
        self._given_up_at_order: dict[_PartitionKey, int] = {}
        """The commit sequence number at which this member last gave up each partition."""
        self._release_queue: deque[frozenset[PartitionView]] = deque()
        """The partitions that the consumer has given up, queued until the event loop processes them."""

        self._is_fenced = False
        """True while the member is fenced. It rejoins once the consumer has given up its lost partitions."""
        self._error: RaftlogError | None = None
        """The error to raise to the consumer at its next call."""
        self._retry_denied_topic_at: dict[str, float] = {}
        """The time at which to retry each topic for which read permission was denied."""
        self._group_permission_error: PermissionDenied | None = None
        """The permission error with which the last heartbeat was rejected, if any."""
        self._no_commit_before = 0.0
        """The earliest time for the next commit after one was denied. This backoff is needed because the
        program may keep polling.
        """

        # With a *roll call*, a bounded read asks which other members have not sent a heartbeat since. This is
        # the number of the latest one.
        self._roll_call = 0
        self._roll_call_result: tuple[int, Sequence[SilentOwner]] = 0, ()
        """The roll call that the latest response belongs to, and the owners that have not answered it."""
        self._long_poll: asyncio.Timeout | None = None
        """Ends the wait for the response to the heartbeat in flight, if the coordinator may delay it."""
        self._overdue_at: float | None = None
        self._wakeup = asyncio.Event()
        self._heartbeat_waiters: list[asyncio.Future[None]] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._closed = False

    # -- heartbeats, on the loop -----------------------------------------------------------------------------

    async def start(self) -> None:
        """Find the coordinator and start joining the group.

        Raises:
            ConnectionLost, RequestTimeout: No broker responds.
        """
        self._coordinator = await coordinator(
            self._cluster, GROUPS_TOPIC, self.group, timeout=LOOKUP_TIMEOUT_S
        )
        self._become_new_member()
        self._spawn(self._run())

    def _become_new_member(self) -> None:
        """Generate a new member id, and reset the state so that the next heartbeat joins the group."""
        self._member_id = f"{self._cluster.runtime.random.getrandbits(128):032x}"
        self._epoch = JOIN_EPOCH
        self._revision = 0
        self._acknowledged_revision = 0
        self._keys = frozenset()
        self.has_full_assignment = False

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _run(self) -> None:
        """Send heartbeats until the consumer is closed or the group rejects it permanently."""
        failures = 0
        while not self._closed:
            if self._is_fenced:  # The member rejoins once the consumer has given up its lost partitions.
                await self._sleep(None)
                continue

            member_id = self._member_id
            roll_call = self._roll_call
            try:
                response = await self._heartbeat(roll_call)
                # A new roll call (a request for a heartbeat from every other member) has ended the wait. Send
                # it at once.
                if response is None:
                    continue
                # The response is not applied yet, so JOIN_EPOCH means that this was the heartbeat that joined
                # the group. ``log.process`` makes a check of its own before the member gets any partition,
                # and the check may call ``_leave_until_next_heartbeat`` to leave the group again.
                if self._epoch == JOIN_EPOCH and self.after_joining is not None:
                    await self.after_joining(self._leave_until_next_heartbeat)
            except StaleMember as error:
                self._fenced(member_id, error)
            except PermissionDenied as error:
                await self._handle_denied_heartbeat(error)
            except RaftlogError as error:
                if not error.retriable:
                    self._report_error_to_consumer(error)
                    return
                failures += 1
                await self._sleep(BACKOFF.delay(failures, self._cluster.runtime.random))
            else:
                failures = 0
                if member_id != self._member_id:
                    continue  # The member was fenced meanwhile, so this response is for its old id.
                await self._apply_heartbeat_response(response, member_id, roll_call)
                has_partitions_to_give_up = self._acknowledged_revision != self._revision
                if has_partitions_to_give_up:
                    await self._wait_for_release(heartbeat_s=response.heartbeat_ms / 1000)

    async def _wait_for_release(self, heartbeat_s: float) -> None:
        """Give the consumer until the next heartbeat to release its revoked partitions.

        If the program has not polled within the rebalance timeout, they are released on its behalf.
        """
        await self._sleep(min(heartbeat_s, REVOKING_INTERVAL_S, self._seconds_until_overdue()))
        self._release_overdue_partitions()

    async def _leave_until_next_heartbeat(self) -> None:
        """Leave a group in which this member owns nothing yet. The next heartbeat joins it again."""
        member_id = self._member_id
        self._become_new_member()
        await self._send_leave(member_id)

    async def _handle_denied_heartbeat(self, error: PermissionDenied) -> None:
        """Handle a heartbeat that was denied for lack of permission.

        A denied topic is left out of the subscription for a while. If the group itself is denied, back off.
        """
        name = error.details.get("name", "")
        if error.details.get("resource") == "TOPIC" and name in self._topics:
            self._unsubscribe_from_denied_topic(name, error)
            return

        # The group itself is denied, so no heartbeat can succeed. Fail the callers that are waiting for one.
        self._report_error_to_consumer(error)
        self._group_permission_error = error
        waiters = self._heartbeat_waiters
        self._heartbeat_waiters = []
        for future in waiters:
            if not future.done():
                future.set_exception(error.with_traceback(None))
        await self._sleep(HEARTBEAT_DENIED_BACKOFF_S)

    def _unsubscribe_from_denied_topic(self, name: str, error: PermissionDenied) -> None:
        """Leave a topic out of the heartbeats for a while, because the user may not read it."""
        is_newly_denied = name not in self._retry_denied_topic_at
        self._retry_denied_topic_at[name] = self._loop.time() + HEARTBEAT_DENIED_BACKOFF_S
        if is_newly_denied:
            log.warning("group %s: this consumer stops reading topic %s: %s", self.group, name, error.message)
        # Raise the error to the consumer once for each topic, and every time if it has nothing left to read.
        are_all_denied = len(self._retry_denied_topic_at) == len(self._topics)
        if is_newly_denied or are_all_denied:
            self._report_error_to_consumer(error)

    async def _sleep(self, seconds: float | None) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._wakeup.wait()
        self._wakeup.clear()

    async def _heartbeat(self, roll_call: int) -> GroupHeartbeatResponse | None:
        """Send a heartbeat and return the response, or None if a new roll call has ended the wait for it.

        The heartbeat is a long poll, which the coordinator holds until the assignment changes. With a *roll
        call*, a bounded read asks which other members have not sent a heartbeat since. ``roll_call`` is the
        number of the latest one.
        """
        now = self._loop.time()
        topics = tuple(name for name in self._topics if self._retry_denied_topic_at.get(name, 0.0) <= now)
        # The first heartbeat of a new roll call is not a long poll, because the read is waiting for its
        # response.
        responded_roll_call, _ = self._roll_call_result
        is_long_poll = roll_call == responded_roll_call
        request = self._build_heartbeat(topics, roll_call, is_long_poll=is_long_poll)

        try:
            # This timeout never expires by itself. A new roll call ends the wait early by rescheduling
            # ``_long_poll``. A heartbeat that joins the group is exempt, because the member needs the epoch
            # in its response.
            async with asyncio.timeout(None) as long_poll:
                self._long_poll = long_poll if is_long_poll and self._epoch != JOIN_EPOCH else None
                response, _ = await self._cluster.call_leader(
                    self._coordinator, request, timeout=HEARTBEAT_TIMEOUT_S, retriable=_never_retry
                )
        except TimeoutError:
            if long_poll.expired():
                return None
            raise
        finally:
            self._long_poll = None

        self._group_permission_error = None
        for name in topics:
            self._retry_denied_topic_at.pop(name, None)
        return response

    def _build_heartbeat(
        self, topics: tuple[str, ...], roll_call: int, *, is_long_poll: bool
    ) -> GroupHeartbeatRequest:
        config = self._config
        # If some assigned partitions are missing from this client's metadata, wait only briefly, so that they
        # are looked up again soon.
        wait_ms = WAIT_MS if len(self._target_partitions) == len(self._keys) else UNRESOLVED_WAIT_MS
        return GroupHeartbeatRequest(
            topic_id=self._coordinator.topic_id,
            partition=self._coordinator.index,
            group_id=self.group,
            member_id=self._member_id,
            member_epoch=self._epoch,
            revision=self._acknowledged_revision,
            topics=topics,
            session_timeout_ms=self.session_timeout_ms,
            rebalance_timeout_ms=config.rebalance_timeout_ms,
            client_id=self._cluster.client_id,
            assignor=config.assignor,
            wait_ms=wait_ms if is_long_poll else 0,
            roll_call=roll_call,
        )

    def _end_long_poll(self) -> None:
        if self._long_poll is not None and not self._long_poll.expired():
            self._long_poll.reschedule(self._loop.time())

    async def _apply_heartbeat_response(
        self, response: GroupHeartbeatResponse, member_id: str, roll_call: int
    ) -> None:
        """Apply the assignment in a heartbeat response.

        ``_keys`` holds the assignment as the coordinator sent it, in (topic id, index) pairs, and ``target``
        is the part of it that this client's metadata has. The rest is added when a later response arrives.

        A read that ends by itself must know whether the owners of the other partitions are alive, so it
        begins a *roll call*. ``roll_call`` is the number that this heartbeat carried, and the response's
        ``silent_owners`` are the owners that have sent no heartbeat since that roll call began.
        """
        # The response omits the assignment if it has not changed.
        if response.assigned is not None:
            self._keys = frozenset(
                (topic_id, index) for topic_id, indices in response.assigned.items() for index in indices
            )

        target = self._resolve_assigned_keys()
        if len(target) < len(self._keys):
            # The assignment includes topics or partitions that are not cached yet.
            with contextlib.suppress(RaftlogError):  # retried after the next heartbeat
                await self._cluster.metadata(list(self._topics), timeout=1.0)
            if member_id != self._member_id:  # the member was fenced
                return
            target = self._resolve_assigned_keys()

        self._epoch = response.member_epoch
        self._revision = response.revision
        self._target_partitions = target
        self._update_change_flags()
        # The consumer's thread reads the roll call's result, then ``has_full_assignment``, then the change
        # flags. Write them in the opposite order, or it could combine a new result with old flags, and end
        # its read without the partitions that it has just been assigned. ``in_place`` means that the
        # coordinator considers the rebalance complete for this member.
        self.has_full_assignment = response.in_place and len(self._target_partitions) == len(self._keys)
        self._roll_call_result = roll_call, response.silent_owners

        waiters = self._heartbeat_waiters
        self._heartbeat_waiters = []
        for future in waiters:
            if not future.done():
                future.set_result(None)
        self._wake_consumer()

    def _resolve_assigned_keys(self) -> frozenset[PartitionView]:
        """Return the partitions of the newest assignment that this client's metadata contains.

        The result is cached, because this runs for every heartbeat.
        """
        topics = [self._cluster.cache.topics.get(name) for name in self._topics]
        keys, resolved_with, resolved = self._resolved_keys_cache
        if keys is not self._keys or resolved_with != topics or len(resolved) < len(keys):
            views = (self._view(key) for key in self._keys)
            resolved = frozenset(view for view in views if view is not None)
            self._resolved_keys_cache = self._keys, topics, resolved
        return resolved

    def _view(self, key: _PartitionKey) -> PartitionView | None:
        topic_id, index = key
        for name in self._topics:
            topic = self._cluster.cache.topics.get(name)
            if topic is not None and topic.topic_id == topic_id and index < len(topic.partitions):
                return topic.partitions[index]
        return None

    @property
    def has_partitions_to_give_up(self) -> bool:
        """Whether the consumer still owns partitions that the coordinator has revoked."""
        return not self._owned <= self._target_partitions

    def _update_change_flags(self) -> None:
        """Compare the owned partitions with the target, and update ``has_change`` and the acknowledged
        revision.
        """
        if self._owned <= self._target_partitions:
            self._acknowledged_revision = self._revision
            self._overdue_at = None
        elif self._overdue_at is None:
            rebalance_timeout_ms = self._config.rebalance_timeout_ms
            self._overdue_at = self._loop.time() + OVERDUE_TIMEOUT_FRACTION * rebalance_timeout_ms / 1000
        self.has_change = bool(
            self._error is not None
            or self._lost_partitions
            or self._is_fenced
            or self._owned != self._target_partitions
        )

    def _seconds_until_overdue(self) -> float:
        if self._overdue_at is None:
            return _NO_DEADLINE_S
        return max(self._overdue_at - self._loop.time(), 0.0)

    def _release_overdue_partitions(self) -> None:
        """Release the revoked partitions to other members if the consumer was not used in time to give them
        up.
        """
        if self._overdue_at is None or self._loop.time() < self._overdue_at:
            return
        overdue = self._owned - self._target_partitions
        self._note_given_up(overdue)
        self._owned -= overdue
        self._lost_partitions |= overdue
        self._update_change_flags()
        log.warning(
            "group %s: %s were given to other members, because this consumer was not used for %d ms",
            self.group,
            sorted(map(repr, overdue)),
            OVERDUE_TIMEOUT_FRACTION * self._config.rebalance_timeout_ms,
        )
        self._wake_consumer()

    def _note_given_up(self, views: Iterable[PartitionView]) -> None:
        """Record that these partitions were given up, so that commits of positions read before now are
        rejected.
        """
        order = next(self._cluster.commit_orders)
        self._given_up_at_order.update({(view.topic_id, view.index): order for view in views})

    def _fenced(self, member_id: str, error: StaleMember) -> None:
        """Handle the member's removal from the group. Repeated notices, and notices for an old member id, are
        ignored.
        """
        if member_id != self._member_id or self._is_fenced:
            return

        log.warning(
            "group %s: this consumer was removed from the group, and will join again: %s",
            self.group,
            error.message,
        )
        # The coordinator may have rejected only the member's epoch, and still list the old id. Leaving frees
        # its partitions without waiting for its session to time out.
        self._spawn(self._send_leave(member_id))

        self._note_given_up(self._owned)
        self._lost_partitions |= self._owned
        self._owned = self._target_partitions = frozenset()
        # The member rejoins at once if it owned nothing. Otherwise it waits until the consumer has given up
        # the lost partitions.
        self._is_fenced = bool(self._lost_partitions)
        self._become_new_member()
        self._update_change_flags()
        self._wake_consumer()

    def _report_error_to_consumer(self, error: RaftlogError) -> None:
        self._error = error
        self.has_change = True
        self._wake_consumer()

    # -- for the consumer ------------------------------------------------------------------------------------

    def check_not_rejected(self) -> None:
        """Raise the error with which the group has rejected this member, if any. Thread-safe."""
        error = self._error
        # The member still gets the partitions of its other topics if it may not read one of them.
        if error is None or isinstance(error, PermissionDenied):
            error = self._group_permission_error
        if error is not None:
            raise error.with_traceback(None)

    async def next_change(self, reads: frozenset[PartitionView]) -> Change | None:
        """Return the next assignment change for the consumer to apply, or None if there is none.

        The consumer may read assigned partitions immediately. After giving up revoked or lost partitions, it
        must call :meth:`release`.

        Args:
            reads: The partitions that the consumer currently reads. An interrupt may have kept it from
                applying the last change.

        Raises:
            PermissionDenied: The user is not allowed to read a topic or to use the group. The assignment is
                unaffected.
            RaftlogError: The group has permanently rejected this member.
        """
        self._process_releases()
        error = self._error
        if error is not None:
            if isinstance(error, PermissionDenied):
                self._error = None
                self._update_change_flags()
            raise error.with_traceback(None)

        # Partitions are given up before new ones are taken. ``_target_partitions`` is the newest assignment,
        # and ``_lost_partitions`` are partitions that other members may already own.
        if self._lost_partitions:
            return Change("lost", self._lost_partitions)
        if self._owned - self._target_partitions:
            return Change("revoked", self._owned - self._target_partitions)
        if self._target_partitions - reads:
            self._owned = self._target_partitions
            self._update_change_flags()
            return Change("assigned", self._target_partitions - reads)
        return None

    def release(self, change: Change) -> None:
        """Report that the consumer has given up these partitions and will not commit their offsets again.
        Thread-safe.
        """
        self._release_queue.append(change.views)
        self._call_soon(self._process_releases)

    def _process_releases(self) -> None:
        """Process the partitions that the consumer has released."""
        while self._release_queue:
            views = self._release_queue.popleft()
            self._lost_partitions -= views
            self._note_given_up((self._owned & views) - self._target_partitions)
            self._owned -= views
            self._is_fenced = self._is_fenced and bool(self._lost_partitions)
            self._update_change_flags()
            self._wakeup.set()

    def begin_roll_call(self) -> int:
        """Request a new heartbeat from every other owner of this member's topics, and return a number for
        :meth:`silent_owners`. Call this in the consumer's thread or task.
        """
        self._roll_call += 1
        self._call_soon(self._end_long_poll)
        return self._roll_call

    def silent_owners(self, roll_call: int) -> Sequence[SilentOwner] | None:
        """Return the owners that have not answered a roll call, or None before the first response."""
        latest_roll_call, owners = self._roll_call_result
        return owners if latest_roll_call >= roll_call else None

    @property
    def target(self) -> frozenset[PartitionView]:
        """The newest assignment, which the consumer may not have applied yet."""
        return self._target_partitions

    @property
    def lost(self) -> frozenset[PartitionView]:
        """The partitions that the consumer still reads, although other members may already own them."""
        return self._lost_partitions

    def check(self, views: Iterable[PartitionView]) -> None:
        """Raise StaleMember if any of these partitions is lost."""
        lost = sorted(map(repr, self._lost_partitions.intersection(views))) if self._lost_partitions else []
        if lost:
            raise StaleMember(
                f"group {self.group!r} may have given {', '.join(lost)} to other members: this consumer "
                "was unreachable, or was not used for longer than rebalance_timeout_ms",
                member_epoch=LEAVE_EPOCH if self._is_fenced else self._epoch,
            )

    # -- requests in the member's name, on the loop ----------------------------------------------------------

    @property
    def epoch(self) -> int:
        """The member's epoch in the latest heartbeat response."""
        return self._epoch

    @property
    def identity(self) -> MemberIdentity:
        """The consumer's current identity in the group, with a new commit sequence number."""
        return MemberIdentity(self, self._member_id, next(self._cluster.commit_orders))

    async def call(
        self,
        build_request: CommitRequest,
        order: int,
        *,
        timeout: float,
        member_id: str | None = None,
    ) -> None:
        """Send the coordinator a request with positions that only this member may commit.

        Args:
            build_request: Builds the request. It is called again if the member's epoch has increased in the
                meantime.
            order: The commit's sequence number, drawn when the positions were read.
            timeout: The timeout in seconds.
            member_id: The member id under which the positions were read. The default is the current id.

        Raises:
            StaleMember: The member was fenced, or has not owned one of the partitions continuously since the
                positions were read.
            RaftlogError: The error of the last attempt.
        """
        deadline = self._loop.time() + timeout
        # After a commit was denied for lack of permission, the next one waits for a backoff.
        if self._no_commit_before > self._loop.time():
            await asyncio.sleep(min(self._no_commit_before - self._loop.time(), timeout))

        while True:
            await self._wait_until_joined(member_id, deadline)

            sender_id = self._member_id
            epoch = self._epoch
            timeout_s = max(deadline - self._loop.time(), _TIMEOUT_MIN_S)
            try:
                request = build_request(self._coordinator, sender_id, epoch, order)
                self._check_still_owned(request.offsets, order)
                # Store in the offsets' metadata from where on the group needs tombstones, so that the
                # partition's next reader can tell whether it has missed any.
                request = self._tombstones.add_notes(request)
                await self._cluster.call_leader(self._coordinator, request, timeout=timeout_s)
                return
            except PermissionDenied:
                self._no_commit_before = self._loop.time() + COMMIT_DENIED_BACKOFF_S
                raise
            except StaleMember as error:
                if self._closed:  # the consumer left the group, for example in a signal handler
                    raise Closed("the consumer is closed") from error

                current_epoch = error.details.get("member_epoch", LEAVE_EPOCH)
                if current_epoch == LEAVE_EPOCH or sender_id != self._member_id:
                    self._fenced(sender_id, error)
                    raise
                if current_epoch == epoch:
                    # The epoch is current, so the member does not own one of the partitions.
                    raise
                # The member's epoch has increased. Try again once a heartbeat has brought the new one.
                while self._epoch == epoch and sender_id == self._member_id:
                    await self._wait_for_heartbeat(deadline)

    async def _wait_until_joined(self, member_id: str | None, deadline: float) -> None:
        """Wait until there is an epoch to commit with. Raise StaleMember if ``member_id`` was fenced."""
        if member_id is not None and member_id != self._member_id:
            raise StaleMember(
                f"member {member_id} was removed from group {self.group!r}", member_epoch=LEAVE_EPOCH
            )
        while self._epoch == JOIN_EPOCH:
            await self._wait_for_heartbeat(deadline)

    def _check_still_owned(self, offsets: Iterable[GroupOffset], since: int) -> None:
        for offset in offsets:
            if self._given_up_at_order.get((offset.topic_id, offset.partition), 0) > since:
                raise StaleMember(
                    f"group {self.group!r} has given partition {offset.partition} of topic "
                    f"{offset.topic_id.hex()} to another member since its position was read",
                    member_epoch=self._epoch,
                )

    async def _wait_for_heartbeat(self, deadline: float) -> None:
        """Wait for the next heartbeat response."""
        if self._closed:
            raise Closed("the consumer is closed")
        error = self._group_permission_error or self._error
        if error is not None:
            raise error.with_traceback(None)
        # A fenced member sends no heartbeats, so raise StaleMember instead of waiting.
        if self._is_fenced:
            self.check(self._lost_partitions)

        heartbeat: asyncio.Future[None] = self._loop.create_future()
        self._heartbeat_waiters.append(heartbeat)
        try:
            async with asyncio.timeout_at(deadline):
                await heartbeat
        except TimeoutError:
            if heartbeat in self._heartbeat_waiters:
                self._heartbeat_waiters.remove(heartbeat)
            raise RequestTimeout(
                f"the coordinator of group {self.group!r} does not answer", indeterminate=False
            ) from None

    async def commit(
        self, offsets: Sequence[GroupOffset], order: int | None = None, *, timeout: float
    ) -> None:
        """Commit offsets of partitions that this member holds.

        Args:
            order: The commit's sequence number, drawn when the positions were read. Pass None if they were
                just read.

        Raises:
            Any error that :meth:`call` raises.
        """
        group = self.group

        def request(place: PartitionView, member_id: str, epoch: int, order: int) -> OffsetCommitRequest:
            rows = list(offsets)
            return OffsetCommitRequest(
                topic_id=place.topic_id,
                partition=place.index,
                group_id=group,
                member_id=member_id,
                member_epoch=epoch,
                offsets=rows,
                order=order,
            )

        await self.call(request, self.next_order() if order is None else order, timeout=timeout)

    def next_order(self) -> int:
        """Return the sequence number for a commit whose positions are being read now. Thread-safe."""
        return next(self._cluster.commit_orders)

    async def committed(self, views: Sequence[PartitionView]) -> dict[PartitionView, GroupOffset]:
        """Return the group's committed offsets, waiting while an open transaction has pending offsets.

        Raises:
            UnstableOffsets: The transaction did not end in time.
            ConnectionLost, RequestTimeout: The coordinator does not respond.
        """
        by_key = {(view.topic_id, view.index): view for view in views}
        place = self._coordinator
        request = OffsetFetchRequest(place.topic_id, place.index, self.group, list(by_key))
        response, _ = await self._cluster.call_leader(place, request, timeout=LOOKUP_TIMEOUT_S)
        return {
            by_key[committed.topic_id, committed.partition]: self._tombstones.take_note(committed)
            for committed in response.offsets
        }

    # -- the end ---------------------------------------------------------------------------------------------

    async def leave(self) -> None:
        """Leave the group."""
        self._closed = True
        for task in list(self._tasks):
            task.cancel()
        is_rejected = self._error is not None and not isinstance(self._error, PermissionDenied)
        if self._member_id and not self._is_fenced and not is_rejected:
            await self._send_leave(self._member_id)

    async def _send_leave(self, member_id: str) -> None:
        place = self._coordinator
        request = GroupHeartbeatRequest(
            topic_id=place.topic_id,
            partition=place.index,
            group_id=self.group,
            member_id=member_id,
            member_epoch=LEAVE_EPOCH,
            revision=0,
            topics=self._topics,
            session_timeout_ms=1,
            rebalance_timeout_ms=1,
        )
        with contextlib.suppress(RaftlogError):  # the coordinator removes the member when its session ends
            await self._cluster.call_leader(place, request, timeout=LEAVE_TIMEOUT_S)


def positions_of(consumer: Any) -> OwnedPositions:
    """Return the consumer's group identity and positions, for a transaction to commit.

    Raises:
        ConfigError: The argument is not a consumer, or the consumer has no group.
        StaleMember: Some of its partitions moved to another member.
    """
    if not hasattr(consumer, "_positions_for_commit"):
        raise ConfigError(f"send_offsets expects the consumer whose positions it commits, got {consumer!r}")
    # The identity comes first, so that it also covers a partition that is lost while the positions are read.
    return OwnedPositions(consumer._member, consumer._positions_for_commit())


def _never_retry(error: BaseException) -> bool:
    return False
