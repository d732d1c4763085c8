"""Keeps a loop like this one from moving the entire queue into a thread pool's backlog::

    for task in queue:
        pool.submit(handle, task)

A task is *open* if the loop has received it but it has not been settled. Open tasks that no other thread has
entered with ``with task`` form the pool's backlog, whose size is limited. However, a program may also collect
thousands of tasks before it settles any. In that case no thread is working on them, and the limit grows until
the program has enough.
"""

from collections.abc import Iterable
from typing import Final
from weakref import ref

from raftlog.queues.task import ACTIVE, Task

BACKLOG_MIN: Final = 16
BACKLOG_CHECK_INTERVAL_S: Final = 0.02
"""How often to check whether a ``for task in queue`` loop may receive tasks again, after it was paused for
holding too many unstarted tasks.
"""
_SHRINK_AFTER_S: Final = 0.2
"""If a ``for task in queue`` loop has waited this long for its backlog of unstarted tasks to shrink, the
limit on that backlog is halved.
"""
_SINGLE_TASK_GROW_AFTER_S: Final = 1.0
"""If a ``for task in queue`` loop has waited this long while only one task is running, the limit on its
backlog of unstarted tasks is doubled.
"""


class OpenTasks:
    """Tracks the unsettled tasks of one ``for task in queue`` loop, and limits how many more it receives.

    Attributes:
        limit: the maximum number of tasks that were received but are not running yet.
        is_used: whether the loop has ever asked for more tasks before settling the previous ones.
    """

    __slots__ = ("_tasks", "_waits_since", "is_used", "limit")

    def __init__(self) -> None:
        self.limit = BACKLOG_MIN
        self.is_used = False
        self._tasks: list[ref[Task]] = []
        self._waits_since: float | None = None

    def add(self, tasks: Iterable[Task]) -> None:
        """Remember which of these tasks are still unfinished. Called when the ``for task in queue`` loop asks
        for more tasks.
        """
        self._tasks += [ref(task) for task in tasks if task._state in ACTIVE]
        self.is_used |= bool(self._tasks)

    def room(self, loop_execution_id: int, now: float) -> int:
        """Return how many more tasks the loop may receive. ``loop_execution_id`` identifies the thread or
        asyncio task that runs the loop.
        """
        # ``_tasks`` may still include settled tasks. While it is below the limit anyway, they need not be
        # removed.
        if len(self._tasks) < self.limit:
            return self.limit - len(self._tasks)

        tasks = [task for task_ref in self._tasks if (task := task_ref()) and task._state in ACTIVE]
        self._tasks = list(map(ref, tasks))
        # A task is running if another thread has entered ``with task``. The rest are the backlog, which the
        # limit applies to. ``_entered_by`` is 0 if no thread has entered the block.
        running = sum(task._entered_by not in (0, loop_execution_id) for task in tasks)
        backlog = len(tasks) - running

        # ``_waits_since`` is when the loop began to wait because its backlog was full, or None if it is not
        # waiting. The length of that wait shows whether the limit suits the program.
        waits_since = self._waits_since
        if waits_since is not None:
            self._adapt_limit(running, backlog, now - waits_since, now)
        # Allow at least one waiting task for each running one, so that every thread of the pool finds its
        # next task.
        self.limit = max(self.limit, running)

        if backlog < self.limit:
            self._waits_since = None
            return self.limit - backlog
        if waits_since is None:
            self._waits_since = now
        return 0

    def _adapt_limit(self, running: int, backlog: int, waited_s: float, now: float) -> None:
        """Raise or lower the limit, after the loop has waited for ``waited_s`` seconds to receive tasks."""
        if waited_s >= BACKLOG_CHECK_INTERVAL_S / 2 and not (running and backlog):
            # Raise the limit. Either no task is running, so the program is gathering tasks before it
            # processes them, or none is waiting, so the thread pool needs more.
            self.limit = 2 * max(self.limit, backlog)
        elif running == 1:
            # Only one task is running. A thread pool rarely has just one thread, so the program is probably
            # gathering many tasks before it processes them, and has passed one of them to another thread.
            if waited_s >= _SINGLE_TASK_GROW_AFTER_S:
                self.limit = 2 * max(self.limit, backlog)
        elif waited_s >= _SHRINK_AFTER_S:
            self.limit = max(self.limit // 2, BACKLOG_MIN)
            self._waits_since = now
