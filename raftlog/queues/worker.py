"""Hands the tasks that a process has fetched to the threads that process them.

Each thread or asyncio task has a receiver (:class:`TaskReceiver`), which gets tasks in chunks. A chunk holds
about 10 ms of work, estimated from the durations of recent tasks, and about 50 ms of work is fetched per
request. If a task takes longer than expected, the tasks queued behind it are released. Short tasks therefore
need few requests, and a long task does not hold up others while another process is idle.
"""

import asyncio
import logging
import math
from collections import OrderedDict, deque
from operator import attrgetter
from typing import Final, Protocol
from weakref import ref

from raftlog.client.cluster.metadata_cache import TopicView
from raftlog.errors import Closed, ConfigError, CorruptBatch, RaftlogError
from raftlog.model.runs import Runs
from raftlog.model.task_records import due_ms, priority_of
from raftlog.net.rpc_queues import TakenTasks, TakeTasksResponse
from raftlog.queues.context import QueueContext
from raftlog.queues.fetcher import TaskFetcher
from raftlog.queues.leased_records import LeasedRecords
from raftlog.queues.leases import Leases
from raftlog.queues.open_tasks import BACKLOG_CHECK_INTERVAL_S
from raftlog.queues.receiver import CHUNK_MAX, TaskChunk, TaskReceiver
from raftlog.queues.task import ACTIVE, FETCHED, STARTED, Task
from raftlog.record.frame import FRAME_HEADER_BYTES, FrameKind, iter_frames

log = logging.getLogger("raftlog.client")

STUCK_CHECK_INTERVAL_S: Final = 0.1
"""The interval between checks for threads that are stuck on a slow task.

The tasks that were prefetched for such a thread are taken back after at most two intervals.
"""
_SURPLUS_FACTOR: Final = 10
"""A worker releases the tasks that it does not need once they exceed this multiple of the number that it
wants to prefetch.

The factor applies only while the brokers have enough tasks for all workers. Otherwise it is 1.
"""
_UNSETTLED_TASKS_WARNING_THRESHOLD: Final = 10_000
_PAUSE_MIN_S: Final = 0.001
_CANCELLED_MAX: Final = 10_000
_start_deadline: Final = attrgetter("_start_deadline")


class UnstartedTaskHandler(Protocol):
    """The callbacks that the worker calls for tasks that it will not start, for example to release or
    dead-letter them.
    """

    def release_unstarted(self, task: Task, delay_ms: int) -> None:
        """Release a task without counting an attempt."""

    def records_removed(self, partition: int, tasks: Runs, newest_term: int) -> None:
        """Acknowledge tasks whose records no longer exist."""

    def skip_reason(self, task: Task, *, has_timed_out: bool) -> RaftlogError | None:
        """Return why a task that has failed before must not start again, or None if it may."""

    def skip_unstarted(self, task: Task, reason: RaftlogError) -> None:
        """Dead-letter a task that must not start again."""

    def count_cancellation(self, task: Task) -> None:
        """Retry or dead-letter a task whose previous attempt in this worker was cancelled."""

    def worker_lost(self, worker: str) -> None:
        """Handle the loss of another worker, which may have left a transaction open."""


class Worker:
    """Distributes one process's tasks among its receivers, and decides how many more to fetch.

    All methods run on the event loop. ``owner`` is the object to which tasks report their outcomes. It also
    disposes of the tasks that this process will not start.
    """

    def __init__(self, context: QueueContext, topic: TopicView, owner: UnstartedTaskHandler) -> None:
        self.id: Final = context.cluster.runtime.random.randbytes(12).hex()
        self.leases: Final = Leases(context, topic, self.id, self._report)
        self.call_soon = context.call_soon

        self._context = context
        self._topic = topic
        self._ids = context.ids
        self._fetcher = TaskFetcher(context, topic, self)
        self._clock_s = context.cluster.runtime.clock_s
        self._unconfirmed_tasks: set[Task] = set()
        """Tasks that may already have been redelivered. They are withheld from receivers until their leader
        confirms that this worker still holds them.
        """
        self._backlog_timer: asyncio.TimerHandle | None = None
        """Timer that checks whether threads that were paused for holding too many unstarted tasks may get
        tasks again.
        """
        self._owner = owner
        self._loop = asyncio.get_running_loop()

        self._leased_records = LeasedRecords(self._topic.name)
        self._fetched_tasks: deque[Task] = deque()
        """Fetched tasks that have not been handed to a receiver yet."""
        self._receivers: dict[ref[TaskReceiver], None] = {}
        """Every receiver that has asked for tasks. This is not a WeakSet, because a thread that drops its
        receiver would modify the set during iteration.
        """
        # A *receiver* is a thread or asyncio task that processes tasks. These are waiting for more.
        self._waiting: dict[TaskReceiver, None] = {}
        self._cancelled_tasks: OrderedDict[tuple[int, int], None] = OrderedDict()
        """The partitions and offsets of the tasks that were passed to :meth:`note_cancelled`."""

        self._is_closed = False
        self._is_stopped = False
        self._is_leaving = False
        # This is set while too many bytes of results are waiting to be written. No task starts meanwhile.
        self._has_too_many_unwritten_results = False
        self._pause_timer: asyncio.TimerHandle | None = None
        """Ends the pause during which no task starts, because all calls are failing."""
        self._has_warned_of_unsettled = False
        self._stuck_timer: asyncio.TimerHandle | None = None
        """Timer that checks for threads that are stuck on a slow task, in order to take back their prefetched
        tasks.
        """

    # -- receivers -------------------------------------------------------------------------------------------

    def ask(self, receiver: TaskReceiver) -> None:
        """Register that a receiver (a thread or asyncio task) is waiting for tasks, and hand it some as soon
        as there are any.
        """
        # The receiver could not announce the start of its next task. Take its tasks back, so that the leader
        # first confirms that this worker still holds them.
        if receiver.chunk.needs_confirmation:
            self._requeue_front(receiver.chunk.take_back())
        if receiver.chunk.at < len(receiver.chunk.tasks) or receiver.error is not None:
            # The receiver already has tasks or an error, because its previous wait was interrupted before it
            # saw them.
            receiver.wake()
            return
        if self._is_closed:
            receiver.error = Closed("the queue is closed")
            receiver.wake()
            return
        if self._is_stopped:
            receiver.wake()
            return
        if self._context.failures.error is not None:
            receiver.error = self._context.failures.error
            receiver.wake()
            return

        # The receiver may have belonged to the worker of a deleted topic with the same name.
        receiver._worker = self
        receiver.finish_chunk(self._loop.time())
        # The receiver holds too many unstarted tasks to get more, so check again shortly.
        if not receiver.allowed_count and self._backlog_timer is None:
            self._backlog_timer = self._loop.call_later(BACKLOG_CHECK_INTERVAL_S, self._check_backlog_limits)

        self._receivers[ref(receiver)] = None
        self._waiting[receiver] = None
        self._hand_out()
        self._fetcher.update()

    def _check_backlog_limits(self) -> None:
        self._backlog_timer = None
        held_back = [receiver for receiver in self._waiting if not receiver.allowed_count]
        for receiver in held_back:
            receiver.finish_chunk(self._loop.time())
        if any(receiver.allowed_count for receiver in held_back):
            self._hand_out()
            self._fetcher.update()
        if not all(receiver.allowed_count for receiver in held_back):
            self._backlog_timer = self._loop.call_later(BACKLOG_CHECK_INTERVAL_S, self._check_backlog_limits)

    def cancel_wait(self, receiver: TaskReceiver) -> None:
        """Remove a receiver from those waiting for tasks."""
        self._waiting.pop(receiver, None)
        self._fetcher.update()

    def forget(self, receiver: TaskReceiver) -> None:
        """Stop prefetching for a receiver that has ended. It may not be garbage-collected for a long time."""
        self._receivers.pop(ref(receiver), None)
        self.cancel_wait(receiver)

    @property
    def chunk_max(self) -> int:
        """The maximum number of tasks that a receiver gets at once (a chunk).

        The limit is 1 in two cases. If the queue has no retries, a crash could use up the only attempt of
        every task in the chunk, even of those that never started. If the queue has a rate limit, tasks must
        start as soon as they are delivered.
        """
        config = self._context.config
        return CHUNK_MAX if config.retries != 0 and not (config.rate_limit or config.key_rate_limit) else 1

    @property
    def is_outdated(self) -> bool:
        """Whether the topic was deleted."""
        return self._topic.partitions[0].deleted

    @property
    def has_waiters(self) -> bool:
        """Whether any receiver is waiting for tasks."""
        return bool(self._waiting)

    def put_back(self, chunk: TaskChunk) -> None:
        """Take back the unstarted tasks of a receiver that has gone away, and offer them to the other
        receivers.
        """
        if self._is_closed:
            return
        self._requeue_front(chunk.take_back())
        self._hand_out()
        self._give_back_surplus()

    def hold(self, *, is_full: bool) -> None:
        """Pause or resume taking tasks. ``is_full`` is True while the task results that are waiting to be
        written use too much memory.
        """
        if is_full != self._has_too_many_unwritten_results:
            self._has_too_many_unwritten_results = is_full
            if is_full:
                self._take_back_all_chunks()
            self._hand_out()
            self._give_back_surplus()
            self._fetcher.update()

    def follow_failures(self) -> None:
        """Pause or resume taking tasks, or stop at ``failures_max``, as the worker's failures now require."""
        if self._is_closed:
            return
        failures = self._context.failures
        was_paused = self._pause_timer is not None
        if self._pause_timer is not None:
            self._pause_timer.cancel()
            self._pause_timer = None
        if (pause_s := failures.paused_until - self._clock_s()) > 0:
            self._pause_timer = self._loop.call_later(max(pause_s, _PAUSE_MIN_S), self.follow_failures)

        if self._pause_timer is not None or failures.error is not None:
            self._take_back_all_chunks()
        elif not was_paused:
            return
        if failures.error is not None:
            self.fail(failures.error)
        self._hand_out()
        self._give_back_surplus()
        self._fetcher.update()

    @property
    def _starts_nothing(self) -> bool:
        """Whether no task may start for now, because of unwritten results, failures or SIGTERM."""
        return (
            self._has_too_many_unwritten_results
            or self._is_leaving
            or self._pause_timer is not None
            or self._context.failures.error is not None
        )

    def interrupt(self, receiver: TaskReceiver, error: RaftlogError) -> None:
        """Make one receiver raise an error instead of starting its next task."""
        if self._is_closed:
            return
        receiver.error = receiver.error or error
        self.cancel_wait(receiver)
        self.put_back(receiver.chunk)
        receiver.wake()

    def stop(self) -> None:
        """Stop taking tasks, release the unstarted ones, and wake all waiting receivers without giving them
        any.
        """
        self._is_stopped = True
        self._take_back_all_chunks()
        waiting, self._waiting = self._waiting, {}
        for receiver in waiting:
            receiver.wake()
        self._give_back_surplus()
        self._fetcher.update()

    def _take_back_all_chunks(self) -> None:
        """Take back the tasks that were handed to receivers, but have not been started."""
        for receiver_ref in list(self._receivers):
            if (receiver := receiver_ref()) is not None:
                self._requeue_front(receiver.chunk.take_back())

    def resume(self) -> None:
        """Undo :meth:`stop`."""
        self._is_stopped = False

    def note_cancelled(self, task: Task) -> None:
        """Remember that a task was released because its asyncio task was cancelled.

        A cancellation is either the end of the program, which must cost no attempt, or a timeout around the
        task, which must. If this worker asks for tasks again and gets the same one, it was not the end.
        """
        self._cancelled_tasks[task.partition, task.offset] = None
        if len(self._cancelled_tasks) > _CANCELLED_MAX:  # other workers have received the oldest ones
            self._cancelled_tasks.popitem(last=False)

    def _hand_out(self) -> None:
        """Distribute the fetched tasks evenly among the receivers that are waiting."""
        if self._starts_nothing:
            return

        ready = self._fetched_tasks
        for receiver in list(self._waiting):
            if not ready:
                return
            even_share = math.ceil(len(ready) / len(self._waiting))
            tasks = self._pop_ready_tasks(min(receiver.chunk_size, even_share))
            if not tasks:
                continue

            if self._needs_confirmation(tasks):
                # These tasks have waited so long that their leader may have redelivered them.
                if self._unconfirmed_tasks:  # Wait for the confirmation that is already in flight.
                    ready.extendleft(reversed(tasks))
                    return
                self._request_confirmation(tasks)
            else:
                del self._waiting[receiver]
                self._hand_to_receiver(receiver, tasks)
                # Tasks are now queued behind others, so check later whether they are stuck behind a slow one.
                if self._stuck_timer is None and (len(tasks) > 1 or ready):
                    self._stuck_timer = self._loop.call_later(STUCK_CHECK_INTERVAL_S, self._check_for_stuck)

    def _request_confirmation(self, tasks: list[Task]) -> None:
        """Report these tasks as started, and withhold them until their leaders have confirmed that."""
        # Tasks that are already reported as started need no confirmation, and go back to the front.
        self._requeue_front([task for task in tasks if task._state is STARTED])
        self._unconfirmed_tasks.update(task for task in tasks if task._state is FETCHED)
        self.leases.reports.begin(tasks, self._on_leases_confirmed)

    def _pop_ready_tasks(self, count: int) -> list[Task]:
        """Remove and return up to ``count`` fetched tasks that may start. Dispose of the others on the
        way.
        """
        ready = self._fetched_tasks
        tasks: list[Task] = []
        while ready and len(tasks) < count:
            task = ready.popleft()
            if task.is_lost:
                continue
            if self._cancelled_tasks and (task.partition, task.offset) in self._cancelled_tasks:
                del self._cancelled_tasks[task.partition, task.offset]
                self._report([task])
                self._owner.count_cancellation(task)
            else:
                tasks.append(task)
        return tasks

    def _needs_confirmation(self, tasks: list[Task]) -> bool:
        """Return whether any of these tasks has waited so long that its leader may have taken it back."""
        now = self._clock_s()
        # The first comparison is only a quick check, for speed.
        return min(map(_start_deadline, tasks)) < now and any(
            task._state is FETCHED and task._start_deadline < now for task in tasks
        )

    def _hand_to_receiver(self, receiver: TaskReceiver, tasks: list[Task]) -> None:
        """Hand a list of tasks (a chunk) to a receiver, and report the first task to its leader as started.

        If this process has dedicated connections for start notifications, the receiver's thread reports each
        further task as it starts it. Otherwise all tasks are reported as started now.
        """
        partitions = {task.partition for task in tasks if task._state is FETCHED}
        can_mark: list[bool | None] = []
        if receiver.announces_starts and len(tasks) > 1:
            can_mark = [self.leases.marks.can_mark(partition) for partition in partitions]
        if None in can_mark:
            # A connection is still being opened. Hand out a single task, which needs no further reports.
            self._requeue_front(tasks[1:])
            del tasks[1:]

        is_reported_by_receiver = bool(can_mark) and all(can_mark)
        self._report(tasks[:1] if is_reported_by_receiver else tasks)
        receiver.give(tasks, self.leases.marks.begin if self.leases.marks.is_used else None)

    def _report(self, tasks: list[Task]) -> None:
        self.leases.reports.begin(tasks, self._on_start_reported)

    def _on_start_reported(self, tasks: list[Task], refused: Runs | None) -> None:
        if refused is None:  # the report failed
            self._fetcher.claim_again(tasks[0].partition)
        elif refused:
            lost = [task.offset for task in tasks if task.offset in refused and task._state in ACTIVE]
            self.leases.lose(tasks[0].partition, Runs.of(lost))

    def _on_leases_confirmed(self, tasks: list[Task], refused: Runs | None) -> None:
        """Handle a partition leader's confirmation that this worker still holds these tasks.

        ``refused`` holds the offsets of the tasks that it no longer holds, or is None if the request failed.
        """
        self._unconfirmed_tasks.difference_update(tasks)
        if self._is_closed:
            return
        if refused is not None:
            self._on_start_reported(tasks, refused)
        else:
            for task in tasks:
                if not task.is_lost:
                    self._owner.release_unstarted(task, 0)
        self._requeue_front(tasks)
        self._hand_out()
        self._give_back_surplus()
        self._fetcher.update()

    def _check_for_stuck(self) -> None:
        """Take back tasks that are queued behind a slow one, and pass them to other receivers or workers."""
        self._stuck_timer = None
        if self._is_closed:
            return

        has_queued_tasks = False
        for receiver_ref in list(self._receivers):
            receiver = receiver_ref()
            if receiver is None or receiver in self._waiting:
                continue
            if receiver.is_stuck():
                self._requeue_front(receiver.chunk.take_back())
            has_queued_tasks |= receiver.chunk.at < len(receiver.chunk.tasks)

        self._hand_out()
        self._give_back_surplus()
        self._fetcher.update()
        if self._stuck_timer is None and (has_queued_tasks or self._fetched_tasks):
            self._stuck_timer = self._loop.call_later(STUCK_CHECK_INTERVAL_S, self._check_for_stuck)

    def _requeue_front(self, tasks: list[Task]) -> None:
        """Put these tasks at the front of the ready queue, so that they are handed out next."""
        self._fetched_tasks.extendleft(reversed([task for task in tasks if task._state in ACTIVE]))

    # -- fetching --------------------------------------------------------------------------------------------

    def demand(self) -> tuple[int, int, bool]:
        """Return how many more tasks this process wants, how many it aims to prefetch, and whether a request
        for tasks is worthwhile now.
        """
        room = self._wanted_count()
        ahead = self._prefetch_target()
        return room, ahead, any(receiver.allowed_count for receiver in self._waiting) or room > ahead // 2

    def _wanted_count(self) -> int:
        """Return how many more tasks this process wants. A negative number means that it has a surplus.

        Nothing is prefetched while the worker holds a task that may have crashed its previous worker.
        """
        if self._starts_nothing or self._is_stopped:
            return -len(self._fetched_tasks)
        wanted = sum(receiver.wanted for receiver in self._waiting)
        # Tasks that await their leader's confirmation will go to these receivers.
        for_waiting = max(wanted - len(self._unconfirmed_tasks), 0)
        return for_waiting + self._prefetch_target() - len(self._fetched_tasks)

    def _prefetch_target(self) -> int:
        if self.leases.held_failed_count or self._starts_nothing or self._is_stopped:
            return 0
        ahead = 0
        for receiver_ref in list(self._receivers):
            receiver = receiver_ref()
            if receiver is None:
                del self._receivers[receiver_ref]
            elif receiver not in self._waiting:
                ahead += receiver.prefetch_count
        return min(ahead, 2 * CHUNK_MAX)

    def _give_back_surplus(self) -> None:
        """Release prefetched tasks that no receiver will start soon, so that other workers can take them.

        While the brokers still have tasks for other workers, only a large surplus is worth releasing.
        """
        if not self._fetched_tasks:
            return
        surplus = -self._wanted_count()
        factor = _SURPLUS_FACTOR if self._fetcher.has_more else 1
        if surplus > self._prefetch_target() * factor:
            for _ in range(surplus):
                self._owner.release_unstarted(self._fetched_tasks.pop(), 0)

    def receive(self, row: TakenTasks, frames: memoryview, start_deadline: float) -> None:
        """Decode the received batches, and create a task for each record that is leased to this worker.

        ``row`` describes the tasks of one partition, and ``frames`` holds their log entries. After
        ``start_deadline``, the leader may take back a task that has not started.
        """
        leased = Runs.unpack(row.tasks)
        failed_by_offset = dict(row.failed)
        held = self.leases.held.setdefault(row.partition, {})
        now_ms = self._context.now_ms()
        # A queue's *life* changes when it is reset, and labels its results.
        self.leases.queue_lives[row.partition] = row.life
        lost_workers = dict(row.lost_workers)
        timed_out = Runs.unpack(row.timed_out)
        received_offsets: list[int] = []
        term = -1

        # The inner loop runs for each task. For speed, it is not divided, and the task's fields are passed by
        # position.
        for header, position in iter_frames(frames):
            if header.kind != FrameKind.BATCH:
                continue
            term = header.term
            batch = frames[position + FRAME_HEADER_BYTES : position + header.length]
            try:
                records = self._leased_records.of(row.partition, batch, leased)
            except CorruptBatch as error:
                self._log_corrupt_batch(row.partition, error)
                continue

            received_offsets += [record.offset for record in records]
            for record in records:
                offset = record.offset
                failed_attempts = failed_by_offset.get(record.offset, 0)
                task = Task(
                    record.topic,
                    record.partition,
                    offset,
                    record.timestamp_ms,
                    record.key,
                    record.value,
                    record.headers,
                    failed_attempts,
                    is_suspect=row.is_suspect,
                    _term=term,
                    _owner=self._owner,
                    _ids=self._ids,
                    _start_deadline=start_deadline,
                    _state=FETCHED,
                )

                if failed_attempts:
                    task._lost_workers = lost_workers.get(offset, 0)

                # The task was redelivered before the leader confirmed the outcome of this worker's previous
                # attempt.
                if offset in held:
                    self.leases.lose(row.partition, Runs.of((offset,)))
                held[offset] = term, failed_attempts, ref(task)
                self.leases.held_failed_count += failed_attempts > 0

                # The task may not be due yet by this worker's clock, because the leader's can be ahead.
                wait_ms = self._due_ms_of(task) - now_ms if record.headers else 0
                if wait_ms > 0:
                    self._owner.release_unstarted(task, wait_ms)
                elif failed_attempts and (
                    reason := self._owner.skip_reason(task, has_timed_out=offset in timed_out)
                ):
                    # The task becomes a dead letter without running. Report it as started, because the leader
                    # redelivers unstarted tasks, and might do so while the dead letter is being written.
                    self.leases.reports.begin([task], self._on_start_reported)
                    self._owner.skip_unstarted(task, reason)
                else:
                    self._fetched_tasks.append(task)

        # Some leased offsets have no readable record, so acknowledge them without running anything.
        if len(received_offsets) < leased.size:
            self._owner.records_removed(row.partition, leased.without(Runs.of(received_offsets)), term)
        if len(held) > _UNSETTLED_TASKS_WARNING_THRESHOLD and not self._has_warned_of_unsettled:
            self._warn_of_unsettled_tasks(len(held))

    def _log_corrupt_batch(self, partition: int, error: CorruptBatch) -> None:
        log.error("skipping the tasks in a corrupt batch of %s[%d]: %s", self._topic.name, partition, error)

    def _warn_of_unsettled_tasks(self, count: int) -> None:
        self._has_warned_of_unsettled = True
        log.warning(
            "%d tasks of %s have not been settled: wrap the work in `with task:`", count, self._topic.name
        )

    def _due_ms_of(self, task: Task) -> int:
        """Return the time at which the task is due, according to its headers.

        The leader delivers a task only when it is due, but the leader's clock may be ahead of this worker's.
        Also stop the worker if the task has a priority, and nobody has chosen the order that ignores it.
        """
        context = self._context
        if context.config.order == "none" and not context.is_order_named and priority_of(task.headers):
            context.failures.error = ConfigError(
                f"tasks of {task.topic!r} have priorities, which queue {context.config.group} would ignore",
                hint='pass order="priority" to its workers, or order="none" to ignore the priorities',
            )
        return due_ms(task.headers)

    def responded(self, response: TakeTasksResponse) -> None:
        """Hand out the fetched tasks, after all tasks of a response have been received."""
        for worker in response.gone:
            self._owner.worker_lost(worker)
        if self._context.failures.error is not None:
            self.follow_failures()
        self._hand_out()
        self._give_back_surplus()

    # -- shutdown --------------------------------------------------------------------------------------------

    def fail(self, error: RaftlogError) -> None:
        """Wake all waiting receivers with this error. A receiver that asks again triggers a new attempt.

        If the topic was deleted, wake them without the error, so that they check whether it has been
        recreated.
        """
        waiting, self._waiting = self._waiting, {}
        for receiver in waiting:
            receiver.error = None if self.is_outdated else error
            receiver.wake()

    def prepare_to_leave(self) -> None:
        """Start no more tasks. Unlike with :meth:`stop`, receivers keep waiting."""
        self._is_leaving = True
        self._take_back_all_chunks()

    async def leave(self) -> None:
        """Release all tasks of a process that is about to die. Unlike :meth:`close`, this raises nothing."""
        await self._fetcher.close()

    async def close(self) -> None:
        """Leave the queue, which releases the tasks that this worker still holds."""
        if self._is_closed:
            return
        self._is_closed = True
        self.leases.reports.close()
        self.leases.marks.close()
        for timer in (self._stuck_timer, self._backlog_timer, self._pause_timer):
            if timer is not None:
                timer.cancel()
        self.fail(Closed("the queue is closed"))
        await self._fetcher.close()
        self.leases.lose_all()
