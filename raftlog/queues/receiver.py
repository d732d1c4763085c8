"""Receivers and their chunks.

A *receiver* is a thread or asyncio task that processes tasks. A *chunk* is the list of tasks that the
process's worker hands to a receiver at one time.
"""

import asyncio
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final, Protocol
from weakref import ref

from raftlog.errors import RaftlogError
from raftlog.queues.open_tasks import OpenTasks
from raftlog.queues.task import ACTIVE, Task, current_execution_id

PREFETCH_S: Final = 0.05
"""For each thread or asyncio task that processes tasks, the worker prefetches about this many seconds of
work.
"""
CHUNK_S: Final = 0.01
"""The amount of work, in seconds, that a receiver (a thread or asyncio task) is handed at once."""
CHUNK_MAX: Final = 1_000
"""The maximum number of tasks that are handed to a receiver at once.

If the process dies without reporting which of these tasks it started, any of them may have caused the crash.
Each is then redelivered alone, which is slow.
"""


Mark = Callable[[Task], bool]
"""A function that notifies the partition leader that a task is starting, and returns False if the task must
not start. See :meth:`raftlog.queues.start_marks.MarkSender.begin`.
"""


class TaskChunk:
    """The tasks handed to one receiver (a thread or asyncio task). ``at`` is the index of the next one.

    The receiver advances ``at`` when it starts a task, while the event loop may concurrently take back the
    remaining tasks. There is no lock. To ensure that no task ends up with both, each side writes first and
    then reads what the other has written. If the receiver finds that ``tasks`` is now a different list, it
    resets ``at`` and tries again.
    """

    __slots__ = ("_mark_started", "at", "needs_confirmation", "tasks")

    def __init__(self, tasks: list[Task], mark: Mark | None = None) -> None:
        self.tasks = tasks
        self.at = 0
        self.needs_confirmation = False
        """True if the start of a task could not be reported to its partition leader in time.

        The remaining tasks may have been redelivered to other workers. None of them may start until the
        leaders confirm that this worker still holds them.
        """
        self._mark_started = mark

    def announce_start(self, task: Task) -> bool:
        """Notify the task's leader that the task is starting, unless the event loop already has. Return False
        if the task must not start.
        """
        if self._mark_started is None or self._mark_started(task):
            return True
        self.needs_confirmation = True
        return False

    def __iter__(self) -> Iterator[Task]:
        """Yield the remaining tasks one by one, counting each as started."""
        while True:
            tasks = self.tasks
            at = self.at
            if at >= len(tasks):
                return
            self.at = at + 1
            if self.tasks is tasks:
                yield tasks[at]
            else:
                self.at = at

    def take_back(self) -> list[Task]:
        """Remove and return the tasks that have not been started."""
        tasks, self.tasks = self.tasks, []
        at = self.at
        self.tasks = tasks[:at]
        return tasks[at:]


class TaskSupplier(Protocol):
    """The methods of :class:`Worker` that a :class:`TaskReceiver` calls."""

    @property
    def chunk_max(self) -> int: ...
    @property
    def call_soon(self) -> Callable[..., object]: ...
    def put_back(self, chunk: TaskChunk) -> None: ...
    def cancel_wait(self, receiver: TaskReceiver) -> None: ...
    def forget(self, receiver: TaskReceiver) -> None: ...


class TaskReceiver:
    """Represents a thread or asyncio task that processes tasks one at a time, and estimates how many to
    prefetch for it.

    Args:
        worker: the worker that supplies the tasks.
        room: the number of tasks to receive at once, or None to adapt it to the measured processing speed.
        room_max: the upper limit for the adapted number.
        chunk_s: the processing time that one chunk should cover; see :data:`CHUNK_S`.
        is_users_loop: whether the program itself takes the tasks, and may forget to settle them.
    """

    __slots__ = (
        "__weakref__",
        "_chunk_s",
        "_execution_id",
        "_is_users_loop",
        "_room_max",
        "_seconds_per_task",
        "_worker",
        "allowed_count",
        "chunk",
        "chunk_began_at",
        "error",
        "last_position",
        "on_arrival",
        "open",
        "room",
    )

    def __init__(
        self,
        worker: TaskSupplier,
        room: int | None = None,
        room_max: int = CHUNK_MAX,
        chunk_s: float = CHUNK_S,
        *,
        is_users_loop: bool = False,
    ) -> None:
        self.chunk = TaskChunk([])
        self.error: RaftlogError | None = None
        """An error that the thread or asyncio task must raise the next time it asks for tasks."""
        self.on_arrival: Callable[[], object] | None = None
        """The callback that wakes the receiver when tasks or an error arrive. It is called once.

        Only the event loop may change this attribute. A thread whose wait has timed out may already be asking
        for tasks again while it is being woken.
        """
        # ``room`` is the number of tasks to receive at once. Unless the caller has fixed it, it follows the
        # measured speed. ``open`` tracks the tasks that were received and are not settled yet.
        self.room = room or 1
        self.open = OpenTasks()
        self.allowed_count = sys.maxsize
        """How many more tasks this receiver may be given now. The limit keeps a ``for task in queue`` loop
        from piling up tasks that it has not started.
        """
        # This identifies the thread or asyncio task that uses the receiver.
        self._execution_id = 0
        self._chunk_s = chunk_s
        self._is_users_loop = is_users_loop
        self._worker = worker
        self._room_max = room_max
        self._seconds_per_task = PREFETCH_S if room is None else -1.0
        """Estimated seconds per task, or -1 if the caller has fixed the number of tasks to receive."""
        self.chunk_began_at = 0.0
        """When the receiver started to process its current list of tasks.

        Task durations are measured from this time. Any earlier wait for a CPU is deliberately not measured.
        It would make the tasks look slow, and fewer would be prefetched.
        """
        self.last_position: tuple[TaskChunk, int] = self.chunk, 0
        """The receiver's task list (chunk) and its position in that list at the last :meth:`is_stuck` check.
        An unchanged value means that the receiver has made no progress.
        """

    def measure_task_duration(self, now: float) -> None:
        """Update the estimated time per task, from the list of tasks (chunk) that the receiver has just
        processed.

        Call this from the thread or asyncio task that processes the tasks, before it asks for the next chunk.
        """
        count = len(self.chunk.tasks)
        self._execution_id = current_execution_id()
        if self._seconds_per_task < 0 or not count:
            return

        # The estimate rises at once when tasks become slower, and falls gradually when they become faster.
        measured_s = max((now - self.chunk_began_at) / count, 1e-6)
        if measured_s > self._seconds_per_task:
            self._seconds_per_task = measured_s
        else:
            self._seconds_per_task = (self._seconds_per_task + 3 * measured_s) / 4

        tasks_per_prefetch = int(PREFETCH_S / self._seconds_per_task)
        self.room = max(1, min(tasks_per_prefetch, self._room_max, self._worker.chunk_max))

    def is_stuck(self) -> bool:
        """Return whether the receiver is stuck, meaning that it has started no task since the previous call.

        No more tasks are prefetched for a stuck receiver.
        """
        before = self.last_position
        self.last_position = self.chunk, self.chunk.at
        if self.last_position != before:
            return False
        if self._seconds_per_task >= 0:
            self.room = 1
        return True

    @property
    def prefetch_count(self) -> int:
        """The number of tasks to prefetch before the receiver asks for them."""
        if self._seconds_per_task < 0 or self.room <= 1:
            return 0
        if self.open.is_used:
            return min(self.room, self.open.limit)
        return 2 * self.room - self.chunk_size

    @property
    def wanted(self) -> int:
        """The number of tasks to fetch for the receiver while it is waiting."""
        return min(self.room, self.allowed_count)

    @property
    def chunk_size(self) -> int:
        """The number of tasks to hand to the receiver at once the next time."""
        if self._seconds_per_task < 0:
            return self.room
        return min(max(int(self._chunk_s / self._seconds_per_task), 1), self.wanted)

    def finish_chunk(self, now: float) -> None:
        """Drop the list of tasks that the receiver has gone through, and recompute how many more it may be
        given.

        Called when the receiver asks for more tasks.
        """
        # Keep no references, so that a task dropped by user code is garbage-collected and retried.
        tasks, self.chunk.tasks = self.chunk.tasks, []
        tasks = [task for task in tasks if task._state in ACTIVE]
        if self._is_users_loop:
            for task in tasks:
                task._passed_by = ref(self)
        if self._seconds_per_task >= 0:
            self.open.add(tasks)
            if self.open.is_used:
                self.allowed_count = self.open.room(self._execution_id, now)

    @property
    def announces_starts(self) -> bool:
        """Whether the receiver reports the start of each task to the partition leader itself, with
        :meth:`TaskChunk.announce_start`.

        If False, all tasks that the receiver gets together (a chunk) count as started at once.
        """
        return self._seconds_per_task >= 0 and self._chunk_s == CHUNK_S

    def give(self, tasks: list[Task], mark: Mark | None) -> None:
        """Hand these tasks to the receiver.

        Wake it only after the event loop has sent its pending writes, because the receiver may then hold the
        GIL for a long time.
        """
        self.chunk = TaskChunk(tasks, mark)
        arrived, self.on_arrival = self.on_arrival, None
        if arrived is not None:
            asyncio.get_running_loop().call_soon(arrived)

    def wake(self) -> None:
        """Wake the receiver if it is waiting."""
        arrived, self.on_arrival = self.on_arrival, None
        if arrived is not None:
            arrived()

    def __del__(self) -> None:
        chunk = getattr(self, "chunk", None)
        if chunk is not None and chunk.at < len(chunk.tasks):
            with suppress(RuntimeError):  # the event loop is closed, so the broker takes the tasks back
                self._worker.call_soon(self._worker.put_back, chunk)
