"""Share sessions (KIP-932): which partitions a member of a share group reads at this broker.

A member opens a session at each broker with the epoch 0. Each further request has the next epoch, and names
only what has changed. The epoch -1 closes the session. It also ends with its connection, and then others get
the records that the member had. A session is its user's: another one who names the member finds none.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable
from typing import Any, Final, TypeAlias

from raftlog.broker.coordinators.group_offsets import refusal
from raftlog.broker.partitions.task_queues import TaskQueue, TaskQueues
from raftlog.errors import ProtocolError
from raftlog.kafka.session import Session
from raftlog.security.acls import Operation, Resource
from raftlog.security.reserve import FEW, is_reserved
from raftlog.state.command import needs_upgrade
from raftlog.state.queues import DeleteQueue

OPEN_EPOCH: Final = 0
CLOSE_EPOCH: Final = -1
_EPOCH_MAX: Final = 2**31 - 1
_SESSIONS_MAX: Final = 2_000
"""On one broker, as in Kafka."""
_MEMBER_CHARS_MAX: Final = 36

Place: TypeAlias = tuple[bytes, int]
"""(topic id, partition)."""


def check_member(session: Session, group_id: str, member_id: str) -> None:
    """Check what all requests of members have in common.

    Raises:
        NeedsUpgrade: there can be no queues yet.
        PermissionDenied: the client may not read as this group.
        ProtocolError: there is no such member.
    """
    check_level(session, group_id)
    session.check(Operation.READ, Resource.GROUP, group_id or "")
    if not 0 < len(member_id or "") <= _MEMBER_CHARS_MAX:
        raise ProtocolError(f"the id of a member has 1 to {_MEMBER_CHARS_MAX} characters")


def check_level(session: Session, group_id: str) -> None:
    """Raise NeedsUpgrade unless all brokers know queues of tasks."""
    upgrade = needs_upgrade(DeleteQueue(group_id), session.feature_level)
    if upgrade is not None:
        raise upgrade


class ShareSession:
    """A member at this broker.

    Attributes:
        epoch: of its next request.
        places: the partitions from which it wants records, those without news for longest first.
        is_over: its records were given to others.
    """

    def __init__(self, queues: TaskQueues, principal: str, group_id: str, member_id: str) -> None:
        self.epoch = OPEN_EPOCH + 1
        self.places: dict[Place, None] = {}
        self.is_over = False
        self.principal: Final = principal
        self.group_id: Final = group_id
        self.member_id: Final = member_id
        self._queues = queues
        self._joined: dict[bytes, TaskQueue] = {}
        """Topic id -> the queue from which the member has got records."""

    def queue(self, topic_id: bytes, client_id: str) -> TaskQueue:
        """The group's queue of a topic, in which the member is a worker from now on."""
        queue = self._queues.queue(topic_id, self.group_id)
        if not self.is_over:
            queue.members[self.member_id] = client_id
            self._joined[topic_id] = queue
        return queue

    def follow(self, before: ShareSession) -> None:
        """Take over from the member's last session: it still has the records. What a request of that session
        would get now does not reach the member."""
        self._joined = before._joined
        before.is_over = True

    def end(self) -> None:
        """Others get the member's records."""
        self.is_over = True
        for queue in self._joined.values():
            queue.leave(self.member_id)


class ShareSessions:
    """The share sessions of one broker."""

    def __init__(self) -> None:
        self._sessions: dict[tuple[str, str, str], ShareSession] = {}
        """By user, group and member."""
        self._counts = Counter[str]()
        """By user."""

    def follow(self, session: Session, request: Any, epoch: int) -> ShareSession:
        """The session of a request. Its epoch is the next one afterwards.

        Raises:
            GroupRefusal: there is none, or it has another epoch.
        """
        found = self._sessions.get((session.client.principal, request.group_id, request.member_id))
        if found is None:
            message = f"{request.member_id} has no share session at broker {session.broker_id}"
            raise refusal("share_session_not_found", message)
        if epoch != CLOSE_EPOCH:
            if epoch != found.epoch:
                message = f"epoch {epoch} of a share session whose next one is {found.epoch}"
                raise refusal("invalid_share_session_epoch", message)
            found.epoch = 1 if epoch == _EPOCH_MAX else epoch + 1
        return found

    def open(self, session: Session, request: Any) -> ShareSession:
        """Open a session, in place of the one that the member had.

        Raises:
            GroupRefusal: there are too many.
        """
        principal = session.client.principal
        key = principal, request.group_id, request.member_id
        before = self._sessions.get(key)
        if before is None:
            self._check_room(session)
            self._counts[principal] += 1
        opened = self._sessions[key] = ShareSession(session.queues, *key)
        if before is not None:
            opened.follow(before)

        def gone(_: asyncio.Future[None]) -> None:
            if self._sessions.get(key) is opened:
                self.close(opened)

        session.gone.add_done_callback(gone)
        return opened

    def _check_room(self, session: Session) -> None:
        taken = len(self._sessions)
        has_many = self._counts[session.client.principal] >= FEW and not session.access.is_free(
            session.client
        )
        if taken >= _SESSIONS_MAX or (has_many and is_reserved(taken, _SESSIONS_MAX)):
            raise refusal("share_session_limit_reached", f"a broker has at most {_SESSIONS_MAX} of them")

    def close(self, share: ShareSession) -> None:
        """The member is gone."""
        if self._sessions.pop((share.principal, share.group_id, share.member_id), None) is not None:
            self._counts -= Counter([share.principal])
        share.end()


def sessions_of(session: Session) -> ShareSessions:
    """The share sessions of this broker."""
    found: ShareSessions = session.shared.setdefault(ShareSessions, ShareSessions())
    return found


def places_of(topics: Iterable[Any]) -> Iterable[Place]:
    """The partitions that a request names."""
    for topic in topics:
        for partition in topic.partitions:
            yield id_of(topic), getattr(partition, "partition_index", partition)


def id_of(topic: Any) -> bytes:
    """The id of a topic in a request."""
    return bytes(16) if topic.topic_id is None else topic.topic_id.bytes
