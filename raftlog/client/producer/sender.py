"""The producer's I/O: sends batches from the accumulator to their partitions' leaders, as each partition's
in-flight window allows, and handles the responses.

Everything runs on the event loop, in callbacks, and there is no task per batch. One timer implements
``linger_ms``, and another watches the deadlines:

- A batch that is not acknowledged within ``delivery_timeout_ms`` fails. The error is *indeterminate* if the
  batch may have been written.
- If a response is overdue, the client refreshes the partition's leader in the background. The leader of a
  newer term is sent every batch that the old leader did not acknowledge, and detects duplicates by producer
  id and sequence number.
- If there is no response within ``request_timeout_ms``, the connection is considered dead and is closed.

If a topic is deleted and recreated, its unacknowledged batches go to the new topic.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import islice
from math import inf
from typing import Any, Final, TypeAlias

from raftlog.client.cluster.cluster_client import OVERDUE_RESPONSE_S, WATCH_S, ClusterClient
from raftlog.client.cluster.metadata_cache import NO_LEADER, PartitionView
from raftlog.client.cluster.producer_id_pool import Identity, PartitionKey
from raftlog.client.cluster.retry import BACKOFF
from raftlog.client.producer.accumulator import Accumulator
from raftlog.client.producer.batches import NO_SEQUENCE, PartitionQueue, ProducerBatch
from raftlog.client.producer.delivery import NO_OFFSET
from raftlog.client.producer.failed_batches import FailedBatches
from raftlog.client.producer.inflight_window import Verdict
from raftlog.client.producer.produce_requests import ProduceRequestInFlight, ProduceRequests
from raftlog.client.producer.producer_identity import IDLE_S, IdentitySource
from raftlog.errors import (
    Busy,
    Closed,
    ConnectionLost,
    DeliveryTimeout,
    LeadershipLost,
    NotLeader,
    OutOfOrderSequence,
    ProtocolError,
    RaftlogError,
    StorageFull,
    TransactionAborted,
    UnknownReplica,
    UnknownTopic,
)
from raftlog.net.connection import RpcConnection
from raftlog.net.rpc_records import Produced, ProducePartition, ProduceResponse
from raftlog.record.batch import Compression

log = logging.getLogger("raftlog.client")

ROUND_S: Final = 0.025
"""How often a steady producer sends by default. The brokers pay mostly for each request, not for its size."""
UNSENT_BYTES_MAX: Final = 1024 * 1024
"""The limit on a connection's unsent bytes. With acks=0 there are no responses, so this is the only
backpressure.
"""
UNACKNOWLEDGED_METADATA_AGE_S: Final = 1.0
"""The metadata refresh interval with acks=0. It is shorter than usual because no response reports a leader
change.
"""
FAILURE_WARNING_DELAY_S: Final = 1.0
"""How long the program has to check a failed record's result, before the failure is logged."""
FAILURE_WARNING_INTERVAL_S: Final = 60.0
"""The shortest time between two warnings of a producer about failed records."""


FindSuccessorQueue: TypeAlias = Callable[[PartitionQueue], PartitionQueue | None]
"""A function that returns the queue in the recreated topic that takes over a deleted partition's batches. It
returns None if the topic has to be looked up first, and raises UnknownTopic if there is no such queue.
"""


class Sender:
    """Sends the batches of its accumulator.

    Args:
        cluster: The client of the cluster to write to.
        loop: The event loop of ``cluster``.
        identities: Supplies producer ids and epochs. Pass None for acks=0, where a batch counts as delivered
            once it is written to the socket.
        linger_s: How long an open batch waits for more records. With None, it waits for the next round.
        delivery_timeout_s: The time from a batch's first record within which it must be acknowledged.
        request_timeout_s: How long to wait for a response.
        compression: The compression codec for batches.
        buffer_bytes: The size of the accumulator.
        batch_bytes: The size of one batch.
        call_soon: The loop's ``call_soon``, or its ``call_soon_threadsafe`` if other threads send.
        load_topic: Loads the current topic of a name, and calls :meth:`resume_after_topic_lookup`.
        find_successor: Finds the queue that replaces one of a deleted topic. See :data:`FindSuccessorQueue`.
    """

    def __init__(
        self,
        cluster: ClusterClient,
        loop: asyncio.AbstractEventLoop,
        *,
        identities: IdentitySource | None,
        linger_s: float | None,
        delivery_timeout_s: float,
        request_timeout_s: float,
        compression: Compression,
        buffer_bytes: int,
        batch_bytes: int,
        call_soon: Callable[..., Any],
        load_topic: Callable[[str, float], Awaitable[None]],
        find_successor: FindSuccessorQueue,
    ) -> None:
        self._cluster = cluster
        self._loop = loop
        self._linger_s = linger_s
        self._delivery_timeout_s = delivery_timeout_s
        self._request_timeout_s = request_timeout_s
        self._compression = compression
        # ``identities`` supplies the producer id and epoch, and is None with acks=0. Brokers then send no
        # responses, so there are no in-flight windows, and only a metadata refresh reveals a new leader.
        self._identities = identities
        self._transactional = identities is not None and identities.transactional
        self._advance = self._advance_unacknowledged if identities is None else self._advance_window
        self._outbox = ProduceRequests(None if identities is None else self._handle_response)
        self.accumulator = Accumulator(
            loop,
            buffer_bytes=buffer_bytes,
            batch_bytes=batch_bytes,
            wake=lambda: call_soon(self._run_turn),
            has_explicit_linger=linger_s is not None,
        )

        self.failed = FailedBatches()
        self._unlogged: list[ProducerBatch] = []
        """The batches that have failed since the last warning."""
        self._next_warning_at = 0.0
        # These are the queues that may have unfinished batches. ``_watch_timer`` checks their deadlines.
        self._active_queues: dict[PartitionQueue, None] = {}
        self._queues_by_partition: dict[PartitionView, PartitionQueue] = {}

        self._load_topic = load_topic
        self._find_successor = find_successor
        self._queues_of_deleted_topics: dict[str, dict[PartitionQueue, None]] = {}
        """The queues of deleted topics that are waiting for the lookup of a recreated topic, by topic
        name.
        """

        self._lingering: deque[ProducerBatch] = deque()
        self._linger_timer: asyncio.TimerHandle | None = None
        self._last_pass_at = 0.0
        self._round_at = -inf
        """When the open batches are next sent, or were last sent."""
        self.first_batch_at = inf
        """When the first batch of the current transaction arrived."""
        self._watch_timer: asyncio.TimerHandle | None = None
        self._last_retried_batch: ProducerBatch | None = None
        """The batch that was most recently rejected with a retriable error, unless it has completed since."""
        self.stopped = False

        cluster.leader_change_callbacks[self._leaders_changed] = None
        if identities is None:
            cluster.metadata_age_s = min(cluster.metadata_age_s, UNACKNOWLEDGED_METADATA_AGE_S)

    def stop(self) -> None:
        """Fail all outstanding batches, and stop sending."""
        if self.stopped:
            return

        self.stopped = True
        self.accumulator.close()
        self._cluster.leader_change_callbacks.pop(self._leaders_changed, None)
        for timer in (self._linger_timer, self._watch_timer):
            if timer is not None:
                timer.cancel()

        unresolved = self.accumulator.unresolved()
        if self._identities is not None:
            self._identities.close(None if unresolved else self._sequences())
        error = Closed("the producer was closed before the record was delivered")
        for batch in unresolved:
            self._fail(batch, error)

    def delay_reason(self) -> str:
        """Return a suffix for an error message that explains why records are unacknowledged, if known.
        Thread-safe.
        """
        for queue in list(self._active_queues):
            if reason := self._cluster.leaderless.why(queue.view):
                return f"; {queue.view} has no leader: {reason}"

        retried = self._last_retried_batch
        error = self._cluster.full_disk.recent if retried is None else retried.last_error
        if error is None:
            return ""
        return f"; the last error was {type(error).__name__}: {error}"

    def _sequences(self) -> dict[PartitionKey, tuple[Identity, int]] | None:
        """Return the identity and next sequence number of each partition written to, or None if any is
        uncertain.
        """
        sequences: dict[PartitionKey, tuple[Identity, int]] = {}
        for view, queue in self._queues_by_partition.items():
            window = queue.window
            if window.has_sequence_gap:
                return None
            if window.identity is not None:
                sequences[view.topic_id, view.index] = window.identity, window.next_sequence
        return sequences

    def abandon(self, error: RaftlogError) -> None:
        """Fail all outstanding batches. Responses that arrive later are ignored."""
        for batch in self.accumulator.unresolved():
            self._fail_queue(batch.queue, error)

    def end_windows(self) -> None:
        """Drop a finished transaction's identity in every partition. None of its batches may be
        outstanding.
        """
        for queue in self._queues_by_partition.values():
            queue.window.end()
        self.first_batch_at = inf

    # -- the loop's turns and timers -------------------------------------------------------------------------

    def _run_turn(self) -> None:
        """Run one pass of the sender: send newly arrived batches, and open batches whose linger time has
        expired.
        """
        inbox = self.accumulator.inbox
        # ``turn`` counts the sender's passes. ``due`` equals it if the linger timer was to start this pass.
        was_scheduled_by_linger = inbox.due == inbox.turn
        arrived, changed = self.accumulator.begin_turn()
        if self.stopped:
            return  # begin_turn has already rejected any late records

        now = self._loop.time()
        if arrived:
            self._schedule_batches(arrived, now, was_scheduled_by_linger)
        self._last_pass_at = now

        for queue in changed:
            self._advance(queue)

        # Batches linger for the same time or until the same round, so the queue is ordered by when they are
        # due.
        while self._lingering and (self._lingering[0].closed or self._lingering[0].linger_until <= now):
            batch = self._lingering.popleft()
            if not batch.closed:
                self._advance(batch.queue)
        self._outbox.flush()

        if self._lingering and self._linger_timer is None:
            self._linger_timer = self._loop.call_at(self._lingering[0].linger_until, self._linger_expired)
        if self._linger_timer is not None:
            inbox.due = inbox.turn  # Another turn is scheduled, so ``send`` need not wake the loop.
        if arrived and self._watch_timer is None:
            self._watch_timer = self._loop.call_later(
                min(WATCH_S, self._delivery_timeout_s), self._check_deadlines
            )

    def _schedule_batches(
        self, arrived: list[ProducerBatch], now: float, was_scheduled_by_linger: bool
    ) -> None:
        """Give each new batch its delivery deadline and the time until which it waits for more records."""
        wall_ms = self._cluster.runtime.wall_ms() if self._transactional else 0
        self.first_batch_at = min(self.first_batch_at, now)
        if not self._lingering and self._round_at <= now:
            self._round_at = max(now, self._round_at + min(ROUND_S, self._delivery_timeout_s / 4))

        for batch in arrived:
            batch.wall_ms = wall_ms
            batch.deadline = now + self._delivery_timeout_s
            if self._linger_s is None:
                batch.linger_until = self._round_at
                self._lingering.append(batch)
            elif self._linger_s > 0:
                # While the linger timer runs, ``send`` does not wake the loop, so the first record may be as
                # old as the previous pass.
                since = (
                    self._last_pass_at if was_scheduled_by_linger and batch.may_have_waited_in_inbox else now
                )
                batch.linger_until = since + self._linger_s
                self._lingering.append(batch)
            else:
                batch.hurried = True
            self._active_queues[batch.queue] = None
            self._queues_by_partition[batch.queue.view] = batch.queue

    def _linger_expired(self) -> None:
        self._linger_timer = None
        self._run_turn()

    def _check_deadlines(self) -> None:
        """Fail expired batches, and handle overdue responses."""
        self._watch_timer = None
        now = self._loop.time()
        overdue_topics: set[str] = set()

        for queue in list(self._active_queues):
            self._expire(queue, now)
            waited_s = now - queue.window.in_flight[0].sent_at if queue.window.in_flight else 0.0
            # Steer records without a key away from a partition that responds slowly.
            if waited_s >= OVERDUE_RESPONSE_S:
                queue.partitioner.avoid(queue.view.index)
            elif not queue.is_paused:
                queue.partitioner.stop_avoiding(queue.view.index)

            if waited_s >= self._request_timeout_s:
                assert queue.connection is not None, "batches in flight have a connection"
                log.info("%s: no response for %.1f s, closing the connection", queue.view, waited_s)
                queue.connection.close()
            elif waited_s >= OVERDUE_RESPONSE_S:
                overdue_topics.add(queue.view.topic)
                if self._leader_has_changed(queue):
                    queue.window.abandon_in_flight()
                    self._advance(queue)

            if queue.is_empty():
                del self._active_queues[queue]
                self._forget_if_deleted(queue)

        self._outbox.flush()
        if overdue_topics:
            self._cluster.refresh_soon(overdue_topics)
        if self._active_queues:
            deadline = min(self._first_deadline(queue) for queue in self._active_queues)
            self._watch_timer = self._loop.call_at(min(now + WATCH_S, deadline), self._check_deadlines)

    def _first_deadline(self, queue: PartitionQueue) -> float:
        """Return the earliest deadline of the partition's batches. Each list has its oldest batch first."""
        batches = [*queue.window.in_flight[:1], *queue.window.retry[:1], *islice(queue.ready, 1)]
        if not batches and queue.open is not None:
            batches.append(queue.open)
        return min((batch.deadline for batch in batches), default=self._loop.time() + WATCH_S)

    def _expire(self, queue: PartitionQueue, now: float) -> None:
        """Fail the partition's batches that have outlasted ``delivery_timeout_ms``, whether or not they were
        sent.
        """
        unsent = self.accumulator.remove_expired(queue, now)
        sent = [batch for batch in queue.window.unresolved() if batch.deadline <= now]
        for batch in sent:
            queue.window.give_up(batch)

        leaderless_reason = self._cluster.leaderless.why(queue.view)
        for batch in [*sent, *unsent]:
            cause = batch.last_error or self._cluster.last_error
            message = (
                f"{queue.view}: not acknowledged within delivery_timeout_ms ({self._delivery_timeout_s:g} s)"
            )
            if cause is not None:
                message += f"; the last error was {type(cause).__name__}: {cause}"
            if leaderless_reason:
                message += f"; it has no leader: {leaderless_reason}"
            error = DeliveryTimeout(message, indeterminate=batch.in_doubt)
            error.__cause__ = cause
            self._fail(batch, error)

        if sent or unsent:
            self._advance(queue)

    # -- sending ---------------------------------------------------------------------------------------------

    def _advance_window(self, queue: PartitionQueue) -> None:
        """Send as many of the partition's batches as its in-flight window allows.

        Each iteration sends one batch, and resends come first. This is a hot path, so it is one function, and
        it reads the window's attributes before it calls the window's methods.
        """
        window = queue.window
        while not queue.is_paused and not self.stopped:
            if queue.view.deleted:
                self._move_to_recreated_topic(queue)
                return
            if not (queue.ready or queue.open or window.retry or window.has_sequence_gap):
                return  # nothing to send; most calls end here

            now = self._loop.time()
            # After a long silence, the partition may have forgotten this producer, so continue under a new
            # epoch.
            if now - queue.used_at > IDLE_S:
                self._end_idle_window(queue)
            queue.used_at = now

            # A window needs a producer id and epoch before its first batch, and a new epoch after a failed
            # batch has left a gap in its sequence numbers.
            may_need_identity = window.has_sequence_gap or window.identity is None
            if may_need_identity and window.needs_identity() and not self._begin_window(queue):
                return
            # Choose the batch.
            resend = bool(window.retry) and window.may_resend()
            if not resend and not window.may_send_new():
                return
            if resend and now < queue.pause_until:
                queue.is_paused = True
                self._loop.call_at(queue.pause_until, self._resume, queue)
                return
            batch = window.retry[0] if resend else self.accumulator.next_batch(queue, now)
            if batch is None:
                return

            # Find the connection to the partition's leader.
            connection = self._cluster.route(queue.view)
            if connection is None:
                if not resend:
                    self.accumulator.put_back(queue, [batch])
                self._pause_until_leader_is_found(queue)
                return
            if window.in_flight and connection is not queue.connection:
                # Another user of this client has found a new leader. Resend to it whatever the old leader has
                # not acknowledged.
                if not resend:
                    self.accumulator.put_back(queue, [batch])
                window.abandon_in_flight()
                continue

            sequence = batch.sequence if resend else window.next_sequence
            # A partition that has forgotten this producer accepts sequence number 0 again, so a very old
            # batch with that number could be stored twice.
            if sequence == 0 and self._is_too_late(batch):
                if resend:
                    window.give_up(batch)
                self._fail(batch, _too_late(batch))
                continue

            if resend:
                window.resend()
            else:
                batch.encode(self._compression, window.identity, window.next_sequence, self._transactional)
                window.sent_new(batch)
            queue.connection = connection
            batch.sent_at = now
            self._outbox.add(
                connection, queue.request_partition or self._build_request_partition(queue), batch
            )

    def _is_too_late(self, batch: ProducerBatch) -> bool:
        """Return whether a batch with sequence number 0 is too old to be sent safely.

        A partition that has forgotten a producer accepts sequence number 0 from that producer again. A very
        late batch could therefore be stored a second time, or reopen a transaction that has timed out. The
        delivery timeout does not prevent this, because it uses the monotonic clock, which stops while a
        machine is suspended.
        """
        now_ms = self._cluster.runtime.wall_ms()
        if not (self._transactional or batch.in_doubt):
            # No earlier attempt can have written this batch, so sending it cannot create a duplicate, however
            # old it is. Reset its age, so that it passes the check below.
            batch.wall_ms = now_ms
        return now_ms - batch.wall_ms > 1000 * min(self._delivery_timeout_s, IDLE_S)

    def _build_request_partition(self, queue: PartitionQueue) -> ProducePartition:
        before = None if self._identities is None else self._identities.previous_commit
        queue.request_partition = ProducePartition(queue.view.topic_id, queue.view.index, before)
        return queue.request_partition

    def _handle_response(
        self,
        flight: ProduceRequestInFlight,
        response: ProduceResponse | None,
        _payload: memoryview | None,
        error: RaftlogError | None,
    ) -> None:
        """Handle the response to a produce request, or its failure: complete the written batches, and retry
        or fail the others.
        """
        connection = flight.connection
        produced: list[tuple[ProducerBatch, int]] = []

        if response is not None:
            try:
                batches = flight.take(response)
            except ProtocolError as protocol_error:
                log.warning("closed %r because of an invalid response: %s", connection, protocol_error)
                connection.close()
                error = ConnectionLost(str(protocol_error), indeterminate=True)
            else:
                produced = self._apply_results(flight, batches, response.batches)

        if error is not None:
            for number, batch in flight.take_rest():
                # Skip a batch that has been resent or has ended since this request was sent.
                if not self.stopped and flight.is_current(number, batch):
                    self._handle_batch_error(batch.queue, batch, connection, error)
                    self._advance(batch.queue)

        if self._outbox.gathered:
            self._outbox.flush()

        # Complete the batches last, because a thread that is woken here has to wait until this event loop
        # iteration ends.
        for batch, base_offset in produced:
            if not batch.done:  # an earlier batch's callback may have closed the producer
                self._resolve(batch, base_offset)

    def _apply_results(
        self,
        flight: ProduceRequestInFlight,
        batches: list[tuple[int, ProducerBatch]],
        outcomes: list[Produced],
    ) -> list[tuple[ProducerBatch, int]]:
        """Apply each batch's result to its window and continue sending. Return the written batches with their
        offsets.
        """
        produced = []
        for (number, batch), outcome in zip(batches, outcomes, strict=True):
            if self.stopped or not flight.is_current(number, batch):
                continue
            queue = batch.queue
            if outcome.error is None:
                queue.failures = 0
                queue.window.acknowledged(batch)
                produced.append((batch, outcome.base_offset))
            else:
                error = self._cluster.error_from(outcome.error)
                self._handle_batch_error(queue, batch, flight.connection, error)
            self._advance(queue)
        return produced

    def _handle_batch_error(
        self, queue: PartitionQueue, batch: ProducerBatch, connection: RpcConnection, error: RaftlogError
    ) -> None:
        """Handle the error of one batch: complete it, fail it, or prepare its retry.

        The partition's in-flight window decides which. WRITTEN means that the batch is already in the log, at
        an offset that the broker no longer remembers.
        """
        batch.last_error = error
        verdict = queue.window.refused(batch, error, renewable=not self._transactional)
        log.debug("%s: %s: %s; %s", queue.view, type(error).__name__, error, verdict.value)
        if verdict is Verdict.WRITTEN:
            self._resolve(batch, NO_OFFSET)
            return
        if verdict is Verdict.FAIL:
            self._fail(batch, error)
            return

        self._last_retried_batch = batch
        if isinstance(error, StorageFull):
            self._cluster.full_disk.note(error)
        if isinstance(error, NotLeader):
            self._cluster.note_not_leader(queue.view, connection, error)
        elif isinstance(error, (LeadershipLost, UnknownReplica)):
            queue.view.deny(connection.peer.broker_id, queue.view.term)

        # The retry begins once no batch is in flight any more, so set its backoff then.
        if not queue.window.in_flight:
            queue.failures += 1
            # The first failure is usually a leader change, which needs no backoff.
            retries_at_once = queue.failures == 1 and not isinstance(error, (Busy, StorageFull))
            delay = 0.0 if retries_at_once else BACKOFF.delay(queue.failures, self._cluster.runtime.random)
            queue.pause_until = self._loop.time() + delay

    def _advance_unacknowledged(self, queue: PartitionQueue) -> None:
        """Send a partition's batches with acks=0, completing each one as soon as it is written to the
        socket.
        """
        while not queue.is_paused and not self.stopped:
            if queue.view.deleted:
                self._move_to_recreated_topic(queue)
                return

            batch = self.accumulator.next_batch(queue, self._loop.time())
            if batch is None:
                return
            connection = self._cluster.route(queue.view)
            if connection is None:
                self.accumulator.put_back(queue, [batch])
                self._pause_until_leader_is_found(queue)
                return
            if connection.buffered_bytes > UNSENT_BYTES_MAX:
                self.accumulator.put_back(queue, [batch])
                queue.is_paused = True
                self._cluster.keep_running(partial(self._drain, queue, connection))
                return

            batch.encode(self._compression, None, NO_SEQUENCE)
            self._outbox.add(
                connection, queue.request_partition or self._build_request_partition(queue), batch
            )
            self._resolve(batch, NO_OFFSET)

    def discard_records(self, on_discarded: Callable[[PartitionView], None]) -> None:
        """From now on, complete every batch without an offset instead of sending it."""
        self._advance = partial(self._advance_discarding, on_discarded)

    def _advance_discarding(
        self, on_discarded: Callable[[PartitionView], None], queue: PartitionQueue
    ) -> None:
        while not self.stopped:
            batch = self.accumulator.next_batch(queue, self._loop.time())
            if batch is None:
                return
            on_discarded(queue.view)
            self._resolve(batch, NO_OFFSET)

    async def _drain(self, queue: PartitionQueue, connection: RpcConnection) -> None:
        await connection.drain()
        self._resume(queue)

    # -- waiting ---------------------------------------------------------------------------------------------

    def _resume(self, queue: PartitionQueue) -> None:
        queue.is_paused = False
        queue.partitioner.stop_avoiding(queue.view.index)
        self._advance(queue)
        self._outbox.flush()

    def _pause_until_leader_is_found(self, queue: PartitionQueue) -> None:
        queue.is_paused = True
        queue.partitioner.avoid(queue.view.index)
        self._cluster.seek_leader(queue.view).add_done_callback(partial(self._leader_found, queue))

    def _leader_found(self, queue: PartitionQueue, future: asyncio.Future[RpcConnection]) -> None:
        queue.is_paused = False
        queue.partitioner.stop_avoiding(queue.view.index)
        error = future.exception()
        if self.stopped:
            return

        if error is not None and not queue.view.deleted:
            self._fail_queue(queue, error)
        else:
            self._advance(queue)
            self._outbox.flush()

    def _leaders_changed(self, views: list[PartitionView]) -> None:
        for view in views:
            queue = self._queues_by_partition.get(view)
            if queue is not None and view.deleted:
                self._advance(queue)
                continue
            if queue is None or not queue.window.in_flight or queue.connection is None:
                continue
            if self._leader_has_changed(queue):
                queue.window.abandon_in_flight()
                self._advance(queue)
        self._outbox.flush()

    def _leader_has_changed(self, queue: PartitionQueue) -> bool:
        """Return whether the in-flight batches went to a broker that, according to the metadata, is no longer
        the leader.
        """
        leader = queue.view.leader
        return (
            leader != NO_LEADER and queue.connection is not None and queue.connection.peer.broker_id != leader
        )

    # -- deleted topics --------------------------------------------------------------------------------------

    def forget_deleted_partitions(self) -> None:
        """Drop the idle queues of deleted topics."""
        for queue in list(self._queues_by_partition.values()):
            self._forget_if_deleted(queue)

    def _forget_if_deleted(self, queue: PartitionQueue) -> None:
        # Keep a queue that is still active, or whose partition the open transaction has written to. In the
        # second case, the commit needs the queue to detect that its records were deleted with the topic.
        is_needed = queue in self._active_queues or (self._transactional and queue.window.has_acknowledged)
        if queue.view.deleted and not is_needed:
            self._queues_by_partition.pop(queue.view, None)

    def _move_to_recreated_topic(self, queue: PartitionQueue) -> None:
        """Move the unacknowledged batches of a deleted topic to the recreated topic of the same name.

        A transaction fails instead if the deleted topic has acknowledged any of its records, because those
        records are lost.
        """
        if queue.is_empty():
            return

        topic = queue.view.topic
        orphans = self._queues_of_deleted_topics.get(topic)
        if orphans is not None:  # The topic is already being looked up.
            queue.is_paused = True
            orphans[queue] = None
            return

        if self._transactional and self.has_acknowledged(queue.view):
            self._fail_queue(queue, TransactionAborted(f"topic {topic!r} was deleted during the transaction"))
            return

        try:
            successor = self._find_successor(queue)
        except UnknownTopic as error:
            self._fail_queue(queue, error)
            return
        if successor is None:
            queue.is_paused = True
            self._queues_of_deleted_topics[topic] = {queue: None}
            self._cluster.keep_running(partial(self._look_up_recreated_topic, topic))
            return

        sent = queue.window.unresolved()
        for batch in sent:
            queue.window.give_up(batch)
        moved = [*sent, *self.accumulator.remove_all(queue)]
        for batch in moved:
            batch.move(successor)
        self.accumulator.put_back(successor, moved)
        self._active_queues[successor] = None
        self._queues_by_partition[successor.view] = successor
        self._advance(successor)

    def has_acknowledged(self, partition: PartitionView) -> bool:
        """Return whether any partition of the same topic has acknowledged a batch in this transaction."""
        topic_id = partition.topic_id
        return any(
            queue.window.has_acknowledged
            for view, queue in self._queues_by_partition.items()
            if view.topic_id == topic_id
        )

    async def _look_up_recreated_topic(self, topic: str) -> None:
        """Check whether a deleted topic has been recreated, and resume or fail its waiting queues."""
        failure: RaftlogError | None = None
        try:
            await self._load_topic(topic, self._delivery_timeout_s)
        except RaftlogError as error:
            failure = error
        self.resume_after_topic_lookup(topic, failure)

    def resume_after_topic_lookup(self, topic: str, failure: RaftlogError | None = None) -> None:
        """Resume the waiting queues of a deleted topic after its lookup, or fail them if the lookup
        failed.
        """
        for queue in self._queues_of_deleted_topics.pop(topic, ()):
            queue.is_paused = False
            if failure is None:
                self._advance(queue)
            elif isinstance(failure, UnknownTopic):
                self._fail_queue(queue, UnknownTopic(f"topic {topic!r} was deleted"))
            else:
                self._fail_queue(queue, failure)
        self._outbox.flush()

    # -- identity --------------------------------------------------------------------------------------------

    def _end_idle_window(self, queue: PartitionQueue) -> None:
        """Switch an idle partition to the next producer epoch, because its broker may have forgotten this
        producer.
        """
        window = queue.window
        identities = self._identities
        assert identities is not None, "with acks=0 there is no window"
        has_settled_identity = (
            window.identity is not None and not window.has_sequence_gap and not window.unresolved()
        )
        if has_settled_identity and not self._transactional:
            identities.renew(window.identity)
            window.end()

    def _begin_window(self, queue: PartitionQueue) -> bool:
        """Set up the partition's producer id and epoch. Return False if none is available yet or there is
        nothing to send.
        """
        window = queue.window
        identities = self._identities
        assert identities is not None, "with acks=0 there is no window"

        # A failed batch has left a gap in the sequence numbers, so the partition continues under a new epoch.
        # Batches that are certainly not in the log are sent again. Those that may be must fail, or they could
        # be duplicated.
        if window.has_sequence_gap:
            identities.renew(window.identity)
            movable, doubtful = window.dissolve()
            self.accumulator.put_back(queue, movable)
            for batch in doubtful:
                error = OutOfOrderSequence(
                    f"{queue.view}: an earlier batch failed, so it is unknown whether this batch was written",
                    indeterminate=True,
                )
                self._fail(batch, error)

        if not queue.ready and queue.open is None:
            return False
        start = identities.begin_window(queue.view)
        if start is None:
            queue.is_paused = True
            identities.obtain(
                queue.view,
                lambda: not queue.is_empty() and not self.stopped,
                partial(self._on_identity_obtained, queue),
            )
            return False

        identity, sequence = start
        window.begin(identity, sequence)
        if self._transactional:
            # ``queue.request_partition`` caches the part of a produce request that names the partition. If
            # the previous commit also began this transaction, that part names the commit too, because the new
            # records may reach the partition before the commit marker does. The commit differs for each
            # transaction, so clear the cache.
            queue.request_partition = None
        return True

    def _on_identity_obtained(self, queue: PartitionQueue, error: RaftlogError | None) -> None:
        if self.stopped:
            return
        if error is not None:
            self._fail_queue(queue, error)
        self._resume(queue)

    # -- the end of a batch ----------------------------------------------------------------------------------

    def _resolve(self, batch: ProducerBatch, base_offset: int, error: BaseException | None = None) -> None:
        batch.complete(base_offset, error)
        if batch is self._last_retried_batch:
            self._last_retried_batch = None
        self.accumulator.release(batch)  # before the callbacks, which may send again
        batch.run_callbacks()

    def _fail(self, batch: ProducerBatch, error: BaseException) -> None:
        """Fail a batch permanently. If it may have been written, its error is marked as indeterminate.

        Outside a transaction, the failure is also kept for the next ``flush`` and for a delayed warning.
        """
        if batch.done:
            return  # it already failed together with its transaction

        if self._identities is not None:
            error = self._identities.explain(error)
        in_doubt = batch.in_doubt and not self._transactional  # a failed transaction's records are aborted
        if isinstance(error, RaftlogError) and in_doubt and not error.indeterminate:
            cause = error
            error = type(cause)(cause.message, **{**cause.details, "indeterminate": True})
            error.__cause__ = cause

        if not self._transactional:
            batch.error = error  # set early: a flushing thread may read self.failed at any time
            self.failed.add(batch)
            if not (self._unlogged or self.stopped):  # Otherwise a warning is already scheduled, or too late.
                due_at = max(self._loop.time() + FAILURE_WARNING_DELAY_S, self._next_warning_at)
                self._loop.call_at(due_at, self._log_failures)
            self._unlogged.append(batch)

        self._resolve(batch, NO_OFFSET, error)
        if self._identities is not None:
            self._identities.failed(error)

    def _log_failures(self) -> None:
        """Warn of failed records that the program has not noticed. A producer that stays open, as in a
        server, may never be flushed.
        """
        batches = self._unlogged
        self._unlogged = []

        unnoticed = [batch for batch in batches if batch.unobserved_failures()]
        if unnoticed and self.failed.has_unreported():
            self._next_warning_at = self._loop.time() + FAILURE_WARNING_INTERVAL_S
            count = sum(batch.unobserved_failures() for batch in unnoticed)
            last = unnoticed[-1]
            log.warning(
                "a producer has failed to deliver %d of its records, and does not send them again. The last "
                "failed at %s[%d]: %s: %s",
                count,
                last.topic,
                last.partition,
                type(last.error).__name__,
                last.error,
            )

    def _fail_queue(self, queue: PartitionQueue, error: BaseException) -> None:
        sent = queue.window.unresolved()
        for batch in sent:
            queue.window.give_up(batch)
        for batch in [*sent, *self.accumulator.remove_all(queue)]:
            self._fail(batch, error)


def _too_late(batch: ProducerBatch) -> DeliveryTimeout:
    return DeliveryTimeout(
        f"{batch.queue.view}: the batch is too old to be sent safely, because the partition may have "
        "forgotten this producer; this machine was suspended or cut off, or its clock has jumped",
        indeterminate=batch.in_doubt,
    )
