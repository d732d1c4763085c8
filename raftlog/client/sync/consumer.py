"""The blocking consumer: how a thread uses and waits for ``client.consumer``.

Records are taken and decoded on the caller's thread. The I/O thread only fetches them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime
from functools import partial, wraps
from threading import get_ident
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Final, Generic, Literal, ParamSpec, Self, TypeVar

from raftlog.client.cluster.handle import Handle
from raftlog.client.cluster.process_client import ProcessClient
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
from raftlog.config import ConsumerConfig
from raftlog.errors import Closed, ConcurrentUse
from raftlog.record.types import Record, TopicPartition
from raftlog.record.value_types import ValueT

if TYPE_CHECKING:
    import pyarrow as pa

T = TypeVar("T")
P = ParamSpec("P")

FOREVER_S: Final = 3600.0
"""A wait without a timeout ends after so long and begins again, so that Ctrl-C is never held up for good."""


def exclusive(
    *, joins: bool = False, while_taking: bool = False
) -> Callable[[Callable[Concatenate[Consumer, P], T]], Callable[Concatenate[Consumer, P], T]]:
    """Decorates a method of the consumer that only one thread may call at a time.

    Args:
        joins: the method needs the partitions that the group has assigned, and waits for the first ones.
        while_taking: a signal handler may call the method while a poll that it has interrupted takes records.
    """

    def decorate(method: Callable[Concatenate[Consumer, P], T]) -> Callable[Concatenate[Consumer, P], T]:
        @wraps(method)
        def call(self: Consumer, /, *args: P.args, **kwargs: P.kwargs) -> T:
            self._check_open()
            use, me = self._use, get_ident()
            was_inside = use.user == me
            try:
                self._enter(me)
                restore_after_interrupt(
                    self._core.assignment, was_inside=was_inside, while_taking=while_taking
                )
                if joins:
                    self._perform(self._core.join())
                return method(self, *args, **kwargs)
            finally:  # nothing is called here
                if not was_inside and use.user == me:
                    use.user = None

        return call

    return decorate


class Consumer(Handle, Generic[ValueT]):
    """Reads records. Made by :meth:`raftlog.Log.consumer`.

    One thread may use it at a time; any thread may call ``close``. A partition is named ``(topic, number)``.
    A method that takes several accepts them one after another or in a list."""

    def __init__(
        self,
        owner: object,
        client: ProcessClient,
        topics: Sequence[str],
        config: ConsumerConfig,
    ) -> None:
        super().__init__("consumer")
        self._owner = owner  # the Log closes its connections when it is garbage-collected
        io = self._io = client.io
        self._dependents = client.cluster.dependents
        self._core = ConsumerCore(client.cluster, config, topics, io.loop, io.loop.call_soon_threadsafe)
        self._assignment = self._core.assignment
        self._use = ExclusiveUse()
        io.call(self._core.start())
        self._dependents.add(self._core)

    def poll(self, timeout: float = 1.0, max_records: int | None = None) -> list[Record[ValueT]]:
        """Return the next records as soon as there are any, or none after ``timeout`` seconds.

        In a group, partitions are taken over and given up during this call.

        Args:
            timeout: seconds; 0: do not wait.
            max_records: at most so many; default ``max_poll_records``.

        Raises:
            Whatever a rebalance callback raises.
            StaleMember: the partitions of these records went to another member. Only with auto commit.
            DeserializationError: the record at the position cannot be deserialised; seek past it.
            OffsetOutOfRange, LogTruncated: the log has no record at the position any more.
            CorruptBatch, CorruptFrame: the next records are damaged.
            UnknownTopic: the topic was deleted.
            ConcurrentUse: another thread is using this consumer.
            Closed: the consumer is closed, or another thread has closed it during this call.
        """
        core, held, use, me = self._core, self._assignment, self._use, get_ident()
        records_max = core.config.max_poll_records if max_records is None else check_count(max_records)
        was_inside = use.user == me
        try:
            taken = self._take(me, was_inside, timeout, partial(core.take, records_max))
            held.undo = None  # now the caller has them: nothing is called from here on
            return taken
        finally:
            if not was_inside and use.user == me:
                use.user = None

    def poll_arrow(self, timeout: float = 1.0, max_records: int = ARROW_RECORDS) -> pa.Table:
        """As :meth:`poll`, but returns a ``pyarrow.Table`` with the columns key, value (binary), topic,
        partition, offset, timestamp (milliseconds, UTC; null if a producer gave none) and headers (lists of
        pairs).

        This takes little time per record if batches are large. The table has a chunk for each batch that was
        read, and no rows if no record came. Needs ``raftlog[data]``. Calls may alternate with :meth:`poll`.

        Args:
            timeout: seconds; 0: do not wait.
            max_records: at most so many rows.

        Raises:
            ConfigError: pyarrow is not installed, or the consumer has a ``value_deserializer``: columns hold
                values as bytes.
            And as :meth:`poll`.
        """
        use, me = self._use, get_ident()
        was_inside = use.user == me
        try:
            take = partial(self._core.take_columns, check_count(max_records))
            table = self._take(me, was_inside, timeout, take).table()
            self._assignment.undo = None  # now the caller has it: nothing is called from here on
            return table
        finally:
            if not was_inside and use.user == me:
                use.user = None

    def _take(self, me: int, was_inside: bool, timeout: float, take: Callable[[], T]) -> T:
        """What ``take`` returns, as soon as that is not empty. The caller is the consumer's user then, and
        has to set ``assignment.undo`` to None when it hands the records out."""
        deadline = Deadline(timeout if type(timeout) is float else check_timeout(timeout))
        if not self._usable:
            self._check_open()
        self._enter(me)
        core, held = self._core, self._assignment
        if held.undo is not None:
            restore_after_interrupt(held, was_inside=was_inside)
        if core.config.auto_commit:
            self._perform(core.commit_processed())
        while True:
            seen = core.arrivals
            if held.reader is not None or held.stop_offsets is not core.poll_stop_offsets:
                held.begin_reading(None, core.poll_stop_offsets)
            if core.may_need_update and core.needs_update:
                self._perform(core.update_assignment())
            taken = take()
            if taken and core.config.enable_auto_commit:
                self._perform(core.in_group.commit_taken())
            if taken or deadline.over():
                return taken
            held.undo = None  # nothing was taken
            block_until(partial(core.when_arrived, seen), deadline.left())

    def _enter(self, me: int) -> None:
        use = self._use
        if use.iteration is not None:
            iteration = use.iteration()
            if iteration is not None and iteration.user != me:
                raise ConcurrentUse("another thread iterates over this consumer: give each thread its own")
        use.enter(me)

    def _perform(self, actions: Actions[T]) -> T:
        """Carry out actions, one after another, and return what their generator returns."""
        try:
            action = next(actions)
            while True:
                try:
                    result = self._carry_out(action)
                except BaseException as error:  # noqa: BLE001  the generator decides what it means
                    action = actions.throw(error)
                else:
                    action = actions.send(result)
        except StopIteration as end:
            returned: T = end.value
            return returned
        finally:
            actions.close()

    def _carry_out(self, action: Action) -> Any:
        match action:
            case Callback():
                return action()
            case Wait():
                timeout = FOREVER_S if action.timeout is None else action.timeout
                return block_until(action.register, timeout)
            case Rebalance():
                action.handler.in_progress = True
                try:
                    return self._perform(action.actions)
                finally:
                    action.handler.in_progress = False
            case _:
                return self._io.call(action)

    def __iter__(self) -> Iterator[Record[ValueT]]:
        """As :meth:`records` without arguments."""
        return self.records()

    def records(
        self, until: Literal["end"] | None = None, idle_timeout: float | None = None
    ) -> Iterator[Record[ValueT]]:
        """Iterate over the records, one by one.

        The iteration ends when the consumer is closed. If another thread closes it, records that auto commit
        has committed already are still returned. An exception that interrupts ``next``, such as Ctrl-C, does
        not end the iteration.

        Args:
            until: "end": stop where the partitions end when the first record is asked for; partitions that
                are assigned later, where they end then. A member of a group first waits for its share, which
                other members may have to give up. If there are more members than partitions, the share may be
                nothing, and the iteration ends at once. None: go on for ever.
            idle_timeout: stop when no record has come for so many seconds.

        Raises:
            ConfigError: ``until`` is something else.
            And as :meth:`poll`, except for Closed.
        """
        return Records(self, until, idle_timeout)

    def assignment(self) -> list[TopicPartition]:
        """The partitions that this consumer reads, in order. In a group this waits until the first ones are
        assigned. Any thread may call it."""
        if self._usable:
            self._perform(self._core.wait_for_assignment())
        return self._core.assigned()

    @exclusive(joins=True)
    def position(self, partition: PartitionName) -> int:
        """The offset of the next record that this consumer will return."""
        return self._perform(self._core.position(partition))

    @exclusive(joins=True)
    def seek(self, partition: PartitionName, offset: int) -> None:
        """Continue at an offset. Whether it exists shows at the next poll (see ``auto_offset_reset``)."""
        self._core.seek(partition, offset)

    @exclusive(joins=True)
    def seek_to_beginning(self, *partitions: PartitionNames) -> None:
        """Continue at the first record of these partitions, or of all."""
        self._core.seek_to_beginning(partitions)

    @exclusive(joins=True)
    def seek_to_end(self, *partitions: PartitionNames) -> None:
        """Continue behind the last record of these partitions, or of all, so that only new records come.

        The offset is looked up when it is needed; :meth:`position` needs it.
        """
        self._core.seek_to_end(partitions)

    @exclusive(joins=True)
    def seek_to_time(self, timestamp: int | datetime, *partitions: PartitionNames) -> None:
        """Continue at the first record of that time or later, in these partitions or in all; at the end if
        there is none.

        Args:
            timestamp: milliseconds since the epoch, or an aware datetime.
        """
        self._perform(self._core.seek_to_time(timestamp, partitions))

    @exclusive(joins=True)
    def seek_to_committed(self, *partitions: PartitionNames) -> None:
        """Continue at the offsets that the group has committed, in these partitions or in all. Records that
        were returned since then come again.

        Raises:
            ConfigError: the consumer has no group.
        """
        self._core.in_group.seek_to_committed(partitions)

    @exclusive(while_taking=True)
    def commit(
        self, offsets: Mapping[PartitionName, Offset] | None = None, timeout: float = LOOKUP_TIMEOUT_S
    ) -> None:
        """Commit offsets, and return when they are durable.

        Args:
            offsets: partition -> offset of the next record to read, or (that, metadata). It is not checked
                whether there is such a record; that shows when reading begins there (see
                ``auto_offset_reset``). None: commit the positions behind all records that this consumer has
                returned. Then partitions that the group has revoked are given up.
            timeout: seconds.

        Raises:
            StaleMember: partitions went to another member, which reads from the offsets that were committed
                before. Drop what you have of their records, and continue to poll.
            ConfigError: the consumer has no group, or these are no offsets.
            RequestTimeout, ConnectionLost: the offsets may have been committed; commit again.
        """
        self._perform(self._core.in_group.commit(offsets, check_timeout(timeout)))
        if offsets is None:
            self._perform(self._core.update_assignment())

    @exclusive(while_taking=True)
    def committed(self, partition: PartitionName) -> int | None:
        """The offset that the group has committed of a partition, which may be another member's. None: there
        is none.

        Raises:
            UnstableOffsets: a transaction is about to commit one, and does not end.
        """
        found = self._io.call(self._core.in_group.committed(partition))
        return None if found is None else found.offset

    @exclusive(while_taking=True)
    def committed_metadata(self, partition: PartitionName) -> str | None:
        """The metadata that was committed with that offset. None: there is no offset."""
        found = self._io.call(self._core.in_group.committed(partition))
        return None if found is None else found.metadata

    @property
    def member(self) -> MemberIdentity:
        """Who this consumer is in its group now. Raises ConfigError if it has no group."""
        return self._core.in_group.member.identity

    @exclusive(while_taking=True)
    def positions_for_commit(self) -> dict[TopicPartition, tuple[int, int]]:
        """What :meth:`Transaction.send_offsets` commits: each partition's position, and the leader epoch of
        the record before it.

        Raises:
            StaleMember: partitions went to another member.
            ConfigError: the consumer has no group.
        """
        return self._core.in_group.positions()

    @exclusive(joins=True)
    def pause(self, *partitions: PartitionNames) -> None:
        """Return no records of these partitions, or of any, until they are resumed."""
        self._core.pause(partitions)

    @exclusive(joins=True)
    def resume(self, *partitions: PartitionNames) -> None:
        """Return records of these partitions, or of all, again."""
        self._core.resume(partitions)

    @exclusive(joins=True)
    def lag(self) -> dict[TopicPartition, int]:
        """How many records each partition has from the position on."""
        return self._perform(self._core.lag())

    def close(self) -> None:
        """Stop reading, and leave the group. Any thread may call this. A poll that is waiting raises Closed,
        and an iteration ends. Positions are committed only with ``auto_commit``, and not if an exception ends
        the consumer's ``with`` block.

        ``on_revoked`` is called first, unless another thread is using the consumer.

        Raises:
            Whatever ``on_revoked`` raises. The consumer is closed all the same.
        """
        try:
            if self._usable and self._core.rebalance is not None:
                self._revoke_all()
        finally:
            if self._begin_close():
                self._io.call(self._dependents.close(self._core))

    def _end(self) -> None:
        """See :class:`raftlog.client.cluster.process_client.Closable`."""
        self._begin_close()  # the client closes the core

    def _about(self) -> str:
        return self._core.about()

    def _revoke_all(self) -> None:
        """Give up all partitions, unless the consumer is being used."""
        rebalance, held, use, me = self._core.in_group, self._assignment, self._use, get_ident()
        if use.user is not None and (use.user != me or held.undo is not None or rebalance.in_progress):
            return
        was_inside = use.user == me
        try:
            self._enter(me)
            restore_after_interrupt(held, was_inside=was_inside)
            self._carry_out(Rebalance(rebalance, rebalance.revoke_all()))
        except ConcurrentUse:
            return
        finally:
            if not was_inside and use.user == me:
                use.user = None

    def __enter__(self) -> Self:
        self._check_open()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None and self._core.rebalance is not None:
            self._core.rebalance.auto_commits = False  # the records in hand were not processed
        self.close()

    def __del__(self) -> None:
        if getattr(self, "_usable", False) and hasattr(self, "_use"):
            self._io.call_soon(self._dependents.close_soon, self._core)


class Records(Iteration, Iterator[Record]):
    """The iterator of :meth:`Consumer.records`."""

    __slots__ = ("_consumer",)

    def __init__(self, consumer: Consumer, until: object, idle_timeout: float | None) -> None:
        super().__init__(consumer._core, consumer._use, until, idle_timeout)
        self._consumer = consumer

    def __next__(self) -> Record:
        held, me = self._assignment, self._me
        while True:
            each = held.current
            at = each.cursor
            if held.reader is me and at < each.ready:
                record: Record = each.decoded[at]
                if self._deserializes:
                    record = self._core.deserialized(record)
                    if held.current is not each or each.cursor != at:
                        continue  # the deserializer, or a signal handler, has moved the position
                each.cursor = at + 1  # now the caller has it: nothing is called from here on
                return record
            self._wait()

    def _wait(self) -> None:
        """Wait for the next records.

        Raises:
            StopIteration: there are none.
        """
        if self._ends_here():
            raise StopIteration
        consumer, use, me = self._consumer, self._use, get_ident()
        if not self._has_begun:
            consumer._check_open()
        was_inside = use.user == me
        found = False
        try:
            consumer._enter(me)
            restore_after_interrupt(self._assignment, was_inside=was_inside)
            self.user, use.iteration = me, self._me
            found = consumer._perform(self._find())
        except Closed:
            self._is_over = True
        finally:  # nothing is called here
            if not was_inside and use.user == me:
                use.user = None
            if not found and use.iteration is self._me:
                use.iteration = None
        if not found:
            raise StopIteration

    def close(self) -> None:
        """End the iteration. Dropping the iterator does the same."""
        self._end()
