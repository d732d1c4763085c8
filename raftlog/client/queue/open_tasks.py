"""Keeps a loop from taking the whole queue for a pool of threads, as this one would::

    for task in queue:
        pool.submit(handle, task)

Its tasks are *open*: it has got them, and nobody has ended them. Those that no other thread has entered with
``with task`` are the pool's backlog, and that is limited. But a program may also collect thousands of tasks
before it ends any. Then nobody works on any of them, and the limit rises until the program has enough.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final
from weakref import ref

from raftlog.client.queue.task import Task

BACKLOG_MIN: Final = 16
LOOK_S: Final = 0.02
"""How often a loop that has to wait looks whether it may go on."""
_SLOW_S: Final = 0.2
"""If it has to wait for so long, the backlog is too large."""
_ONE_S: Final = 1.0
"""If it has to wait for so long for a single task, the limit rises."""


class OpenTasks:
    """Those of one loop.

    Attributes:
        limit: of the backlog.
        is_used: the loop has come back for tasks before the last ones had ended.
    """

    __slots__ = ("_tasks", "_waits_since", "is_used", "limit")

    def __init__(self) -> None:
        self.limit = BACKLOG_MIN
        self.is_used = False
        self._tasks: list[ref[Task]] = []
        self._waits_since: float | None = None

    def add(self, tasks: Iterable[Task]) -> None:
        """The loop has got these, and wants more."""
        self._tasks += [ref(task) for task in tasks if not (task.is_over or task.is_lost)]
        self.is_used |= bool(self._tasks)

    def room(self, loop: int, now: float) -> int:
        """How many more tasks it may get. ``loop``: the thread or asyncio task in which it runs."""
        if len(self._tasks) < self.limit:
            return self.limit - len(self._tasks)
        tasks = [task for each in self._tasks if (task := each()) and not (task.is_over or task.is_lost)]
        self._tasks = list(map(ref, tasks))
        running = sum(task._entered_by not in (0, loop) for task in tasks)
        backlog, since = len(tasks) - running, self._waits_since
        if since is not None and now - since >= LOOK_S / 2 and not (running and backlog):
            self.limit = 2 * max(self.limit, backlog)  # it collects them, or the pool has run dry
        elif running == 1:  # a collector may have handed one on, and a pool of one thread is rare
            if since is not None and now - since >= _ONE_S:
                self.limit = 2 * max(self.limit, backlog)
        elif since is not None and now - since >= _SLOW_S:
            self.limit, self._waits_since = max(self.limit // 2, BACKLOG_MIN), now
        self.limit = max(self.limit, running)
        if backlog < self.limit:
            self._waits_since = None
            return self.limit - backlog
        if since is None:
            self._waits_since = now
        return 0
