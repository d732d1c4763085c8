"""A thread or asyncio task that works on tasks, and those that it has got from the process's worker."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final, Protocol

from raftlog.client.queue.task import Task
from raftlog.errors import RaftlogError

AHEAD_S: Final = 0.05
"""A taker has the tasks that it will begin within this time."""
CHUNK_MAX: Final = 1_000
"""The most tasks that a taker gets at once. If its process dies, others do each of them alone, because one of
them may have killed it, and that takes longer."""


class Chunk:
    """Tasks for one taker. ``at`` is the number of the next one.

    The taker moves ``at`` when it begins a task, and the loop may take back the others. So that no task is
    with both, each writes first, and then looks at what the other one has written: if ``tasks`` is another
    list than before, the taker moves ``at`` back, and looks again.
    """

    __slots__ = ("at", "tasks")

    def __init__(self, tasks: list[Task]) -> None:
        self.tasks = tasks
        self.at = 0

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


class Taker:
    """A thread or asyncio task that works on tasks, one after another.

    Args:
        worker: where it gets them.
        room: how many it wants at once; None: as many as it can begin soon.
        room_max: but no more than this.
    """

    __slots__ = (
        "__weakref__",
        "_pace_s",
        "_room_max",
        "_worker",
        "arrived",
        "began_at",
        "chunk",
        "error",
        "room",
        "seen",
    )

    def __init__(self, worker: Giver, room: int | None = None, room_max: int = CHUNK_MAX) -> None:
        self.chunk = Chunk([])
        self.error: RaftlogError | None = None
        """Why there will be no more tasks."""
        self.arrived: Callable[[], object] | None = None
        """Called once when there are tasks, or an error. Only the loop changes it: a
        thread whose wait has ended may be asking again while it is woken."""
        self.room = room or 1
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
        count = len(self.chunk.tasks)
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
        return self.room if self._pace_s >= 0 and self.room > 1 else 0

    def give(self, tasks: list[Task]) -> None:
        """Let it have these."""
        self.chunk = Chunk(tasks)
        self.tell()

    def tell(self) -> None:
        """Wake it."""
        arrived, self.arrived = self.arrived, None
        if arrived is not None:
            arrived()

    def __del__(self) -> None:
        chunk = getattr(self, "chunk", None)
        if chunk is not None and chunk.at < len(chunk.tasks):
            self._worker.call_soon(self._worker.put_back, chunk)
