"""The asyncio consumer, a thin wrapper that lets a task drive and await the core in ``client.consumer``."""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from datetime import datetime
from functools import partial, wraps
from types import FrameType, TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Generic, Literal, ParamSpec, Self, TypeVar

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.cluster.handle import Handle
from raftlog.client.cluster.waiting import wait_until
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
from raftlog.client.consumer.stopping import when_called
from raftlog.config import ConsumerConfig
from raftlog.errors import Closed, ConcurrentUse
from raftlog.record.types import Record, TopicPartition
from raftlog.record.value_types import ValueT

if TYPE_CHECKING:
    import pyarrow as pa

T = TypeVar("T")
P = ParamSpec("P")


def exclusive(
    *, needs_assignment: bool = False
) -> Callable[
    [Callable[Concatenate[Consumer, P], Coroutine[Any, Any, T]]],
    Callable[Concatenate[Consumer, P], Coroutine[Any, Any, T]],
]:
    """Return a decorator for consumer methods that only one task may call at a time.

    Args:
        needs_assignment: Whether the method must first wait for the group's initial partition assignment.
    """

    def decorate(
        method: Callable[Concatenate[Consumer, P], Coroutine[Any, Any, T]],
    ) -> Callable[Concatenate[Consumer, P], Coroutine[Any, Any, T]]:
        @wraps(method)
        async def call(self: Consumer, /, *args: P.args, **kwargs: P.kwargs) -> T:
            use = self._use
            task = asyncio.current_task()
            # The task that is using the consumer may call it again, for example from a rebalance callback.
            # Only the outermost call releases the consumer.
            is_reentrant = use.user is task

            try:
                await self._enter(task, is_reentrant)
                if needs_assignment:
                    await self._perform(self._core.join())
                return await method(self, *args, **kwargs)
            finally:
                if not is_reentrant and use.user is task:
                    use.user = None

        return call

    return decorate


class Consumer(Handle, Generic[ValueT]):
    """The asyncio version of :class:`raftlog.Consumer`, created by :meth:`raftlog.aio.Log.consumer`.

    Only one task may use it at a time.
    """

    def __init__(self, cluster: ClusterClient, topics: Sequence[str], config: ConsumerConfig) -> None:
        super().__init__("consumer")
        loop = self._loop = asyncio.get_running_loop()
        self._core = ConsumerCore(
            cluster, config, topics, loop=loop, call_soon=loop.call_soon, clock=loop.time
        )
        self._assignment = self._core.assignment
        self._use = ExclusiveUse()

    def _note_poller(self, caller: FrameType | None) -> None:
        # While another call is in progress, this one will be rejected, and its caller will get no records.
        if self._core.config.auto_commit and self._use.user is None:
            self._core.in_group.stop_watcher.note_poller(caller)

    def _note_closer(self, caller: FrameType | None) -> None:
        if self._usable and self._core.config.auto_commit:
            self._core.in_group.stop_watcher.note_closer(caller)

    @when_called(_note_poller)
    async def poll(self, timeout: float = 1.0, max_records: int | None = None) -> list[Record[ValueT]]:
        """Return the next records, or an empty list on timeout. See :meth:`raftlog.Consumer.poll`."""
        core = self._core
        records_max = core.config.max_poll_records if max_records is None else check_count(max_records)
        taken = await self._poll(timeout, partial(core.take, records_max))
        # The records are handed over, so they must not be put back.
        self._assignment.positions_before_take = None
        return taken

    @when_called(_note_poller)
    async def poll_arrow(self, timeout: float = 1.0, max_records: int = ARROW_RECORDS) -> pa.Table:
        """Return the next records as an Arrow table. See :meth:`raftlog.Consumer.poll_arrow`."""
        take = partial(self._core.take_columns, check_count(max_records))
        columns = await self._poll(timeout, take)
        table = columns.table()
        # The records are handed over, so they must not be put back.
        self._assignment.positions_before_take = None
        return table

    @exclusive()
    async def _poll(self, timeout: float, take: Callable[[], T]) -> T:
        """Wait up to ``timeout`` seconds until ``take`` returns records, and return its result, which is
        empty after a timeout.

        The core never waits itself. Its methods yield the actions that need waiting, and ``_perform`` awaits
        them.
        """
        core = self._core
        assignment = self._assignment
        deadline = core.deadline(check_timeout(timeout))
        # A new poll implies that the user has processed the earlier records, so they may be committed.
        if core.config.auto_commit:
            await self._perform(core.commit_processed())

        while True:
            # Read the counter before taking records, so that the wait below notices any that arrive in
            # between.
            arrivals_before = core.arrival_count
            # Only an iterator passes itself as ``reader``. A poll passes None.
            assignment.begin_reading(reader=None, stop_offsets=core.poll_stop_offsets)
            if core.needs_update:
                await self._perform(core.update_assignment())

            records = take()
            # Unlike ``auto_commit``, this setting commits the records before the user gets them (at most
            # once).
            if records and core.config.commits_before_processing:
                await self._perform(core.in_group.commit_taken())
            if records:
                return records

            assignment.positions_before_take = None  # no records were taken, so there is nothing to put back
            if deadline.over():
                await asyncio.sleep(0)  # a task that polls in a loop must let other tasks run
                return records
            # Automatic commits happen only every few seconds, so one may fall due while this poll is waiting.
            if core.config.auto_commit:
                await self._perform(core.commit_processed())
            await wait_until(partial(core.when_arrived, arrivals_before), core.wait_s(deadline))

    def _check_open(self) -> None:
        super()._check_open()
        if asyncio.get_running_loop() is not self._loop:
            raise Closed("this consumer can only be used on the event loop that created it")

    async def _enter(self, task: object, is_reentrant: bool) -> None:
        self._check_open()
        self._use.enter(task)
        if not self._core.started:
            await self._core.start()
        restore_after_interrupt(self._assignment, is_reentrant=is_reentrant)

    async def _perform(self, actions: Actions[T]) -> T:
        """Perform each action that the generator yields, and return the generator's return value."""
        try:
            action = next(actions)
            while True:
                try:
                    result = await self._perform_one(action)
                except BaseException as error:  # noqa: BLE001  the generator decides what it means
                    action = actions.throw(error)
                else:
                    action = actions.send(result)
        except StopIteration as end:
            returned: T = end.value
            return returned
        finally:
            actions.close()

    async def _perform_one(self, action: Action) -> Any:
        """Carry out one action that the consumer's core has yielded, and return its result.

        An action is a user's callback, a wait for an event, the actions of a rebalance, or a plain awaitable.
        """
        match action:
            case Callback():
                result = action()
                if inspect.isawaitable(result):
                    return await result
                return result
            case Wait():
                return await wait_until(action.register, action.timeout)
            case Rebalance():
                action.handler.in_progress = True
                try:
                    return await self._perform(action.actions)
                finally:
                    action.handler.in_progress = False
            case _:
                return await action

    def __aiter__(self) -> AsyncIterator[Record[ValueT]]:
        """Iterate over the records until the consumer is closed."""
        self._note_poller(sys._getframe().f_back)
        return Records(self, until=None, idle_timeout=None)

    def records(
        self, until: Literal["end"] | None = None, idle_timeout: float | None = None
    ) -> AsyncIterator[Record[ValueT]]:
        """Iterate over the records. See :meth:`raftlog.Consumer.records`.

        A timeout around ``anext`` does not end the iteration.
        """
        self._note_poller(sys._getframe().f_back)
        return Records(self, until, idle_timeout)

    async def assignment(self) -> list[TopicPartition]:
        """Return the assigned partitions. See :meth:`raftlog.Consumer.assignment`."""
        if not self._core.started:
            await self._begin()
        if self._usable:
            await self._perform(self._core.wait_for_assignment())
        return self._core.assigned()

    @exclusive(needs_assignment=True)
    async def position(self, partition: PartitionName) -> int:
        """Return the offset of the next record. See :meth:`raftlog.Consumer.position`."""
        return await self._perform(self._core.position(partition))

    @exclusive(needs_assignment=True)
    async def seek(self, partition: PartitionName, offset: int) -> None:
        """Continue reading at an offset. See :meth:`raftlog.Consumer.seek`."""
        self._core.seek(partition, offset)

    @exclusive(needs_assignment=True)
    async def seek_to_beginning(self, *partitions: PartitionNames) -> None:
        """Continue reading at the first record. See :meth:`raftlog.Consumer.seek_to_beginning`."""
        self._core.seek_to_beginning(partitions)

    @exclusive(needs_assignment=True)
    async def seek_to_end(self, *partitions: PartitionNames) -> None:
        """Continue reading after the last record. See :meth:`raftlog.Consumer.seek_to_end`."""
        self._core.seek_to_end(partitions)

    @exclusive(needs_assignment=True)
    async def seek_to_time(self, timestamp: int | datetime, *partitions: PartitionNames) -> None:
        """Continue reading at a point in time. See :meth:`raftlog.Consumer.seek_to_time`."""
        await self._perform(self._core.seek_to_time(timestamp, partitions))

    @exclusive(needs_assignment=True)
    async def seek_to_committed(self, *partitions: PartitionNames) -> None:
        """Continue reading at the committed offsets. See :meth:`raftlog.Consumer.seek_to_committed`."""
        self._core.in_group.seek_to_committed(partitions)

    @exclusive()
    async def commit(
        self, offsets: Mapping[PartitionName, Offset] | None = None, timeout: float = LOOKUP_TIMEOUT_S
    ) -> None:
        """Commit offsets. See :meth:`raftlog.Consumer.commit`."""
        await self._perform(self._core.in_group.commit(offsets, check_timeout(timeout)))
        if offsets is None:
            await self._perform(self._core.update_assignment())

    @exclusive()
    async def committed(self, partition: PartitionName) -> int | None:
        """Return the group's committed offset, if any. See :meth:`raftlog.Consumer.committed`."""
        committed = await self._core.in_group.committed(partition)
        return None if committed is None else committed.offset

    @exclusive()
    async def committed_metadata(self, partition: PartitionName) -> str | None:
        """Return the committed offset's metadata. See :meth:`raftlog.Consumer.committed_metadata`."""
        committed = await self._core.in_group.committed(partition)
        return None if committed is None else committed.metadata

    @property
    def _member(self) -> MemberIdentity:
        """The consumer's current identity in its group."""
        return self._core.in_group.member.identity

    def _positions_for_commit(self) -> dict[TopicPartition, tuple[int, int]]:
        """Return the positions for a transaction to commit."""
        self._check_open()
        restore_after_interrupt(self._assignment, is_reentrant=self._use.user is asyncio.current_task())
        return self._core.in_group.positions()

    def _send_positions(self, positions: Positions, transaction: Transaction) -> None:
        self._core.in_group.sent_offsets.send(positions, transaction)

    @exclusive(needs_assignment=True)
    async def pause(self, *partitions: PartitionNames) -> None:
        """Stop returning records from these partitions. See :meth:`raftlog.Consumer.pause`."""
        self._core.pause(partitions)

    @exclusive(needs_assignment=True)
    async def resume(self, *partitions: PartitionNames) -> None:
        """Resume paused partitions. See :meth:`raftlog.Consumer.resume`."""
        self._core.resume(partitions)

    @exclusive(needs_assignment=True)
    async def lag(self) -> dict[TopicPartition, int]:
        """Return the lag of each assigned partition. See :meth:`raftlog.Consumer.lag`."""
        return await self._perform(self._core.lag())

    @when_called(_note_closer)
    async def close(self) -> None:
        """Stop reading and leave the group. Any task may call this. See :meth:`raftlog.Consumer.close`."""
        try:
            if self._usable and self._core.rebalance is not None:
                await self._revoke_all()
        finally:
            if self._begin_close():
                await self._core.close()

    def _about(self) -> str:
        return self._core.about()

    async def _revoke_all(self) -> None:
        """Give up all partitions. If the consumer is being used, only commit its finished records."""
        rebalance = self._core.in_group
        use = self._use
        task = asyncio.current_task()
        if use.user is not None and (use.user is not task or rebalance.in_progress):
            await self._perform(rebalance.commit_finished())
            return

        is_reentrant = use.user is task
        use.user = task
        try:
            restore_after_interrupt(self._assignment, is_reentrant=is_reentrant)
            await self._perform_one(Rebalance(rebalance, rebalance.revoke_all()))
        finally:
            if not is_reentrant:
                use.user = None

    @exclusive()
    async def _begin(self) -> None:
        pass

    async def __aenter__(self) -> Self:
        await self._begin()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None and self._core.rebalance is not None:
            self._core.rebalance.auto_commits = False  # the last records may not have been processed
        await self.close()


class Records(Iteration, AsyncIterator[Record]):
    """The iterator that :meth:`Consumer.records` returns."""

    __slots__ = ("_consumer",)

    def __init__(self, consumer: Consumer, until: object, idle_timeout: float | None) -> None:
        super().__init__(consumer._core, consumer._use, until, idle_timeout)
        self._consumer = consumer

    async def __anext__(self) -> Record:
        assignment = self._assignment
        this_iterator = self._weak_self
        while True:
            partition = assignment.current
            index = partition.cursor
            if assignment.reader is this_iterator and index < partition.unchecked_until_index:
                record: Record = partition.decoded[index]
                if self._deserializes:
                    record = self._core.deserialized(record)
                partition.cursor = index + 1
                return record
            await self._wait()

    async def _wait(self) -> None:
        """Wait for the next records.

        Raises:
            StopAsyncIteration: The iteration has ended.
        """
        if self._has_ended():
            raise StopAsyncIteration

        consumer = self._consumer
        use = self._use
        task = asyncio.current_task()
        # A closed consumer raises Closed for a new iterator, but only ends an iteration that has begun.
        if not self._has_begun:
            consumer._check_open()
        self._check_no_other_task_iterates(task)

        is_reentrant = use.user is task
        has_records = False
        try:
            await consumer._enter(task, is_reentrant)
            self.user = task
            # Register this iterator, by a weak reference, so that other tasks notice it.
            use.iteration = self._weak_self
            if self._core.config.auto_commit:
                # Note who is iterating, so that ``auto_commit`` can later tell whether the last record was
                # processed or its processing was interrupted.
                caller_of_anext = sys._getframe(1).f_back
                self._core.in_group.stop_watcher.note_awaiting_poller(caller_of_anext)
            has_records = await consumer._perform(self._wait_for_records())
        except Closed:
            self._is_over = True
        finally:
            if not is_reentrant and use.user is task:
                use.user = None
            if not has_records and use.iteration is self._weak_self:
                use.iteration = None

        if not has_records:
            raise StopAsyncIteration

    def _check_no_other_task_iterates(self, task: object) -> None:
        """Raise ConcurrentUse if another task's iterator holds the consumer.

        An iterator holds the consumer between its records, until it ends or its task is done.
        """
        other_iterator = self._use.present_iteration()
        is_another_task_iterating = (
            other_iterator is not None
            and other_iterator is not self
            and other_iterator.user is not task
            and not other_iterator.user.done()
        )
        if is_another_task_iterating:
            raise ConcurrentUse(
                "another task is iterating over this consumer: give each task its own consumer"
            )

    async def aclose(self) -> None:
        """End the iteration. Dropping the iterator does the same."""
        self._end()
