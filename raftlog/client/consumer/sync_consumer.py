"""The blocking consumer, a thin wrapper that lets a thread drive and wait for the core in
``client.consumer``.

The I/O thread only fetches records. They are taken from the buffer and decoded on the caller's thread.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime
from functools import partial, wraps
from threading import get_ident
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Final, Generic, Literal, ParamSpec, Self, TypeVar

from raftlog.client.cluster.handle import Handle
from raftlog.client.cluster.process_client import ProcessClient
from raftlog.client.cluster.user_calls import note_call
from raftlog.client.cluster.waiting import Deadline, block_until
from raftlog.client.consumer.actions import Action, Actions, Callback, Rebalance, Wait
from raftlog.client.consumer.core import ARROW_RECORDS, ConsumerCore
from raftlog.client.consumer.exclusive_use import ExclusiveUse, restore_after_interrupt
from raftlog.client.consumer.group_membership import MemberIdentity
from raftlog.client.consumer.iteration import Iteration
from raftlog.client.consumer.offsets import (
    LOOKUP_TIMEOUT_S,
    Offset,
    PartitionName,
    PartitionNames,
    check_count,
    check_timeout,
)
from raftlog.client.consumer.open_records import Transaction
from raftlog.client.consumer.sent_offsets import Positions
from raftlog.config import ConsumerConfig
from raftlog.errors import Closed, ConcurrentUse
from raftlog.record.types import Record, TopicPartition
from raftlog.record.value_types import ValueT
from raftlog.util.callbacks import call_not_async, check_not_async

if TYPE_CHECKING:
    import pyarrow as pa

T = TypeVar("T")
P = ParamSpec("P")

WAIT_SLICE_S: Final = 3600.0
"""A wait without a timeout is restarted after this time, so that Ctrl-C can never be blocked indefinitely."""


def exclusive(
    *, needs_assignment: bool = False, while_taking: bool = False
) -> Callable[[Callable[Concatenate[Consumer, P], T]], Callable[Concatenate[Consumer, P], T]]:
    """Return a decorator for consumer methods that only one thread may call at a time.

    Args:
        needs_assignment: Whether the method must first wait for the group's initial partition assignment.
        while_taking: Whether a signal handler may call the method after interrupting a poll that was taking
            records.
    """

    def decorate(method: Callable[Concatenate[Consumer, P], T]) -> Callable[Concatenate[Consumer, P], T]:
        @wraps(method)
        def call(self: Consumer, /, *args: P.args, **kwargs: P.kwargs) -> T:
            self._check_open()
            use = self._use
            thread = get_ident()
            # The thread that is using the consumer may call it again, from a callback or a signal handler.
            # Only the outermost call releases the consumer.
            is_reentrant = use.user == thread

            try:
                self._enter(thread)
                restore_after_interrupt(
                    self._core.assignment, is_reentrant=is_reentrant, while_taking=while_taking
                )
                if needs_assignment:
                    self._perform(self._core.join())
                return method(self, *args, **kwargs)
            finally:  # no function calls here, so that Ctrl-C cannot interrupt the cleanup
                if not is_reentrant and use.user == thread:
                    use.user = None

        return call

    return decorate


_ASYNC_HINT = "use a consumer of raftlog.aio, which awaits its callbacks"


class Consumer(Handle, Generic[ValueT]):
    """Reads records from topics. Created by :meth:`raftlog.Log.consumer`.

    Only one thread may use a consumer at a time, but any thread may call ``close``. A partition is given as
    ``(topic, number)``. Methods that take several partitions accept them as separate arguments or as a list.
    In a group, ``lag``, ``position`` and ``seek`` wait for the consumer's first assignment. A consumer that
    is closed without ever having committed logs a warning.

    After an interruption, such as Ctrl-C, the next call returns the records that the interrupted call had
    fetched, and an interrupted ``on_assigned`` runs again. Repeat an interrupted ``commit`` yourself. With
    "at-most-once", the fetched records are already committed, so they are lost if you close the consumer
    instead of polling again. A signal handler may always call ``commit`` and ``close``, whereas other methods
    raise ConcurrentUse while the consumer is fetching.
    """

    def __init__(
        self,
        owner: object,
        client: ProcessClient,
        topics: Sequence[str],
        config: ConsumerConfig,
    ) -> None:
        for name in ("on_assigned", "on_revoked", "on_lost"):
            check_not_async(name, getattr(config, name), _ASYNC_HINT)
        super().__init__("consumer")
        self._owner = owner  # keep the Log alive: it closes its connections when garbage-collected
        io = self._io = client.io
        self._dependents = client.cluster.dependents
        self._core = ConsumerCore(
            client.cluster, config, topics, loop=io.loop, call_soon=io.loop.call_soon_threadsafe
        )
        self._assignment = self._core.assignment
        self._use = ExclusiveUse()

        try:
            self._dependents.add(self._core)
            io.call(self._core.start())
            client.handles.add(self)
        except BaseException:  # such as Ctrl-C; re-raised below
            # The consumer may already be joining its group. The program cannot close it, and the exception's
            # traceback keeps it from being garbage-collected, so it would hold its partitions for ever.
            self._begin_close()
            io.call_soon(self._dependents.close_soon, self._core)
            raise

    def poll(self, timeout: float = 1.0, max_records: int | None = None) -> list[Record[ValueT]]:
        """Return the next records as soon as there are any, or an empty list after ``timeout`` seconds.

        In a group, partitions are assigned and revoked during this call.

        Args:
            timeout: The timeout in seconds. With 0 the call does not wait.
            max_records: The maximum number of records to return. The default is ``max_poll_records``.

        Raises:
            Whatever a rebalance callback raises.
            StaleMember: The partitions of these records moved to another member. This happens only with auto
                commit.
            DeserializationError: The next record cannot be deserialised. Seek past it to continue.
            OffsetOutOfRange, LogTruncated: The log no longer has a record at the consumer's position.
            CorruptBatch, CorruptFrame: The next records are damaged.
            UnknownTopic: The topic was deleted.
            ConcurrentUse: Another thread is using this consumer.
            Closed: The consumer is closed, or another thread closed it during this call.
        """
        core = self._core
        assignment = self._assignment
        use = self._use
        thread = get_ident()
        records_max = core.config.max_poll_records if max_records is None else check_count(max_records)
        is_reentrant = use.user == thread

        try:
            taken = self._take(thread, is_reentrant, timeout, partial(core.take, records_max))
            # Hand the records over. No call may follow, or Ctrl-C could lose them.
            assignment.positions_before_take = None
            return taken
        finally:
            if not is_reentrant and use.user == thread:
                use.user = None

    def poll_arrow(self, timeout: float = 1.0, max_records: int = ARROW_RECORDS) -> pa.Table:
        """Return the next records like :meth:`poll`, but as a ``pyarrow.Table``.

        The columns are key, value (binary), topic, partition, offset, timestamp (milliseconds, UTC; null if
        the producer gave none) and headers (lists of pairs).

        The cost per record is lowest if batches are large and their records have equal sizes. With headers or
        tiny batches, :meth:`poll` is faster. The table may have many chunks, and has no rows if no record
        arrived. This method requires ``raftlog[data]``, and may be mixed with calls to :meth:`poll`.

        Args:
            timeout: The timeout in seconds. With 0 the call does not wait.
            max_records: The maximum number of rows.

        Raises:
            ConfigError: pyarrow is not installed, or the consumer has a ``value_deserializer`` (columns
                always hold raw bytes).
            Any error that :meth:`poll` raises.
        """
        use = self._use
        thread = get_ident()
        is_reentrant = use.user == thread

        try:
            take = partial(self._core.take_columns, check_count(max_records))
            table = self._take(thread, is_reentrant, timeout, take).table()
            # hand the records over; no call may follow, or Ctrl-C could lose them
            self._assignment.positions_before_take = None
            return table
        finally:
            if not is_reentrant and use.user == thread:
                use.user = None

    def _take(self, thread: int, is_reentrant: bool, timeout: float, take: Callable[[], T]) -> T:
        """Call ``take`` until it returns records or the timeout expires, and return its result.

        Afterwards the calling thread has exclusive use of the consumer. The caller must set
        ``assignment.positions_before_take`` to None when it hands the records to the user.
        """
        # Here and below, a cheap test guards each call that is rarely needed, because this runs for every
        # poll.
        deadline = Deadline(timeout if type(timeout) is float else check_timeout(timeout))
        if not self._usable:
            self._check_open()
        self._enter(thread)

        core = self._core
        assignment = self._assignment
        # An earlier call was interrupted after it had taken records. Put them back.
        if assignment.positions_before_take is not None:
            restore_after_interrupt(assignment, is_reentrant=is_reentrant)
        if core.config.auto_commit:
            caller_of_poll = sys._getframe(1).f_back
            core.in_group.stop_watcher.note_poller(caller_of_poll)
            self._perform(core.commit_processed())

        while True:
            # Read the counter before taking records, so that the wait below notices any that arrive in
            # between.
            arrivals_before = core.arrival_count
            # Take over from an iterator that was reading before, and replace its stop offsets by those of
            # polls. The call is needed even if nothing changes, because it detects a read after an abort.
            assignment.begin_reading(reader=None, stop_offsets=core.poll_stop_offsets)
            if core.may_need_update and core.needs_update:
                self._perform(core.update_assignment())

            records = take()
            # Unlike ``auto_commit``, this setting commits the records before the user gets them (at most
            # once).
            if records and core.config.commits_before_processing:
                self._perform(core.in_group.commit_taken())
            if records or deadline.over():
                return records

            assignment.positions_before_take = None  # no records were taken, so there is nothing to put back
            if core.config.auto_commit:
                self._perform(core.commit_processed())
            block_until(partial(core.when_arrived, arrivals_before), core.wait_s(deadline))

    def _enter(self, thread: int) -> None:
        note_call()
        use = self._use
        if use.iteration is not None:
            iteration = use.iteration()
            if iteration is not None and iteration.user != thread:
                raise ConcurrentUse(
                    "another thread is iterating over this consumer: give each thread its own consumer"
                )
        use.enter(thread)

    def _perform(self, actions: Actions[T]) -> T:
        """Perform each action that the generator yields, and return the generator's return value."""
        try:
            action = next(actions)
            while True:
                try:
                    result = self._perform_one(action)
                except BaseException as error:  # noqa: BLE001  the generator decides what it means
                    action = actions.throw(error)
                else:
                    action = actions.send(result)
        except StopIteration as end:
            returned: T = end.value
            return returned
        finally:
            actions.close()

    def _perform_one(self, action: Action) -> Any:
        """Carry out one action that the consumer's core has yielded, and return its result.

        An action is a user's callback, a wait for an event, the actions of a rebalance, or a coroutine that
        has to run on the I/O thread.
        """
        match action:
            case Callback():
                return call_not_async("a blocking consumer's callback", action, hint=_ASYNC_HINT)
            case Wait():
                # Even an endless wait gets a long timeout, so that it can never block Ctrl-C indefinitely.
                timeout = WAIT_SLICE_S if action.timeout is None else action.timeout
                return block_until(action.register, timeout)
            case Rebalance():
                action.handler.in_progress = True
                try:
                    result = self._perform(action.actions)
                finally:
                    action.handler.in_progress = False
                return result
            case _:
                return self._io.call(action)

    def __iter__(self) -> Iterator[Record[ValueT]]:
        """Iterate over the records until the consumer is closed. See :meth:`records`."""
        return self.records()

    def records(
        self, until: Literal["end"] | None = None, idle_timeout: float | None = None
    ) -> Iterator[Record[ValueT]]:
        """Iterate over the records, one by one.

        The iteration ends when the consumer is closed. If another thread closes it, records that were already
        auto-committed are still returned. An exception that interrupts ``next``, such as Ctrl-C, does not end
        the iteration.

        Args:
            until: Pass "end" to stop after the records that are committed when the first record is
                requested. For a partition that is assigned later, that later time counts. If an open
                transaction holds back such records, the iteration waits until it has ended. A group
                member first waits for its share of the partitions, which other members may have to give up.
                It ends only after a new heartbeat from every other owner of its topics, so it takes over the
                partitions of a dead one. If live members own all partitions, it returns nothing. If
                compaction passes the end during the read, a consumer without a group continues as far as
                compaction has got, and a group gets the newer records in its next run. With None the
                iteration continues forever.
            idle_timeout: Stop when no record has arrived for this many seconds. With ``until="end"``, the
                iteration raises IncompleteRead instead, unless only paused partitions are unfinished.

        Raises:
            IncompleteRead: ``idle_timeout`` has expired before the end, or a transaction of this process has
                held back committed records for ten seconds. The iteration can continue afterwards.
            UnknownTopic: A topic was deleted before it had been read to its end.
            RequestTimeout, ConnectionLost: The ends could not be looked up within 30 seconds.
            ConfigError: ``until`` is neither "end" nor None.
            OffsetOutOfRange: Compaction has passed the end more than ten times.
            Any error that :meth:`poll` raises, except Closed.
        """
        return Records(self, until, idle_timeout)

    def assignment(self) -> list[TopicPartition]:
        """Return the sorted partitions that this consumer reads.

        In a group, this method waits for the initial assignment. Any thread may call it.
        """
        if self._usable:
            self._perform(self._core.wait_for_assignment())
        return self._core.assigned()

    @exclusive(needs_assignment=True)
    def position(self, partition: PartitionName) -> int:
        """Return the offset of the next record that this consumer will return from a partition."""
        return self._perform(self._core.position(partition))

    @exclusive(needs_assignment=True)
    def seek(self, partition: PartitionName, offset: int) -> None:
        """Continue reading at an offset. The offset is not validated until the next poll (see
        ``auto_offset_reset``).
        """
        self._core.seek(partition, offset)

    @exclusive(needs_assignment=True)
    def seek_to_beginning(self, *partitions: PartitionNames) -> None:
        """Continue reading at the first record of these partitions (default: all assigned partitions)."""
        self._core.seek_to_beginning(partitions)

    @exclusive(needs_assignment=True)
    def seek_to_end(self, *partitions: PartitionNames) -> None:
        """Skip to the end of these partitions (default: all assigned partitions), to read only new records.

        The end offset is looked up lazily, for example when you call :meth:`position`.
        """
        self._core.seek_to_end(partitions)

    @exclusive(needs_assignment=True)
    def seek_to_time(self, timestamp: int | datetime, *partitions: PartitionNames) -> None:
        """Continue reading at the first record at or after a time, or at the end if there is no such record.

        If no partitions are given, this applies to all assigned partitions.

        Args:
            timestamp: Milliseconds since the epoch, or an aware datetime.
        """
        self._perform(self._core.seek_to_time(timestamp, partitions))

    @exclusive(needs_assignment=True)
    def seek_to_committed(self, *partitions: PartitionNames) -> None:
        """Continue reading at the group's committed offsets in these partitions (default: all assigned
        partitions).

        Records that were returned since the last commit are returned again. Call this after each aborted
        transaction, and discard your results for those records.

        Raises:
            ConfigError: The consumer has no group.
        """
        self._core.in_group.seek_to_committed(partitions)

    @exclusive(while_taking=True)
    def commit(
        self, offsets: Mapping[PartitionName, Offset] | None = None, timeout: float = LOOKUP_TIMEOUT_S
    ) -> None:
        """Commit offsets, and return when they are durable.

        Args:
            offsets: Maps each partition to the offset of the next record to read, or to an (offset, metadata)
                pair. The offsets are not validated until a consumer starts reading there (see
                ``auto_offset_reset``). With None, the consumer commits its positions after all records that
                it has returned, and then gives up any partitions that the group has revoked.
            timeout: The timeout in seconds.

        Raises:
            StaleMember: Partitions moved to another member, which resumes at the previously committed
                offsets, or ``send_offsets`` has raised this error. Discard the records that you hold, call
                :meth:`seek_to_committed`, and keep polling.
            ConfigError: The consumer has no group, or the offsets are invalid.
            RequestTimeout, ConnectionLost: The offsets may have been committed. Commit again.
        """
        self._perform(self._core.in_group.commit(offsets, check_timeout(timeout)))
        if offsets is None:
            self._perform(self._core.update_assignment())

    @exclusive(while_taking=True)
    def committed(self, partition: PartitionName) -> int | None:
        """Return the group's committed offset for a partition, or None if there is none.

        The partition may be assigned to another member.

        Raises:
            UnstableOffsets: An open transaction has a pending offset for the partition, and did not end in
                time.
        """
        committed = self._io.call(self._core.in_group.committed(partition))
        return None if committed is None else committed.offset

    @exclusive(while_taking=True)
    def committed_metadata(self, partition: PartitionName) -> str | None:
        """Return the metadata of the group's committed offset for a partition, or None if there is no such
        offset.
        """
        committed = self._io.call(self._core.in_group.committed(partition))
        return None if committed is None else committed.metadata

    @property
    def _member(self) -> MemberIdentity:
        """The consumer's current identity in its group. Raises ConfigError if it has no group."""
        return self._core.in_group.member.identity

    @exclusive(while_taking=True)
    def _positions_for_commit(self) -> dict[TopicPartition, tuple[int, int]]:
        """Return what :meth:`Transaction.send_offsets` commits: for each partition, the position and the
        leader epoch of the preceding record.

        Raises:
            StaleMember: Partitions moved to another member.
            ConfigError: The consumer has no group.
        """
        return self._core.in_group.positions()

    @exclusive(while_taking=True)
    def _send_positions(self, positions: Positions, transaction: Transaction) -> None:
        self._core.in_group.sent_offsets.send(positions, transaction)

    @exclusive(needs_assignment=True)
    def pause(self, *partitions: PartitionNames) -> None:
        """Stop returning records from these partitions (default: all assigned partitions) until they are
        resumed.
        """
        self._core.pause(partitions)

    @exclusive(needs_assignment=True)
    def resume(self, *partitions: PartitionNames) -> None:
        """Resume returning records from these partitions (default: all assigned partitions)."""
        self._core.resume(partitions)

    @exclusive(needs_assignment=True)
    def lag(self) -> dict[TopicPartition, int]:
        """Return the number of offsets between the consumer's position and the end of each partition.

        This can be more than the number of unread records, because transaction markers, aborted records, and
        records that compaction has removed have offsets too.
        """
        return self._perform(self._core.lag())

    def close(self) -> None:
        """Stop reading, and leave the group.

        Any thread may call this method. A waiting poll raises Closed, and an iteration ends.

        Positions are committed only with ``auto_commit``, and not if an exception ends the consumer's
        ``with`` block. The last poll, or an iterator's current record, stays uncommitted in these cases, and
        a warning is logged:

        - An exception other than ``SystemExit(0)`` has become active since the poll, as in a ``finally``
          block after Ctrl-C.
        - A signal handler has called this method or ``sys.exit``.
        - Another thread or task calls this method before the function that polled has returned.

        To close without committing, call :meth:`seek_to_committed` first.

        ``on_revoked`` is called first, unless another thread is using the consumer.

        Raises:
            Whatever ``on_revoked`` raises. The consumer is still closed.
        """
        try:
            if self._usable and self._core.rebalance is not None:
                self._revoke_all()
        finally:
            if self._begin_close():
                self._io.call(self._dependents.close(self._core))

    def _end(self) -> None:
        """Mark the consumer as closed at process exit. See
        :class:`raftlog.client.cluster.process_client.Closable`.
        """
        self._begin_close()  # the ProcessClient closes the core afterwards

    def _about(self) -> str:
        return self._core.about()

    def _revoke_all(self) -> None:
        """Give up all partitions. If the consumer is being used, only commit its finished records."""
        rebalance = self._core.in_group
        assignment = self._assignment
        use = self._use
        thread = get_ident()
        # The consumer is in use if another thread is inside a call, or if this call comes from a signal
        # handler or a callback while records are being taken or partitions are moving.
        is_in_use = use.user is not None and (
            use.user != thread or assignment.positions_before_take is not None or rebalance.in_progress
        )
        if is_in_use:
            self._perform(rebalance.commit_finished())
            return

        is_reentrant = use.user == thread
        try:
            self._enter(thread)
            restore_after_interrupt(assignment, is_reentrant=is_reentrant)
            self._perform_one(Rebalance(rebalance, rebalance.revoke_all()))
        except ConcurrentUse:
            # Another thread has just entered the consumer, or is iterating over it. Between two records, an
            # iterator is not inside a call, so the check above misses it.
            pass
        finally:
            if not is_reentrant and use.user == thread:
                use.user = None

        # The assignment is still open if ``revoke_all`` could not run. This call stands outside the
        # ``except`` block, because ``commit_finished`` takes an active exception for a failure of the
        # program, and then commits nothing.
        if not assignment.closed:
            self._perform(rebalance.commit_finished())

    def __enter__(self) -> Self:
        self._check_open()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None and self._core.rebalance is not None:
            self._core.rebalance.auto_commits = False  # the last records may not have been processed
        self.close()

    def __del__(self) -> None:
        if getattr(self, "_usable", False) and hasattr(self, "_use"):
            self._io.call_soon(self._dependents.close_soon, self._core)


class Records(Iteration, Iterator[Record]):
    """The iterator that :meth:`Consumer.records` returns."""

    __slots__ = ("_consumer",)

    def __init__(self, consumer: Consumer, until: object, idle_timeout: float | None) -> None:
        super().__init__(consumer._core, consumer._use, until, idle_timeout)
        self._consumer = consumer

    def __next__(self) -> Record:
        assignment = self._assignment
        this_iterator = self._weak_self
        while True:
            partition = assignment.current
            index = partition.cursor
            if assignment.reader is this_iterator and index < partition.unchecked_until_index:
                record: Record = partition.decoded[index]
                if self._deserializes:
                    record = self._core.deserialized(record)
                    if assignment.current is not partition or partition.cursor != index:
                        continue  # the deserializer, or a signal handler, has moved the position
                # Hand the record over. No call may follow, or Ctrl-C could lose it.
                partition.cursor = index + 1
                return record
            self._wait()

    def send(self, _value: object, /) -> Record:
        """Return the next record. Ray resumes a generator task with this method, also inside ``yield
        from``.
        """
        return next(self)

    def _wait(self) -> None:
        """Wait for the next records.

        Raises:
            StopIteration: The iteration has ended.
        """
        if self._has_ended():
            raise StopIteration

        consumer = self._consumer
        use = self._use
        thread = get_ident()
        # A closed consumer raises Closed for a new iterator, but only ends an iteration that has begun.
        if not self._has_begun:
            consumer._check_open()
        is_reentrant = use.user == thread
        has_records = False

        try:
            consumer._enter(thread)
            restore_after_interrupt(self._assignment, is_reentrant=is_reentrant)
            self.user = thread
            # Register this iterator, by a weak reference, so that other threads are rejected between its
            # records too.
            use.iteration = self._weak_self
            if self._core.config.auto_commit:
                # Note who is iterating, so that ``auto_commit`` can later tell whether the last record was
                # processed or its processing was interrupted.
                caller_of_next = sys._getframe(1).f_back
                self._core.in_group.stop_watcher.note_poller(caller_of_next)
            has_records = consumer._perform(self._wait_for_records())
        except Closed:
            self._is_over = True
        finally:  # no function calls here, so that Ctrl-C cannot interrupt the cleanup
            if not is_reentrant and use.user == thread:
                use.user = None
            if not has_records and use.iteration is self._weak_self:
                use.iteration = None

        if not has_records:
            raise StopIteration

    def close(self) -> None:
        """End the iteration. Dropping the iterator does the same."""
        self._end()
