"""Tracks the tasks that ``queue.work`` is running, decides whether another may start, and settles each one.

Each thread (``sync_work``) or asyncio task (``aio_work``) iterates over the queue and processes one task
at a time. Prefetched tasks therefore stay with the worker, which can release them when appropriate.

If a task crashes its process, every task running alongside it loses an attempt too, and they would be
redelivered together. A task that has lost several workers therefore runs alone: all iterators end, and
restart after that task has finished.

Python cannot end a thread. If a function is still running after its task has exceeded the time limit, its
thread is therefore *abandoned* and replaced. An abandoned thread exits if the function ever returns.
"""

import asyncio
import inspect
import logging
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, TypeAlias
from weakref import WeakKeyDictionary, WeakValueDictionary

import msgspec

from raftlog.client.cluster.waiting import Call, Waiters
from raftlog.client.consumer.offsets import check_count, check_timeout
from raftlog.client.work.dead_letters import format_error
from raftlog.client.work.failure_streak import NeedsNewProcess
from raftlog.client.work.registry import Registration
from raftlog.client.work.retry_later import RetryLater
from raftlog.client.work.runner import Raised, await_guarded, call_guarded, exit_as_failure, release_frames
from raftlog.errors import Closed, ConfigError, RaftlogError, RequestTimeout
from raftlog.queues.core import QueueCore
from raftlog.queues.receiver import TaskReceiver
from raftlog.queues.task import ACTIVE, Task
from raftlog.queues.task_function import Function, check_function, is_constructed_once
from raftlog.record.types import Record
from raftlog.util.backoff import FIRST_TASK_DELAY_S, backoff_s
from raftlog.util.units import Span, seconds_of

log = logging.getLogger("raftlog.client")

THREADS: Final = 8
THREADS_MAX: Final = 10_000
STOP_S: Final = 25.0
"""Default stop timeout, chosen to fit within the 30 s termination grace period of Kubernetes pods."""
REPLACED_STOP_S: Final = 5.0
"""The stop timeout when ``log.stop_processors`` stops the worker."""
FLUSH_GRACE_S: Final = 2.0
"""Extra time after the stop timeout for the brokers to commit the last task outcomes."""
INTERRUPT_GRACE_S: Final = 1.0
"""Time allowed for committing the last task outcomes after an interrupt, and for cancelled coroutines to
clean up.
"""
RUN_ALONE_AFTER_LOST_WORKERS: Final = 2
"""A task runs alone, with no other task in the process, once it has lost this many workers."""
ABANDONED_MAX: Final = 32
"""``work`` raises an error once more than this many abandoned threads are hanging, or four times the number
of its threads if that is higher.
"""
RUN_ALONE_WAIT_S: Final = 60.0
"""A task that is suspected of crashing workers runs alone in its process. It waits at most this long for the
other running tasks to finish.
"""
LOST_CHECK_INTERVAL_S: Final = 0.5
"""How often to check whether a running task was cancelled or taken away from this worker."""

FailureHandler: TypeAlias = Callable[[Task, Any], None]


def check_work(
    fn: object, threads: int | None, stop_timeout: Span | None, until: str | None = None
) -> tuple[int, float | None]:
    """Validate the arguments of ``queue.work``, and return the number of threads and the stop timeout in
    seconds.

    Raises:
        ConfigError: an argument is invalid. For example, ``fn`` would fail for every task.
    """
    if until not in (None, "end"):
        raise ConfigError(f'until must be "end" or None, got {until!r}')
    if threads is None:
        threads = 1 if is_constructed_once(fn) else THREADS
    if not is_constructed_once(fn):
        check_function(fn)

    if check_count(threads, "threads") > THREADS_MAX:
        raise ConfigError(f"threads must be at most {THREADS_MAX}, got {threads}")
    seconds = None if stop_timeout is None else seconds_of(stop_timeout, "stop_timeout")
    if (check_timeout(seconds, "stop_timeout") or 0) < 0:
        raise ConfigError(f"stop_timeout must not be negative, got {stop_timeout}")
    return threads, seconds


class RunningTasks:
    """The state shared by all threads or asyncio tasks of one ``queue.work`` call.

    Args:
        core: the queue.
        call_soon: schedules a callback on the queue's event loop.
        changed: woken when the queue is stopped. This object also wakes it when a task ends while another
            thread may be waiting for that.
        failed: settles a task whose function raised. By default the task is handled as in ``with task``.
    """

    def __init__(
        self,
        core: QueueCore,
        call_soon: Callable[..., object],
        changed: Waiters,
        failed: FailureHandler | None,
    ) -> None:
        self.receivers: set[TaskReceiver] = set()
        """One TaskReceiver for each thread or asyncio task that is currently iterating over the queue."""
        self.has_paused = False
        """True if task processing has been paused at least once so that one task could run alone."""

        self._core = core
        self._call_soon = call_soon
        self._changed = changed
        self._on_failure: FailureHandler = failed or _raised
        context = core.context
        self._failures = context.failures
        self._failures.backs_off = failed is None
        self._is_replacing = False

        self.longest_running_s = 0.0
        """For how long the oldest running task had been running, at the latest check for lost tasks."""
        # ``_is_told_to_end`` means that this call of ``work`` has been told to end, and ``has_returned`` that
        # it has finished doing so.
        self.has_returned = False
        self._is_told_to_end = False
        self._has_serde = context.config.serde is not None

        self._lock = threading.Lock()
        self._tasks: set[Task] = set()
        self._task_running_alone: Task | None = None
        self._abandoned: set[Task] = set()
        """The tasks whose threads were replaced, until their functions return."""
        self._left_to_transactions: WeakValueDictionary[tuple[int, int], Task] = WeakValueDictionary()
        """The tasks whose functions have returned while their transactions were open, by partition and
        offset.
        """
        self._first_seen: WeakKeyDictionary[Task, float] = WeakKeyDictionary()

    def registration(self, fn: Function, loop: asyncio.AbstractEventLoop | None) -> Registration:
        """Describe this call of ``work`` for the process's registry."""
        context = self._core.context
        config = context.config
        serdes = config.serde, config.result_serde
        return Registration.of(
            context.cluster, config.group, (), [(fn, None)], serdes, queue=context.topic, loop=loop
        )

    @contextmanager
    def registered(self, handle: object, registration: Registration) -> Iterator[None]:
        """Resume the queue after an earlier call of ``work``, and register this call with the process."""
        self._core.resume()
        if self._core.is_stopped:
            log.warning(
                "queue %s: work() does nothing, because this handle was stopped for good",
                self._core.context.topic,
            )
        registration.add(handle)

        try:
            yield
        finally:
            self.has_returned = True
            self._changed.wake()

    def end(self, *, stops_queue: bool = True) -> None:
        """End this call of ``work``, and by default stop the queue until the next one."""
        if not self._is_told_to_end:
            self._is_told_to_end = True
            if stops_queue:
                self._core.stop(is_final=False)
            # A thread that notices the stop only after the queue has been resumed would take another task.
            self._end_iterators(list(self.receivers))
        self._changed.wake()

    @contextmanager
    def iterating(self, receiver: TaskReceiver) -> Iterator[None]:
        """List the receiver during the block, and afterwards stop prefetching tasks for it."""
        self.receivers.add(receiver)
        try:
            if self._is_told_to_end:  # end() came too early to see this receiver
                self._end_iterators([receiver])
            yield
        finally:
            self._end_iterators([receiver])
            self.receivers.discard(receiver)

    def _end_iterators(self, receivers: list[TaskReceiver]) -> None:
        if not self._core.context.is_closed:
            with suppress(RuntimeError):  # the event loop is closed
                self._call_soon(_end_iterators, receivers)

    # -- a broken worker -------------------------------------------------------------------------------------

    @contextmanager
    def following_failures(self, fn: Function, until: str | None) -> Iterator[None]:
        """Apply the rules that only ``work`` has during the block: the limit of ``until``, and healing."""
        is_replaceable = self._failures.gets_new_process or is_constructed_once(fn)
        self._failures.begin_work(has_end=until is not None, is_replaceable=is_replaceable)
        try:
            yield
        finally:
            self._failures.end_work()

    def claim_replacement(self) -> bool:
        """Return whether the caller must replace the broken worker. No task starts until it has finished.

        The caller first waits for the running tasks, and then calls :meth:`begin_replacement`.
        """
        with self._lock:
            if self._is_replacing or not self._failures.is_broken:
                return False
            self._is_replacing = self.has_paused = True
        self._end_iterators(list(self.receivers))
        return True

    def begin_replacement(self) -> bool:
        """Return whether to construct the class again. Otherwise a task has succeeded or is still running.

        Raises:
            NeedsNewProcess: the worker is to get a new process instead.
        """
        failures = self._failures
        if not failures.is_broken or self.is_stopped():
            return False
        failures.note_replaced()
        if self._tasks:  # A slow task must not be cut off. The worker tries again after the next interval.
            return False

        context = self._core.context
        problem = f"all its calls keep failing, most recently with {context.counts.last_error}"
        if failures.gated is not None:
            failures.gated.ask_for_new_process(problem)
            return False
        if failures.gets_new_process:
            raise NeedsNewProcess(
                f"the worker of queue {context.topic!r} needs a new process, because {problem}",
                hint="",
                history=msgspec.to_builtins(failures.history()),
            )
        log.warning("queue %s: constructing the worker's class again, because %s", context.topic, problem)
        return True

    def note_failed_constructor(self, error: BaseException, failures: int) -> float:
        """Log that the class could not be constructed again, and return the delay before the next try."""
        context = self._core.context
        log.warning(
            "queue %s: the constructor has failed, and will be called again: %s",
            context.topic,
            format_error(error),
        )
        release_frames(error)
        self._failures.note_failed_constructor(error)
        return backoff_s(failures, FIRST_TASK_DELAY_S, context.cluster.runtime.random)

    def end_replacement(self) -> None:
        """Let tasks start again."""
        self._is_replacing = False
        self._changed.wake()

    # -- tasks that hang -------------------------------------------------------------------------------------

    def supervise(self, replace_thread: Callable[[], None]) -> None:
        """Check for lost tasks periodically until the queue is stopped, and call ``replace_thread`` for each
        thread that is abandoned. Runs on the queue's event loop.
        """
        if self.is_stopped():
            return
        loop = asyncio.get_running_loop()
        limit = self._core.context.config.time_limit
        with self._lock:
            tasks = list(self._tasks)

        self.longest_running_s = 0.0
        for task in tasks:
            running_s = loop.time() - self._first_seen.setdefault(task, loop.time())
            # The task may have begun up to one interval before this method first saw it.
            self.longest_running_s = max(self.longest_running_s, running_s + LOST_CHECK_INTERVAL_S)
            # A task is *lost* if this worker no longer holds it.
            if task.is_lost:
                # The margin leaves time to cancel an ``async`` function, whose thread is then free again.
                is_overdue = limit is not None and running_s >= limit + LOST_CHECK_INTERVAL_S
                self._handle_lost(task, replace_thread, is_overdue=is_overdue)

        loop.call_later(LOST_CHECK_INTERVAL_S, self.supervise, replace_thread)

    def _handle_lost(self, task: Task, replace_thread: Callable[[], None], *, is_overdue: bool) -> None:
        """Let other tasks run in spite of a lost one.

        A thread cannot be ended, so one that still runs the task after the time limit is *abandoned*, and
        ``replace_thread`` starts another.
        """
        with self._lock:
            # The function may have returned since the list of tasks was copied.
            is_abandoned = is_overdue and task in self._tasks
            if is_abandoned:
                self._tasks.remove(task)
                self._abandoned.add(task)
            # A lost task must no longer keep the other tasks from running.
            if task is self._task_running_alone:
                self._task_running_alone = None
        self._changed.wake()
        if is_abandoned:
            log.warning(
                "%r is still running after its time limit, so its thread is replaced. The new thread calls "
                "the same function or instance, so keep an object that works on only one thread, such as a "
                "connection to SQLite, in a threading.local.",
                task,
            )
            self._core.context.counts.note_failure("a task has exceeded time_limit")
            replace_thread()

    def too_many_abandoned(self, threads: int) -> RaftlogError | None:
        """Return an error if so many abandoned threads are hanging that the process should be restarted."""
        if len(self._abandoned) <= max(ABANDONED_MAX, 4 * threads):
            return None
        return RaftlogError(
            f"the worker of queue {self._core.context.topic!r} has stopped, because {len(self._abandoned)} "
            "calls of its function have exceeded time_limit and have not returned",
            hint="restart the process, and set timeouts on whatever the function waits for",
        )

    # -- conditions to wait for ------------------------------------------------------------------------------

    def when(self, condition: Callable[[], bool], callback: Call) -> Call:
        """Register ``callback`` to be called when the condition ``condition`` may have become true, and
        return a function that unregisters it. See :data:`~raftlog.client.cluster.waiting.Register`.
        """
        unregister = self._changed.add(callback)
        if condition():
            self._changed.wake()
        return unregister

    def is_stopped(self) -> bool:
        """Return whether this call of ``work`` must start no more tasks."""
        # Threads may outlive their call. They must not continue when a later call resumes the queue.
        return self._core.is_stopped or self._is_told_to_end

    def may_start_tasks(self) -> bool:
        """Return whether a thread can stop waiting for its turn to take tasks.

        Threads wait while a task that may crash the process runs alone, and while the worker is replaced.
        The wait also ends when the queue is stopped.
        """
        return (self._task_running_alone is None and not self._is_replacing) or self.is_stopped()

    def is_alone(self, task: Task) -> bool:
        """Return whether a task that must run alone can stop waiting for the other tasks.

        The wait ends when no other task is running, when the task is lost, or when the queue is stopped.
        """
        return len(self._tasks) <= 1 or task.is_lost or self.is_stopped()

    def is_left_to_transaction(self, record: Record) -> bool:
        """Return whether the function has finished this task in a transaction that may still commit."""
        task = self._left_to_transactions.get((record.partition, record.offset))
        return task is not None and task._transaction is not None and not task._transaction.is_aborted

    def is_empty(self) -> bool:
        """Return whether no tasks are running."""
        return not self._tasks

    # -- one task --------------------------------------------------------------------------------------------

    def admit(self, task: Task) -> bool:
        """Register a task as running until :meth:`leave` is called. If it may not start now, release it and
        return False.
        """
        with self._lock:
            is_healthy = not (self._is_replacing or self._failures.is_broken)
            is_admitted = self._task_running_alone is None and is_healthy and not self.is_stopped()
            if is_admitted:
                self._tasks.add(task)
                if task._lost_workers >= RUN_ALONE_AFTER_LOST_WORKERS:
                    self._task_running_alone = task
                    self.has_paused = True
                    self._end_iterators(list(self.receivers))
        if not is_admitted:
            _release(task)
        return is_admitted

    def must_run_alone(self, task: Task) -> bool:
        """Return whether this task is suspected of crashing workers, and must therefore run alone.

        Such a task waits until all other tasks have ended and their outcomes are committed.
        """
        return task is self._task_running_alone

    def leave(self, task: Task) -> bool:
        """Unregister a running task. If it was not settled, release it without counting an attempt.

        Return True if the calling thread was abandoned, and must therefore exit.
        """
        # A transaction that outlives the function settles the task when it ends.
        if task._transaction is None or task._transaction.is_aborted:
            _release(task)
        elif not task.is_over:
            self._left_to_transactions[task.partition, task.offset] = task

        with self._lock:
            if task in self._abandoned:
                self._abandoned.remove(task)
                return True
            self._tasks.discard(task)
            has_waiters = self._task_running_alone is not None or self._is_replacing or self.is_stopped()
            if task is self._task_running_alone:
                self._task_running_alone = None
        if has_waiters:
            self._changed.wake()
        return False

    def call(self, fn: Function, task: Task) -> Awaitable[Any] | None:
        """Call the function and settle the task. If the function returns an awaitable, return that instead,
        for the caller to pass to :meth:`watch`.
        """
        if self._has_serde and not self._deserialize(task):
            return None
        result = call_guarded(fn, task)
        if inspect.isawaitable(result):
            return result
        self._settle(task, result)
        return None

    def _deserialize(self, task: Task) -> bool:
        with suppress(Closed):  # if the queue is closed, the task has already been released
            return bool(task._owner.deserialize_or_settle(task))
        return False

    async def watch(self, task: Task, work: Awaitable[Any]) -> None:
        """Await ``work``, and then report the task's outcome. Cancel ``work`` if this worker no longer holds
        the task.
        """
        awaiting = asyncio.ensure_future(self._await(task, work))
        try:
            while not (awaiting.done() or task.is_lost):
                await asyncio.wait([awaiting], timeout=LOST_CHECK_INTERVAL_S)
        except asyncio.CancelledError:
            await _cancel(awaiting)
            raise
        await _cancel(awaiting)

    async def _await(self, task: Task, work: Awaitable[Any]) -> None:
        own_task = asyncio.current_task()
        try:
            result = await await_guarded(lambda _: work, task)
        except GeneratorExit as error:
            result = exit_as_failure(error, own_task)
        self._settle(task, result)

    def _settle(self, task: Task, result: Any) -> None:
        if isinstance(result, BaseException):
            result = Raised(result)
        if type(result) is Raised:
            self._on_function_raised(task, result.error)
            release_frames(result.error)
            return
        if result is not None:
            task.result = result
        if not task.is_over:
            with suppress(Closed):  # if the queue is closed, the task has already been released
                task._end_work()

    def _on_function_raised(self, task: Task, error: BaseException) -> None:
        """Handle an exception from the task's function.

        A signal that stops the worker often also kills its child processes or the services that it depends
        on. Once the queue is stopped, a failure therefore does not count against the task.
        """
        if task._state not in ACTIVE:
            log.warning("%r failed, but is no longer held by this worker: %s", task, format_error(error))
        elif isinstance(error, RetryLater):
            with suppress(Closed):
                _raised(task, error)
        elif self.is_stopped():
            # The caller of this method releases the task through ``leave``.
            log.warning(
                "%r failed while its worker was stopping, so the attempt is not counted: %s",
                task,
                format_error(error),
            )
        else:
            with suppress(Closed):  # if the queue is closed, the task has already been released
                self._on_failure(task, error)

    # -- shutdown --------------------------------------------------------------------------------------------

    def log_started(self, threads: int) -> None:
        """Log that the queue is open and processing has started."""
        log.info("queue %s: processing up to %d tasks at a time", self._core.context.topic, threads)

    def log_stopping(self, timeout: float | None) -> None:
        """Log how many running tasks the shutdown is waiting for."""
        if self._tasks and timeout != 0:
            within = "" if timeout is None else f" for up to {timeout:g} s"
            log.info(
                "queue %s: stopping, waiting%s for %d tasks",
                self._core.context.topic,
                within,
                len(self._tasks),
            )

    def cut_off(self, delay: float) -> list[Task]:
        """Release the tasks that are still running, for redelivery after ``delay`` seconds, and return
        them.
        """
        with self._lock:
            unfinished = [task for task in self._tasks if task._state in ACTIVE]
        for task in unfinished:
            _release(task, delay)
        if unfinished:
            log.warning(
                "queue %s: %d tasks did not finish in time, and will be restarted by other workers",
                self._core.context.topic,
                len(unfinished),
            )
        return unfinished


@contextmanager
def final_flush(cut_off: list[Task]) -> Iterator[None]:
    """Wrap the last flush of a stopping queue, and afterwards set ``is_lost`` on the tasks in ``cut_off``.

    These are the tasks that did not finish within the stop timeout, and were released to other workers.

    Setting ``is_lost`` before the flush would keep their release from being sent to the brokers.

    Raises:
        RequestTimeout: the flush timed out.
    """
    try:
        yield
    except Closed:  # closing the queue has already flushed it
        pass
    except RequestTimeout:
        raise RequestTimeout(
            "the queue has stopped, but the brokers have not committed the outcomes of its last tasks in "
            "time, so other workers may repeat those tasks"
        ) from None
    finally:
        for task in cut_off:
            task._lose()


async def _cancel(awaiting: asyncio.Future[None]) -> None:
    if awaiting.cancel():
        await asyncio.wait([awaiting])


def _raised(task: Task, error: BaseException) -> None:
    task._owner.raised(task, error)


def _release(task: Task, delay: float = 0.0) -> None:
    if not task.is_over:
        with suppress(Closed):  # if the queue is closed, the task has already been released
            task.release(delay)


def _end_iterators(receivers: list[TaskReceiver]) -> None:
    """Make the task iterators that use these receivers end, and take back their prefetched tasks.

    Runs on the queue's event loop.
    """
    for receiver in receivers:
        receiver.error = Closed("the iterator has ended")
        receiver._worker.forget(receiver)
    for receiver in receivers:
        receiver._worker.put_back(receiver.chunk)
        receiver.wake()
