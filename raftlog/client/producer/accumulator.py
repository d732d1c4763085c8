"""The producer's buffer, where records are collected into batches: one open batch per partition.

::

    send()  ->  inbox  ->  open batch  ->  ready (full or flushed)  ->  in-flight window  ->  resolved
                               \\____ linger_ms expires, or a caller waits ____/

A batch is *resolved* once it has been acknowledged or has failed. A thread that calls ``send`` only puts its
record into the inbox (``client.cluster.inbox`` explains why). Everything else belongs to the event loop. Each
pass of the sender (a *turn*) begins by moving records from the inbox into batches.
"""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice, repeat
from typing import Any, Final

import msgspec

from raftlog.client.cluster.inbox import Inbox
from raftlog.client.cluster.waiting import Call
from raftlog.client.producer.batches import PartitionQueue, ProducerBatch
from raftlog.client.producer.delivery import NO_OFFSET, Completion, Delivery, when_all_done
from raftlog.client.producer.gate import BuildError, Gate
from raftlog.client.producer.headers import Pairs
from raftlog.client.producer.routes import Route
from raftlog.client.producer.waiting_line import WaitingLine
from raftlog.errors import Closed, InvalidTransaction, RaftlogError
from raftlog.record.batch import UnsealedBatch
from raftlog.record.codec import BatchBuilder
from raftlog.util.ensure import ensure

RECORD_OVERHEAD: Final = 24
"""The bytes that a record takes in a batch in addition to its key, value and headers."""
ARRIVALS_MAX: Final = 10_000
"""The maximum number of records moved into batches per event loop iteration, so that other tasks are not
starved.
"""


class _Arrival(msgspec.Struct, gc=False):
    """A record in the inbox. :meth:`Accumulator.append` describes the fields.

    Unlike a tuple, it is not tracked by the garbage collector, whose runs would add a tenth to ``send``.
    """

    delivery: Delivery
    gate: Gate
    where: Any
    partitions: int | None
    timestamp_ms: int
    key: Any
    value: bytes | None
    headers: Pairs
    size: int

    def choose_queue(self) -> PartitionQueue:
        """Choose the record's partition now, instead of leaving that to the loop. Thread-safe."""
        where = self.where
        queue: PartitionQueue
        if self.partitions is not None:
            queue = where.queue(where.partitioner.partition(self.key, self.partitions))
        else:
            queue = self.where = where if isinstance(where, PartitionQueue) else where.next_queue()
        return queue


class Accumulator:
    """The producer's buffer, which collects records into per-partition batches.

    Args:
        loop: The event loop that fills, sends and completes batches.
        buffer_bytes: The size limit for all records that are not yet acknowledged or failed.
        batch_bytes: Once the inbox holds this many bytes, the loop is woken without waiting for the linger
            timer.
        wake: Makes the loop call :meth:`begin_turn`. It is called from any thread, about once per sender
            pass.
        has_explicit_linger: Whether the program has set ``linger_ms``.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        *,
        buffer_bytes: int,
        batch_bytes: int,
        wake: Callable[[], None],
        has_explicit_linger: bool = False,
    ) -> None:
        self._loop = loop
        self._has_explicit_linger = has_explicit_linger
        self._batch_bytes = batch_bytes
        self.buffer_bytes = buffer_bytes
        self._limit_bytes = buffer_bytes
        """How far a new record may fill the buffer. While sends are waiting, this is 0, so that every new one
        has to ask the line. A separate check would slow down ``append``.
        """
        self.is_held = False
        """True after SIGTERM, when further sends wait until the process dies."""
        # Any thread may put records into the *inbox*, from which the event loop moves them into batches.
        # Sends that cannot be buffered at once wait in the *line*. A *gate* stands for one transaction, or
        # for the lifetime of a producer without transactions, and closes when that ends.
        self.inbox = Inbox(loop, wake, self.take_all)
        self.line = WaitingLine(loop, self)
        self.gate = Gate(self._call_soon)
        """The gate of the calls that begin now. No other gate is open."""
        self._inbox_bytes = 0
        """The size of the records in the inbox. Any thread may add to this count. An interrupted thread may
        have counted a record that never arrived, so the loop resets the count to 0 whenever the inbox is
        empty.
        """
        self._batched_bytes = 0
        """The size of the records that have been moved into batches."""
        self._in_turn = False
        self._changed: list[PartitionQueue] = []
        self._arrived: list[ProducerBatch] = []
        self._unresolved: dict[ProducerBatch, None] = {}
        self.deferred_placeholders: dict[Completion, None] = {}
        """Placeholders for records whose topic is still being looked up. See ``callback_sends``."""
        self._lingering: dict[ProducerBatch, None] = {}
        """The open batches that are still waiting for more records. They are sent early if a caller needs
        buffer space.
        """

    @property
    def used(self) -> int:
        """The size of all records that are not yet acknowledged or failed."""
        return self._inbox_bytes + self._batched_bytes

    # -- any thread ------------------------------------------------------------------------------------------

    def has_room(self, size: int) -> bool:
        """Return whether the buffer can take this many bytes. An empty buffer takes any size."""
        used = self.used
        return used + size <= self.buffer_bytes or not used

    def append(
        self,
        gate: Gate,
        where: PartitionQueue | Route,
        partitions: int | None,
        timestamp_ms: int,
        key: bytes | None,
        value: bytes | None,
        headers: Pairs,
        size: int,
        bypasses_line: bool,
    ) -> Delivery | None:
        """Add one validated record to the inbox.

        Args:
            gate: Stands for the transaction, or the producer's lifetime, in which ``send`` was called.
            where: The partition's queue, or the topic's route if the loop is to choose the partition.
            partitions: If the key determines the partition, the topic's current number of partitions, and
                otherwise None. The topic may grow before the loop hashes the key.
            size: The number of bytes that the record takes in the buffer.
            bypasses_line: Whether to add the record even if other sends are waiting.

        Returns:
            The record's Delivery, or None if the record has to wait and was not added.

        Raises:
            RaftlogError: The gate is closed, because the producer is closed or the transaction has ended.
        """
        if not gate.is_open:
            raise gate.error()

        # ``self.used`` is written out, because this method runs once for each record.
        # While other sends are waiting, ``_limit_bytes`` is 0, so that only a send that bypasses them gets
        # in.
        if self._inbox_bytes + self._batched_bytes + size > self._limit_bytes and not (
            bypasses_line and self.has_room(size)
        ):
            return None

        inbox = self.inbox
        # The inbox stands in for the record's batch, until the loop has put the record into one.
        delivery = Delivery(inbox, 0, timestamp_ms, None)
        arrival = _Arrival(delivery, gate, where, partitions, timestamp_ms, key, value, headers, size)
        try:
            self._inbox_bytes += size
            inbox.arrivals.append(arrival)
            # A *turn* is one pass of the sender. Wake the loop unless that was done in this turn already
            # (``asked``). If the linger timer will start the next turn anyway (``due``), wake it only for a
            # full batch.
            turn = inbox.turn
            if inbox.asked != turn and (inbox.due != turn or self._inbox_bytes >= self._batch_bytes):
                inbox.wake_loop()
        except BaseException:  # interrupted, perhaps after the record was added and before the loop was woken
            inbox.wake_loop()
            raise

        if not gate.is_open:  # Closed by another thread since the first check. ``add_batch`` explains.
            self._raise_if_rejected(delivery)  # type: ignore[unreachable]
        return delivery

    def add_batch(self, gate: Gate, queue: PartitionQueue, unsealed: UnsealedBatch) -> ProducerBatch | None:
        """Add an encoded batch after the buffered records. Return None if the buffer is full.

        ``gate`` stands for the transaction, or the producer's lifetime, in which the call began. It closes
        when that ends.
        """
        gate.check_open()
        size = unsealed.size
        if not self.has_room(size):
            return None

        batch = ProducerBatch(queue, self._loop)
        batch.unsealed = unsealed
        batch.count = unsealed.count
        batch.bytes = size
        batch.gate = gate
        batch.closed = True

        try:
            self._inbox_bytes += size
            self.inbox.arrivals.append(batch)
        finally:  # An interrupt must not leave the batch in the inbox without waking the loop.
            self.inbox.wake_loop()

        # Another thread may have closed the gate since the first check, by closing the producer or ending the
        # transaction. The loop accepts the batch only if it reached the inbox before that. Wait for the
        # loop's decision, so that this call raises instead of returning a batch that will never be sent.
        if not gate.is_open:
            self._raise_if_rejected(batch)
        return batch

    def when_flushed(self, batches: list[Completion], callback: Call) -> Call:
        """Send everything that is buffered now, and call ``callback`` on the loop once all of it is
        acknowledged or has failed.

        Args:
            batches: An output list, to which the awaited batches are appended.

        Returns:
            A function that unregisters the callback.
        """
        unregister_functions: list[Call] = []

        def flush() -> None:
            batches.extend(self.close_open_batches())
            batches.extend(self.deferred_placeholders)
            unregister_functions.append(when_all_done(batches, callback))

        self.inbox.put(flush)
        return partial(self._unregister, unregister_functions)

    def _unregister(self, functions: list[Call]) -> None:
        """Call the unregister functions on the loop, after the loop has added them to the list."""

        def unregister() -> None:
            for function in functions:
                function()

        self._call_soon(unregister)

    def _call_soon(self, function: Callable[[], None]) -> None:
        with contextlib.suppress(Closed):  # The loop has ended, so nothing waits there any more.
            self.inbox.put(function)

    def hurry(self, batch: ProducerBatch) -> None:
        """Skip an open batch's linger time, because a caller is waiting for it.

        The batch is sent as soon as its partition has nothing in flight.
        """
        if self.inbox.is_current():
            self._hurry(batch)
        elif not batch.closed and not batch.hurried:
            self.inbox.put(partial(self._hurry, batch))

    def _raise_if_rejected(self, arrived: Delivery | ProducerBatch) -> None:
        """Raise the rejection error if this record or batch arrived just after the producer stopped accepting
        records.
        """
        self.inbox.wait_until_taken()
        batch = arrived._batch if isinstance(arrived, Delivery) else arrived
        if isinstance(batch, Completion) and batch.refused and batch.error is not None:
            raise batch.error

    # -- the loop --------------------------------------------------------------------------------------------

    def begin_turn(self) -> tuple[list[ProducerBatch], list[PartitionQueue]]:
        """Start a pass of the sender by draining the inbox. Return the new batches and the changed queues."""
        inbox = self.inbox
        inbox.turn += 1
        self._in_turn = True

        backlog = len(inbox.arrivals)
        self._move_into_batches(min(backlog, ARRIVALS_MAX))

        arrived = self._arrived
        changed = self._changed
        self._arrived = []
        self._changed = []
        for queue in changed:
            queue.dirty = False
        self._in_turn = False

        # One pass takes at most ARRIVALS_MAX items. Request another pass if this one has left some behind, or
        # if more than that have arrived meanwhile. Items that were left behind have used up their wakeup, and
        # would otherwise stay in the inbox until the next ``send``.
        if max(backlog, len(inbox.arrivals)) > ARRIVALS_MAX:
            inbox.wake_loop()
        return arrived, changed

    def close_open_batches(self) -> list[ProducerBatch]:
        """Close all open batches so that they are sent now, and return all unresolved batches."""
        self.take_all()
        return self._close_all()

    def unresolved(self) -> list[ProducerBatch]:
        """Return all batches that are not yet acknowledged or failed, oldest first."""
        self.take_all()
        return list(self._unresolved)

    def count_unresolved(self) -> int:
        """Count the records that are not yet acknowledged or failed."""
        count = sum(placeholder.count for placeholder in self.deferred_placeholders)
        for arrival in self.inbox.arrivals:
            if isinstance(arrival, ProducerBatch):
                count += arrival.count
            elif type(arrival) is _Arrival:
                count += 1
        for batch in self._unresolved:
            count += batch.count if batch.builder is None else batch.builder.count
        return count

    def refuse_records(self, refusal: BuildError) -> list[ProducerBatch]:
        """Stop accepting records, and send everything that is buffered now.

        Args:
            refusal: Builds the error that ``append`` raises from now on.

        Returns:
            All batches that are not yet acknowledged or failed.
        """
        open_gate = self._open_gate()
        self.gate.close(refusal)
        # A thread that still finds the gate open after adding its record must have added it before the line
        # above, so the record is accepted here.
        self._move_into_batches(len(self.inbox.arrivals), closing_gate=open_gate)

        batches = self._close_all()
        self.line.wake()
        return batches

    def accept_records(self) -> Gate:
        """Accept records again, through a new gate, and return that gate."""
        ensure(not self.gate.is_open, "the previous gate must be closed first")
        self.gate = Gate(self._call_soon)
        return self.gate

    def wait_for_transaction(self, refusal: BuildError) -> None:
        """Replace the gate by one for the time until the next transaction begins."""
        between = Gate(self._call_soon)
        between.is_between_transactions = True
        between.close(refusal)

        self.gate.close(_transaction_ended)
        self.gate = between

    def set_has_line(self, has_line: bool) -> None:
        """Note whether sends are waiting, which new records must not simply pass."""
        self._limit_bytes = 0 if has_line else self.buffer_bytes
        if self.is_held:  # Checked last, because a signal may have arrived during the line above.
            self._limit_bytes = 0

    def hold(self) -> None:
        """Make every further ``append`` report a full buffer, unless it bypasses the line. Thread-safe."""
        self.is_held = True
        self._limit_bytes = 0

    def send_lingering_batches(self) -> None:
        """Send the open batches without waiting for more records, because a send needs their space."""
        used_before = self.used
        self.take_all()
        if self.used < used_before:  # The inbox had rejected records, or the count of an interrupted thread.
            self.line.wake()

        lingering = self._lingering
        self._lingering = {}
        for batch in lingering:
            batch.hurried = True
            self._mark_changed(batch.queue)

    def close(self) -> None:
        """Stop accepting records permanently."""
        self.refuse_records(closed)

    def next_batch(self, queue: PartitionQueue, now: float) -> ProducerBatch | None:
        """Return the next new batch to send: a ready one, or the open one if it need not linger any
        longer.
        """
        if queue.ready:
            return queue.ready.popleft()
        batch = queue.open
        if batch is None:
            return None

        skips_linger = batch.hurried and not queue.window.in_flight
        if now < batch.linger_until and not skips_linger:
            return None

        self._close_open(queue)
        return queue.ready.popleft()

    def put_back(self, queue: PartitionQueue, batches: Sequence[ProducerBatch]) -> None:
        """Put batches back at the front of the queue, to be sent as new batches."""
        queue.ready.extendleft(reversed(batches))

    def remove_expired(self, queue: PartitionQueue, now: float) -> list[ProducerBatch]:
        """Remove and return the batches that were never sent and are past their deadline."""
        expired = []
        if queue.open is not None and queue.open.deadline <= now:
            self._close_open(queue)
        while queue.ready and queue.ready[0].deadline <= now:
            expired.append(queue.ready.popleft())
        return expired

    def remove_all(self, queue: PartitionQueue) -> list[ProducerBatch]:
        """Remove and return all batches that were never sent."""
        if queue.open is not None:
            self._close_open(queue)
        removed = list(queue.ready)
        queue.ready.clear()
        return removed

    def release(self, batch: ProducerBatch) -> None:
        """Free the buffer space of a batch that was acknowledged or has failed."""
        batch.builder = batch.unsealed = None
        batch.encoded = ()
        self._batched_bytes -= batch.bytes
        del self._unresolved[batch]
        ensure(self._batched_bytes >= 0, "more was released than was buffered")
        if self.line.places:
            self.line.note_released(batch.bytes, batch.generation)

    # -- the inbox -------------------------------------------------------------------------------------------

    def take_all(self) -> None:
        """Move everything that is in the inbox into batches."""
        self._move_into_batches(len(self.inbox.arrivals))

    def _open_gate(self) -> Gate | None:
        return self.gate if self.gate.is_open else None

    def _move_into_batches(self, count: int, closing_gate: Gate | None = None) -> None:
        """Move ``count`` items from the inbox into batches, and reject records whose transaction has ended.

        The body runs once for each record, so it calls no Python function while a record fits into an open
        batch.

        Args:
            closing_gate: The gate of a transaction or producer that the caller has just closed, but whose
                records in the inbox still count. By default, only the records of the open gate do.
        """
        arrivals = self.inbox.arrivals
        if not arrivals:
            self._inbox_bytes = 0
            return

        open_gate = self._open_gate()
        accepted_gate = closing_gate or open_gate

        # ``batch``, its ``builder`` and its ``append`` belong to ``previous``, which is the destination of
        # the previous record. ``append`` is the codec's own method, ``builder.unchecked_append``, which
        # leaves it to the caller to count the record.
        previous = append = None
        batch: Any = None
        builder: Any = None
        taken_bytes = 0
        for _ in repeat(None, count):
            try:
                arrival = arrivals.popleft()
            except IndexError:  # a function called below may have drained the inbox re-entrantly
                break

            # This is the slow path, for whole batches, functions to call, and records that are rejected
            # because their gate has closed. Handling these may read the byte counts or close the open batch,
            # so update the counts and forget the cached batch first.
            if type(arrival) is not _Arrival or arrival.gate is not accepted_gate:
                self._count_taken(taken_bytes)
                taken_bytes = 0
                previous = None
                self._take_other(arrival, accepted_gate)
                if self._open_gate() is not open_gate:  # The function has ended or begun a transaction.
                    accepted_gate = open_gate = self._open_gate()
                continue

            where = arrival.where
            if arrival.partitions is not None:  # The key determines the partition.
                try:
                    where = where.queues[where.partitioner.hashes[arrival.key] % arrival.partitions]
                except KeyError:
                    where = self._queue_for_key(where, arrival.key, arrival.partitions)

            if where is not previous:
                previous = where
                batch = where.open
                if batch is None:
                    append = None
                else:
                    builder = batch.builder
                    append = builder.unchecked_append

            # ``append`` returns None if the record does not fit. ``_append_or_open_batch`` then opens a new
            # batch.
            if (
                append is not None
                and append(
                    index := builder.count, arrival.timestamp_ms, arrival.key, arrival.value, arrival.headers
                )
                is not None
            ):
                builder.count = index + 1
            else:
                batch, index = self._append_or_open_batch(
                    where, arrival.timestamp_ms, arrival.key, arrival.value, arrival.headers
                )
                builder = batch.builder
                append = batch.builder.unchecked_append

            batch.bytes += arrival.size
            taken_bytes += arrival.size
            arrival.delivery._index = index
            arrival.delivery._batch = batch  # set last: other threads read the index once they see this

        self._count_taken(taken_bytes)
        if not arrivals:
            self._inbox_bytes = 0

    def _take_other(self, arrival: _Arrival | ProducerBatch | Callable[[], None], gate: Gate | None) -> None:
        """Take a batch, a function to call, or a record that has arrived too late."""
        if isinstance(arrival, _Arrival):
            self._refuse_record(arrival)
        elif isinstance(arrival, ProducerBatch):
            self._take_batch(arrival, gate)
        else:
            arrival()

    def _count_taken(self, size: int) -> None:
        """Note that records of this total size have moved from the inbox into batches."""
        self._batched_bytes += size
        self._inbox_bytes -= size

    def _queue_for_key(self, route: Route, key: bytes, partitions: int) -> PartitionQueue:
        """Return the queue for a key, if its hash is not cached or its partition has no queue yet."""
        if key not in route.partitioner.hashes:
            self._hash_keys(route, key)
        return route.queue(route.partitioner.partition(key, partitions))

    def _hash_keys(self, route: Route, key: bytes) -> None:
        """Cache the hash of a key, and those of the keys in the inbox. That is several times cheaper than
        hashing them one by one.
        """
        keys: defaultdict[Route, list[bytes]] = defaultdict(list, {route: [key]})
        # Iterate over a copy, because other threads keep appending.
        for arrival in islice(self.inbox.arrivals.copy(), ARRIVALS_MAX):
            if type(arrival) is _Arrival and arrival.partitions:
                keys[arrival.where].append(arrival.key)
        for key_route, route_keys in keys.items():
            key_route.partitioner.cache_hashes(route_keys)

    def _append_or_open_batch(
        self,
        where: PartitionQueue | Route,
        timestamp_ms: int,
        key: bytes | None,
        value: bytes | None,
        headers: Pairs,
    ) -> tuple[ProducerBatch, int]:
        """Append a record to the open batch, or to a new batch if that one is full.

        If the record may go to any partition, a full batch redirects it to the partitioner's next choice.
        """
        record = timestamp_ms, key, value, headers
        queue = where if isinstance(where, PartitionQueue) else where.next_queue()
        # If the partition has no open batch, the time that the record may have spent in the inbox counts
        # towards the new batch's linger time. A batch that follows a full one gets its whole linger time.
        may_have_waited = queue.open is None

        # Try the open batch, and close it if it is full. A record that may go to any partition then gets a
        # second and last try, in the next partition. Leaving the loop means that ``queue`` needs a new batch.
        has_free_choice = not isinstance(where, PartitionQueue)
        for may_move in (has_free_choice, False):
            batch = queue.open
            if batch is None:
                break
            assert batch.builder is not None, "an open batch is not encoded"
            index = batch.builder.append(*record)
            if index is not None:
                return batch, index
            self._close_open(queue)
            self._mark_changed(queue)
            if not may_move:
                break
            queue = where.next_queue()  # type: ignore[union-attr]  # ``where`` is a Route if the record may move

        builder = BatchBuilder(queue.batch_bytes)
        index = builder.append(*record)
        ensure(index == 0, "an empty batch must accept its first record regardless of size")
        batch = self._open(queue, builder)
        batch.may_have_waited_in_inbox = may_have_waited
        return batch, 0

    def _refuse_record(self, arrival: _Arrival) -> None:
        self._inbox_bytes -= arrival.size
        placeholder = Completion("", NO_OFFSET, self._loop)
        placeholder.count = 1
        self._refuse(placeholder, arrival.gate)
        arrival.delivery._batch = placeholder

    def _take_batch(self, batch: ProducerBatch, gate: Gate | None) -> None:
        self._inbox_bytes -= batch.bytes
        if batch.gate is not gate:
            assert batch.gate is not None, "a batch in the inbox must have the gate of its call"
            self._refuse(batch, batch.gate)
            return

        queue = batch.queue
        if queue.open is not None:
            self._close_open(queue)
        self._batched_bytes += batch.bytes
        batch.generation = self.line.generation
        queue.ready.append(batch)
        self._arrived.append(batch)
        self._unresolved[batch] = None
        self._mark_changed(queue)

    def _refuse(self, placeholder: Completion, gate: Gate) -> None:
        """Fail a record or batch that was added just as its gate closed."""
        placeholder.refused = True
        placeholder.complete(NO_OFFSET, gate.error())
        placeholder.run_callbacks()

    # -- batches ---------------------------------------------------------------------------------------------

    def _hurry(self, batch: ProducerBatch) -> None:
        if not batch.closed and not batch.hurried:
            batch.hurried = True
            self._mark_changed(batch.queue)

    def _open(self, queue: PartitionQueue, builder: BatchBuilder) -> ProducerBatch:
        batch = queue.open = ProducerBatch(queue, self._loop)
        batch.builder = builder
        batch.generation = self.line.generation
        batch.hurry = partial(self.hurry, batch)
        batch.is_hurried_by_ref = not self._has_explicit_linger
        self._arrived.append(batch)
        self._unresolved[batch] = self._lingering[batch] = None
        self._mark_changed(queue)
        return batch

    def _close_all(self) -> list[ProducerBatch]:
        for batch in self._unresolved:
            if not batch.closed:
                self._close_open(batch.queue)
                self._mark_changed(batch.queue)
        return list(self._unresolved)

    def _close_open(self, queue: PartitionQueue) -> None:
        batch = queue.open
        assert batch is not None, "there is an open batch to close"
        assert batch.builder is not None, "an open batch is not encoded"
        batch.count = batch.builder.count
        batch.closed = True
        batch.hurry = None
        self._lingering.pop(batch, None)
        queue.open = None
        queue.ready.append(batch)
        queue.partitioner.on_new_batch(queue.view.index, len(queue.topic.partitions))

    def _mark_changed(self, queue: PartitionQueue) -> None:
        if not queue.dirty:
            queue.dirty = True
            self._changed.append(queue)
            if not self._in_turn:
                self.inbox.wake_loop()


def closed() -> RaftlogError:
    """Build the error for using a producer after it was closed."""
    return Closed("the producer is closed")


def _transaction_ended() -> RaftlogError:
    return InvalidTransaction(
        "the transaction in which this call began has ended, so the call has no effect",
        hint="wait for all calls of a transaction inside its block",
    )
