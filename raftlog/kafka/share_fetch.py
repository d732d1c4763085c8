"""ShareFetch (KIP-932): delivers the records of a queue to the members of a share group, each record to one
member.

The response contains whole batches, and lists which of their offsets the member has *acquired* and how often
each has been delivered. With ``share.acquire.mode=batch_optimized`` the member also acquires whole batches,
so it may get more records than it requested, up to its fair share.

A request waits until there are records, the client's wait time expires, or another request arrives on the
connection. It may also carry acknowledgements, which are applied before the member gets new records.
"""

import asyncio
import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from kio.schema.errors import ErrorCode

from raftlog.broker.partitions.partition_replica import PartitionReplica
from raftlog.broker.queues.deliveries import DeliveredTasks, Deliveries, DeliveryRules
from raftlog.broker.queues.task_queues import TaskQueue
from raftlog.broker.requests.fetch import WAIT_MS_MAX
from raftlog.broker.requests.fetch_response import FETCH_BYTES_MAX
from raftlog.broker.requests.offsets import find_record
from raftlog.broker.requests.queue_permissions import QueueRights
from raftlog.errors import Busy, ProtocolError, RaftlogError
from raftlog.kafka.batches import batches_in
from raftlog.kafka.dead_letters import dead_letter_writer
from raftlog.kafka.encoding import I16, I32, NO_TAGS, length, text
from raftlog.kafka.entities import response_to
from raftlog.kafka.group_settings import BY_DURATION, EARLIEST, GroupSettings
from raftlog.kafka.session import Session
from raftlog.kafka.share_acknowledge import (
    Outcome,
    Outcomes,
    acknowledge,
    endpoints,
    find_leader,
    leader_error_code,
    session_error,
)
from raftlog.kafka.share_sessions import (
    CLOSE_EPOCH,
    OPEN_EPOCH,
    PartitionKey,
    ShareSession,
    ShareSessions,
    check_member,
    requested_partitions,
    sessions_of,
)
from raftlog.model.runs import OFFSET_MAX
from raftlog.record.batch import BatchHeader
from raftlog.record.frame import Buffer
from raftlog.security.client_quotas import FETCHED
from raftlog.state.queues import OpenQueue
from raftlog.util.futures import settle

_ERROR_BACKOFF_S: Final = 0.1
"""The backoff before a waiting request checks its partitions again, if some of them had errors."""
_RECORD_LIMIT: Final = 1
_ACQUIRED: Final = struct.Struct(">qqh")
_CODES_MEMBERS_EXPECT: Final = frozenset(
    {
        ErrorCode.corrupt_message,
        ErrorCode.kafka_storage_error,
        ErrorCode.not_leader_or_follower,
        ErrorCode.topic_authorization_failed,
        ErrorCode.unknown_topic_id,
        ErrorCode.unknown_topic_or_partition,
    }
)


# Limits each member of a share group to a fair share of the records, so that other members and native
# workers get some too.
#
# A per-request limit would not work, because librdkafka keeps fetching until it has `max.poll.records`. The
# limit therefore applies to what a member holds. It gets an equal share of a topic's records that are
# available or held at this broker, and an equal share of each partition's locks. A member that holds nothing
# always gets something.


class Allowance(NamedTuple):
    """How many records of one partition a member may acquire."""

    wanted: int
    hard_limit: int
    """The number of records that the member must not exceed, even when its share is rounded up to a whole
    batch.
    """


class FairShare:
    """Tracks how many more records of one topic a share group member may acquire, so that other members get
    some too.

    Attributes:
        left: how many more records the member may acquire.
    """

    def __init__(self, member_id: str, members: int, left: int) -> None:
        self._member_id = member_id
        self._members = members
        self.left = left

    @classmethod
    async def find(
        cls, member_id: str, queue: TaskQueue, partitions: Sequence[Deliveries], wanted: int
    ) -> FairShare:
        """Compute the fair share of a member that requests ``wanted`` records from these partitions of the
        queue.
        """
        workers = len(queue.workers)
        if workers < 2:
            return cls(member_id, members=1, left=OFFSET_MAX)

        to_scan = wanted * workers
        # Let the queue examine more of the log before counting the available records. An offset that has not
        # been scanned may hold a delayed task, or no task at all.
        for partition in partitions:
            if to_scan > 0:
                # The member gets the error later, when it acquires records from this partition.
                with suppress(RaftlogError):
                    await partition.scan(to_scan)
                to_scan -= partition.free_count

        total = sum(partition.available + partition.held for partition in partitions)
        share = _equal_share(total, workers)
        held = sum(_count_held(partition, member_id) for partition in partitions)
        return cls(member_id, members=max(len(queue.members), 1), left=share - held)

    def allowance(self, partition: Deliveries, wanted: int, locks_max: int) -> Allowance:
        """Return how many records the member may acquire in a partition, where all members together may hold
        ``locks_max``.
        """
        locks_per_member = _equal_share(locks_max, self._members)
        free_locks = min(
            locks_max - partition.share_consumer_task_count,
            locks_per_member - _count_held(partition, self._member_id),
        )
        hard_limit = self.left if self._members == 1 else min(self.left, locks_per_member)
        return Allowance(min(wanted, free_locks, hard_limit), hard_limit)


def _equal_share(count: int, workers: int) -> int:
    # The division rounds up.
    return -(-count // workers)


def _count_held(partition: Deliveries, member_id: str) -> int:
    held = partition.leases.get(member_id)
    return 0 if held is None else held.size


class _Row(NamedTuple):
    """The result for one partition in a ShareFetch response."""

    code: ErrorCode = ErrorCode.none
    records: Sequence[Buffer] = ()
    acquired: Sequence[tuple[int, int, int]] = ()
    """The acquired ranges, as (first offset, last offset, delivery count)."""


async def share_fetch(session: Session, request: Any) -> Any:
    """Apply a member's acknowledgements, and deliver new records to it."""
    sessions = sessions_of(session)
    epoch = request.share_session_epoch
    is_renewal = getattr(request, "is_renew_ack", False)
    try:
        share = _open_or_advance_session(session, sessions, request, is_renewal=is_renewal)
    except RaftlogError as error:
        code = session_error(error)
        if code == ErrorCode.share_session_limit_reached:
            # Delay the error, so that the client does not retry in a tight loop.
            await asyncio.wait([session.disconnected], timeout=request.max_wait.total_seconds())
        return response_to(request, error_code=code, error_message=error.message)

    _update_partitions(share, request)
    acknowledging = asyncio.ensure_future(acknowledge(session, share, request))
    # Let the acknowledgements run first, so that released records can be delivered again in this response.
    await asyncio.sleep(0)
    rows: dict[PartitionKey, _Row] = {}
    if epoch != CLOSE_EPOCH and not is_renewal:
        rows = await _Acquisition(session, share, request).take()

    acknowledged = await acknowledging
    if epoch == CLOSE_EPOCH:
        sessions.close(share)
    return _encode(session, share, rows, acknowledged)


def _open_or_advance_session(
    session: Session, sessions: ShareSessions, request: Any, *, is_renewal: bool
) -> ShareSession:
    """Validate a ShareFetch request, and return the share session that it opens or continues."""
    epoch = request.share_session_epoch
    check_member(session, request.group_id, request.member_id)
    if is_renewal and (request.max_wait or request.min_bytes or request.max_bytes or request.max_records):
        raise ProtocolError(
            "a request that renews locks cannot fetch records, so its wait time and limits must be 0"
        )
    if epoch != OPEN_EPOCH:
        return sessions.advance(session, request, epoch)

    if any(row.acknowledgement_batches for topic in request.topics for row in topic.partitions):
        raise ProtocolError("a request that opens a share session must not contain acknowledgements")
    return sessions.open(session, request)


def _update_partitions(share: ShareSession, request: Any) -> None:
    """Add and forget the partitions that a request lists. The share session remembers all the others."""
    epoch = request.share_session_epoch
    if epoch != CLOSE_EPOCH:
        share.partitions.update(dict.fromkeys(requested_partitions(request.topics)))
    if epoch != OPEN_EPOCH:
        for place in requested_partitions(request.forgotten_topics_data):
            share.partitions.pop(place, None)


class _Acquisition:
    """Acquires the records for one ShareFetch request."""

    def __init__(self, session: Session, share: ShareSession, request: Any) -> None:
        self._session = session
        self._share = share
        self._settings = GroupSettings(session.image.group_settings.get(share.group_id, {}))
        self._bytes_left = session.fetch_bytes_max(min(request.max_bytes, FETCH_BYTES_MAX))
        self._records_left = request.max_records
        self._bytes_min = min(request.min_bytes, self._bytes_left)
        self._batch_size = request.batch_size
        # Unless the client asks for a strict record limit, it gets whole batches, even if they have more than
        # ``max_records``.
        self._rounds_up_to_batch = getattr(request, "share_acquire_mode", 0) != _RECORD_LIMIT
        self._is_empty = True
        """True while the response has no records."""

        self._loop = asyncio.get_running_loop()
        self._deadline = self._loop.time() + min(request.max_wait.total_seconds(), WAIT_MS_MAX / 1000)
        self._wake_future: asyncio.Future[None] = self._loop.create_future()
        self._must_scan = True
        self._queues: set[TaskQueue] = set()

    def wake(self) -> None:
        """End the wait, because records may be available, the time is up, or another request has arrived."""
        if not self._wake_future.done():
            self._wake_future.set_result(None)

    def moved(self) -> None:
        """Make the waiting request check all its partitions again. Called when one of them has a new leader,
        or its queue was reset.
        """
        self._must_scan = True
        self.wake()

    async def take(self) -> dict[PartitionKey, _Row]:
        """Wait for records and acquire them. Errors in some partitions do not end the wait for the others.

        The result has a row for each partition that has delivered records or has failed, and none for the
        others.
        """
        if self._records_left <= 0 or self._bytes_left <= 0:
            return dict(self._find_errors())

        interrupted = self._session.interrupted
        interrupted.add_done_callback(self._wake_on_interrupt)
        try:
            while not self._share.is_closed:
                self._wake_future = self._loop.create_future()
                must_respond = interrupted.done() or self._loop.time() >= self._deadline
                # ``_must_scan`` is True at first, and :meth:`moved` sets it when a partition has a new leader
                # or its queue was reset.
                if must_respond or self._must_scan or any(queue.may_have_tasks for queue in self._queues):
                    self._must_scan = False
                    rows = await self._scan(must_respond=must_respond)
                    has_records = any(row.acquired for row in rows.values())
                    # If no row has records, every row is an error.
                    have_all_failed = not has_records and len(rows) == len(self._share.partitions)
                    if must_respond or has_records or have_all_failed:
                        return rows
                    # Some partitions have failed, so back off. A failed read releases its records, which
                    # wakes all waiters, so this loop would otherwise spin.
                    if rows:
                        await asyncio.wait([interrupted], timeout=_ERROR_BACKOFF_S)

                await self._sleep_until_woken()
            return {}
        finally:
            interrupted.remove_done_callback(self._wake_on_interrupt)
            for queue in self._queues:
                queue.waiting_share_fetches.pop(self, None)

    async def _sleep_until_woken(self) -> None:
        """Wait until records may be available, another request arrives, or the wait time is over."""
        timer = self._loop.call_at(self._deadline, self.wake)
        try:
            await self._wake_future
        finally:
            timer.cancel()

    def _find_errors(self) -> Iterator[tuple[PartitionKey, _Row]]:
        for place in self._share.partitions:
            try:
                find_leader(self._session, place)
            except RaftlogError as error:
                yield place, _Row(_reading_error(error))

    def _wake_on_interrupt(self, interrupted: asyncio.Future[None]) -> None:
        self.wake()

    async def _scan(self, *, must_respond: bool) -> dict[PartitionKey, _Row]:
        """Acquire the available records if they reach ``min_bytes``, or if the wait is over. Return the
        partitions that have records or errors.

        ``opened`` lists the group's queue (a ``Deliveries``) in each partition, and ``rows`` begins with the
        errors of the partitions that could not be opened. A fair share is computed once per topic, from the
        topic-wide queue (``self._share.queue``) and the queues in its partitions.
        """
        opened, rows = await self._open_queues()

        # ``measure`` returns the size of the next batches that a queue could deliver, without locking them.
        # If they are too small, acquire nothing, so that the request keeps waiting.
        if self._bytes_min > 1 and not must_respond:
            sizes = [await queue.measure() for _, _, queue in opened]
            if sum(sizes) < self._bytes_min:
                return rows

        # A member gets only its share of each topic's available records, so that other members get some too.
        fair_shares: dict[bytes, FairShare] = {}
        for partition_key, replica, queue in opened:
            if self._records_left <= 0 or self._bytes_left <= 0:
                break
            topic_id, _ = partition_key
            if topic_id not in fair_shares:
                fair_shares[topic_id] = await FairShare.find(
                    self._share.member_id,
                    self._share.queue(topic_id, self._session.client_id),
                    [deliveries for (of_topic, _), _, deliveries in opened if of_topic == topic_id],
                    self._records_left,
                )

            try:
                row = await self._acquire(replica, queue, fair_shares[topic_id])
            except RaftlogError as error:
                row = _Row(_reading_error(error))
            if row is None:
                continue
            rows[partition_key] = row
            # Move this partition to the end, so that the others go first next time.
            if partition_key in self._share.partitions:
                del self._share.partitions[partition_key]
                self._share.partitions[partition_key] = None
        return rows

    async def _open_queues(
        self,
    ) -> tuple[list[tuple[PartitionKey, PartitionReplica, Deliveries]], dict[PartitionKey, _Row]]:
        """Return the group's queue in each of the session's partitions, and error rows where that fails."""
        rows: dict[PartitionKey, _Row] = {}
        opened: list[tuple[PartitionKey, PartitionReplica, Deliveries]] = []
        for place in list(self._share.partitions):
            try:
                replica = find_leader(self._session, place)
                queue = await self._open(replica, place)
            except RaftlogError as error:
                rows[place] = _Row(_reading_error(error))
            else:
                opened.append((place, replica, queue))
        return opened, rows

    async def _open(self, replica: PartitionReplica, partition_key: PartitionKey) -> Deliveries:
        """Return the group's queue in this partition, creating it at the offset given by the group's settings
        if it does not exist.
        """
        group_id = self._share.group_id
        session = self._session
        topic_id, _ = partition_key
        topic_queue = self._share.queue(topic_id, self._session.client_id)
        # ``topic_queue`` spans all partitions of the topic that this broker leads. Register this request with
        # it, so that the request is woken when records become available.
        self._queues.add(topic_queue)
        topic_queue.waiting_share_fetches[self] = None

        if group_id not in replica.machine.queues.by_group:
            start = await self._find_start(replica)
            opened: asyncio.Future[object] = self._loop.create_future()
            # Raise ConfigError if this user may not create another queue in the partition.
            QueueRights(session.access, session.client).check_room(replica)
            # Another request may have created the queue meanwhile, and ``moves=False`` leaves its position
            # alone. With ``keeps=False``, the command does not protect unfinished records from retention.
            command = OpenQueue(group_id, start, keeps=False, moves=False)
            refusal = replica.check_leading().check_command(command)
            if refusal is not None:
                raise refusal
            replica.queue_command(command, partial(settle, opened))
            await opened

        deliveries = session.queues.deliveries(replica, group_id)
        if deliveries is None:
            raise Busy(f"queue {group_id!r} is being created: retry the request")
        return deliveries

    async def _find_start(self, replica: PartitionReplica) -> int:
        reset = self._settings.offset_reset
        machine = replica.machine
        if reset == EARLIEST:
            return machine.log_start
        await replica.confirm_leadership()
        if reset.startswith(BY_DURATION):
            since_ms = max(self._session.wall_ms() - self._settings.lookback_ms, 0)
            record = await find_record(self._session, replica, since_ms)
            if record is not None:
                return record.offset
        return machine.next_offset

    async def _acquire(
        self, replica: PartitionReplica, queue: Deliveries, fair_share: FairShare
    ) -> _Row | None:
        """Lock records of one partition for the member, and return them. Return None if it gets none.

        ``fair_share`` is the member's fair share of the topic's records. The queue calls each record a task.
        """
        member_id = self._share.member_id
        settings = self._settings
        # The member should get ``allowance.wanted`` records. Rounding up to a whole batch may give it more,
        # but it may keep only ``allowance.hard_limit``.
        allowance = fair_share.allowance(queue, self._records_left, settings.locks_max)
        if allowance.wanted <= 0:
            return None

        writer = dead_letter_writer(self._session, self._share.group_id, replica, queue)
        # ``first_batch_may_exceed`` lets the first batch of a response exceed the byte limit.
        rules = DeliveryRules(
            settings.attempts_max,
            self._rounds_up_to_batch,
            first_batch_may_exceed=self._is_empty,
            write_dead_letters=writer,
        )
        delivery = await queue.lease_and_read(
            member_id, allowance.wanted, self._bytes_left, settings.lock_ms, rules
        )
        if delivery is None:
            return None
        if self._share.is_closed:  # The share session ended during the read.
            queue.take_back(member_id, delivery.tasks)
            return None

        # The last batch would exceed this member's limit, so leave its remaining records to other members.
        if delivery.tasks.size > allowance.hard_limit:
            within_limit = delivery.tasks.first(allowance.hard_limit)
            queue.take_back(member_id, delivery.tasks.without(within_limit))
            delivery = delivery._replace(tasks=within_limit)

        fair_share.left -= delivery.tasks.size
        self._is_empty = False
        records = list(batches_in(delivery.frames))
        size = sum(map(len, records))
        self._records_left -= delivery.tasks.size
        self._bytes_left -= size
        self._session.use_quota(FETCHED, size)
        replica.traffic.bytes_out += size
        return _Row(ErrorCode.none, records, list(self._acquired_ranges(delivery, records)))

    def _acquired_ranges(
        self, delivery: DeliveredTasks, records: Sequence[Buffer]
    ) -> Iterator[tuple[int, int, int]]:
        """Yield the acquired offsets as ranges with the same delivery count.

        Clients acknowledge a range as a whole, so a range is split at a batch boundary once it reaches the
        client's ``batch_size``.
        """
        failed_attempts = dict(delivery.failed)
        batch_ends = (
            {BatchHeader.parse(batch).next_offset for batch in records} if self._rounds_up_to_batch else set()
        )
        # A range can end only where a batch ends, or next to an offset that has failed before.
        boundaries = sorted({*batch_ends, *failed_attempts, *(offset + 1 for offset in failed_attempts)})

        # Each range is yielded as (first offset, last offset, delivery count). This delivery follows the
        # failed ones.
        for start, end in delivery.tasks:
            first = start
            attempts = failed_attempts.get(start, 0)
            for offset in boundaries[bisect_right(boundaries, start) : bisect_left(boundaries, end)]:
                next_attempts = failed_attempts.get(offset, 0)
                is_long = offset in batch_ends and offset - first >= self._batch_size
                if next_attempts != attempts or is_long:
                    yield first, offset - 1, attempts + 1
                    first = offset
                    attempts = next_attempts
            yield first, end - 1, attempts + 1


def _reading_error(error: RaftlogError) -> ErrorCode:
    code = leader_error_code(error)
    return code if code in _CODES_MEMBERS_EXPECT else ErrorCode.replica_not_available


def _encode(
    session: Session, share: ShareSession, rows: dict[PartitionKey, _Row], outcomes: Outcomes
) -> list[Buffer]:
    """Encode the response by hand, so that the records are not copied."""
    settings = GroupSettings(session.image.group_settings.get(share.group_id, {}))
    # The response begins with the throttle time, the error code, the error message and the lock duration.
    head = bytearray(I32.pack(session.throttle_ms()) + I16.pack(0) + text(None, True))
    head += I32.pack(settings.lock_ms)

    topics: dict[bytes, list[int]] = {}
    # A partition is listed if it has records or an error (``rows``), or the outcome of acknowledgements.
    for topic_id, partition in {**rows, **outcomes}:
        topics.setdefault(topic_id, []).append(partition)
    head += length(len(topics), True)
    # ``head`` collects the encoded fields that precede the next records, and both then become separate
    # buffers.
    buffers: list[Buffer] = []
    leaders: list[int] = []
    for topic_id, partitions in topics.items():
        head += topic_id + length(len(partitions), True)
        for partition in partitions:
            partition_key = topic_id, partition
            row = rows.get(partition_key, _Row())
            outcome = outcomes.get(partition_key, Outcome())
            leader = -1
            term = -1
            if ErrorCode.not_leader_or_follower in (row.code, outcome.code):
                term, leader = session.leaders.find(*partition_key) or (-1, -1)
                leaders.append(leader)

            head += I32.pack(partition) + I16.pack(row.code) + text(None, True)
            head += I16.pack(outcome.code) + text(outcome.message, True)
            head += I32.pack(leader) + I32.pack(term) + NO_TAGS
            head += length(sum(map(len, row.records)), True)
            buffers += [bytes(head), *row.records]
            head = bytearray(length(len(row.acquired), True))
            for first_offset, last_offset, delivery_count in row.acquired:
                head += _ACQUIRED.pack(first_offset, last_offset, delivery_count) + NO_TAGS
            head += NO_TAGS
        head += NO_TAGS

    nodes = endpoints(session, leaders)
    head += length(len(nodes), True)
    for node in nodes:
        head += I32.pack(node["node_id"]) + text(node["host"], True) + I32.pack(node["port"])
        head += text(None, True) + NO_TAGS  # The null string is the rack.
    buffers.append(bytes(head + NO_TAGS))
    return buffers
