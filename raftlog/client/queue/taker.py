"""A thread or asyncio task that works on tasks, and those that it has got from the process's worker."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Iterator
from typing import Final, Protocol

from raftlog.client.queue.open_tasks import OpenTasks
from raftlog.client.queue.task import Task, running_here
from raftlog.errors import RaftlogError

AHEAD_S: Final = 0.05
"""A worker fetches the tasks that a taker will begin within this time."""
CHUNK_S: Final = 0.01
"""A taker gets at once those that it will begin within this time."""
CHUNK_MAX: Final = 1_000
"""The most tasks that a taker gets at once. If its process dies and has not marked them, others do each of
them alone, because one of them may have killed it, and that takes longer."""


Mark = Callable[[Task], bool]
"""See :meth:`raftlog.client.queue.marks.Marks.begin`."""


class Chunk:
    """Tasks for one taker. ``at`` is the number of the next one.

    The taker moves ``at`` when it begins a task, and the loop may take back the others. So that no task is
    with both, each writes first, and then looks at what the other one has written: if ``tasks`` is another
    list than before, the taker moves ``at`` back, and looks again.
    """

    __slots__ = ("_mark", "at", "is_doubtful", "tasks")

    def __init__(self, tasks: list[Task], mark: Mark | None = None) -> None:
        self.tasks = tasks
        self.at = 0
        self.is_doubtful = False
        """Whether the loop has to ask leaders before another of its tasks is begun."""
        self._mark = mark

    def may_begin(self, task: Task) -> bool:
        """Tell the task's leader that it begins, unless the loop has done so."""
        if self._mark is None or self._mark(task):
            return True
        self.is_doubtful = True
        return False

    def __iter__(self) -> Iterator[Task]:
        """Begin one task after another."""
        while True:
            tasks, at = self.tasks, self.at
            if at >= len(tasks):
                return
            self.at = at + 1
            if self.tasks is tasks:
                yield tasks[at]
            else:
                self.at = at

    def take_back(self) -> list[Task]:
        """Take the tasks from it that are not begun."""
        tasks, self.tasks = self.tasks, []
        at = self.at
        self.tasks = tasks[:at]
        return tasks[at:]


class Giver(Protocol):
    """What a taker knows of the worker."""

    @property
    def chunk_max(self) -> int: ...
    @property
    def call_soon(self) -> Callable[..., object]: ...
    def put_back(self, chunk: Chunk) -> None: ...
    def stop_asking(self, taker: Taker) -> None: ...


class Taker:
    """A thread or asyncio task that works on tasks, one after another.

    Args:
        worker: where it gets them.
        room: how many it wants at once; None: as many as it can begin soon.
        room_max: but no more than this.
        chunk_s: as :data:`CHUNK_S`.
    """

    __slots__ = (
        "__weakref__",
        "_chunk_s",
        "_pace_s",
        "_room_max",
        "_runs_in",
        "_worker",
        "allowed",
        "arrived",
        "began_at",
        "chunk",
        "error",
        "open",
        "room",
        "seen",
    )

    def __init__(
        self, worker: Giver, room: int | None = None, room_max: int = CHUNK_MAX, chunk_s: float = CHUNK_S
    ) -> None:
        self.chunk = Chunk([])
        self.error: RaftlogError | None = None
        """Why there will be no more tasks."""
        self.arrived: Callable[[], object] | None = None
        """Called once when there are tasks, or an error. Only the loop changes it: a
        thread whose wait has ended may be asking again while it is woken."""
        self.room = room or 1
        self.open = OpenTasks()
        self.allowed = sys.maxsize
        """It gets no more than so many, whatever it wants."""
        self._runs_in = 0
        self._chunk_s = chunk_s
        self._worker = worker
        self._room_max = min(room_max, worker.chunk_max)
        self._pace_s = AHEAD_S if room is None else -1.0
        """Seconds that a task takes; -1: the number is given."""
        self.began_at = 0.0
        """When it began the first task of its chunk. Until then it may have waited for a processor, and that
        is no reason to take fewer tasks."""
        self.seen: tuple[Chunk, int] = self.chunk, 0
        """Where it was when the loop last looked."""

    def measure(self, now: float) -> None:
        """It is about to ask for the next chunk: learn from how long the last one has taken. Whoever works on
        the tasks calls this."""
        count, self._runs_in = len(self.chunk.tasks), running_here()
        if self._pace_s < 0 or not count:
            return
        pace = max((now - self.began_at) / count, 1e-6)
        self._pace_s = pace if pace > self._pace_s else (self._pace_s + 3 * pace) / 4
        self.room = max(1, min(int(AHEAD_S / self._pace_s), self._room_max))

    def is_stuck(self) -> bool:
        """Whether it has begun no task since this was last asked. Then it gets none ahead for now."""
        before, self.seen = self.seen, (self.chunk, self.chunk.at)
        if self.seen != before:
            return False
        if self._pace_s >= 0:
            self.room = 1
        return True

    @property
    def ahead(self) -> int:
        """How many tasks should be here before it asks for them."""
        if self._pace_s < 0 or self.room <= 1:
            return 0
        return min(self.room, self.open.limit) if self.open.is_used else 2 * self.room - self.at_once

    @property
    def wanted(self) -> int:
        """How many tasks are fetched for it while it waits."""
        return min(self.room, self.allowed)

    @property
    def at_once(self) -> int:
        """How many it gets in one chunk."""
        if self._pace_s < 0:
            return self.room
        return min(max(int(self._chunk_s / self._pace_s), 1), self.wanted)

    def come_back(self, now: float) -> None:
        """It has begun all of its tasks, and wants more."""
        tasks, self.chunk.tasks = (
            self.chunk.tasks,
            [],
        )  # if their user has dropped one, nobody may keep it
        if self._pace_s >= 0:
            self.open.add(tasks)
            if self.open.is_used:
                self.allowed = self.open.room(self._runs_in, now)

    @property
    def marks(self) -> bool:
        """Whether it begins its tasks one by one, with :meth:`Chunk.may_begin`. Others use a whole chunk."""
        return self._pace_s >= 0 and self._chunk_s == CHUNK_S

    def give(self, tasks: list[Task], mark: Mark | None) -> None:
        """Let it have these. It is woken when the loop has sent what was written: from then on it may keep
        the interpreter to itself."""
        self.chunk = Chunk(tasks, mark)
        arrived, self.arrived = self.arrived, None
        if arrived is not None:
            asyncio.get_running_loop().call_soon(arrived)

    def tell(self) -> None:
        """Wake it."""
        arrived, self.arrived = self.arrived, None
        if arrived is not None:
            arrived()

    def __del__(self) -> None:
        chunk = getattr(self, "chunk", None)
        if chunk is not None and chunk.at < len(chunk.tasks):
            self._worker.call_soon(self._worker.put_back, chunk)
