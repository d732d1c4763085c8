"""Share sessions (KIP-932), which track the partitions that a share group member reads at this broker.

A member opens a session at each broker with epoch 0. Each later request has the next epoch, and lists only
what has changed. Epoch -1 closes the session. A session also ends with its connection, and the member's
records are then released to other members. A session belongs to the user who opened it, so another user who
sends the same member id does not find it.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable
from typing import Any, Final, TypeAlias

from raftlog.broker.coordinators.group_offsets import refusal
from raftlog.broker.queues.task_queues import TaskQueue, TaskQueues
from raftlog.errors import ProtocolError
from raftlog.kafka.session import Session
from raftlog.security.acls import Operation, Resource
from raftlog.security.reserve import HEAVY_USER_THRESHOLD, is_only_reserve_left

OPEN_EPOCH: Final = 0
CLOSE_EPOCH: Final = -1
_EPOCH_MAX: Final = 2**31 - 1
_SESSIONS_MAX: Final = 2_000
"""The maximum number of share sessions on one broker, as in Kafka."""
_MEMBER_CHARS_MAX: Final = 36

PartitionKey: TypeAlias = tuple[bytes, int]
"""Identifies a partition as (topic id, partition number)."""


def check_member(session: Session, group_id: str, member_id: str) -> None:
    """Run the checks that apply to every request from a share group member.

    Raises:
        PermissionDenied: the client does not have READ permission on the group.
        ProtocolError: the member id is empty or too long.
    """
    session.check(Operation.READ, Resource.GROUP, group_id or "")
    if not 0 < len(member_id or "") <= _MEMBER_CHARS_MAX:
        raise ProtocolError(f"a member id must have 1 to {_MEMBER_CHARS_MAX} characters")


class ShareSession:
    """One member's share session at this broker.

    Attributes:
        epoch: the epoch that the member's next request must have.
        partitions: the partitions that the member reads, least recently served first.
        is_closed: whether the session has ended or been replaced, so that it must not acquire more records.
    """

    def __init__(self, queues: TaskQueues, principal: str, group_id: str, member_id: str) -> None:
        self.epoch = OPEN_EPOCH + 1
        self.partitions: dict[PartitionKey, None] = {}
        self.is_closed = False
        self.principal: Final = principal
        self.group_id: Final = group_id
        self.member_id: Final = member_id
        self._queues = queues
        self._joined_queues: dict[bytes, TaskQueue] = {}
        """Maps topic ids to the queues that the member has joined."""

    def queue(self, topic_id: bytes, client_id: str) -> TaskQueue:
        """Return the group's queue for a topic, and register the member as one of its workers."""
        queue = self._queues.queue(topic_id, self.group_id)
        if not self.is_closed:
            queue.members[self.member_id] = client_id
            self._joined_queues[topic_id] = queue
        return queue

    def take_over(self, before: ShareSession) -> None:
        """Take over from the member's previous session, keeping the records that the member holds.

        The previous session is marked as over, so that its pending requests acquire no more records. Such
        records would never reach the member.
        """
        self._joined_queues = before._joined_queues
        before.is_closed = True

    def end(self) -> None:
        """End the session, and release the member's records to other workers."""
        self.is_closed = True
        for queue in self._joined_queues.values():
            queue.leave(self.member_id)


class ShareSessions:
    """The share sessions of one broker."""

    def __init__(self) -> None:
        self._sessions: dict[tuple[str, str, str], ShareSession] = {}
        """The open sessions, keyed by (principal, group id, member id)."""
        self._counts = Counter[str]()
        """The number of open sessions of each principal."""

    def advance(self, session: Session, request: Any, epoch: int) -> ShareSession:
        """Return the existing session for a request, and advance its epoch.

        Raises:
            GroupRefusal: the session does not exist, or the request has the wrong epoch.
        """
        share = self._sessions.get((session.client.principal, request.group_id, request.member_id))
        if share is None:
            message = f"{request.member_id} has no share session at broker {session.broker_id}"
            raise refusal("share_session_not_found", message)
        if epoch != CLOSE_EPOCH:
            if epoch != share.epoch:
                message = f"expected share session epoch {share.epoch}, got {epoch}"
                raise refusal("invalid_share_session_epoch", message)
            share.epoch = 1 if epoch == _EPOCH_MAX else epoch + 1
        return share

    def open(self, session: Session, request: Any) -> ShareSession:
        """Open a session, replacing the member's previous one.

        Raises:
            GroupRefusal: the broker has too many sessions.
        """
        principal = session.client.principal
        key = principal, request.group_id, request.member_id
        previous = self._sessions.get(key)
        if previous is None:
            self._check_room(session)
            self._counts[principal] += 1
        opened = self._sessions[key] = ShareSession(session.queues, *key)
        if previous is not None:
            opened.take_over(previous)

        def gone(_: asyncio.Future[None]) -> None:
            # The member may have opened a newer session on another connection, which must stay open.
            if self._sessions.get(key) is opened:
                self.close(opened)

        session.disconnected.add_done_callback(gone)
        return opened

    def _check_room(self, session: Session) -> None:
        taken = len(self._sessions)
        is_heavy_user = self._counts[session.client.principal] >= HEAVY_USER_THRESHOLD
        has_many = is_heavy_user and not session.access.is_unrestricted(session.client)
        if taken >= _SESSIONS_MAX or (has_many and is_only_reserve_left(taken, _SESSIONS_MAX)):
            raise refusal(
                "share_session_limit_reached",
                f"too many share sessions: a broker allows at most {_SESSIONS_MAX}",
            )

    def close(self, share: ShareSession) -> None:
        """Remove a session, and release the member's records."""
        if self._sessions.pop((share.principal, share.group_id, share.member_id), None) is not None:
            # Subtracting a Counter also removes the entry when its count reaches zero.
            self._counts -= Counter([share.principal])
        share.end()


def sessions_of(session: Session) -> ShareSessions:
    """Return this broker's share sessions."""
    sessions: ShareSessions = session.shared.setdefault(ShareSessions, ShareSessions())
    return sessions


def requested_partitions(topics: Iterable[Any]) -> Iterable[PartitionKey]:
    """Yield (topic id, partition) for each partition that a request lists."""
    for topic in topics:
        for partition in topic.partitions:
            yield id_of(topic), getattr(partition, "partition_index", partition)


def id_of(topic: Any) -> bytes:
    """Return the id of a topic in a request as bytes. A null id becomes 16 zero bytes."""
    return bytes(16) if topic.topic_id is None else topic.topic_id.bytes
