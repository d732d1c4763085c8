"""ShareAcknowledge (KIP-932): members of share groups accept, release, reject or renew their records.

A request has ranges of offsets, each with either one acknowledgement type for the whole range or one per
offset. The acknowledgements of a partition are applied atomically. ShareFetch may carry acknowledgements too.
"""

import asyncio
from collections.abc import Iterable, Mapping
from datetime import timedelta
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias
from uuid import UUID

from kio.schema.errors import ErrorCode

from raftlog.broker.coordinators.group_offsets import GroupRefusal, refusal
from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.errors import (
    InvalidTopic,
    LeadershipLost,
    PermissionDenied,
    RaftlogError,
    TaskLost,
    UnknownPartition,
    UnknownTopic,
)
from raftlog.kafka.coordinators import group_error
from raftlog.kafka.dead_letters import REJECTED, write_dead_letters
from raftlog.kafka.entities import response_to
from raftlog.kafka.errors import error_code
from raftlog.kafka.group_settings import GroupSettings
from raftlog.kafka.partitions import find_replica
from raftlog.kafka.session import Session
from raftlog.kafka.share_sessions import (
    CLOSE_EPOCH,
    OPEN_EPOCH,
    PartitionKey,
    ShareSession,
    check_member,
    id_of,
    sessions_of,
)
from raftlog.model.runs import OFFSET_MAX, Runs
from raftlog.security.acls import Operation, Resource
from raftlog.util.futures import settle

_GAP, _ACCEPT, _RELEASE, _REJECT, _RENEW = range(5)
_RENEW_VERSION: Final = 2
"""The first version that supports lock renewals (KIP-1222)."""


class Outcome(NamedTuple):
    """The result of applying the acknowledgements of one partition."""

    code: ErrorCode = ErrorCode.none
    message: str | None = None


Outcomes: TypeAlias = Mapping[PartitionKey, Outcome]


class _TopicById:
    """Wraps a topic id to look like a topic entry of a request, for the lookup functions in
    ``partitions``.
    """

    def __init__(self, topic_id: bytes) -> None:
        self.topic_id = UUID(bytes=topic_id)


def find_leader(session: Session, place: PartitionKey) -> PartitionReplica:
    """Return this broker's replica of a partition, after checking that the member may read it and that the
    replica is the leader.

    Raises:
        PermissionDenied, UnknownTopic, UnknownPartition, UnknownReplica, NotLeader, InvalidTopic.
    """
    topic_id, partition = place
    topic = session.image.topic_by_id(topic_id)
    if topic is not None and session.refusal(Operation.READ, Resource.TOPIC, topic.name) is not None:
        # Omit the topic's name, which the client may not be allowed to know.
        message = f"{session.client.principal} may not read this topic"
        raise PermissionDenied(message, resource=Resource.TOPIC.name)
    replica = find_replica(session, _TopicById(topic_id), partition)
    replica.check_leading()
    return replica


def leader_error_code(error: RaftlogError) -> ErrorCode:
    """Return the Kafka error code for an error from :func:`find_leader`, or from an operation on the leader
    replica.
    """
    if isinstance(error, UnknownTopic):
        return ErrorCode.unknown_topic_id
    if isinstance(error, InvalidTopic):
        return ErrorCode.topic_authorization_failed  # The topic is internal, so clients may not access it.
    if isinstance(error, LeadershipLost):
        return ErrorCode.not_leader_or_follower
    return error_code(error)


def endpoints(session: Session, leaders: Iterable[int]) -> list[dict[str, Any]]:
    """Return the ``node_endpoints`` entries (id, host and port) for the given brokers."""
    addresses = session.leaders.kafka_addresses
    rows = []
    for broker_id in sorted({leader for leader in leaders if leader in addresses}):
        host, port = addresses[broker_id]
        rows.append({"node_id": broker_id, "host": host, "port": port})
    return rows


class Acknowledgements:
    """A member's parsed acknowledgements for one partition.

    Args:
        batches: the acknowledgement batches from the request.
        renews: whether the request may contain lock renewals.

    Raises:
        GroupRefusal: the batches are malformed.
    """

    __slots__ = ("done", "rejected", "released", "renewed")

    def __init__(self, batches: Iterable[Any], *, renews: bool) -> None:
        self.done = Runs()
        """The offsets that need no further delivery: those of accepted or rejected records, and those that
        hold no record.
        """
        self.rejected = Runs()
        self.released = Runs()
        self.renewed = Runs()

        lowest_next_offset = 0
        for batch in batches:
            first = batch.first_offset
            last = batch.last_offset
            types = batch.acknowledge_types
            is_valid = lowest_next_offset <= first <= last < OFFSET_MAX and types
            if not is_valid or len(types) not in (1, last - first + 1):
                raise refusal(
                    "invalid_request",
                    f"invalid acknowledgement batch: offsets {first} to {last} with {len(types or ())} "
                    "types; batches must ascend without overlapping, and have either one acknowledgement "
                    "type or one per offset",
                )

            lowest_next_offset = last + 1
            if len(types) == 1:
                self._add(types[0], first, last + 1, renews=renews)
                continue
            for offset, kind in enumerate(types, first):
                self._add(kind, offset, offset + 1, renews=renews)

    def _add(self, kind: int, start: int, end: int, *, renews: bool) -> None:
        if kind in (_GAP, _ACCEPT, _REJECT):
            self.done.add(start, end)
            if kind == _REJECT:
                self.rejected.add(start, end)
        elif kind == _RELEASE:
            self.released.add(start, end)
        elif kind == _RENEW and renews:
            self.renewed.add(start, end)
        else:
            raise refusal("invalid_request", f"acknowledgement type {kind} is not valid in this request")

    @property
    def named(self) -> Runs:
        """All offsets that the acknowledgements mention."""
        return Runs(sorted([*self.done, *self.released, *self.renewed]))


async def acknowledge(session: Session, share: ShareSession, request: Any) -> Outcomes:
    """Apply the acknowledgements of a request, and return the outcome for each partition.

    The acknowledgements normally take effect before this coroutine first waits. They are delayed while a
    cluster snapshot is being taken for the archive, or if dead letters must be written first.
    """
    renews = request.__version__ >= _RENEW_VERSION and request.is_renew_ack
    settings = GroupSettings(session.image.group_settings.get(share.group_id, {}))
    batches_by_partition = {
        (id_of(topic), row.partition_index): row.acknowledgement_batches
        for topic in request.topics
        for row in topic.partitions
        if row.acknowledgement_batches
    }
    # Wait while a cluster snapshot is being taken for the archive, as every request that finishes tasks must.
    if batches_by_partition and session.cut_participant.is_held:
        await session.cut_participant.wait_until_resumed()

    # Start all partitions before waiting for any, so that they are replicated concurrently.
    pending: dict[PartitionKey, asyncio.Future[Any]] = {}
    outcomes: dict[PartitionKey, Outcome] = {}
    for partition_key, batches in batches_by_partition.items():
        try:
            acknowledged = Acknowledgements(batches, renews=renews)
            if acknowledged.renewed and not settings.renews:
                raise refusal(
                    "invalid_record_state",
                    "cannot renew locks, because the group's share.renew.acknowledge.enable is false",
                )
            if settings.dead_letters and acknowledged.rejected:
                await _dead_letter_rejected(session, share, partition_key, acknowledged)
            # The result of this future is the offsets that the member has lost in the meantime.
            pending[partition_key] = _settle(session, share, partition_key, acknowledged, settings.lock_ms)
        except RaftlogError as error:
            outcomes[partition_key] = _outcome(error)

    for partition_key, settled in pending.items():
        try:
            lost_offsets = await settled
        except RaftlogError as error:
            outcomes[partition_key] = _outcome(error)
        else:
            outcomes[partition_key] = Outcome(
                ErrorCode.invalid_record_state if lost_offsets else ErrorCode.none
            )
    return outcomes


async def _dead_letter_rejected(
    session: Session, share: ShareSession, place: PartitionKey, acknowledged: Acknowledgements
) -> None:
    """Write dead letters for the records that the member has rejected.

    Nothing is written if the member has lost its lock on any record that it acknowledges in this partition.
    """
    replica = find_leader(session, place)
    queue = replica.queues.get(share.group_id)
    if queue is None:
        return
    try:
        queue.check_held(share.member_id, acknowledged.named)
    except TaskLost:
        return  # _settle reports this error to the member.
    rejected_and_held = acknowledged.rejected.common(queue.leases.get(share.member_id, Runs()))
    if rejected_and_held:
        await write_dead_letters(session, share.group_id, replica, rejected_and_held, why=REJECTED)


def _settle(
    session: Session,
    share: ShareSession,
    partition_key: PartitionKey,
    acknowledged: Acknowledgements,
    limit_ms: int,
) -> asyncio.Future[Any]:
    """Apply a member's acknowledgements to the group's queue in one partition, and return a future for the
    outcome. ``limit_ms`` is the duration of a renewed lock.
    """
    queue = find_leader(session, partition_key).queues.get(share.group_id)
    if queue is None:
        raise UnknownPartition(
            "cannot acknowledge records: this broker has not delivered any records of this partition to "
            "the group"
        )

    outcome: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    try:
        queue.acknowledge(
            share.member_id,
            acknowledged.done,
            acknowledged.released,
            acknowledged.renewed,
            limit_ms,
            partial(settle, outcome),
        )
    # The member does not hold all of these records. Kafka has one code for records that were never delivered,
    # and another for those whose lock is gone.
    except TaskLost as error:
        if acknowledged.named.end > queue.delivered_end_offset:
            raise refusal(
                "invalid_request",
                "cannot acknowledge these records, because they have not been delivered yet",
            ) from error
        raise refusal("invalid_record_state", error.message) from error
    return outcome


def _outcome(error: RaftlogError) -> Outcome:
    code = group_error(error) if isinstance(error, GroupRefusal) else leader_error_code(error)
    return Outcome(code, None if isinstance(error, PermissionDenied) else error.message)


async def share_acknowledge(session: Session, request: Any) -> Any:
    """Apply a member's acknowledgements."""
    sessions = sessions_of(session)
    epoch = request.share_session_epoch
    try:
        check_member(session, request.group_id, request.member_id)
        if epoch == OPEN_EPOCH:
            raise refusal("invalid_share_session_epoch", "a share session must be opened with ShareFetch")
        share = sessions.advance(session, request, epoch)
    except RaftlogError as error:
        return response_to(request, error_code=session_error(error), error_message=error.message)

    outcomes = await acknowledge(session, share, request)
    if epoch == CLOSE_EPOCH:
        sessions.close(share)

    topics: dict[bytes, list[dict[str, Any]]] = {}
    leaders = []
    for (topic_id, partition), outcome in outcomes.items():
        row: dict[str, Any] = {
            "partition_index": partition,
            "error_code": outcome.code,
            "error_message": outcome.message,
        }
        # Name the new leader, so that the client can go there without refreshing its metadata.
        if outcome.code == ErrorCode.not_leader_or_follower:
            term, leader = session.leaders.find(topic_id, partition) or (-1, -1)
            leaders.append(leader)
            row["current_leader"] = {"leader_id": leader, "leader_epoch": term}
        topics.setdefault(topic_id, []).append(row)

    settings = GroupSettings(session.image.group_settings.get(share.group_id, {}))
    return response_to(
        request,
        acquisition_lock_timeout=timedelta(milliseconds=settings.lock_ms),
        responses=[
            {"topic_id": UUID(bytes=topic_id), "partitions": rows} for topic_id, rows in topics.items()
        ],
        node_endpoints=endpoints(session, leaders),
    )


def session_error(error: RaftlogError) -> ErrorCode:
    """Return the Kafka error code for an error that fails a member's whole request."""
    return group_error(error) if isinstance(error, GroupRefusal) else error_code(error)
